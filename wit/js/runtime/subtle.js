// `crypto.subtle` (W3C Web Cryptography) on top of the host's functions: digests, HMAC, and the verification of signatures. Everything
// else is rejected with `NotSupportedError`.
import { constantTimeEqual, withoutZeros } from './bytes.js';
import { rejectAtTopLevel } from './globals.js';
import * as primitives from './primitives.js';
import { dataError, fromJwk, fromRaw, fromSpki, notSupported } from './subtle-keys.js';
/**
 * @import { Curve, Hash, Verdict } from './primitives.js'
 * @import { Algorithm, Material } from './subtle-keys.js'
 */

/** @type {Record<string, Hash>} */
const HASHES = { 'SHA-1': 'sha1', 'SHA-256': 'sha256', 'SHA-384': 'sha384', 'SHA-512': 'sha512' };
/** @type {Record<string, Curve>} */
const CURVES = { 'P-256': 'p256', 'P-384': 'p384' };
const SIGNATURES = ['HMAC', 'RSASSA-PKCS1-v1_5', 'RSA-PSS', 'ECDSA', 'Ed25519'];
const USAGES = ['encrypt', 'decrypt', 'sign', 'verify', 'deriveKey', 'deriveBits', 'wrapKey', 'unwrapKey'];
const NOTHING = new Uint8Array();

/**
 * Kept apart from the keys, so that logging a key doesn't show its secret.
 * @type {WeakMap<object, Material>}
 */
const materials = new WeakMap();

export class CryptoKey {
  /**
   * @param {Algorithm} algorithm
   * @param {boolean} extractable
   * @param {string[]} usages
   */
  constructor(algorithm, extractable, usages) {
    this.type = algorithm.name === 'HMAC' ? 'secret' : 'public';
    this.extractable = extractable;
    this.algorithm = algorithm;
    this.usages = usages;
    Object.freeze(this);
  }

  get [Symbol.toStringTag]() {
    return 'CryptoKey';
  }
}

/** A module may start an operation at its top level, which runs when it is built. There is no host until the first request. */
const hostIsReady = () => Promise.resolve();

/**
 * The caller may change its buffer as soon as a method returns.
 * @type {(source: unknown, name: string) => Uint8Array<ArrayBuffer>}
 */
function copy(source, name) {
  if (ArrayBuffer.isView(source)) return new Uint8Array(source.buffer, source.byteOffset, source.byteLength).slice();
  if (source instanceof ArrayBuffer) return new Uint8Array(source).slice();
  throw new TypeError(`${name} must be an ArrayBuffer, a typed array or a DataView`);
}

/**
 * The standard spelling of an algorithm's name.
 * @type {(algorithm: any, supported: string[]) => string}
 */
function nameOf(algorithm, supported) {
  const name = typeof algorithm === 'string' ? algorithm : algorithm?.name;
  if (name === undefined) throw new TypeError('an algorithm or its hash is missing');
  const found = supported.find((known) => known.toUpperCase() === String(name).toUpperCase());
  if (!found) throw new DOMException(`${name} is not supported here in a Raftlet module; use one of ${supported.join(', ')}`, 'NotSupportedError');
  return found;
}

/** @type {(hash: unknown, isForPublicKey?: boolean) => string} */
const hashName = (hash, isForPublicKey) => nameOf(hash, Object.keys(HASHES).slice(isForPublicKey ? 1 : 0));

/** @type {(algorithm: any) => Algorithm} */
function importAlgorithm(algorithm) {
  const name = nameOf(algorithm, SIGNATURES);
  if (name === 'Ed25519') return { name };
  if (name !== 'ECDSA') return { name, hash: { name: hashName(algorithm.hash, name !== 'HMAC') } };
  if (algorithm.namedCurve === undefined) throw new TypeError('ECDSA needs a namedCurve');
  if (!Object.hasOwn(CURVES, algorithm.namedCurve)) throw notSupported(`the curve ${algorithm.namedCurve}`);
  return { name, namedCurve: algorithm.namedCurve };
}

/** @type {(algorithm: Algorithm, material: Material, message: Uint8Array, signature: Uint8Array, params?: { hash?: string, saltLength?: number }) => Verdict} */
function verdictOf({ name, hash, namedCurve }, { key, exponent = NOTHING }, message, signature, params = {}) {
  if (name === 'Ed25519') return primitives.verifyEd25519(key, message, signature);
  const hostHash = HASHES[hash?.name ?? params.hash ?? 'SHA-256'];
  if (namedCurve) return primitives.verifyEcdsa(CURVES[namedCurve], hostHash, key, message, signature);
  return primitives.verifyRsa(hostHash, params.saltLength, key, exponent, message, signature);
}

/**
 * Checks a key, and returns the members of `key.algorithm` that depend on it. `length` is the one that the caller expects of an HMAC key.
 * @type {(algorithm: Algorithm, material: Material, length?: number) => object}
 */
function describe(algorithm, material, length) {
  const { key, exponent } = material;
  if (algorithm.name === 'HMAC') {
    if (!key.length) throw dataError('an HMAC key must not be empty');
    if (length !== undefined && length !== 8 * key.length) throw dataError(`the key has ${8 * key.length} bits, not ${length}`);
    return { length: 8 * key.length };
  }
  if (verdictOf(algorithm, material, NOTHING, NOTHING) === 'invalid-key') {
    throw dataError(exponent ? 'an RSA key must have 2048 to 8192 bits, and an odd exponent from 3 to 2^33' : 'the key is not a valid point of its curve');
  }
  if (!exponent) return {};
  const modulus = withoutZeros(key);
  return { modulusLength: 8 * modulus.length + 24 - Math.clz32(modulus[0]), publicExponent: withoutZeros(exponent).slice() };
}

/** @type {(key: CryptoKey, name: string, usage: string) => Material} */
function materialFor(key, name, usage) {
  const material = materials.get(key);
  if (!material) throw new TypeError('the key must be a CryptoKey from crypto.subtle.importKey');
  if (key.algorithm.name !== name) throw new DOMException(`the key is for ${key.algorithm.name}, not for ${name}`, 'InvalidAccessError');
  if (!key.usages.includes(usage)) throw new DOMException(`the key's usages don't include ${usage}`, 'InvalidAccessError');
  return material;
}

/** @type {(key: CryptoKey, material: Material, data: Uint8Array) => Uint8Array} */
const tagOf = ({ algorithm }, { key }, data) => primitives.hmac(HASHES[hashName(algorithm.hash)], key, data);

/** @type {(name: string, algorithm: any) => { hash?: string, saltLength?: number }} */
function verifyParams(name, algorithm) {
  if (name === 'ECDSA') return { hash: hashName(algorithm.hash, true) };
  if (name !== 'RSA-PSS') return {};
  const saltLength = Math.trunc(algorithm.saltLength);
  if (!(saltLength >= 0 && saltLength < 2 ** 32)) throw new TypeError('RSA-PSS needs a saltLength in bytes');
  return { saltLength };
}

const unsupported = (/** @type {string} */ method) => () => Promise.reject(notSupported(`crypto.subtle.${method}`));

export const subtle = {
  /** @type {(algorithm: AlgorithmIdentifier, data: BufferSource) => Promise<ArrayBuffer>} */
  async digest(algorithm, data) {
    const [bytes, hash] = [copy(data, 'the data'), hashName(algorithm)];
    await hostIsReady();
    return primitives.digest(HASHES[hash], bytes).slice().buffer;
  },

  /** @type {(format: KeyFormat, keyData: any, algorithm: any, extractable: boolean, keyUsages: Iterable<string>) => Promise<CryptoKey>} */
  async importKey(format, keyData, algorithm, extractable, keyUsages) {
    if (!['raw', 'jwk', 'spki', 'pkcs8'].includes(format)) throw new TypeError(`${format} is not a key format`);
    if (format === 'jwk' && (typeof keyData !== 'object' || !keyData)) throw new TypeError('a JSON Web Key must be an object');
    const [usages, imported] = [[...new Set([...keyUsages])], importAlgorithm(algorithm)];
    if (!usages.every((usage) => USAGES.includes(usage))) throw new TypeError(`${usages} are not key usages`);
    const isSecret = imported.name === 'HMAC';
    if (format === 'pkcs8' || (format === 'jwk' && !isSecret && keyData.d !== undefined)) throw notSupported('a private key');
    const allowed = isSecret ? ['sign', 'verify'] : ['verify'];
    if (!usages.every((usage) => allowed.includes(usage)) || (isSecret && !usages.length)) {
      throw new DOMException(`the usages of this key can be: ${allowed.join(', ')}`, 'SyntaxError');
    }
    const fromBytes = format === 'raw' ? fromRaw : fromSpki;
    const material = format === 'jwk' ? fromJwk(keyData, imported, extractable, usages) : fromBytes(copy(keyData, 'the key'), imported);
    await hostIsReady();
    const key = new CryptoKey({ ...imported, ...describe(imported, material, algorithm.length) }, Boolean(extractable), usages);
    materials.set(key, material);
    return key;
  },

  /** @type {(algorithm: AlgorithmIdentifier, key: CryptoKey, data: BufferSource) => Promise<ArrayBuffer>} */
  async sign(algorithm, key, data) {
    // Only HMAC keys can have this usage.
    const [bytes, material] = [copy(data, 'the data'), materialFor(key, nameOf(algorithm, SIGNATURES), 'sign')];
    await hostIsReady();
    return tagOf(key, material, bytes).slice().buffer;
  },

  /** @type {(algorithm: any, key: CryptoKey, signature: BufferSource, data: BufferSource) => Promise<boolean>} */
  async verify(algorithm, key, signature, data) {
    const [shown, bytes, name] = [copy(signature, 'the signature'), copy(data, 'the data'), nameOf(algorithm, SIGNATURES)];
    const [params, material] = [verifyParams(name, algorithm), materialFor(key, name, 'verify')];
    await hostIsReady();
    if (name === 'HMAC') return constantTimeEqual(tagOf(key, material, bytes), shown);
    return verdictOf(key.algorithm, material, bytes, shown, params) === 'valid';
  },

  decrypt: unsupported('decrypt'),
  deriveBits: unsupported('deriveBits'),
  deriveKey: unsupported('deriveKey'),
  encrypt: unsupported('encrypt'),
  exportKey: unsupported('exportKey'),
  generateKey() {
    // A rejected promise wouldn't fail the build.
    rejectAtTopLevel('crypto.subtle.generateKey');
    return Promise.reject(notSupported('crypto.subtle.generateKey'));
  },
  unwrapKey: unsupported('unwrapKey'),
  wrapKey: unsupported('wrapKey'),
};
