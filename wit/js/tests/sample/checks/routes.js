// @ts-nocheck
// The module's side of `cluster.js`.
import { Hono } from 'hono';
import { failing } from './failing.js';
import { middleware, packages } from './packages.js';
import { probes, runAll } from './probes.js';
import { checkStore } from './store-model.js';

const topLevel = [typeof Buffer, typeof process, typeof Intl, new TextEncoder().constructor === TextEncoder, Object.keys(new Headers())];

export const checks = new Hono();
checks.post('/probe', async (c) => {
  const { name, inputs } = await c.req.json();
  return c.json(await runAll({ ...probes, ...packages }[name], inputs));
});
checks.get('/top-level', (c) => c.json(topLevel));
checks.route('/hono', middleware);
checks.route('/failing', failing);
checks.post('/store/:seed', (c) => {
  const { store, context } = c.env;
  for (const key of store.keys()) store.delete(key);
  checkStore(store, Number(c.req.param('seed')), 130, 5);
  // The status rolls back the writes.
  return c.json([typeof store.get('missing'), typeof context.setting('MISSING')], 409);
});
