// A worker for the tasks of a module, in Node. It needs no package. See `worker.d.ts`; the Rust client does the same in `client/src/work.rs`.

/**
 * @import * as worker from './worker.js'
 * @typedef {{ id: string, claim: string, attempts: number, data: any }} Claimed
 * @typedef {{ claim: string, abort: AbortController, done?: Promise<void> }} Held
 * @typedef {{ prefix: string, until: number, next: number, pending: Set<number> }} Session `prefix` precedes the sequence
 *   number in a key. `pending` has the numbers of the writes in flight, in ascending order. `until` ends its use for new writes.
 * @typedef {{ byModule: Map<string, Session>, ordinaryUntil: number }} Sessions By path, without a trailing slash.
 * @typedef {{ what: 'done', body: any } | { what: 'failed', body: { error: string } }} Outcome
 */

const PAUSE_MS = 1_000;
/** The timeout before the next node is tried. It is a little more than a node's default request timeout. */
const ANSWER_MS = 12_000;
const WAIT_SECONDS = 10;
/** The grace period for running tasks at shutdown, and the timeout for releasing the rest. */
const [STOP_MS, RELEASE_MS] = [25_000, 3_000];
const UNANSWERED = [502, 503, 504];
/** The feature level that has client sessions. */
const SESSION_LEVEL = 4;
/** The timeout for a node's status, and how long ordinary keys are used if the status allows no session. */
const [STATUS_MS, ASK_AGAIN_MS] = [2_000, 60_000];

const sleep = (/** @type {number} */ ms) => new Promise((resolve) => setTimeout(resolve, ms));
const messageOf = (/** @type {any} */ error) => [error?.message ?? String(error), error?.cause?.message].filter(Boolean).join(': ');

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
 * @type {(response: Response) => Promise<any>}
 */
async function read(response) {
  const text = await response.text();
  /** @type {any} */
  let body = text;
  try {
    body = JSON.parse(text);
  } catch {
    // Keep the text.
  }
  if (!response.ok) throw new Refusal(response.status, body?.detail ?? text);
  return body;
}

/** @type {(ms: number) => Sessions} */
const ordinaryKeysFor = (ms) => ({ byModule: new Map(), ordinaryUntil: Date.now() + ms });

/**
 * Starts a client session for each module that has no current one. Separate sessions keep a write that is stuck in one
 * module from holding back the acknowledgements to another. Starts none if the cluster has no sessions, or doesn't show
 * its status to this client. Rejects if the node doesn't respond.
 * @type {(old: Sessions, url: string, headers: Record<string, string>) => Promise<Sessions>}
 */
async function renewSessions(old, url, headers) {
  const began = Date.now();
  const response = await fetch(new URL('/_/status', url), { headers, signal: AbortSignal.timeout(STATUS_MS) });
  const status = await read(response).catch(() => undefined);
  if (!(status?.level >= SESSION_LEVEL && status.commit_index)) return ordinaryKeysFor(ASK_AGAIN_MS);
  /** @type {Map<string, number>} */
  const windows = new Map();
  for (const { path, idempotency } of status.modules) windows.set(path.replace(/\/$/, ''), idempotency.window_ms);
  if (!windows.has('')) windows.set('', Math.min(...windows.values()));
  const byModule = new Map();
  for (const [path, windowMs] of windows) {
    const known = old.byModule.get(path);
    const [id] = crypto.getRandomValues(new BigUint64Array(1));
    const prefix = `rlseq.${status.cluster_id}.${status.commit_index}.${id.toString(16)}.`;
    // No session expires before it is a window old, so a new write has the other half for its retries.
    const until = began + windowMs / 2;
    byModule.set(path, known && began < known.until ? known : { prefix, until, next: 0, pending: new Set() });
  }
  return { byModule, ordinaryUntil: 0 };
}

/**
 * The session of the module with the longest path that matches. A wrong guess is safe: any module accepts any session.
 * @type {(sessions: Sessions, path: string) => Session | undefined}
 */
function sessionOf({ byModule }, path) {
  while (path && !byModule.has(path)) path = path.slice(0, path.lastIndexOf('/'));
  return byModule.get(path);
}

/** @type {(response: Response) => Promise<boolean>} */
async function isSessionExpired(response) {
  if (response.status !== 500 || response.headers.get('content-type') !== 'application/problem+json') return false;
  const problem = /** @type {any} */ (await response.clone().json());
  return problem?.type === '/_/problems/client-session-expired';
}

/**
 * Parses a node's problem document. The outcome `rejected` guarantees that the request had no effect.
 * @type {(body: string) => { type?: string, outcome?: string }}
 */
function problemOf(body) {
  try {
    return JSON.parse(body) ?? {};
  } catch {
    return {};
  }
}

export class Client {
  #urls;
  /** @type {Record<string, string>} */
  #headers;
  #log;
  #node = 0;
  #sessions = Promise.resolve(ordinaryKeysFor(0));

  /**
   * @param {string | string[]} urls
   * @param {worker.ClientOptions} options
   */
  constructor(urls, { token, log = console.error } = {}) {
    this.#urls = [urls].flat().map((url) => url.replace(/\/$/, ''));
    if (!this.#urls.length) throw new TypeError('a client needs at least one node URL');
    this.#headers = token ? { authorization: `Bearer ${token}` } : {};
    this.#log = log;
  }

  /** @type {worker.Client['fetch']} */
  async fetch(path, { signal, ...init } = {}) {
    const headers = new Headers({ ...this.#headers, ...Object.fromEntries(new Headers(init.headers)) });
    const isQuery = ['GET', 'HEAD'].includes((init.method ?? 'GET').toUpperCase());
    if (isQuery || headers.has('idempotency-key')) return (await this.#retry(path, { ...init, signal }, headers)).response;
    for (let sessions = 0; ; sessions++) {
      const session = await this.#sessionFor(path);
      if (!session) {
        const key = crypto.randomUUID();
        return (await this.#retry(path, { ...init, signal }, headers, () => key)).response;
      }
      const number = session.next++;
      session.pending.add(number);
      const key = () => `${session.prefix}${number}.${session.pending.values().next().value}`;
      const { response, inDoubt } = await this.#retry(path, { ...init, signal }, headers, key).finally(() => session.pending.delete(number));
      if (!(await isSessionExpired(response).catch(() => false))) return response;
      session.until = 0;
      // The write can move to a new session only if no attempt was applied.
      if (inDoubt) return response;
      // A new session has failed too, so the status may be that of another cluster behind the same proxy.
      if (sessions) this.#sessions = Promise.resolve(ordinaryKeysFor(ASK_AGAIN_MS));
    }
  }

  /**
   * The session for a new write, or undefined if it gets an ordinary key.
   * @type {(path: string) => Promise<Session | undefined>}
   */
  async #sessionFor(path) {
    const url = this.#urls[this.#node];
    const { pathname } = new URL(url + path);
    const asked = this.#sessions;
    const known = await asked;
    const session = sessionOf(known, pathname);
    if (Date.now() < (session?.until ?? known.ordinaryUntil)) return session;
    // Concurrent writes share one request for the status.
    if (this.#sessions === asked) this.#sessions = renewSessions(known, url, this.#headers).catch(() => ordinaryKeysFor(PAUSE_MS));
    return sessionOf(await this.#sessions, pathname);
  }

  /**
   * Tries the nodes in turn until one responds. `key` returns the idempotency key with the latest acknowledgement.
   * `inDoubt` means that an earlier attempt may have been applied.
   * @type {(path: string, init: RequestInit, headers: Headers, key?: () => string) => Promise<{ response: Response, inDoubt: boolean }>}
   */
  async #retry(path, { signal, ...init }, headers, key) {
    for (let tries = 1, inDoubt = false, keepsKey = false; ; tries++) {
      signal?.throwIfAborted();
      // A key that may have been recorded stays the same, in case the cluster is restored to a level without sessions.
      if (key && !keepsKey) headers.set('idempotency-key', key());
      const url = this.#urls[this.#node] + path;
      // Not `AbortSignal.any`, with which a long-lived signal would retain every request.
      const request = new AbortController();
      const end = () => request.abort();
      const timer = setTimeout(end, ANSWER_MS);
      signal?.addEventListener('abort', end);
      let why;
      try {
        const response = await fetch(url, { ...init, headers, signal: request.signal });
        // A recorded 503 is the module's own. Retries can't change it, and would keep the session from acknowledging.
        const isFinal = key && response.headers.has('idempotent-replayed');
        if (isFinal || !UNANSWERED.includes(response.status)) return { response, inDoubt };
        why = await response.text();
        const { type, outcome } = problemOf(why);
        if (outcome !== 'rejected') inDoubt = keepsKey = true;
        // The key has no record, and a newer acknowledgement may free the space for one.
        else if (type === '/_/problems/idempotency-keys-full') keepsKey = false;
      } catch (error) {
        why = messageOf(error);
        if (/** @type {any} */ (error)?.cause?.code !== 'ECONNREFUSED') inDoubt = keepsKey = true;
      } finally {
        clearTimeout(timer);
        signal?.removeEventListener('abort', end);
      }
      this.#node = (this.#node + 1) % this.#urls.length;
      if (tries % this.#urls.length) continue;
      this.#log(`${url}: ${why}; trying again`);
      await sleep(PAUSE_MS);
    }
  }

  /** @type {worker.Client['work']} */
  async work(path, atOnce, handle, { signal } = {}) {
    if (!(atOnce >= 1)) throw new RangeError("a worker's concurrency must be at least 1");
    const stopped = new AbortController();
    const stop = () => stopped.abort();
    // A second signal ends the process as usual.
    const signals = signal ? [] : ['SIGINT', 'SIGTERM'];
    if (signal?.aborted) stop();
    signal?.addEventListener('abort', stop, { once: true });
    for (const name of signals) process.once(name, stop);
    const worker = new Worker(this, path.replace(/\/$/, ''), this.#log);
    try {
      await worker.run(atOnce, handle, stopped.signal);
    } finally {
      signal?.removeEventListener('abort', stop);
      for (const name of signals) process.removeListener(name, stop);
      await worker.end();
    }
  }
}

class Worker {
  #client;
  #path;
  #log;
  /**
   * The claimed tasks, by ID. `done` is set while one is running.
   * @type {Map<string, Held>}
   */
  #claimed = new Map();
  #leaseMs = 3_000;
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

  /**
   * @param {Client} client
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
    for (let hasMore = true; !stopped.aborted; ) {
      const free = atOnce - this.#claimed.size;
      if (!free) await new Promise((resolve) => (this.#wake = resolve));
      else if (!hasMore) hasMore = await this.#isNext(stopped);
      else {
        const tasks = await this.#claim(free, stopped, last.signal);
        hasMore = tasks.length === free;
        for (const task of tasks) {
          /** @type {Held} */
          const held = { claim: task.claim, abort: new AbortController() };
          this.#claimed.set(task.id, held);
          if (!stopped.aborted) held.done = this.#one(task, handle, held.abort.signal);
        }
      }
    }
    const underWay = [...this.#claimed.values()].map(({ done }) => done).filter(Boolean);
    if (underWay.length) this.#log(`${this.#path}: shutting down after ${underWay.length} running tasks`);
    let timer;
    await Promise.race([Promise.all(underWay), new Promise((resolve) => (timer = setTimeout(resolve, STOP_MS)))]);
    clearTimeout(timer);
  }

  /** Releases the remaining tasks. */
  async end() {
    clearTimeout(this.#renewing);
    this.#renewing = undefined;
    const held = [...this.#claimed];
    this.#claimed.clear();
    const released = held.map(([id, { claim, abort }]) => {
      abort.abort(new Error('the worker is shutting down'));
      return this.#send(`/${id}/release?claim=${claim}`, null, AbortSignal.timeout(RELEASE_MS)).catch(() => {});
    });
    await Promise.all(released);
  }

  /**
   * Sends a command, and retries it with the same idempotency key until it gets a response.
   * @type {(target: string, body: unknown, signal?: AbortSignal) => Promise<any>}
   */
  async #send(target, body, signal) {
    const init = { method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify(body ?? null), signal };
    return read(await this.#client.fetch(this.#path + target, init));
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

  /** @type {(most: number, stopped: AbortSignal, last: AbortSignal) => Promise<Claimed[]>} */
  async #claim(most, stopped, last) {
    const asked = Date.now();
    try {
      const { lease_ms, tasks } = await this.#send('/claim', { most }, last);
      if (!Array.isArray(tasks)) throw new TypeError(`the module has no task queue at ${this.#path}`);
      this.#leaseMs = lease_ms;
      if (Date.now() - asked < lease_ms) return tasks;
      this.#log(`${this.#path}: the leases expired before the response arrived`);
    } catch (error) {
      await this.#waitIfTemporary(error, stopped);
    }
    return [];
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
      const held = [...this.#claimed].map(([id, { claim }]) => ({ id, claim }));
      try {
        /** @type {string[]} */
        const lost = held.length ? await this.#send('/renew', held, AbortSignal.timeout(this.#leaseMs)) : [];
        const late = lost.filter((id) => this.#claimed.has(id));
        if (late.length) this.#log(`${this.#path}: the leases of ${late.join(', ')} have expired`);
      } catch (error) {
        this.#log(`${this.#path}: can't renew leases: ${messageOf(error)}`);
      }
      if (this.#renewing) this.#renewLater();
    }, this.#leaseMs / 3);
  }

  /**
   * Executes a task and reports the result.
   * @type {(task: Claimed, handle: worker.Handle, signal: AbortSignal) => Promise<void>}
   */
  async #one({ id, claim, attempts: attempt, data }, handle, signal) {
    const report = async (/** @type {Outcome} */ { what, body }) => {
      if (what === 'failed') this.#log(`${this.#path}: ${id} has failed: ${body.error}`);
      await this.#send(`/${id}/${what}?claim=${claim}`, body);
    };
    const made = await outcome(handle, { id, attempt, data, signal });
    // The task was released.
    if (signal.aborted) return;
    try {
      await report(made).catch((error) => {
        // 410 means that the task was completed or cancelled.
        if (made.what === 'failed' || error.status === 410) throw error;
        return report({ what: 'failed', body: { error: `the result was rejected: ${messageOf(error)}` } });
      });
    } catch (error) {
      this.#log(`${this.#path}: the report on ${id} arrived too late: ${messageOf(error)}`);
    }
    this.#claimed.delete(id);
    this.#wake?.();
  }
}

/**
 * Executes a task, and returns the report for the module.
 * @type {(handle: worker.Handle, task: worker.Task) => Promise<Outcome>}
 */
async function outcome(handle, task) {
  try {
    return { what: 'done', body: await handle(task) };
  } catch (error) {
    return { what: 'failed', body: { error: messageOf(error) } };
  }
}

/** @type {typeof worker.workOnce} */
export async function workOnce(host, path, handle) {
  const { caller } = host;
  host.caller = 'worker';
  const send = async (/** @type {string} */ target, /** @type {unknown} */ body) => read(await host.fetch(path + target, { method: 'POST', body: JSON.stringify(body ?? null) }));
  try {
    for (let count = 0; ; count++) {
      const [task] = (await send('/claim', { most: 1 })).tasks;
      if (!task) return count;
      const { id, claim, attempts: attempt, data } = task;
      const { what, body } = await outcome(handle, { id, attempt, data, signal: new AbortController().signal });
      await send(`/${id}/${what}?claim=${claim}`, body);
    }
  } finally {
    host.caller = caller;
  }
}
