// @ts-nocheck
// Popular packages, used as their documentation shows. Each gives the same results in Node.js and in a module.
import { decode, encode } from '@msgpack/msgpack';
import { addMonths } from 'date-fns/addMonths';
import { differenceInCalendarDays } from 'date-fns/differenceInCalendarDays';
import { format } from 'date-fns/format';
import { formatDistance } from 'date-fns/formatDistance';
import { intlFormat } from 'date-fns/intlFormat';
import { parseISO } from 'date-fns/parseISO';
import { transpose } from 'date-fns/transpose';
import { Hono } from 'hono';
import { bodyLimit } from 'hono/body-limit';
import { compress } from 'hono/compress';
import { deleteCookie, getCookie, getSignedCookie, setCookie, setSignedCookie } from 'hono/cookie';
import { cors } from 'hono/cors';
import { csrf } from 'hono/csrf';
import { etag } from 'hono/etag';
import { html } from 'hono/html';
import { logger } from 'hono/logger';
import { prettyJSON } from 'hono/pretty-json';
import { requestId } from 'hono/request-id';
import { secureHeaders } from 'hono/secure-headers';
import { streamSSE, streamText } from 'hono/streaming';
import { timeout } from 'hono/timeout';
import { validator } from 'hono/validator';
import { EncryptJWT, importJWK, jwtVerify, SignJWT } from 'jose';
import * as z from 'zod';

const User = z.object({ email: z.email(), site: z.url(), born: z.coerce.date(), tags: z.array(z.string().min(1)).default([]) });
const KEY = new Uint8Array(32).fill(7);

export const packages = {
  async zod(input) {
    const { data, error } = await User.refine(async ({ tags }) => tags.length < 3).safeParseAsync(input);
    return [data, error?.issues, User.safeParse(input).success];
  },
  dateFns([text, months]) {
    const date = parseISO(text);
    const later = addMonths(date, months);
    return [format(later, 'PPPPpp xxx'), differenceInCalendarDays(later, date), formatDistance(later, date), transpose(date, Date)];
  },
  msgpack(value) {
    const bytes = encode({ value, date: new Date(1e12), bytes: Uint8Array.of(1, 2) });
    return [[...bytes], decode(bytes)];
  },
  async jose(claims) {
    const token = await new SignJWT(claims).setProtectedHeader({ alg: 'HS256' }).sign(KEY);
    return [token, (await jwtVerify(token, KEY)).payload, await jwtVerify(`${token.slice(0, -8)}AAAAAAAA`, KEY).catch((error) => error.code)];
  },
  joseVerify: async ({ token, jwk }) => (await jwtVerify(token, await importJWK(jwk, 'ES256'))).payload,
  /** Returns the message of the failure. */
  unsupported: (name) =>
    (async () => ({
      intlFormat: () => intlFormat(new Date(0)),
      encrypt: () => new EncryptJWT({}).setProtectedHeader({ alg: 'dir', enc: 'A256GCM' }).encrypt(KEY),
    })[name]())().catch((error) => error.message),
};

const ok = (c) => c.text('ok');
export const middleware = new Hono();
middleware.onError((error, c) => error.getResponse?.() ?? c.text(error.message, 500));
middleware.all('/cors', cors({ origin: 'https://example.com', credentials: true }), ok);
middleware.post('/csrf', csrf({ origin: 'https://example.com' }), ok);
middleware.get('/etag', etag(), ok);
middleware.get('/secure', secureHeaders(), ok);
middleware.get('/id', requestId(), (c) => c.json(c.get('requestId').length, 200, { 'x-request-id': 'replaced' }));
middleware.get('/logger', logger(() => {}), ok);
middleware.get('/pretty', prettyJSON(), (c) => c.json({ a: [1] }));
middleware.get('/html', (c) => c.html(html`<p>${c.req.query('text')}</p>`));
middleware.get('/redirect', (c) => c.redirect('https://example.com/grüße/日本'));
middleware.post('/limit', bodyLimit({ maxSize: 8 }), async (c) => c.text(await c.req.text()));
middleware.post('/json', validator('json', (value) => value), (c) => c.json(c.req.valid('json')));
middleware.post('/form', validator('form', (value) => value), (c) => c.json(c.req.valid('form')));
middleware.get('/cookies', async (c) => {
  setCookie(c, 'plain', 'ä b', { httpOnly: true, expires: new Date(1e12), sameSite: 'Lax' });
  await setSignedCookie(c, 'signed', 'ann', 'secret');
  deleteCookie(c, 'old');
  return c.json([getCookie(c), await getSignedCookie(c, 'secret')]);
});
middleware.get('/stream', (c) => streamText(c, (stream) => stream.write('a')));
middleware.get('/sse', (c) => streamSSE(c, (stream) => stream.writeSSE({ data: 'a' })));
middleware.get('/timeout', timeout(1_000), ok);
middleware.get('/compress', compress({ encoding: 'gzip', threshold: 0 }), ok);
