// The client of a worker in Node.js: failover between nodes, and idempotency keys. It needs no package. `worker.d.ts`
// documents the API, and `worker-queue.js` executes the tasks.
import { messageOf, PAUSE_MS, read, sleep, Worker } from './worker-queue.js';

export { Refusal, stringify, workOnce } from './worker-queue.js';

/**
 * @import * as worker from './worker.js'
 * @typedef {{ prefix: string, until: number, next: number, pending: Set<number> }} Session `prefix` precedes the sequence
 *   number in a key. `pending` has the numbers of the writes in flight, in ascending order. `until` ends its use for new writes.
 * @typedef {{ byModule: Map<string, Session>, ordinaryUntil: number }} Sessions By path, without a trailing slash.
 */

/** The timeout before the next node is tried. It is a little more than a node's default request timeout. */
const ANSWER_MS = 12_000;
const UNANSWERED = [502, 503, 504];
/** The feature level that has client sessions. */
const SESSION_LEVEL = 4;
/** The timeout for a node's status, and how long ordinary keys are used if the status allows no session. */
const [STATUS_MS, ASK_AGAIN_MS] = [2_000, 60_000];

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
