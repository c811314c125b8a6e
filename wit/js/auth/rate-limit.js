// Rate limits, for example on failed logins. See `auth.d.ts`.
import { Problem } from '../runtime/problem.js';
import { writeDespiteRollback } from '../runtime/store.js';
/**
 * @import * as auth from './auth.js'
 * @import { Env } from '../index.js'
 */

const PREFIX = 'raftlet-counts/';
/** How many expired counters each call of `count` removes. */
const EXPIRED_PER_CALL = 4;
/** A counter's name often comes from a request and must fit into a key, so longer names are truncated. */
const WHAT_CHARACTERS_MAX = 900;

/** Zero-padded, so that expired counters sort first. */
const timeOf = (/** @type {number} */ ms) => String(ms).padStart(16, '0');

/**
 * Removes a few expired counters.
 * @type {(env: Env) => void}
 */
export function forgetExpired({ store, context }) {
  const over = store.list({ prefix: PREFIX, end: PREFIX + timeOf(context.timeMs + 1), limit: EXPIRED_PER_CALL });
  for (const old of over.keys()) store.delete(old);
}

export class RateLimit {
  #most;
  #perMs;

  /**
   * @param {number} most
   * @param {number} perMs
   */
  constructor(most, perMs) {
    this.#most = most;
    this.#perMs = perMs;
  }

  /** @type {auth.RateLimit['check']} */
  check(env, what) {
    this.#soFar(env, what);
  }

  /** @type {auth.RateLimit['count']} */
  count(env, what) {
    const { key, count } = this.#soFar(env, what);
    forgetExpired(env);
    env.store.put(key, count + 1);
  }

  /**
   * Like `count`, but no rollback undoes it.
   * @type {(env: Env, what: string) => void}
   */
  _countDespiteRollback(env, what) {
    const { key, count } = this.#soFar(env, what);
    writeDespiteRollback(env.store, () => {
      forgetExpired(env);
      env.store.put(key, count + 1);
    });
  }

  /** @type {(env: Env, what: string) => { key: string, count: number }} */
  #soFar({ store, context }, what) {
    const endsMs = (Math.floor(context.timeMs / this.#perMs) + 1) * this.#perMs;
    const text = String(what);
    const start = text.length > WHAT_CHARACTERS_MAX ? [...text.slice(0, 2 * WHAT_CHARACTERS_MAX)].slice(0, WHAT_CHARACTERS_MAX).join('') : text;
    const key = `${PREFIX}${timeOf(endsMs)}/${start}`;
    const count = store.get(key) ?? 0;
    if (count < this.#most) return { key, count };
    throw new Problem(429, `too many attempts; try again in ${Math.ceil((endsMs - context.timeMs) / 60_000)} minutes`);
  }
}
