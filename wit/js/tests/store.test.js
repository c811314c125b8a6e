// The store's keys, values and pages, migrations, the logging of exceptions, and the warning about undeclared headers.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { Hono } from 'hono';
import { encodeKey } from '../runtime/keys.js';
import { checkStore } from './sample/checks/store-model.js';
import { TestHost } from '../testing/test.js';
import { FORWARDED_HEADERS } from '../testing/undeclared-headers.js';

const SEED = Number(process.env.RAFTLET_SEED ?? Math.floor(Math.random() * 2 ** 31));
const machine = { fetch: () => new Response() };

/** Runs `work` in a command, and returns its result or throws its exception. */
async function inCommand(work) {
  let result;
  await new TestHost({ fetch: (_, env) => ((result = Promise.try(work, env)).catch(() => {}), new Response()) }).call('POST /');
  return result;
}

test(`queries equal filters over a map (RAFTLET_SEED=${SEED})`, async () => {
  for (let run = 0; run < 12; run++) await inCommand(({ store }) => checkStore(store, SEED + run, 50 * run, 60));
});

test('keys and cursors of earlier releases are unchanged', async () => {
  for (const key of ['', 'a\0é\uffff😀', '\ufeff']) assert.deepEqual(encodeKey(key), new TextEncoder().encode(key));
  await inCommand(({ store }) => {
    for (const key of ['p/a', 'p/b']) store.put(key, key);
    assert.deepEqual([store.page({ prefix: 'p/' }, { limit: 1 }), store.page({ prefix: 'p/' }, { after: '61' })], [{ items: ['p/a'], next: '61' }, { items: ['p/b'], next: null }]);
  });
});

test('a page says when the maximum has cut it short, and invalid parameters are rejected', () =>
  inCommand(({ store }) => {
    for (let at = 0; at <= 1_000; at++) store.put(`${at}`, at);
    const pages = [[0, 5_000], [0, 999], [1, 5_000]].map(([skip, limit]) => store.page({ skip }, { limit }));
    assert.deepEqual(pages.map((page) => [page.items.length, page.limit]), [[1_000, 1_000], [999, undefined], [1_000, undefined]]);
    for (const skip of [-1, 0.5, NaN]) assert.throws(() => store.list({ skip }), { status: 400 });
    for (const after of ['6', 'xy']) assert.throws(() => store.page({}, { after }), { status: 400 });
  }));

test('put rejects what JSON would lose, and names the key', () =>
  inCommand(({ store, context }) => {
    const cycle = [];
    cycle.push(cycle);
    for (const lost of [NaN, -Infinity, 1n, new Date(NaN), new Map([[1, 2]]), new Set(), new ArrayBuffer(1), /a/, Promise.resolve(), cycle, { toJSON: () => [NaN] }]) {
      for (const value of [lost, { a: [lost] }]) assert.throws(() => store.put('a/b', value), /the key "a\/b" can't be serialized/);
    }
    for (const value of [undefined, () => {}]) assert.throws(() => store.put('a/b', value), /"a\/b"/);
    const ordinary = { date: new Date(0), none: undefined, list: [undefined, null], empty: {}, instance: new (class {})(), text: 'null', url: new URL('http://a/') };
    store.put('a', ordinary);
    assert.deepEqual([store.get('a'), store.get('a/b'), context.setting('constructor')], [JSON.parse(JSON.stringify(ordinary)), undefined, undefined]);
  }));

test('migrate ends, continues or fails by what it returns', async () => {
  const cursorsAfter = async (result) => {
    const cursors = [];
    await new TestHost(machine).upgrade({ default: machine, schema: 2, migrate: (_, { cursor }) => (cursors.push(cursor) === 1 ? result : undefined) });
    return cursors.slice(1);
  };
  for (const end of [undefined, null, false, Promise.resolve(null)]) assert.deepEqual(await cursorsAfter(end), []);
  for (const cursor of [0, true, 'a', [null]]) assert.deepEqual(await cursorsAfter(cursor), [cursor]);
  assert.deepEqual(await cursorsAfter(new Date(0)), [new Date(0).toJSON()]);
  for (const invalid of ['', NaN, 1n, new Map(), () => {}]) await assert.rejects(cursorsAfter(invalid), /migrate returned/);
  await assert.rejects(new TestHost(machine).upgrade({ default: machine, schema: 2, migrate: () => true }), /has not ended/);
});

test('migration steps have the time, and random numbers of their own', async () => {
  const [host, times, ids] = [new TestHost(machine), new Set(), new Set()];
  const migrate = (_, { cursor }) => (times.add(Date.now()), ids.add(crypto.randomUUID()), !cursor);
  for (const schema of [2, 3]) await host.upgrade({ default: machine, schema, migrate });
  assert.deepEqual([[...times], ids.size], [[host.timeMs], 4]);
});

test('an exception is logged once, with the request but without its query', async (t) => {
  const { mock } = t.mock.method(console, 'error', () => {});
  const fail = () => {
    throw new TypeError('no seat', { cause: 'sold out' });
  };
  const silent = () => new Hono().post('/a', fail).onError((_, c) => c.text('sorry', 500));
  const modules = [{ fetch: fail }, new Hono().post('/a', fail), silent(), new Hono().route('/', silent()), { default: machine, before: { '/a': fail } }];
  for (const module of modules) {
    mock.resetCalls();
    assert.equal((await new TestHost(module).call('POST /a?token=secret')).status, 500);
    assert.equal(mock.callCount(), 1);
    assert.match(mock.calls[0].arguments[0], /^POST \/a failed: TypeError: no seat\n.*store\.test\.js:\d+:\d+[^]*caused by sold out$/);
  }
  mock.resetCalls();
  await new TestHost(silent().onError((_, c) => c.text('invalid', 400))).call('POST /a');
  assert.equal(mock.callCount(), 0);
});

test('a header that the cluster would remove causes one warning', async (t) => {
  const { mock } = t.mock.method(console, 'warn', () => {});
  const host = new TestHost({ default: machine, headers: ['Cookie'] });
  for (const path of ['/a', '/b']) await host.fetch(path, { headers: { cookie: 'a', accept: 'a', 'raftlet-groups': 'a', 'x-api-key': 'a' } });
  assert.deepEqual(mock.calls.map((call) => /header (\S+)\./.exec(call.arguments[0])[1]), ['x-api-key']);
  const [, list] = /FORWARDED_HEADERS.* = (\[[^\]]*),\s*\]/.exec(readFileSync(new URL('../../contract/src/headers.rs', import.meta.url), 'utf8'));
  assert.deepEqual(FORWARDED_HEADERS, JSON.parse(`${list.replace('IDEMPOTENCY_KEY', '"idempotency-key"')}]`));
});
