// What modules get of the web behaves as Node's own.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import '../testing/node-builtins.js';
import { utf8 } from '../runtime/text.js';
import { WEB_GLOBALS as ours } from '../runtime/web.js';

/** Runs `use` with both, and compares what it returns or throws. */
async function same(use) {
  const result = async (web) => {
    try {
      return await use(web);
    } catch (error) {
      return `throws a ${error.name}`;
    }
  };
  assert.deepEqual(await result(ours), await result(globalThis), String(use));
}

// As in a module, whose host does it.
const slow = { ...utf8 };
const [encoder, decoder] = [new TextEncoder(), new TextDecoder('utf-8', { ignoreBOM: true })];
Object.assign(utf8, { encode: (text) => encoder.encode(text), decode: (bytes) => decoder.decode(bytes) });

const TEXTS = ['', 'a', 'ß', '€', '😀', 'aß€😀', '{"a":[1,2]}', '%41+&=', '\0\x7f\x80\xff', '\ud800', 'x'.repeat(20_000), 'ä'.repeat(20_000)];

test('text', async () => {
  for (const text of TEXTS) {
    await same(({ TextEncoder }) => [...new TextEncoder().encode(text)]);
    await same(({ TextEncoder, TextDecoder }) => new TextDecoder().decode(new TextEncoder().encode(text)));
  }
  for (const text of TEXTS.map((text) => text.toWellFormed?.() ?? text).filter((text) => text !== '\ud800')) {
    assert.deepEqual(slow.encode(text), encoder.encode(text));
    assert.equal(slow.decode(encoder.encode(text)), text);
  }
  for (const bytes of [[0xff], [0x61, 0xc3], [0xed, 0xa0, 0x80], [0xef, 0xbb, 0xbf, 0x61]]) {
    assert.equal(slow.decode(Uint8Array.from(bytes)), decoder.decode(Uint8Array.from(bytes)));
    for (const options of [undefined, { fatal: true }, { ignoreBOM: true }]) {
      await same(({ TextDecoder }) => new TextDecoder('utf-8', options).decode(Uint8Array.from(bytes)));
    }
  }
  await same(({ TextDecoder }) => new TextDecoder().decode(Uint8Array.from([0, 97, 98, 0]).subarray(1, 3)));
  await same(({ TextDecoder }) => new TextDecoder().decode(Uint8Array.from([97, 98]).buffer));
});

test('headers', async () => {
  const inits = [undefined, {}, { 'X-B': ' 1 ', a: '2' }, [['a', '1'], ['A', '2'], ['Set-Cookie', 'x'], ['set-cookie', 'y']], new Map([['a', 'b']])];
  for (const init of inits) {
    await same(({ Headers }) => [...new Headers(init)]);
    await same(({ Headers }) => {
      const headers = new Headers(new Headers(init));
      headers.append('a', '3');
      headers.append('Set-Cookie', 'z');
      headers.set('X-b', '4');
      headers.delete('nothing');
      const seen = [];
      headers.forEach((value, name) => seen.push([name, value]));
      return [seen, [...headers.keys()], [...headers.values()], headers.get('A'), headers.has('x-B'), headers.get('c'), headers.getSetCookie(), headers.get('set-cookie')];
    });
  }
});

test('bodies', async () => {
  const bodies = [undefined, null, '', 'text', '{"a":"ß"}', Uint8Array.from([1, 255]), Uint8Array.from([1, 2, 3]).buffer, new URLSearchParams({ a: 'ß b' }), 7];
  const reads = ['text', 'json', 'arrayBuffer', 'formData'];
  for (const body of bodies) {
    for (const read of reads) {
      await same(async ({ Response }) => {
        const response = new Response(body, { status: 201, headers: { 'x-a': 'b' } });
        const copy = response.clone();
        const told = [response.status, response.ok, [...response.headers], response.bodyUsed, response.body === null];
        const content = await response[read]();
        const plain = content instanceof ArrayBuffer ? [...new Uint8Array(content)] : read === 'formData' ? [...content] : content;
        return [told, plain, response.bodyUsed, await copy.text()];
      });
    }
    await same(async ({ Response }) => new Response(new Response(body).body, { headers: { a: 'b' } }).text());
    await same(async ({ Request }) => {
      const request = new Request('http://localhost/a?b=c', { method: 'post', body });
      const again = new Request(request.clone(), { headers: { a: 'b' } });
      return [request.method, request.url, request.headers.get('content-type'), await request.text(), await again.text(), again.headers.get('a')];
    });
  }
  await same(async ({ Response }) => {
    const response = new Response('a');
    await response.text();
    return response.text();
  });
  await same(async ({ Response }) => {
    const chunks = [];
    for await (const chunk of new Response('abc').body) chunks.push(...chunk);
    return chunks;
  });
  await same(({ Request }) => new Request('http://localhost/', { method: 'GET', body: 'a' }));
  await same(({ Response }) => new Response('', { status: 42 }));
  await same(async ({ Response }) => {
    const json = Response.json({ a: 1 }, { status: 400, headers: { 'x-a': 'b' } });
    return [json.status, json.ok, [...json.headers], await json.text()];
  });
  await same(({ Response }) => [...Response.redirect('http://localhost/b', 303).headers]);
});

test('forms', async () => {
  const parts = ['--x', 'Content-Disposition: form-data; name="a"', '', 'ß\r\nb', '--x'];
  parts.push('Content-Disposition: form-data; name="f"; filename="ö.bin"', 'Content-Type: image/png', '', '\0\r\n--\xff', '--x--', '');
  const type = (type) => ({ method: 'POST', headers: { 'content-type': type } });
  const seen = async (form) => {
    const told = [];
    for (const [name, value] of form) {
      told.push([name, typeof value === 'string' ? value : [value.name, value.type, value.size, await value.text()]]);
    }
    return [told, form.get('a'), form.getAll('b'), form.has('c')];
  };
  for (const [kind, body] of [
    ['multipart/form-data; boundary=x', parts.join('\r\n')],
    ['multipart/form-data; boundary="x"', parts.join('\r\n')],
    ['application/x-www-form-urlencoded', 'a=1+2&b=%C3%9F&b=&c&=d&&e=f=g'],
    ['text/plain', 'a=1'],
  ]) {
    await same(async ({ Request }) => seen(await new Request('http://localhost/', { ...type(kind), body }).formData()));
  }
  await same(async ({ FormData }) => {
    const form = new FormData();
    form.append('a', 1);
    form.append('b', 'x');
    form.append('b', 'y');
    form.set('a', 2);
    return seen(form);
  });
  await same(async ({ Blob }) => {
    const blob = new Blob(['aß', Uint8Array.of(1, 2), new Blob(['c'])], { type: 'text/x' });
    return [blob.size, blob.type, await blob.text(), await blob.slice(1, 3).text()];
  });
});
