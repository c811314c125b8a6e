import { simulate, DUE_MAX, KEY_MS } from './simulation.js';
import { prepared } from '../runtime/before.js';
import { answer } from '../runtime/index.js';
import { migrationStep, restoreHook } from '../runtime/migration.js';
import { bundledModules, inModule } from './node-globals.js';
import { readMigrations } from '../bundler/sql-migrations.js';
import { connect } from './sqlite.js';
import { encoder, toBinary } from '../runtime/text.js';
import { warnOfUndeclared } from './undeclared-headers.js';
import { explained } from '../runtime/unsupported.js';
import * as web from '../runtime/web.js';

const KEY_BYTES_MAX = 4 << 10;
const VALUE_BYTES_MAX = (8 << 20) + (64 << 10);
// A response that was made outside a request may be one of Node's.
const headersOf = (response) => (response instanceof web.Response ? web.headersOf(response) : [...response.headers]);
const bodyOf = (response) => (response instanceof web.Response ? web.bodyOf(response) : response.arrayBuffer().then((buffer) => new Uint8Array(buffer)));
/** Node's `Headers` hold only Latin-1. Other values appear as the UTF-8 that the cluster sends. */
const forNode = ([name, value]) => [name, /[^\0-\xff]/.test(value) ? toBinary(encoder.encode(value)) : value];
const WITHOUT_BODY = [204, 205, 304];
/** A migration with more steps is taken to be endless. */
const MIGRATION_STEPS_MAX = 100_000;
/** Starts the keys of the database's blocks, which follow all of the module's keys. */
const BLOCKS = '\u0100';
/** Undefined if the project doesn't use SQL. */
const migrations = readMigrations();
/** Set while a host is copied, whose data already has the migrations. */
let isCopying = false;
const START_MS = Date.UTC(2026, 0, 1);

/** Converts a binary key to a string with one character per byte. */
const text = (bytes) => Array.from(bytes, (byte) => String.fromCharCode(byte)).join('');

/** A map that is ordered by key. */
class Sorted {
  #keys = [];
  #values = new Map();

  get(key) {
    return this.#values.get(key);
  }

  /** Sets a value, or deletes the key for `undefined`. Returns the previous value. */
  set(key, value) {
    const before = this.#values.get(key);
    if (value === undefined) this.#values.delete(key);
    else this.#values.set(key, value);
    if (before === undefined && value !== undefined) this.#keys.splice(this.#place(key), 0, key);
    if (before !== undefined && value === undefined) this.#keys.splice(this.#place(key), 1);
    return before;
  }

  /** Returns the positions of the range's first key and of its exclusive end. */
  #places({ start, end }) {
    return [start === undefined ? 0 : this.#place(start), end === undefined ? this.#keys.length : this.#place(end)];
  }

  count(range) {
    const [from, to] = this.#places(range);
    return Math.max(to - from, 0);
  }

  /** Returns the values in a range. */
  range({ isReversed = false, limit = Infinity, ...range } = {}) {
    const [from, to] = this.#places(range);
    const keys = isReversed ? this.#keys.slice(Math.max(from, to - limit), to).reverse() : this.#keys.slice(from, Math.min(to, from + limit));
    return keys.map((key) => this.#values.get(key));
  }

  copy() {
    const copy = new Sorted();
    [copy.#keys, copy.#values] = [[...this.#keys], new Map(this.#values)];
    return copy;
  }

  /** Returns the number of keys that are less than `key`. */
  #place(key) {
    let [from, to] = [0, this.#keys.length];
    while (from < to) {
      const middle = (from + to) >> 1;
      if (this.#keys[middle] < key) from = middle + 1;
      else to = middle;
    }
    return from;
  }
}

/** A fixed stand-in for the keys of `Context.secret`. */
function testKey(name) {
  const [, key] = name.split('raftlet:key/');
  if (key === undefined) return undefined;
  const bytes = new Uint8Array(32);
  new TextEncoder().encode(key).forEach((byte, at) => (bytes[at % 32] = bytes[at % 32] * 31 + byte));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join('');
}

/** Tests may pass a whole module, or its default export and its hooks. */
const moduleOf = (machine, before) => (machine.default ? machine : { default: machine, before, isPartial: true });

/** Gives simulations access to a test host's private state. */
let insideOf;

/** See `test.d.ts`. */
export class TestHost {
  #module;
  #settings;
  #entries = new Sorted();
  #later = new Sorted();
  #commands = 0n;
  /** Cookie jars, by browser name. */
  #browsers = new Map();
  /** Recorded responses, by idempotency key. */
  #answered = new Map();
  /** The module and data before the last upgrade, until the next write. */
  #old;
  /** Collects the module's error messages in a simulation. If it is undefined, they are printed. */
  #errors;
  caller;
  timeMs = START_MS;
  history = [];

  static {
    insideOf = (host) => ({
      /** Returns an independent copy, optionally of the state before the upgrade. */
      copy(isOld) {
        isCopying = true;
        const copy = new TestHost(isOld ? host.#old.module : host.#module, host.#settings);
        isCopying = false;
        Object.assign(copy, { timeMs: host.timeMs, caller: host.caller, history: [...host.history] });
        [copy.#entries, copy.#later] = isOld ? [host.#old.entries.copy(), host.#old.later.copy()] : [host.#entries.copy(), host.#later.copy()];
        [copy.#commands, copy.#answered, copy.#errors] = [host.#commands, new Map(host.#answered), []];
        copy.#browsers = new Map([...host.#browsers].map(([name, cookies]) => [name, new Map(cookies)]));
        return copy;
      },
      module: host.#module,
      advance: (ms) => host.#runDue(host.timeMs + ms, DUE_MAX),
      wasUpgraded: host.#old !== undefined,
      errors: host.#errors,
      data: () => JSON.stringify([host.#entries, host.#later].map((map) => map.range().map((value) => JSON.stringify(value, (_, part) => (typeof part === 'bigint' ? `${part}` : part))))),
    });
  }

  constructor(machine, settings = {}, before = undefined) {
    this.#module = moduleOf(machine, before);
    this.#settings = settings;
    if (!isCopying) this.#migrateSql();
  }

  #migrateSql() {
    this.#state(true).sql?.migrate(migrations);
  }

  advance(milliseconds) {
    return this.#runDue(this.timeMs + milliseconds, Infinity);
  }

  /** Stops earlier if more than `countMax` scheduled requests would run. */
  async #runDue(until, countMax) {
    for (let count = 0; count < countMax; count++) {
      const next = this.#later.range().reduce((one, other) => (one?.timeMs <= other.timeMs ? one : other), undefined);
      if (!next || next.timeMs > until) {
        this.timeMs = until;
        return;
      }
      this.#later.set(next.name, undefined);
      this.timeMs = Math.max(this.timeMs, next.timeMs);
      const { method, path, query, headers, body } = next.request;
      const reply = await this.fetch(`${path}?${query}`, { method, headers: [...headers, ['raftlet-scheduled', next.name]], body });
      if (!reply.ok) throw new Error(`the scheduled request ${next.name} failed with status ${reply.status}: ${await reply.text()}`);
    }
  }

  call(line, body) {
    return this.fetch(...callOf(line, body));
  }

  browser(name) {
    const fetch = async (path, init = {}) => {
      const headers = new Headers(init.headers);
      const kept = [...(this.#browsers.get(name) ?? [])].filter(([, cookie]) => cookie.endsMs > this.timeMs);
      if (kept.length) headers.set('cookie', kept.map(([name, { value }]) => `${name}=${value}`).join('; '));
      const reply = await this.fetch(path, { ...init, headers });
      this.#browsers.set(name, new Map([...kept, ...reply.headers.getSetCookie().map((text) => cookieOf(text, this.timeMs))]));
      return reply;
    };
    return { fetch, call: (line, body) => fetch(...callOf(line, body)) };
  }

  async fetch(path, init) {
    const sent = new Request(new URL(path, 'http://localhost'), init);
    const { pathname, search } = new URL(sent.url);
    const isCommand = !['GET', 'HEAD'].includes(sent.method);
    const headers = [...sent.headers].filter(([name]) => name !== 'raftlet-caller');
    warnOfUndeclared(headers, this.#module.isPartial ? bundledModules.get(this.#module.default) : this.#module);
    if (this.caller) headers.push(['raftlet-caller', this.caller]);
    const body = new Uint8Array(await sent.arrayBuffer());
    const request = { position: 0, method: sent.method, path: pathname, query: search.slice(1), headers, body };
    const key = isCommand ? sent.headers.get('idempotency-key') : null;
    return key === null ? this.#run(request, isCommand) : this.#once(key, request);
  }

  /** Executes a command, or replays the response that is recorded for its idempotency key. */
  async #once(key, request) {
    const [before, text] = [this.#answered.get(key), JSON.stringify(request)];
    if (before?.endsMs > this.timeMs) {
      if (before.text !== text) return new Response('this idempotency key was already used for a different request', { status: 422 });
      const again = before.reply.clone();
      again.headers.set('idempotent-replayed', 'true');
      return again;
    }
    const reply = await this.#run(request, true);
    this.#answered.set(key, { text, reply: reply.clone(), endsMs: this.timeMs + KEY_MS });
    return reply;
  }

  async #run(request, isCommand) {
    const batch = { timeMs: BigInt(this.timeMs), leadingSinceMs: 0n, seed: 42n, firstCommand: this.#commands };
    if (isCommand) [this.#commands, this.#old] = [this.#commands + 1n, undefined];
    const host = this.#hostFor(isCommand);
    const { default: machine, before } = this.#module;
    const work = () => prepared(before, machine, request, (machine, request) => answer(machine, host, batch, request, isCommand));
    const { status, headers, body } = await inModule(machine, host.log, work);
    const then = isCommand ? undefined : headers.find(([name]) => name === 'raftlet-then')?.[1];
    if (then) await this.#then(then);
    return new Response(body.length && !WITHOUT_BODY.includes(status) ? body : null, { status, headers: headers.map(forNode) });
  }

  /** The host's functions, for one request. */
  #hostFor(isCommand) {
    const { error } = console;
    const log = (level, message) => level === 'error' && (this.#errors ? this.#errors.push(explained(message)) : error(explained(message)));
    const setting = (name) => (this.#settings[name] === Object.prototype[name] ? undefined : this.#settings[name]) ?? testKey(name);
    return { ...this.#state(isCommand), setting, log, requestOf: web.requestOf, headersOf, bodyOf };
  }

  async upgrade(next) {
    const old = { module: this.#module, entries: this.#entries.copy(), later: this.#later.copy() };
    const [from, to] = [old.module.schema ?? 1, next.schema ?? 1];
    const host = this.#hostFor(true);
    const migrate = async () => {
      for (let step = 0, cursor; step ? cursor !== undefined : from !== to; step++) {
        if (step === MIGRATION_STEPS_MAX) throw new Error(`the migration has not ended after ${step} steps; migrate last returned ${cursor}. Return null to end it`);
        const batch = { timeMs: BigInt(this.timeMs), seed: (BigInt(to) << 32n) | BigInt(step), firstCommand: this.#commands };
        cursor = await migrationStep(next, host, batch, from, cursor);
      }
    };
    try {
      await inModule(moduleOf(next).default, host.log, migrate);
    } catch (error) {
      host.store.rollback();
      throw error;
    }
    [this.#module, this.#old] = [moduleOf(next), old];
  }

  backup() {
    return { entries: this.#entries.copy(), later: this.#later.copy() };
  }

  async restore({ entries, later }) {
    const floor = BigInt(this.timeMs) * 1000n;
    this.#commands = floor > this.#commands ? floor : this.#commands + 1n;
    [this.#entries, this.#later, this.#answered, this.#old] = [entries.copy(), later.copy(), new Map(), undefined];
    this.#migrateSql();
    const [host, batch] = [this.#hostFor(true), { timeMs: BigInt(this.timeMs), seed: 42n, firstCommand: this.#commands }];
    await inModule(this.#module.default, host.log, () => restoreHook(this.#module, host, batch));
  }

  simulate(requests, invariant) {
    return simulate(this, insideOf, requests, invariant);
  }

  badDay(requests, invariant) {
    return this.simulate(requests, invariant);
  }

  get asked() {
    return this.history;
  }

  set asked(history) {
    this.history = history;
  }

  /** Executes the deferred write that a query's response requests. */
  async #then(path) {
    const { caller } = this;
    this.caller = undefined;
    await this.fetch(path, { method: 'POST', headers: [['raftlet-again', '']] });
    this.caller = caller;
  }

  /** The store and the schedule, for one request. */
  #state(isCommand) {
    const before = [];
    const write = (map, key, value) => {
      if (!isCommand) throw new Error("a GET or HEAD request can't write");
      const old = map.set(key, value);
      before.push(() => map.set(key, old));
      return old !== undefined;
    };
    const schedule = {
      put: (name, timeMs, request) => write(this.#later, name, { name, timeMs: Number(timeMs), request }),
      delete: (name) => write(this.#later, name, undefined),
    };
    const file = { get: (number) => this.#entries.get(BLOCKS + number), set: (number, block) => write(this.#entries, BLOCKS + number, block) };
    const sql = migrations && connect({ ...file, mayWrite: isCommand, timeMs: this.timeMs, seed: this.#commands });
    const store = {
      rollback: () => {
        sql?.reset();
        while (before.length) before.pop()();
      },
      get: (key) => this.#entries.get(text(key))?.value,
      set: (key, value) => {
        if (key.length > KEY_BYTES_MAX) throw new Error(`a key has ${key.length} bytes, but the limit is ${KEY_BYTES_MAX}`);
        if (value.length > VALUE_BYTES_MAX) throw new Error(`a value has ${value.length} bytes, but the limit is ${VALUE_BYTES_MAX}`);
        return write(this.#entries, text(key), { key, value });
      },
      delete: (key) => write(this.#entries, text(key), undefined),
      count: ({ start, end }) => BigInt(this.#entries.count({ start: start && text(start), end: end ? text(end) : BLOCKS })),
      scan: ({ start, end, order }, limit) =>
        this.#entries.range({ start: start && text(start), end: end ? text(end) : BLOCKS, isReversed: order === 'descending', limit }),
    };
    store.scanHeads = store.scan;
    return { store, schedule, sql };
  }
}

/** `session=1; Max-Age=60`: its name, its value and its end. */
function cookieOf(text, nowMs) {
  const [, name, value] = /^([^=;]*)=?([^;]*)/.exec(text);
  const age = /; *max-age=(-?\d+)/i.exec(text)?.[1];
  return [name.trim(), { value: value.trim(), endsMs: age === undefined ? Infinity : nowMs + age * 1_000 }];
}

/** Converts `POST /tasks` and a JSON body into arguments for `fetch`. */
function callOf(line, body) {
  const [method, path] = line.split(' ');
  return [path, body === undefined ? { method } : { method, headers: { 'content-type': 'application/json' }, body: JSON.stringify(body) }];
}
