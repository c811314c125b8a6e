// The same as in wit/src/web/tasks/tests.rs, and workers against a node that has troubles.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test } from 'node:test';
import { Worker } from 'node:worker_threads';
import { LEASE, machine, SECOND } from './tasks.sample.js';
import { TestHost } from '../testing/test.js';
import { Client, workOnce } from '../tasks/worker.js';

class Shop {
  host = new TestHost(machine);

  async ask(line, body, caller = 'one') {
    const [method, path] = line.split(' ');
    this.host.caller = caller;
    const response = await this.host.fetch(path, { method, body: method === 'GET' ? undefined : JSON.stringify(body ?? null) });
    const text = await response.text();
    return { status: response.status, changesAt: response.headers.get('raftlet-changes-at'), body: response.ok && text ? JSON.parse(text) : text };
  }

  static async with(...texts) {
    const shop = new Shop();
    shop.ids = (await shop.ask('POST /send', texts)).body;
    return shop;
  }

  claim = async (worker, most) => (await this.ask('POST /mail/claim', { most }, worker)).body.tasks;
  status = async (line, body) => (await this.ask(line, body)).status;
  done = ({ id }) => this.status(`POST /mail/${id}/done`, 'me');
  give = ({ id, claim }, how) => this.status(`POST /mail/${id}/${how}?claim=${claim}`, { error: 'no route' });
  sent = async () => (await this.ask('GET /sent')).body;
}

const texts = (tasks) => tasks.map((task) => task.data).join('');

test('workers share tasks, and the oldest come first', async () => {
  const shop = await Shop.with(...'abcde');
  assert.ok(shop.ids.every((id, at) => id.length === 32 && (!at || id > shop.ids[at - 1])), String(shop.ids));
  const [one, two] = [await shop.claim('one', 2), await shop.claim('two', 2)];
  assert.deepEqual([texts(one), texts(two), texts(await shop.claim('one', 100)), texts(await shop.claim('two', 100))], ['ab', 'cd', 'e', '']);
  assert.equal((await shop.ask('GET /mail/next')).body, null);
  assert.equal(await shop.done(one[0]), 200);
  const { items } = (await shop.ask('GET /mail')).body;
  assert.deepEqual([texts(items), items[1].worker], ['bcde', 'two']);
  assert.deepEqual(await shop.sent(), { 'sent/a': 1 });
});

test('a task comes back when its lease ends, and the first result counts', async () => {
  const shop = await Shop.with('a');
  const [lost] = await shop.claim('one', 1);
  await shop.host.advance(LEASE - SECOND);
  assert.equal((await shop.claim('two', 1)).length, 0);
  assert.equal((await shop.ask('GET /mail/next')).changesAt, String(shop.host.timeMs + SECOND));
  await shop.host.advance(SECOND);
  assert.equal((await shop.ask('GET /mail/next')).body.id, lost.id);
  const [again] = await shop.claim('two', 1);
  assert.deepEqual([again.id, again.attempts], [lost.id, 2]);
  assert.deepEqual([await shop.give(lost, 'failed'), await shop.give(lost, 'release')], [409, 409]);
  assert.deepEqual([await shop.done(again), await shop.done(lost), await shop.give(lost, 'failed')], [200, 410, 410]);
  assert.deepEqual(await shop.sent(), { 'sent/a': 1 });
});

test('a renewed lease lasts longer', async () => {
  const shop = await Shop.with('a', 'b');
  const held = await shop.claim('one', 2);
  for (let n = 0; n < 5; n++) {
    await shop.host.advance(LEASE / 2);
    assert.deepEqual((await shop.ask('POST /mail/renew', [held[0]])).body, []);
  }
  assert.equal(texts(await shop.claim('two', 2)), 'b');
  assert.deepEqual((await shop.ask('POST /mail/renew', held)).body, [held[1].id]);
});

test('what fails comes again later, and in the end stays', async () => {
  const shop = await Shop.with('a');
  for (const pause of [SECOND, 2 * SECOND]) {
    const [task] = await shop.claim('one', 1);
    assert.equal(await shop.give(task, 'failed'), 200);
    await shop.host.advance(pause - 1);
    assert.equal((await shop.claim('one', 1)).length, 0);
    await shop.host.advance(1);
  }
  // Only the third expiry counts, when the task has run alone.
  for (let expiries = 0; expiries < 3; expiries++) {
    assert.equal((await shop.claim('one', 1)).length, 1);
    await shop.host.advance(LEASE);
  }
  assert.equal((await shop.claim('one', 1)).length, 0);
  await shop.host.advance(3_600 * SECOND);
  assert.equal((await shop.claim('one', 1)).length, 0);
  const [failed] = (await shop.ask('GET /mail/failed')).body.items;
  assert.deepEqual([failed.id, failed.attempts], [shop.ids[0], 5]);
  assert.match(failed.error, /lease/);
  assert.equal(await shop.status(`POST /mail/${failed.id}/retry`), 200);
  const [again] = await shop.claim('one', 1);
  assert.deepEqual([again.id, again.attempts], [failed.id, 1]);
  assert.equal(await shop.status(`POST /mail/${failed.id}/retry`), 409);
});

test('a result and the end of its task are one, and what is given back can be claimed', async () => {
  const shop = await Shop.with('a', 'b');
  const [task] = await shop.claim('one', 1);
  assert.equal(await shop.status(`POST /mail/${task.id}/done`, 'nobody'), 409);
  assert.deepEqual(await shop.sent(), {});
  assert.equal(await shop.give(task, 'release'), 200);
  assert.equal((await shop.claim('two', 2)).length, 2);
  assert.equal((await shop.ask(`POST /unsend/${shop.ids[1]}`)).status, 200);
  assert.deepEqual([await shop.done(task), await shop.done({ id: shop.ids[1] })], [200, 410]);
  assert.deepEqual(await shop.sent(), { 'sent/a': 1 });
});

test('customers see and claim nothing', async () => {
  const shop = await Shop.with('a');
  const own = ['done', 'failed?claim=1', 'release?claim=1', 'retry'].map((what) => `POST /mail/${shop.ids[0]}/${what}`);
  for (const line of ['GET /mail', 'GET /mail/next', 'GET /mail/failed', 'POST /mail/claim', 'POST /mail/renew', ...own]) {
    assert.equal((await shop.ask(line, { most: 1 }, null)).status, 401, line);
  }
  const send = ({ attempt }) => {
    if (attempt === 1) throw new Error('busy');
    return 'me';
  };
  assert.equal(await workOnce(shop.host, '/mail', send), 1);
  await shop.host.advance(SECOND);
  assert.equal(await workOnce(shop.host, '/mail', send), 1);
  assert.deepEqual(await shop.sent(), { 'sent/a': 1 });
});

test('damaged tasks are set aside', async () => {
  const shop = await Shop.with(...'abc');
  await shop.ask('POST /damage', [shop.ids[0], 'no task']);
  await shop.ask('POST /damage', [shop.ids[1], null]);
  assert.equal(await workOnce(shop.host, '/mail', () => 'me'), 1);
  const [failed] = (await shop.ask('GET /mail/failed')).body.items;
  assert.ok(failed.id === shop.ids[0] && failed.error.includes('damaged'));
  assert.deepEqual([(await shop.ask(`POST /unsend/${failed.id}`)).body, (await shop.ask('GET /keys')).body], [true, []]);
});

test('large tasks are claimed and listed in parts, and renewed without copying', async () => {
  const shop = await Shop.with('small', ...Array(6).fill('x'.repeat(1 << 20)));
  const small = await shop.claim('one', 16);
  assert.deepEqual([small.length, await shop.done(small[0])], [1, 200]);
  const held = await shop.claim('one', 16);
  assert.equal(held.length, 1);
  // Rewriting the record would move its index entry.
  const before = (await shop.ask('GET /keys')).body;
  await shop.host.advance(SECOND);
  assert.deepEqual([(await shop.ask('POST /mail/renew', held)).body, (await shop.ask('GET /keys')).body], [[], before]);
  const first = (await shop.ask('GET /mail')).body;
  const rest = (await shop.ask(`GET /mail?after=${first.next}`)).body;
  assert.deepEqual([first.items.length, rest.items.length, rest.items[1].due_ms], [4, 2, shop.host.timeMs + LEASE]);
});

/** Starts it, and returns its URL. */
async function node(t) {
  const thread = new Worker(new URL('tasks.sample.js', import.meta.url));
  t.after(() => thread.terminate());
  const [port] = await once(thread, 'message');
  return `http://127.0.0.1:${port}`;
}

test('a worker does each task once, whatever nodes and tasks do', async (t) => {
  const url = await node(t);
  const client = new Client([url, url, url], { token: 'raftlet_x', log: () => {} });
  const letters = [...'abcdefgh'];
  await client.fetch('/send', { method: 'POST', body: JSON.stringify(letters) });
  const stop = new AbortController();
  const left = new Set(letters);
  let [now, most] = [0, 0];
  const handle = async ({ attempt, data }) => {
    most = Math.max(most, ++now);
    await new Promise((resolve) => setImmediate(resolve));
    now--;
    if (attempt === 1 && data < 'd') throw new Error('busy');
    assert.ok(left.delete(data), `${data} is done again`);
    if (!left.size) stop.abort();
    return 'me';
  };
  await client.work('/mail', 3, handle, { signal: stop.signal });
  assert.ok(most <= 3 && now === 0, `${most} at once, ${now} left`);
  const sent = await (await client.fetch('/sent')).json();
  assert.deepEqual(sent, Object.fromEntries(letters.map((letter) => [`sent/${letter}`, 1])));
});

test('a worker that stops gives back what it has, and one without rights ends', async (t) => {
  const url = await node(t);
  const client = new Client([url, url, url], { token: 'raftlet_x', log: () => {} });
  await client.fetch('/send', { method: 'POST', body: '["a","b"]' });
  await assert.rejects(client.work('/other', 1, assert.fail), { status: 404 });
  await assert.rejects(new Client([url, url, url], { log: () => {} }).work('/mail', 1, assert.fail), { status: 401 });
  const stop = new AbortController();
  // It is told so while it claims, and begins nothing.
  const work = client.work('/mail', 2, assert.fail, { signal: stop.signal });
  stop.abort();
  await work;
  const { items } = await (await client.fetch('/mail')).json();
  assert.deepEqual(items.map(({ data, claim, error }) => [data, claim, error]).sort(), [['a', null, null], ['b', null, null]]);
});

/**
 * Replaces the network with a cluster that has client sessions. `respond` may return a failure for a write.
 * Returns a client, and the writes that it has sent.
 * @param {import('node:test').TestContext} t
 * @param {(path: string) => Promise<Response | undefined> | Response | undefined} respond
 */
function withSessions(t, respond) {
  const modules = Object.entries({ '/': 600_000, '/short': 1_000 }).map(([path, window_ms]) => ({ path, idempotency: { window_ms } }));
  /** @type {{ path: string, session: string, numbers: string }[]} */
  const writes = [];
  t.mock.method(globalThis, 'fetch', async (url, { headers }) => {
    const path = new URL(url).pathname;
    if (path === '/_/status') return Response.json({ level: 4, cluster_id: 'c1', commit_index: 5, modules });
    const fields = headers.get('idempotency-key').split('.');
    writes.push({ path, session: fields[3], numbers: fields.slice(4).join('.') });
    return (await respond(path)) ?? new Response();
  });
  return { client: new Client(Array(4).fill('http://127.0.0.1')), writes };
}

test('a write in doubt keeps its key until the table is full', async (t) => {
  const problem = (status, code, outcome) => Response.json({ type: `/_/problems/${code}`, outcome }, { status });
  const failures = [problem(504, 'timeout', 'unknown'), problem(503, 'overloaded', 'rejected'), problem(503, 'idempotency-keys-full', 'rejected')];
  const { client, writes } = withSessions(t, (path) => (path === '/b' ? first.then(() => failures.shift()) : undefined));
  const first = client.fetch('/a', { method: 'PUT' });
  await client.fetch('/b', { method: 'PUT' });
  assert.deepEqual(writes.map(({ numbers }) => numbers), ['0.0', '1.0', '1.0', '1.0', '1.1']);
});

test('each module has its own session, for half of its window', async (t) => {
  t.mock.timers.enable({ apis: ['Date'], now: 1 });
  let release;
  const { client, writes } = withSessions(t, (path) => (path === '/short/stuck' ? new Promise((resolve) => (release = resolve)) : undefined));
  const stuck = client.fetch('/short/stuck', { method: 'PUT' });
  for (const ms of [499, 1, 0]) {
    for (const path of ['/shorter', '/short?a']) await client.fetch(path, { method: 'PUT' });
    t.mock.timers.tick(ms);
  }
  release();
  await stuck;
  const sessions = [...new Set(writes.map(({ session }) => session))];
  const shown = writes.map(({ session, numbers }) => `${'abc'[sessions.indexOf(session)]}${numbers}`);
  assert.deepEqual(shown, ['a0.0', 'b0.0', 'a1.0', 'b1.1', 'a2.0', 'b2.2', 'c0.0']);
});
