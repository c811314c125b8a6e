// The schedule and context that handlers receive, and the execution of one request. Built modules (`adapter.js`)
// and tests (`testing/test.js`) share this code, and differ only in `host`.
import { beginReporting, failure, swallowedFailure, watchErrorHandlers } from './exceptions.js';
import { enter, ownBytes } from './globals.js';
import { Problem } from './problem.js';
import { finishSessions, linkSessions, noted } from '../auth/session.js';
import { commit, violationIn } from './sql.js';
import { schedule, Store } from './store.js';
/**
 * @import { HostReply, HostRequest, Pairs } from './before.js'
 * @import * as raftlet from '../index.js'
 * @import { Range } from './keys.js'
 * @typedef {{ timeMs: bigint, leadingSinceMs: bigint, firstCommand: bigint, seed: bigint }} Batch
 * @typedef {{ key: Uint8Array, value: Uint8Array }} Entry
 * @typedef {[name: string, timeMs: bigint, request: Omit<HostRequest, 'position'>]} Scheduled
 * @typedef {{ before: [key: Uint8Array, value?: Uint8Array][], scheduled: Scheduled[], outer?: Part, hasSql?: boolean, overlaps?: boolean }} Part
 * @typedef {object} Host
 * @property {HostStore} store
 * @property {{ put(...later: Scheduled): unknown, delete(name: string): boolean }} schedule
 * @property {(name: string) => string | undefined} setting
 * @property {(level: string, message: string) => unknown} log
 * @property {(url: string, request: HostRequest) => Request} requestOf
 * @property {(response: Response) => Pairs} headersOf
 * @property {(response: Response) => HostReply['body'] | Promise<HostReply['body']>} bodyOf
 * @property {Part} [part]
 * @property {string} [whyNoCommit] A rollback may have undone writes that didn't belong to its savepoint.
 * @property {import('./sql.js').HostSql} [sql]
 * @typedef {object} HostStore
 * @property {(key: Uint8Array) => Uint8Array | undefined} get
 * @property {(key: Uint8Array, value: Uint8Array) => unknown} set
 * @property {(key: Uint8Array) => boolean} delete
 * @property {(range: Range) => bigint} count
 * @property {(range: Range, limit: number, bytesMax: number) => Entry[]} scan
 * @property {(range: Range, limit: number, bytesMax: number, headBytes: number) => Entry[]} [scanHeads]
 * @property {() => void} rollback
 */

export { allMethods, forward } from './before.js';
export { compare } from './keys.js';
export { Store };

const encoder = new TextEncoder();

/** See `index.d.ts`. */
class Schedule {
  #host;
  #timeMs;

  /**
   * @param {Host} host
   * @param {number} timeMs
   */
  constructor(host, timeMs) {
    this.#host = host;
    this.#timeMs = timeMs;
  }

  /** @type {raftlet.Schedule['after']} */
  after(milliseconds, path, init) {
    this.at(this.#timeMs + milliseconds, path, init);
  }

  /** @type {raftlet.Schedule['at']} */
  at(timeMs, path, { method = 'POST', headers = {}, body = '' } = {}) {
    if (!path.startsWith('/')) throw new TypeError(`${path} is not a path: it must start with /`);
    const [pathname, ...query] = path.split('?');
    const request = { method, path: pathname, query: query.join('?'), headers: [...new Headers(headers)], body: encoder.encode(body) };
    schedule(this.#host, [`${method} ${path}`, BigInt(Math.ceil(timeMs)), request]);
  }

  /** @type {raftlet.Schedule['cancel']} */
  cancel(name) {
    if (this.#host.part) throw new Error(`can't cancel ${name} inside a savepoint; cancel it afterwards`);
    return this.#host.schedule.delete(name);
  }
}

/** See `index.d.ts`. Its fields are computed lazily, because most handlers use few of them. */
class Context {
  #host;
  #batch;
  #request;

  /**
   * @param {Host} host
   * @param {Batch} batch
   * @param {HostRequest} request
   */
  constructor(host, batch, request) {
    this.#host = host;
    this.#batch = batch;
    this.#request = request;
  }

  get timeMs() {
    return Number(this.#batch.timeMs);
  }

  get leadingSinceMs() {
    return Number(this.#batch.leadingSinceMs);
  }

  get id() {
    return (this.#batch.firstCommand + BigInt(this.#request.position)).toString(16).padStart(16, '0');
  }

  get caller() {
    return this.#header('raftlet-caller');
  }

  get groups() {
    return this.#header('raftlet-groups')?.split(',') ?? [];
  }

  requireScheduled() {
    if (['raftlet-scheduled', 'raftlet-again'].every((mark) => this.#header(mark) === undefined)) throw new Problem(403, "this route accepts only scheduled requests");
  }

  /** @param {string} name */
  #header(name) {
    return this.#request.headers.find((header) => header[0] === name)?.[1];
  }

  /** @type {raftlet.Context['setting']} */
  setting(name) {
    return this.#host.setting(name) ?? undefined;
  }

  /** @type {raftlet.Context['secret']} */
  secret(name) {
    const key = ownBytes(`key/${name}`, this.#host.setting);
    if (!key) throw new Error('context.secret needs feature level 3 or later; run `raftlet cluster upgrade`');
    return key;
  }
}

/**
 * Calls the module's `fetch`, and rolls back a command that throws or returns a status of 400 or higher. Returns a
 * promise only if the module does, because awaiting one costs as much as a small handler.
 * @type {(machine: raftlet.Machine, host: Host, batch: Batch, request: HostRequest, isCommand: boolean) => HostReply | Promise<HostReply>}
 */
export function answer(machine, host, batch, request, isCommand) {
  const { path, query } = request;
  const store = new Store(host);
  const env = { store, sql: store.sql, schedule: new Schedule(host, Number(batch.timeMs)), context: new Context(host, batch, request) };
  /** @type {(reply: HostReply) => HostReply} */
  const finish = (reply) => {
    const swallowed = reply.status >= 500 && swallowedFailure();
    if (swallowed) host.log('error', swallowed);
    if (isCommand && reply.status >= 400 && !reply.headers.some(([name]) => name === 'raftlet-keep')) host.store.rollback();
    else if (isCommand) {
      try {
        linkSessions(store, store._usedKeys, store.sql._wasUsed);
        commit(host);
      } catch (error) {
        return fail(error);
      }
    }
    if (store._kept) reply = repeatKept(store._kept, reply, host);
    finishSessions(env, reply, isCommand);
    return reply;
  };
  /** @type {(error: any) => HostReply} */
  const fail = (error) => {
    let problem = new Problem(500, "the module failed; see the node's log for the cause");
    const deliberate = error instanceof Problem ? error : violationIn(error);
    if (deliberate) problem = deliberate;
    else host.log('error', failure(error));
    // An error handler may have thrown it again.
    beginReporting(request);
    return finish(replyOfProblem(problem));
  };
  const respond = (/** @type {Response} */ response) => {
    try {
      const reply = replyOf(response, host);
      return reply instanceof Promise ? reply.then(finish, fail) : finish(reply);
    } catch (error) {
      return fail(error);
    }
  };
  beginReporting(request);
  watchErrorHandlers(machine);
  enter(batch, request.position, host.setting);
  // The previous request may have left a savepoint open, by awaiting a promise that never settled.
  host.part = host.whyNoCommit = undefined;
  try {
    const sent = host.requestOf(`http://localhost${path}${query && `?${query}`}`, request);
    const response = noted(request, env) ?? machine.fetch(sent, env);
    return response instanceof Promise ? response.then(respond, fail) : respond(response);
  } catch (error) {
    return fail(error);
  }
}

/** @type {(problem: Problem) => HostReply} */
const replyOfProblem = (problem) => ({ status: problem.status, headers: Object.entries(problem.headers), body: encoder.encode(problem.document) });

/**
 * Repeats the writes of `writeDespiteRollback`, and returns the response to send.
 * @type {(writes: (() => void)[], reply: HostReply, host: Host) => HostReply}
 */
function repeatKept(writes, reply, host) {
  for (const write of writes) write();
  const problem = rejectionByHost(reply, host);
  if (!problem) return reply;
  host.store.rollback();
  for (const write of writes) write();
  return replyOfProblem(problem);
}

/**
 * The error to send instead of the response, if the host would fail the request and so discard all of its writes.
 * @type {(reply: HostReply, host: Host) => Problem | undefined}
 */
function rejectionByHost({ status, headers }, host) {
  const [bytes, bytesMax] = (host.setting('raftlet:room') ?? '0/Infinity').split('/').map(Number);
  if (bytes > bytesMax) return new Problem(507, 'logins are disabled because the store is full');
  const isValid = (/** @type {string[]} */ [name, value]) =>
    /^[\w!#$%&'*+.^`|~-]{1,65535}$/.test(name) && !/^(connection|keep-alive|raftlet-index|raftlet-term|trailer|upgrade)$/i.test(name) && !/[\0-\x08\n-\x1f\x7f]/.test(value);
  if (status < 200 || status > 599 || !headers.every(isValid)) return new Problem(500, 'the response has a status or a header that is not allowed');
}

/** @type {(response: Response, host: Host) => HostReply | Promise<HostReply>} */
function replyOf(response, host) {
  if (!response) throw new TypeError(`the handler returned ${response} instead of a Response`);
  const { status } = response;
  // The host frames the body.
  const headers = host.headersOf(response).filter((pair) => pair[0] !== 'content-length' && pair[0] !== 'transfer-encoding');
  const body = host.bodyOf(response);
  return body instanceof Promise ? body.then((body) => ({ status, headers, body })) : { status, headers, body };
}
