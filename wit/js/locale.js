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

/** The order of Unicode's default collation, for ASCII and for the common accents. */
const ORDER = '\t\n\v\f\r _-,;:!?.\'"()[]{}@*/\\&#%`^+<=>|~$0123456789abcdefghijklmnopqrstuvwxyz';
const ACCENTS = '\u0301\u0300\u0306\u0302\u030c\u030a\u0308\u030b\u0303\u0307\u0338\u0327\u0328\u0304\u0335';
/** Letters that sort as other letters, and that normalization leaves alone. */
const EXPANSIONS = /** @type {Record<string, string>} */ ({ ß: 's\u036fs', æ: 'a\u036fe', œ: 'o\u036fe', ø: 'o\u0338', ł: 'l\u0335', đ: 'd\u0335' });
const SORT_KEYS_MAX = 10_000;
/** @type {Map<string, string>} A sort compares each string many times. */
const sortKeys = new Map();

/**
 * A string whose code units order by letters first, then by accents, and then by letter case.
 * @type {(text: string) => string}
 */
function sortKey(text) {
  let key = sortKeys.get(text);
  if (key !== undefined) return key;
  let [letters, accents, cases] = ['', '', ''];
  for (const original of text.normalize('NFD')) {
    const lower = original.toLowerCase();
    for (const character of EXPANSIONS[lower] ?? lower) {
      const rank = ORDER.indexOf(character);
      if (rank < 0 && (character < ' ' || character === '\x7f')) continue;
      if (character >= '\u0300' && character <= '\u036f') {
        accents += ACCENTS.includes(character) ? String.fromCharCode(2 + ACCENTS.indexOf(character)) : character;
        continue;
      }
      letters += rank < 0 ? character : String.fromCharCode(1 + rank);
      accents += '\x01';
      cases += lower === original ? 'a' : 'b';
    }
  }
  key = [letters, accents, cases].join('\0');
  if (sortKeys.size >= SORT_KEYS_MAX) sortKeys.clear();
  sortKeys.set(text, key);
  return key;
}

/** @type {(this: string, other: unknown, locales?: unknown, options?: unknown) => number} */
function localeCompare(other, locales, options) {
  if (locales !== undefined || options !== undefined) check('localeCompare', locales, options, { numeric: /^false$/, sensitivity: /^variant$/, usage: /^sort$/ });
  const left = sortKey(String(this));
  const right = sortKey(String(other));
  return left < right ? -1 : left > right ? 1 : 0;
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
