// Pre-replication hooks. The host calls a hook once, on one node, and logs the command with the result. In tests and
// below feature level 3, the module calls the hook itself. Header changes travel in an envelope in front of the logged
// body, as `wit/src/web/forward.rs` describes.
import { Problem } from './problem.js';
/**
 * @import * as raftlet from '../index.js'
 * @import { Before, Machine } from '../index.js'
 * @typedef {[name: string, value: string][]} Pairs
 * @typedef {{ position: number, method: string, path: string, query: string, headers: Pairs, body: Uint8Array<ArrayBuffer> }} HostRequest
 * @typedef {{ status: number, headers: Pairs, body: Uint8Array<ArrayBuffer> }} HostReply
 * @typedef {(machine: Machine, request: HostRequest) => HostReply | Promise<HostReply>} One
 */

const MARK = 'raftlet-before';

const OMIT = 'raftlet-omit-headers';
/** The prefix of the headers that carry new values from `forward` to `wrapped`. */
const SET = 'raftlet-set-';
const MAGIC = '\0raftlet-headers\n';
const NEWLINE = 10;

/**
 * The hooks that also run for GET and HEAD.
 * @type {WeakSet<Machine['fetch']>}
 */
const forAllMethods = new WeakSet();

/**
 * Whether a path matches a pattern with `{name}` and `{*rest}`. It must agree with the host's `raftlet_machine::fits`.
 * @type {(pattern: string, path: string) => boolean}
 */
export function fits(pattern, path) {
  if (!path.startsWith(pattern.split('{', 1)[0])) return false;
  const [names, parts] = [pattern.split('/'), path.split('/')];
  for (const [at, name] of names.entries()) {
    if (at >= parts.length) return false;
    if (name.startsWith('{*')) return true;
    if (name !== parts[at] && !(name.startsWith('{') && parts[at])) return false;
  }
  return names.length === parts.length;
}

/**
 * The path as routers see it: without dot segments, backslashes and percent-encoding, except that of slashes.
 * @type {(path: string) => string}
 */
function decoded(path) {
  const bytes = (/** @type {string} */ escapes) => Uint8Array.from(escapes.slice(1).split('%'), (digits) => parseInt(digits, 16));
  const parts = path.split(/[/\\]/).slice(1).map((part) => part.replace(/(%(?!2f)[\da-f]{2})+/gi, (escapes) => new TextDecoder().decode(bytes(escapes))));
  const segments = [];
  for (const [at, part] of parts.entries()) {
    if (part === '..') segments.pop();
    if (part !== '.' && part !== '..') segments.push(part);
    else if (at === parts.length - 1) segments.push('');
  }
  return `/${segments.join('/')}`;
}

/** What is left of a path for routers that ignore letter case and extra slashes. */
const loose = (/** @type {string} */ path) => path.toLowerCase().replace(/\/+/g, '/').replace(/(.)\/$/, '$1');

/**
 * Whether the request misses a hook only by the spelling of its path, and could reach the hook's handler without it.
 * @type {(patterns: string[], request: HostRequest, machine: Machine & { routes?: { path: string }[] }) => boolean}
 */
function evades(patterns, { path }, { routes }) {
  if (!patterns.length || !/[%\\A-Z]|\/[./]|.\/$/.test(path)) return false;
  const plain = decoded(path);
  if (patterns.some((pattern) => fits(pattern, plain) && !fits(pattern, path))) return true;
  if (patterns.some((pattern) => fits(pattern, path))) return false;
  const isListed = Array.isArray(routes) && routes.some((route) => fits(route.path.replace(/:(\w+)/g, '{$1}'), plain));
  return !isListed && patterns.some((pattern) => fits(loose(pattern), loose(plain)));
}

/** @type {typeof raftlet.allMethods} */
export function allMethods(hook) {
  /** @type {Machine['fetch']} */
  const marked = (request, env) => hook(request, env);
  forAllMethods.add(marked);
  return marked;
}

/** @type {typeof raftlet.forward} */
export async function forward(source, changes = {}) {
  if ('status' in source && source.status >= 400) return source;
  const type = source.headers.get('content-type');
  const headers = new Headers(type ? { 'content-type': type } : {});
  for (const [name, value] of Object.entries(changes)) {
    if (!/^[\w!#$%&'*+.^`|~-]+$/.test(name) || /^(content-type$|idempotency-key$|raftlet-)/i.test(name)) throw new TypeError(`a hook can't replace the header "${name}"`);
    headers.append(OMIT, name.toLowerCase());
    if (value === null || value === undefined) continue;
    // HTTP trims spaces, which would turn one user's name into another's.
    if (/[^ -~]|^ | $/.test(value)) throw new Problem(400, `the value for the header ${name} must be printable ASCII without surrounding spaces`);
    headers.set(SET + name, value);
  }
  return new Response(await source.arrayBuffer(), { headers });
}

const hasMagic = (/** @type {Uint8Array} */ body) => body[0] === 0 && String.fromCharCode(...body.subarray(0, MAGIC.length)) === MAGIC;

/**
 * Moves the header changes of a hook's response into its body. A body that looks like an envelope gets an empty one, so a client can't forge one.
 * @type {(reply: HostReply) => HostReply}
 */
function wrapped(reply) {
  const lines = reply.headers.flatMap(([name, value]) => {
    if (name.startsWith(SET)) return `${name.slice(SET.length)}:${value}\n`;
    return name === OMIT ? (value.toLowerCase().match(/[^\s,]+/g) ?? []).map((omitted) => `${omitted}\n`) : [];
  });
  if (!lines.length && !hasMagic(reply.body)) return reply;
  const envelope = new TextEncoder().encode(`${MAGIC}${lines.join('')}\n`);
  const body = new Uint8Array(envelope.length + reply.body.length);
  body.set(envelope);
  body.set(reply.body, envelope.length);
  return { status: reply.status, headers: reply.headers.filter(([name]) => !name.startsWith(SET)), body };
}

/**
 * The request that the handler gets. `made` must have passed through `wrapped`.
 * @type {(request: HostRequest, made: HostRequest | HostReply) => HostRequest}
 */
function unwrapped(request, made) {
  /** @type {Pairs} */
  const added = made.headers.filter(([name, value]) => name === 'content-type' && value);
  const removed = ['content-type'];
  let { body } = made;
  if (hasMagic(body)) {
    let at = MAGIC.length;
    for (let end; (end = body.indexOf(NEWLINE, at)) > at; at = end + 1) {
      const [name, ...value] = new TextDecoder().decode(body.slice(at, end)).split(':');
      removed.push(name);
      if (value.length) added.push([name, value.join(':')]);
    }
    body = body.slice(at + 1);
  }
  return { ...request, headers: [...request.headers.filter(([name]) => !removed.includes(name)), ...added], body };
}

/**
 * Runs a request's hook, if it has one, and then its handler. `one(machine, request)` executes one of them.
 * @type {(before: Before | undefined, machine: Machine, request: HostRequest, one: One) => HostReply | Promise<HostReply>}
 */
export function prepared(before, machine, request, one) {
  if (!before) return one(machine, request);
  const isQuery = ['GET', 'HEAD'].includes(request.method);
  const steps = Object.entries(before).filter(([, hook]) => !isQuery || forAllMethods.has(hook));
  if (evades(steps.map(([path]) => path), request, machine)) return one({ fetch: () => new Response('not found', { status: 404 }) }, request);
  const step = steps.find(([path]) => fits(path, request.path));
  if (!step) return one(machine, request);
  const mark = isQuery ? undefined : request.headers.find(([name]) => name === MARK)?.[1];
  if (mark) return one(machine, unwrapped(request, request));
  const made = one({ fetch: step[1] }, request);
  const goOn = (/** @type {HostReply} */ reply) => {
    if (reply.status >= 400) return reply;
    return mark === '' ? wrapped(reply) : one(machine, unwrapped(request, wrapped(reply)));
  };
  return made instanceof Promise ? made.then(goOn) : goOn(made);
}
