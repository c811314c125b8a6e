// What a module and its test see of each other's globals. `tests/sample/checks/cluster.js` compares the module's side with a built module.
import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { test } from 'node:test';
import { fileURLToPath } from 'node:url';
import { beginTopLevel } from '../testing/node-globals.js';
import { TestHost } from '../testing/test.js';

const hostOf = (work) => new TestHost({ fetch: async () => Response.json(await work()) });
const resultOf = async (work) => (await hostOf(work).fetch('/')).json();

test("a handler doesn't see Node's globals or its time zone, and the test keeps them", async (t) => {
  const zone = process.env.TZ;
  t.after(() => (zone === undefined ? delete process.env.TZ : (process.env.TZ = zone)));
  process.env.TZ = 'Asia/Tokyo';
  const look = () => [typeof Buffer, typeof process, typeof Intl, typeof ReadableStream, typeof Response.error, new Date().constructor === Date, new Date(0).getHours()];
  const outside = look();
  assert.deepEqual(await resultOf(look), [...Array(5).fill('undefined'), true, 0]);
  assert.deepEqual([look(), outside.at(-1)], [outside, 9]);
});

test('code of the test that runs concurrently with requests keeps its globals', async () => {
  const host = hostOf(async () => {
    for (let step = 0; step < 20; step++) await null;
    return typeof Intl;
  });
  const client = async (delay) => {
    const seen = await (await host.fetch('/')).json();
    for (let step = 0; step < delay; step++) assert.equal(await Promise.resolve(typeof Intl), 'object');
    return seen;
  };
  assert.deepEqual(await Promise.all([0, 30, 60].map(client)), Array(3).fill('undefined'));
});

test("a handler may return a response of Node's, and wait for its test", async () => {
  const response = new Response('made outside', { status: 201 });
  const { setImmediate } = globalThis;
  const fetch = () => new Promise((resolve) => setImmediate(() => resolve(typeof WebAssembly === 'object' ? response : new Response("Node's globals are missing"))));
  const reply = await new TestHost({ fetch }).fetch('/');
  assert.deepEqual([reply instanceof Response, reply.status, await reply.text()], [true, 201, 'made outside']);
});

test('every source of random bytes throws at the top level', () => {
  const end = beginTopLevel();
  try {
    for (const call of [() => crypto.getRandomValues(new Uint8Array(1)), () => crypto.randomUUID(), () => crypto.subtle.generateKey()]) assert.throws(call, /context\.secret/);
  } finally {
    end();
  }
});

/** Runs a test script in a project that has a package with one variant for Node.js and one for other runtimes. */
function runProject(t, main, script, ...options) {
  const cwd = mkdtempSync(join(tmpdir(), 'raftlet-test-'));
  t.after(() => rmSync(cwd, { recursive: true }));
  const files = {
    'package.json': JSON.stringify({ type: 'module', main: 'src/index.js' }),
    'node_modules/dual/package.json': JSON.stringify({ type: 'module', exports: { node: './node.js', default: './web.js' } }),
    'node_modules/dual/node.js': "const Loaded = Date; export const variant = () => new Date().constructor === Loaded && Buffer.from('node').toString();",
    'node_modules/dual/web.js': "export const variant = () => 'web';",
    'src/index.js': `import { variant } from 'dual';\n${main}`,
    'test.js': `import app from './src/index.js'; import { TestHost } from 'raftlet/test'; const host = new TestHost(app); ${script}`,
  };
  for (const [file, text] of Object.entries(files)) {
    mkdirSync(dirname(join(cwd, file)), { recursive: true });
    writeFileSync(join(cwd, file), text);
  }
  symlinkSync(dirname(dirname(fileURLToPath(import.meta.url))), join(cwd, 'node_modules/raftlet'));
  return spawnSync(process.execPath, [...options, 'test.js'], { cwd, encoding: 'utf8' });
}

const REGISTER = ['--import', 'raftlet/register'];
const PRINT = "console.log(await (await host.fetch('/')).text());";
const LOOK = 'const top = typeof Intl; export default { fetch: () => new Response([top, variant(), typeof Buffer].join()) };';

test('raftlet/register gives the top level the globals and the packages of the build', (t) => {
  assert.equal(runProject(t, LOOK, PRINT, ...REGISTER).stdout, 'undefined,web,undefined\n');
  assert.match(runProject(t, 'export default { id: crypto.randomUUID() };', '', ...REGISTER).stderr, /context\.secret[^]*src\/index\.js:2/);
});

test("without raftlet/register, Node's variants of packages keep working", (t) => {
  assert.equal(runProject(t, LOOK, PRINT).stdout, 'object,node,undefined\n');
});

test('a missing global is logged with advice, and a promise that never settles is an error', (t) => {
  const main = "export default { fetch: (request) => (request.method === 'GET' ? Buffer.from('') : new Promise(() => {})) };";
  const { stdout, stderr } = runProject(t, main, `${PRINT} await host.call('POST /').catch((error) => console.log(error.message, typeof Buffer));`, ...REGISTER);
  assert.match(stderr, /Buffer is not defined \(a replicated module has no Buffer: use Uint8Array/);
  assert.match(stdout, /never settles function/);
});
