// The stored form of a task. It parses a task's data only for the result handler, and never grows a store that is full.
// `wit/src/web/tasks/stored.rs` explains the layout. The keys and the JSON are those of release 0.3.0.
import { concat, utf8 } from '../runtime/bytes.js';
/**
 * @import { Env } from '../index.js'
 * @import { Store } from 'source/runtime/index'
 * @typedef {object} State The part of a task that changes.
 * @property {number} attempts The attempts that count against the limit, including a running one.
 * @property {number | null} due_ms When the task can next be claimed, or its lease ends. `null` once it has failed.
 * @property {string | null} worker
 * @property {string | null} claim
 * @property {string | null} error
 * @property {number} excused The attempts that don't count.
 * @property {number} expiries The leases that have expired without counting, since a worker last reported a failure.
 * @typedef {object} StoredTask
 * @property {string} id
 * @property {State} state
 * @property {Uint8Array} head The record's JSON up to the state, which is only copied.
 * @property {number} capacity The bytes of the state, the reserve and the lease entry. 0 requests a new reserve.
 * @property {string} [indexedAt] The key of its index entry.
 */

/** A JSON string can't contain this, so its last occurrence belongs to the record itself. */
const STATE = ',"attempts":';
/** More than most states with their reserve, and more than any. */
const STATE_BYTES = [512, 16 << 10];
/** Enough for a claim, a worker's name and a short error message. */
const RESERVE_BYTES = 160;
/** A task with a longer head gets a lease entry, whose value has a fixed size. */
const [LARGE_BYTES, LEASE_BYTES] = [16 << 10, 56];
const VALUE_BYTES_MAX = (8 << 20) + (64 << 10);

const decoder = new TextDecoder();
const timeOf = (/** @type {number} */ ms) => String(ms).padStart(16, '0');

/** @type {(due_ms: number | null, error?: string | null) => State} */
export const newState = (due_ms, error = null) => ({ attempts: 0, due_ms, worker: null, claim: null, error, excused: 0, expiries: 0 });

/** @type {(id: string, data: unknown, state: State) => StoredTask} */
export const newTask = (id, data, state) => ({ id, state, head: utf8(JSON.stringify({ id, data })).subarray(0, -1), capacity: 0 });

/** The number of attempts as workers and operators see it. */
export const attemptOf = (/** @type {State} */ state) => state.attempts + state.excused;

/** The cost of loading and saving a task. */
export const bytesOf = (/** @type {StoredTask} */ task) => task.head.length + task.capacity;

export const dataOf = (/** @type {StoredTask} */ task) => JSON.parse(`${decoder.decode(task.head)}}`).data;

/** The JSON that workers and operators receive, in two parts. */
export const jsonOf = (/** @type {StoredTask} */ { head, state }) => [head, stateJson({ ...state, attempts: attemptOf(state), excused: 0, expiries: 0 }, null)];

/**
 * `none` is written for absent values. `x` and `s` are short in order to fit into a record of release 0.3.0.
 * @type {(state: State, none: null | undefined) => Uint8Array}
 */
function stateJson({ attempts, due_ms, worker, claim, error, excused, expiries }, none) {
  const fields = { attempts, due_ms, worker: worker ?? none, claim: claim ?? none, error: error ?? none, x: excused || undefined, s: expiries || undefined };
  return utf8(`,${JSON.stringify(fields).slice(1)}`);
}

/**
 * Omits what is only informative until the JSON fits. The rest fits into any open task of release 0.3.0.
 * @type {(state: State, bytesMax: number) => Uint8Array}
 */
function stateJsonWithin({ ...state }, bytesMax) {
  for (;;) {
    const json = stateJson(state, undefined);
    if (json.length <= bytesMax) return json;
    if (state.error !== null) state.error = shorten(state.error, json.length - bytesMax);
    else if (state.worker !== null) state.worker = null;
    else if (state.excused) state.excused = 0;
    else return json;
  }
}

/**
 * Cuts off up to `excessBytes`, of which a character takes at most six in JSON.
 * @type {(error: string, excessBytes: number) => string | null}
 */
const shorten = (error, excessBytes) => error.slice(0, -Math.ceil(excessBytes / 6)).replace(/[\ud800-\udbff]$/, '') || null;

/** The tasks of one queue, for one request. */
export class Table {
  #store;
  #context;
  /**
   * How much this request may still grow the store.
   * @type {number | undefined}
   */
  #freeBytes;
  #records;
  #leases;

  /**
   * @param {Env} env
   * @param {string} queue The queue's path, percent-encoded.
   */
  constructor({ store, context }, queue) {
    this.#store = /** @type {Store} */ (/** @type {unknown} */ (store));
    this.#context = context;
    this.#records = `raftlet-tasks/${queue}/`;
    this.#leases = `raftlet-tasks-leases/${queue}/`;
    /** The prefixes of the two indexes, whose values are IDs. */
    this.due = `raftlet-tasks-due/${queue}/`;
    this.failed = `raftlet-tasks-failed/${queue}/`;
  }

  /** The common prefix of the index entries of the tasks that are due at this time. */
  dueAt(/** @type {number} */ ms) {
    return `${this.due}${timeOf(ms)}/`;
  }

  /** The time in a key of the index of open tasks. */
  dueMs(/** @type {string} */ key) {
    return parseFloat(key.slice(this.due.length));
  }

  /** @type {(id: string, dueMs: number | null) => string} */
  #indexKey(id, dueMs) {
    return (dueMs === null ? this.failed : this.dueAt(dueMs)) + id;
  }

  /**
   * Returns `undefined` if the task doesn't exist, and `null` if its record isn't one that an SDK has written.
   * @type {(id: string) => StoredTask | null | undefined}
   */
  load(id) {
    const record = this.#store._getBytes(this.#records + id);
    if (!record) return undefined;
    for (const bytes of STATE_BYTES) {
      const end = decoder.decode(record.subarray(-bytes));
      const at = end.lastIndexOf(STATE);
      if (at >= 0) return this.#parse(id, record, end.slice(at));
    }
    return null;
  }

  /** @type {(id: string, record: Uint8Array, tail: string) => StoredTask | null} */
  #parse(id, record, tail) {
    let fields;
    try {
      fields = JSON.parse(`{${tail.slice(1)}`);
    } catch {
      return null;
    }
    const { attempts, due_ms = null, worker = null, claim = null, error = null, x: excused = 0, s: expiries = 0 } = fields;
    const [state, capacity] = [{ attempts, due_ms, worker, claim, error, excused, expiries }, utf8(tail).length];
    const task = { id, state, head: record.subarray(0, -capacity), capacity, indexedAt: this.#indexKey(id, due_ms) };
    const lease = task.head.length > LARGE_BYTES && this.lease(id);
    if (lease) task.capacity += this.#leaseEntryBytes(id);
    // The entry is outdated if release 0.3.0 has changed the task since.
    if (lease && lease[1] === claim) state.due_ms = Math.max(due_ms, lease[0]);
    return task;
  }

  /** Writes a task into the space that it already has, and takes more only if that is free. */
  save(/** @type {StoredTask} */ task) {
    const { id, state, head } = task;
    const leaseBytes = head.length > LARGE_BYTES ? this.#leaseEntryBytes(id) : 0;
    let json = stateJson(state, null);
    const wanted = json.length + leaseBytes + RESERVE_BYTES;
    if (!task.capacity) task.capacity = wanted;
    else if (json.length + leaseBytes > task.capacity) task.capacity += this.#take(Math.min(wanted - task.capacity, this.#valueBytesMax() - bytesOf(task)));
    let width = task.capacity;
    if (leaseBytes && state.claim && state.due_ms !== null && stateJsonWithin(state, 0).length + leaseBytes <= width) {
      this.setLease(id, state.due_ms, state.claim);
      width -= leaseBytes;
    } else if (leaseBytes) this.#store.delete(this.#leases + id);
    if (json.length > width) json = stateJsonWithin(state, width);
    this.#store._putBytes(this.#records + id, concat(head, json, new Uint8Array(Math.max(width - json.length, 0)).fill(32)));
    if (task.indexedAt) this.#store.delete(task.indexedAt);
    task.indexedAt = this.#indexKey(id, state.due_ms);
    this.#store.put(task.indexedAt, id);
  }

  #valueBytesMax() {
    return Number(this.#context.setting('raftlet:sizes')?.split('/')[1] ?? VALUE_BYTES_MAX);
  }

  /** Returns how many of these bytes the store's quota allows. */
  #take(/** @type {number} */ bytes) {
    if (this.#freeBytes === undefined) {
      const [used, quota] = this.#context.setting('raftlet:room')?.split('/').map(Number) ?? [0, Infinity];
      this.#freeBytes = quota - used;
    }
    const taken = Math.max(Math.min(bytes, this.#freeBytes), 0);
    this.#freeBytes -= taken;
    return taken;
  }

  /**
   * Deletes a task, even an unreadable one, and returns whether it existed.
   * @type {(id: string, task: StoredTask | null | undefined) => boolean}
   */
  remove(id, task) {
    this.#store.delete(task?.indexedAt ?? this.#indexKey(id, null));
    this.#store.delete(this.#leases + id);
    return this.#store.delete(this.#records + id);
  }

  /**
   * Returns the end of the lease and the claim, if the task has a lease entry.
   * @type {(id: string) => [untilMs: number, claim: string] | undefined}
   */
  lease(id) {
    return this.#store.get(this.#leases + id);
  }

  /** @type {(id: string, untilMs: number, claim: string) => void} */
  setLease(id, untilMs, claim) {
    this.#store._putBytes(this.#leases + id, utf8(JSON.stringify([untilMs, claim]).padEnd(LEASE_BYTES)));
  }

  #leaseEntryBytes(/** @type {string} */ id) {
    return (this.#leases + id).length + LEASE_BYTES;
  }
}
