// The interface `crypto` of `machine.wit`, computed in JavaScript. `build.js` replaces this file with the host's functions, so it runs only
// in tests and in modules that are built for feature level 3. It accepts exactly what the host accepts: see `wit/tests/vectors.json`.
import { ed25519 } from '@noble/curves/ed25519.js';
import { p256, p384 } from '@noble/curves/nist.js';
import { bitLen, bytesToNumberLE } from '@noble/curves/utils.js';
import { argon2id as nobleArgon2id } from '@noble/hashes/argon2.js';
import { hmac as nobleHmac } from '@noble/hashes/hmac.js';
import { sha1 } from '@noble/hashes/legacy.js';
import { scrypt } from '@noble/hashes/scrypt.js';
import { sha256, sha384, sha512 } from '@noble/hashes/sha2.js';
import { mgf1, PKCS1_SHA256, PKCS1_SHA384, PKCS1_SHA512, PSS } from 'micro-rsa-dsa-dh/rsa.js';
import { concat, toHex } from './bytes.js';
/**
 * @typedef {'sha1' | 'sha256' | 'sha384' | 'sha512'} Hash
 * @typedef {'p256' | 'p384'} Curve
 * @typedef {'valid' | 'invalid' | 'invalid-key'} Verdict
 */

const HASHES = { sha1, sha256, sha384, sha512 };

/** @type {(hash: Hash, data: Uint8Array) => Uint8Array} */
export const digest = (hash, data) => HASHES[hash](data);

/** @type {(hash: Hash, key: Uint8Array, data: Uint8Array) => Uint8Array} */
export const hmac = (hash, key, data) => nobleHmac(HASHES[hash], key, data);

/**
 * Argon2 is slow in JavaScript, and tests log in with the same passwords again and again.
 * @type {Map<string, Uint8Array>}
 */
const computed = new Map();

/** @type {(password: Uint8Array, salt: Uint8Array, memoryKib: number, passes: number, lanes: number, outputBytes: number) => Uint8Array} */
export function argon2id(password, salt, memoryKib, passes, lanes, outputBytes) {
  const key = [toHex(password), toHex(salt), memoryKib, passes, lanes, outputBytes].join();
  const output = computed.get(key) ?? nobleArgon2id(password, salt, { m: memoryKib, t: passes, p: lanes, dkLen: outputBytes });
  computed.set(key, output);
  return output.slice();
}

/** @type {(password: Uint8Array, salt: Uint8Array) => Uint8Array} */
export const legacyScrypt = (password, salt) => scrypt(password, salt, { N: 256, r: 8, p: 1, dkLen: 32 });

/**
 * The libraries throw when they can't decode a key or a signature.
 * @type {<T>(work: () => T) => T | undefined}
 */
function attempt(work) {
  try {
    return work();
  } catch {
    return undefined;
  }
}

/** @type {(isValid: () => boolean) => Verdict} */
const verdict = (isValid) => (attempt(isValid) ? 'valid' : 'invalid');

/** @type {(hash: Hash, pssSaltBytes: number | undefined, modulus: Uint8Array, exponent: Uint8Array, message: Uint8Array, signature: Uint8Array) => Verdict} */
export function verifyRsa(hash, pssSaltBytes, modulus, exponent, message, signature) {
  const [n, e] = [modulus, exponent].map((bytes) => BigInt(`0x0${toHex(bytes)}`));
  if (bitLen(n) < 2_048 || bitLen(n) > 8_192 || e < 3n || bitLen(e) > 33 || !(n & e & 1n)) return 'invalid-key';
  if (hash === 'sha1') return 'invalid';
  const pkcs1 = { sha256: PKCS1_SHA256, sha384: PKCS1_SHA384, sha512: PKCS1_SHA512 };
  const scheme = pssSaltBytes === undefined ? pkcs1[hash] : PSS(HASHES[hash], mgf1(HASHES[hash]), pssSaltBytes);
  return verdict(() => scheme.verify({ n, e }, message, signature));
}

/** @type {(curve: Curve, hash: Hash, key: Uint8Array, message: Uint8Array, signature: Uint8Array) => Verdict} */
export function verifyEcdsa(curve, hash, key, message, signature) {
  const ecdsa = { p256, p384 }[curve];
  if (!attempt(() => ecdsa.Point.fromBytes(key))) return 'invalid-key';
  return verdict(() => hash !== 'sha1' && ecdsa.verify(signature, digest(hash, message), key, { prehash: false, lowS: false, format: 'compact' }));
}

/** @type {(key: Uint8Array, message: Uint8Array, signature: Uint8Array) => Verdict} */
export function verifyEd25519(key, message, signature) {
  const { Point } = ed25519;
  const point = attempt(() => Point.fromBytes(key));
  if (!point || point.isSmallOrder()) return 'invalid-key';
  // The library's own `verify` multiplies by the cofactor, and so accepts signatures that the host rejects.
  return verdict(() => {
    if (signature.length !== 64) return false;
    const [r, s] = [signature.subarray(0, 32), bytesToNumberLE(signature.subarray(32))];
    const [commitment, k] = [Point.fromBytes(r), Point.Fn.create(bytesToNumberLE(sha512(concat(r, key, message))))];
    return s < Point.Fn.ORDER && !commitment.isSmallOrder() && Point.BASE.multiplyUnsafe(s).equals(commitment.add(point.multiplyUnsafe(k)));
  });
}
