// One step of a migration, and the hook after a restore. Built modules (`adapter.js`) and tests (`testing/test.js`) share this code.
import { beginReporting } from './exceptions.js';
import { enter } from './globals.js';
import { commit } from './sql.js';
import { Store } from './store.js';
import { toJson } from './values.js';
/**
 * @import { Host } from 'source/runtime/index'
 * @import { Module } from '../testing/test.js'
 */

/**
 * Calls the module's `migrate`. Cursors are JSON: `cursor` is undefined in the first step, and so is the result of the last one.
 * `batch.timeMs` is undefined if the host has given no time.
 * @type {(module: Module, host: Host, batch: Parameters<typeof enter>[0], fromSchema: number, cursor?: string) => Promise<string | undefined>}
 */
export async function migrationStep({ migrate }, host, batch, fromSchema, cursor) {
  beginReporting('migrate');
  if (typeof migrate !== 'function') throw new Error(`the module can't read data of schema ${fromSchema}: export a function migrate`);
  enter(batch, 0, host.setting);
  const next = await migrate(fromSchema, { store: new Store(host), cursor: cursor === undefined ? undefined : JSON.parse(cursor) });
  commit(host);
  if (next === undefined || next === null || next === false) return undefined;
  // As a cursor, `store.page` would take it for the start, and every record would be converted again.
  if (next === '') throw new TypeError('migrate returned an empty string; return null to end the migration, or another cursor to continue it');
  return toJson(next, () => 'the cursor that migrate returned');
}

/**
 * Calls the module's `afterRestore`, if it has one. `batch.firstCommand` is the floor for counters.
 * @type {(module: Module, host: Host, batch: Parameters<typeof enter>[0]) => Promise<void>}
 */
export async function restoreHook({ afterRestore }, host, batch) {
  if (afterRestore === undefined) return;
  beginReporting('afterRestore');
  enter(batch, 0, host.setting);
  await afterRestore({ store: new Store(host), counterFloor: Number(batch.firstCommand) });
  commit(host);
}
