// Gives a module under test the cluster's `crypto.subtle` instead of Node's, which supports more.
import { KeyObject } from 'node:crypto';
import { types } from 'node:util';
import { CryptoKey, subtle } from '../runtime/subtle.js';

// Without `raftlet/register`, a module's top level runs with Node's globals, so keys that it imports there are Node's.
Object.defineProperty(CryptoKey, Symbol.hasInstance, { value: (/** @type {any} */ key) => key?.[Symbol.toStringTag] === 'CryptoKey' });

/** @type {(key: any, use: (key: CryptoKey) => Promise<unknown>) => Promise<unknown>} */
const withOwn = (key, use) => {
  if (!types.isCryptoKey(key)) return use(key);
  return subtle.importKey('jwk', KeyObject.from(key).export({ format: 'jwk' }), key.algorithm, key.extractable, key.usages).then(use);
};

export const adoptingSubtle = {
  ...subtle,
  /** @type {(...values: Parameters<typeof subtle.sign>) => unknown} */
  sign: (algorithm, key, data) => withOwn(key, (own) => subtle.sign(algorithm, own, data)),
  /** @type {(...values: Parameters<typeof subtle.verify>) => unknown} */
  verify: (algorithm, key, signature, data) => withOwn(key, (own) => subtle.verify(algorithm, own, signature, data)),
};
