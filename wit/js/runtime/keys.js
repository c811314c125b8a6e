// The store's keys as bytes: their encoding, ranges and pagination cursors.
//
// A key is WTF-8, which is UTF-8 with three bytes for a lone surrogate. So every string has a key of its own, and keys are ordered by
// code points.
import { Problem } from './problem.js';
import { join, utf8 } from './text.js';
/**
 * @import { RangeOptions } from '../index.js'
 * @typedef {{ start?: Uint8Array, end?: Uint8Array, order: 'ascending' | 'descending' }} Range
 */

/** The cursor of the key that equals the prefix. It can't be empty, because that requests the first page. No key contains this byte. */
const AT_PREFIX = 'ff';
const ZERO = Uint8Array.of(0);

const surrogateBytes = (/** @type {number} */ unit) => Uint8Array.of(0xed, 0x80 | ((unit >> 6) & 0x3f), 0x80 | (unit & 0x3f));

/** @type {(key?: string) => Uint8Array} */
export function encodeKey(key = '') {
  const text = String(key);
  if (text.isWellFormed()) return utf8.encode(text);
  return join(text.split(/([\ud800-\udfff])/u).map((part, at) => (at % 2 ? surrogateBytes(part.charCodeAt(0)) : utf8.encode(part))));
}

/**
 * Unlike `TextDecoder`, it keeps a leading byte order mark.
 * @type {(bytes: Uint8Array) => string}
 */
export function decodeKey(bytes) {
  let [text, from] = ['', 0];
  for (let at = bytes.indexOf(0xed); at >= 0; at = bytes.indexOf(0xed, at + 1)) {
    if ((bytes[at + 1] & 0xe0) !== 0xa0 || (bytes[at + 2] & 0xc0) !== 0x80) continue;
    text += utf8.decode(bytes.slice(from, at)) + String.fromCharCode(0xd000 | ((bytes[at + 1] & 0x3f) << 6) | (bytes[at + 2] & 0x3f));
    from = at + 3;
  }
  return from ? text + utf8.decode(bytes.slice(from)) : utf8.decode(bytes);
}

/**
 * Compares keys in the store's order.
 * @type {(one: Uint8Array, other: Uint8Array) => number}
 */
export function compare(one, other) {
  const at = one.findIndex((byte, at) => byte !== other[at]);
  return at < 0 ? one.length - other.length : one[at] - (other[at] ?? -1);
}

/** @typedef {(one: Uint8Array | undefined, other: Uint8Array | undefined) => Uint8Array | undefined} Tighter An undefined bound is open. */
/** @type {Tighter} */
const later = (one, other) => (one && (!other || compare(one, other) > 0) ? one : other);
/** @type {Tighter} */
const earlier = (one, other) => (one && (!other || compare(one, other) < 0) ? one : other);

/** Returns the key's immediate successor. */
const after = (/** @type {Uint8Array} */ key) => join([key, ZERO]);
/** Returns the exclusive end of a prefix's range. No byte of a key is 255, so the increment can't overflow. */
const behind = (/** @type {Uint8Array} */ prefix) => (prefix.length ? prefix.with(-1, prefix[prefix.length - 1] + 1) : undefined);
const boundOf = (/** @type {string | undefined} */ key) => (key || key === '' ? encodeKey(key) : undefined);
const prefixOf = (/** @type {RangeOptions} */ options) => String(options.prefix ?? '');
const endsWithHalfPair = (/** @type {string} */ text) => (text.charCodeAt(text.length - 1) & 0xfc00) === 0xd800;

/**
 * Returns the ranges that the options select, in scan order. There are two if the prefix ends with the first half of a surrogate pair:
 * the keys in which it stays alone, and those in which it starts a pair.
 * @type {(options: RangeOptions) => Range[]}
 */
export function rangesOf(options) {
  const [prefix, excluded] = [prefixOf(options), boundOf(options.startAfter)];
  const [start, end] = [later(boundOf(options.start), excluded && after(excluded)), boundOf(options.end === '' ? undefined : options.end)];
  /** @type {(first: Uint8Array, last: Uint8Array) => Range} */
  const between = (first, last) => ({ start: later(first, start), end: earlier(behind(last), end), order: options.reverse ? 'descending' : 'ascending' });
  const bytes = encodeKey(prefix);
  const ranges = [between(bytes, bytes)];
  if (endsWithHalfPair(prefix)) ranges.push(between(encodeKey(`${prefix}\udc00`), encodeKey(`${prefix}\udfff`)));
  return options.reverse ? ranges.reverse() : ranges;
}

/**
 * Narrows a range to the keys after `key` in scan order.
 * @type {(range: Range, key: Uint8Array) => void}
 */
export function advancePast(range, key) {
  if (range.order === 'descending') range.end = earlier(range.end, key);
  else range.start = later(range.start, after(key));
}

/**
 * Splits a range in two, in scan order. `first` and `last` are different keys, which end up in different parts.
 * @type {(range: Range, first: Uint8Array, last: Uint8Array) => Range[]}
 */
export function halves(range, first, last) {
  const [low, high] = range.order === 'descending' ? [last, first] : [first, last];
  const at = high.findIndex((byte, at) => byte !== low[at]);
  const middle = high.slice(0, at + 1).with(at, ((low[at] ?? -1) + 1 + high[at]) >> 1);
  const parts = [{ ...range, end: middle }, { ...range, start: middle }];
  return range.order === 'descending' ? parts.reverse() : parts;
}

/** The bytes that all selected keys start with. A cursor is the rest of a key, in hexadecimal. */
function commonBytes(/** @type {RangeOptions} */ options) {
  const prefix = prefixOf(options);
  return encodeKey(endsWithHalfPair(prefix) ? prefix.slice(0, -1) : prefix);
}

/** @type {(options: RangeOptions, key: Uint8Array) => string} */
export const cursorOf = (options, key) => /** @type {any} */ (key.subarray(commonBytes(options).length)).toHex() || AT_PREFIX;

/** @type {(options: RangeOptions, cursor: string) => Uint8Array} */
export function keyOfCursor(options, cursor) {
  if (cursor.length % 2 || /[^\da-f]/i.test(cursor)) throw new Problem(400, 'after must be the cursor (next) of a previous page');
  return join([commonBytes(options), /** @type {any} */ (Uint8Array).fromHex(cursor === AT_PREFIX ? '' : cursor)]);
}
