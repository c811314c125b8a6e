// Converts stored values and migration cursors to JSON, and rejects those whose content `JSON.stringify` would silently lose.

/** What such a value leaves in the JSON: for a number, and for an object with hidden content. */
const TRACES = ['null', '{}'];
/** @type {[types: RegExp, advice: string][]} */
const ADVICE = [
  [/^Map$/, 'convert it with Object.fromEntries'],
  [/^Set$/, 'convert it with Array.from'],
  [/^ArrayBuffer$/, 'convert it to a string with toBase64 of Uint8Array'],
  [/^Promise$/, 'await it'],
];

/**
 * Describes an object that has been through `toJSON`, if JSON can't represent it.
 * @type {(object: object) => string | undefined}
 */
function lostType(object) {
  const type = Object.prototype.toString.call(object).slice('[object '.length, -1);
  if (['Object', 'Array', 'Number', 'String', 'Boolean'].includes(type)) return undefined;
  // A typed array becomes an object with all its elements.
  if (type.endsWith('Array') || (type !== 'Promise' && Object.keys(object).length)) return undefined;
  return `of type ${type}; ${ADVICE.find(([types]) => types.test(type))?.[1] ?? 'convert it to plain data'}`;
}

/**
 * Describes the first loss, if there is one. A replacer function would cost several times as much.
 * @type {(value: unknown) => string | undefined}
 */
function findLoss(value) {
  const root = [value];
  /** @type {any[]} */
  const open = [root];
  for (const holder of open) {
    for (const member of Array.isArray(holder) ? holder : Object.values(holder)) {
      if (typeof member === 'number' ? Number.isFinite(member) : typeof member !== 'object' || !member) continue;
      const plain = typeof member.toJSON === 'function' ? member.toJSON() : member instanceof Number ? +member : member;
      let loss;
      if (typeof plain === 'number') loss = Number.isFinite(plain) ? undefined : `${plain}`;
      else if (plain === null) loss = member instanceof Date ? 'an invalid date' : undefined;
      else if (typeof plain === 'object') {
        loss = Array.isArray(plain) || Object.getPrototypeOf(plain) === Object.prototype ? undefined : lostType(plain);
        open.push(plain);
      }
      if (loss) return holder === root ? `it is ${loss}` : `its member ${JSON.stringify(Object.keys(holder).find((name) => Object.is(holder[name], member)))} is ${loss}`;
    }
  }
  return undefined;
}

/**
 * `subject` names the value in an error message.
 * @type {(value: unknown, subject: () => string) => string}
 */
export function toJson(value, subject) {
  let loss;
  try {
    const text = JSON.stringify(value);
    if (text === undefined) loss = `it is ${value === undefined ? 'undefined' : `of type ${typeof value}`}`;
    else if (typeof value !== 'string' && TRACES.some((trace) => text.includes(trace))) loss = findLoss(value);
    if (!loss) return text;
  } catch (error) {
    // A BigInt or a cycle. Other exceptions come from the value's own code.
    if (!(error instanceof TypeError)) throw error;
    loss = error.message;
  }
  throw new TypeError(`${subject()} can't be serialized as JSON: ${loss}`);
}
