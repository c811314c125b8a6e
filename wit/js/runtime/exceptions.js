// Describes exceptions for the log: with the request, the message and the stack. `positions.js` translates the stack.
import { violationIn } from './sql.js';

/** Causes can form a cycle. */
const CAUSES_MAX = 4;
/** Hono's mark on a handler of a sub-application that has its own `onError`. */
const COMPOSED = '__COMPOSED_HANDLER';

/**
 * What is running. Only the method and the path of a request are logged, because the rest may contain credentials.
 * @type {{ method: string, path: string } | string | undefined}
 */
let running;
/** @type {unknown} The last exception that Hono has passed to an error handler. */
let caught;
/** @type {unknown} The last exception that the module has logged itself. */
let logged;

/** Call this before each request and each migration step. */
export function beginReporting(/** @type {typeof running} */ what) {
  running = what;
  caught = logged = undefined;
}

export const runningName = () => (typeof running === 'object' ? `${running.method} ${running.path}` : running);

/** @type {(error: Error, causesLeft: number) => string} */
function printedError(error, causesLeft) {
  // Unlike Node.js, QuickJS doesn't start a stack trace with the error's name and message.
  const frames = String(error.stack ?? '').match(/^ +at .*/gm) ?? [];
  const cause = error.cause !== undefined && causesLeft ? [`caused by ${printed(error.cause, causesLeft - 1)}`] : [];
  return [Error.prototype.toString.call(error), ...frames, ...cause].join('\n');
}

/**
 * Formats any value, for `console` and for what a module throws.
 * @type {(value: any, causesLeft?: number) => string}
 */
export function printed(value, causesLeft = CAUSES_MAX) {
  if (typeof value !== 'object') return String(value);
  try {
    if (value instanceof Error) return printedError(value, causesLeft);
    if (typeof value?.stack === 'string' && 'message' in value) return printedError(value, causesLeft);
    return String(JSON.stringify(value, (_, part) => (typeof part === 'bigint' ? `${part}n` : part instanceof Map || part instanceof Set ? [...part] : part)));
  } catch {
    // It is circular, or a getter throws.
    return Object.prototype.toString.call(value);
  }
}

/** The log message for an exception that ends what is running. */
export const failure = (/** @type {unknown} */ error) => `${runningName()} failed: ${printed(error).replace(/^Error: /, '')}`;

/**
 * Adds the request to a console message if one of its values is an exception. Hono's default error handler logs in this way.
 * @type {(message: string, values: unknown[]) => string}
 */
export function withRequest(message, values) {
  const error = values.find((value) => value instanceof Error);
  if (!error || !running) return message;
  logged = error;
  return values.length === 1 && error === caught ? failure(error) : `${runningName()}: ${message}`;
}

/** The log message for a response with a status of 500 or higher, if an error handler has made it without logging the exception. */
export const swallowedFailure = () => (caught && caught !== logged ? failure(caught) : undefined);

/** @param {any} error */
function noteCaught(error) {
  const violation = violationIn(error);
  if (violation) error.getResponse ??= () => violation.getResponse();
  // An exception that carries a response is deliberate.
  if (error && !error.getResponse) caught = error;
}

/** The applications and handlers that report to `noteCaught`. */
const watched = new WeakSet();

/**
 * Makes a Hono application report the exceptions that it passes to `onError`. Does nothing for other modules.
 * @param {any} app
 */
export function watchErrorHandlers(app) {
  const { errorHandler, router, routes } = app;
  if (typeof errorHandler !== 'function' || !Array.isArray(routes) || watched.has(app)) return;
  watched.add(app);
  app.errorHandler = (/** @type {unknown} */ error, /** @type {unknown} */ c) => (noteCaught(error), errorHandler.call(app, error, c));
  if (!routes.some((route) => route.handler?.[COMPOSED])) return;
  // A sub-application can't be reached from here, but it leaves the exception in the context.
  const match = (/** @type {string} */ method, /** @type {string} */ path) => {
    const matched = router.match(method, path);
    for (const [entry] of matched[0]) {
      const [handler] = entry;
      if (!handler[COMPOSED] || watched.has(handler)) continue;
      const watcher = (/** @type {any} */ c, /** @type {unknown} */ next) => handler(c, next).then((/** @type {unknown} */ response) => (noteCaught(c.error), response));
      watched.add((entry[0] = Object.assign(watcher, handler)));
    }
    return matched;
  };
  app.router = new Proxy(router, { get: (_, name) => (name === 'match' ? match : (router[name]?.bind?.(router) ?? router[name])) });
}
