// Executes the tasks of one queue: claims, renewals, timeouts and reports. `client/src/work.rs` does the same in Rust.
import { beginIsolation, endIsolation, enter, isHeldUp, isIdle, isIsolating, until } from './worker-isolation.js';

/**
 * @import * as worker from './worker.js'
 * @typedef {{ id: string, claim: string, attempts: number, data: any }} ClaimedTask
 * @typedef {object} Claimed The response to a claim. Modules of release 0.3.0 send only `tasks` and `lease_ms`.
 * @property {ClaimedTask[]} tasks
 * @property {boolean} [alone] The task may have crashed a worker, so no other task may run next to it.
 * @property {boolean} [drain] The next task is such a one, and only an idle worker gets it.
 * @typedef {{ id: string, claim: string, abort: AbortController, timer?: NodeJS.Timeout, done?: Promise<void>, leave: () => void }} Held
 *   `leave` ends the task's hold on the other queues.
 * @typedef {{ what: 'done', body: any } | { what: 'failed', body: { error: string } }} Outcome
 */

export const PAUSE_MS = 1_000;
const WAIT_SECONDS = 10;
/** The grace period for running tasks at shutdown, and the timeout for releasing the rest. */
const [STOP_MS, RELEASE_MS] = [25_000, 3_000];
/** A longer timer would fire immediately. */
const TIMER_MS_MAX = 2 ** 31 - 1;
/** The module keeps no more of an error message. */
const ERROR_CHARS_MAX = 1_000;
/** The maximum number of leases per renewal, which bounds its fuel. */
const RENEWAL_LEASES_MAX = 100;
const [GONE, STORE_FULL] = [410, 507];
/** How long a claim or a report without a response may hold up the other queues. */
const UNANSWERED_MS_MAX = 5_000;
/**
 * How long a queue first waits for the process to become idle. A running task may depend on another queue, so the others then
 * get a turn, and the next wait is twice as long.
 */
const FIRST_DRAIN_MS = 2_000;

export const sleep = (/** @type {number} */ ms) => new Promise((resolve) => setTimeout(resolve, ms));
export const messageOf = (/** @type {any} */ error) => [error?.message ?? String(error), error?.cause?.message].filter(Boolean).join(': ');

/** An error response from the module or from a node. */
export class Refusal extends Error {
  /**
   * @param {number} status
   * @param {string} detail
   */
  constructor(status, detail) {
    super(`${status}: ${detail}`);
    this.name = 'Refusal';
    this.status = status;
  }
}

/**
 * Reads a response's body as JSON, and throws for an error status.
 * @type {(response: Response, parse?: (text: string) => any) => Promise<any>}
 */
export async function read(response, parse = JSON.parse) {
  const text = await response.text();
  /** @type {any} */
  let body = text;
  try {
    body = parse(text);
  } catch {
    // Keep the text.
  }
  if (!response.ok) throw new Refusal(response.status, body?.detail ?? text);
  return body;
}

/** @type {(error: string) => Outcome} */
const failure = (error) => ({ what: 'failed', body: { error: String(error).slice(0, ERROR_CHARS_MAX).toWellFormed() } });

/** Precedes the digits of a bigint while it is a string. Node.js 20 has neither `JSON.rawJSON` nor a reviver's `source`. */
const BIGINT = crypto.randomUUID();
const MARKED_BIGINT = new RegExp(`"${BIGINT}(-?\\d+)"`, 'g');

/** @type {typeof worker.stringify} */
export function stringify(value) {
  const text = JSON.stringify(value, (_, part) => (typeof part === 'bigint' ? BIGINT + part : part)) ?? 'null';
  return text.replace(MARKED_BIGINT, '$1');
}

/**
 * Parses the response to a claim, with a bigint for each integer that a number could round. It doesn't recurse, so data
 * may have any depth.
 * @type {(text: string) => any}
 */
function parseClaimed(text) {
  const plain = JSON.parse(text);
  if (!/[:,[]\s*-?\d{16}/.test(text)) return plain;
  // Only the Rust SDK names the queue. What a JavaScript module has written as a number stays one.
  const isRust = plain.tasks?.[0]?.queue !== undefined;
  const isBig = (/** @type {string} */ token) => /^-?\d+$/.test(token) && !Number.isSafeInteger(+token) && (isRust || String(+token) !== token);
  let isInString = false;
  const marked = text.replace(/\\.|"|-?\d[\d.eE+-]*/g, (token) => {
    if (token === '"') isInString = !isInString;
    return !isInString && isBig(token) ? `"${BIGINT}${token}"` : token;
  });
  const claimed = JSON.parse(marked);
  for (const parents = [claimed]; parents.length; ) {
    const parent = parents.pop();
    for (const [key, part] of Object.entries(parent)) {
      if (part && typeof part === 'object') parents.push(part);
      else if (typeof part === 'string' && part.startsWith(BIGINT)) parent[key] = BigInt(part.slice(BIGINT.length));
    }
  }
  return claimed;
}

export class Worker {
  #client;
  #path;
  #log;
  /**
   * The claimed tasks. `done` is set while one is running. After an expiry, two can have the same ID.
   * @type {Set<Held>}
   */
  #claimed = new Set();
  /** Short until a claim tells the real duration, so that the first renewal is in time. */
  #leaseMs = 300;
  #timeoutMs = Infinity;
  /** The last claim has failed, perhaps because the module has too little fuel or space for several tasks. */
  #claimsOne = false;
  /** @type {NodeJS.Timeout | undefined} */
  #renewing;
  /**
   * The `ETag` of the last response from `/next`.
   * @type {string | null | undefined}
   */
  #known;
  /**
   * Called when a slot becomes free, and at shutdown.
   * @type {((value?: unknown) => void) | undefined}
   */
  #wake;
  /** The last claim wasn't empty, so more tasks may be due. */
  #hasMore = true;
  /**
   * Set while the next task is isolated: how long to wait for an idle process, and when that wait ends.
   * @type {{ ms: number, until?: number } | undefined}
   */
  #drain;
  /** An isolated task is running. */
  #isAlone = false;

  /**
   * @param {worker.Client} client
   * @param {string} path
   * @param {(text: string) => void} log
   */
  constructor(client, path, log) {
    this.#client = client;
    this.#path = path;
    this.#log = log;
  }

  /** @type {(atOnce: number, handle: worker.Handle, stopped: AbortSignal) => Promise<void>} */
  async run(atOnce, handle, stopped) {
    const last = new AbortController();
    const stop = () => {
      this.#wake?.();
      setTimeout(() => last.abort(), RELEASE_MS).unref();
    };
    stopped.addEventListener('abort', stop, { once: true });
    this.#renewLater();
    while (!stopped.aborted) {
      const free = Math.floor(atOnce) - this.#claimed.size;
      if (!free) await new Promise((resolve) => (this.#wake = resolve));
      else if (this.#isAlone || isHeldUp(this)) await until(() => !this.#isAlone && !isHeldUp(this), stopped);
      else if (!this.#hasMore) this.#hasMore = await this.#isNext(stopped);
      else if (await this.#mayClaim(stopped)) await this.#start(free, handle, stopped, last.signal);
    }
    if (!this.#isAlone) endIsolation(this);
    const underWay = [...this.#claimed].filter(({ done }) => done);
    if (underWay.length) this.#log(`${this.#path}: shutting down after ${underWay.length} running tasks`);
    await finishWithin(underWay, STOP_MS);
  }

  /**
   * If the next task is isolated, waits briefly for the process to become idle. Another worker may take that task first, so
   * the caller then asks again in any case.
   * @type {(stopped: AbortSignal) => Promise<boolean>}
   */
  async #mayClaim(stopped) {
    if (!this.#drain) return true;
    this.#drain.until ??= Date.now() + this.#drain.ms;
    if (Date.now() >= this.#drain.until) {
      this.#drain = { ms: 2 * this.#drain.ms };
      endIsolation(this);
      await until(() => false, stopped, PAUSE_MS);
      return false;
    }
    beginIsolation(this);
    await until(isIdle, stopped, PAUSE_MS);
    return isIsolating(this) && !stopped.aborted;
  }

  /**
   * Claims tasks, and starts them.
   * @type {(most: number, handle: worker.Handle, stopped: AbortSignal, last: AbortSignal) => Promise<void>}
   */
  async #start(most, handle, stopped, last) {
    const [isExclusive, leave] = [isIsolating(this) && isIdle(), enter()];
    let isLate = false;
    const timer = setTimeout(() => {
      isLate = true;
      leave();
      endIsolation(this);
    }, UNANSWERED_MS_MAX);
    try {
      const claimed = await this.#claim(most, isExclusive, stopped, last);
      const { tasks = [], alone = false, drain = false } = claimed ?? {};
      this.#hasMore = !claimed || drain || tasks.length > 0;
      this.#drain = drain ? ((!tasks.length && this.#drain) || { ms: FIRST_DRAIN_MS }) : undefined;
      // Another queue may be isolating a task by now.
      if (isLate && (alone || isHeldUp(this))) return void (await Promise.all(tasks.map((task) => this.#release(task))));
      this.#isAlone = alone;
      if (!alone && (!drain || tasks.length)) endIsolation(this);
      for (const task of tasks) {
        const leaveTask = enter();
        /** @type {Held} */
        const held = { id: task.id, claim: task.claim, abort: new AbortController(), leave: alone ? this.#leaveAlone(leaveTask) : leaveTask };
        this.#claimed.add(held);
        if (!stopped.aborted) held.done = this.#execute(task, held, handle);
      }
    } finally {
      clearTimeout(timer);
      leave();
    }
  }

  /**
   * Extends an isolated task's `leave` to end the isolation too.
   * @type {(leave: () => void) => () => void}
   */
  #leaveAlone(leave) {
    let hasLeft = false;
    return () => {
      if (hasLeft) return;
      [hasLeft, this.#isAlone] = [true, false];
      leave();
      endIsolation(this);
    };
  }

  /** Releases the remaining tasks. */
  async end() {
    clearTimeout(this.#renewing);
    this.#renewing = undefined;
    const held = [...this.#claimed];
    this.#claimed.clear();
    endIsolation(this);
    for (const { abort, timer, leave } of held) {
      leave();
      clearTimeout(timer);
      abort.abort(new Error('the worker is shutting down'));
    }
    await Promise.all(held.map((task) => this.#release(task)));
  }

  /** @type {(task: { id: string, claim: string }) => Promise<void>} */
  #release({ id, claim }) {
    return this.#send(`/${id}/release?claim=${claim}`, null, AbortSignal.timeout(RELEASE_MS)).catch(() => {});
  }

  /**
   * Sends a command, and retries it with the same idempotency key until it gets a response.
   * @type {(target: string, body: unknown, signal?: AbortSignal) => Promise<any>}
   */
  async #send(target, body, signal) {
    const init = { method: 'POST', headers: { 'content-type': 'application/json' }, body: stringify(body), signal };
    return read(await this.#client.fetch(this.#path + target, init), target === '/claim' ? parseClaimed : JSON.parse);
  }

  /**
   * Long-polls for a claimable task.
   * @type {(stopped: AbortSignal) => Promise<boolean>}
   */
  async #isNext(stopped) {
    const headers = { prefer: `wait=${WAIT_SECONDS}`, ...(this.#known && { 'if-none-match': this.#known }) };
    try {
      const response = await this.#client.fetch(`${this.#path}/next`, { headers, signal: stopped });
      if (response.status === 304) return false;
      const next = await read(response);
      this.#known = response.headers.get('etag');
      return next !== null;
    } catch (error) {
      return this.#waitIfTemporary(error, stopped);
    }
  }

  /**
   * Returns `undefined` after a temporary error. Only an idle process gets an isolated task.
   * @type {(most: number, isExclusive: boolean, stopped: AbortSignal, last: AbortSignal) => Promise<Claimed | undefined>}
   */
  async #claim(most, isExclusive, stopped, last) {
    const asked = Date.now();
    try {
      const claimed = await this.#send('/claim', { most: this.#claimsOne ? 1 : most, running: isExclusive ? 0 : 1 }, last);
      if (!Array.isArray(claimed?.tasks)) throw new TypeError(`the module has no task queue at ${this.#path}`);
      this.#leaseMs = Math.min(Math.ceil(Number(claimed.lease_ms)), TIMER_MS_MAX);
      this.#timeoutMs = Number(claimed.timeout_ms ?? Infinity);
      this.#claimsOne = false;
      if (Date.now() - asked < this.#leaseMs) return claimed;
      this.#log(`${this.#path}: the leases expired before the response arrived`);
      await Promise.all(claimed.tasks.map((/** @type {ClaimedTask} */ task) => this.#release(task)));
    } catch (error) {
      this.#claimsOne = true;
      await this.#waitIfTemporary(error, stopped);
    }
    return undefined;
  }

  /**
   * Waits after a temporary error, and rethrows any other.
   * @type {(error: any, stopped: AbortSignal) => Promise<boolean>}
   */
  async #waitIfTemporary(error, stopped) {
    if (stopped.aborted) return false;
    if (!(error.status >= 500)) throw error;
    this.#log(`${this.#path}: can't claim tasks: ${error.message}; trying again`);
    await sleep(PAUSE_MS);
    return true;
  }

  /** Renews three times per lease, so that one failed attempt loses no task. */
  #renewLater() {
    this.#renewing = setTimeout(async () => {
      const [held, renewals] = [[...this.#claimed], /** @type {Promise<void>[]} */ ([])];
      while (held.length) renewals.push(this.#renew(held.splice(0, RENEWAL_LEASES_MAX)));
      await Promise.all(renewals);
      if (this.#renewing) this.#renewLater();
    }, this.#leaseMs / 3);
  }

  async #renew(/** @type {Held[]} */ held) {
    try {
      /** @type {string[]} */
      const lost = await this.#send('/renew', held.map(({ id, claim }) => ({ id, claim })), AbortSignal.timeout(this.#leaseMs));
      // Some have been reported meanwhile.
      const late = held.filter((task) => lost.includes(task.id) && this.#claimed.has(task));
      if (late.length) this.#log(`${this.#path}: the leases of ${late.map(({ id }) => id).join(', ')} have expired`);
    } catch (error) {
      this.#log(`${this.#path}: can't renew leases: ${messageOf(error)}`);
    }
  }

  /**
   * Executes a task and reports the result. After the timeout it frees the slot, whether or not the handler stops.
   * @type {(task: ClaimedTask, held: Held, handle: worker.Handle) => Promise<void>}
   */
  async #execute({ id, attempts: attempt, data }, held, handle) {
    const timeoutMs = this.#timeoutMs;
    /** @type {Promise<Outcome>} */
    const timedOut = new Promise((resolve) => {
      if (timeoutMs > TIMER_MS_MAX) return;
      held.timer = setTimeout(() => {
        const why = `the task timed out after ${timeoutMs} ms`;
        resolve(failure(why));
        held.abort.abort(new Error(why));
      }, timeoutMs);
    });
    const made = await Promise.race([timedOut, outcome(handle, { id, attempt, data, signal: held.abort.signal })]);
    clearTimeout(held.timer);
    // The task was released.
    if (!this.#claimed.has(held)) return;
    held.timer = setTimeout(held.leave, UNANSWERED_MS_MAX);
    const failed = made.what === 'done' ? await this.#reportResult(held, made.body) : made;
    if (failed) {
      this.#log(`${this.#path}: ${id} has failed: ${failed.body.error}`);
      const late = (/** @type {unknown} */ error) => this.#log(`${this.#path}: the report on ${id} arrived too late: ${messageOf(error)}`);
      await this.#send(`/${id}/failed?claim=${held.claim}`, failed.body).catch(late);
    }
    clearTimeout(held.timer);
    held.leave();
    this.#claimed.delete(held);
    this.#wake?.();
  }

  /**
   * Returns a failure if the module rejects the result.
   * @type {(held: Held, result: unknown) => Promise<Outcome | undefined>}
   */
  async #reportResult(held, result) {
    const deadline = Date.now() + Math.min(this.#leaseMs, this.#timeoutMs / 2);
    while (this.#claimed.has(held)) {
      try {
        await this.#send(`/${held.id}/done?claim=${held.claim}`, result);
        break;
      } catch (/** @type {any} */ error) {
        if (error?.status !== GONE && error?.status !== STORE_FULL) return failure(`the result was rejected: ${messageOf(error)}`);
        this.#log(`${this.#path}: can't report the result of ${held.id}: ${messageOf(error)}`);
        if (error.status === GONE) break;
      }
      // A full store isn't the task's failure. Other tasks may free space, so the slot isn't held forever.
      if (Date.now() >= deadline) {
        await this.#release(held);
        break;
      }
      await sleep(PAUSE_MS);
    }
    return undefined;
  }
}

/**
 * Waits for these tasks, but no longer than this.
 * @type {(tasks: Held[], ms: number) => Promise<void>}
 */
async function finishWithin(tasks, ms) {
  let timer;
  await Promise.race([Promise.all(tasks.map(({ done }) => done)), new Promise((resolve) => (timer = setTimeout(resolve, ms)))]);
  clearTimeout(timer);
}

/**
 * Executes a task, and returns the report for the module.
 * @type {(handle: worker.Handle, task: worker.Task) => Promise<Outcome>}
 */
async function outcome(handle, task) {
  try {
    return { what: 'done', body: await handle(task) };
  } catch (error) {
    return failure(messageOf(error));
  }
}

/** @type {typeof worker.workOnce} */
export async function workOnce(host, path, handle) {
  const { caller } = host;
  host.caller = 'worker';
  const send = async (/** @type {string} */ target, /** @type {unknown} */ body) => read(await host.fetch(path + target, { method: 'POST', body: stringify(body) }), parseClaimed);
  try {
    for (let count = 0; ; ) {
      const [task] = (await send('/claim', { most: 1 })).tasks;
      // A claim may spend its budget on expired leases.
      if (!task && (await read(await host.fetch(`${path}/next`)))) continue;
      if (!task) return count;
      count++;
      const { id, claim, attempts: attempt, data } = task;
      const { what, body } = await outcome(handle, { id, attempt, data, signal: new AbortController().signal });
      await send(`/${id}/${what}?claim=${claim}`, body);
    }
  } finally {
    host.caller = caller;
  }
}
