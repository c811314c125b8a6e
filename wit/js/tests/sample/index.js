// Uses all of the host's cryptography: through Hono's middleware, through `crypto.subtle`, and through passwords and webhooks.
// `checks/` adds routes that compare the runtime with Node.js.
import { Hono } from 'hono';
import { basicAuth } from 'hono/basic-auth';
import { bearerAuth } from 'hono/bearer-auth';
import { jwt, sign, verify } from 'hono/jwt';
import { verifyWebhook, checkPassword, hashPassword, loggedIn } from '../../auth/auth.js';
import { checks } from './checks/routes.js';
/**
 * @import { FindHash } from '../../auth/auth.js'
 * @import { Env } from '../../index.js'
 */

const SECRET = 'a shared secret';
const encode = (/** @type {string} */ text) => new TextEncoder().encode(text);
const hex = (/** @type {ArrayBuffer} */ bytes) => Array.from(new Uint8Array(bytes), (byte) => byte.toString(16).padStart(2, '0')).join('');
// These begin while the module is built, when there is no host.
const earlyKey = crypto.subtle.importKey('raw', encode('Jefe'), { name: 'HMAC', hash: 'SHA-256' }, false, ['sign']);
const earlyDigest = crypto.subtle.digest('SHA-1', encode('_abc').subarray(1));

/** @type {FindHash} */
const find = (name, { store }) => store.get(`hashes/${name.toLowerCase()}`);
/** @type {(name: string, hash: string, env: Env) => void} */
const save = (name, hash, { store }) => store.put(`hashes/${name.toLowerCase()}`, hash);

export const before = { '/signup': hashPassword, '/login': checkPassword(find, { rehash: true }) };
export const queries = ['/checks/probe'];
export const headers = ['accept-encoding', 'authorization', 'cookie', 'origin', 'stripe-signature', 'webhook-id', 'webhook-timestamp', 'webhook-signature'];

/** @type {Hono<{ Bindings: Env }>} */
const app = new Hono();
app.all('/jwt', jwt({ secret: SECRET, alg: 'HS256' }), (c) => c.json(c.get('jwtPayload')));
app.all('/bearer', bearerAuth({ token: 'right' }), (c) => c.text('welcome'));
app.all('/basic', basicAuth({ username: 'ann', password: 'right' }), (c) => c.text('welcome'));
app.get('/token', async (c) => c.text(await sign({ sub: 'bob' }, SECRET, 'HS256')));
app.post('/verify', async (c) => {
  const { alg, jwk, token } = await c.req.json();
  return verify(token, jwk, alg).then((claims) => c.json(claims), (error) => c.text(error.name, 401));
});
app.get('/early', async (c) => c.json([await crypto.subtle.sign('HMAC', await earlyKey, encode('sample')), await earlyDigest].map(hex)));
app.get('/unsupported', (c) => crypto.subtle.digest('MD5', encode('')).then(() => c.text('supported'), (error) => c.text(error.name)));
app.post('/hook', async (c) => c.json(Object.keys(await verifyWebhook(c.req.raw, c.env, 'HOOK_SECRET'))));
app.on('POST', ['/signup', '/import'], async (c) => {
  const { name, password } = await c.req.json();
  save(name, password, c.env);
  return c.text(password, 201);
});
app.post('/login', async (c) => c.text(find(await loggedIn(c.req.raw, c.env, find, save), c.env) ?? ''));
app.route('/checks', checks);
export default app;
