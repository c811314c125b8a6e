// Installs promises and the web APIs in QuickJS, and runs a promise to its end.
import { runningName } from './exceptions.js';
import { callAsync, Promise, queueMicrotask, runUntilSettled } from './promise.js';
import { NEVER_SETTLES } from './unsupported.js';
import { WEB_GLOBALS } from './web.js';

// With the default of 10, a package's frames can crowd out the author's.
Error.stackTraceLimit = 24;

// `bundler/bundle.js` makes async functions call this.
Object.defineProperty(Promise, '_callAsync', { value: callAsync });

// The engine's own returns a native promise, which never settles.
Array.fromAsync = async function fromAsync(items, map, self) {
  const all = [];
  for await (const item of items[Symbol.asyncIterator] || items[Symbol.iterator] ? items : Array.from(items)) {
    all.push(map ? await map.call(self, item, all.length) : item);
  }
  return all;
};

Object.assign(globalThis, WEB_GLOBALS, { Promise, queueMicrotask });

/** Runs all pending jobs, and returns the promise's result. */
export function settle(promise) {
  const end = runUntilSettled(promise);
  if (!end) {
    console.error(`${runningName()} failed: ${NEVER_SETTLES}`); // for the log: what is thrown here ends the module
    throw new Error(NEVER_SETTLES);
  }
  if ('error' in end) throw end.error;
  return end.value;
}
