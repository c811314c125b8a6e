// Programs that use the names of release 0.3 keep working.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import * as auth from 'raftlet/auth';
import * as customers from 'raftlet/customers';
import { Tasks } from 'raftlet/tasks';
import { TestHost } from 'raftlet/test';
import { workOnce } from 'raftlet/worker';

test('raftlet/customers exports everything under both names', () => {
  assert.deepEqual({ ...customers }, { ...auth });
  const { Limit, checkedWebhook, logInPage, passwordFits } = customers;
  assert.deepEqual([Limit, checkedWebhook, logInPage, passwordFits], [auth.RateLimit, auth.verifyWebhook, auth.oidcLoginPage, auth.verifyPassword]);
});

test('attempt, customer, badDay and asked still work', async () => {
  const host = new TestHost({
    fetch(request, env) {
      const sessions = new customers.Sessions(request, env);
      if (request.method === 'GET') return Response.json([sessions.customer, sessions.user, env.store.count({ prefix: 'key' })]);
      const fail = () => {
        env.store.put('key', 1);
        throw new Error('no');
      };
      assert.throws(() => env.store.attempt(fail), /no/);
      return new Response('', { headers: { 'set-cookie': sessions.begin('ann', customers.DAY) } });
    },
  });
  await host.browser('ann').call('POST /');
  assert.deepEqual(await (await host.browser('ann').call('GET /')).json(), ['ann', 'ann', 0]);
  await assert.rejects(host.badDay(['GET /'], (host) => assert.equal(host.asked.length, 0, 'one request')), /one request/);
});

test('Tasks takes its options by either name', async () => {
  for (const options of [{ attempts: 4, pauseMs: 20, pauseMaxMs: 30 }, { maxAttempts: 4, backoffMs: 20, backoffMaxMs: 30 }]) {
    const tasks = new Tasks('/tasks', options);
    const host = new TestHost({ fetch: (request, env) => tasks.fetch(request, env, () => {}) ?? new Response(tasks.add(env, 1)) });
    await host.call('POST /add');
    /** @type {number[]} */
    const times = [];
    for (let ms = 0; ms < 150; ms += 10) {
      if (await workOnce(host, '/tasks', () => Promise.reject(new Error('down')))) times.push(ms);
      await host.advance(10);
    }
    assert.deepEqual(times, [0, 20, 50, 80]);
  }
});
