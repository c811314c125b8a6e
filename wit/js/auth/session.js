// Login sessions, as in `wit/src/web/session.rs`: a signed cookie or bearer token, and an entry in the store, so that a session that has ended
// is invalid on every node. The entry is rewritten only occasionally while the session is used.
//
// A user (`customer` in stored sessions) is only a string here, so a login links it to the key of its account. Deleting
// that key revokes the user's sessions. The SDK doesn't learn when a SQL row is deleted, so such a session keeps a digest of its
// account's stamp instead, which each request compares.
import { Problem } from '../runtime/problem.js';
/**
 * @import * as auth from './auth.js'
 * @import { Context, Env, Store } from '../index.js'
 * @import { HostReply, HostRequest } from '../runtime/before.js'
 * @typedef {{ customer: string, livesMs: number, endsMs: number, isBearer?: true, isLinked?: true, stamp?: string }} Session
 * @typedef {{ id: string, account?: string, stampOf?: (user: string) => string | undefined }} Begun
 */

export const HOUR = 3_600_000;
export const DAY = 24 * HOUR;

/**
 * The `__Host-` prefix restricts a cookie to this host, and `__Secure-` to HTTPS. The last name is for
 * `http://localhost`.
 */
const NAMES = ['__Host-session', '__Secure-session', 'session'];
/** What a bearer token is signed for, in place of a cookie's name. */
const BEARER = 'bearer';
/** `raftlet_machine::SESSION_TOKEN_PREFIX` */
const TOKEN_PREFIX = 'rlsess_';
/** The longest cookie lifetime that browsers allow. The store has the session's real expiry. */
const COOKIE_SECONDS = 400 * 24 * 3_600;
/** A session is extended at most once per this fraction of its lifetime. */
const EXTEND_FRACTION = 16;
/** How many other sessions each login checks for expiry. */
const EXPIRY_CHECKS = 8;
/** The path of the deferred write that extends a session after a query. The query string is the session's ID. */
const USED = '/raftlet/session-used';
const LINKS = 'raftlet-accounts/';
const KEPT = 'raftlet-sessions/';
/** How the results of `hashPassword` begin, in JSON. */
const HASHES = ['"$scrypt$', '"$argon2id$'];
/** The maximum combined length of an account's key and its user, so that their link fits in a store key. */
const LINK_CHARACTERS_MAX = 600;

const ownKey = (/** @type {string} */ customer, /** @type {string} */ id) => `raftlet-sessions-of/${JSON.stringify(customer)}/${id}`;
const linkKey = (/** @type {string} */ account, /** @type {string} */ customer) => `${LINKS}${JSON.stringify(account)}/${customer}`;
const hex = (/** @type {Uint8Array} */ bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join('');
/**
 * The session that needs extending, by the request's context.
 * @type {WeakMap<Context, string>}
 */
const used = new WeakMap();
/**
 * The sessions that a request has begun, by its store.
 * @type {WeakMap<Store, Begun[]>}
 */
const begun = new WeakMap();
/**
 * Whether there may have been links or sessions at the request's first deletion, by its store. Other modules pay only for this one scan.
 * @type {WeakMap<Store, boolean>}
 */
const hasLogins = new WeakMap();

/**
 * Signs a session ID. The signature covers the cookie's name, so a cookie issued for `http://localhost` is not valid
 * under a secure name.
 * @type {(context: Context, name: string, id: string) => string}
 */
const signature = (context, name, id) => hex(context.secret(`${name}/${id}`)).slice(0, 32);

/**
 * Compares strings in constant time.
 * @type {(one: string, other: string) => boolean}
 */
export function same(one, other) {
  let difference = one.length ^ other.length;
  for (let at = 0; at < one.length; at++) difference |= one.charCodeAt(at) ^ other.charCodeAt(at);
  return difference === 0;
}

/**
 * The names and values of the request's cookies. Only a semicolon separates them, and only blanks are trimmed: otherwise another host of the site
 * could hide a `__Host-` cookie in one of its own.
 * @type {(request: Request) => [name: string, value: string][]}
 */
export const cookiesOf = (request) =>
  (request.headers.get('cookie') ?? '').split(';').map((cookie) => {
    const [name, ...value] = cookie.replace(/^[ \t]+/, '').trimEnd().split('=');
    return [name, value.join('=')];
  });

/**
 * The sessions that the host names, and signed credentials that it has passed on, as test hosts and earlier releases do. There may be cookies of
 * the same name from modules on other paths.
 * @type {(request: Request, context: Context) => string[]}
 */
function signed(request, context) {
  const named = (request.headers.get('raftlet-session') ?? '').split(/,\s*/).filter(Boolean);
  const credentials = cookiesOf(request).filter(([name]) => NAMES.includes(name));
  const token = /^bearer +(\w+)$/i.exec(request.headers.get('authorization') ?? '')?.[1];
  if (token?.startsWith(TOKEN_PREFIX)) credentials.push([BEARER, token.slice(TOKEN_PREFIX.length)]);
  const valid = credentials.filter(([name, value]) => /^[0-9a-f]{64}$/.test(value) && same(signature(context, name, value.slice(0, 32)), value.slice(32)));
  return [...named, ...valid.map(([, value]) => value.slice(0, 32))];
}

/** @type {(store: Store, customer: string) => string[]} */
function idsOf(store, customer) {
  const prefix = ownKey(customer, '');
  return [...store.list({ prefix }).keys()].map((key) => key.slice(prefix.length));
}

/** @type {(store: Store, id: string, customer: string) => void} */
function remove(store, id, customer) {
  store.delete(KEPT + id);
  store.delete(ownKey(customer, id));
}

/** Whether the request comes from a page on `http://localhost`, where some browsers drop secure cookies. */
export const isLocal = (/** @type {Request} */ request) => /^http:\/\/(localhost|127\.0\.0\.1|\[::1\])(:\d+)?$/.test(request.headers.get('origin') ?? '');

/**
 * Returns undefined if the account doesn't exist.
 * @type {(context: Context, stamp: unknown) => string | undefined}
 */
function digestOf(context, stamp) {
  if (stamp === undefined || stamp === null) return undefined;
  if (typeof stamp !== 'string') throw new TypeError(`the option stamp of Sessions must return a string, but has returned ${stamp.constructor?.name}`);
  if (!stamp) throw new Error('an account has an empty stamp');
  return hex(context.secret(`session-stamp/${stamp}`)).slice(0, 32);
}

/** See `auth.d.ts`. */
export class Sessions {
  #store;
  #context;
  /**
   * The sessions that the request came with or has begun. The first one counts.
   * @type {[id: string, session: Session][]}
   */
  #current;
  #name;
  #attributes;
  #stampOf;
  /** The request's sessions whose account has another stamp now. A logout revokes them too, because the stamp can change back. */
  #mismatched;

  /**
   * @param {Request} request
   * @param {Env} env
   * @param {auth.AccountOptions} options
   */
  constructor(request, env, { stamp } = {}) {
    const { store, context } = env;
    const stampOf = (this.#stampOf = stamp && ((/** @type {string} */ user) => digestOf(context, stamp(user, env))));
    this.#store = store;
    this.#context = context;
    /** @type {[id: string, session: Session][]} */
    const found = signed(request, context).map((id) => [id, /** @type {Session} */ (store.get(KEPT + id))]);
    const isSameAccount = (/** @type {Session} */ session) => !stampOf || (session.stamp !== undefined && session.stamp === stampOf(session.customer));
    const unexpired = found.filter(([, session]) => session && session.endsMs > context.timeMs);
    const live = unexpired.filter(([, session]) => isSameAccount(session));
    this.#mismatched = unexpired.filter((entry) => !live.includes(entry));
    this.#current = [...live.filter(([, session]) => session.isBearer), ...live.filter(([, session]) => !session.isBearer)];
    const [id, session] = this.#current[0] ?? [];
    if (id && session && context.timeMs + session.livesMs - session.endsMs >= session.livesMs / EXTEND_FRACTION) used.set(context, id);
    const path = request.headers.get('x-forwarded-prefix') ?? '/';
    this.#name = NAMES[isLocal(request) ? 2 : path === '/' ? 0 : 1];
    this.#attributes = `Path=${path}; HttpOnly; SameSite=Lax${isLocal(request) ? '' : '; Secure'}`;
  }

  get user() {
    const session = this.#current.at(0)?.[1];
    if (session?.stamp === undefined || this.#stampOf) return session?.customer;
    console.error('ignoring a session that began with the option stamp; pass the same option to each `new Sessions`');
    return undefined;
  }

  get customer() {
    return this.user;
  }

  require() {
    if (this.user === undefined) throw new Problem(401, 'log in first');
    return this.user;
  }

  /** @type {auth.Sessions['begin']} */
  begin(customer, livesMs, options) {
    return this.#cookie(this.#insert(this.#name, customer, livesMs, options), COOKIE_SECONDS);
  }

  /** @type {auth.Sessions['beginBearer']} */
  beginBearer(customer, livesMs, options) {
    return TOKEN_PREFIX + this.#insert(BEARER, customer, livesMs, options);
  }

  end() {
    this.#forget(() => true);
    return this.#cookie('', 0);
  }

  endBearer() {
    this.#forget(({ isBearer }) => isBearer === true);
  }

  /** @type {auth.Sessions['endAll']} */
  endAll(customer) {
    for (const id of idsOf(this.#store, customer)) remove(this.#store, id, customer);
  }

  /**
   * Returns the new session's id and its signature for `name`.
   * @type {(name: string, customer: string, livesMs: number, options?: auth.SessionOptions) => string}
   */
  #insert(name, customer, livesMs, { account } = {}) {
    if (account !== undefined && !canLink(account, customer)) throw new Problem(400, `a user name and its account's key are limited to ${LINK_CHARACTERS_MAX} characters`);
    const [store, isBearer] = [this.#store, name === BEARER || undefined];
    this.#forget((session) => session.isBearer === isBearer);
    const [id, now] = [hex(crypto.getRandomValues(new Uint8Array(16))), this.#context.timeMs];
    for (const [key, other] of store.list({ prefix: KEPT, startAfter: KEPT + id, limit: EXPIRY_CHECKS })) {
      if (other.endsMs <= now) remove(store, key.slice(KEPT.length), other.customer);
    }
    const session = { customer, livesMs, endsMs: now + livesMs, isBearer };
    store.put(KEPT + id, session);
    store.put(ownKey(customer, id), true);
    this.#current.unshift([id, session]);
    begun.set(store, [...(begun.get(store) ?? []), { id, account, stampOf: this.#stampOf }]);
    return id + signature(this.#context, name, id);
  }

  /** @type {(isMeant: (session: Session) => boolean) => void} */
  #forget(isMeant) {
    for (const [id, session] of [...this.#current, ...this.#mismatched]) if (isMeant(session)) remove(this.#store, id, session.customer);
    this.#current = this.#current.filter(([, session]) => !isMeant(session));
  }

  /** @type {(value: string, seconds: number) => string} */
  #cookie(value, seconds) {
    return `${this.#name}=${value}; Max-Age=${seconds}; ${this.#attributes}`;
  }
}

/** @type {(account: string, customer: string) => boolean} */
const canLink = (account, customer) => `${account}${customer}`.length <= LINK_CHARACTERS_MAX;

/** @type {(store: Store, key: string) => boolean} */
function hasPassword(store, key) {
  const json = JSON.stringify(store.get(key) ?? null);
  return HASHES.some((start) => json.includes(start));
}

/**
 * Links a new session's customer to its account. This waits for the end of the request, because a sign-up may save the account last.
 * @type {(store: Store, begun: Begun, usedKeys: string[], hasRunSql: boolean) => void}
 */
function link(store, { id, account, stampOf }, usedKeys, hasRunSql) {
  /** @type {Session | undefined} */
  const session = store.get(KEPT + id);
  if (!session) return;
  if (stampOf) {
    const stamp = stampOf(session.customer);
    if (stamp === undefined) throw new Error('a session has begun for a user whose account the option stamp does not find');
    return void store.put(KEPT + id, { ...session, stamp, isLinked: true });
  }
  const isAccount = (/** @type {string} */ key) => !key.startsWith('raftlet-') && canLink(key, session.customer) && hasPassword(store, key);
  // A login may read other accounts too, such as that of a team's owner.
  const isNamed = (/** @type {string} */ key) => ['/', ':'].some((before) => key.endsWith(before + session.customer));
  account ??= usedKeys.map(String).findLast((key) => isNamed(key) && isAccount(key)) ?? usedKeys.map(String).findLast(isAccount);
  if (hasRunSql && (account === undefined || store.get(account) === undefined)) {
    throw new Error('this session could outlive its account; for an account in SQL, use `new Sessions(request, env, { stamp })`, and otherwise pass the key of a stored account to begin');
  }
  if (account === undefined) return;
  store.put(linkKey(account, session.customer), { customer: session.customer });
  store.put(KEPT + id, { ...session, isLinked: true });
}

/**
 * Ends the sessions of the account at `key`, which is about to be deleted.
 * @type {(store: Store, key: string) => void}
 */
export function deleting(store, key) {
  if (key.startsWith('raftlet-') || !canLink(key, '')) return;
  if (!hasLogins.has(store)) hasLogins.set(store, store.first({ start: LINKS, end: `${KEPT}~` }) !== undefined);
  if (!hasLogins.get(store)) return;
  const links = store.list({ prefix: linkKey(key, '') });
  for (const [link, { customer }] of links) {
    for (const id of idsOf(store, customer)) remove(store, id, customer);
    store.delete(link);
  }
  if (links.size || !hasPassword(store, key)) return;
  // Sessions that 0.3.0 began have no link. Their account is taken to be a value with a password hash whose key ends with the customer.
  for (const customer of [key, ...Array.from(key.matchAll(/[/:]/g), ({ index }) => key.slice(index + 1))]) {
    const isNew = (/** @type {string} */ id) => begun.get(store)?.some((one) => one.id === id);
    for (const id of idsOf(store, customer)) if (!isNew(id) && !store.get(KEPT + id)?.isLinked) remove(store, id, customer);
  }
}

/**
 * Extends a session, unless it has been revoked.
 * @type {(id: string, env: Env) => void}
 */
function note(id, { store, context }) {
  /** @type {Session | undefined} */
  const session = store.get(KEPT + id);
  if (session && session.endsMs > context.timeMs) store.put(KEPT + id, { ...session, endsMs: context.timeMs + session.livesMs });
}

/**
 * Handles the deferred write that extends a session. Returns undefined for any other request.
 * @type {(request: HostRequest, env: Env) => Response | undefined}
 */
export function noted({ path, query, headers }, env) {
  if (path !== USED || !headers.some(([name]) => name === 'raftlet-again')) return undefined;
  note(query, env);
  return new Response();
}

/**
 * Links the sessions that a successful command has begun to their accounts. Throws if one could outlive its account.
 * @type {(store: Store, usedKeys: string[], hasRunSql: boolean) => void}
 */
export function linkSessions(store, usedKeys, hasRunSql) {
  for (const session of begun.get(store) ?? []) link(store, session, usedKeys, hasRunSql);
}

/**
 * Called after every request. Extends the session that was used: directly in a command, and through a deferred write after a
 * query.
 * @type {(env: Env, reply: HostReply, isCommand: boolean) => void}
 */
export function finishSessions(env, reply, isCommand) {
  for (const session of begun.get(env.store) ?? []) {
    if (env.store.get(KEPT + session.id)?.isBearer) reply.headers = [...reply.headers.filter(([name]) => name !== 'cache-control'), ['cache-control', 'no-store']];
  }
  const id = used.get(env.context);
  if (!id) return;
  if (isCommand) note(id, env);
  else reply.headers.push(['raftlet-then', `${USED}?${id}`]);
}
