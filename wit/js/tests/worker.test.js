// The worker against a scripted module. client/tests/worker.rs has the same tests.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test } from 'node:test';
import { Client, stringify } from '../tasks/worker.js';

const task = (id, data = '0') => `{"queue":"/q","id":"${id}","data":${data},"attempts":1,"claim":"c"}`;
const claimed = (tasks, more = '') => `{"lease_ms":60000,"tasks":[${tasks}]${more}}`;

/**
 * Runs a worker until `reports` reports were accepted, and returns them. `respond` returns the body of a claim's response
 * or the status of a report's.
 */
async function work(reports, respond, handle) {
  const [client, stop, seen] = [new Client('http://127.0.0.1', { log: () => {} }), new AbortController(), []];
  client.fetch = async (target, { body, signal }) => {
    const path = target.slice('/q/'.length).split('?')[0];
    if (path === 'next') return once(signal, 'abort').then(() => signal.throwIfAborted());
    if (path === 'renew') return Response.json([]);
    if (path === 'claim') return new Response(respond(path, JSON.parse(body)) ?? claimed([]));
    const status = respond(path) ?? 200;
    if (status === 200 && seen.push(`${path} ${body}`) === reports) stop.abort();
    return new Response('', { status });
  };
  await client.work('/q', 4, handle, { signal: stop.signal });
  return seen;
}

const claims = (...bodies) => (path) => (path === 'claim' ? bodies.shift() : undefined);

test('64-bit integers keep their digits, in data of any depth', async () => {
  const data = String.raw`{"a":[18446744073709551615,-9007199254740993,1234567890123456800,9007199254740991,1.5e+300],"b":"\\\":12345678901234567890"}`;
  const deep = `${'['.repeat(50_000)}9007199254740993${']'.repeat(50_000)}`;
  const seen = await work(2, claims(claimed([task('a', data), task('b', deep)])), ({ id, data }) => {
    while (Array.isArray(data)) [data] = data;
    if (id === 'a') assert.deepEqual(data.a.map((number) => typeof number), ['bigint', 'bigint', 'bigint', 'number', 'number']);
    return data;
  });
  assert.deepEqual(seen, [`a/done ${data}`, 'b/done 9007199254740993']);
  assert.equal(stringify(undefined), 'null');
});

test("a JavaScript module's large numbers stay numbers", async () => {
  const seen = await work(1, claims(claimed(['{"id":"a","data":1700000000000000000,"claim":"c"}'])), ({ data }) => typeof data);
  assert.deepEqual(seen, ['a/done "number"']);
});

test('a handler that hangs is aborted and fails', async () => {
  let signal;
  const seen = await work(1, claims(claimed([task('a')], ',"timeout_ms":1')), (task) => new Promise(() => ({ signal } = task)));
  assert.deepEqual([seen, signal.aborted], [['a/failed {"error":"the task timed out after 1 ms"}'], true]);
});

test('a result that finds the store full is no failure', async () => {
  const claim = claims(...[[task('a')], []].map((tasks) => claimed(tasks, ',"timeout_ms":1000')));
  const seen = await work(1, (path) => (path === 'a/done' ? 507 : claim(path)), () => 1);
  assert.deepEqual(seen, ['a/release null']);
});

test('an isolated task runs alone among all queues of the process', async () => {
  let [running, isolatedRuns] = [0, 0];
  const handle = async ({ id }) => {
    running++;
    if (id === 'isolated') isolatedRuns++;
    for (let turn = 0; turn < 20; turn++) {
      assert.ok(id !== 'isolated' || running === 1, 'another task runs next to the isolated one');
      await new Promise(setImmediate);
    }
    running--;
  };
  const queue = (step) => {
    const script = Array.from({ length: 30 }, (_, at) => (at % step ? claimed([task('ordinary')]) : claimed([task('isolated')], ',"alone":true')));
    return (path, body) => {
      if (path !== 'claim') return undefined;
      return script[0]?.includes('alone') && body.running ? claimed([], ',"drain":true') : script.shift();
    };
  };
  const reports = await Promise.all([3, 5, 30].map((step) => work(30, queue(step), handle)));
  for (const report of reports.flat()) assert.match(report, /\/done null$/);
  assert.equal(isolatedRuns, 17);
});

test('a task that waits for another queue completes while a third one drains', async () => {
  let [hasAsked, finish] = [false, undefined];
  const other = new Promise((resolve) => (finish = resolve));
  const isolated = claims(claimed([task('isolated')], ',"alone":true'));
  const draining = (path, body) => (path === 'claim' && body.running ? ((hasAsked = true), claimed([], ',"drain":true')) : isolated(path));
  const waiting = work(1, claims(claimed([task('waiting')])), () => other);
  const drained = work(1, draining, () => {});
  while (!hasAsked) await new Promise(setImmediate);
  await new Promise(setImmediate);
  const reports = await Promise.all([waiting, drained, work(1, claims(claimed([task('other')])), () => finish(null))]);
  assert.deepEqual(reports.flat(), ['waiting/done null', 'isolated/done null', 'other/done null']);
});
