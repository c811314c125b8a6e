// Messages for what modules don't have. Such globals stay undefined, so that libraries can detect their absence with `typeof`.

export const NEVER_SETTLES = 'the module is waiting on a promise that never settles';

/** @type {[names: RegExp, advice: string][]} */
const ADVICE = [
  [/^Intl$/, 'format dates and numbers in the client, or use a package with its own locale data, such as date-fns'],
  [/^Buffer$/, 'use Uint8Array, with toBase64, fromBase64, toHex and TextEncoder'],
  [/^process$/, 'read settings with context.setting(name)'],
  [/^setImmediate$/, 'use queueMicrotask, or env.schedule for delayed work'],
  [/^(Readable|Writable|Transform|Compression|Decompression|TextEncoder|TextDecoder)Stream$/, 'a response is sent as a whole; use subscriptions for streaming'],
  [/^(WebSocket|EventSource|XMLHttpRequest)$/, 'use a task queue (raftlet/tasks) and a worker for outbound connections'],
];

/**
 * Adds advice to a message that reports one of these globals as undefined.
 * @type {(message: string) => string}
 */
export function explained(message) {
  if (!message.includes(' is not defined')) return message;
  return message.replace(/\b(\w+) is not defined(?! \()/, (found, name) => {
    const advice = ADVICE.find(([names]) => names.test(name))?.[1];
    return advice ? `${found} (a replicated module has no ${name}: ${advice})` : found;
  });
}

/** A function that libraries expect to exist, and that fails when it is called. */
export const missing = (/** @type {string} */ name, /** @type {string} */ advice) => () => {
  throw new Error(`a replicated module has no ${name}: ${advice}`);
};
