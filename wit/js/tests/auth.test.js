// Logins with a password, as in wit/src/web/password.rs. Hashes and webhooks are in vectors.test.js.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { checkPassword, hashPassword, loggedIn } from '../auth/auth.js';
import * as sample from './sample/index.js';
import { TestHost } from '../testing/test.js';

const MINUTE = 60_000;
const find = (name, { store }) => store.get(`customers/${name.toLowerCase().replace('@example.com', '')}`)?.password;
const before = { '/signup': hashPassword, '/login': checkPassword(find) };
const machine = {
  async fetch(request, env) {
    const { pathname } = new URL(request.url);
    if (pathname === '/all') return Response.json([...env.store.list()]);
    if (pathname !== '/signup') return new Response(await loggedIn(request, env, find));
    const customer = await request.json();
    env.store.put(`customers/${customer.name}`, customer);
    return new Response('', { status: 201 });
  },
};

const post = (host, path, body) => host.fetch(path, { method: 'POST', body: JSON.stringify(body) });
const logIn = async (host, name, password) => (await post(host, '/login', { name, password })).status;

async function withAnn() {
  const host = new TestHost(machine, {}, before);
  assert.equal((await post(host, '/signup', { name: 'ann', password: 'correct horse' })).status, 201);
  return host;
}

test('only the right password logs in', async () => {
  const host = await withAnn();
  const stored = await (await host.fetch('/all')).text();
  assert.ok(stored.includes('$argon2id$') && !stored.includes('horse'), stored);
  assert.equal(await logIn(host, 'ann', 'correct horse'), 200);
  assert.equal(await logIn(host, 'ann', 'correct horse '), 401);
  assert.equal(await logIn(host, 'bob', 'correct horse'), 401);
  const form = await host.fetch('/login', { method: 'POST', body: new URLSearchParams({ name: 'ann', password: 'correct horse' }) });
  assert.equal(await form.text(), 'ann');
});

test('wrong passwords are counted', async () => {
  const host = await withAnn();
  for (const name of ['ann', 'nobody']) {
    for (let n = 0; n < 10; n++) assert.equal(await logIn(host, name, 'wrong horse'), 401);
    assert.equal(await logIn(host, name, 'correct horse'), 429);
  }
  await host.advance(15 * MINUTE);
  assert.equal(await logIn(host, 'ann', 'wrong horse'), 401);
  assert.equal(await logIn(host, 'ann', 'correct horse'), 200);
  assert.equal((await (await host.fetch('/all')).json()).length, 3, 'old counts are forgotten');
});

test('a failed login counts whatever the application does with the error', async () => {
  const withOwnWrite = (handle) => (request, env) => {
    env.store.put('own', 1);
    return loggedIn(request, env, find).then((name) => new Response(name), handle);
  };
  const handlers = {
    replaces: withOwnWrite(() => new Response('no', { status: 403 })),
    throws: withOwnWrite(() => Promise.reject(new Error('another error'))),
    redirects: (request, env) => env.store.savepoint(() => loggedIn(request, env, find)).then((name) => new Response(name), () => new Response(null, { status: 303 })),
  };
  for (const [how, handle] of Object.entries(handlers)) {
    const fetch = (request, env) => (request.url.endsWith('/login') ? handle : machine.fetch)(request, env);
    const host = new TestHost({ fetch }, {}, before);
    await post(host, '/signup', { name: 'ann', password: 'correct horse' });
    for (let n = 0; n < 10; n++) assert.ok(![200, 429].includes(await logIn(host, 'ann', 'wrong horse')), how);
    assert.equal(await logIn(host, 'ann', 'correct horse'), 429, how);
    assert.ok(!(await (await host.fetch('/all')).text()).includes('"own"'), `${how}: other writes are rolled back`);
  }
});

test('what is no password is refused', async () => {
  const host = await withAnn();
  for (const [path, body] of [
    ['/signup', { name: 'bob' }],
    ['/signup', { name: 'bob', password: 12345678 }],
    ['/signup', { name: 'bob', password: '1234567' }],
    ['/signup', { name: 'bob', password: 'x'.repeat(1001) }],
    ['/login', { password: 'correct horse' }],
    ['/login', null],
    ['/login', { name: '\ud800', password: 'correct horse' }],
    ['/login', { name: 'x'.repeat(1001), password: 'correct horse' }],
    ['/open', null],
  ]) {
    assert.equal((await post(host, path, body)).status, 400, JSON.stringify(body));
  }
  for (const proof of [undefined, '', '0'.repeat(64)]) assert.equal((await post(host, '/open', { name: 'ann', proof })).status, 401);
});

test('the lockout counts the account and does not reveal it', async () => {
  const host = await withAnn();
  for (const spellings of [['ann', 'ann@example.com', 'ANN'], ['bob', 'Bob', ' BOB']]) {
    for (let n = 0; n < 10; n++) assert.equal(await logIn(host, spellings[n % 3], 'wrong horse'), 401);
    for (const name of spellings) assert.equal(await logIn(host, name, 'correct horse'), 429, name);
  }
  assert.equal(await logIn(host, '😀'.repeat(1000), 'wrong horse'), 401, 'the longest name fits into a key');
});

// As release 0.3.0 made them with the secret "pepper", from the composed and from the decomposed form.
const PASSWORD = 'Grüße aus Köln';
const SCRYPT = ['3b0371deab60848293fc5510bb6641a21f4eda8fd8b4c00b733351d66faddb94', '9525ae8c3f082dc33aa8833e287addcc3a8ad4a706f1b9c00548feea28f94d5b'].map(
  (output) => `$scrypt$8$30313233343536373839616263646566$${output}`,
);

async function withHash(module, password, settings = { PASSWORD_SECRET: 'pepper' }) {
  const host = new TestHost(module, settings);
  assert.equal((await post(host, '/import', { name: 'ann', password })).status, 201);
  return host;
}

/** The sample module responds with the hash that is stored afterwards. */
const storedAfter = async (host, password) => (await post(host, '/login', { name: 'ann', password })).text();

test('scrypt hashes stay valid, and stay in place', async () => {
  for (const hash of SCRYPT) {
    const host = await withHash({ ...sample, before: { '/login': checkPassword((name, { store }) => store.get(`hashes/${name}`)) } }, hash);
    for (const form of ['NFC', 'NFD']) assert.equal(await storedAfter(host, PASSWORD.normalize(form)), hash);
    assert.equal(await logIn(host, 'ann', 'Gruße aus Köln'), 401);
  }
});

test('with the option rehash, a login replaces a scrypt hash', async (t) => {
  const host = await withHash(sample, SCRYPT[1]);
  assert.equal(await logIn(host, 'ann', 'wrong horse'), 401);
  const logged = (body) => host.fetch('/login', { method: 'POST', headers: { 'raftlet-before': 'mark' }, body: JSON.stringify(body) });
  const checked = await (await host.fetch('/login', { method: 'POST', headers: { 'raftlet-before': '' }, body: JSON.stringify({ name: 'ann', password: PASSWORD }) })).json();
  assert.equal(await (await logged({ ...checked, newHash: SCRYPT[0] })).text(), SCRYPT[1], 'only a proven hash is stored');
  for (const _ of ['first', 'concurrent']) assert.equal(await (await logged(checked)).text(), checked.newHash);
  assert.match(checked.newHash, /^\$argon2id\$/);
  assert.equal(await logIn(await withHash(sample, checked.newHash, {}), 'ann', PASSWORD), 200, 'it needs no secret');
  t.mock.method(console, 'error', () => {});
  assert.match(await storedAfter(await withHash(sample, SCRYPT[0], {}), PASSWORD), /PASSWORD_SECRET/);
});

test('a module that is built for feature level 3 makes scrypt hashes', async (t) => {
  globalThis.RAFTLET_FEATURE_LEVEL = 3;
  t.after(() => delete globalThis.RAFTLET_FEATURE_LEVEL);
  const host = await withHash(sample, SCRYPT[0]);
  assert.equal(await storedAfter(host, PASSWORD), SCRYPT[0]);
  const hash = await (await post(host, '/signup', { name: 'ann', password: PASSWORD.normalize('NFD') })).text();
  assert.match(hash, /^\$scrypt\$8\$/);
  assert.equal(await storedAfter(host, PASSWORD.normalize('NFD')), hash);
});
