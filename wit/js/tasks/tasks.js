// Task queues: the routes and the rules. `wit/src/web/tasks.rs` states the invariants, `wit/src/web/tasks/queue.rs`
// explains the rules, and `tasks.d.ts` documents the API.
import { concat, utf8 } from '../runtime/bytes.js';
import { Problem } from '../runtime/problem.js';
import { attemptOf, bytesOf, dataOf, jsonOf, newState, newTask, Table } from './tasks-stored.js';
/**
 * @import { Env } from '../index.js'
 * @import * as tasks from './tasks.js'
 * @import { State, StoredTask } from './tasks-stored.js'
 * @typedef {{ queue: string, maxAttempts: number, leaseMs: number, timeoutMs: number, backoffMs: number, backoffMaxMs: number }} Options
 * @typedef {(c: { req: { raw: Request }, env: Env }) => unknown} Handler
 * @typedef {Record<'get' | 'post', (path: string, handler: Handler) => unknown>} Router
 */

const ERROR_CHARS_MAX = 1_000;
/** A claim changes at most this many tasks, with at most this many bytes unless it is a single one. This bounds its fuel. */
const [CLAIM_TASKS_MAX, CLAIM_BYTES_MAX] = [100, 512 << 10];
/** A page of a list ends with the task that exceeds this. */
const PAGE_BYTES_MAX = 4 << 20;
/** Isolation runs tasks one by one, which is too slow after every ordinary crash of a worker. */
const EXPIRIES_BEFORE_ISOLATION = 2;
const TIMEOUT_MS = 3_600_000;
/** The page size when searching for claimable tasks. */
const CHUNK = 20;

const EXPIRED = 'the lease expired before the worker reported a result';
const UNREADABLE = "the stored task is damaged and can't be read";

const hex = (/** @type {number} */ number, /** @type {number} */ digits) => number.toString(16).padStart(digits, '0');

/**
 * A JSON response whose field `name` has the tasks, without parsing their data.
 * @type {(name: string, items: StoredTask[], rest: object) => Response}
 */
function withTasks(name, items, rest) {
  const comma = utf8(',');
  const parts = items.flatMap((task) => [comma, ...jsonOf(task)]).slice(1);
  const body = concat(utf8(`{"${name}":[`), ...parts, utf8(`],${JSON.stringify(rest).slice(1)}`));
  return new Response(/** @type {BodyInit} */ (body), { headers: { 'content-type': 'application/json' } });
}

export class Tasks {
  #path;
  /** @type {Options} */
  #options;

  /**
   * @param {string} path
   * @param {tasks.TasksOptions} [options]
   */
  constructor(path, options) {
    this.#path = path;
    const { attempts = 20, pauseMs = 1_000, pauseMaxMs = 3_600_000 } = options ?? {};
    const { maxAttempts = attempts, leaseMs = 60_000, backoffMs = pauseMs, backoffMaxMs = pauseMaxMs } = options ?? {};
    const timeoutMs = options?.timeoutMs ?? Math.max(TIMEOUT_MS, leaseMs);
    this.#options = { queue: encodeURIComponent(path), maxAttempts, leaseMs, timeoutMs, backoffMs, backoffMaxMs };
  }

  /** @type {tasks.Tasks['add']} */
  add(env, data) {
    return new Queue(this.#options, env).add(data);
  }

  /** @type {tasks.Tasks['cancel']} */
  cancel(env, id) {
    const table = new Table(env, this.#options.queue);
    return table.remove(id, table.load(id));
  }

  /** @type {tasks.Tasks['fetch']} */
  fetch(request, env, done) {
    const path = new URL(request.url).pathname;
    const below = path === this.#path ? '' : path.startsWith(`${this.#path}/`) ? path.slice(this.#path.length + 1) : undefined;
    const isKnown = request.method === 'GET' ? /^(next|failed)?$/ : /^(claim|renew|[^/]+\/(done|failed|release|retry))$/;
    if (below === undefined || !['GET', 'POST'].includes(request.method) || !isKnown.test(below)) return undefined;
    return this.#answer(request, env, below.split('/'), done);
  }

  /** @type {tasks.Tasks['serve']} */
  serve(app, done) {
    const router = /** @type {Router} */ (app);
    /** @type {Handler} */
    const answer = (c) => this.fetch(c.req.raw, c.env, done);
    for (const below of ['', '/next', '/failed']) router.get(this.#path + below, answer);
    for (const below of ['claim', 'renew', ':id/done', ':id/failed', ':id/release', ':id/retry']) router.post(`${this.#path}/${below}`, answer);
    return app;
  }

  /** @type {(request: Request, env: Env, below: string[], done: tasks.Done) => Promise<Response>} */
  async #answer(request, env, [first, what], done) {
    const { caller } = env.context;
    if (caller === undefined) throw new Problem(401, 'this route requires an access token (raftlet token create)');
    const [queue, query] = [new Queue(this.#options, env), new URL(request.url).searchParams];
    if (request.method === 'GET') return first === 'next' ? queue.next() : queue.list(first === 'failed', query);
    const body = await request.json().catch(() => null);
    if (!what) return first === 'claim' ? queue.claim(caller, Number(body?.most), body?.running > 0) : Response.json(queue.renew(body ?? []));
    if (what === 'done') {
      const task = queue.complete(first);
      return (await done({ id: task.id, attempt: attemptOf(task.state), data: dataOf(task) }, body, env)) ?? new Response();
    }
    if (what === 'failed') queue.fail(first, query.get('claim'), String(body?.error));
    else if (what === 'release') queue.release(first, query.get('claim'));
    else queue.retry(first);
    return new Response();
  }
}

/** A queue, for one request. */
class Queue {
  #options;
  #store;
  #context;
  #table;
  #now;

  /**
   * @param {Options} options
   * @param {Env} env
   */
  constructor(options, env) {
    this.#options = options;
    this.#store = env.store;
    this.#context = env.context;
    this.#table = new Table(env, options.queue);
    this.#now = env.context.timeMs;
  }

  /** @type {(data: unknown) => string} */
  add(data) {
    const command = this.#context.id;
    const last = this.#store.first({ prefix: this.#table.dueAt(this.#now) + command, reverse: true });
    const number = last ? parseInt(last.slice(16, 24), 16) + 1 : 0;
    // The random suffix keeps IDs unique across clusters, whose command numbers repeat.
    const id = command + hex(number, 8) + hex(crypto.getRandomValues(new Uint32Array(1))[0], 8);
    this.#table.save(newTask(id, data, newState(this.#now)));
    return id;
  }

  /** @type {(failed: boolean, query: URLSearchParams) => Response} */
  list(failed, query) {
    const prefix = failed ? this.#table.failed : this.#table.due;
    const page = (/** @type {string | number | null} */ limit) => this.#store.page({ prefix }, { limit, after: query.get('after') });
    const { items: ids, next } = page(query.get('limit'));
    const items = [];
    for (let at = 0, bytes = 0; at < ids.length; at++) {
      if (bytes > PAGE_BYTES_MAX) return withTasks('items', items, { next: page(at).next });
      const task = this.#table.load(ids[at]);
      if (task !== undefined) items.push(task ?? newTask(ids[at], null, newState(null, UNREADABLE)));
      if (task) bytes += bytesOf(task);
    }
    return withTasks('items', items, { next });
  }

  /**
   * Yields the index entries of the due tasks, oldest first. It skips renewed leases, and adds their ends to `endsMs`.
   * @type {(chunk: number, endsMs: number[]) => Generator<[key: string, id: string], void>}
   */
  *#due(chunk, endsMs) {
    for (let /** @type {string | undefined} */ startAfter; ; chunk = CHUNK) {
      const entries = this.#store.list({ prefix: this.#table.due, end: this.#table.dueAt(this.#now + 1), startAfter, limit: chunk });
      for (const [key, id] of entries) {
        const untilMs = this.#table.lease(id)?.[0] ?? 0;
        if (untilMs > this.#now) endsMs.push(untilMs);
        else yield [key, id];
        startAfter = key;
      }
      if (entries.size < chunk) return;
    }
  }

  /**
   * Describes the task that the next claim starts with, or returns `null` and when that changes. Workers wait for a
   * change of this response. That is safe because a claim either changes this task, or tells the worker to drain.
   */
  next() {
    /** @type {number[]} */
    const times = [];
    for (const [, id] of this.#due(1, times)) {
      const state = this.#table.load(id)?.state ?? newState(null);
      return Response.json({ id, attempts: attemptOf(state), due_ms: state.due_ms });
    }
    const later = this.#store.list({ prefix: this.#table.due, start: this.#table.dueAt(this.#now + 1), limit: 1 });
    for (const key of later.keys()) times.push(this.#table.dueMs(key));
    return Response.json(null, { headers: times.length ? { 'raftlet-changes-at': String(Math.min(...times)) } : {} });
  }

  /**
   * Leases the oldest due tasks. In the response, `alone` tells the worker to run nothing next to the task, and `drain`
   * tells it to finish its tasks because the next one is isolated.
   * @type {(worker: string, most: number, isBusy: boolean) => Response}
   */
  claim(worker, most, isBusy) {
    if (!Number.isInteger(most)) throw new Problem(400, 'most must be a number');
    const { leaseMs, timeoutMs } = this.#options;
    const tasks = [];
    let [steps, bytes, alone, drain] = [0, 0, false, false];
    for (const [key, id] of this.#due(Math.min(Math.max(most, 1) + 1, CHUNK), [])) {
      if (steps++ === CLAIM_TASKS_MAX || tasks.length >= most || alone || bytes >= CLAIM_BYTES_MAX) break;
      const task = this.#loadOrSetAside(key, id);
      if (!task) continue;
      if (bytes && bytes + bytesOf(task) > CLAIM_BYTES_MAX) break;
      bytes += bytesOf(task);
      const { state } = task;
      if (state.claim) this.#expire(state);
      if (state.due_ms !== null && state.due_ms <= this.#now) {
        const isIsolated = state.expiries >= EXPIRIES_BEFORE_ISOLATION;
        drain = isIsolated && (isBusy || tasks.length > 0);
        if (drain) break;
        alone = isIsolated;
        state.attempts++;
        // The claim also records when the attempt began.
        Object.assign(state, { worker, claim: `${hex(this.#now, 1)}-${hex(attemptOf(state), 1)}`, due_ms: this.#now + leaseMs });
        tasks.push(task);
      }
      this.#table.save(task);
    }
    return withTasks('tasks', tasks, { lease_ms: leaseMs, timeout_ms: timeoutMs, alone, drain });
  }

  /**
   * Loads the task of an index entry. If the store was damaged, it repairs the index, so that the queue moves on. An
   * unreadable task is listed as failed, and its record stays as it is.
   * @type {(key: string, id: string) => StoredTask | undefined}
   */
  #loadOrSetAside(key, id) {
    const task = this.#table.load(id);
    if (task?.indexedAt === key) return task;
    this.#store.delete(key);
    if (task) this.#table.save(task);
    else if (task === null) this.#store.put(this.#table.failed + id, id);
    return undefined;
  }

  /** Handles a lease that has reached its end. */
  #expire(/** @type {State} */ state) {
    // Workers can't renew leases without a leader, so every lease gets its full duration after an election.
    const endsMs = Math.max(state.due_ms ?? 0, this.#context.leadingSinceMs + this.#options.leaseMs);
    if (endsMs > this.#now) state.due_ms = endsMs;
    else if (state.expiries >= EXPIRIES_BEFORE_ISOLATION) this.#countFailure(state, EXPIRED);
    else {
      this.#excuse(state);
      Object.assign(state, { expiries: state.expiries + 1, error: EXPIRED });
    }
  }

  /** Ends an attempt that doesn't count against the task. */
  #excuse(/** @type {State} */ state) {
    Object.assign(state, { attempts: state.attempts - 1, excused: state.excused + 1, due_ms: this.#now, worker: null, claim: null });
  }

  /**
   * Ends an attempt that counts against the task.
   * @type {(state: State, error: string) => void}
   */
  #countFailure(state, error) {
    const { maxAttempts, backoffMs, backoffMaxMs } = this.#options;
    const backoff = Math.ceil(Math.min(backoffMs * 2 ** Math.min(state.attempts - 1, 40), backoffMaxMs));
    const due_ms = state.attempts < maxAttempts ? this.#now + backoff : null;
    Object.assign(state, { due_ms, worker: null, claim: null, error: error.slice(0, ERROR_CHARS_MAX).toWellFormed() });
  }

  /** Whether an attempt has exceeded the timeout. A claim of release 0.3.0 has no start time, and never does. */
  #isOverdue(/** @type {string} */ claim) {
    // Workers can't report results without a leader.
    return String(claim).includes('-') && this.#now - Math.max(parseInt(claim, 16), this.#context.leadingSinceMs) > this.#options.timeoutMs;
  }

  /**
   * Renews leases, and returns the IDs of the tasks that the worker no longer holds. An overdue attempt fails instead,
   * which covers workers that can't interrupt their handlers.
   * @type {(held: { id: string, claim: string }[]) => string[]}
   */
  renew(held) {
    const [lost, untilMs] = [/** @type {string[]} */ ([]), this.#now + this.#options.leaseMs];
    let failedBytes = 0;
    for (const { id, claim } of held) {
      const isOverdue = this.#isOverdue(claim);
      // The next renewal fails it.
      if (isOverdue && failedBytes >= CLAIM_BYTES_MAX) continue;
      if (claim && !isOverdue && this.#table.lease(id)?.[1] === claim) {
        this.#table.setLease(id, untilMs, claim);
        continue;
      }
      const task = this.#table.load(id);
      const isHeld = task && claim && task.state.claim === claim;
      if (!isHeld || isOverdue) lost.push(id);
      if (!isHeld) continue;
      if (isOverdue) {
        this.#countFailure(task.state, `the task timed out after ${this.#options.timeoutMs} ms`);
        failedBytes += bytesOf(task);
      } else task.state.due_ms = untilMs;
      this.#table.save(task);
    }
    return lost;
  }

  /** @type {(id: string) => StoredTask} */
  #require(id) {
    const task = this.#table.load(id);
    if (task === null) throw new Problem(500, UNREADABLE);
    if (!task) throw new Problem(410, 'the task no longer exists: it was completed or cancelled');
    return task;
  }

  /** @type {(id: string, claim: string | null) => StoredTask} */
  #leased(id, claim) {
    const task = this.#require(id);
    if (!claim || task.state.claim !== claim) throw new Problem(409, 'this worker no longer holds the lease on the task');
    return task;
  }

  /** Removes a task whose result has arrived. The first result wins, whoever holds the lease. */
  complete(/** @type {string} */ id) {
    const task = this.#require(id);
    this.#table.remove(id, task);
    return task;
  }

  /** @type {(id: string, claim: string | null, error: string) => void} */
  fail(id, claim, error) {
    const task = this.#leased(id, claim);
    this.#countFailure(task.state, error);
    // The worker has survived the task.
    task.state.expiries = 0;
    this.#table.save(task);
  }

  /**
   * Ends a lease early, so that another worker can claim the task immediately.
   * @type {(id: string, claim: string | null) => void}
   */
  release(id, claim) {
    const task = this.#leased(id, claim);
    this.#excuse(task.state);
    this.#table.save(task);
  }

  /** Makes a task due now, and resets its attempts. A failed task gets a new reserve, for which the store needs space. */
  retry(/** @type {string} */ id) {
    const task = this.#require(id);
    const { claim, due_ms, error } = task.state;
    if (claim) throw new Problem(409, 'the task is claimed by a worker');
    this.#table.save({ ...task, state: newState(this.#now, error), capacity: due_ms === null ? 0 : task.capacity });
  }
}
