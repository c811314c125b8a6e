import type { Task as ModuleTask } from './tasks.js';
import type { TestHost } from '../testing/test.js';

export interface Task<T = any> extends ModuleTask<T> {
  /**
   * The data that the module gave the task. An integer from a Rust module that is outside the safe range of a number
   * (`Number.isSafeInteger`) is a `bigint`. `stringify` can serialize it.
   */
  data: T;
  /**
   * Aborted when the attempt exceeds the queue's timeout, or when the worker shuts down and releases the task:
   * `fetch(url, { signal: task.signal })`.
   */
  signal: AbortSignal;
}

/**
 * Executes a task. The result is reported to the module as JSON, in which a `bigint` is a number. After an exception,
 * the task is retried later, possibly by another worker. So return a permanent failure, such as a declined card, as a
 * result.
 */
export type Handle<T = any, R = any> = (task: Task<T>) => R | Promise<R>;

/** Like `JSON.stringify`, but writes a `bigint` as a number with all its digits, and `undefined` as `null`. */
export function stringify(value: unknown): string;

export interface ClientOptions {
  /** The access token, as printed by `raftlet token create`. */
  token?: string;
  /** Receives diagnostic messages. The default is `console.error`. */
  log?: (text: string) => void;
}

/** An error response from the module or from a node. */
export class Refusal extends Error {
  constructor(status: number, detail: string);
  status: number;
}

/**
 * A client for workers in Node.js. To trust the cluster's own CA, start Node.js with `NODE_EXTRA_CA_CERTS=ca.pem`.
 *
 * ```js
 * const client = new Client(['http://localhost:8080', 'http://localhost:8081'], { token: process.env.RAFTLET_TOKEN });
 * await client.work('/charges', 16, async (task) => charge(task.id, task.data));
 * ```
 */
export class Client {
  /**
   * `urls` are the nodes of one cluster, each followed by the module's path if it has one. List all nodes for failover.
   */
  constructor(urls: string | string[], options?: ClientOptions);
  /**
   * Runs a worker for the module's task queue at `path`, with up to `atOnce` concurrent tasks. It stops on Ctrl-C or
   * SIGTERM or, if you pass a `signal`, when that is aborted. Any number of workers can share a queue.
   *
   * At shutdown, running tasks get 25 s to finish, and the rest are released. The promise rejects if the module rejects
   * the worker. While no node responds, the worker keeps trying.
   */
  work<T = any, R = any>(path: string, atOnce: number, handle: Handle<T, R>, options?: { signal?: AbortSignal }): Promise<void>;
  /**
   * Sends a request to the module, and retries on the next node until one responds. A write without an idempotency key
   * gets one, which belongs to a client session from feature level 4.
   */
  fetch(path: string, init?: RequestInit): Promise<Response>;
}

/**
 * Acts as a worker in tests: executes tasks until none is due, and returns their number. A failed task is due again
 * after `host.advance` has passed its backoff. Rejects if the module rejects a result.
 */
export function workOnce<T = any, R = any>(host: TestHost, path: string, handle: Handle<T, R>): Promise<number>;
