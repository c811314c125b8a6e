// Executes the tasks of one queue: claims, renewals, timeouts and reports. `client/src/work.rs` does the same in Rust.

/**
 * @import * as worker from './worker.js'
 * @typedef {{ id: string, claim: string, attempts: number, data: any }} ClaimedTask
 * @typedef {object} Claimed The response to a claim. Modules of release 0.3.0 send only `tasks` and `lease_ms`.
 * @property {ClaimedTask[]} tasks
 * @property {boolean} [alone] The task may have crashed a worker, so no other task may run next to it.
 * @property {boolean} [drain] The next task is such a one, and only an idle worker gets it.
 * @typedef {{ id: string, claim: string, abort: AbortController, timer?: NodeJS.Timeout, done?: Promise<void> }} Held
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
/** How long a claim without a response may hold up the other queues. */
const EXCLUSIVE_CLAIM_MS_MAX = 5_000;

/**
 * The workers of this process. A task that may have crashed a worker is isolated: if its lease expires again, that counts
 * against it. So it is claimed only while no task of any queue runs, and none starts until it has ended.
 * @type {Set<Worker>}
 */
const workers = new Set();
/**
 * The worker that is running an isolated task, or is waiting to claim one.
 * @type {Worker | undefined}
 */
let isolating;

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
   * Called when a slot becomes free, when an isolation ends, and at shutdown.
   * @type {((value?: unknown) => void) | undefined}
   */
  #wake;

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
    workers.add(this);
    /** @type {boolean[]} */
    let [hasMore, isDraining, isAlone] = [true, false, false];
    while (!stopped.aborted) {
      if (isAlone && !this.#claimed.size) {
        isAlone = false;
        this.#endIsolation();
      }
      const free = isAlone || (isolating ?? this) !== this ? 0 : Math.floor(atOnce) - this.#claimed.size;
      if (!free) await new Promise((resolve) => (this.#wake = resolve));
      else if (!hasMore) hasMore = await this.#isNext(stopped);
      else {
        if (isDraining) {
          isolating = this;
          // Another worker may take the isolated task first, so ask again instead of waiting for a long task here.
          await finishWithin(Worker.#running(), PAUSE_MS);
        }
        const timer = setTimeout(() => this.#endIsolation(), EXCLUSIVE_CLAIM_MS_MAX);
        const claimed = await this.#claim(free, isDraining && !Worker.#running().length, stopped, last.signal).finally(() => clearTimeout(timer));
        const { tasks = [], alone = false, drain = false } = claimed ?? {};
        // Another queue may have begun to isolate a task meanwhile.
        const mayStart = isolating === this || !(alone || isolating);
        hasMore = !claimed || drain || tasks.length > 0;
        isDraining = drain;
        isAlone = alone && mayStart;
        if (!isAlone && (!drain || tasks.length)) this.#endIsolation();
        if (!mayStart) await Promise.all(tasks.map((task) => this.#release(task)));
        for (const task of mayStart ? tasks : []) {
          /** @type {Held} */
          const held = { id: task.id, claim: task.claim, abort: new AbortController() };
          this.#claimed.add(held);
          if (!stopped.aborted) held.done = this.#execute(task, held, handle);
        }
      }
    }
    const underWay = [...this.#claimed].filter(({ done }) => done);
    if (underWay.length) this.#log(`${this.#path}: shutting down after ${underWay.length} running tasks`);
    await finishWithin(underWay, STOP_MS);
  }

  /** The tasks of all queues. */
  static #running() {
    return [...workers].flatMap((worker) => [...worker.#claimed]);
  }

  /** Lets the other queues continue, if this one holds them up. */
  #endIsolation() {
    if (isolating !== this) return;
    isolating = undefined;
    for (const worker of workers) worker.#wake?.();
  }

  /** Releases the remaining tasks. */
  async end() {
    clearTimeout(this.#renewing);
    this.#renewing = undefined;
    const held = [...this.#claimed];
    this.#claimed.clear();
    workers.delete(this);
    this.#endIsolation();
    for (const { abort, timer } of held) {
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
   * @type {(most: number, isIdle: boolean, stopped: AbortSignal, last: AbortSignal) => Promise<Claimed | undefined>}
   */
  async #claim(most, isIdle, stopped, last) {
    const asked = Date.now();
    try {
      const claimed = await this.#send('/claim', { most: this.#claimsOne ? 1 : most, running: isIdle ? 0 : 1 }, last);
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
    const failed = made.what === 'done' ? await this.#reportResult(held, made.body) : made;
    if (failed) {
      this.#log(`${this.#path}: ${id} has failed: ${failed.body.error}`);
      const late = (/** @type {unknown} */ error) => this.#log(`${this.#path}: the report on ${id} arrived too late: ${messageOf(error)}`);
      await this.#send(`/${id}/failed?claim=${held.claim}`, failed.body).catch(late);
    }
    this.#claimed.delete(held);
    this.#wake?.();
  }

  /**
   * Returns a failure if the module rejects the result.
   * @type {(held: Held, result: unknown) => Promise<Outcome | undefined>}
   */
  async #reportResult(held, result) {
    const until = Date.now() + Math.min(this.#leaseMs, this.#timeoutMs / 2);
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
      if (Date.now() >= until) {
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
