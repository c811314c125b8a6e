// Sessions as browsers have them. The same as in wit/src/web/session.rs.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { HOUR, Sessions } from '../auth/auth.js';
import { TestHost } from '../testing/test.js';

const machine = {
  fetch(request, env) {
    const sessions = new Sessions(request, env);
    const { pathname } = new URL(request.url);
    const [, page, name] = pathname.split('/');
    if (page === 'in') return new Response('welcome', { headers: { 'set-cookie': sessions.begin(decodeURIComponent(name), HOUR) } });
    if (page === 'out') return new Response('bye', { headers: { 'set-cookie': sessions.end() } });
    if (page === 'everywhere') sessions.endAll(sessions.require());
    if (page === 'kept') return Response.json([...env.store.list().keys()].length);
    return new Response(sessions.require());
  },
};

/** Keeps cookies by their names, as far as these tests need it. */
class Browser {
  cookies = new Map([['theme', 'dark']]);

  async ask(host, method, path, headers = {}) {
    const cookie = [...this.cookies].map((pair) => pair.join('=')).join('; ');
    const reply = await host.fetch(path, { method, headers: { ...headers, cookie } });
    for (const set of reply.headers.getSetCookie()) {
      const [, name, value, attributes] = /^([^=]*)=([^;]*); (.*)$/.exec(set);
      if (attributes.startsWith('Max-Age=0;')) this.cookies.delete(name);
      else this.cookies.set(name, value);
      this.attributes = attributes;
    }
    return reply;
  }

  async name(host, method = 'GET') {
    const reply = await this.ask(host, method, '/mine');
    assert.ok([200, 401].includes(reply.status));
    return reply.ok ? reply.text() : undefined;
  }
}

async function loggedIn(host, name) {
  const browser = new Browser();
  assert.equal((await browser.ask(host, 'POST', `/in/${name}`)).status, 200);
  return browser;
}

const copyOf = ({ cookies }) => Object.assign(new Browser(), { cookies: new Map(cookies) });

test("a session is one customer's until it ends", async () => {
  const host = new TestHost(machine);
  assert.equal(await new Browser().name(host), undefined);
  const [ann, bob] = [await loggedIn(host, 'ann'), await loggedIn(host, 'bob')];
  assert.deepEqual([await ann.name(host), await bob.name(host)], ['ann', 'bob']);
  const copy = copyOf(ann);
  await ann.ask(host, 'POST', '/out');
  assert.ok(!ann.cookies.has('__Host-session'));
  assert.deepEqual([await copy.name(host), await bob.name(host)], [undefined, 'bob']);
  const before = copyOf(bob);
  await bob.ask(host, 'POST', '/in/cid');
  assert.deepEqual([await before.name(host), await bob.name(host)], [undefined, 'cid']);
});

test('all sessions of a customer end together', async () => {
  const host = new TestHost(machine);
  const [ann, phone, other] = [await loggedIn(host, 'ann'), await loggedIn(host, 'ann'), await loggedIn(host, 'ann"')];
  await ann.ask(host, 'POST', '/everywhere');
  assert.deepEqual([await ann.name(host), await phone.name(host), await other.name(host)], [undefined, undefined, 'ann"']);
});

test('a session that is used lives on', async () => {
  const host = new TestHost(machine);
  const ann = await loggedIn(host, 'ann');
  for (const method of ['GET', 'POST']) {
    for (let minute = 0; minute < 120; minute += 10) {
      await host.advance(HOUR / 6);
      assert.equal(await ann.name(host, method), 'ann', method);
    }
  }
  await host.advance(HOUR);
  assert.equal(await ann.name(host), undefined);
});

test('sessions that have ended are forgotten', async () => {
  const host = new TestHost(machine);
  for (let n = 0; n < 200; n++) {
    await loggedIn(host, 'ann');
    await host.advance(HOUR / 10);
  }
  assert.ok((await (await host.fetch('/kept')).json()) < 80);
});

test('only what the module has signed counts', async () => {
  const host = new TestHost(machine);
  const cookie = (await loggedIn(host, 'ann')).cookies.get('__Host-session');
  const changed = (at) => cookie.slice(0, at) + (cookie[at] === '0' ? '1' : '0') + cookie.slice(at + 1);
  const wrong = [changed(0), changed(32), changed(63), cookie.slice(1), `${cookie}0`, ''].map((value) => ['__Host-session', value]);
  for (const pair of [...wrong, ['session', cookie]]) {
    assert.equal(await Object.assign(new Browser(), { cookies: new Map([pair]) }).name(host), undefined, pair.join('='));
  }
});

test('a cookie is as narrow as its module', async () => {
  const local = { origin: 'http://localhost:8080' };
  for (const [headers, name, attributes] of [
    [{}, '__Host-session', 'Path=/; HttpOnly; SameSite=Lax; Secure'],
    [{ origin: 'http://localhost.a.example' }, '__Host-session', 'Path=/; HttpOnly; SameSite=Lax; Secure'],
    [{ 'x-forwarded-prefix': '/shop' }, '__Secure-session', 'Path=/shop; HttpOnly; SameSite=Lax; Secure'],
    [local, 'session', 'Path=/; HttpOnly; SameSite=Lax'],
    [{ 'x-forwarded-prefix': '/shop', ...local }, 'session', 'Path=/shop; HttpOnly; SameSite=Lax'],
  ]) {
    const [host, browser] = [new TestHost(machine), new Browser()];
    await browser.ask(host, 'POST', '/in/ann', headers);
    assert.equal(browser.attributes, `Max-Age=34560000; ${attributes}`);
    assert.ok(browser.cookies.has(name));
    assert.equal(await browser.name(host), 'ann');
  }
});

/** Stands for a result of `hashPassword`. */
const HASH = '$scrypt$8$00$00';
const LIVES_MINUTES = 64;

/** Where a module keeps an account, what it keeps, what it calls the customer, and what it tells `begin`. */
const LAYOUTS = {
  password: { key: (name) => `customers/${name}`, value: { password: HASH }, customer: (name) => name },
  id: { key: (name) => `by-mail/${name}@a.example`, value: { login: { hash: HASH } }, customer: (name) => `id of ${name}` },
  named: { key: (name) => `people/${name}`, value: {}, customer: (name) => name, options: (name) => ({ account: `people/${name}` }) },
};

const accounts = ({ key, value, customer, options }) => ({
  fetch(request, env) {
    const [{ store }, sessions] = [env, new Sessions(request, env)];
    const [, action, name] = new URL(request.url).pathname.split('/');
    if (action === 'me') return new Response(sessions.require());
    const begin = (how) => sessions[how](customer(name), LIVES_MINUTES * 60_000, options?.(name));
    let [body, cookie] = ['', ''];
    store.get(`carts/${name}`);
    if (action === 'cookie' || action === 'bearer') store.get(key(name));
    if (['cookie', 'begin-and-save', 'unlinked'].includes(action)) cookie = begin('begin');
    if (action === 'bearer') body = begin('beginBearer');
    if (action === 'save' || action === 'begin-and-save') store.put(key(name), value);
    if (action === 'end') sessions.end();
    if (action === 'end-bearer') sessions.endBearer();
    if (action === 'end-all') sessions.endAll(customer(name));
    if (action === 'remove') store.delete(key(name));
    if (action === 'buy') store.delete(`carts/${name}`);
    else store.put(`carts/${name}`, []);
    return new Response(body, { headers: { 'set-cookie': cookie, 'cache-control': 'max-age=60' } });
  },
});

async function credentialOf(reply) {
  const token = await reply.text();
  if (!token) return { cookie: reply.headers.get('set-cookie').split(';')[0] };
  assert.equal(reply.headers.get('cache-control'), 'no-store');
  return { authorization: `Bearer ${token}` };
}

async function userOf(host, headers) {
  const reply = await host.fetch('/me', { headers });
  assert.ok([200, 401].includes(reply.status));
  return reply.ok ? reply.text() : undefined;
}

test('a session opens only the account that it was begun for', async (t) => {
  let seed = Number(process.env.RAFTLET_SEED ?? Date.now()) % 2_147_483_646 || 1;
  t.diagnostic(`RAFTLET_SEED=${seed}`);
  const pick = (list) => list[(seed = (seed * 48_271) % 2_147_483_647) % list.length];
  // `unlinked` stores what 0.3.0 stored.
  const actions = ['save', 'save', 'cookie', 'bearer', 'unlinked', 'begin-and-save', 'end', 'end-bearer', 'end-all', 'remove', 'buy', 'wait', 'idle'];
  for (const [kind, layout] of Object.entries(LAYOUTS).flatMap((entry) => Array(5).fill(entry))) {
    const [host, names, issued] = [new TestHost(accounts(layout)), new Set(), []];
    for (let step = 0; step < 40; step++) {
      const [action, name, sent] = [pick(actions), pick(['a', 'ab']), issued.at(-pick([1, 2, 3, 4, 5]))];
      if ((['cookie', 'bearer', 'unlinked'].includes(action) && !names.has(name)) || (action === 'unlinked' && kind !== 'password')) continue;
      if (action === 'wait' || action === 'idle') {
        const minutes = action === 'wait' ? LIVES_MINUTES - 1 : LIVES_MINUTES;
        await host.advance(minutes * 60_000);
        for (const one of issued) one.minutesLeft -= minutes;
      } else {
        const reply = await host.fetch(`/${action}/${name}`, { method: 'POST', headers: sent?.headers });
        assert.equal(reply.status, 200);
        const beginsCookie = ['cookie', 'unlinked', 'begin-and-save'].includes(action);
        for (const one of issued) {
          const isReplaced = one.headers.cookie ? beginsCookie : ['bearer', 'end-bearer'].includes(action);
          if ((one === sent && (isReplaced || action === 'end')) || (one.name === name && ['end-all', 'remove'].includes(action))) one.minutesLeft = 0;
        }
        if (action.endsWith('save')) names.add(name);
        if (action === 'remove') names.delete(name);
        if (beginsCookie || action === 'bearer') issued.push({ name, headers: await credentialOf(reply), minutesLeft: LIVES_MINUTES });
      }
      for (const one of issued) {
        assert.equal(await userOf(host, one.headers), one.minutesLeft > 0 ? layout.customer(one.name) : undefined, `${kind}: after ${action} ${name}`);
        if (one.minutesLeft > 0) one.minutesLeft = LIVES_MINUTES;
      }
    }
  }
});

test('a bearer token counts only as it was issued', async () => {
  const host = new TestHost(accounts(LAYOUTS.named));
  const [ann, bob] = [await credentialOf(await host.call('POST /bearer/ann')), await credentialOf(await host.call('POST /cookie/bob'))];
  const digits = /^Bearer rlsess_([0-9a-f]{64})$/.exec(ann.authorization)[1];
  for (const [headers, expected] of [
    [{ authorization: `bearer  rlsess_${digits}` }, 'ann'],
    [{ 'raftlet-session': digits.slice(0, 32) }, 'ann'],
    [{ authorization: `Basic rlsess_${digits}` }],
    [{ authorization: `Bearer ${digits}` }],
    [{ authorization: `Bearer rlsess_${digits.toUpperCase()}` }],
    [{ authorization: `Bearer rlsess_${digits.slice(0, 32)}${'0'.repeat(32)}` }],
    [{ authorization: `Bearer rlsess_${bob.cookie.slice(-64)}` }],
    [{ cookie: `__Host-session=${digits}` }],
    [{ cookie: `bearer=${digits}` }],
    [{ cookie: `a=1,${bob.cookie}` }],
    [{ cookie: `city=München; a="b; ${bob.cookie}` }, 'bob'],
    [{ ...bob, ...ann }, 'ann'],
  ]) {
    assert.equal(await userOf(host, headers), expected, JSON.stringify(headers));
  }
  await host.fetch('/end/-', { method: 'POST', headers: { ...bob, ...ann } });
  assert.equal(await userOf(host, { ...bob, ...ann }), undefined);
});
