// Runs the SQLite of the cluster (`sqlite.wasm`) in the test host. `wit/contract/src/sql/wire.rs` describes its messages.
import { Buffer } from 'node:buffer';
import { readFileSync } from 'node:fs';
/**
 * @import { HostSql, Rows, Value } from '../runtime/sql.js'
 * @typedef {object} File What a connection needs of its test host.
 * @property {(number: number) => string | undefined} get A block, in Base64.
 * @property {(number: number, block: string | undefined) => unknown} set
 * @property {boolean} mayWrite
 * @property {number} timeMs
 * @property {bigint} seed
 */

// During a request, the globals are those of the cluster.
const { Instance, Module } = WebAssembly;
const MODULE_FILE = new URL('../sqlite.wasm', import.meta.url);
const BLOCK_BYTES = 4096;
const ZEROS = Buffer.alloc(BLOCK_BYTES);
const [OPEN, EXECUTE, COMMIT, MIGRATE] = [0, 1, 2, 3];
const TAGS = ['null', 'integer', 'real', 'text', 'blob'];

/** @type {WebAssembly.Module | undefined} */
let compiled;

/** @type {(bytes: number, write: (to: Buffer) => unknown) => Buffer} */
function fixed(bytes, write) {
  const buffer = Buffer.alloc(bytes);
  write(buffer);
  return buffer;
}

const u32 = (/** @type {number} */ number) => fixed(4, (to) => to.writeUInt32LE(number));
const i64 = (/** @type {bigint} */ number) => fixed(8, (to) => to.writeBigInt64LE(number));
const sized = (/** @type {any} */ content) => [u32(Buffer.byteLength(content)), Buffer.from(content)];

/** @type {(value: Value) => Buffer[]} */
function encoded({ tag, val }) {
  const content = tag === 'null' ? [] : tag === 'integer' ? [i64(val)] : tag === 'real' ? [fixed(8, (to) => to.writeDoubleLE(val))] : sized(val);
  return [Buffer.of(TAGS.indexOf(tag)), ...content];
}

/** Returns the rows of a response, or throws its error. */
function decoded(/** @type {Buffer} */ response) {
  let at = 0;
  const take = (/** @type {number} */ count) => response.subarray(at, (at += count));
  const [count, integer] = [() => take(4).readUInt32LE(), () => take(8).readBigInt64LE()];
  const text = () => take(count()).toString();
  const contents = [() => undefined, integer, () => take(8).readDoubleLE(), text, () => new Uint8Array(take(count()))];
  if (take(1)[0]) throw { code: count(), message: text() };
  const columns = Array.from({ length: count() }, () => ({ name: text(), declaredType: text() }));
  const values = Array.from({ length: count() }, () => {
    const [tag] = take(1);
    return { tag: TAGS[tag], val: contents[tag]() };
  });
  return { columns, values, changes: integer(), lastInsertRowid: integer() };
}

/** @type {(file: File) => (call: Buffer[]) => Rows} */
function open(file) {
  const range = (/** @type {number} */ at, /** @type {number} */ bytes) => Buffer.from(exports.memory.buffer, at, bytes);
  /** @type {Record<string, (first: number, second: number) => unknown>} */
  const host = {
    read_block: (number, at) => range(at, BLOCK_BYTES).fill(0).write(file.get(number) ?? '', 'base64'),
    write_block: (number, at) => file.set(number, ZEROS.equals(range(at, BLOCK_BYTES)) ? undefined : range(at, BLOCK_BYTES).toString('base64')),
    random_bytes: (at, count) => range(at, count).fill(i64(file.seed)),
    time_ms: () => BigInt(file.timeMs),
  };
  /** @type {any} */
  const exports = new Instance((compiled ??= new Module(readFileSync(MODULE_FILE))), { host }).exports;
  const exchange = (/** @type {Buffer[]} */ parts) => {
    const call = Buffer.concat(parts);
    call.copy(range(exports.input(call.length), call.length));
    const place = exports.run();
    return decoded(range(Number(place >> 32n), Number(BigInt.asUintN(32, place))));
  };
  exchange([Buffer.of(OPEN)]);
  return exchange;
}

/**
 * The connection of one request. It is opened by its first statement, and `reset` drops it.
 * @type {(file: File) => HostSql & { reset(): void, migrate(migrations: { name: string, sql: string }[]): void }}
 */
export function connect(file) {
  /** @type {ReturnType<typeof open> | undefined} */
  let exchange;
  const call = (/** @type {Buffer[]} */ parts) => (exchange ??= open(file))(parts);
  return {
    execute: (statements, parameters) =>
      call([
        Buffer.of(EXECUTE),
        ...sized(statements),
        u32(parameters.length),
        ...parameters.flatMap(({ name, value }) => [...sized(name), ...encoded(value)]),
        Buffer.of(Number(file.mayWrite)),
      ]),
    commit: () => exchange?.([Buffer.of(COMMIT)]),
    migrate(migrations) {
      try {
        call([Buffer.of(MIGRATE), u32(migrations.length), ...migrations.flatMap(({ name, sql }) => [...sized(name), ...sized(sql)]), u32(0)]);
      } catch (/** @type {any} */ error) {
        throw new Error(error.message);
      }
    },
    reset: () => void (exchange = undefined),
  };
}
