// The JavaScript SDK against `wit/tests/vectors.json`, which the host and the Rust SDK pass too.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { fromBase64, fromHex, toHex, utf8 } from '../runtime/bytes.js';
import { verifyWebhook, hashPassword, verifyPassword } from '../auth/auth.js';
import * as primitives from '../runtime/primitives.js';
import * as sample from './sample/index.js';
import { TestHost } from '../testing/test.js';

const vectors = JSON.parse(readFileSync(new URL('../../tests/vectors.json', import.meta.url), 'utf8'));

test('digests, HMAC and Argon2id', () => {
  for (const { hash, message, digest } of vectors.digests) assert.equal(toHex(primitives.digest(hash, utf8(message))), digest);
  for (const { hash, key, message, tag } of vectors.hmacs) assert.equal(toHex(primitives.hmac(hash, fromHex(key), utf8(message))), tag);
  for (const { password, salt, memoryKib, passes, lanes, output } of vectors.argon2id) {
    assert.equal(toHex(primitives.argon2id(utf8(password), fromHex(salt), memoryKib, passes, lanes, output.length / 2)), output);
  }
  for (const { password, salt, output } of vectors.legacyScrypt) assert.equal(toHex(primitives.legacyScrypt(utf8(password), fromHex(salt))), output);
});

test('signatures', () => {
  for (const { name, verdict, algorithm, hash, pssSaltBytes, exponent, ...vector } of vectors.signatures) {
    const [key, signed] = [fromHex(vectors.keys[vector.key]), [utf8(vector.message), fromHex(vector.signature)]];
    const verify = {
      rsa: () => primitives.verifyRsa(hash, pssSaltBytes, key, fromHex(exponent), ...signed),
      ed25519: () => primitives.verifyEd25519(key, ...signed),
    }[algorithm];
    assert.equal(verify?.() ?? primitives.verifyEcdsa(algorithm, hash, key, ...signed), verdict, name);
  }
});

test('JSON Web Tokens, with hono/jwt', async () => {
  const host = new TestHost(sample);
  for (const vector of vectors.jwts) {
    assert.deepEqual(await (await host.call('POST /verify', vector)).json(), { sub: 'ann' }, vector.alg);
    const forged = await host.call('POST /verify', { ...vector, token: vector.token.replace(/\..*\./, '.e30.') });
    assert.equal(await forged.text(), 'JwtTokenSignatureMismatched', vector.alg);
  }
});

test('stored passwords', () => {
  for (const { name, hash, right, wrong } of vectors.passwords) {
    for (const password of [...right, ...wrong]) assert.equal(verifyPassword(password, hash), right.includes(password), `${name}: ${password}`);
  }
});

test('new passwords', async () => {
  const host = new TestHost({ fetch: async (request) => new Response((await request.json()).password, { status: 201 }) }, {}, { '/signup': hashPassword });
  for (const { text, times, status } of vectors.passwordLengths) {
    const response = await host.call('POST /signup', { password: text.repeat(times) });
    assert.equal(response.status, status, `${times} times ${text}`);
    if (status !== 201) assert.match(await response.text(), / characters/);
  }
  // The same format and parameters as the first stored vector, computed from the composed form.
  const [hash, model] = [await (await host.call('POST /signup', { password: 'Ko\u0308lner Dom' })).text(), vectors.passwords[0].hash];
  const parts = hash.split('$');
  assert.ok(model.startsWith(parts.slice(0, 4).join('$')) && model.length === hash.length, hash);
  assert.deepEqual(primitives.argon2id(utf8('K\u00f6lner Dom'), fromBase64(parts[4]), 7_168, 5, 1, 32), fromBase64(parts[5]));
});

test('webhooks', async (t) => {
  t.mock.method(console, 'error', () => {});
  const machine = { fetch: async (request, env) => Response.json(await verifyWebhook(request, env, 'HOOK_SECRET')) };
  for (const { name, secret, headers, body, status, namesSetting = false } of vectors.webhooks) {
    const host = new TestHost(machine, secret === null ? {} : { HOOK_SECRET: secret });
    host.timeMs = vectors.webhookTime * 1_000 + 999;
    const response = await host.fetch('/hook', { method: 'POST', headers, body });
    assert.deepEqual([response.status, (await response.text()).includes('HOOK_SECRET')], [status, namesSetting], name);
  }
});
