// `store.sql`, which has the shape of Durable Objects' SQL API. See `index.d.ts`.
import { Problem } from './problem.js';
/**
 * @import * as raftlet from '../index.js'
 * @import { Host, Part } from 'source/runtime/index'
 * @typedef {{ tag: string, val?: any }} Value
 * @typedef {{ columns: { name: string }[], values: Value[], changes: bigint, lastInsertRowid: bigint }} Rows
 * @typedef {object} HostSql The interface `sql` of the contract. Its functions throw `{ code, message }`.
 * @property {(statements: string, parameters: { name: string, value: Value }[]) => Rows} execute
 * @property {() => unknown} commit
 */

const CONSTRAINT = 19;
const SAFE_MAX = BigInt(Number.MAX_SAFE_INTEGER);

/** @type {(binding: unknown, at: number) => { name: string, value: Value }} */
function parameterOf(binding, at) {
  const of = (/** @type {string} */ tag, /** @type {unknown} */ val) => ({ name: '', value: { tag, val } });
  if (binding === null) return of('null', undefined);
  if (typeof binding === 'string') return of('text', /** @type {any} */ (binding).toWellFormed());
  if (typeof binding === 'boolean') return of('integer', BigInt(binding));
  if (typeof binding === 'number') return Number.isSafeInteger(binding) ? of('integer', BigInt(binding)) : of('real', binding);
  if (typeof binding === 'bigint' && BigInt.asIntN(64, binding) === binding) return of('integer', binding);
  if (ArrayBuffer.isView(binding)) return of('blob', new Uint8Array(binding.buffer, binding.byteOffset, binding.byteLength));
  if (binding instanceof ArrayBuffer) return of('blob', new Uint8Array(binding));
  const kind = typeof binding === 'bigint' ? 'an integer beyond 64 bits' : (binding?.constructor?.name ?? typeof binding);
  throw new TypeError(`parameter ${at + 1} is ${kind}; SQLite takes null, a number, a BigInt, a boolean, a string or bytes`);
}

const numberOf = (/** @type {bigint} */ integer) => (integer <= SAFE_MAX && integer >= -SAFE_MAX ? Number(integer) : integer);

/** @type {(value: Value) => raftlet.SqlValue} */
function valueOf({ tag, val }) {
  if (tag === 'integer') return numberOf(val);
  if (tag === 'blob') return val.slice().buffer;
  return tag === 'null' ? null : val;
}

/**
 * Calls the host. A violated constraint becomes a 409.
 * @type {<T>(call: () => T) => T}
 */
function converting(call) {
  try {
    return call();
  } catch (/** @type {any} */ thrown) {
    const { code, message } = thrown.payload ?? thrown;
    if (typeof code !== 'number') throw thrown;
    throw Object.assign(code % 256 === CONSTRAINT ? new Problem(409, message) : new Error(message), { code });
  }
}

/**
 * The violated constraint that a library, such as Drizzle, has wrapped in an error of its own.
 * @type {(error: any) => Problem | undefined}
 */
export const violationIn = (error) => (error?.cause instanceof Problem && error.cause.code % 256 === CONSTRAINT ? error.cause : undefined);

/** An iterator over the rows of a result, which are already complete. */
class Cursor {
  #values;
  #position;
  #isRaw;

  /**
   * @param {Rows} rows
   * @param {{ at: number }} position Shared with `raw()`.
   */
  constructor(rows, position = { at: 0 }, isRaw = false) {
    this.#values = rows;
    this.#position = position;
    this.#isRaw = isRaw;
    this.columnNames = rows.columns.map(({ name }) => name);
    this.rowsWritten = Number(rows.changes);
    this.lastInsertRowid = numberOf(rows.lastInsertRowid);
  }

  next() {
    const { at } = this.#position;
    if (at >= this.#values.values.length) return { done: true, value: undefined };
    const row = this.#values.values.slice(at, (this.#position.at += this.columnNames.length)).map(valueOf);
    return { done: false, value: this.#isRaw ? row : Object.fromEntries(this.columnNames.map((name, at) => [name, row[at]])) };
  }

  [Symbol.iterator]() {
    return this;
  }

  raw() {
    return new Cursor(this.#values, this.#position, true);
  }

  toArray() {
    return Array.from(/** @type {Iterable<unknown>} */ (this));
  }

  one() {
    const rows = this.toArray();
    if (rows.length !== 1) throw new Error(`expected exactly one row from the SQL statement, but got ${rows.length}`);
    return rows[0];
  }
}

/** @type {(host: Host) => raftlet.Sql & { _wasUsed: boolean }} */
export function sqlOf(host) {
  /** @type {ReturnType<typeof sqlOf>} */
  const database = {
    _wasUsed: false,
    exec(statements, ...bindings) {
      const { sql } = host;
      if (!sql) throw new Error('this module has no database; add "raftlet": { "migrations": "migrations" } to its package.json');
      if (typeof statements !== 'string') throw new TypeError('the first argument of sql.exec must be a string; pass values as further arguments');
      const parameters = bindings.map(parameterOf);
      database._wasUsed = true;
      return converting(() => {
        for (let part = host.part; part && !part.hasSql; part = part.outer) {
          sql.execute('SAVEPOINT _raftlet', []);
          part.hasSql = true;
        }
        return /** @type {any} */ (new Cursor(sql.execute(/** @type {any} */ (statements).toWellFormed(), parameters)));
      });
    },
  };
  return database;
}

/**
 * Ends the SQL savepoint of a `store.savepoint` in which a statement has run.
 * @type {(host: Host, part: Part, keeps: boolean) => void}
 */
export function endSavepoint({ sql }, { hasSql }, keeps) {
  try {
    if (hasSql) sql?.execute(keeps ? 'RELEASE _raftlet' : 'ROLLBACK TO _raftlet; RELEASE _raftlet', []);
  } catch {
    // It is gone if the whole transaction was rolled back, and then the commit fails.
  }
}

/** Throws if the writes can't be kept, for example because a deferred constraint is violated. */
export function commit(/** @type {Host} */ { sql, whyNoCommit }) {
  if (whyNoCommit) throw new Error(whyNoCommit);
  if (sql) converting(() => sql.commit());
}
