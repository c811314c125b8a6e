// The host for tests keeps what modules write as a node does, in as many steps.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { answer } from '../runtime/index.js';
import { TestHost } from '../testing/test.js';

/** PUT and GET of keys; a PUT with the body `no` is refused after it was written. */
const machine = {
  async fetch(request, { store, schedule }) {
    const { pathname, searchParams } = new URL(request.url);
    if (request.method === 'GET') return Response.json([...store.list({ prefix: pathname, limit: 3, reverse: searchParams.has('back') }).keys()]);
    const body = await request.text();
    store.put(pathname, body);
    schedule.after(1_000, pathname, { method: 'DELETE' });
    if (request.method === 'DELETE') store.delete(pathname);
    return new Response('', { status: body === 'no' ? 409 : 200 });
  },
};
const put = (host, path, body = 'x') => host.fetch(path, { method: 'PUT', body });
const get = async (host, path) => (await host.fetch(path)).json();

test('a refused command changes nothing', async () => {
  const host = new TestHost(machine);
  for (const path of ['/b', '/a', '/c/1', '/d']) await put(host, path);
  await put(host, '/c/2', 'no');
  await put(host, '/a', 'no');
  assert.deepEqual(await get(host, '/'), ['/a', '/b', '/c/1']);
  assert.deepEqual(await get(host, '/?back'), ['/d', '/c/1', '/b']);
  assert.deepEqual(await get(host, '/c'), ['/c/1']);
});

test('only the schedule may ask for what is scheduled', async () => {
  const host = new TestHost({
    fetch(request, { store, schedule, context }) {
      if (request.method === 'GET') return Response.json(store.get('freed') ?? false);
      if (request.url.endsWith('/hold')) schedule.after(1_000, '/free');
      else context.requireScheduled();
      store.put('freed', request.url.endsWith('/free'));
      return new Response();
    },
  });
  const refused = await host.fetch('/free', { method: 'POST' });
  assert.deepEqual([refused.status, refused.headers.get('content-type')], [403, 'application/problem+json']);
  assert.equal((await refused.json()).status, 403);
  await host.fetch('/hold', { method: 'POST' });
  assert.equal(await get(host, '/'), false);
  await host.advance(1_000);
  assert.equal(await get(host, '/'), true);
});

test('a request takes as many steps however much is stored', async () => {
  let steps = 0;
  for (const name of ['values', Symbol.iterator]) {
    const walk = Map.prototype[name];
    Map.prototype[name] = function* () {
      for (const entry of walk.call(this)) {
        steps++;
        yield entry;
      }
    };
  }
  const host = new TestHost(machine);
  const cost = async (from, to) => {
    for (let n = from; n < to; n++) await put(host, `/${n}`);
    steps = 0;
    await put(host, '/1');
    await get(host, '/');
    return steps;
  };
  assert.equal(await cost(0, 10), await cost(10, 500));
});

test('a step comes before the command', async () => {
  const seen = [];
  const host = new TestHost(
    { fetch: async (request) => (seen.push(await request.text()), new Response(request.headers.get('content-type'))) },
    {},
    { '/signup/{name}': async (request) => {
      const { password } = await request.json();
      return password ? Response.json({ hash: password.length }) : new Response('no password', { status: 400 });
    } },
  );
  const post = (path, body) => host.fetch(path, { method: 'POST', body });
  assert.equal(await (await post('/signup/ann', '{"password":"secret"}')).text(), 'application/json');
  assert.equal((await post('/signup/ann', '{}')).status, 400);
  await post('/other', 'as it is');
  assert.deepEqual(seen, ['{"hash":6}', 'as it is']);
});

test('chance and keys differ by what is asked', async () => {
  const host = new TestHost({
    fetch: (_, { context }) => Response.json([crypto.randomUUID(), crypto.randomUUID(), [...context.secret('a')], [...context.secret('b')]].map(String)),
  });
  const answers = await (await host.fetch('/')).json();
  assert.equal(new Set(answers).size, 4);
  assert.equal(answers[2].split(',').length, 32);
});

test('what is read can ask for a command', async () => {
  const host = new TestHost({
    fetch(request, { store, context }) {
      if (request.method === 'GET') return Response.json(store.get('reads') ?? 0, { headers: { 'raftlet-then': '/read' } });
      context.requireScheduled();
      store.put('reads', (store.get('reads') ?? 0) + 1);
      return new Response();
    },
  });
  assert.deepEqual([await get(host, '/'), await get(host, '/')], [0, 1]);
});

/** A host whose GET answers what `ask` returns. It has the keys `a/0` to `a/9`, each with its digit, and one on either side. */
async function hostOf(ask) {
  const host = new TestHost({
    async fetch(request, { store }) {
      if (request.method === 'GET') return Response.json(ask(store, Object.fromEntries(new URL(request.url).searchParams)));
      for (const key of ['a', 'b', ...Array.from('0123456789', (digit) => `a/${digit}`)]) store.put(key, key.at(-1));
      return new Response();
    },
  });
  await host.fetch('/', { method: 'POST' });
  return host;
}

test('a range is counted, and its first value found', async () => {
  const ranges = [undefined, { prefix: 'a/' }, { prefix: 'a/', start: 'a/3', end: 'a/7', reverse: true }, { prefix: 'c' }];
  const host = await hostOf((store) => ranges.map((range) => [store.count(range), store.first(range) ?? null]));
  assert.deepEqual(await get(host, '/'), [[12, 'a'], [10, '0'], [4, '6'], [0, null]]);
});

test('pages lead through a range, both ways', async () => {
  for (const reverse of [false, true]) {
    const host = await hostOf((store, paging) => store.page({ prefix: 'a/', reverse }, paging));
    const digits = reverse ? '9876543210' : '0123456789';
    for (const limit of [1, 3, 5, 10, 11]) {
      const found = [];
      for (let next = ''; next !== null; ) {
        const page = await get(host, `/?limit=${limit}&after=${next}`);
        found.push(page.items.join(''));
        next = page.next;
      }
      assert.deepEqual(found, digits.match(new RegExp(`.{1,${limit}}`, 'g')));
    }
  }
});

test('what is no page is refused', async () => {
  const host = await hostOf((store, paging) => store.page({ prefix: 'a/' }, paging));
  for (const [query, detail] of [['limit=x', 'limit must be a number'], ['after=3', 'after must be the cursor (next) of a previous page'], ['after=%C3%A4', 'after must be the cursor (next) of a previous page']]) {
    const answer = await host.fetch(`/?${query}`);
    assert.deepEqual([answer.status, (await answer.json()).detail], [400, detail]);
  }
  assert.deepEqual(await get(host, '/?limit=0&after=34'), { items: ['5'], next: '35' });
});

test('a part that fails is undone alone', async () => {
  const fail = () => {
    throw new Error('no');
  };
  const change = ({ store, schedule }, key, end = () => key) => () => {
    store.put(key, 'new');
    store.put(key, 'newer');
    store.delete('old');
    schedule.after(1_000, `/${key}`);
    return end();
  };
  const attempts = {
    '/kept': (env) => assert.equal(env.store.savepoint(change(env, 'a')), 'a'),
    '/thrown': (env) => assert.throws(() => env.store.savepoint(change(env, 'a', fail)), /no/),
    '/rejected': (env) => assert.rejects(env.store.savepoint(change(env, 'a', async () => fail(await undefined))), /no/),
    '/inner': (env) => env.store.savepoint(change(env, 'a', () => assert.throws(() => env.store.savepoint(change(env, 'b', fail)), /no/))),
    '/outer': (env) => assert.throws(() => env.store.savepoint(() => fail(env.store.savepoint(change(env, 'a')))), /no/),
    '/cancelled': (env) => assert.throws(() => env.store.savepoint(() => env.schedule.cancel('POST /a')), /inside a savepoint/),
  };
  const found = {};
  for (const [path, attempt] of Object.entries(attempts)) {
    const host = new TestHost({
      async fetch(request, env) {
        const { pathname } = new URL(request.url);
        if (request.method === 'GET') return Response.json(Object.fromEntries(env.store.list()));
        if (!(pathname in attempts)) env.store.put('scheduled', pathname);
        else {
          env.store.put('old', 1);
          await attempt(env);
          env.store.put('after', 1);
        }
        return new Response();
      },
    });
    assert.equal((await host.fetch(path, { method: 'POST' })).status, 200);
    await host.advance(1_000);
    found[path] = await get(host, '/');
  }
  const undone = { after: 1, old: 1 };
  const kept = { a: 'newer', after: 1, scheduled: '/a' };
  assert.deepEqual(found, { '/kept': kept, '/thrown': undone, '/rejected': undone, '/inner': kept, '/outer': undone, '/cancelled': undone });
});

test('a POST that only reads has its body', async () => {
  const echo = { fetch: async (request) => new Response(await request.text()) };
  const host = { requestOf: (url, init) => new Request(url, init), headersOf: (response) => [...response.headers], bodyOf: (response) => response.text() };
  const request = { position: 0, method: 'POST', path: '/search', query: '', headers: [], body: new TextEncoder().encode('words') };
  const { body } = await answer(echo, host, { timeMs: 0n, seed: 0n, firstCommand: 0n }, request, false);
  assert.equal(body, 'words');
});

test('a browser keeps its cookies', async () => {
  const host = new TestHost({
    fetch(request) {
      const name = new URL(request.url).pathname.slice(4);
      if (request.method === 'GET') return new Response(request.headers.get('cookie') + request.headers.get('accept'));
      return new Response('', { headers: [['set-cookie', `name=${name}; Max-Age=60; Path=/`], ['set-cookie', 'theme=dark']] });
    },
  });
  const seen = async (name, headers = { accept: '' }) => (await host.browser(name).fetch('/', { headers })).text();
  await host.browser('ann').call('POST /in/ann');
  await host.browser('bob').call('POST /in/bob');
  assert.equal(await seen('ann', { accept: ' text/html' }), 'name=ann; theme=darktext/html');
  assert.equal(await seen('bob'), 'name=bob; theme=dark');
  assert.equal(await seen('cid'), 'null');
  await host.advance(60_000);
  assert.equal(await seen('ann'), 'theme=dark');
});

test('a command with a key happens once', async () => {
  const host = new TestHost({ fetch: (_, { context }) => new Response(context.id) });
  const send = async (key, body) => {
    const reply = await host.fetch('/', { method: 'POST', headers: { 'idempotency-key': key }, body });
    return [reply.status, Number(await reply.text()), reply.headers.has('idempotent-replayed')];
  };
  assert.deepEqual(await send('a', 'x'), [200, 0, false]);
  assert.deepEqual(await send('a', 'x'), [200, 0, true]);
  assert.deepEqual(await send('b', 'x'), [200, 1, false]);
  assert.equal((await send('a', 'y'))[0], 422);
  await host.advance(600_000);
  assert.deepEqual(await send('a', 'x'), [200, 2, false]);
});

/** Holds seats for two minutes. Its PUT forgets that the hold may have ended. */
const seats = {
  fetch(request, { store, schedule, context }) {
    const { pathname, searchParams } = new URL(request.url);
    const [seat, customer] = [store.get(pathname), searchParams.get('customer')];
    if (request.method === 'GET') return Response.json(seat ?? null);
    if (request.method === 'DELETE') {
      context.requireScheduled();
      if (!seat?.isSold) store.delete(pathname);
      return new Response();
    }
    if (request.method === 'POST' && (seat?.isSold || seat?.endsMs > context.timeMs)) return new Response('taken', { status: 409 });
    if (request.method === 'PUT' && !seat) return new Response('nobody holds it', { status: 404 });
    store.put(pathname, { customer, isSold: request.method === 'PUT', endsMs: context.timeMs + 120_000 });
    schedule.after(120_000, pathname, { method: 'DELETE' });
    return Response.json({ customer });
  },
};
const HOLD = 'POST /seats/{1-3}?customer={ann|bob}';
const BUY = 'PUT /seats/{1-3}?customer={ann|bob}';

/** What simulations report for several seeds: the lines of the test that shows the fault, and what is wrong. */
async function faults(host, requests, always) {
  const found = [];
  const { RAFTLET_SEED } = process.env;
  for (let seed = 0; seed < 2; seed++) {
    process.env.RAFTLET_SEED = seed;
    const message = await host.simulate(requests, always).then(() => 'it finds nothing', (error) => error.message);
    const [, code, why] = /^[^:]*:\n\n([^]*?)\n\n([^]*)\n\nRAFTLET_SEED=/.exec(message) ?? assert.fail(message);
    found.push([code.split('\n').map((line) => line.trim()), why]);
  }
  if (RAFTLET_SEED === undefined) delete process.env.RAFTLET_SEED;
  else process.env.RAFTLET_SEED = RAFTLET_SEED;
  return found;
}

test('a simulation shows how a seat is sold twice', async () => {
  const boughtStays = async (host) => {
    for (const { request, body } of host.history.filter(({ request, status }) => request.startsWith('PUT') && status === 200)) {
      const { customer } = await (await host.fetch(/\/seats\/\d/.exec(request)[0])).json();
      assert.equal(customer, body.customer, 'sold twice');
    }
  };
  for (const [code, why] of await faults(new TestHost(seats), [HOLD, BUY], boughtStays)) {
    assert.equal(code.length, 3, code.join('\n'));
    assert.ok(code.every((line) => line.endsWith('// 200')));
    assert.match(why, /^sold twice/);
  }
});

test('a simulation has late schedules and requests that come twice', async () => {
  const holdsEnd = async (host) => {
    const seat = await (await host.fetch('/seats/1')).json();
    assert.ok(!seat || seat.endsMs >= host.timeMs, 'a hold is over, and still there');
  };
  for (const [code] of await faults(new TestHost(seats), [HOLD], holdsEnd)) {
    assert.deepEqual(code, ["await host.call('POST /seats/1?customer=ann'); // 200", 'host.timeMs += 300000; // 5 minutes later, and scheduled requests are late']);
  }
  const tickets = { fetch: ({ method }, { store, context }) => Response.json(method === 'GET' ? store.count() : store.put(context.id, 1) ?? null) };
  const nobodyHasMore = async (host) => assert.ok((await (await host.fetch('/')).json()) <= host.history.length, 'more than asked for');
  for (const [code] of await faults(new TestHost(tickets), ['POST /'], nobodyHasMore)) {
    assert.deepEqual(code, ["await host.call('POST /'); // 200", "await host.call('POST /'); // 200, sent twice"]);
  }
  await new TestHost(tickets).simulate(['POST /\nidempotency-key:'], nobodyHasMore);
});

test('a simulation finds memory and exceptions by itself', async () => {
  let count = 0;
  for (const [fetch, expected] of [
    [() => Response.json(count++), /^In a replay.*outside the store/],
    [(_, { store }) => (store.put('count', count++), new Response()), /produced different data/],
    [() => count.nothing.at(0), /^The request failed with status 500: .* failed: .*'at'/],
  ]) {
    for (const [code, why] of await faults(new TestHost({ fetch }), ['POST /'])) {
      assert.equal(code.length, 1);
      assert.match(why, expected);
    }
  }
});

test('a simulation is short if much is scheduled', async () => {
  let ticks = 0;
  const tick = (_, { schedule }) => (ticks++, schedule.after(1_000, '/tick'), new Response());
  await new TestHost({ fetch: tick }).simulate(['POST /tick']);
  assert.ok(ticks < 50_000, `${ticks}`);
});

test('a request in a simulation has a caller', async () => {
  const host = new TestHost({
    fetch(request, { context }) {
      if (request.method === 'POST') return new Response('', { headers: { 'set-cookie': 'a=b' } });
      if (request.headers.get('if-match') === '7') throw new Error(request.headers.get('content-type'));
      if (context.caller === 'bob' || request.headers.has('cookie')) throw new Error("isn't welcome");
      return new Response();
    },
  });
  await host.browser('ann').call('POST /in');
  for (const [code] of await faults(host, ['{cid|ann}: GET /'])) assert.deepEqual(code, ["await host.browser('ann').call('GET /'); // 500"]);
  for (const [code, why] of await faults(host, ['PUT /a {"b": 1}\nIf-Match: {6-7}'])) {
    assert.deepEqual(code, [`await host.fetch('/a', {"method":"PUT","headers":{"content-type":"application/json","if-match":"7"},"body":"{\\"b\\": 1}"}); // 500`]);
    assert.match(why, /failed: application\/json/);
  }
  for (const [code] of await faults(host, ['GET /\nraftlet-caller: {ann|bob}'])) assert.deepEqual(code, ["host.caller = 'bob';", "await host.call('GET /'); // 500"]);
});

test('a new version takes over in a simulation', async () => {
  const newer = {
    default: { fetch: (request, { store }) => Response.json(store.get(new URL(request.url).pathname) ?? null) },
    schema: 2,
    migrate(from, { store, cursor }) {
      const [[key, seat] = []] = store.list({ startAfter: cursor, limit: 1 });
      if (seat && !seat.isSold) throw new Error(`${key} isn't sold`);
      if (seat) store.put(key, { customer: seat.customer, from });
      return key;
    },
  };
  const host = new TestHost(seats);
  for (const path of ['/seats/1', '/seats/2']) for (const method of ['POST', 'PUT']) await host.call(`${method} ${path}?customer=ann`);
  await host.upgrade(newer);
  assert.deepEqual(await get(host, '/seats/2'), { customer: 'ann', from: 1 });
  for (const [code, why] of await faults(host, [HOLD, BUY])) {
    assert.deepEqual(code, ["await host.call('POST /seats/3?customer=ann'); // 200", 'await host.upgrade(next); // new version']);
    assert.equal(why.split('\n')[0], "/seats/3 isn't sold");
  }
});

test('a counter that afterRestore moves to the floor repeats no number', async () => {
  const fetch = (_, { store }) => {
    store.put('next', (store.get('next') ?? 0) + 1);
    return Response.json(store.get('next'));
  };
  const host = new TestHost({ default: { fetch }, afterRestore: ({ store, counterFloor }) => store.put('next', counterFloor) });
  const next = async () => (await host.fetch('/', { method: 'POST' })).json();
  const [numbers, backup] = [[await next()], host.backup()];
  for (let round = 0; round < 2; round++) {
    numbers.push(await next(), await next());
    await host.restore(backup);
  }
  numbers.push(await next());
  assert.ok(numbers.every((number, at) => Number.isSafeInteger(number) && number > (numbers[at - 1] ?? 0)), `${numbers}`);
});
