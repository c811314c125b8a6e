// Conversions between bytes and text that work both in the module's engine and in Node.js.
import { join } from './text.js';

export const utf8 = (/** @type {string} */ text) => new TextEncoder().encode(text);

export const toHex = (/** @type {Uint8Array} */ bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join('');

export const fromHex = (/** @type {string} */ digits) => Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));

/** For short values, with padding. */
export const toBase64 = (/** @type {Uint8Array} */ bytes) => btoa(String.fromCharCode(...bytes));

/**
 * Reads the standard or the URL-safe alphabet, with or without padding. Returns undefined for anything else.
 * @type {(text: unknown) => Uint8Array | undefined}
 */
export function fromBase64(text) {
  const digits = typeof text === 'string' ? /^([\w+/-]*)=*$/.exec(text)?.[1] : undefined;
  if (digits === undefined || digits.length % 4 === 1) return undefined;
  const binary = atob(digits.replaceAll('-', '+').replaceAll('_', '/'));
  const bytes = new Uint8Array(binary.length);
  for (let at = 0; at < bytes.length; at++) bytes[at] = binary.charCodeAt(at);
  return bytes;
}

/** @type {(...parts: Uint8Array[]) => Uint8Array} */
export const concat = (...parts) => join(parts);

/** A big-endian number without its leading zeros. */
export const withoutZeros = (/** @type {Uint8Array} */ bytes) => bytes.subarray(Math.max(bytes.findIndex(Boolean), 0));

/**
 * Compares secrets in a time that depends only on their lengths.
 * @type {(one: Uint8Array, other: Uint8Array) => boolean}
 */
export function constantTimeEqual(one, other) {
  if (one.length !== other.length) return false;
  let difference = 0;
  for (let at = 0; at < one.length; at++) difference |= one[at] ^ other[at];
  return difference === 0;
}
