import type { Env } from '../index.js';

/** A task, as a worker and the handler of its result receive it. */
export interface Task<T = any> {
  /** A globally unique ID that is the same in every attempt. Use it as the idempotency key for external services. */
  id: string;
  /** The number of this attempt, starting at 1. It includes attempts that don't count against `maxAttempts`. */
  attempt: number;
  /** The data that was passed to `Tasks.add`. */
  data: T;
}

/**
 * Handles a worker's result. The task is removed in the same transaction as this function's writes. If it throws or
 * returns a status of 400 or higher, both are rolled back, and the task is retried later.
 */
export type Done<T = any, R = any> = (task: Task<T>, result: R, env: Env) => Response | void | Promise<Response | void>;

export interface TasksOptions {
  /**
   * After this many failed attempts, a task is kept as failed until someone retries it. Default: 20, over about eight
   * hours. An attempt doesn't count if its worker shuts down, or crashes while it may be running other tasks. So even
   * with a limit of 1, a task can be executed more than once.
   */
  maxAttempts?: number;
  /** If a worker doesn't renew its lease within this time, another worker can claim the task. Default: one minute. */
  leaseMs?: number;
  /**
   * How long one attempt may take. After that, the worker aborts it, and it counts as a failure. Default: one hour, or
   * `leaseMs` if that is longer.
   */
  timeoutMs?: number;
  /** The backoff after the first failure. It doubles after each further one. Default: one second. */
  backoffMs?: number;
  /** The maximum backoff. Default: one hour. */
  backoffMaxMs?: number;
  /** The former name of `maxAttempts`. */
  attempts?: number;
  /** The former name of `backoffMs`. */
  pauseMs?: number;
  /** The former name of `backoffMaxMs`. */
  pauseMaxMs?: number;
}

/**
 * A queue of tasks that external workers (`raftlet/worker`) execute, for outbound calls such as payments and email. Its
 * routes are under `path`, and require an access token even if the module is public.
 *
 * ```js
 * const charges = new Tasks('/charges');
 * app.post('/orders', (c) => c.text(charges.add(c.env, { order: 7, cents: 500 })));
 * charges.serve(app, (task, payment, { store }) => store.put(`paid/${task.data.order}`, payment));
 * ```
 */
export class Tasks<T = any> {
  constructor(path: string, options?: TasksOptions);
  /** Adds a task and returns its ID. Workers see it only if the command succeeds. */
  add(env: Env, data: T): string;
  /**
   * Cancels a task, and returns whether it existed. If a worker is executing it, the worker's result will be rejected.
   */
  cancel(env: Env, id: string): boolean;
  /** Adds the queue's routes for workers and operators to a Hono application. */
  serve<App extends object>(app: App, done: Done<T>): App;
  /** Handles the queue's routes without Hono. Returns `undefined` for any other request. */
  fetch(request: Request, env: Env, done: Done<T>): Promise<Response> | undefined;
}
