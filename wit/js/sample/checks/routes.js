// @ts-nocheck
// The module's side of `cluster.js`.
import { Hono } from 'hono';
import { middleware, packages } from './packages.js';
import { probes, runAll } from './probes.js';

const topLevel = [typeof Buffer, typeof process, typeof Intl, new TextEncoder().constructor === TextEncoder, Object.keys(new Headers())];

export const checks = new Hono();
checks.post('/probe', async (c) => {
  const { name, inputs } = await c.req.json();
  return c.json(await runAll({ ...probes, ...packages }[name], inputs));
});
checks.get('/top-level', (c) => c.json(topLevel));
checks.route('/hono', middleware);
