// Sign-up and login with a password, as in `wit/src/web/password.rs`. Passwords are hashed in `before` hooks, so no log contains one.
import { constantTimeEqual, toHex, utf8 } from '../runtime/bytes.js';
import { forgetExpired, RateLimit } from './rate-limit.js';
import { hashOf, matches, parse, SALT_BYTES, unmatchable } from './password-hash.js';
import { Problem } from '../runtime/problem.js';
import { writeDespiteRollback } from '../runtime/store.js';
/**
 * @import * as auth from './auth.js'
 * @import { Context } from '../index.js'
 */

const CHARACTERS_MIN = 8;
/** The maximum length of a password or a name. */
const CHARACTERS_MAX = 1_000;
/** A character decomposes into at most this many. */
const DECOMPOSED_MAX = 4;
/** An upper bound for the size of a failed-login counter in the store, excluding its name. */
const COUNT_BYTES = 128;
const FAILED_LOGIN_LIMIT = new RateLimit(10, 15 * 60_000);

/** Unicode code points, as Rust counts them. `length` counts UTF-16 units. */
const characters = (/** @type {string} */ text) => [...text].length;

/** @type {(value: unknown, field: string) => string} */
function textOf(value, field) {
  if (typeof value !== 'string' || !value.isWellFormed()) throw new Problem(400, `a ${field} is missing`);
  const isShort = (/** @type {string} */ text) => text.length <= CHARACTERS_MAX || characters(text) <= CHARACTERS_MAX;
  if (isShort(value.slice(0, 2 * CHARACTERS_MAX + 1))) return value;
  if (value.length <= 2 * DECOMPOSED_MAX * CHARACTERS_MAX && isShort(value.normalize('NFC'))) return value;
  throw new Problem(400, `a ${field} must have at most ${CHARACTERS_MAX} characters`);
}

/**
 * The fields of a JSON or form body.
 * @type {(request: Request) => Promise<Record<string, any>>}
 */
async function fieldsOf(request) {
  const isForm = /^application\/x-www-form-urlencoded/i.test(request.headers.get('content-type') ?? '');
  const sent = await (isForm ? request.formData().then(Object.fromEntries) : request.json()).catch(() => undefined);
  return typeof sent === 'object' && sent !== null && !Array.isArray(sent) ? sent : {};
}

/** @type {typeof auth.verifyPassword} */
export const verifyPassword = matches;

/** @type {typeof auth.hashPassword} */
export async function hashPassword(request, { context }) {
  const { password: sent, ...fields } = await fieldsOf(request);
  const password = textOf(sent, 'password');
  if (characters(password.normalize('NFC')) < CHARACTERS_MIN) throw new Problem(400, `a password must have at least ${CHARACTERS_MIN} characters`);
  const hash = hashOf(password, crypto.getRandomValues(new Uint8Array(SALT_BYTES)), context);
  // A field such as `password_confirmation` would be logged. A handler that compares the two still can.
  for (const name of Object.keys(fields)) if (fields[name] === password && /pass|confirm/i.test(name)) fields[name] = hash;
  return Response.json({ ...fields, password: hash });
}

/**
 * Proves to the handler that the hook verified the password. Only the module can compute it, and a new hash invalidates
 * it.
 * @type {(name: string, hash: string, context: Context) => string}
 */
const proofOf = (name, hash, context) => toHex(context.secret(`password/${hash} ${name}`));

/**
 * The counters of wrong passwords that apply to a login. One belongs to the account, which its salt identifies, whatever name finds it. The
 * other belongs to the name in any case, so that a lockout doesn't show which accounts exist.
 * @type {(name: string, hash: string | undefined) => string[]}
 */
const countersOf = (name, hash) => [`password/${name.trim().toLowerCase().normalize('NFC')}`, ...(hash ? [`password-of/${toHex(parse(hash).salt)}`] : [])];

/** @type {typeof auth.checkPassword} */
export const checkPassword = (find, { rehash = false } = {}) => async (request, env) => {
  const fields = await fieldsOf(request);
  const [password, name, { context }] = [textOf(fields.password, 'password'), textOf(fields.name, 'name'), env];
  const hash = find(name, env);
  for (const counter of countersOf(name, hash)) FAILED_LOGIN_LIMIT.check(env, counter);
  // Unknown names take as long to check as known ones.
  if (!matches(password, hash || unmatchable(), context) || !hash) return Response.json({ name, proof: '' });
  const { salt, isOutdated } = parse(hash);
  // With the old salt, two concurrent logins make the same new hash, and neither invalidates the other.
  const newHash = rehash && isOutdated ? hashOf(password, salt, context) : undefined;
  return Response.json({ name, proof: proofOf(name, hash, context), newHash, newProof: newHash && proofOf(name, newHash, context) });
};

/** @type {typeof auth.loggedIn} */
export async function loggedIn(request, env, find, saveHash) {
  const { name: sent, proof, newHash, newProof } = await fieldsOf(request);
  const name = textOf(sent, 'name');
  const hash = find(name, env);
  const counters = countersOf(name, hash);
  for (const counter of counters) FAILED_LOGIN_LIMIT.check(env, counter);
  // A wrong password that can't be counted must look the same as the right one, or guesses would be unlimited.
  const [bytes, bytesMax] = (env.context.setting('raftlet:room') ?? '0/Infinity').split('/').map(Number);
  if (counters.reduce((sum, counter) => sum + COUNT_BYTES + utf8(counter).length, bytes) > bytesMax) {
    writeDespiteRollback(env.store, () => forgetExpired(env));
    throw new Problem(507, 'logins are disabled because the store is full', { 'raftlet-keep': '1' });
  }
  /** @type {(shown: unknown, hash: string) => boolean} */
  const proves = (shown, hash) => typeof shown === 'string' && constantTimeEqual(utf8(proofOf(name, hash, env.context)), utf8(shown));
  if (!hash || !(proves(proof, hash) || proves(newProof, hash))) {
    for (const counter of counters) FAILED_LOGIN_LIMIT._countDespiteRollback(env, counter);
    throw new Problem(401, 'name or password is wrong', { 'raftlet-keep': '1' });
  }
  if (typeof newHash === 'string' && newHash !== hash && proves(newProof, newHash)) {
    if (!saveHash) throw new Error('checkPassword has the option rehash, so loggedIn needs a function that saves the new hash');
    await saveHash(name, newHash, env);
  }
  return name;
}
