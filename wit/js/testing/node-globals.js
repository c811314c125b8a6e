// Gives a module under test the globals of the cluster. While its code runs, they are exchanged for those of Node.js.
//
// A module has no I/O and no timers, so a request is one macrotask and the microtasks that follow from it. Each request starts in a
// macrotask of its own, so the test's code never runs in between.
import './node-builtins.js';
import { createRequire } from 'node:module';
import process from 'node:process';
import { runInNewContext } from 'node:vm';
import { MEMBERS, PLAIN_GLOBALS } from './engine-members.js';
import { crypto, enterTopLevel, replacements } from '../runtime/globals.js';
import { CryptoKey } from '../runtime/subtle.js';
import { adoptingSubtle } from './node-subtle.js';
import { utf8 } from '../runtime/text.js';
import { NEVER_SETTLES } from '../runtime/unsupported.js';
import { WEB_GLOBALS } from '../runtime/web.js';
/**
 * @typedef {[object: any, name: string, other: PropertyDescriptor | undefined]} Slot `other` is what isn't in place at the moment.
 * @typedef {(level: string, message: string) => unknown} Log
 */

/** Node's variants of packages use these where the variants for modules don't. */
const NODE_GLOBALS = ['Buffer', 'clearImmediate', 'global', 'process', 'setImmediate'];
const [{ setImmediate }, { nextTick }] = [globalThis, process];
const zoneText = Date.prototype.toTimeString;
const globals = /** @type {any} */ (globalThis);
const wordsOf = (text = '') => text.match(/\S+/g) ?? /** @type {string[]} */ ([]);

const [encoder, decoder] = [new TextEncoder(), new TextDecoder('utf-8', { ignoreBOM: true })];
Object.assign(utf8, { encode: encoder.encode.bind(encoder), decode: decoder.decode.bind(decoder) });
Object.assign(crypto, { subtle: adoptingSubtle });

/** @type {Log} */
let currentLog = () => undefined;

/** @param {Slot[]} slots */
function exchange(slots) {
  // All are read first, because reading one can make Node.js load code that needs the others.
  const current = slots.map(([object, name]) => Object.getOwnPropertyDescriptor(object, name));
  slots.forEach((slot, at) => {
    const [object, name, other] = slot;
    if (other) Object.defineProperty(object, name, other);
    else delete object[name];
    slot[2] = current[at];
  });
}

/** core-js returns the native classes unless they are incomplete. They can't be removed, because loaders such as tsx need them. */
function urlClasses() {
  class IncompleteUrl extends URL {}
  Object.defineProperties(IncompleteUrl.prototype, { toJSON: { value: undefined } });
  Object.defineProperties(IncompleteUrl, { createObjectURL: { value: undefined }, revokeObjectURL: { value: undefined } });
  const hidden = [slotOf(globalThis, 'URL', IncompleteUrl)];
  const require = createRequire(import.meta.url);
  exchange(hidden);
  try {
    return { URL: require('core-js-pure/web/url.js'), URLSearchParams: require('core-js-pure/web/url-search-params.js') };
  } finally {
    exchange(hidden);
  }
}

/**
 * The members of built-ins that V8 has and the engine lacks. A fresh context tells them from those that packages have added.
 * @returns {Slot[]}
 */
function extraMembers() {
  const fresh = runInNewContext('globalThis');
  /** @type {(realm: any, name: string) => any[]} */
  const objectsOf = (realm, name) => {
    const type = name === 'TypedArray' ? Object.getPrototypeOf(realm.Uint8Array) : realm[name];
    return [type, type?.prototype];
  };
  return Object.entries(MEMBERS).flatMap(([name, members]) =>
    objectsOf(fresh, name).flatMap((object, at) => {
      const [own, known] = [objectsOf(globals, name)[at], ['length', 'name', 'prototype', 'constructor', ...wordsOf(members.split('|')[at])]];
      const extra = Object.getOwnPropertyNames(object ?? {}).filter((member) => !known.includes(member) && Object.getOwnPropertyDescriptor(own, member)?.configurable);
      return extra.map((member) => /** @type {Slot} */ ([own, member, undefined]));
    }),
  );
}

/** @type {(object: object, name: string, value: unknown) => Slot} */
const slotOf = (object, name, value) => [object, name, { value, writable: true, configurable: true, enumerable: false }];

/** The clock, random numbers, cryptography and so on. They stay until the request ends. */
const REQUEST_SLOTS = [...replacements((level, message) => currentLog(level, message)).map((replacement) => slotOf(...replacement)), slotOf(globalThis, 'CryptoKey', CryptoKey)];

/** @returns {Slot[]} */
function runtimeSlots() {
  const web = Object.entries({ ...WEB_GLOBALS, ...urlClasses() }).map(([name, value]) => slotOf(globalThis, name, value));
  const kept = [...wordsOf(PLAIN_GLOBALS), ...Object.keys(MEMBERS), ...[...web, ...REQUEST_SLOTS].filter(([object]) => object === globalThis).map(([, name]) => name)];
  // What a package or the test has assigned to a global stays.
  const isNodes = (/** @type {string} */ name) => {
    const { enumerable, configurable, get } = Object.getOwnPropertyDescriptor(globalThis, name) ?? {};
    return configurable && !name.startsWith('__') && (!enumerable || get || NODE_GLOBALS.includes(name));
  };
  const hidden = Object.getOwnPropertyNames(globalThis).filter((name) => !kept.includes(name) && isNodes(name));
  return [...web, ...hidden.map((name) => /** @type {Slot} */ ([globalThis, name, undefined])), ...extraMembers()];
}

/** The web classes, and what modules lack. Node's own code needs the originals, so these never stay until the next macrotask. */
const RUNTIME_SLOTS = runtimeSlots();

/**
 * A property that has one value for packages and Node's own code, and another for the author's code.
 * @type {(object: any, name: string, forAuthor: () => unknown) => Slot}
 */
function packageSlot(object, name, forAuthor) {
  const original = object[name];
  const get = () => (/node_modules|[ (]node:/.test(new Error().stack?.split('\n')[2] ?? '') ? original : forAuthor());
  return [object, name, { get, configurable: true }];
}

/** For a module that isn't bundled. Its packages were loaded with Node's globals, and may rely on what they saw then. */
const PACKAGE_SLOTS = [...NODE_GLOBALS.map((name) => packageSlot(globalThis, name, () => undefined)), packageSlot(Date.prototype, 'constructor', () => Date)];

/** @type {(action: () => void) => () => void} */
function once(action) {
  let isDone = false;
  return () => {
    if (!isDone) action();
    isDone = true;
  };
}

/** The number of requests that have begun and not ended. It exceeds 1 only if a handler waits for its test. */
let openRequests = 0;

/**
 * Returns a function that undoes it.
 * @param {Log} log
 */
function installRequest(log) {
  currentLog = log;
  if (openRequests++ === 0) exchange(REQUEST_SLOTS);
  return once(() => void (--openRequests === 0 && exchange(REQUEST_SLOTS)));
}

/**
 * Returns a function that undoes it.
 * @param {boolean} isBundled
 */
function installRuntime(isBundled) {
  const zone = process.env.TZ;
  const isUtc = zoneText.call(new Date(0)).endsWith('(Coordinated Universal Time)');
  const more = isBundled ? [] : PACKAGE_SLOTS;
  if (!isUtc) process.env.TZ = 'UTC';
  [RUNTIME_SLOTS, more].forEach(exchange);
  return once(() => {
    [more, RUNTIME_SLOTS].forEach(exchange);
    if (isUtc) return;
    if (zone === undefined) delete process.env.TZ;
    else process.env.TZ = zone;
  });
}

/** The modules that `register.js` has bundled, by their default export. */
export const bundledModules = new WeakMap();

/**
 * A bundle calls this first, and the result last.
 * @returns {(module?: { default?: object }) => void}
 */
export function beginTopLevel() {
  const undo = [installRequest(() => {}), installRuntime(true)].reverse();
  const uninstall = () => undo.forEach((one) => one());
  enterTopLevel();
  // In case the top level throws.
  queueMicrotask(uninstall);
  return (module) => {
    if (module?.default) bundledModules.set(module.default, module);
    uninstall();
  };
}

/**
 * Runs `work`, which calls the module with the default export `machine`. Console output goes to `log`.
 * @type {<T>(machine: object, log: Log, work: () => T | Promise<T>) => Promise<T>}
 */
export async function inModule(machine, log, work) {
  await new Promise((resolve) => setImmediate(resolve));
  const isBundled = bundledModules.has(machine);
  const [uninstallRequest, uninstallRuntime] = [installRequest(log), installRuntime(isBundled)];
  try {
    return await new Promise((resolve, reject) => {
      // This runs when no microtask is left. A module that isn't bundled may still hold promises of Node.js, which take longer.
      nextTick(() => {
        uninstallRuntime();
        if (isBundled) reject(new Error(NEVER_SETTLES));
      });
      Promise.resolve(work()).then(resolve, reject);
    });
  } finally {
    uninstallRuntime();
    uninstallRequest();
  }
}
