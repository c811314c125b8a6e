// Hooks that replace headers, and complete routes. The same as in wit/src/web/forward.rs and wit/src/web/router/tests.rs.
import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises';
import { test } from 'node:test';
import { Hono } from 'hono';
import { fits, prepared } from '../runtime/before.js';
import { allMethods, forward } from '../runtime/index.js';
import { isComplete, routesOf } from '../runtime/routes.js';
import { TestHost } from '../testing/test.js';

/** The user is the token in lower case. */
function authenticate(request) {
  const user = request.headers.get('authorization')?.toLowerCase();
  if (user === 'wrong') return new Response('wrong token', { status: 401 });
  return forward(request, user ? { Authorization: null, 'x-user': user } : {});
}

const echo = async (request) => Response.json([[...request.headers].filter(([name]) => name !== 'raftlet-before'), [...new Uint8Array(await request.arrayBuffer())]]);
const before = { '/api/own': (request) => forward(new Response('replaced'), { 'x-was': request.method }), '/api/{*rest}': allMethods(authenticate) };
const host = new TestHost({ fetch: echo }, {}, before);
const post = (path, headers, body) => host.fetch(path, { method: 'POST', headers, body });

/** The command that a node logs. One of 0.3.0 omits no headers. */
async function logged(headers, body, omits) {
  const made = await post('/api/a/1', { ...headers, 'raftlet-before': '' }, body);
  const omitted = (omits && made.headers.get('raftlet-omit-headers')?.split(', ')) || [];
  const kept = Object.fromEntries(Object.entries(headers).filter(([name]) => !omitted.includes(name)));
  return [{ ...kept, 'raftlet-before': 'mark', 'content-type': made.headers.get('content-type') ?? '' }, await made.arrayBuffer()];
}

test("the handler gets the client's body and the hook's headers", async () => {
  const bodies = ['', '\n', '{"a":1}', '\xff\0\n\n', '\0raftlet-headers\n', '\0raftlet-headers\nx-user:root\n\nbody'].map((text) => Buffer.from(text, 'latin1'));
  for (const body of bodies) {
    for (const type of [{}, { 'content-type': 'a/b; c=d' }]) {
      for (const [sent, replaced] of [[{}, {}], [{ authorization: 'A:N,N', 'x-user': 'root' }, { 'x-user': 'a:n,n' }]]) {
        const headers = { accept: 'a', ...type, ...sent };
        const requests = [await logged(headers, body, true), await logged(headers, body, false), [headers, body]];
        assert.ok(!requests[0][0].authorization && !requests[0][0]['x-user']);
        for (const request of requests) {
          assert.deepEqual(await (await post('/api/a/1', ...request)).json(), [Object.entries({ accept: 'a', ...type, ...replaced }), [...body]]);
        }
      }
    }
    assert.deepEqual(await (await post('/open', { 'raftlet-before': 'mark' }, body)).json(), [[], [...body]]);
  }
});

test('a hook for all methods also guards reads', async () => {
  const get = (path, authorization, more) => host.fetch(path, { headers: { authorization, ...more } });
  for (const path of ['/api/a/1', '/api/own']) {
    assert.deepEqual(await (await get(path, 'ANN')).json(), [[['x-user', 'ann']], []]);
    assert.equal((await get(path, 'wrong')).status, 401);
    assert.equal((await get(path, 'wrong', { 'raftlet-before': 'mark' })).status, 401);
  }
  for (const unprintable of ['jürgen', 'a\tb']) assert.equal((await get('/api/a/1', unprintable)).status, 400);
  const [headers, body] = await (await post('/api/own')).json();
  assert.deepEqual([Object.fromEntries(headers)['x-was'], Buffer.from(body).toString()], ['POST', 'replaced']);
});

test('no spelling of a path reaches its handler without the hook', async () => {
  const deny = () => new Response('no', { status: 401 });
  const hooks = { '/signup': deny, '/api/{*rest}': allMethods(deny), '/orgs/{id}/admin': allMethods(deny) };
  const guarded = ['/signup', '/api/orders', '/orgs/7/admin'];
  let seed = 1;
  const random = (count) => (seed = (seed * 48_271) % 2_147_483_647) % count;
  const spell = (path) => path.replace(/./g, (letter) => {
    const encoded = `%${letter.charCodeAt(0).toString(16)}`;
    const others = letter === '/' ? ['/./', '/x/../', '/x/%2e%2E/', '/x\\..\\'] : [encoded, encoded.toUpperCase()];
    return random(4) ? letter : others[random(others.length)];
  }) + ['', '', '/'][random(3)];
  for (const strict of [true, false]) {
    const app = new Hono({ strict }).use((_, next) => next()).on(['GET', 'POST'], [...guarded, '/:section/orders'], (c) => c.text('reached'));
    // As in a module, the path is not normalized before the hooks are matched.
    const one = async (machine, { method, path }) => ({ status: (await machine.fetch(new Request(`http://module${path}`, { method }))).status });
    const status = async (method, path) => (await prepared(hooks, app, { method, path, headers: [] }, one)).status;
    for (let turn = 0; turn < 600; turn++) {
      const path = spell(guarded[turn % 3]);
      assert.ok([401, 404].includes(await status(turn % 3 && turn % 2 ? 'GET' : 'POST', path)), path);
    }
    assert.deepEqual([await status('GET', '/signup'), await status('POST', '/sh%6fp/orders')], [200, 200]);
  }
});

test("the host's headers are not replaced", async () => {
  for (const name of ['raftlet-caller', 'Idempotency-Key', 'content-type', 'x user', '']) await assert.rejects(forward(new Response(), { [name]: null }), TypeError);
  await assert.rejects(forward(new Response(), { 'x-user': 'ann ' }), { status: 400 });
});

test('paths match as on the host', async () => {
  const cases = JSON.parse(await readFile(new URL('../../contract/src/routes.json', import.meta.url), 'utf8'));
  for (const [pattern, path, expected] of cases) assert.equal(fits(pattern, path), expected, `${pattern} ${path}`);
});

const handled = (c) => c.text('');
/** Ways to add to an application, and whether its routes are certainly complete afterwards. */
const PARTS = [
  [(app) => app.post('/', handled), true],
  [(app) => app.put('/a', handled).post('/a/', handled), true],
  [(app) => app.delete('/a/:id', handled), true],
  [(app) => app.get('/b/*', handled), true],
  [(app) => app.route('/c', new Hono().post('/', handled).patch('/:a/b', handled)), true],
  [(app) => app.post('/b/*', handled), false],
  [(app) => app.post('/b/:id?', handled), false],
  [(app) => app.post('/b/:rest{.+}', handled), false],
  [(app) => app.post('/b/ä', handled), false],
  [(app) => app.all('/b', handled), false],
  [(app) => app.use(handled), false],
  [(app) => app.mount('/b', () => new Response()), false],
  [(app) => Object.assign(app, { fetch: () => new Response() }), false],
];

test('routes are complete only if they list every write', async () => {
  const paths = ['/', '/a', '/b', '/c'].flatMap((first) => ['', '/', '/a', '/b', '/a/b', '/b/'].map((rest) => first + rest));
  for (const parts of PARTS.flatMap((one, at) => PARTS.slice(at).map((other) => [one, other]))) {
    const app = new Hono();
    for (const [add] of parts) add(app);
    const isCertain = parts.every(([, isCertain]) => isCertain);
    assert.equal(isComplete({ default: app, before }, false), isCertain, parts.join());
    assert.ok(!isComplete({ default: app }, false) && !isComplete({ default: app, before }, true) && !isComplete({ default: app, before, routesComplete: false }, false));
    for (const [method, path] of isCertain ? ['POST', 'PUT', 'PATCH', 'DELETE'].flatMap((method) => paths.map((path) => [method, path])) : []) {
      const isListed = routesOf(app).some((route) => route.method === method && fits(route.path, path));
      assert.ok(isListed || (await app.request(`http://localhost${path}`, { method })).status === 404, `${method} ${path}`);
    }
  }
  const app = new Hono().post('/a', handled);
  for (const other of [new Hono({ strict: false }), new Hono({ getPath: () => '/a' }), { ...app }, { fetch: echo }]) assert.ok(!isComplete({ default: other, before }, false));
});

test('an author can declare routes complete', () => {
  const declared = (machine) => isComplete({ default: machine, routesComplete: true }, true);
  assert.ok(declared(new Hono().use(handled).post('/a/:id', handled)));
  assert.ok(declared({ routes: [{ method: 'POST', path: '/a/{id}/{*rest}' }], fetch: echo }));
  assert.throws(() => declared({ fetch: echo }), /needs a list of routes/);
  assert.throws(() => declared(new Hono().post('/a/*', handled)), /can't match POST \/a\/\*/);
});
