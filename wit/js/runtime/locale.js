// The methods that depend on a locale or a time zone. QuickJS has no `Intl` and ignores their arguments. These give the results of
// `en-US` in UTC, and throw if the caller asks for anything else.
/** @import { Replacement } from './globals.js' */

const ADVICE = 'format the value in the client, or use a package with its own locale data, such as date-fns';

/**
 * `supported` has the options that don't change the result.
 * @type {(method: string, locales: any, options: any, supported?: Record<string, RegExp>) => void}
 */
function check(method, locales, options, supported = {}) {
  const [locale = 'en'] = [locales].flat();
  if (!/^en(-US)?$/i.test(locale)) throw new RangeError(`${method} supports only the locale en-US in a replicated module, not ${locale}; ${ADVICE}`);
  for (const name in options) {
    if (options[name] === undefined || supported[name]?.test(options[name])) continue;
    throw new RangeError(`${method} doesn't support the option ${name}: ${options[name]} in a replicated module; ${ADVICE}`);
  }
}

const two = (/** @type {number} */ number) => String(number).padStart(2, '0');
const dayOf = (/** @type {Date} */ date) => `${date.getUTCMonth() + 1}/${date.getUTCDate()}/${date.getUTCFullYear() > 0 ? date.getUTCFullYear() : 1 - date.getUTCFullYear()}`;
const timeOf = (/** @type {Date} */ date) => `${date.getUTCHours() % 12 || 12}:${two(date.getUTCMinutes())}:${two(date.getUTCSeconds())} ${date.getUTCHours() < 12 ? 'AM' : 'PM'}`;

/** @type {(name: string, format: (date: Date) => string) => Replacement} */
const dateMethod = (name, format) => [
  Date.prototype,
  name,
  /** @type {(this: Date, locales?: unknown, options?: unknown) => string} */
  function (locales, options) {
    check(name, locales, options, { timeZone: /^(Etc\/)?(UTC|GMT)$/i });
    return Number.isNaN(this.getTime()) ? 'Invalid Date' : format(this);
  },
];

/**
 * Node.js appends the name of the time zone.
 * @type {(name: 'toString' | 'toTimeString') => Replacement}
 */
function withZoneName(name) {
  const original = Date.prototype[name];
  /** @this {Date} */
  function named() {
    const text = original.call(this);
    return text.endsWith('GMT+0000') ? `${text} (Coordinated Universal Time)` : text;
  }
  return [Date.prototype, name, named];
}

const grouped = (/** @type {string} */ digits) => digits.replace(/\B(?=(\d{3})+$)/g, ',');

/** @type {(this: number | bigint, locales?: unknown, options?: unknown) => string} */
function formatNumber(locales, options) {
  check('toLocaleString', locales, options);
  const value = this.valueOf();
  if (typeof value === 'bigint') return grouped(String(value));
  if (Number.isNaN(value)) return 'NaN';
  const sign = value < 0 || Object.is(value, -0) ? '-' : '';
  if (!Number.isFinite(value)) return `${sign}∞`;
  // The shortest decimal form is rounded to three places, not the binary value: 1.0005 becomes 1.001.
  const [mantissa, exponent] = Math.abs(value).toExponential().split('e');
  const [digits, kept] = [mantissa.replace('.', ''), Number(exponent) + 4];
  const thousandths = kept < 0 ? 0n : BigInt(digits.padEnd(kept, '0').slice(0, kept)) + (digits[kept] >= '5' ? 1n : 0n);
  const text = String(thousandths).padStart(4, '0');
  return sign + grouped(text.slice(0, -3)) + `.${text.slice(-3)}`.replace(/\.?0*$/, '');
}

/** @type {(this: any[], locales?: unknown, options?: unknown) => string} */
function formatList(locales, options) {
  return Array.from(this, (item) => item?.toLocaleString(locales, options) ?? '').join();
}

/**
 * Only these languages have their own rules for letter case.
 * @type {(name: string, plain: 'toLowerCase' | 'toUpperCase') => Replacement}
 */
const caseMethod = (name, plain) => [
  String.prototype,
  name,
  /** @type {(this: string, locales?: unknown) => string} */
  function (locales) {
    if (/^(az|el|hy|lt|tr)\b/i.test(String(locales))) check(name, locales, undefined);
    return String(this)[plain]();
  },
];

/** The order of Unicode's default collation. ASCII punctuation sorts before digits and letters. */
const PUNCTUATION = '\t\n\v\f\r _-,;:!?.\'"()[]{}@*/\\&#%`^+<=>|~$';
const ACCENTS = '\u0301\u0300\u0306\u0302\u030c\u030a\u0308\u030b\u0303\u0307\u0338\u0327\u0328\u0304\u0335';
/** Letters that sort as other letters, and that normalization leaves alone. */
const EXPANSIONS = /** @type {Record<string, string>} */ ({ ß: 's\u036fs', æ: 'a\u036fe', œ: 'o\u036fe', ø: 'o\u0338', ł: 'l\u0335', đ: 'd\u0335' });
const isAccent = (/** @type {string} */ character) => character >= '\u0300' && character <= '\u036f';

/** @type {(character: string) => string} What a character other than a-z and 0-9 contributes to the key of `lettersOf`. */
function weightOf(character) {
  const rank = PUNCTUATION.indexOf(character);
  if (rank >= 0) return String.fromCharCode(1 + rank);
  return character < '\x80' || isAccent(character) ? '' : (EXPANSIONS[character]?.replace(/[^a-z]/g, '') ?? character);
}

const SORT_KEYS_MAX = 50_000;
/** @type {Map<string, string>} A sort compares each string many times. */
const sortKeys = new Map();

/**
 * A key whose code units are in the order of the letters, without accents and letter case. It decides most comparisons.
 * @type {(text: string) => string}
 */
function lettersOf(text) {
  const key = text.normalize('NFD').toLowerCase().replace(/[^a-z0-9]/g, weightOf);
  if (sortKeys.size >= SORT_KEYS_MAX) sortKeys.clear();
  sortKeys.set(text, key);
  return key;
}

/**
 * A key that orders strings with the same letters: by accents first, and then by letter case.
 * @type {(text: string) => string}
 */
function variantOf(text) {
  let [accents, cases] = ['', ''];
  for (const original of text.normalize('NFD')) {
    const lower = original.toLowerCase();
    for (const character of EXPANSIONS[lower] ?? lower) {
      if (isAccent(character)) accents += ACCENTS.includes(character) ? String.fromCharCode(2 + ACCENTS.indexOf(character)) : character;
      else if (character.replace(/[^a-z0-9]/, weightOf)) [accents, cases] = [`${accents}\x01`, cases + (lower === original ? 'a' : 'b')];
    }
  }
  return `${accents}\0${cases}`;
}

/** @type {(this: string, other: unknown, locales?: unknown, options?: unknown) => number} */
function localeCompare(other, locales, options) {
  if (locales !== undefined || options !== undefined) check('localeCompare', locales, options, { numeric: /^false$/, sensitivity: /^variant$/, usage: /^sort$/ });
  const left = typeof this === 'string' ? this : `${this}`;
  const right = typeof other === 'string' ? other : `${other}`;
  if (left === right) return 0;
  let leftKey = sortKeys.get(left) ?? lettersOf(left);
  let rightKey = sortKeys.get(right) ?? lettersOf(right);
  if (leftKey === rightKey) [leftKey, rightKey] = [variantOf(left), variantOf(right)];
  return leftKey < rightKey ? -1 : leftKey > rightKey ? 1 : 0;
}

/** @type {Replacement[]} */
export const LOCALE_METHODS = [
  dateMethod('toLocaleString', (date) => `${dayOf(date)}, ${timeOf(date)}`),
  dateMethod('toLocaleDateString', dayOf),
  dateMethod('toLocaleTimeString', timeOf),
  withZoneName('toString'),
  withZoneName('toTimeString'),
  [Number.prototype, 'toLocaleString', formatNumber],
  [BigInt.prototype, 'toLocaleString', formatNumber],
  [Array.prototype, 'toLocaleString', formatList],
  [Object.getPrototypeOf(Uint8Array.prototype), 'toLocaleString', formatList],
  caseMethod('toLocaleLowerCase', 'toLowerCase'),
  caseMethod('toLocaleUpperCase', 'toUpperCase'),
  [String.prototype, 'localeCompare', localeCompare],
];
