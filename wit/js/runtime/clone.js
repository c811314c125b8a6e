// `structuredClone`. The one of core-js-pure returns its own imitations of `Map` and `Set`.
import { Blob } from './forms.js';

const ERRORS = ['EvalError', 'RangeError', 'ReferenceError', 'SyntaxError', 'TypeError', 'URIError'];
const BOXES = ['BigInt', 'Boolean', 'Number', 'String'];
const UNCLONEABLE = /^(Promise|Symbol|Weak\w+|FinalizationRegistry|.*(Iterator|Generator)|URL|URLSearchParams|Headers|Request|Response|FormData)$/;

const uncloneable = (/** @type {string} */ what) => new DOMException(`${what} could not be cloned`, 'DataCloneError');
/** @type {(object: object, name: string, value: unknown, enumerable: boolean) => unknown} */
const define = (object, name, value, enumerable) => Object.defineProperty(object, name, { value, enumerable, writable: true, configurable: true });

/**
 * A copy without the values that it contains.
 * @type {(value: any, kind: string, clone: (value: unknown) => any) => any}
 */
function shellOf(value, kind, clone) {
  const globals = /** @type {any} */ (globalThis);
  if (Array.isArray(value)) return new Array(value.length);
  if (value instanceof Blob || value instanceof SharedArrayBuffer) return value;
  if (value instanceof Date) return new Date(value.getTime());
  if (value instanceof RegExp) return new RegExp(value.source, value.flags);
  if (value instanceof Map) return new Map();
  if (value instanceof Set) return new Set();
  if (value instanceof ArrayBuffer) return value.slice(0);
  if (ArrayBuffer.isView(value)) return new globals[kind](clone(value.buffer), value.byteOffset, 'length' in value ? value.length : value.byteLength);
  if (value instanceof DOMException) return new DOMException(value.message, value.name);
  if (value instanceof Error) return define(new globals[ERRORS.includes(value.name) ? value.name : 'Error'](value.message), 'stack', value.stack, false);
  if (BOXES.includes(kind)) return Object(value.valueOf());
  if (UNCLONEABLE.test(kind)) throw uncloneable(`a ${kind}`);
  return undefined;
}

/** @type {(value: unknown, options?: { transfer?: Iterable<unknown> }) => any} */
export function structuredClone(root, options) {
  const transfer = [...(options?.transfer ?? [])];
  if (!transfer.every((item) => item instanceof ArrayBuffer)) throw new DOMException('only an ArrayBuffer can be transferred', 'DataCloneError');
  const copies = new Map();
  const clone = (/** @type {any} */ value) => {
    if (typeof value === 'function' || typeof value === 'symbol') throw uncloneable(`a ${typeof value}`);
    if (typeof value !== 'object' || value === null) return value;
    if (copies.has(value)) return copies.get(value);
    const isPlain = Object.getPrototypeOf(value) === Object.prototype;
    const shell = isPlain ? undefined : shellOf(value, Object.prototype.toString.call(value).slice(8, -1), clone);
    const copy = shell ?? {};
    copies.set(value, copy);
    if (!shell || Array.isArray(value)) for (const name of Object.keys(value)) define(copy, name, clone(value[name]), true);
    else if (value instanceof Map) for (const [key, item] of value) copy.set(clone(key), clone(item));
    else if (value instanceof Set) for (const item of value) copy.add(clone(item));
    else if (value instanceof Error && Object.hasOwn(value, 'cause')) define(copy, 'cause', clone(value.cause), false);
    return copy;
  };
  const copy = clone(root);
  for (const buffer of transfer) buffer.transfer();
  return copy;
}
