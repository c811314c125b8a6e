import type { Context, Env, Machine } from '../index.js';

/** One hour in milliseconds. */
export const HOUR: number;
/** 24 hours in milliseconds. */
export const DAY: number;

/**
 * Login sessions: `new Sessions(request, env)`, or `new Sessions(c.req.raw, c.env)` in Hono.
 *
 * The module must request the header: `export const headers = ['cookie']`. Add `origin` to support `http://localhost`
 * in every browser, and `authorization` for bearer sessions. If a request has both kinds, the bearer token takes
 * precedence.
 */
export class Sessions {
  constructor(request: Request, env: Env, options?: AccountOptions);
  /** The logged-in user, or `undefined` without a valid session. */
  readonly user?: string;
  /** The former name of `user`. */
  readonly customer?: string;
  /** Returns the logged-in user, or responds with status 401. */
  require(): string;
  /**
   * Starts a cookie session that expires after `livesMs` without use. Returns the `set-cookie` header for the response:
   * `{ headers: { 'set-cookie': sessions.begin('ann', 14 * DAY) } }`.
   *
   * Deleting the user's account with `store.delete` revokes the user's sessions. The account is the value with a
   * password hash that this request has last read or written. If there is none, as with OpenID Connect, pass its key:
   * `{ account: 'people/ann' }`.
   */
  begin(user: string, livesMs: number, options?: SessionOptions): string;
  /**
   * Like `begin`, for apps that send `Authorization: Bearer`. Returns the token: send it to the client, and don't store
   * it. The response gets `Cache-Control: no-store`. It replaces the request's bearer session, but not a cookie
   * session.
   */
  beginBearer(user: string, livesMs: number, options?: SessionOptions): string;
  /** Logs the user out: revokes the request's sessions. Returns the `set-cookie` header for the response. */
  end(): string;
  /** Revokes only the request's bearer session. */
  endBearer(): void;
  /**
   * Revokes all sessions of a user, for example after a password change. Call `begin` afterwards to keep the current
   * user logged in.
   */
  endAll(user: string): void;
}

export interface AccountOptions {
  /**
   * For accounts in SQL. Returns a string that no later account of this user will have, such as the password hash or a random
   * token, or `undefined` if there is no such account. A session is valid only while it stays the same.
   */
  stamp?: (user: string, env: Env) => string | null | undefined;
}

export interface SessionOptions {
  /** The key of the user's account in the store. */
  account?: string;
}

/** Looks up the password hash for a login name: ``(name, { store }) => store.get(`users/${name}`)?.password`` */
export type FindHash = (name: string, env: Env) => string | undefined;

/**
 * A `before` hook for routes where users choose a password: `export const before = { '/signup': hashPassword }`. The handler gets the same
 * JSON or form, as JSON, with an Argon2id hash in the place of `password`. A password has 8 to 1,000 characters; others get 400.
 *
 * A module built with `--feature-level 3` makes weaker scrypt hashes instead, and needs the setting `PASSWORD_SECRET`.
 */
export const hashPassword: Machine['fetch'];

/**
 * A `before` hook for routes where users log in with `name` and `password`, as JSON or as a form. Unknown names take as
 * long to check as known ones.
 * To verify scrypt hashes, the module needs the `PASSWORD_SECRET` that they were made with.
 *
 * With `rehash`, a successful login also makes an Argon2id hash to replace a scrypt hash, and `loggedIn` passes it to `saveHash`. Modules built
 * with release 0.3.0 or for feature level 3 cannot verify the new hash, so enable this only when you no longer need to roll back.
 */
export function checkPassword(find: FindHash, options?: { rehash?: boolean }): Machine['fetch'];

/**
 * Returns the name of the user whose password is correct, in the handler of a route with the hook `checkPassword`.
 * Responds with status 401 for wrong credentials, and with 429 after 10 failed logins for an account in 15 minutes.
 * A failed login counts even if the application replaces that response, or rolls back a savepoint.
 */
export function loggedIn(request: Request, env: Env, find: FindHash, saveHash?: (name: string, hash: string, env: Env) => unknown): Promise<string>;

/** Verifies a password against a stored hash. It is slow on purpose, so call it only in `before` hooks. */
export function verifyPassword(password: string, hash: string, context: Context): boolean;

/**
 * Serves an OpenID Connect login page: `if (request.method === 'GET') return oidcLoginPage(env, 'GOOGLE', 'email')`.
 *
 * The page redirects to the issuer, posts the resulting ID token to its own path, and then follows the handler's
 * redirect or goes to `/`. It exchanges the code for the token in the browser, so the issuer must allow this origin (in
 * Keycloak: Web origins).
 *
 * `scope` lists the scopes to request in addition to `openid`, such as `email profile`. `issuer` is the prefix of three
 * settings that the module needs: `GOOGLE` (the document at the issuer's `/.well-known/openid-configuration`),
 * `GOOGLE_KEYS` (the document at its `jwks_uri`) and `GOOGLE_CLIENT` (the client ID).
 */
export function oidcLoginPage(env: Env, issuer: string, scope?: string): Response;

/**
 * A `before` hook that verifies the field `id_token` of a JSON or form body:
 * `export const before = { '/login/google': checkIdToken('GOOGLE', ['email']) }`. Only `sub` and the claims in `fields`
 * are written to the Raft log.
 *
 * The token must be signed with one of the issuer's keys (RS256 or ES256), be issued for this client ID and this
 * browser, and be at most ten minutes old. It can be used once. The module must request the headers `cookie` and
 * `origin`.
 */
export function checkIdToken(issuer: string, fields?: string[]): Machine['fetch'];

/**
 * Returns the claims of the verified ID token, in the handler of a route with the hook `checkIdToken`. Responds with
 * status 401 otherwise.
 *
 * Identify users by `sub`, their ID at this issuer. Don't use the email address: it may be unverified
 * (`email_verified`), and it can be reassigned.
 */
export function idToken(request: Request, env: Env): Promise<{ sub: string; [field: string]: any }>;

/** A fixed-window rate limit whose counters are kept in the store: `new RateLimit(5, HOUR).count(env, 'reset/ann')`. */
export class RateLimit {
  /** Allows `most` events in each window of `perMs` milliseconds. */
  constructor(most: number, perMs: number);
  /**
   * Responds with status 429 if the counter named `what` has reached the limit. It doesn't write, so it also works in
   * queries and `before` hooks.
   */
  check(env: Env, what: string): void;
  /**
   * Like `check`, and increments the counter. If the handler then returns an error, the increment is rolled back too.
   */
  count(env: Env, what: string): void;
}

/**
 * Verifies a Stripe webhook or a Standard Webhook, and returns its JSON body. `setting` names the setting that holds
 * the signing secret.
 *
 * Responds with status 401 for a wrong signature or a timestamp that is off by more than five minutes, 400 if the body
 * is not JSON, and 500 if the setting is missing. Senders retry, so deduplicate events by their ID. The module must
 * request the header `stripe-signature`, or `webhook-id`, `webhook-timestamp` and `webhook-signature`.
 */
export function verifyWebhook<T = any>(request: Request, env: Env, setting: string): Promise<T>;

/** The former name of `RateLimit`. */
export { RateLimit as Limit };

/** The former name of `oidcLoginPage`. */
export { oidcLoginPage as logInPage };

/** The former name of `verifyPassword`. */
export { verifyPassword as passwordFits };

/** The former name of `verifyWebhook`. */
export { verifyWebhook as checkedWebhook };
