import assert from 'node:assert/strict';
import { test } from 'node:test';
import { callAsync, Promise as Own, queueMicrotask as queueOwn, runJobs, runUntilSettled } from '../runtime/promise.js';

const NATIVE = {
  Promise,
  queueMicrotask,
  awaitBoth: async (note, first, second) => {
    try {
      note(await first);
    } catch (error) {
      note(error);
    }
    return second();
  },
};
const OWN = {
  Promise: Own,
  queueMicrotask: queueOwn,
  awaitBoth: (note, first, second) =>
    callAsync(undefined, null, function* () {
      try {
        note(yield first);
      } catch (error) {
        note(error);
      }
      return second();
    }),
};

/** Runs a random program, and returns the list to which it adds what it sees. Its choices depend on the order of its jobs. */
function run(seed, { Promise, queueMicrotask, awaitBoth }) {
  const below = (count) => ((seed = (Math.imul(seed, 1664525) + 1013904223) >>> 0) >>> 16) % count;
  const choose = (...choices) => choices[below(choices.length)]();
  class Derived extends Promise {
    constructor(executor) {
      let cancel;
      super((resolve, reject) => executor(resolve, (cancel = reject)));
      this.cancel = cancel;
    }
  }
  const [seen, promises, resolvers] = [[], [Promise.resolve(0)], []];
  let stepsLeft = 40;
  const note = (value) => seen.push(value instanceof Error ? value.name : JSON.stringify(value));
  const old = () => promises[below(promises.length)];
  const thrown = () => {
    throw `thrown ${below(100)}`;
  };
  const thenable = (settle = below(3)) => ({ then: (...both) => (settle < 2 && both[settle]('first'), both[0]('second'), thrown()) });
  const imitation = () => Object.assign(Object.create(Promise.prototype), thenable());
  const value = () => choose(() => below(100), () => ({ then: 1 }), old, old, thenable, imitation, step);
  const result = () => choose(value, value, value, thrown);
  const handler = () => choose(() => undefined, () => (got) => (note(got), result()), () => (got) => (note(got), result()));
  const items = () => new Set(Array.from({ length: below(4) }, value));
  function step() {
    if (stepsLeft-- <= 0) return old();
    const promise = choose(
      () => new Promise((resolve, reject) => (resolvers.push(resolve, () => reject('rejected')), choose(() => {}, thrown, () => resolve(value())))),
      () => Promise.resolve(value()),
      () => Promise.reject(below(100)),
      () => Derived.resolve(value()),
      () => old().then(handler(), handler()),
      () => old().then(handler(), handler()),
      () => old().catch(handler()),
      () => (old().cancel?.('cancelled'), old()),
      () => old().finally(handler()),
      () => Promise[['all', 'allSettled', 'any', 'race'][below(4)]](items()),
      () => awaitBoth(note, value(), result),
      () => (queueMicrotask(() => (note('task'), step())), old()),
      () => (resolvers[below(resolvers.length || 1)]?.(value()), old()),
    );
    const number = promises.push(promise);
    promise.then((got) => note([number, promise instanceof Derived, got]), (got) => (note(number), note(got)));
    return promise;
  }
  while (stepsLeft > 20) step();
  return seen;
}

test('random programs see the same results in the same order as with native promises', async (t) => {
  t.mock.method(console, 'warn', () => {});
  // A cancelled promise ignores the one that it would have adopted, so some rejections stay unhandled.
  const listeners = process.listeners('unhandledRejection');
  process.removeAllListeners('unhandledRejection').on('unhandledRejection', () => {});
  t.after(() => listeners.reduce((emitter, listener) => emitter.on('unhandledRejection', listener), process.removeAllListeners('unhandledRejection')));
  let events = 0;
  for (let seed = 1; seed <= 3000; seed++) {
    const expected = run(seed, NATIVE);
    await new Promise((resolve) => setImmediate(resolve));
    const actual = run(seed, OWN);
    runJobs();
    assert.deepEqual(actual, expected, `seed ${seed}`);
    events += actual.length;
  }
  assert.ok(events > 50_000, `${events} events`);
});

test('a rejection is reported if it has no handler when all jobs have run', (t) => {
  const warn = t.mock.method(console, 'warn', () => {});
  const late = Own.reject('handled late');
  Own.resolve().then().then(() => late.catch(() => {}));
  Own.reject('passed on').then(() => {});
  assert.deepEqual(runUntilSettled(Own.resolve().then(() => Own.reject('returned'))), { error: 'returned' });
  assert.deepEqual(runUntilSettled(Own.reject('at once')), { error: 'at once' });
  assert.equal(runUntilSettled(new Own(() => {})), undefined);
  assert.deepEqual(warn.mock.calls.map((call) => call.arguments[1]), ['passed on']);
});

test('misbehaving promises are treated as native promises treat them', () => {
  const cases = (Promise, note) => {
    const [plain, twice] = [Promise.resolve(1), Promise.resolve(2)];
    plain.constructor = undefined;
    plain.then(note);
    twice.then = (fulfil) => (fulfil(2), fulfil(2));
    Promise.all([twice, new Promise(() => {})]).then(() => note('early'));
    class Deaf extends Promise {
      constructor() {
        super((resolve) => resolve(3));
      }
    }
    assert.throws(() => new Deaf().then(note), TypeError);
  };
  const seen = [];
  cases(OWN.Promise, (value) => seen.push(value));
  runJobs();
  assert.deepEqual(seen, [1]);
});
