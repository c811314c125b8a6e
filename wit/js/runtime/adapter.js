// The exports of the world `typed` (wit/machine.wit), around a module's `fetch`.
import { forHost, log, outside } from './install.js';
import { settle } from './engine.js';
import * as app from 'raftlet-app'; // the module's file, see bundler/bundle.js
import { get as setting } from 'raftlet:machine/settings@0.1.0';
import * as schedule from 'raftlet:machine/schedule@0.1.0';
import * as store from 'raftlet:machine/store@0.1.0';
import { decode, encode } from 'raftlet:machine/text@0.1.0';
import { migrations, sql } from 'raftlet-database'; // see bundler/bundle.js
import { prepared } from './before.js';
import { failure, printed, watchErrorHandlers } from './exceptions.js';
import { answer } from './index.js';
import { migrationStep, restoreHook } from './migration.js';
import { runJobs } from './promise.js';
import { isComplete, routesOf } from './routes.js';
import { utf8 } from './text.js';
import { bodyOf, headersOf, requestOf } from './web.js';

/** The length of a failed migration's reason, which is stored in the module's status. The log has all of it. */
const REASON_CHARACTERS_MAX = 1_000;

const machine = app.default;
if (!machine) throw new TypeError('the main file has no default export; export an object with a fetch method, such as a Hono application');
watchErrorHandlers(machine);
// Hono builds its router on first use. Doing that here puts it into the module's snapshot, so that no batch reproduces this failure.
machine.router?.match?.('GET', '/');

const host = { store, sql, schedule, setting, log, requestOf, headersOf, bodyOf };

/** Connects to the host, which doesn't exist yet while the module is built. */
function begin() {
  outside.isBuilt = true;
  Object.assign(utf8, { decode, encode });
}

function run(batch, requests, isCommand) {
  begin();
  const replies = [];
  const one = (machine, request) => answer(machine, host, batch, request, isCommand);
  for (const request of requests) {
    if (!store.begin(request.position)) break;
    const reply = prepared(app.before, machine, request, one);
    replies.push(reply instanceof Promise ? settle(reply) : reply);
    // Otherwise what a synchronous handler has left would run as part of the next request.
    runJobs();
  }
  return replies;
}

export const apply = (batch, requests) => run(batch, requests, true);
export const query = (batch, requests) => run(batch, requests, false);

const schema = app.schema ?? 1;
// build.js finds this string in the module's snapshot. It is joined here, so that it doesn't occur in the source code.
outside.schemaMark = ['raftlet-schema', schema, ''].join('!');

export function describe() {
  begin();
  // Both are put there by bundler/bundle.js.
  const { name, version } = RAFTLET_PACKAGE;
  const files = migrations.map(({ name, sql }) => ({ method: 'MIGRATION', path: name, summary: sql }));
  try {
    return { name, version, schema, routes: routesOf(machine, app.queries, Object.keys(app.before ?? {}), app.limits).concat(files), requestHeaders: app.headers ?? [] };
  } catch (error) {
    // An exception becomes a trap without a message, so log the message first.
    log('error', `${error}; check the module's routes and its exports queries, before and limits`);
    throw error;
  }
}

// Evaluated while the module is built, so that a wrong declaration fails the build. bundler/bundle.js defines the constant.
const complete = isComplete(app, RAFTLET_HAS_NOT_FOUND);
export const routing = { isComplete: () => complete };

// Below feature level 4 the host doesn't call this.
let migrationTimeMs;
export const clock = { setTime: (timeMs) => void (migrationTimeMs = timeMs) };

export function migrate(fromSchema, cursor) {
  begin();
  // For a host that provides no random bytes. Each step has another cursor, and so gets other numbers.
  const seed = BigInt(cursor.reduce((hash, byte) => Math.imul(hash ^ byte, 0x01000193), 0x811c9dc5) >>> 0);
  const batch = { timeMs: migrationTimeMs, seed: seed | (BigInt(schema) << 32n), firstCommand: BigInt(fromSchema) };
  try {
    const next = settle(migrationStep(app, host, batch, fromSchema, cursor.length ? decode(cursor) : undefined));
    return next === undefined ? undefined : encode(next);
  } catch (error) {
    log('error', failure(error));
    const [message, ...frames] = forHost(printed(error)).split(/\n +at /);
    const position = frames.map((frame) => /([^(]+:\d+:\d+)\)?$/m.exec(frame)?.[1]).find(Boolean);
    // Only a string becomes the error of the result. Anything else would be a trap without a message.
    throw `${message.slice(0, REASON_CHARACTERS_MAX).toWellFormed()}${position ? ` (${position})` : ''}`;
  }
}

export const restore = {
  beforeRestore: () => new Uint8Array(),
  afterRestore(batch) {
    begin();
    try {
      settle(restoreHook(app, host, batch));
    } catch (error) {
      log('error', failure(error));
      throw error;
    }
  },
};
