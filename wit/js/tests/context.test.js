// The context and the globals that a handler sees.
// @ts-check

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { enterTopLevel, ownBytes, replacements } from '../runtime/globals.js';
import { TestHost } from '../testing/test.js';

test('a caller may be in groups', async () => {
  const host = new TestHost({ fetch: (_, { context }) => Response.json([context.caller, context.groups]) });
  host.caller = 'ann';
  /** @param {Record<string, string>} headers */
  const ask = async (headers) => (await host.fetch('/', { headers })).json();
  assert.deepEqual(await ask({}), ['ann', []]);
  assert.deepEqual(await ask({ 'raftlet-groups': 'refunds,staff' }), ['ann', ['refunds', 'staff']]);
});

test("console.error logs an error's message, which QuickJS leaves out of its stack", () => {
  /** @type {string[]} */
  const lines = [];
  const { console } = Object.fromEntries(replacements((_, message) => lines.push(message)).map(([, name, value]) => [name, /** @type {any} */ (value)]));
  enterTopLevel();
  console.error(Object.assign(new TypeError('no seat'), { stack: '    at book (index.js:1)' }));
  console.error(Object.assign(new TypeError('no seat'), { stack: 'TypeError: no seat\n    at book (index.js:1)' }));
  assert.deepEqual(lines, Array(2).fill('TypeError: no seat\n    at book (index.js:1)'));
});

test('a cluster below feature level 3 has no secret bytes, which the engine reports as null', () => {
  assert.equal(ownBytes('key/a', () => null), undefined);
});
