// `Promise` and its job queue, for QuickJS, which doesn't run its own jobs during a call from the host. Jobs run in the order
// that ECMA-262 specifies.
//
// A request makes about a dozen promises, and each object or closure costs fuel. So `then` and `await` allocate nothing
// but the resulting promise, which is also the reaction. A polyfill takes several times as long.
/** @typedef {((value: any) => unknown) | undefined} Handler */

const PENDING = 0;
const FULFILLED = 1;
const REJECTED = 2;
/** The executor of a promise that this file settles itself. */
const INTERNAL = () => {};
/** In place of a rejection handler: the promise belongs to an async function, whose generator is the other handler. */
const RESUME = () => {};

/** @type {any[]} Pairs: a promise and the settled one that it reacts to, a promise and null if it adopts another, or a function and undefined. */
const jobs = [];
/** @type {Promise[]} Those that were rejected without a handler since the queue was last empty. */
const unhandled = [];

export const queueMicrotask = (/** @type {() => void} */ task) => void jobs.push(task, undefined);

/** @type {() => void} Runs all pending jobs, including those that they add. */
export let runJobs;
/** @type {(promise: unknown) => { value: unknown } | { error: unknown } | undefined} Runs all pending jobs. Returns undefined if the promise is still pending. */
export let runUntilSettled;
/** @type {(self: unknown, values: any, start: (...values: any[]) => Generator) => Promise} Calls an async function that was compiled to a generator. */
export let callAsync;

export class Promise {
  #state = PENDING;
  /** @type {any} The result. While it is pending, the promise that it is about to adopt. */
  #value;
  /** @type {Promise | Promise[] | null | undefined} The promises that wait for this one. Once it is settled, null if there were any. */
  #reactions;
  /** @type {any} */
  #onFulfilled;
  /** @type {Handler} */
  #onRejected;

  /** @param {(resolve: (value: any) => void, reject: (reason: any) => void) => unknown} executor */
  constructor(executor) {
    if (executor === INTERNAL) return;
    if (typeof executor !== 'function') throw new TypeError('the executor of a promise must be a function');
    settleWith(this, executor, undefined);
  }

  /** @type {(onFulfilled?: any, onRejected?: any) => Promise} */
  then(onFulfilled, onRejected) {
    const next = new Promise(INTERNAL);
    let result = next;
    if (this.constructor !== Promise) [result, onFulfilled, onRejected] = derive(speciesOf(this), onFulfilled, onRejected);
    if (typeof onFulfilled === 'function') next.#onFulfilled = onFulfilled;
    if (typeof onRejected === 'function') next.#onRejected = onRejected;
    subscribe(next, this);
    return result;
  }

  /** @param {unknown} onRejected */
  catch(onRejected) {
    return this.then(undefined, onRejected);
  }

  /** @param {unknown} onSettled */
  finally(onSettled) {
    if (typeof onSettled !== 'function') return this.then();
    const type = speciesOf(this);
    return this.then(
      (/** @type {unknown} */ value) => type.resolve(onSettled()).then(() => value),
      (/** @type {unknown} */ reason) =>
        type.resolve(onSettled()).then(() => {
          throw reason;
        }),
    );
  }

  static get [Symbol.species]() {
    return this;
  }

  /** @type {(value?: any) => Promise} */
  static resolve(value) {
    const type = classOf(this);
    if (typeof value === 'object' && value !== null && #state in value && value.constructor === type) return value;
    if (type !== Promise) return new type((resolve) => resolve(value));
    const promise = new Promise(INTERNAL);
    resolve(promise, value);
    return promise;
  }

  /** @param {unknown} [reason] */
  static reject(reason) {
    return new (classOf(this))((_, reject) => reject(reason));
  }

  /** @param {Iterable<unknown>} items */
  static all(items) {
    return combine(this, items, (promise, keep, _, reject) => promise.then(keep, reject), withAll);
  }

  /** @param {Iterable<unknown>} items */
  static allSettled(items) {
    /** @type {Watch} */
    const watch = (promise, keep) =>
      promise.then(
        (/** @type {unknown} */ value) => keep({ status: 'fulfilled', value }),
        (/** @type {unknown} */ reason) => keep({ status: 'rejected', reason }),
      );
    return combine(this, items, watch, withAll);
  }

  /** @param {Iterable<unknown>} items */
  static any(items) {
    return combine(this, items, (promise, keep, resolve) => promise.then(resolve, keep), withErrors);
  }

  /** @param {Iterable<unknown>} items */
  static race(items) {
    return combine(this, items, (promise, _, resolve, reject) => promise.then(resolve, reject), () => {});
  }

  /** @type {(work: Function, ...values: unknown[]) => Promise} */
  static try(work, ...values) {
    return new (classOf(this))((resolve) => resolve(work(...values)));
  }

  static withResolvers() {
    let resolve, reject;
    const promise = new (classOf(this))((...resolvers) => ([resolve, reject] = resolvers));
    return { promise, resolve, reject };
  }

  // These are functions instead of private methods, which would cost each promise another field.
  static {
    const { then: ownThen } = Promise.prototype;

    subscribe = (reaction, source) => {
      const known = source.#reactions;
      if (source.#state !== PENDING) {
        source.#reactions = null;
        jobs.push(reaction, source);
      } else if (!known) source.#reactions = reaction;
      else if (Array.isArray(known)) known.push(reaction);
      else source.#reactions = [known, reaction];
    };

    /** @type {(promise: Promise, state: number, value: unknown) => void} */
    const settle = (promise, state, value) => {
      promise.#state = state;
      promise.#value = value;
      const reactions = promise.#reactions;
      if (!reactions) return state === REJECTED ? void unhandled.push(promise) : undefined;
      promise.#reactions = null;
      if (Array.isArray(reactions)) for (const reaction of reactions) jobs.push(reaction, promise);
      else jobs.push(reactions, promise);
    };

    resolve = (promise, value) => {
      if (value === null || (typeof value !== 'object' && typeof value !== 'function')) return settle(promise, FULFILLED, value);
      if (value === promise) return settle(promise, REJECTED, new TypeError("a promise can't be resolved with itself"));
      let then;
      try {
        ({ then } = value);
      } catch (error) {
        return settle(promise, REJECTED, error);
      }
      if (typeof then !== 'function') return settle(promise, FULFILLED, value);
      if (then !== ownThen || !(#state in value)) return adoptLater(promise, then, value);
      promise.#value = value;
      jobs.push(promise, null);
    };

    settleWith = (promise, executor, self) => {
      let isResolved = false;
      const reject = (/** @type {unknown} */ reason) => void (isResolved || ((isResolved = true), settle(promise, REJECTED, reason)));
      try {
        executor.call(self, (/** @type {unknown} */ value) => void (isResolved || ((isResolved = true), resolve(promise, value))), reject);
      } catch (error) {
        reject(error);
      }
    };

    /** @type {(promise: Promise, state: number, value: unknown) => void} Continues an async function up to its next `await`. */
    const resume = (promise, state, value) => {
      const generator = promise.#onFulfilled;
      try {
        const step = state === FULFILLED ? generator.next(value) : generator.throw(value);
        if (!step.done) return subscribe(promise, Promise.resolve(step.value));
        value = step.value;
      } catch (error) {
        return settle(promise, REJECTED, error);
      }
      promise.#onFulfilled = promise.#onRejected = undefined;
      resolve(promise, value);
    };

    callAsync = (self, values, start) => {
      const promise = new Promise(INTERNAL);
      try {
        promise.#onFulfilled = start.apply(self, values);
      } catch (error) {
        settle(promise, REJECTED, error);
        return promise;
      }
      promise.#onRejected = RESUME;
      resume(promise, FULFILLED, undefined);
      return promise;
    };

    /** @type {(promise: Promise, source: Promise) => void} */
    const react = (promise, source) => {
      const state = source.#state;
      let value = source.#value;
      if (promise.#onRejected === RESUME) return resume(promise, state, value);
      const handler = state === FULFILLED ? promise.#onFulfilled : promise.#onRejected;
      promise.#onFulfilled = promise.#onRejected = undefined;
      if (!handler && state === REJECTED) return settle(promise, state, value);
      try {
        if (handler) value = handler(value);
      } catch (error) {
        return settle(promise, REJECTED, error);
      }
      resolve(promise, value);
    };

    runJobs = () => {
      for (let at = 0; at < jobs.length; at += 2) {
        const target = jobs[at];
        const source = jobs[at + 1];
        // A long chain of jobs must not keep all its promises alive.
        jobs[at] = jobs[at + 1] = undefined;
        if (source) react(target, source);
        else if (source === null) subscribe(target, target.#value);
        else target();
      }
      jobs.length = 0;
      if (!unhandled.length) return;
      for (const promise of unhandled.splice(0)) if (promise.#reactions !== null) console.warn('unhandled promise rejection:', promise.#value);
    };

    runUntilSettled = (value) => {
      const promise = Promise.resolve(value);
      // A rejection is handled by the caller.
      promise.#reactions ??= promise.#state === PENDING ? [] : null;
      runJobs();
      if (promise.#state === PENDING) return undefined;
      return promise.#state === FULFILLED ? { value: promise.#value } : { error: promise.#value };
    };
  }
}
// The bundler renames the class.
Object.defineProperty(Promise, 'name', { value: 'Promise' });
Object.defineProperty(Promise.prototype, Symbol.toStringTag, { value: 'Promise', configurable: true });

/** @type {(reaction: Promise, source: Promise) => void} */
var subscribe;
/** @type {(promise: Promise, value: any) => void} */
var resolve;
/** @type {(promise: Promise, executor: Function, self: unknown) => void} Calls `executor` with the promise's resolving functions. */
var settleWith;

/** @type {(promise: Promise, then: Function, thenable: unknown) => void} */
const adoptLater = (promise, then, thenable) => queueMicrotask(() => settleWith(promise, then, thenable));

/**
 * The result of `then` for a subclass, and handlers that settle it through the functions that its constructor provides.
 * @type {(type: typeof Promise, onFulfilled: any, onRejected: any) => [Promise, Handler, Handler]}
 */
function derive(type, onFulfilled, onRejected) {
  const { promise, resolve, reject } = /** @type {any} */ (Promise.withResolvers.call(type));
  if (typeof resolve !== 'function' || typeof reject !== 'function') throw new TypeError('a subclass of Promise must call its executor');
  const through = (/** @type {any} */ handler, /** @type {Settle} */ otherwise) => (/** @type {unknown} */ value) => {
    try {
      if (typeof handler === 'function') resolve(handler(value));
      else otherwise(value);
    } catch (error) {
      reject(error);
    }
  };
  return [promise, through(onFulfilled, resolve), through(onRejected, reject)];
}

/** @type {(promise: any) => typeof Promise} */
const speciesOf = (promise) => promise.constructor?.[Symbol.species] ?? Promise;

/** @type {(self: unknown) => typeof Promise} Modules could call the static functions of earlier SDKs without `this`. */
const classOf = (self) => (typeof self === 'function' ? /** @type {any} */ (self) : Promise);

/**
 * @typedef {(value: unknown) => void} Settle
 * @typedef {(promise: Promise, keep: Settle, resolve: Settle, reject: Settle) => unknown} Watch
 * @typedef {(kept: unknown[], resolve: Settle, reject: Settle) => void} Finish
 */

/**
 * Waits for all items of an iterable. `watch` observes one, and `finish` gets what was kept of all.
 * @type {(self: unknown, items: Iterable<unknown>, watch: Watch, finish: Finish) => Promise}
 */
const combine = (self, items, watch, finish) =>
  new (classOf(self))((resolve, reject) => {
    const kept = [...items];
    let open = kept.length;
    if (!open) finish(kept, resolve, reject);
    kept.forEach((item, at) => {
      let isKept = false;
      const keep = (/** @type {unknown} */ result) => {
        if (isKept) return;
        isKept = true;
        kept[at] = result;
        if (--open === 0) finish(kept, resolve, reject);
      };
      watch(classOf(self).resolve(item), keep, resolve, reject);
    });
  });
/** @type {Finish} */
const withAll = (kept, resolve) => resolve(kept);
/** @type {Finish} */
const withErrors = (errors, _, reject) => reject(new AggregateError(errors, 'All promises were rejected'));
