// Keeps the queues of one process out of each other's way. A task that may have crashed a worker is isolated: if its lease
// expires again, that counts against it. So it is claimed only while no task of any queue runs, and none starts until it has ended.

/** The number of claims in flight and of running tasks. */
let busy = 0;
/**
 * The worker that is running an isolated task, or is waiting to claim one.
 * @type {object | undefined}
 */
let isolating;
/** @type {Set<() => void>} */
const listeners = new Set();

const notify = () => [...listeners].forEach((listener) => listener());

export const isIdle = () => busy === 0;
export const isIsolating = (/** @type {object} */ worker) => isolating === worker;
export const isHeldUp = (/** @type {object} */ worker) => (isolating ?? worker) !== worker;

/** Marks the process as busy, and returns the function that ends that. Only its first call counts. */
export function enter() {
  let count = 1;
  busy++;
  return () => {
    [busy, count] = [busy - count, 0];
    notify();
  };
}

export function beginIsolation(/** @type {object} */ worker) {
  isolating ??= worker;
}

export function endIsolation(/** @type {object} */ worker) {
  if (isolating !== worker) return;
  isolating = undefined;
  notify();
}

/**
 * Waits until a condition on the above holds, or the signal is aborted, or the time has passed.
 * @type {(condition: () => boolean, signal: AbortSignal, ms?: number) => Promise<void>}
 */
export function until(condition, signal, ms) {
  return new Promise((resolve) => {
    const end = () => {
      listeners.delete(check);
      signal.removeEventListener('abort', end);
      clearTimeout(timer);
      resolve();
    };
    const check = () => (condition() || signal.aborted) && end();
    const timer = ms === undefined ? undefined : setTimeout(end, ms);
    listeners.add(check);
    signal.addEventListener('abort', end);
    check();
  });
}
