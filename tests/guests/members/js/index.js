// Every way to log in, for the whole-system tests. `../src/lib.rs` is the same service in Rust.
import { hmac } from '@noble/hashes/hmac.js';
import { sha256 } from '@noble/hashes/sha2.js';
import { Hono } from 'hono';
import { allMethods, forward } from 'raftlet';
import { checkIdToken, checkPassword, DAY, hashPassword, idToken, loggedIn, logInPage, Sessions } from 'raftlet/customers';
/** @import { Context, Env, Machine } from 'raftlet' */

const key = (/** @type {string} */ name) => `members/${name}`;
/** @type {import('raftlet/customers').FindHash} */
const find = (name, { store }) => store.get(key(name))?.password;
const sessions = (/** @type {import('hono').Context<{ Bindings: Env }>} */ c) => new Sessions(c.req.raw, c.env);

/**
 * Returns the subject of a JWT that is signed with HS256 and hasn't expired. It needs no `crypto.subtle`, so the module also runs on 0.3.0.
 * @type {(context: Context, token: string) => string | undefined}
 */
function verify(context, token) {
  const [header, claims, signature] = token.replaceAll('-', '+').replaceAll('_', '/').split('.');
  const bytes = (text = '') => new TextEncoder().encode(text);
  const expected = hmac(sha256, bytes(context.setting('JWT_SECRET')), bytes(token.slice(0, `${header}.${claims}`.length)));
  if (btoa(String.fromCharCode(...expected)) !== `${signature}=`) return undefined;
  const { sub, exp } = JSON.parse(atob(claims));
  return exp > context.timeMs / 1_000 ? sub : undefined;
}

/** @type {Machine['fetch']} */
function authenticate(request, { context }) {
  const user = verify(context, request.headers.get('authorization')?.replace('Bearer ', '') ?? '');
  return user ? forward(request, { authorization: null, 'x-user': user }) : new Response('invalid token', { status: 401 });
}

export const headers = ['authorization', 'cookie', 'origin'];
export const before = {
  '/signup': hashPassword,
  '/login': checkPassword(find),
  '/token': checkPassword(find),
  '/audited': checkPassword(find),
  '/login/op': checkIdToken('OP'),
  '/api/{*rest}': allMethods(authenticate),
};

/** @type {Hono<{ Bindings: Env }>} */
const app = new Hono();

app.post('/signup', async (c) => {
  const member = await c.req.json();
  if (c.env.store.get(key(member.name))) return c.text('the name is taken', 409);
  c.env.store.put(key(member.name), member);
  return c.body(null, 201);
});
app.post('/login', async (c) => c.text('welcome', 200, { 'set-cookie': sessions(c).begin(await loggedIn(c.req.raw, c.env, find), DAY) }));
app.post('/token', async (c) => c.json({ access_token: sessions(c).beginBearer(await loggedIn(c.req.raw, c.env, find), DAY), token_type: 'Bearer' }));
app.post('/audited', (c) =>
  loggedIn(c.req.raw, c.env, find).then(
    () => c.body(null, 200),
    (error) => {
      c.env.store.put(`audit/${c.env.context.id}`, c.req.url);
      return error.status === 429 ? c.body(null, 429) : c.body(null, 303, { [c.req.query('header') ?? 'x-failed']: c.req.query('value') ?? '1' });
    },
  ),
);
app.get('/login/op', (c) => logInPage(c.env, 'OP'));
app.post('/login/op', async (c) => {
  const { sub } = await idToken(c.req.raw, c.env);
  c.env.store.put(key(sub), { name: sub });
  return c.body(null, 303, { location: '../me', 'set-cookie': sessions(c).begin(sub, DAY, { account: key(sub) }) });
});
app.post('/logout', (c) => c.text('bye', 200, { 'set-cookie': sessions(c).end() }));
app.on(['GET', 'POST'], '/me', (c) => c.text(sessions(c).require()));
app.delete('/me', (c) => c.json(c.env.store.delete(key(sessions(c).require()))));
app.on(['GET', 'POST'], '/api/echo/:id', async (c) => {
  const [user, authorization, type] = ['x-user', 'authorization', 'content-type'].map((name) => c.req.header(name) ?? null);
  return c.json({ user, authorization, type, body: await c.req.text() });
});
app.get('/counter-floor', (c) => c.json(c.env.store.get('counter-floor') ?? 0));

/** @param {{ store: import('raftlet').Store, counterFloor: number }} env */
export function afterRestore({ store, counterFloor }) {
  store.put('counter-floor', counterFloor);
}

export default app;
