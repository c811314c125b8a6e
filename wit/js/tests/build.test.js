// Which modules import the host's cryptography, and so need feature level 4, and what the build says about a module's top level.
import assert from 'node:assert/strict';
import { spawn, spawnSync } from 'node:child_process';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { test } from 'node:test';
import { fileURLToPath } from 'node:url';

const here = (file) => fileURLToPath(new URL(file, import.meta.url));

/** Builds a module that runs `topLevel`, and whose handler has this expression. */
function build(t, topLevel, expression, ...options) {
  const cwd = mkdtempSync(join(tmpdir(), 'raftlet-build-'));
  t.after(() => rmSync(cwd, { recursive: true }));
  writeFileSync(join(cwd, 'package.json'), JSON.stringify({ name: 'built', main: 'index.js' }));
  writeFileSync(join(cwd, 'index.js'), `import * as sdk from ${JSON.stringify(here('../auth/auth.js'))}; ${topLevel}; export default { fetch: (...values) => ${expression} };`);
  return { cwd, ...spawnSync(process.execPath, [here('../build.js'), ...options], { cwd, encoding: 'utf8' }) };
}

function importsCrypto(t, expression, ...options) {
  const { cwd, status, stderr } = build(t, '', expression, ...options);
  assert.deepEqual([status, stderr], [0, '']);
  return readFileSync(join(cwd, 'dist/built.wasm')).includes('raftlet:machine/crypto');
}

test('sessions, limits and the word "subtle" in a page need no cryptography', (t) => {
  assert.equal(importsCrypto(t, `[new sdk.Sessions(...values), new sdk.RateLimit(1, 1), crypto.randomUUID(), '<style>p.subtle {}</style>']`), false);
});

test('crypto.subtle is found under another name', (t) => {
  assert.equal(importsCrypto(t, `(({ subtle: other }) => other.digest())(crypto)`), true);
});

test('a module that is built for feature level 3 computes everything itself', (t) => {
  const everything = `[crypto.subtle, sdk.hashPassword, sdk.verifyWebhook, sdk.checkIdToken]`;
  assert.equal(importsCrypto(t, everything, '--feature-level', '3'), false);
});

test('a build is for production unless NODE_ENV says otherwise', (t) => {
  const { cwd } = build(t, 'throw new Error(`built for ${process.env.NODE_ENV}`)', '1');
  for (const [NODE_ENV, expected] of [[undefined, 'production'], ['test', 'production'], ['development', 'development']]) {
    const { stderr } = spawnSync(process.execPath, [here('../build.js')], { cwd, encoding: 'utf8', env: { ...process.env, NODE_ENV } });
    assert.match(stderr, new RegExp(`built for ${expected}`));
  }
});

test('random bytes at the top level fail the build', (t) => {
  const { status, stderr } = build(t, 'const key = crypto.getRandomValues(new Uint8Array(32))', 'key');
  assert.equal(status, 1);
  assert.match(stderr, /top level failed: .*crypto\.getRandomValues.*context\.secret.*\n.*index\.js:1:\d+/);
});

test('the clock, Math.random and a caught request for random bytes at the top level are warnings', (t) => {
  const { cwd, status, stderr } = build(t, 'export const schema = 258; const made = [new Date(), Math.random()]; try { crypto.randomUUID(); } catch {}', 'made');
  assert.equal(status, 0);
  assert.match(stderr, /^warning: .*clock.*\nwarning: .*Math\.random.*\nwarning: .*random bytes.*\n$/);
  assert.ok(readFileSync(join(cwd, 'dist/built.wasm'), 'latin1').endsWith('\0\x18\x0eraftlet:module\x02\x01\0\0built'));
});

test('for `raftlet dev`, one process builds each version and survives errors', async (t) => {
  const { cwd } = build(t, 'syntax error', '1');
  const child = spawn(process.execPath, [here('../build.js')], { cwd, env: { ...process.env, RAFTLET_RELOAD: '1', NODE_ENV: 'development' }, stdio: ['pipe', 'pipe', 'ignore'] });
  t.after(() => child.stdin.end());
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  const result = () => lines.next().then(({ value }) => (value.startsWith('raftlet-build: ') ? value : result()));
  assert.equal(await result(), 'raftlet-build: failed');
  // The last version needs another host function than the prepared compilation has.
  for (const [topLevel, text] of [['null.a'], ['', 'second version'], ['globalThis.f = (store) => store.count()', 'scan-heads']]) {
    writeFileSync(join(cwd, 'index.js'), `${topLevel}; export default { fetch: () => 'second version' };`);
    child.stdin.write('prepare\nbuild\n');
    assert.equal(await result(), `raftlet-build: ${text ? 'succeeded' : 'failed'}`);
    if (text) assert.ok(readFileSync(join(cwd, 'dist/built.wasm')).includes(text));
  }
});
