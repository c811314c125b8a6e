// Logs in to a module through a real OpenID Connect issuer on loopback. The browser is a cookie jar that runs the login page's script.
// `tests/tests/features/logins.rs` starts the node, and sets RAFTLET (the binary), ADMIN and NODE (addresses) and MODULE (a file).
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { generateKeyPairSync, randomBytes } from 'node:crypto';
import { once } from 'node:events';
import { mkdtemp, rm, writeFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, test } from 'node:test';
import { promisify } from 'node:util';
import Provider from 'oidc-provider';

const { RAFTLET, ADMIN, NODE, MODULE } = process.env;
const [LOGIN, ME] = [`http://${NODE}/login/op`, `http://${NODE}/me`];

const server = createServer().listen(0, '127.0.0.1');
await once(server, 'listening');
const directory = await mkdtemp(join(tmpdir(), 'oidc-'));
after(async () => {
  server.closeAllConnections();
  server.close();
  await rm(directory, { recursive: true });
});

const ISSUER = `http://127.0.0.1:${server.address().port}`;
const privateKey = (type, options) => generateKeyPairSync(type, options).privateKey.export({ format: 'jwk' });
const client = (client_id, more) => ({ client_id, application_type: 'native', token_endpoint_auth_method: 'none', redirect_uris: [LOGIN], ...more });
const provider = new Provider(ISSUER, {
  clients: [client('rsa'), client('ec', { id_token_signed_response_alg: 'ES256' }), client('implicit', { grant_types: ['implicit'], response_types: ['id_token'] })],
  jwks: { keys: [privateKey('rsa', { modulusLength: 2048 }), privateKey('ec', { namedCurve: 'P-256' })] },
  cookies: { keys: [randomBytes(16).toString('hex')] },
  clientBasedCORS: (_, origin) => origin === new URL(LOGIN).origin,
  features: { devInteractions: { enabled: false } },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub }) }),
});
const serve = provider.callback();

/** The user is Ann, and consents unless her browser has the cookie `declines`. */
server.on('request', async (request, response) => {
  if (!request.url.startsWith('/interaction/')) return serve(request, response);
  if (request.headers.cookie.includes('declines')) return provider.interactionFinished(request, response, { error: 'access_denied' });
  const { params } = await provider.interactionDetails(request, response);
  const grant = new provider.Grant({ accountId: 'ann', clientId: params.client_id });
  grant.addOIDCScope('openid');
  return provider.interactionFinished(request, response, { login: { accountId: 'ann' }, consent: { grantId: await grant.save() } });
});

const discovery = await (await fetch(`${ISSUER}/.well-known/openid-configuration`)).json();
const jwks = await (await fetch(discovery.jwks_uri)).json();

async function deploy(settings) {
  const flags = [];
  for (const [name, value] of Object.entries(settings)) {
    await writeFile(join(directory, name), typeof value === 'string' ? value : JSON.stringify(value));
    flags.push('--set-file', `${name}=${join(directory, name)}`);
  }
  await promisify(execFile)(RAFTLET, ['module', 'deploy', MODULE, '--admin', ADMIN, ...flags]);
}

class Browser {
  /** Cookies don't depend on the port. The first ones are another application's: UTF-8, and malformed. */
  cookies = new Map([['city', Buffer.from('München').toString('latin1')], ['quote', '"a']]);

  get cookie() {
    return [...this.cookies].map((pair) => pair.join('=')).join('; ');
  }

  set cookie(text) {
    const [, name, value] = /^([^=]*)=([^;]*)/.exec(text);
    if (value) this.cookies.set(name, value);
    else this.cookies.delete(name);
  }

  async send(url, init = {}) {
    const origin = init.method ? { origin: new URL(LOGIN).origin } : {};
    const response = await fetch(url, { ...init, redirect: 'manual', headers: { cookie: this.cookie, ...origin } });
    for (const cookie of response.headers.getSetCookie()) this.cookie = cookie;
    return response;
  }

  /** Runs the login page at `url`. Returns where it goes next, or the error that it shows. */
  async open(url) {
    const [, script] = /<script[^>]*>(.*)<\/script>/s.exec(await (await this.send(url)).text());
    const result = {};
    const location = Object.assign(new URL(url), { replace: (next) => (result.next = String(next)) });
    const document = Object.assign(Object.create(this), { createElement: () => ({}), getElementById: () => ({ replaceChildren: (text) => (result.error = text) }) });
    const pageFetch = async (url, init) => {
      const response = await this.send(url, init);
      return response.status === 303 ? { ok: true, redirected: true, url: new URL(response.headers.get('location'), url) } : response;
    };
    await new (async () => {}).constructor('location', 'document', 'fetch', script)(location, document, pageFetch);
    return result;
  }

  /** Begins a login. Returns the URL that the issuer sends the browser back to. */
  async authorize() {
    let { next } = await this.open(LOGIN);
    assert.ok(new URL(next).searchParams.get('state').length >= 32);
    while (next.startsWith(ISSUER)) {
      const response = await this.send(next);
      assert.equal(response.status, 303, await response.text());
      next = new URL(response.headers.get('location'), next).href;
    }
    return next;
  }

  async user() {
    const response = await this.send(ME);
    return response.ok ? response.text() : response.status;
  }
}

async function logsIn() {
  const browser = new Browser();
  assert.deepEqual(await browser.open(await browser.authorize()), { next: ME });
  assert.equal(await browser.user(), 'ann');
}

test('the implicit flow, and the code flow with ES256 and RS256', async () => {
  for (const [OP_CLIENT, OP] of [['implicit', { ...discovery, token_endpoint: undefined }], ['ec', discovery], ['rsa', discovery]]) {
    await deploy({ OP, OP_CLIENT, OP_KEYS: jwks });
    await logsIn();
  }
});

test('a response counts only with the state that this browser sent', async () => {
  const [browser, other] = [new Browser(), new Browser()];
  const back = await browser.authorize();
  assert.match((await other.open(back)).error, /not started in this browser/);
  await other.authorize();
  for (const [who, url] of [[other, back], [browser, back.replace('state=', 'state=x')], [browser, back.replace('state=', 'other=')]]) {
    assert.match((await who.open(url)).error, /not started in this browser/);
    assert.equal(await who.user(), 401);
  }
  assert.deepEqual(await browser.open(back), { next: ME });
});

test("the issuer's error is shown", async () => {
  const browser = new Browser();
  browser.cookie = 'declines=1';
  assert.match((await browser.open(await browser.authorize())).error, /access_denied/);
});

test('a bad JWKS is rejected, and nothing changes', async () => {
  const page = await (await fetch(`${ISSUER}/missing`, { headers: { accept: 'text/html' } })).text();
  for (const [OP_KEYS, stderr] of [[page, /OP_KEYS.*an HTML page/], [discovery, /OP_KEYS.*discovery document/], [{ keys: [] }, /OP_KEYS.*no keys/]]) {
    await assert.rejects(deploy({ OP_KEYS, OP_CLIENT: 'other' }), { stderr });
  }
  await logsIn();
});

test('a JWKS of 60 kB with certificate chains fits', async () => {
  const chain = () => [1, 2, 3].map(() => randomBytes(1_200).toString('base64'));
  const others = Array.from({ length: 12 }, (_, number) => ({ ...jwks.keys[0], kid: `other-${number}`, x5c: chain() }));
  await deploy({ OP_KEYS: { keys: [...others, ...jwks.keys] } });
  await logsIn();
});
