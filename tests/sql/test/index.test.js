// Runs in the test host or, with RAFTLET_URL, against a cluster.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { TestHost } from 'raftlet/test';
import app from '../index.js';

const { RAFTLET_URL } = process.env;
const host = new TestHost(app);
function call(line, headers) {
  const [method, path] = line.split(' ');
  return RAFTLET_URL ? fetch(RAFTLET_URL + path, { method, headers }) : host.fetch(path, { method, headers });
}
const json = async (line, headers) => (await call(line, headers)).json();
const ann = { id: 1, name: 'ann', admin: false, posts: [{ tags: ['first'] }] };

test('a failed request undoes its statements and its other writes', async () => {
  for (const [line, status] of [['POST /users/ann', 409], ['POST /run', 409], ['POST /posts/9', 409], ['POST /posts/1?status=400', 400], ['GET /write', 500]]) {
    assert.equal((await call(line)).status, status, line);
    assert.deepEqual([await json('GET /users'), await json('GET /posted')], [[ann], 0], line);
  }
});

test('Drizzle inserts, joins and nests transactions', async () => {
  assert.deepEqual(await json('POST /users/bob'), [{ id: 2, name: 'bob', admin: true }]);
  assert.equal((await call('POST /nested')).status, 204);
  assert.equal(await json('GET /posted'), 0);
  assert.equal((await call('POST /posts/2')).status, 204);
  assert.deepEqual(await json('GET /users'), [
    ann,
    { id: 2, name: 'bob', admin: true, posts: [{ tags: ['new'] }] },
    { id: 3, name: 'kept', admin: false, posts: [] },
  ]);
});

test('values survive the round trip', async () => {
  const numbers = ['bigint 9223372036854775807', 'number -9007199254740991', 'number 0.1', 'number Infinity'];
  assert.deepEqual(await json('GET /values'), [...numbers, 'string a\0é😀', [0, 255], [], 'object null', 'number 1']);
});

test("Drizzle's blob columns work in all modes", async () => {
  assert.deepEqual(await json('POST /blobs'), ['00ff', ['é😀'], String(2n ** 70n), 'undefined']);
});

const run = (statement) => json(`POST /sql?q=${encodeURIComponent(statement)}`);
const userOf = (token, query = '') => json(`GET /me${query}`, { authorization: `Bearer ${token}` });

test('a session is valid exactly while its row exists', async () => {
  const changes = [
    ['delete from accounts where name = NAME', true],
    ['replace into accounts (name) values (NAME)', true],
    ['update accounts set visits = 1 where name = NAME', false],
    ['begin; delete from accounts where name = NAME; rollback', false],
  ];
  const sessions = new Map();
  let seed = 1;
  const random = (count) => (seed = (seed * 48271) % 2147483647) % count;
  for (let step = 0; step < 40; step++) {
    const [name, [statement, ends] = []] = [['ann', 'bob'][random(2)], changes[random(6)]];
    if (statement) assert.deepEqual(await run(statement.replace('NAME', `'${name}'`)), []);
    else sessions.set(await json(`POST /in/${name}`), name);
    for (const [token, user] of sessions) {
      if (ends && user === name) sessions.set(token, null);
      assert.equal(await userOf(token), sessions.get(token), `step ${step}`);
    }
  }
});

test('without the option stamp, a session for an account in SQL neither begins nor counts', async () => {
  for (const query of ['', '&account=users/cy']) assert.equal((await call(`POST /in/cy?stamp=no${query}`)).status, 500);
  const token = await json('POST /in/cy');
  assert.deepEqual([await userOf(token), await userOf(token, '?stamp=no')], ['cy', null]);
});

test('an empty stamp is an error, and a logout counts while the stamp differs', async () => {
  const setStamp = (stamp) => run(`replace into accounts (name, token) values ('di', '${stamp}')`);
  await setStamp('');
  assert.equal((await call('POST /in/di')).status, 500);
  await setStamp('a');
  const [kept, ended] = [await json('POST /in/di'), await json('POST /in/di')];
  await setStamp('b');
  await call('POST /out', { authorization: `Bearer ${ended}` });
  await setStamp('a');
  assert.deepEqual([await userOf(kept), await userOf(ended)], ['di', null]);
});

test('concurrent transactions keep all writes of those that succeed, or the request fails', async () => {
  const cases = [['transaction', 'transaction', 1, 9], ['transaction', 'transaction', 9, 1], ['transaction', 'plain', 9, 1], ['savepoint', 'savepoint', 1, 9]];
  for (const [a, b, waitsA, waitsB] of cases) {
    const line = `POST /concurrent?a=${a}&a=${waitsA}&b=${b}&b=${waitsB}`;
    assert.equal(await json(line), 'aabb', line);
    for (const fails of b === 'plain' ? 'a' : 'ab') assert.equal((await call(`${line}&fails=${fails}`)).status, 500, line);
  }
});
