// Log-ins with OpenID Connect. The same as in wit/src/web/id_token/tests.rs.
import assert from 'node:assert/strict';
import { constants, createHash, generateKeyPairSync, privateEncrypt, sign } from 'node:crypto';
import { readFile } from 'node:fs/promises';
import { test } from 'node:test';
import { checkIdToken, HOUR, idToken, oidcLoginPage, Sessions } from '../auth/auth.js';
import { PAGE } from '../auth/log-in-page.js';
import { TestHost } from '../testing/test.js';

const before = { '/shop': checkIdToken('SHOP', ['email']), '/other': checkIdToken('OTHER', ['email']) };
const machine = {
  async fetch(request, env) {
    const { pathname } = new URL(request.url);
    if (pathname === '/kept') return Response.json([...env.store.list({ prefix: 'raftlet-nonces' }).keys()].length);
    if (request.method === 'GET') return oidcLoginPage(env, 'SHOP', 'email');
    const { sub, ...said } = await idToken(request, env);
    return Response.json(said, { headers: { 'set-cookie': new Sessions(request, env).begin(sub, HOUR) } });
  },
};

/** The pair of RFC 7636, appendix B. */
const [VERIFIER, NONCE] = ['dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk', 'E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM'];
const [OLD, NEW, STRANGER] = [0, 0, 0].map(() => generateKeyPairSync('ec', { namedCurve: 'P-256' }));
const RSA = generateKeyPairSync('rsa', { modulusLength: 2048 });
const publicKey = ({ publicKey }, kid) => ({ ...publicKey.export({ format: 'jwk' }), kid, use: 'sig' });
const KEYS = [publicKey(OLD, 'old'), publicKey(NEW, 'new'), publicKey(RSA, 'rsa')];

const base64 = (value) => Buffer.from(typeof value === 'string' ? value : JSON.stringify(value)).toString('base64url');
const textOf = (header, claims) => `${base64(header)}.${base64(claims)}`;

function signed({ privateKey }, header, claims) {
  const text = textOf(header, claims);
  return `${text}.${sign('sha256', Buffer.from(text), { key: privateKey, dsaEncoding: 'ieee-p1363' }).toString('base64url')}`;
}

function host(keys = KEYS) {
  const settings = {};
  for (const [name, issuer] of [['SHOP', 'https://id.example'], ['OTHER', 'https://other.example']]) {
    settings[name] = JSON.stringify({ issuer, authorization_endpoint: `${issuer}/</script>` });
    settings[`${name}_KEYS`] = JSON.stringify({ keys });
    settings[`${name}_CLIENT`] = 'shop';
  }
  return new TestHost(machine, settings, before);
}

const NOW = host().timeMs / 1_000;
const claimsAt = (now) => ({ iss: 'https://id.example', aud: 'shop', iat: now, exp: now + 3_600, nonce: NONCE, sub: 'a1', email: 'ann@a.example', phone: '555-0100' });
const CLAIMS = claimsAt(NOW);

async function bring(host, id_token, { path = '/shop', headers = { cookie: `a=b; __Host-login=${VERIFIER}` } } = {}) {
  const reply = await host.fetch(path, { method: 'POST', body: new URLSearchParams({ id_token }), headers });
  const said = await reply.json();
  return { status: reply.status, why: said.detail ?? '', said, cookie: reply.headers.get('set-cookie') };
}

test('who has logged in at the issuer is a customer', async () => {
  const { status, said, cookie } = await bring(host(), signed(NEW, { alg: 'ES256', kid: 'new' }, CLAIMS));
  assert.deepEqual([status, said], [200, { email: 'ann@a.example' }]);
  assert.match(cookie, /^__Host-session=/);
});

test('old and new keys are good side by side', async () => {
  for (const [header, signer, status, why = ''] of [
    [{ alg: 'ES256', kid: 'old' }, OLD, 200],
    [{ alg: 'ES256', kid: 'new' }, NEW, 200],
    [{ alg: 'ES256' }, OLD, 200],
    [{ alg: 'RS256', kid: 'rsa' }, RSA, 200],
    [{ alg: 'ES256', kid: 'old' }, NEW, 401, 'no valid signature'],
    [{ alg: 'ES256' }, STRANGER, 401, 'no valid signature'],
    [{ alg: 'ES256', kid: 'next' }, NEW, 401, 'unknown key'],
    [{ alg: 'RS256', kid: 'new' }, NEW, 401, 'unknown key'],
  ]) {
    const answer = await bring(host(), signed(signer, header, CLAIMS));
    assert.ok(answer.status === status && answer.why.includes(why), `${JSON.stringify(header)}: ${answer.status} ${answer.why}`);
  }
});

test('a signature with RSA is exactly one number', async () => {
  const header = { alg: 'RS256' };
  const text = textOf(header, CLAIMS);
  const hash = `003031300d060960864801650304020105000420${createHash('sha256').update(text).digest('hex')}`;
  const padded = (start, filler) => Buffer.from(start + hash.padStart(512 - start.length, filler), 'hex');
  const raw = (bytes) => privateEncrypt({ key: RSA.privateKey, padding: constants.RSA_NO_PADDING }, bytes);
  for (const [signature, status] of [
    [raw(padded('0001', 'f')), 200],
    [raw(padded('0001', '0')), 401],
    [raw(padded('0002', 'f')), 401],
    [raw(padded('0001ff', 'e')), 401],
    [Buffer.concat([Buffer.alloc(1), raw(padded('0001', 'f'))]), 401],
  ]) {
    assert.equal((await bring(host(), `${text}.${signature.toString('base64url')}`)).status, status);
  }
  const short = generateKeyPairSync('rsa', { modulusLength: 1024 });
  assert.equal((await bring(host([publicKey(short, 'short')]), signed(short, header, CLAIMS))).why, 'the token has no valid signature');
});

test("a token is the issuer's, for this module, and new", async () => {
  const { cases } = JSON.parse(await readFile(new URL('../../src/web/id_token/claims.json', import.meta.url), 'utf8'));
  for (const [changes, why] of cases) {
    const claims = { ...CLAIMS, ...changes };
    for (const sent of [claims, Object.fromEntries(Object.entries(claims).filter(([, claim]) => claim !== null))]) {
      const answer = await bring(host(), signed(OLD, { alg: 'ES256' }, sent));
      assert.ok(answer.status === (why ? 401 : 200) && answer.why.includes(why), `${JSON.stringify(changes)}: ${answer.status} ${answer.why}`);
    }
  }
});

test("other cookies don't break the login", async () => {
  for (const other of ['city=München', '\xff', 'a="b', '=', ';;', 'a=1,2']) {
    const headers = { cookie: `${other}; __Host-login=${VERIFIER};${other}` };
    assert.equal((await bring(host(), signed(NEW, { alg: 'ES256' }, CLAIMS), { headers })).status, 200, other);
  }
});

test("a token doesn't choose how it is checked", async () => {
  for (const header of [{ alg: 'none' }, { alg: 'HS256' }, { alg: 'ES256', crit: ['b64'] }]) {
    for (const token of [signed(OLD, header, CLAIMS), `${textOf(header, CLAIMS)}.`]) {
      const { status, why } = await bring(host(), token);
      assert.ok(status === 401 && why.includes('is not supported'), `${JSON.stringify(header)}: ${status} ${why}`);
    }
  }
  for (const token of ['', 'a', 'a.b', 'a.b.c', 'e30.e30.', 'ä.ä.ä', 'bnVsbA.e30.AAAA']) assert.equal((await bring(host(), token)).status, 401, token);
});

test('a nonce is good once', async () => {
  const once = host();
  const token = signed(NEW, { alg: 'ES256', kid: 'new' }, CLAIMS);
  assert.equal((await bring(once, token)).status, 200);
  assert.equal((await bring(once, token)).why, 'the token was used already; log in again');
  await once.advance(600_000);
  assert.equal((await bring(once, token)).why, 'the token has expired; log in again');
  assert.equal((await bring(once, signed(NEW, { alg: 'ES256' }, claimsAt(NOW + 600)))).status, 200);
  assert.equal(await (await once.fetch('/kept')).json(), 1, 'old ones are forgotten');
});

test('a token is for the browser that has asked', async () => {
  const token = signed(NEW, { alg: 'ES256' }, CLAIMS);
  for (const [headers, status] of [
    [{}, 401],
    [{ cookie: '__Host-login=other' }, 401],
    [{ cookie: `a=1,__Host-login=${VERIFIER}` }, 401],
    [{ cookie: `a=1; \xa0__Host-login=${VERIFIER}` }, 401],
    [{ cookie: `login=${VERIFIER}` }, 401],
    [{ cookie: `login=${VERIFIER}`, origin: 'http://localhost:8080' }, 200],
  ]) {
    assert.equal((await bring(host(), token, { headers })).status, status, JSON.stringify(headers));
  }
});

test('the log has what the module asks for, and only its path takes that', async () => {
  const shop = host();
  const token = signed(NEW, { alg: 'ES256' }, CLAIMS);
  const send = (path, mark, body, type) =>
    shop.fetch(path, { method: 'POST', body, headers: { 'raftlet-before': mark, 'content-type': type, cookie: `__Host-login=${VERIFIER}` } });
  const text = await (await send('/shop', '', `id_token=${token}`, 'application/x-www-form-urlencoded')).text();
  assert.ok(text.includes('ann@a.example') && !text.includes('555-0100') && !text.includes(token), text);
  for (const [path, body, status] of [
    ['/other', text, 401],
    ['/careless', text, 401],
    ['/shop', text.replace('ann@', 'bob@'), 401],
    ['/shop', '{}', 401],
    ['/shop', text, 200],
  ]) {
    assert.equal((await send(path, 'mark', body, 'application/json')).status, status, path);
  }
});

/** RFC 7515, appendices A.2 and A.3. They have none of an ID token's claims: that is what is wrong with them. */
test("the standard's examples are signed", async () => {
  const payload = 'eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ';
  const n =
    'ofgWCuLjybRlzo0tZWJjNiuSfb4p4fAkd_wWJcyQoTbji9k0l8W26mPddxHmfHQp-Vaw-4qPCJrcS2mJPMEzP1Pt0Bm4d4QlL-yRT-SFd2lZS-pCgNMsD1W_YpRPEwOWvG6b32690r2jZ47soMZo9wGzjb_7OMg0LOL-bSf63kpaSHSXndS5z5rexMdbBYUsLA9e-KXBdQOS-UTo7WTBEMa2R2CapHg665xsmtdVMTBQY4uDZlxvb3qCo5ZwKh9kG4LT6_I5IhlJH7aGhyxXFvUK-DWNmoudF8NAco9_h9iaGNj8q2ethFkMLs91kzk2PAcDTW9gb54h4FRWyuXpoQ';
  const rsa = { kty: 'RSA', n, e: 'AQAB' };
  const ec = { kty: 'EC', crv: 'P-256', x: 'f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU', y: 'x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0' };
  const why = async (keys, token) => (await bring(host(keys), token)).why;
  const signatures = {
    RS256:
      'cC4hiUPoj9Eetdgtv3hF80EGrhuB__dzERat0XF9g2VtQgr9PJbu3XOiZj5RZmh7AAuHIm4Bh-0Qc_lF5YKt_O8W2Fp5jujGbds9uJdbF9CUAr7t1dnZcAcQjbKBYNX4BAynRFdiuB--f_nZLgrnbyTyWzO75vRK5h6xBArLIARNPvkSjtQBMHlb1L07Qe7K0GarZRmB_eSN9383LcOLn6_dO--xi12jzDwusC-eOkHWEsqtFZESc6BfI7noOPqvhJ1phCnvWh6IeYI2w9QOYEUipUTI8np6LbgGY9Fs98rqVt5AXLIhWkWywlVmtVrBp0igcN_IoypGlUPQGe77Rw',
    ES256: 'DtEhU3ljbEg8L38VWAfUAqOyKAM6-Xx-F4GawxaepmXFCgfTjDxw5djxLa8ISlSApmWQxfKTUJqPP3-Kg6NU1Q',
  };
  for (const [alg, signature] of Object.entries(signatures)) {
    const header = base64({ alg });
    assert.equal(await why([ec, rsa], `${header}.${payload}.${signature}`), 'the ID token is malformed', alg);
    for (const wrong of [
      `${header}.${payload.replace('MTkz', 'MTk0')}.${signature}`,
      `${header}.${payload}.${signature.replace('x', 'y')}`,
      `${header}.${payload}.${signature.slice(4)}`,
      `${header}.${payload}.${signature}AAAA`,
      `${header}.${payload}.`,
    ]) {
      assert.equal(await why([ec, rsa], wrong), 'the token has no valid signature', wrong);
    }
  }
  const token = `${base64({ alg: 'RS256' })}.${payload}.${signatures.RS256}`;
  for (const [change, expected] of [
    [{ use: 'sig' }, 'the ID token is malformed'],
    [{ use: 'enc' }, 'unknown key'],
    [{ alg: 'PS256' }, 'unknown key'],
    [{ n: n.slice(n.length / 2 + 1) }, 'no valid signature'],
    [{ e: 'AQAC' }, 'no valid signature'],
    [{ e: '' }, 'no valid signature'],
  ]) {
    assert.ok((await why([{ ...rsa, ...change }], token)).includes(expected), JSON.stringify(change));
  }
});

test('the page knows the issuer', async () => {
  const page = await (await host().fetch('/shop')).text();
  assert.ok(page.includes('= {"authorization_endpoint":"https://id.example/\\u003c/script>","client_id":"shop","scope":"openid email"};'), page);
  assert.equal(PAGE, await readFile(new URL('../../src/web/id_token/log_in.html', import.meta.url), 'utf8'));
});
