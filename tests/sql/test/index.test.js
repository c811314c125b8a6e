// Runs in the test host or, with RAFTLET_URL, against a cluster.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { TestHost } from 'raftlet/test';
import app from '../index.js';

const { RAFTLET_URL } = process.env;
const host = new TestHost(app);
const call = (line) => (RAFTLET_URL ? fetch(RAFTLET_URL + line.split(' ')[1], { method: line.split(' ')[0] }) : host.call(line));
const json = async (line) => (await call(line)).json();
const ann = { id: 1, name: 'ann', admin: false, posts: [{ tags: ['first'] }] };

test('a failed request undoes its statements and its other writes', async () => {
  for (const [line, status] of [['POST /users/ann', 409], ['POST /posts/9', 409], ['POST /posts/1?status=400', 400], ['GET /write', 500]]) {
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
