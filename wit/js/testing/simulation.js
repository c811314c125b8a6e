// Simulation tests, as in `wit/src/guest/simulation`: generates random steps, and shrinks a failing sequence.
/**
 * @import { Module, TestHost } from './test.js'
 * @typedef {{ copy(isOld?: boolean): TestHost, module: Module, advance(ms: number): Promise<void>, wasUpgraded: boolean, errors: string[], data(): string }} Inside
 * @typedef {(host: TestHost) => Inside} InsideOf
 * @typedef {Parameters<TestHost['simulate']>[1]} Invariant
 * @typedef {(end: number) => number} Below
 * @typedef {{ line?: number, again?: number, choices?: number[], wait?: number, late?: number, upgrade?: number }} Step
 * @typedef {(steps: Step[]) => Promise<string | undefined>} Fails
 * @typedef {{ text: string } | { all: string[] } | { field: string }} Part
 * @typedef {{ parts: Part[], fields: string[], choices: number[] }} Line
 * @typedef {{ text: string, browser?: string, method: string, path: string, body?: string, caller?: string, headers: Record<string, string> }} Sent
 * @typedef {{ asked: Sent, historyIndex: number, steps: number, endsMs: number }} Lost
 * @typedef {{ status: number, body: string }} Said
 */

/** How long the cluster remembers an idempotency key. */
export const KEY_MS = 600_000;
/** The number of runs. Their lengths cycle from 1 to `STEPS_MAX`. */
const [RUNS, STEPS_MAX] = [200, 16];
const OWN = new URL('..', import.meta.url).href;
/** How many reorderings of a shrunk sequence are tried. */
const REORDERED = 200;
/** How many recent responses are candidates for a `{field}`. */
const ANSWERS = 4;
/** A wait stops after this many scheduled requests, because a service may schedule one per second. */
export const DUE_MAX = 20;
/** In seconds. */
const WAITS = [1, 10, 60, 120, 300, 900, 3_600, 86_400, 2_592_000];
/** @type {[ms: number, name: string][]} */
const UNITS = [[86_400_000, 'day'], [3_600_000, 'hour'], [60_000, 'minute'], [1_000, 'second'], [1, 'millisecond']];

/** @type {(ms: number) => string} */
function timeOf(ms) {
  const [unit, name] = UNITS.find(([unit]) => ms % unit === 0) ?? [1, 'millisecond'];
  return `${ms / unit} ${name}${ms === unit ? '' : 's'}`;
}

/**
 * Splitmix32, a seeded pseudo-random number generator. The result returns numbers below `end`.
 * @type {(seed: string | number) => Below}
 */
function rngOf(seed) {
  let state = Number(BigInt.asIntN(32, BigInt(seed)));
  return (end) => {
    state = (state + 0x9e3779b9) | 0;
    let bits = Math.imul(state ^ (state >>> 16), 0x21f0aaad);
    bits = Math.imul(bits ^ (bits >>> 15), 0x735a2d97);
    return ((bits ^ (bits >>> 15)) >>> 0) % end;
  };
}

/**
 * `insideOf` gives access to a test host's private state.
 * @type {(first: TestHost, insideOf: InsideOf, requests: string[], invariant: Invariant) => Promise<void>}
 */
export async function simulate(first, insideOf, requests, invariant) {
  const lines = requests.map(lineOf);
  if (!lines.length) throw new Error('a simulation needs at least one request, such as "POST /seats/{1-3}"');
  const seed = process.env.RAFTLET_SEED ?? Math.floor(Math.random() * 2 ** 32);
  const below = rngOf(seed);
  /** @type {Fails} */
  const fails = (steps) => new Run(first, insideOf, lines, invariant).fails(steps);
  for (let number = 0; number < RUNS; number++) {
    const steps = anySteps(below, lines, 1 + (number % STEPS_MAX));
    if (insideOf(first).wasUpgraded) steps.splice(below(steps.length + 1), 0, { upgrade: 0 });
    const report = await fails(steps);
    if (report) throw new Error(`${await shortest(steps, report, fails, below)}\n\nRAFTLET_SEED=${seed} reproduces this failure.`);
  }
}

/**
 * A step's `again` is 0 for a normal request and 1 for a duplicate. Otherwise the response is lost, and the client
 * retries after `again - 2` other steps.
 * @type {(below: Below, lines: Line[], length: number) => Step[]}
 */
function anySteps(below, lines, length) {
  /** @type {number[]} */
  let last = [];
  const step = () => {
    if (below(5) === 0) return { wait: below(WAITS.length), late: +(below(3) === 0) };
    const line = below(lines.length);
    // Often reuse the previous choice, so that requests conflict on the same resource.
    last = lines[line].choices.map((count, at) => (last[at] < count && below(2) ? last[at] : below(count)));
    return { line, again: [1, 3 + below(4)][below(6)] ?? 0, choices: last };
  };
  return Array.from({ length }, step);
}

/**
 * Removes and simplifies steps as long as the sequence still fails. Returns the last report.
 * @type {(steps: Step[], report: string, fails: Fails, below: Below) => Promise<string>}
 */
async function shortest(steps, report, fails, below) {
  const tried = async (/** @type {Step[]} */ changed) => {
    const found = await fails(changed);
    if (found) [steps, report] = [changed, found];
    return found;
  };
  for (let before; before !== steps; ) {
    before = steps;
    for (let size = steps.length; size > 0; size >>= 1) {
      // From the end, because what comes later depends on what was before.
      for (let end = steps.length; end > 0; end -= size) await tried(steps.toSpliced(Math.max(end - size, 0), Math.min(size, end)));
    }
    for (let at = 0; at < steps.length; at++) {
      for (let all = simpler(steps[at]); all.length; ) if (await tried(steps.with(at, /** @type {Step} */ (all.shift())))) all = simpler(steps[at]);
    }
  }
  // The same requests in another order may need fewer. If there are few orders, all are tried.
  const count = steps.reduce((sum, { again }) => sum + (again ? 2 : 1), -1);
  /** @type {Step[]} */
  const parts = [...new Set(steps.map((step) => JSON.stringify(step.again ? { ...step, again: 0 } : step)))].map((step) => JSON.parse(step));
  const orders = count > 0 ? parts.length ** count : 0;
  for (let number = 0; number < Math.min(orders, REORDERED); number++) {
    const order = orders <= REORDERED ? number : below(orders);
    const other = Array.from({ length: count }, (_, at) => parts[Math.floor(order / parts.length ** at) % parts.length]);
    if (await tried(other)) return shortest(steps, report, fails, below);
  }
  return report;
}

/**
 * Returns variants of a step in which one number is smaller.
 * @type {(step: Step) => Step[]}
 */
function simpler({ choices = [], ...step }) {
  const smaller = (/** @type {number} */ count) => [...new Set([0, count >> 1, count - 1])].filter((other) => other >= 0 && other < count);
  const numbers = /** @type {const} */ (['again', 'late', 'wait']).filter((name) => name in step);
  const others = numbers.flatMap((name) => smaller(step[name] ?? 0).map((count) => ({ ...step, choices, [name]: count })));
  return [...others, ...choices.flatMap((count, at) => smaller(count).map((count) => ({ ...step, choices: choices.with(at, count) })))];
}

/**
 * Parses a template such as `POST /seats/{1-3}?customer={ann|bob}`.
 * @type {(text: string) => Line}
 */
function lineOf(text) {
  /** @type {Part[]} */
  const parts = text.split(/\{([^{}":]+)\}/).map((part, at) => {
    const [, from, to] = /^(\d+)-(\d+)$/.exec(part) ?? [];
    if (at % 2 === 0) return { text: part };
    if (part.includes('|')) return { all: part.split('|') };
    return from ? { all: Array.from({ length: +to - +from + 1 }, (_, at) => String(+from + at)) } : { field: part };
  });
  const fields = parts.flatMap((part) => ('field' in part ? part.field : []));
  return { parts, fields, choices: [ANSWERS, ...parts.flatMap((part) => ('all' in part ? part.all.length : []))] };
}

/**
 * Fills in a template. Returns undefined if no earlier response has the required fields.
 * @type {(line: Line, choices: number[], answers: Record<string, unknown>[]) => Sent | undefined}
 */
function askedOf({ parts, fields }, [newest, ...choices], answers) {
  const fitting = answers.filter((answer) => fields.every((name) => answer[name] != null)).slice(-ANSWERS).reverse();
  if (fields.length && !fitting.length) return undefined;
  const answer = fitting[newest % fitting.length];
  let text = '';
  for (const part of parts) {
    const value = 'field' in part ? String(answer[part.field]) : 'text' in part ? part.text : part.all[choices.shift() ?? 0];
    text += 'field' in part && !/["\n]/.test(text) ? encodeURIComponent(value) : value;
  }
  const [, browser, method, path, body, below] = /^(?:(\S+): )?([A-Z]+) (\/\S*)(?: ([^\n]*))?(?:\n([^]*))?$/.exec(text) ?? [];
  if (!method) throw new Error(`${text} is not a request; expected a template such as "POST /seats/{1-3}"`);
  const { 'raftlet-caller': caller, ...headers } = Object.fromEntries((below ?? '').split('\n').filter((line) => line.trim()).map(headerOf));
  return { text, browser, method, path, body, caller, headers };
}

/** @type {(line: string) => [name: string, value: string]} */
function headerOf(line) {
  const at = line.indexOf(':');
  if (at < 0) throw new Error(`${line} is not a header; expected NAME: VALUE`);
  return [line.slice(0, at).trim().toLowerCase(), line.slice(at + 1).trim()];
}

/** @type {(text?: string) => any} */
function jsonOf(text) {
  if (!text) return undefined;
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/** Returns the frames of a stack trace that are in the user's code. */
const placesIn = (stack = '') => (stack.match(/\n +at .*file:.*/g) ?? []).filter((line) => !line.includes('/node_modules/') && !line.includes(OWN)).join('');

/** @type {(value: unknown) => Record<string, unknown>[]} */
const objectsIn = (value) => (value && typeof value === 'object' ? [...Object.values(value).flatMap(objectsIn), ...(Array.isArray(value) ? [] : [/** @type {Record<string, unknown>} */ (value)])] : []);

class Run {
  /**
   * @param {TestHost} first
   * @param {InsideOf} insideOf
   * @param {Line[]} lines
   * @param {Invariant} invariant
   */
  constructor(first, insideOf, lines, invariant) {
    const { copy, wasUpgraded, module } = insideOf(first);
    this.first = first;
    this.insideOf = insideOf;
    this.lines = lines;
    this.invariant = invariant;
    this.begin = () => copy(wasUpgraded);
    this.host = this.begin();
    this.next = wasUpgraded ? module : undefined;
    /**
     * Each event so far: the test code that reproduces it, and a function that replays it.
     * @type {{ code: string, run?: (host: TestHost) => unknown, said?: Said, name?: string }[]}
     */
    this.events = [];
    /** @type {Lost[]} */
    this.lost = [];
    /** @type {Record<string, unknown>[]} */
    this.answers = [];
    this.caller = first.caller;
  }

  /**
   * Executes the steps. Returns a report if a check fails.
   * @type {Fails}
   */
  async fails(steps) {
    try {
      await this.check();
      for (const step of steps) {
        const due = this.lost.filter((lost) => lost.steps-- === 0);
        this.lost = this.lost.filter((lost) => !due.includes(lost));
        await this.sendAgain(due);
        await this.step(step);
        await this.check();
      }
      await this.sendAgain(this.lost);
      await this.replay();
      return undefined;
    } catch (/** @type {any} */ error) {
      const code = this.events.map(({ code }) => `    ${code}`).join('\n');
      return `${code ? 'The simulation failed after these steps' : 'The simulation failed before the first request'}:\n\n${code}\n\n${error.message}${placesIn(error.stack)}`;
    }
  }

  /** @type {(lost: Lost[]) => Promise<void>} */
  async sendAgain(lost) {
    for (const { asked, historyIndex, endsMs } of lost) {
      // Clients stop retrying when the idempotency key expires.
      if ('idempotency-key' in asked.headers && this.host.timeMs >= endsMs) continue;
      await this.ask(asked, 'retried', historyIndex);
      await this.check();
    }
  }

  /** @type {(step: Step) => Promise<void>} */
  async step({ line = 0, choices = [], again = 0, wait, late, upgrade }) {
    if (wait !== undefined) return this.pass(wait, late);
    if (upgrade !== undefined) return this.upgrade();
    const asked = askedOf(this.lines[line], choices, this.answers);
    if (!asked) return;
    const historyIndex = this.host.history.push({ request: asked.text }) - 1;
    if ('idempotency-key' in asked.headers) asked.headers['idempotency-key'] = `simulation-${historyIndex + 1}`;
    if (again === 1) await this.ask(asked);
    if (again > 1) this.lost.push({ asked, historyIndex, steps: again - 2, endsMs: this.host.timeMs + KEY_MS });
    await this.ask(asked, ['', 'sent twice'][again] ?? 'response lost', again > 1 ? undefined : historyIndex);
  }

  /**
   * Sends a request. `historyIndex` is where to record the response, if it reaches the client.
   * @type {(asked: Sent, note?: string, historyIndex?: number) => Promise<void>}
   */
  async ask({ browser, method, path, body, caller = this.first.caller, headers }, note, historyIndex) {
    const json = jsonOf(body);
    const isCall = !Object.keys(headers).length && (body === undefined || json !== undefined);
    const type = json !== undefined && { 'content-type': 'application/json' };
    const init = { method, headers: { ...type, ...headers }, ...(body !== undefined && { body }) };
    const run = async (/** @type {TestHost} */ host) => {
      host.caller = caller;
      const client = browser === undefined ? host : host.browser(browser);
      const reply = await (isCall ? client.call(`${method} ${path}`, json) : client.fetch(path, init));
      return { status: reply.status, body: await reply.text() };
    };
    const said = await run(this.host);
    const call = isCall ? `call('${method} ${path}'${body === undefined ? '' : `, ${body}`})` : `fetch('${path}', ${JSON.stringify(init)})`;
    const from = browser === undefined ? '' : `.browser('${browser}')`;
    if (caller !== this.caller) this.events.push({ code: `host.caller = ${caller && `'${caller}'`};` });
    this.caller = caller;
    this.events.push({ code: `await host${from}.${call}; // ${[said.status, note].filter(Boolean).join(', ')}`, run, said, name: `${method} ${path}` });
    if (said.status === 500) {
      const [why = said.body] = this.insideOf(this.host).errors.slice(-1);
      throw Object.assign(new Error(`The request failed with status 500: ${why.split(/\n +at /)[0]}`), { stack: why });
    }
    if (historyIndex === undefined) return;
    const value = jsonOf(said.body) ?? said.body;
    this.answers.push(...objectsIn(value));
    this.host.history[historyIndex] = { ...this.host.history[historyIndex], status: said.status, body: value };
  }

  /** @type {(wait: number, late?: number) => Promise<void>} */
  async pass(wait, late) {
    const [asked, before] = [WAITS[wait] * 1_000, this.host.timeMs];
    const run = (/** @type {TestHost} */ host) => (late ? void (host.timeMs += asked) : this.insideOf(host).advance(asked));
    const note = (/** @type {number} */ ms) => {
      const code = late ? `host.timeMs += ${ms}; // ${timeOf(ms)} later, and scheduled requests are late` : `await host.advance(${ms}); // ${timeOf(ms)} later`;
      this.events.push({ code, run });
    };
    try {
      await run(this.host);
    } catch (error) {
      note(asked);
      throw error;
    }
    note(this.host.timeMs - before);
  }

  async upgrade() {
    const { next } = this;
    if (!next) return;
    this.next = undefined;
    const run = (/** @type {TestHost} */ host) => host.upgrade(next);
    this.events.push({ code: 'await host.upgrade(next); // new version', run });
    await run(this.host);
  }

  async check() {
    if (!this.invariant) return;
    const host = this.insideOf(this.host).copy();
    host.caller = this.first.caller;
    await this.invariant(host);
  }

  /** Checks determinism: a module that keeps state outside its store responds differently in a replay. */
  async replay() {
    const host = this.begin();
    const why = 'Does the module keep state outside the store?';
    for (const { run, said, name } of this.events) {
      const now = /** @type {Said} */ (await run?.(host));
      if (said && JSON.stringify(now) !== JSON.stringify(said)) {
        throw new Error(`In a replay, ${name} returned ${now.status} ${now.body} instead of ${said.status} ${said.body}. ${why}`);
      }
    }
    if (this.insideOf(host).data() !== this.insideOf(this.host).data()) throw new Error(`A replay produced different data. ${why}`);
  }
}
