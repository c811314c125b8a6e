// Login with OpenID Connect, as in `wit/src/web/id_token.rs`: the login page redirects to the issuer, and a `before`
// hook verifies the ID token.
import { concat, toHex as hex, utf8 } from '../runtime/bytes.js';
import { page } from './log-in-page.js';
import { digest, verifyEcdsa, verifyRsa } from '../runtime/primitives.js';
import { Problem } from '../runtime/problem.js';
import { cookiesOf, isLocal, same } from './session.js';
/**
 * @import * as auth from './auth.js'
 * @import { Context, Env } from '../index.js'
 * @typedef {{ kty: string, crv?: string, alg?: string, use?: string, kid?: string, n?: string, e?: string, x?: string, y?: string }} Key
 * @typedef {{ customer: string, nonce: string, endsMs: number }} Checked
 */

/** The maximum age of a token. */
const AGE_SECONDS_MAX = 600;
/** The clock skew that is allowed for the issuer. */
const AHEAD_SECONDS_MAX = 60;
/** How many expired nonces each login removes. */
const EXPIRED_PER_LOGIN = 4;
const USED = 'raftlet-nonces/';
/**
 * The names of the verifier cookie. The `__Host-` prefix restricts the first to this host; the second is for
 * `http://localhost`.
 */
const VERIFIERS = ['__Host-login', 'login'];

const refused = (/** @type {string} */ why) => new Problem(401, why);
/** Zero-padded, so that expired nonces sort first. */
const timeOf = (/** @type {number} */ ms) => String(ms).padStart(16, '0');
const toBase64 = (/** @type {Uint8Array} */ bytes) => btoa(String.fromCharCode(...bytes)).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');

function bytesOf(base64 = '') {
  if (!/^[\w-]*$/.test(base64) || base64.length % 4 === 1) throw refused('the ID token is malformed');
  return Uint8Array.from(atob(base64.replaceAll('-', '+').replaceAll('_', '/')), (character) => character.charCodeAt(0));
}

/** @type {(base64?: string) => Record<string, any>} */
function jsonOf(base64) {
  try {
    const value = JSON.parse(new TextDecoder('utf-8', { fatal: true }).decode(bytesOf(base64)));
    if (value && typeof value === 'object') return value;
  } catch {}
  throw refused('the ID token is malformed');
}

/**
 * Returns a required setting. `what` describes it in the error message.
 * @type {(context: Context, name: string, what: string) => string}
 */
function setting(context, name, what) {
  const text = context.setting(name);
  if (!text) throw new Error(`the setting ${name} is missing; set it to ${what}`);
  return text;
}

/** @type {(context: Context, issuer: string) => string} */
const clientOf = (context, issuer) => setting(context, `${issuer}_CLIENT`, 'the client ID from the issuer');
/** @type {(context: Context, issuer: string) => Record<string, string>} */
const aboutOf = (context, issuer) => JSON.parse(setting(context, issuer, "the document at the issuer's /.well-known/openid-configuration"));

/** @type {typeof auth.oidcLoginPage} */
export function oidcLoginPage({ context }, issuer, scope = '') {
  const { authorization_endpoint, token_endpoint } = aboutOf(context, issuer);
  const own = { authorization_endpoint, token_endpoint, client_id: clientOf(context, issuer), scope: `openid ${scope}`.trim() };
  return new Response(page(own), { headers: { 'content-type': 'text/html; charset=utf-8' } });
}

/** @type {(key: Key, message: Uint8Array, signature: Uint8Array) => boolean} */
function hasSigned({ kty, n, e, x, y }, message, signature) {
  if (kty === 'RSA') return verifyRsa('sha256', undefined, bytesOf(n), bytesOf(e), message, signature) === 'valid';
  return verifyEcdsa('p256', 'sha256', concat(Uint8Array.of(4), bytesOf(x), bytesOf(y)), message, signature) === 'valid';
}

/** Returns the signature algorithm for a key's type. */
const algorithmOf = (/** @type {Key} */ { kty, crv }) => (kty === 'RSA' ? 'RS256' : kty === 'EC' && crv === 'P-256' ? 'ES256' : undefined);

/**
 * Returns the token's claims if one of the keys in the issuer's JSON Web Key Set has signed it.
 * @type {(keys: { keys: Key[] }, token: string) => Record<string, any>}
 */
function signed({ keys }, token) {
  const [header, payload, signature, ...more] = token.split('.');
  if (signature === undefined || more.length) throw refused('the ID token is malformed');
  const { alg, kid, crit } = jsonOf(header);
  // Prevents algorithm confusion: the key's type decides the algorithm, and HMAC is never accepted.
  if (!['RS256', 'ES256'].includes(alg) || crit !== undefined) {
    throw refused("the token's signature algorithm is not supported: use RS256 or ES256");
  }
  const isFor = (/** @type {Key} */ key) => algorithmOf(key) === alg && (key.alg ?? alg) === alg && (key.use ?? 'sig') === 'sig' && (kid === undefined || key.kid === kid);
  const fitting = keys.filter(isFor);
  if (!fitting.length) throw refused("the token is signed with an unknown key: the issuer may have rotated its keys");
  const [message, shown] = [utf8(`${header}.${payload}`), bytesOf(signature)];
  if (!fitting.some((key) => hasSigned(key, message, shown))) throw refused('the token has no valid signature');
  return jsonOf(payload);
}

/**
 * Whether the claims have the types of OpenID Connect Core, section 2. `null` counts as absent.
 * @type {(claims: Record<string, any>) => boolean}
 */
function hasClaimTypes({ iss, sub, aud, azp, nonce, iat, exp, nbf }) {
  const strings = [iss, sub ?? '', azp ?? '', nonce ?? '', ...(Array.isArray(aud) ? aud : [aud])];
  return strings.every((claim) => typeof claim === 'string') && [iat, exp, nbf ?? iat].every(Number.isFinite);
}

/** @type {(client: string, claims: { aud?: string | string[], azp?: string }) => boolean} */
function isFor(client, { aud, azp }) {
  // With several audiences, `azp` must name the client.
  const isMeant = Array.isArray(aud) ? aud.includes(client) && (aud.length === 1 || typeof azp === 'string') : aud === client;
  return isMeant && (azp ?? client) === client;
}

/**
 * Returns the browser's verifiers. The unprefixed cookie is accepted only on localhost, because another host of the
 * same site could set it.
 * @type {(request: Request) => string[]}
 */
function verifiers(request) {
  const names = isLocal(request) ? VERIFIERS : VERIFIERS.slice(0, 1);
  return cookiesOf(request).filter(([name]) => names.includes(name)).map(([, verifier]) => verifier);
}

/** @type {(request: Request) => Promise<string>} */
async function sentToken(request) {
  const isForm = /^application\/x-www-form-urlencoded/i.test(request.headers.get('content-type') ?? '');
  const sent = await (isForm ? request.formData().then(Object.fromEntries) : request.json()).catch(() => undefined);
  if (typeof sent?.id_token !== 'string') throw new Problem(400, 'an id_token is missing');
  return sent.id_token;
}

/**
 * Proves to the handler that the hook verified the token. It is bound to the path, and so to one issuer.
 * @type {(request: Request, env: Env, checked: Checked) => string}
 */
const proofOf = (request, { context }, { customer, nonce, endsMs }) =>
  hex(context.secret(`id-token/${nonce}/${endsMs}${new URL(request.url).pathname} ${customer}`));

/** @type {typeof auth.checkIdToken} */
export const checkIdToken = (issuer, fields = []) => async (request, env) => {
  const { context } = env;
  const keys = JSON.parse(setting(context, `${issuer}_KEYS`, "the document at the issuer's jwks_uri"));
  const claims = signed(keys, await sentToken(request));
  if (!hasClaimTypes(claims)) throw refused('the ID token is malformed');
  const { iss, sub, iat, exp } = claims;
  const nbf = claims.nbf ?? iat;
  if (!sub) throw refused('the token has no subject (sub)');
  if (iss !== aboutOf(context, issuer).issuer) throw refused("the token is from another issuer");
  if (!isFor(clientOf(context, issuer), claims)) throw refused('the token is for another client (aud)');
  if (Math.max(iat, nbf) > context.timeMs / 1_000 + AHEAD_SECONDS_MAX) throw refused("the token isn't valid yet");
  const endsMs = Math.floor(Math.min(exp, iat + AGE_SECONDS_MAX) * 1_000);
  if (endsMs <= context.timeMs) throw refused('the token has expired; log in again');
  const nonce = verifiers(request).map((verifier) => toBase64(digest('sha256', utf8(verifier)))).find((nonce) => nonce === claims.nonce);
  if (!nonce) throw refused("the token was not requested by this browser; log in again");
  const customer = JSON.stringify(Object.fromEntries(['sub', ...fields].map((field) => [field, claims[field]])));
  const checked = { customer, nonce, endsMs };
  return Response.json({ ...checked, proof: proofOf(request, env, checked) });
};

/** @type {typeof auth.idToken} */
export async function idToken(request, env) {
  const { proof, ...checked } = (await request.json().catch(() => undefined)) ?? {};
  if (!same(proofOf(request, env, checked), String(proof))) {
    throw refused('the token was not verified: this route needs the before hook checkIdToken');
  }
  const { store, context } = env;
  const key = `${USED}${timeOf(checked.endsMs)}/${checked.nonce}`;
  if (checked.endsMs <= context.timeMs || store.get(key)) throw refused('the token was used already; log in again');
  const over = store.list({ prefix: USED, end: USED + timeOf(context.timeMs + 1), limit: EXPIRED_PER_LOGIN });
  for (const old of over.keys()) store.delete(old);
  store.put(key, true);
  return JSON.parse(checked.customer);
}
