// Runs the manual's example services. `src/behavior.rs` does the same for their Rust versions.
import assert from 'node:assert/strict';
import { createHmac } from 'node:crypto';
import test from 'node:test';
import { sign } from 'hono/jwt';
import { TestHost } from 'raftlet/test';

/** @type {(example: string) => Promise<import('raftlet/test').Module>} */
const load = (example) => import(`../generated/services/${example}.js`);
/** @type {(example: string, settings?: Record<string, string>) => Promise<TestHost>} */
const hostOf = async (example, settings) => new TestHost(await load(example), settings);
const status = async (/** @type {Promise<Response>} */ response) => (await response).status;
const text = async (/** @type {Promise<Response>} */ response) => (await response).text();
const json = async (/** @type {Promise<Response>} */ response) => (await response).json();

/** @type {(host: TestHost, lines: string[]) => Promise<number[]>} */
async function statuses(host, lines) {
  const found = [];
  for (const line of lines) found.push(await status(host.call(line)));
  return found;
}

test('routes read and write notes', async () => {
  const host = await hostOf('handlers/define-routes');
  assert.equal(await status(host.call('GET /notes/a')), 404);
  assert.equal(await status(host.fetch('/notes/a', { method: 'PUT', body: 'milk' })), 204);
  assert.equal(await text(host.call('GET /notes/a')), 'milk');
  assert.deepEqual(await json(host.call('POST /exists', ['a', 'b'])), [true, false]);
});

test('an error rolls back', async () => {
  const host = await hostOf('handlers/error-handling');
  assert.equal(await status(host.call('POST /vouchers/a', 'many')), 400);
  assert.equal(await text(host.call('POST /vouchers/a', 5)), 'redeemed 5');
  assert.equal(await status(host.call('POST /vouchers/a', 5)), 409);
});

test('middleware rejects writes and adds a header', async () => {
  const host = await hostOf('handlers/middleware', { READ_ONLY: 'yes' });
  assert.equal(await status(host.call('POST /ping')), 403);
  assert.equal((await host.call('GET /ping')).headers.get('x-content-type-options'), 'nosniff');
  assert.equal(await text((await hostOf('handlers/middleware')).call('POST /ping')), 'pong');
});

test('records are indexed, paginated and imported', async () => {
  /** @type {(id: string, customer: string, seat: number) => object} */
  const order = (id, customer, seat) => ({ id, customer, seat });
  const [a, b, c] = [order('a', 'ann', 1), order('b', 'bob', 2), order('c', 'ann', 30)];
  const host = await hostOf('records/store-and-load-data');
  assert.equal(await status(host.call('POST /orders', a)), 201);
  assert.equal(await status(host.call('POST /orders', order('x', 'eve', 1))), 409);
  const groups = [[b, c], [order('d', 'eve', 4), order('e', 'eve', 2)]];
  assert.deepEqual(await json(host.call('POST /import', groups)), [true, false]);
  assert.equal(await status(host.call('GET /orders/d')), 404);
  assert.deepEqual(await json(host.call('GET /report')), [3, 2, c, [a, b]]);
  const { items, next } = await json(host.call('GET /customers/ann/orders?limit=1'));
  assert.deepEqual(items, [a]);
  assert.deepEqual(await json(host.call('DELETE /orders/a')), a);
  assert.deepEqual(await json(host.call(`GET /customers/ann/orders?after=${next}`)), { items: [c], next: null });
});

test('a stale ETag is rejected', async () => {
  const host = await hostOf('records/conditional-requests');
  const etag = (await host.call('PUT /document', 'one')).headers.get('etag') ?? '';
  const put = () => status(host.fetch('/document', { method: 'PUT', headers: { 'if-match': etag }, body: 'two' }));
  assert.deepEqual([await put(), await put()], [200, 412]);
});

test('only an unconfirmed seat expires', async () => {
  const host = await hostOf('scheduled-requests/schedule-and-cancel-a-request');
  const lines = ['POST /seats/1', 'POST /seats/2', 'PUT /seats/1', 'POST /seats/2/expire'];
  assert.deepEqual(await statuses(host, lines), [200, 200, 200, 403]);
  await host.advance(120_000);
  assert.deepEqual(await statuses(host, ['POST /seats/1', 'PUT /seats/2', 'POST /seats/2']), [409, 409, 200]);
});

test('a read triggers a write', async () => {
  const host = await hostOf('scheduled-requests/trigger-a-write-from-a-read');
  assert.equal(await text(host.call('GET /page')), 'never');
  assert.equal(await json(host.call('GET /page')), host.timeMs);
});

test('a feed continues at its cursor', async () => {
  const host = await hostOf('subscriptions/feeds');
  await host.call('POST /events', 1);
  const cursor = (await host.call('GET /events')).headers.get('raftlet-follow');
  assert.equal((await host.call(`GET /events?${cursor}`)).headers.get('raftlet-follow'), cursor);
  await host.call('POST /events', 2);
  assert.deepEqual(await json(host.call(`GET /events?${cursor}`)), [{ id: '0000000000000001', text: '2' }]);
});

test('a sale announces its end', async () => {
  const host = await hostOf('subscriptions/control-when-subscribers-are-updated');
  await host.call('POST /sale');
  const open = await host.call('GET /sale');
  assert.deepEqual([await open.json(), open.headers.get('raftlet-changes-at')], [true, String(host.timeMs + 60_000)]);
  await host.advance(60_000);
  assert.equal(await json(host.call('GET /sale')), false);
});

test('a blocking request ends with the result', async () => {
  const host = await hostOf('subscriptions/blocking-requests');
  assert.deepEqual(await statuses(host, ['POST /jobs/7/wait', 'GET /jobs/7/wait?waiting']), [204, 204]);
  await host.fetch('/jobs/7', { method: 'PUT', body: 'done' });
  const done = await host.call('GET /jobs/7/wait?waiting');
  assert.deepEqual([await done.text(), done.headers.get('raftlet-follow')], ['done', '']);
});

test('gRPC methods take and return messages', async () => {
  const host = await hostOf('grpc-websocket/grpc');
  /** @type {(method: string, message: number[]) => Promise<Response>} */
  const call = (method, message) =>
    host.fetch(`/counter.Counter/${method}`, { method: 'POST', body: new Uint8Array(message) });
  await call('Add', [0x08, 100]);
  const sum = await call('Add', [0x10, 7, 0x08, 0xc8, 0x01]); // an unknown field, and 200
  assert.deepEqual([...new Uint8Array(await sum.arrayBuffer())], [0x08, 0xac, 0x02]);
  const overflow = await call('Add', [0x08, ...Array(9).fill(0xff), 0x01]);
  assert.equal(overflow.headers.get('grpc-status'), '11');
  assert.equal((await call('Watch', [])).headers.get('raftlet-follow'), 'after=300');
});

test('a hook redacts the body', async () => {
  const host = await hostOf('hooks/replace-the-body');
  assert.equal(await text(host.call('PUT /card', 4242424242421234)), 'saved the card ending in 1234');
  assert.equal(await status(host.call('PUT /card', 12)), 400);
});

test('a hook and middleware accept only valid JWTs', async () => {
  const hook = await hostOf('hooks/replace-headers-verify-a-jwt', { JWT_SECRET: 'key' });
  const middleware = await hostOf('cryptography/hashes-hmac-and-signatures', { JWT_SECRET: 'key' });
  /** @type {(host: TestHost, key: string, claims?: object) => Promise<Response>} */
  const me = async (host, key, claims) => {
    const token = await sign({ sub: 'ann', aud: 'shop', exp: host.timeMs / 1_000 + 60, ...claims }, key, 'HS256');
    return host.fetch('/api/me', { headers: { authorization: `Bearer ${token}` } });
  };
  assert.equal(await text(me(hook, 'key')), 'ann');
  assert.equal((await json(me(middleware, 'key'))).sub, 'ann');
  for (const host of [hook, middleware]) {
    assert.deepEqual([await status(me(host, 'other')), await status(me(host, 'key', { exp: 1 }))], [401, 401]);
  }
  assert.equal(await status(me(hook, 'key', { aud: 'other' })), 401);
});

test('only staff can refund', async () => {
  const host = await hostOf('authentication/api-tokens-and-groups');
  assert.equal(await status(host.call('POST /refunds')), 401);
  host.caller = 'eve';
  assert.equal(await status(host.call('POST /refunds')), 403);
  const refund = host.fetch('/refunds', { method: 'POST', headers: { 'raftlet-groups': 'staff' } });
  assert.equal(await text(refund), 'refunded by eve');
});

test('sessions end with logout and with the account', async () => {
  const host = await hostOf('authentication/passwords-and-sessions');
  const [ann, browser] = [{ name: 'ann', password: 'correct horse' }, host.browser('ann')];
  assert.equal(await status(host.call('POST /signup', ann)), 201);
  await browser.call('POST /login', ann);
  assert.equal(await text(browser.call('GET /me')), 'ann');
  await browser.call('POST /logout');
  assert.equal(await status(browser.call('GET /me')), 401);
  const headers = { authorization: `Bearer ${(await json(host.call('POST /token', ann))).access_token}` };
  const me = (/** @type {string} */ method) => status(host.fetch('/me', { method, headers }));
  assert.deepEqual([await me('GET'), await me('DELETE'), await me('GET')], [200, 200, 401]);
});

test('the sixth reset is rate limited', async () => {
  const host = await hostOf('authentication/rate-limiting');
  assert.deepEqual(await statuses(host, Array(6).fill('POST /resets/ann')), [202, 202, 202, 202, 202, 429]);
});

test('a webhook is verified and deduplicated', async () => {
  const host = await hostOf('authentication/webhooks', { STRIPE_SECRET: 'whsec_key' });
  const time = host.timeMs / 1_000;
  const tag = createHmac('sha256', 'whsec_key').update(`${time}.{"id":"a"}`).digest('hex');
  const headers = { 'stripe-signature': `t=${time},v1=${tag}` };
  const post = (/** @type {string} */ id) => host.fetch('/stripe', { method: 'POST', headers, body: `{"id":"${id}"}` });
  assert.deepEqual([await text(post('a')), await text(post('a')), await status(post('b'))], ['new', 'duplicate', 401]);
});

test('invitations are random and signed', async () => {
  const host = await hostOf('cryptography/random-numbers-and-signing-keys');
  const first = await text(host.call('POST /invitations'));
  assert.notEqual(await text(host.call('POST /invitations')), first);
  assert.equal(await json(host.call(`GET ${first}`)), true);
  assert.equal(await json(host.call(`GET ${first.replace('invitations/', 'invitations/0')}`)), false);
});

test('a setting reaches handlers', async () => {
  const host = await hostOf('configuration/settings', { CURRENCY: 'USD' });
  assert.equal(await text(host.call('GET /currency')), 'USD');
});

test('an exception is a 500 and is logged', async (t) => {
  const logged = t.mock.method(console, 'error', () => {});
  const host = await hostOf('debugging/write-log-messages');
  assert.deepEqual(await statuses(host, ['POST /share/4', 'POST /share/0']), [200, 500]);
  assert.match(logged.mock.calls[0].arguments[0], /Division by zero/);
});

test('a migration rewrites all records', async () => {
  const count = 1_001; // more than one step
  /** @type {import('raftlet').Machine} */
  const raw = {
    fetch({ method }, { store }) {
      for (let name = 0; method === 'POST' && name < count; name++) store.put(`products/${name}`, { name, euros: 3 });
      return Response.json([...store.list().values()].map(({ cents }) => cents));
    },
  };
  const host = new TestHost(raw);
  await host.call('POST /');
  await host.upgrade(await load('deployment/migrate-the-schema'));
  await host.upgrade({ default: raw, schema: 2 });
  assert.deepEqual(await json(host.call('GET /')), Array(count).fill(300));
});

test('a down migration restores the old format', async () => {
  const [v1, v2] = [await load('deployment/roll-back-a-schema-change'), await load('deployment/migrate-the-schema')];
  const host = new TestHost(v1);
  await host.call('POST /products', { name: 'tea', euros: 3 });
  await host.upgrade(v2);
  await host.call('POST /products', { name: 'jam', cents: 250 });
  await host.upgrade(v1);
  await host.upgrade({ default: { fetch: (_request, { store }) => Response.json([...store.list().values()]) } });
  assert.deepEqual(await json(host.call('GET /')), [{ name: 'jam', euros: 2 }, { name: 'tea', euros: 3 }]);
});
