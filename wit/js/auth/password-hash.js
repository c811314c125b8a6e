// The stored forms of passwords. New hashes are Argon2id in the PHC string format, exactly as `wit/src/web/password.rs` makes them. Release
// 0.3.0 made weak scrypt hashes that are keyed with a setting, and so do modules built for feature level 3, whose engine is too slow for Argon2.
import { constantTimeEqual, fromBase64, fromHex, toBase64, toHex, utf8 } from '../runtime/bytes.js';
import { argon2id, hmac, legacyScrypt } from '../runtime/primitives.js';
import { misconfigured } from '../runtime/problem.js';
/**
 * @import { Context } from '../index.js'
 * @typedef {{ salt: Uint8Array, output: Uint8Array, isOutdated: boolean, compute(password: string, context: Context): Uint8Array }} Parsed
 */

/** OWASP's choice for servers that have little memory to spare. */
const [MEMORY_KIB, PASSES, LANES] = [7 << 10, 5, 1];
const OUTPUT_BYTES = 32;
export const SALT_BYTES = 16;
const SECRET = 'PASSWORD_SECRET';

/** `build.js` defines the level. */
const hasArgon2 = () => /** @type {any} */ (globalThis).RAFTLET_FEATURE_LEVEL !== 3;

/** @type {(salt: Uint8Array, output: Uint8Array) => string} */
function format(salt, output) {
  if (!hasArgon2()) return `$scrypt$8$${toHex(salt)}$${toHex(output)}`;
  return `$argon2id$v=19$m=${MEMORY_KIB},t=${PASSES},p=${LANES}$${[salt, output].map(toBase64).join('$').replaceAll('=', '')}`;
}

/** @type {(hash: string) => Parsed | undefined} */
function parseArgon2(hash) {
  const found = /^\$argon2id\$v=19\$m=(\d+),t=(\d+),p=(\d+)\$([^$]+)\$([^$]+)$/.exec(hash);
  if (!found) return undefined;
  const [[memoryKib, passes, lanes], [salt, output]] = [found.slice(1, 4).map(Number), found.slice(4).map(fromBase64)];
  if (!salt || !output) return undefined;
  // The host would trap, and the test host wouldn't.
  const limits = [[salt.length, 8, 64], [output.length, 4, 64], [passes, 1, 10], [lanes, 1, 16], [memoryKib, 8 * lanes, 64 << 10]];
  if (limits.some(([value, min, max]) => value < min || value > max)) return undefined;
  if (!hasArgon2()) throw misconfigured('a module built with --feature-level 3 cannot verify Argon2id hashes; build it without that option');
  return { salt, output, isOutdated: false, compute: (password) => argon2id(utf8(password), salt, memoryKib, passes, lanes, output.length) };
}

/** @type {(hash: string) => Parsed | undefined} */
function parseScrypt(hash) {
  const found = /^\$scrypt\$8\$([\da-f]{32})\$([\da-f]{64})$/.exec(hash);
  if (!found) return undefined;
  const [salt, output] = found.slice(1).map(fromHex);
  /** @type {Parsed['compute']} */
  const compute = (password, context) => {
    // Used exactly as it was set: stored hashes depend on every byte.
    const secret = context.setting(SECRET);
    if (!secret) throw misconfigured(`scrypt password hashes need the setting ${SECRET}: raftlet module deploy --set ${SECRET}=...`);
    // As slow as a new hash, so that the time doesn't show which accounts exist.
    if (hasArgon2()) parse(unmatchable()).compute('', context);
    return legacyScrypt(hmac('sha256', utf8(secret), utf8(password)), salt);
  };
  return { salt, output, isOutdated: hasArgon2(), compute };
}

/** @type {(hash: string) => Parsed} */
export function parse(hash) {
  const parsed = parseArgon2(hash) ?? parseScrypt(hash);
  if (!parsed) throw new Error('the stored password is not a supported hash; the route that stores it needs the hook hashPassword');
  return parsed;
}

/** A hash that no password matches, and that takes as long to verify as a new one. */
export const unmatchable = (salt = /** @type {Uint8Array} */ (new Uint8Array(SALT_BYTES))) => format(salt, new Uint8Array(OUTPUT_BYTES));

/**
 * The forms of a password that a hash may have been made from. New hashes use the first, the composed form (NFC); release 0.3.0 hashed whatever
 * was typed. Without the host, a hook has fuel for only one hash, so nothing is normalised.
 * @type {(password: string) => string[]}
 */
const formsOf = (password) => (hasArgon2() ? [...new Set([password.normalize('NFC'), password, password.normalize('NFD')])] : [password]);

/** @type {(password: string, salt: Uint8Array, context: Context) => string} */
export const hashOf = (password, salt, context) => format(salt, parse(unmatchable(salt)).compute(formsOf(password)[0], context));

/** @type {(password: string, hash: string, context: Context) => boolean} */
export function matches(password, hash, context) {
  const { output, compute } = parse(hash);
  return formsOf(password).some((form) => constantTimeEqual(compute(form, context), output));
}
