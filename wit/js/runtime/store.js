// The store that handlers and migrations receive.
import { advancePast, cursorOf, decodeKey, encodeKey, halves, keyOfCursor, rangesOf } from './keys.js';
import { Problem } from './problem.js';
import { deleting } from '../auth/session.js';
import { endSavepoint, sqlOf } from './sql.js';
import { decoder, utf8 } from './text.js';
import { toJson } from './values.js';
/**
 * @import * as raftlet from '../index.js'
 * @import { Range } from './keys.js'
 * @import { Entry, Host, Part, Scheduled } from 'source/runtime/index'
 */

const SCAN_ENTRIES_MAX = 1_000;
/** The default and the maximum page size. */
const [LIMIT, LIMIT_MAX] = [100, 1_000];
const SCAN_BYTES_MAX = 1 << 20;
/** Scanning this many keys costs about as much as a few rounds of bisection. */
const SKIP_SCANNED_MAX = 64;
/** A login looks for its account among this many of the keys that the request has used. */
const USED_KEYS_MAX = 64;

const parse = (/** @type {Uint8Array} */ json) => JSON.parse(decoder.decode(json));

/**
 * Makes a write that no rollback undoes, whatever the application responds or throws. It must be idempotent, because it is repeated when
 * the request ends.
 * @type {(store: raftlet.Store, write: () => void) => void}
 */
export function writeDespiteRollback(store, write) {
  write();
  (/** @type {Store} */ (store)._kept ??= []).push(write);
}

/** Values by key, in the order of the keys. See `index.d.ts`. */
export class Store {
  #host;
  /**
   * The first keys that the request has read or written, for `auth/session.js`.
   * @type {string[]}
   */
  _usedKeys = [];
  /**
   * The writes to repeat when the request ends.
   * @type {(() => void)[] | undefined}
   */
  _kept;

  /** @param {Host} host */
  constructor(host) {
    this.#host = host;
    this.sql = sqlOf(host);
  }

  /** @type {raftlet.Store['get']} */
  get(key) {
    if (this._usedKeys.length < USED_KEYS_MAX) this._usedKeys.push(key);
    const bytes = this.#host.store.get(encodeKey(key));
    // In a built module, the host's functions return null for none.
    return bytes ? parse(bytes) : undefined;
  }

  /** @type {raftlet.Store['put']} */
  put(key, value) {
    const text = toJson(value, () => `the value of the key ${JSON.stringify(String(key))}`);
    if (this._usedKeys.length < USED_KEYS_MAX) this._usedKeys.push(key);
    if (this.#host.part) this.#note(key);
    this.#host.store.set(encodeKey(key), utf8.encode(text));
  }

  /**
   * Reads a value without parsing it, for `tasks/tasks-stored.js`.
   * @type {(key: string) => Uint8Array | undefined}
   */
  _getBytes(key) {
    return this.#host.store.get(encodeKey(key)) ?? undefined;
  }

  /**
   * Writes a value that is already JSON, for `tasks/tasks-stored.js`.
   * @type {(key: string, json: Uint8Array) => void}
   */
  _putBytes(key, json) {
    if (this.#host.part) this.#note(key);
    this.#host.store.set(encodeKey(key), json);
  }

  /** @type {raftlet.Store['delete']} */
  delete(key) {
    deleting(this, String(key));
    if (this.#host.part) this.#note(key);
    return this.#host.store.delete(encodeKey(key));
  }

  /** @type {raftlet.Store['list']} */
  list(options = {}) {
    const found = new Map();
    for (const { key, value } of this.#read(this.#select(options), options.limit ?? Infinity)) found.set(decodeKey(key), parse(value));
    return found;
  }

  /** @type {raftlet.Store['keys']} */
  keys(options = {}) {
    return this.#read(this.#select(options), options.limit ?? Infinity, false).map(({ key }) => decodeKey(key));
  }

  /** @type {raftlet.Store['count']} */
  count(options = {}) {
    // Written so, because `bundler/bundle.js` looks for modules that call it.
    const { count } = this.#host.store;
    return Math.max(rangesOf(options).reduce((sum, range) => sum + Number(count(range)), -skipOf(options)), 0);
  }

  /** @type {raftlet.Store['first']} */
  first(options = {}) {
    const [entry] = this.#read(this.#select(options), 1);
    return entry && parse(entry.value);
  }

  /** @type {raftlet.Store['page']} */
  page(options = {}, paging = {}) {
    const [asked, after] = [String(paging.limit ?? LIMIT), String(paging.after ?? '')];
    if (!/^\d+$/.test(asked)) throw new Problem(400, 'limit must be a number');
    const limit = Math.min(Math.max(Number(asked), 1), LIMIT_MAX);
    const ranges = this.#select(options);
    if (after) for (const range of ranges) advancePast(range, keyOfCursor(options, after));
    // One more shows that there is a next page.
    const found = this.#read(ranges, limit + 1);
    const items = found.slice(0, limit).map(({ value }) => parse(value));
    const next = found.length > limit ? cursorOf(options, found[limit - 1].key) : null;
    return next && limit === LIMIT_MAX ? { items, next, limit } : { items, next };
  }

  /**
   * Returns the ranges that the options select, without the keys that they skip.
   * @type {(options: raftlet.RangeOptions) => Range[]}
   */
  #select(options) {
    const { count } = /** @type {Partial<Host['store']>} */ (this.#host.store);
    let [ranges, left] = [rangesOf(options), skipOf(options)];
    // Drop whole ranges by their size, and split the one in which the skipped keys end.
    while (count && left > SKIP_SCANNED_MAX && ranges.length) {
      const [range, ...others] = ranges;
      const size = Number(count(range));
      if (size <= left) [ranges, left] = [others, left - size];
      else {
        const [first, last] = [range.order, range.order === 'ascending' ? 'descending' : 'ascending'].map((order) => this.#read([/** @type {Range} */ ({ ...range, order })], 1, false)[0].key);
        ranges = [...halves(range, first, last), ...others];
      }
    }
    if (left) this.#read(ranges, left, false);
    return ranges;
  }

  /**
   * Reads entries, and narrows the ranges to what follows them.
   * @type {(ranges: Range[], limit: number, needsValues?: boolean) => Entry[]}
   */
  #read(ranges, limit, needsValues = true) {
    const { scan, scanHeads } = this.#host.store;
    /** @type {Entry[]} */
    const found = [];
    for (const range of ranges) {
      while (found.length + 1 <= limit) {
        const most = Math.floor(Math.min(limit - found.length, SCAN_ENTRIES_MAX));
        const entries = needsValues || !scanHeads ? scan(range, most, SCAN_BYTES_MAX) : scanHeads(range, most, SCAN_BYTES_MAX, 0);
        if (!entries.length) break;
        found.push(...entries);
        advancePast(range, entries[entries.length - 1].key);
      }
    }
    return found;
  }

  /** @type {raftlet.Store['attempt']} */
  attempt(work) {
    return this.savepoint(work);
  }

  /** @type {raftlet.Store['transactionSync']} */
  transactionSync(work) {
    /** @type {any} */
    const done = this.savepoint(work);
    if (!(done instanceof Promise)) return done;
    // Other code can have written while it was waiting, and wouldn't learn that its writes are gone.
    const fail = (/** @type {unknown} */ error) => {
      this.#host.whyNoCommit = "a transaction with an async callback was rolled back, so the request can't succeed; to continue after a rollback, use a synchronous callback";
      throw error;
    };
    return /** @type {any} */ (done.catch(fail));
  }

  /** @type {raftlet.Store['savepoint']} */
  savepoint(work) {
    const host = this.#host;
    /** @type {Part} */
    const part = { before: [], scheduled: [], outer: host.part };
    const keep = (/** @type {any} */ value) => {
      const { outer } = part;
      close(host, part);
      endSavepoint(host, part, true);
      if (outer) outer.before = outer.before.concat(part.before);
      for (const request of part.scheduled) schedule({ ...host, part: outer }, request);
      return value;
    };
    const undo = (/** @type {unknown} */ error) => {
      close(host, part);
      if (part.overlaps) host.whyNoCommit = 'a savepoint that overlaps another one was rolled back; await each before the next begins';
      endSavepoint(host, part, false);
      for (const [key, value] of part.before.reverse()) value ? host.store.set(key, value) : host.store.delete(key);
      throw error;
    };
    host.part = part;
    /** @type {any} */
    let done;
    try {
      done = work();
    } catch (error) {
      undo(error);
    }
    return done instanceof Promise ? /** @type {any} */ (done.then(keep, undo)) : keep(done);
  }

  /**
   * Adds a key's current value to the undo log of the open savepoint.
   * @param {string} key
   */
  #note(key) {
    const at = encodeKey(key);
    this.#host.part?.before.push([at, this.#host.store.get(at)]);
  }
}

/**
 * Removes a savepoint from the open ones. If later ones are still open, they are concurrent with it, and their writes are mixed.
 * @type {(host: Host, part: Part) => void}
 */
function close(host, part) {
  if (host.part === part) return void (host.part = part.outer);
  for (let inner = host.part; inner; inner = inner.outer) {
    inner.overlaps = part.overlaps = true;
    if (inner.outer === part) return void (inner.outer = part.outer);
  }
}

/** @param {raftlet.RangeOptions} options */
function skipOf(options) {
  const number = Number(options.skip ?? 0);
  if (!Number.isInteger(number) || number < 0) throw new Problem(400, 'skip must be an integer that is not negative');
  return number;
}

/**
 * Inside a savepoint, scheduled requests are buffered, because the host can't roll them back separately.
 * @type {(host: Host, request: Scheduled) => unknown}
 */
export const schedule = ({ part, schedule }, request) => (part ? part.scheduled.push(request) : schedule.put(...request));
