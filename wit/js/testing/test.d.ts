import type { Before, Machine, Store } from '../index.js';

/** The exports of a module's main file: `import * as shop from '../src/index.js'`. */
export interface Module {
  default: Machine;
  before?: Before;
  headers?: readonly string[];
  schema?: number;
  migrate?(fromSchema: number, env: { store: Store; cursor?: unknown }): unknown;
  afterRestore?(env: { store: Store; counterFloor: number }): unknown;
}

/** Sends requests to a test host, and keeps cookies between them. */
export interface Client {
  /** Sends a request: `fetch('/tasks', { method: 'POST', body: '{}' })`. */
  fetch(path: string, init?: RequestInit): Promise<Response>;
  /** Sends a request with a JSON body: `call('POST /tasks', { text: 'milk' })`. */
  call(line: string, body?: unknown): Promise<Response>;
}

/** A request of a simulation run, with the response that reached its client. */
export interface HistoryEntry {
  /** The request, such as `POST /tasks {"text": "milk"}`. */
  request: string;
  /** The response's status. `undefined` means that the response was lost and the client has not retried yet. */
  status?: number;
  /** The response's body: parsed JSON, or text. */
  body?: any;
}

/**
 * Runs a module in Node.js, with an in-memory store and a simulated clock, for unit tests. During a request, the module has
 * the globals of the cluster instead of Node's.
 *
 * ```js
 * const host = new TestHost(shop);
 * assert.equal((await host.call('POST /orders', { item: 'tea' })).status, 201);
 * ```
 */
export class TestHost {
  /**
   * `settings` are what `Context.setting` returns. Pass `before` only if `machine` is the module's default export
   * instead of the whole module.
   */
  constructor(machine: Machine | Module, settings?: Record<string, string>, before?: Before);
  /**
   * The caller of the next requests, as if they had a token with this name. To set groups, send the header
   * `raftlet-groups`.
   */
  caller?: string;
  /** The simulated time, in milliseconds since the Unix epoch. */
  timeMs: number;
  /** Advances the clock, and executes the scheduled requests that become due. */
  advance(milliseconds: number): Promise<void>;
  /**
   * Sends a request: `host.fetch('/tasks', { method: 'POST', body: '{}' })`. A retry with the same `idempotency-key`
   * gets the recorded response.
   */
  fetch(path: string, init?: RequestInit): Promise<Response>;
  /** Sends a request with a JSON body: `host.call('POST /tasks', { text: 'milk' })`. */
  call(line: string, body?: unknown): Promise<Response>;
  /** Returns a client that keeps cookies between requests. Each name has its own cookie jar. */
  browser(name: string): Client;
  /** Deploys another version of the module on this host's data, and runs its migration to completion, at `timeMs`. */
  upgrade(next: Module): Promise<void>;
  /** Copies the store and the scheduled requests, for `restore`. */
  backup(): object;
  /** Replaces the data with that of a backup and calls the module's `afterRestore`, as `raftlet module restore` does. */
  restore(backup: object): Promise<void>;
  /** The requests of the current simulation run so far. Duplicates and retries are not listed again. */
  history: HistoryEntry[];
  /** The former name of `history`. */
  asked: HistoryEntry[];
  /**
   * Runs a simulation test: generates random sequences of `requests`, injects faults, and checks `invariant` after each
   * step.
   *
   * The faults are duplicate requests, lost responses that clients retry after other requests, jumps in time, and
   * scheduled requests that run late. Each of the 200 runs starts from a copy of this host, which is left unchanged. If
   * the host was just upgraded, a run starts with the previous version and upgrades at a random step.
   *
   * Each of `requests` is a template such as `'POST /seats/{1-3}?user={ann|bob} {"paid": true}'`:
   *
   * - `{ann|bob}` picks one alternative, `{1-3}` picks a number, and `{id}` is a JSON field of an earlier response.
   * - The prefix `ann: ` sends the request from that browser.
   * - Further lines are headers. `'POST /orders\nidempotency-key:'` gives each request a key of its own, and
   *   `raftlet-caller: {ann|bob}` sets the caller.
   *
   * `invariant` gets a copy of the host, and throws if something is wrong. The simulation also checks that no request
   * gets status 500, that no scheduled request fails, and that a replay produces the same responses and data.
   *
   * If a check fails, the promise rejects with the failing sequence, shrunk and printed as test code, and the seed that
   * reproduces it (environment variable `RAFTLET_SEED`).
   */
  simulate(requests: string[], invariant?: (host: TestHost) => unknown): Promise<void>;
  /** The former name of `simulate`. */
  badDay(requests: string[], invariant?: (host: TestHost) => unknown): Promise<void>;
}

/** The former name of `HistoryEntry`. */
export type Asked = HistoryEntry;
