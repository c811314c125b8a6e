// Reads the key formats of `crypto.subtle.importKey`: raw bytes, JSON Web Keys (RFC 7517) and SubjectPublicKeyInfo (RFC 5280). Whether a
// public key is mathematically valid is for the host to say.
import { concat, fromBase64, toHex } from './bytes.js';
/**
 * @typedef {{ key: Uint8Array, exponent?: Uint8Array }} Material A secret, an encoded point, or an RSA modulus with its exponent.
 * @typedef {{ name: string, hash?: { name: string }, namedCurve?: string }} Algorithm
 */

export const dataError = (/** @type {string} */ why) => new DOMException(why, 'DataError');
export const notSupported = (/** @type {string} */ what) => new DOMException(`${what} is not supported in a Raftlet module`, 'NotSupportedError');

const [INTEGER, BIT_STRING, SEQUENCE] = [0x02, 0x03, 0x30];
/**
 * The content of the AlgorithmIdentifier of each kind of key (RFC 3279, 5480 and 8410).
 * @type {Record<string, string>}
 */
const IDENTIFIERS = {
  RSA: '06092a864886f70d0101010500',
  'P-256': '06072a8648ce3d020106082a8648ce3d030107',
  'P-384': '06072a8648ce3d020106052b81040022',
  Ed25519: '06032b6570',
};

/** `HMAC`, `RSA`, or the name of a curve. */
const kindOf = (/** @type {Algorithm} */ { name, namedCurve }) => namedCurve ?? (name.startsWith('RSA') ? 'RSA' : name);

/**
 * The contents of DER elements that have exactly these tags and fill `bytes`.
 * @type {(bytes: Uint8Array, ...tags: number[]) => Uint8Array[]}
 */
function elements(bytes, ...tags) {
  const malformed = () => dataError('the key is not a DER-encoded SubjectPublicKeyInfo');
  let at = 0;
  const contents = tags.map((tag) => {
    if (bytes[at++] !== tag) throw malformed();
    let length = bytes[at++];
    if (length & 0x80) length = bytes.subarray(at, (at += length & 0x7f)).reduce((sum, byte) => sum * 256 + byte, 0);
    return bytes.subarray(at, (at += length));
  });
  if (at !== bytes.length) throw malformed();
  return contents;
}

/** @type {(bytes: Uint8Array, algorithm: Algorithm) => Material} */
export function fromRaw(bytes, algorithm) {
  if (kindOf(algorithm) === 'RSA') throw notSupported('an RSA key in the format "raw"');
  return { key: bytes };
}

/** @type {(bytes: Uint8Array, algorithm: Algorithm) => Material} */
export function fromSpki(bytes, algorithm) {
  const kind = kindOf(algorithm);
  if (kind === 'HMAC') throw notSupported('an HMAC key in the format "spki"');
  const [identifier, bits] = elements(elements(bytes, SEQUENCE)[0], SEQUENCE, BIT_STRING);
  if (toHex(identifier) !== IDENTIFIERS[kind] || bits[0] !== 0) throw dataError(`the key is not a public key for ${kind}`);
  if (kind !== 'RSA') return { key: bits.subarray(1) };
  const [key, exponent] = elements(elements(bits.subarray(1), SEQUENCE)[0], INTEGER, INTEGER);
  return { key, exponent };
}

/**
 * The key type and the values of `alg` that go with an algorithm (RFC 7518 and 8037).
 * @type {(algorithm: Algorithm) => [kty: string, algs: string[]]}
 */
function jwkNames({ name, hash, namedCurve }) {
  if (name === 'Ed25519') return ['OKP', ['EdDSA', 'Ed25519']];
  if (namedCurve) return ['EC', [namedCurve.replace('P-', 'ES')]];
  const bits = hash?.name.replace('SHA-', '');
  return name === 'HMAC' ? ['oct', [`HS${bits}`]] : ['RSA', [`${name === 'RSA-PSS' ? 'PS' : 'RS'}${bits}`]];
}

/** @type {(jwk: JsonWebKey, algorithm: Algorithm, extractable: boolean, usages: string[]) => Material} */
export function fromJwk(jwk, algorithm, extractable, usages) {
  const [kty, algs] = jwkNames(algorithm);
  const wrong = (/** @type {string} */ member, /** @type {string} */ rule) => dataError(`"${member}" of the JSON Web Key must ${rule}`);
  const bytes = (/** @type {'k' | 'n' | 'e' | 'x' | 'y'} */ member) => {
    const value = fromBase64(jwk[member]);
    if (!value) throw wrong(member, 'be base64url');
    return value;
  };
  if (jwk.kty !== kty) throw wrong('kty', `be ${kty}`);
  if (jwk.alg !== undefined && !algs.includes(jwk.alg)) throw wrong('alg', `be ${algs[0]}`);
  if (usages.length && jwk.use !== undefined && jwk.use !== 'sig') throw wrong('use', 'be sig');
  const operations = jwk.key_ops ?? usages;
  if (!Array.isArray(operations) || !usages.every((usage) => operations.includes(usage))) throw wrong('key_ops', `include ${usages}`);
  if (jwk.ext === false && extractable) throw wrong('ext', 'not be false for an extractable key');
  if (kty === 'oct') return { key: bytes('k') };
  if (kty === 'RSA') return { key: bytes('n'), exponent: bytes('e') };
  if (jwk.crv !== kindOf(algorithm)) throw wrong('crv', `be ${kindOf(algorithm)}`);
  if (kty === 'OKP') return { key: bytes('x') };
  const [x, y] = [bytes('x'), bytes('y')];
  if (x.length !== y.length) throw wrong('x', 'be as long as "y"');
  return { key: concat(Uint8Array.of(4), x, y) };
}
