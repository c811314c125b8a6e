// @ts-nocheck
// Routes that throw. `cluster.js` looks for the positions of the marked lines in the log.
import { Hono } from 'hono';
import { z } from 'zod';

export const failing = new Hono();
failing.get('/caught', async () => {
  await null;
  throw new RangeError('lone \ud800'); // caught
});
failing.get('/package', (c) => c.json(z.string().parse(1))); // package
failing.post('/value', (c) => c.env.store.put('scores/ann', { score: NaN })); // value

const silent = new Hono().onError((_, c) => c.text('sorry', 500));
silent.get('/silent', (c) => c.req.missing.member); // silent
failing.route('/', silent);
