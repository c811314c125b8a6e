// The model test of task queues: see wit/src/web/tasks/model.rs. To repeat a run, set RAFTLET_SEED to its seed.
import assert from 'node:assert/strict';
import { randomInt } from 'node:crypto';
import { test } from 'node:test';
import { Tasks } from '../tasks/tasks.js';
import { TestHost } from '../testing/test.js';

const [ATTEMPTS_MAX, LEASE_MS, TIMEOUT_MS, SLOTS] = [2, 9_000, 40_000, 4];
const jobs = new Tasks('/jobs', { maxAttempts: ATTEMPTS_MAX, leaseMs: LEASE_MS, timeoutMs: TIMEOUT_MS });
const KINDS = ['succeeds', 'succeeds', 'succeeds', 'succeeds', 'fails once', 'fails', 'crashes', 'hangs'];

/** How release 0.3.0 reads and writes tasks. This format never changes. */
const released = {
  record: (id) => `raftlet-tasks/%2Fjobs/${id}`,
  entry: ({ id, due_ms }) => (due_ms === null ? `raftlet-tasks-failed/%2Fjobs/${id}` : `raftlet-tasks-due/%2Fjobs/${String(due_ms).padStart(16, '0')}/${id}`),
  save(store, task) {
    store.put(this.record(task.id), task);
    store.put(this.entry(task), task.id);
    return task.id;
  },
  /** Reads all tasks, and checks that the indexes have exactly their entries. */
  tasks(store) {
    const tasks = [...store.list({ prefix: 'raftlet-tasks/' }).values()];
    const indexed = ['due', 'failed'].flatMap((index) => [...store.list({ prefix: `raftlet-tasks-${index}/` })]);
    assert.deepEqual(new Map(indexed), new Map(tasks.map((task) => [this.entry(task), task.id])));
    return tasks;
  },
  add({ store, context }, data) {
    return this.save(store, { id: context.id + '0'.repeat(16), data, attempts: 0, due_ms: context.timeMs, worker: null, claim: null, error: null });
  },
  /** Claims some due tasks, and completes, fails or keeps each. Returns their IDs, and whether they were completed. */
  work({ store, context }, seed) {
    const due = this.tasks(store).filter(({ due_ms }, at) => due_ms !== null && due_ms <= context.timeMs && (seed + at) % 2);
    return due.map((task, at) => {
      store.delete(this.entry(task));
      store.delete(this.record(task.id));
      const choice = (seed + at) % 3;
      const state = choice ? { worker: null, claim: null, error: '' } : { worker: 'w', claim: context.id };
      if (choice < 2) this.save(store, { ...task, attempts: task.attempts + 1, due_ms: context.timeMs + 1_000, ...state });
      return [task.id, choice === 2];
    });
  },
};

const newWorker = () => ({ running: [], isAlone: false, isWaiting: false, knownNext: '' });

class Model {
  settings = {};
  host = new TestHost({ fetch: (request, env) => this.serve(request, env) }, this.settings);
  /** The size of each entry of the store. */
  sizes = new Map();
  leadingSinceMs = 0;
  isFull = false;
  /** By ID. `ownFailures` has its reported failures, its timeouts, and the crashes of workers that ran nothing else. */
  tasks = new Map();
  workers = [newWorker(), newWorker(), newWorker()];
  /** The tasks of crashed workers, whose reports may still be in flight. */
  abandoned = [];

  constructor(seed) {
    this.seed = (seed % 0x7fff_fffe) + 1;
    this.host.caller = 'worker'.repeat(10);
  }

  below(end) {
    this.seed = (this.seed * 48_271) % 0x7fff_ffff;
    return this.seed % end;
  }

  /** The module. The test host has neither a quota nor elections, so this adds them. */
  async serve(request, env) {
    const { store, context } = env;
    Object.defineProperty(context, 'leadingSinceMs', { value: this.leadingSinceMs });
    for (const name of ['put', '_putBytes', 'delete']) {
      const write = store[name].bind(store);
      store[name] = (key, value) => {
        const result = write(key, value);
        this.sizes.set(key, name === 'delete' ? 0 : key.length + store._getBytes(key).length);
        return result;
      };
    }
    const routes = { '/add': jobs.add.bind(jobs), '/cancel': jobs.cancel.bind(jobs), '/released/add': released.add.bind(released), '/released/work': released.work.bind(released) };
    const route = routes[new URL(request.url).pathname];
    if (route) return Response.json(route(env, await request.json()));
    return jobs.fetch(request, env, ({ id, data }) => {
      assert.equal(store.get(`done/${id}`), undefined, 'a result was handled twice');
      store.put(`done/${id}`, 1);
      return Response.json(data);
    });
  }

  get storeBytes() {
    return [...this.sizes.values()].reduce((sum, bytes) => sum + bytes, 0);
  }

  /** Sends a command. In a full store, other writers take whatever space a command frees. */
  async post(target, body) {
    const quota = this.isFull ? this.storeBytes + this.below(2) * this.below(200) : Infinity;
    this.settings['raftlet:room'] = this.isFull ? `${this.storeBytes}/${quota}` : undefined;
    const response = await this.host.call(`POST ${target}`, body);
    const text = await response.text();
    assert.ok([200, 409, 410].includes(response.status), `${target}: ${text}`);
    assert.ok(this.storeBytes <= quota, `${target} needs space in a full store`);
    return { status: response.status, text, json: text && JSON.parse(text) };
  }

  async add() {
    const shape = this.below(40);
    let data = this.below(1_000);
    if (shape === 0) data = 'x'.repeat(200_000 + this.below(400_000));
    else if (shape < 8) data = 'é'.repeat(8_000 + this.below(400));
    else if (shape < 11) data = JSON.parse('['.repeat(500) + ']'.repeat(500));
    else if (shape < 16) data = { data: 1e21, attempts: 7, error: ',"attempts":' };
    const { json: id } = await this.post(this.below(3) ? '/add' : '/released/add', data);
    this.tasks.set(id, { kind: KINDS[this.below(8)], data: JSON.stringify(data), ownFailures: 0, isRemoved: false });
  }

  /** Claims like a real worker, so that a lost wake-up stalls the queue. */
  async claim(worker) {
    const running = worker.running.length;
    if (running === SLOTS || (worker.isAlone && running)) return;
    if (worker.isWaiting) {
      const known = worker.knownNext;
      worker.knownNext = await (await this.host.call('GET /jobs/next')).text();
      if ([known, 'null'].includes(worker.knownNext)) return;
    }
    const { text, json: { tasks, alone, drain } } = await this.post('/jobs/claim', { most: SLOTS - running, running });
    assert.ok(tasks.length <= SLOTS - running && (tasks.length === 1 || text.length < 520 << 10), 'a claim is too large');
    assert.ok(!alone || tasks.length + running === 1);
    Object.assign(worker, { isAlone: alone, isWaiting: !tasks.length && !drain });
    for (const { id, claim, data } of tasks) {
      const expected = this.tasks.get(id);
      assert.ok(!expected.isRemoved && JSON.stringify(data) === expected.data, `${id} has changed`);
      assert.ok(expected.ownFailures < ATTEMPTS_MAX || expected.wasRolledBack, `${id} runs too often`);
      assert.ok(this.workers.every(({ running }) => running.every((other) => other.id !== id)), `two live workers hold ${id}`);
      worker.running.push({ id, claim, beganMs: this.host.timeMs });
    }
  }

  async reportResult({ id, claim }) {
    const [{ status, text }, expected] = [await this.post(`/jobs/${id}/done?claim=${claim}`, 'ok'), this.tasks.get(id)];
    assert.equal(status, expected.isRemoved ? 410 : 200);
    assert.ok(expected.isRemoved || text === expected.data);
    expected.isRemoved = true;
  }

  /** Lets one of a worker's tasks reach its end. */
  async execute(worker) {
    const which = this.below(SLOTS);
    const expected = this.tasks.get(worker.running[which]?.id);
    if (!expected || expected.kind === 'hangs') return;
    if (expected.kind === 'crashes') return this.crash(worker);
    const [task] = worker.running.splice(which, 1);
    if (expected.kind === 'succeeds' || (expected.kind === 'fails once' && expected.ownFailures)) return this.reportResult(task);
    expected.ownFailures++;
    await this.post(`/jobs/${task.id}/failed?claim=${task.claim}`, { error: 'é\n"😀'.repeat(this.below(400)) });
  }

  crash(worker) {
    for (const { id } of worker.running) this.tasks.get(id).ownFailures += Number(worker.isAlone);
    this.abandoned.push(...worker.running);
    Object.assign(worker, newWorker());
  }

  async shutDown(worker) {
    for (const { id, claim } of worker.running) await this.post(`/jobs/${id}/release?claim=${claim}`, null);
    Object.assign(worker, newWorker());
  }

  /** Advances the clock by a third of a lease, and renews all leases. */
  async tick() {
    const idle = await this.host.call('GET /jobs/next');
    await this.host.advance(LEASE_MS / 3);
    if ((await idle.json()) === null && (await (await this.host.call('GET /jobs/next')).json())) {
      assert.ok(Number(idle.headers.get('raftlet-changes-at') ?? Infinity) <= this.host.timeMs, 'no wake-up');
    }
    for (const worker of this.workers.filter(({ running }) => running.length)) {
      const { json: lost } = await this.post('/jobs/renew', worker.running);
      for (const { id, beganMs } of worker.running.filter(({ id }) => lost.includes(id))) {
        assert.ok(this.tasks.get(id).isRemoved || this.host.timeMs - beganMs > TIMEOUT_MS, `a live worker has lost ${id}`);
        this.tasks.get(id).ownFailures++;
      }
      worker.running = worker.running.filter(({ id }) => !lost.includes(id));
    }
  }

  /** Release 0.3.0 runs for a while. It counts every attempt, also an unfinished earlier one. */
  async rollBack() {
    this.workers.forEach((worker) => this.crash(worker));
    this.isFull = false;
    for (const [id, isRemoved] of (await this.post('/released/work', this.below(1_000))).json) {
      const expected = this.tasks.get(id);
      Object.assign(expected, { isRemoved, wasRolledBack: true, ownFailures: expected.ownFailures + 2 });
    }
  }

  async step() {
    const [worker, choice] = [this.workers[this.below(3)], this.below(100)];
    if (choice < 12 && !this.isFull) await this.add();
    else if (choice < 40) await this.claim(worker);
    else if (choice < 76) await this.execute(worker);
    else if (choice < 88) await this.tick();
    else if (choice < 90) this.crash(worker);
    else if (choice < 92) await this.shutDown(worker);
    else if (choice < 95) this.isFull = !this.isFull;
    else if (choice === 95) {
      // There is no leader for a while, and a claim arrives before the renewals.
      await this.host.advance(LEASE_MS * 2);
      this.leadingSinceMs = this.host.timeMs;
      await this.claim(worker);
    } else if (choice === 96) await this.rollBack();
    else if (choice === 97 && this.tasks.size) {
      const [id, expected] = [...this.tasks][this.below(this.tasks.size)];
      assert.equal((await this.post('/cancel', id)).json, !expected.isRemoved);
      expected.isRemoved = true;
    } else if (this.abandoned.length) await this.reportResult(this.abandoned.pop());
  }

  /** The IDs on all pages of a list. */
  async list(path, after = '') {
    const { items, next } = await (await this.host.call(`GET ${path}?limit=5&after=${after}`)).json();
    return [...items.map(({ id }) => id), ...(next ? await this.list(path, next) : [])];
  }

  /** One worker is left, and only tasks make it crash. */
  async finish() {
    const [worker, ...others] = this.workers;
    others.forEach((other) => this.crash(other));
    for (let round = 0; round % 20 || (await this.list('/jobs')).length; round++) {
      assert.ok(round < 2_000, 'the queue has stalled');
      await this.claim(worker);
      for (let slot = 0; slot < SLOTS; slot++) await this.execute(worker);
      await this.tick();
    }
    const failed = await this.list('/jobs/failed');
    for (const [id, { isRemoved, ownFailures, kind }] of this.tasks) {
      assert.notEqual(isRemoved, failed.includes(id), `${id} must be either done or failed`);
      assert.ok(isRemoved || ownFailures >= ATTEMPTS_MAX, `${id} (${kind}) has failed unfairly`);
    }
    await this.rollBack();
  }
}

for (const seed of process.env.RAFTLET_SEED ? [Number(process.env.RAFTLET_SEED)] : Array.from({ length: 5 }, () => randomInt(1, 0x7fff_ffff))) {
  test(`a queue keeps its invariants (RAFTLET_SEED=${seed})`, async () => {
    const model = new Model(seed);
    for (let step = 0; step < 400; step++) await model.step();
    await model.finish();
  });
}
