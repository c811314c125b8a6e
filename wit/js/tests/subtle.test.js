// `crypto.subtle` against Node's, on generated input. Set SEED to repeat the choices of a run.
import assert from 'node:assert/strict';
import { createHash, generateKeyPairSync } from 'node:crypto';
import { test } from 'node:test';
import * as sample from './sample/index.js';
import { subtle } from '../runtime/subtle.js';
import { TestHost } from '../testing/test.js';

const node = crypto.subtle;
const seed = process.env.SEED ?? String(Date.now());
let drawn = 0;
const bytes = (length) => new Uint8Array(createHash('shake256', { outputLength: length }).update(`${seed}/${drawn++}`).digest());
const below = (limit) => new DataView(bytes(4).buffer).getUint32(0) % limit;
const pick = (...values) => values[below(values.length)];
const SHA_2 = ['SHA-256', 'SHA-384', 'SHA-512'];

/** The same bytes as one of the kinds of BufferSource. */
function source(data) {
  const padded = Uint8Array.of(1, 2, 3, ...new Uint8Array(data), 4);
  const view = padded.subarray(3, -1);
  return pick(view, view.slice().buffer, new DataView(padded.buffer, 3, view.length), Buffer.from(view));
}

/** Half of the time with a flipped bit, or a byte less or more. */
function damaged(data) {
  const copy = new Uint8Array(data).slice();
  const flipped = copy.map((byte, at) => (at === below(copy.length) || at === 0 ? byte ^ (1 << below(8)) : byte));
  return pick(copy, copy, copy, flipped, copy.subarray(1), Uint8Array.of(...copy, 0));
}

const shown = ({ type, extractable, algorithm, usages }) => ({ type, extractable, usages: usages.toSorted(), algorithm: { ...algorithm } });

async function imported(...values) {
  const keys = await Promise.all([subtle, node].map((one) => one.importKey(...values)));
  assert.deepEqual(shown(keys[0]), shown(keys[1]));
  return keys;
}

test(`digests and HMACs are Node's (seed ${seed})`, async () => {
  for (let round = 0; round < 200; round++) {
    const [name, data, secret] = [pick('SHA-1', ...SHA_2), source(bytes(below(300))), bytes(1 + below(200))];
    const hash = pick(name, name.toLowerCase(), { name });
    assert.deepEqual(await subtle.digest(hash, data), await node.digest(hash, data));
    const format = pick(['raw', source(secret)], ['jwk', { kty: 'oct', k: Buffer.from(secret).toString('base64url') }]);
    const [ours, theirs] = await imported(...format, { name: pick('HMAC', 'hmac'), hash }, pick(true, false), ['sign', 'verify']);
    const tag = await node.sign('HMAC', theirs, data);
    assert.deepEqual(await subtle.sign({ name: 'HMAC' }, ours, data), tag);
    const other = source(damaged(tag));
    assert.equal(await subtle.verify('HMAC', ours, other, data), await node.verify('HMAC', theirs, other, data));
  }
});

const pairs = {
  rsa: generateKeyPairSync('rsa', { modulusLength: 2_048 }),
  'P-256': generateKeyPairSync('ec', { namedCurve: 'P-256' }),
  'P-384': generateKeyPairSync('ec', { namedCurve: 'P-384' }),
  ed25519: generateKeyPairSync('ed25519'),
};
const exported = (key, format) => key.export(format === 'jwk' ? { format } : { format: 'der', type: format });

test(`signatures are verified as by Node (seed ${seed})`, async () => {
  const seen = new Set();
  for (let round = 0; round < 200; round++) {
    const [hash, namedCurve] = [pick(...SHA_2), pick('P-256', 'P-384')];
    const [{ publicKey, privateKey }, algorithm] = pick(
      [pairs.rsa, { name: 'RSASSA-PKCS1-v1_5', hash }],
      [pairs.rsa, { name: 'RSA-PSS', hash, saltLength: below(65) }],
      [pairs[namedCurve], { name: 'ECDSA', namedCurve, hash }],
      [pairs.ed25519, { name: 'Ed25519' }],
    );
    const format = pick('jwk', 'spki', algorithm.name.startsWith('RSA') ? 'spki' : 'raw');
    const data = await node.exportKey(format, await node.importKey('spki', exported(publicKey, 'spki'), algorithm, true, ['verify']));
    const [ours, theirs] = await imported(format, format === 'jwk' ? data : source(data), algorithm, pick(true, false), ['verify']);
    const message = bytes(1 + below(200));
    const signature = await node.sign(algorithm, await node.importKey('pkcs8', exported(privateKey, 'pkcs8'), algorithm, false, ['sign']), message);
    // OpenSSL accepts an RSA-PSS signature without its leading zero, and RFC 8017 doesn't.
    const values = pick([new Uint8Array(signature)[0] ? damaged(signature) : signature, message], [signature, damaged(message)]).map(source);
    const isValid = await node.verify(algorithm, theirs, ...values);
    assert.equal(await subtle.verify(algorithm, ours, ...values), isValid, `${JSON.stringify(algorithm)} in round ${round}`);
    seen.add(`${algorithm.name} ${isValid}`);
  }
  assert.equal(seen.size, 8, 'each algorithm had valid and invalid signatures');
});

const [HMAC, RSA, ECDSA] = [{ name: 'HMAC', hash: 'SHA-256' }, { name: 'RSASSA-PKCS1-v1_5', hash: 'SHA-256' }, { name: 'ECDSA', namedCurve: 'P-256' }];
const [rsaJwk, ecJwk, rsaSpki] = [exported(pairs.rsa.publicKey, 'jwk'), exported(pairs['P-256'].publicKey, 'jwk'), exported(pairs.rsa.publicKey, 'spki')];
const failure = (promise) => promise.then(() => 'no error', (error) => error.name);

test('mistakes have the same error names as in Node', async () => {
  const key = (one, usage) => one.importKey('raw', bytes(8), HMAC, false, [usage]);
  for (const [name, mistake] of [
    ['NotSupportedError', (one) => one.digest('MD5', bytes(1))],
    ['TypeError', (one) => one.digest('SHA-256', 'text')],
    ['TypeError', (one) => one.importKey('pem', bytes(8), HMAC, false, ['sign'])],
    ['TypeError', (one) => one.importKey('raw', bytes(8), { name: 'HMAC' }, false, ['sign'])],
    ['TypeError', (one) => one.importKey('raw', bytes(8), HMAC, false, ['fly'])],
    ['SyntaxError', (one) => one.importKey('raw', bytes(8), HMAC, false, ['encrypt'])],
    ['SyntaxError', (one) => one.importKey('raw', bytes(8), HMAC, false, [])],
    ['SyntaxError', (one) => one.importKey('jwk', rsaJwk, RSA, false, ['sign'])],
    ['DataError', (one) => one.importKey('raw', bytes(0), HMAC, false, ['sign'])],
    ['DataError', (one) => one.importKey('raw', bytes(8), { ...HMAC, length: 128 }, false, ['sign'])],
    ['DataError', (one) => one.importKey('jwk', ecJwk, RSA, false, ['verify'])],
    ['DataError', (one) => one.importKey('jwk', { ...rsaJwk, alg: 'RS384' }, RSA, false, ['verify'])],
    ['DataError', (one) => one.importKey('jwk', { ...rsaJwk, use: 'enc' }, RSA, false, ['verify'])],
    ['DataError', (one) => one.importKey('jwk', { ...rsaJwk, key_ops: ['encrypt'] }, RSA, false, ['verify'])],
    ['DataError', (one) => one.importKey('jwk', { ...rsaJwk, ext: false }, RSA, true, ['verify'])],
    ['DataError', (one) => one.importKey('jwk', ecJwk, { ...ECDSA, namedCurve: 'P-384' }, false, ['verify'])],
    ['DataError', (one) => one.importKey('raw', Uint8Array.of(4, ...bytes(64)), ECDSA, false, ['verify'])],
    ['DataError', (one) => one.importKey('spki', rsaSpki, ECDSA, false, ['verify'])],
    ['DataError', (one) => one.importKey('spki', rsaSpki.subarray(0, below(rsaSpki.length)), RSA, false, ['verify'])],
    ['NotSupportedError', (one) => one.importKey('raw', bytes(256), RSA, false, ['verify'])],
    ['TypeError', (one) => one.sign('HMAC', {}, bytes(1))],
    ['InvalidAccessError', async (one) => one.sign('HMAC', await key(one, 'verify'), bytes(1))],
    ['InvalidAccessError', async (one) => one.verify(RSA, await key(one, 'verify'), bytes(1), bytes(1))],
  ]) {
    assert.deepEqual([await failure(mistake(subtle)), await failure(mistake(node))], [name, name], `${mistake} (seed ${seed})`);
  }
});

test('a module under test has only what the cluster supports', async () => {
  const methods = Object.getOwnPropertyNames(Object.getPrototypeOf(node)).filter((name) => name in subtle && name !== 'constructor');
  assert.equal(methods.length, 12);
  const attempts = [
    ...methods.filter((name) => !['digest', 'importKey', 'sign', 'verify'].includes(name)).map((name) => () => crypto.subtle[name]()),
    () => crypto.subtle.importKey('raw', bytes(16), 'AES-GCM', false, ['encrypt']),
    () => crypto.subtle.importKey('raw', bytes(16), 'PBKDF2', false, ['deriveBits']),
    () => crypto.subtle.importKey('pkcs8', exported(pairs.rsa.privateKey, 'pkcs8'), RSA, false, ['sign']),
    () => crypto.subtle.importKey('jwk', exported(pairs.rsa.privateKey, 'jwk'), RSA, false, ['sign']),
    () => crypto.subtle.importKey('jwk', rsaJwk, { ...RSA, hash: 'SHA-1' }, false, ['verify']),
    () => crypto.subtle.importKey('raw', bytes(133), { ...ECDSA, namedCurve: 'P-521' }, false, ['verify']),
  ];
  const host = new TestHost({ fetch: async () => Response.json(await Promise.all(attempts.map((attempt) => failure(attempt())))) });
  assert.deepEqual(await (await host.fetch('/')).json(), attempts.map(() => 'NotSupportedError'));
  assert.equal(crypto.subtle, node, "the test itself keeps Node's");
});

test('a key that a module imports at its top level works under test', async () => {
  const [tag] = await (await new TestHost(sample).fetch('/early')).json();
  const key = await node.importKey('raw', Buffer.from('Jefe'), HMAC, false, ['verify']);
  assert.ok(await node.verify('HMAC', key, Buffer.from(tag, 'hex'), Buffer.from('sample')));
});
