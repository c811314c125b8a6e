// Compares three runtimes: the built module at MODULE_URL, the same module under the test host, and Node.js. `tests/tests/features/cryptography.rs`
// runs it in the parent directory: `node --import ../../../testing/register.js checks/cluster.js`.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { setTimeout } from 'node:timers/promises';
import { exportJWK, generateKeyPair, SignJWT } from 'jose';
import { TestHost } from '../../../testing/test.js';
import * as sample from '../index.js';
import { FROM_NODE, OF_THE_ENGINE, ONLY_BUILT } from './differences.js';
import { generators } from './inputs.js';
import { middleware, packages } from './packages.js';
import { probes, runAll } from './probes.js';

/** Fixed, because rare inputs hit bugs of Node.js. Try others after a change. */
const SEED = Number(process.env.RAFTLET_SEED ?? 1);
/** The number of batches for each probe, and the size of one. */
const [BATCHES, BATCH_INPUTS] = [Number(process.env.BATCHES ?? 3), 50];
const PAGE = readFileSync(new URL('../../../../../docs/services/javascript.md', import.meta.url), 'utf8');
process.env.TZ = 'UTC';

const host = new TestHost(sample);
const built = (path, init) => fetch(`${process.env.MODULE_URL}/checks${path}`, { ...init, redirect: 'manual' });
const tested = (path, init) => host.fetch(`/checks${path}`, init);
const RUNTIMES = Object.entries({ 'the built module': built, 'the test host': tested });

async function probe(send, name, inputs) {
  const response = await send('/probe', { method: 'POST', body: JSON.stringify({ name, inputs }) });
  const text = await response.text();
  assert.equal(response.status, 200, text);
  return JSON.parse(text);
}
const inNode = async (name, inputs) => JSON.parse(JSON.stringify(await runAll({ ...probes, ...packages }[name], JSON.parse(JSON.stringify(inputs)))));

test('the test host has the globals and members of the built module', async () => {
  const [[real], [shown]] = [await probe(built, 'surface', [0]), await probe(tested, 'surface', [0])];
  const isListed = (path) => ONLY_BUILT.some((known) => path === known || path.startsWith(`${known}.`));
  assert.deepEqual({ onlyTested: shown.filter((path) => !real.includes(path)), onlyBuilt: real.filter((path) => !shown.includes(path) && !isListed(path)) }, { onlyTested: [], onlyBuilt: [] });
  for (const path of ONLY_BUILT) assert.ok(real.includes(path) && PAGE.includes(`\`${path.split('.').at(-1)}\``), path);
  for (const [, send] of RUNTIMES) assert.deepEqual(await (await send('/top-level')).json(), ['undefined', 'undefined', 'undefined', true, ['_list']]);
});

for (const [name, generate] of Object.entries(generators(SEED))) {
  test(`${name} gives the results of Node.js (RAFTLET_SEED=${SEED})`, async () => {
    for (let batch = 0; batch < (name in packages ? 1 : BATCHES); batch++) {
      const inputs = Array.from({ length: BATCH_INPUTS }, () => generate());
      const expected = await inNode(name, inputs);
      assert.ok(expected.some((result) => !String(result).startsWith('throws')), 'every input is invalid');
      for (const [runtime, send] of RUNTIMES) {
        const results = await probe(send, name, inputs);
        inputs.forEach((input, at) => assert.deepEqual({ runtime, input, result: results[at] }, { runtime, input, result: expected[at] }));
      }
    }
  });
}

test('the known differences exist, and are those of the manual', async () => {
  const all = [...FROM_NODE, ...OF_THE_ENGINE];
  for (const [expression, result, { isVersionDependent } = {}] of all) {
    assert.deepEqual(await probe(built, 'evaluate', [expression]), [result], expression);
    if (!isVersionDependent) assert.notDeepEqual(await inNode('evaluate', [expression]), [result], expression);
  }
  assert.deepEqual(await probe(tested, 'evaluate', FROM_NODE.map(([expression]) => expression)), FROM_NODE.map(([, result]) => result));
  const rows = PAGE.split('\n## Differences from Node.js')[1].split('\n## ')[0].matchAll(/\| `([^`]+)` \| `([^`]+)` \|$/gm);
  assert.deepEqual([...rows].map(([, expression, result]) => [expression, JSON.parse(result)]), all.map((known) => known.slice(0, 2)));
});

test('what is not supported throws', async () => {
  const cases = [
    ...['toLocaleString', 'toLocaleDateString', 'toLocaleTimeString'].flatMap((method) => [
      [`new Date().${method}('en-US', { timeZone: 'Europe/Berlin' })`, /option timeZone: Europe\/Berlin/],
      [`new Date().${method}(undefined, { hour12: false })`, /option hour12/],
      [`new Date().${method}(['de-DE', 'en-US'])`, /only the locale en-US/],
    ]),
    ...['(1)', '1n', '[1]', '[new Date()]', 'Uint8Array.of(1)'].flatMap((value) => [
      [`${value}.toLocaleString('en-GB')`, /only the locale en-US/],
      [`${value}.toLocaleString('en-US', { style: 'percent' })`, /option style/],
    ]),
    ["'a'.localeCompare('b', 'sv')", /only the locale en-US/],
    ["'a'.localeCompare('b', undefined, { numeric: true })", /option numeric/],
    ["'i'.toLocaleUpperCase('tr')", /only the locale en-US/],
    ["'I'.toLocaleLowerCase(['tr-TR'])", /only the locale en-US/],
    ["new TextDecoder('latin1')", /only UTF-8/],
    ...['Intl', 'Buffer', 'process', 'setImmediate', 'ReadableStream', 'WebAssembly'].map((name) => [name, /is not defined/]),
    ...['setTimeout', 'setInterval', 'fetch', 'AbortSignal.timeout'].map((name) => [`${name}()`, /a replicated module has no/]),
    ['crypto.subtle.generateKey()', /not supported/],
  ];
  for (const [runtime, send] of RUNTIMES) {
    const messages = await probe(send, 'message', cases.map(([expression]) => expression));
    cases.forEach(([expression, expected], at) => assert.match(messages[at], expected, `${expression} in ${runtime}: ${messages[at]}`));
  }
});

test('jose verifies a token with a public key', async () => {
  const { publicKey, privateKey } = await generateKeyPair('ES256');
  const input = { token: await new SignJWT({ sub: 'ann' }).setProtectedHeader({ alg: 'ES256' }).sign(privateKey), jwk: await exportJWK(publicKey) };
  for (const [, send] of RUNTIMES) assert.deepEqual(await probe(send, 'joseVerify', [input]), [{ sub: 'ann' }]);
});

test("Hono's middleware responds as in Node.js", async () => {
  const post = (type, body, headers) => ({ method: 'POST', headers: { 'content-type': type, ...headers }, body });
  const origin = (origin) => ({ headers: { origin } });
  const tag = (await middleware.request('/etag')).headers.get('etag');
  const cookie = (await middleware.request('/cookies')).headers.getSetCookie().map((text) => text.split(';')[0]).join('; ');
  const requests = [
    ...['/cors', '/etag', '/secure', '/id', '/logger', '/pretty?pretty', '/html?text=%3C%C3%A9', '/redirect', '/cookies'].map((path) => [path]),
    ['/cors', origin('https://example.com')],
    ['/cors', origin('https://example.org')],
    ['/csrf', post('text/plain', 'a')],
    ['/csrf', post('application/json', '1')],
    ['/etag', { headers: { 'if-none-match': tag } }],
    ['/cookies', { headers: { cookie } }],
    ['/cookies', { headers: { cookie: cookie.replace('ann', 'bob') } }],
    ...['12345678', '123456789'].map((body) => ['/limit', post('text/plain', body)]),
    ...['{"a":"é"}', '{'].map((body) => ['/json', post('application/json', body)]),
    ['/form', post('application/x-www-form-urlencoded', 'a=1&a=2&b=100%')],
    ['/form', post('multipart/form-data; boundary=x', '--x\r\nContent-Disposition: form-data; name="a"\r\n\r\né\r\n--x--\r\n')],
  ];
  for (const [path, init] of requests) {
    const expected = await middleware.request(path, init);
    const names = [...expected.headers.keys()];
    const seen = async (response) => [response.status, names.map((name) => response.headers.get(name)), await response.clone().text()];
    for (const [runtime, send] of RUNTIMES) assert.deepEqual([runtime, path, await seen(await send(`/hono${path}`, init))], [runtime, path, await seen(expected)]);
  }
});

test("packages that can't work name what is missing", async () => {
  const paths = { '/stream': /TransformStream is not defined/, '/sse': /TransformStream is not defined/, '/timeout': /no setTimeout/, '/compress': /CompressionStream is not defined/ };
  for (const [, send] of RUNTIMES) {
    for (const [path, expected] of Object.entries(paths)) assert.match(await (await send(`/hono${path}`, { headers: { 'accept-encoding': 'gzip' } })).text(), expected);
    const [intlFormat, encrypt] = await probe(send, 'unsupported', ['intlFormat', 'encrypt']);
    assert.match(intlFormat, /Intl is not defined/);
    assert.match(encrypt, /AES-GCM is not supported/);
  }
});

test(`the store equals a map, and what is missing is undefined (RAFTLET_SEED=${SEED})`, async () => {
  for (const [runtime, send] of RUNTIMES) {
    for (let run = 0; run < 6; run++) assert.equal(await (await send(`/store/${SEED + run}`, { method: 'POST' })).text(), '["undefined","undefined"]', runtime);
  }
});

test('the log has the request, the message and the position of an exception', { timeout: 60_000 }, async () => {
  const source = readFileSync(new URL('failing.js', import.meta.url), 'utf8').split('\n');
  const cases = { caught: ['GET', 'RangeError: lone'], package: ['GET', 'expected string'], value: ['POST', 'scores/ann'], silent: ['GET', 'TypeError'] };
  for (const [name, [method, message]] of Object.entries(cases)) {
    assert.equal((await built(`/failing/${name}?key=hidden`, { method })).status, 500);
    const entry = () => execFileSync(process.env.RAFTLET, ['module', 'logs', '--admin', process.env.ADMIN], { encoding: 'utf8' }).split(`${method} /checks/failing/${name} failed: `)[1];
    while (!entry()) await setTimeout(50);
    const line = source.findIndex((text) => text.endsWith(`// ${name}`)) + 1;
    assert.match(entry(), new RegExp(`^[^]*${message}[^]*checks/failing\\.js:${line}:\\d+`));
    assert.doesNotMatch(entry(), /hidden|user\.js/);
  }
});
