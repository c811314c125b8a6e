// `Headers`. It runs for every request, so it avoids allocations: each object and closure costs fuel.
/** @typedef {[name: string, value: string]} Pair */

const TOKEN = /^[\w!#$%&'*+.^`|~-]+$/;

export const isToken = (/** @type {string} */ text) => TOKEN.test(text);

/** @type {(name: unknown) => string} */
function keyOf(name) {
  if (name === 'content-type' || name === 'Content-Type') return 'content-type';
  const text = String(name);
  if (!TOKEN.test(text)) throw new TypeError(`${JSON.stringify(text)} is not a valid header name`);
  return text.toLowerCase();
}

/** @type {(key: string, value: unknown) => string} */
function valueOf(key, value) {
  let text = String(value);
  // `trim` is much faster than a pattern, but removes more than HTTP's white space.
  if (text.trim() !== text) text = text.replace(/^[\t\n\r ]+|(?<![\t\n\r ])[\t\n\r ]+$/g, '');
  if (text.includes('\n') || text.includes('\r') || text.includes('\0')) throw new TypeError(`the value of the header ${key} contains a line break or NUL`);
  return text;
}

/** @type {(list: Pair[], key: string) => number} */
function indexOf(list, key) {
  for (let at = 0; at < list.length; at++) if (list[at][0] === key) return at;
  return -1;
}

export class Headers {
  /** @param {any} [init] Other headers, pairs, or an object. */
  constructor(init) {
    /** @type {Pair[]} Names are in lower case, and only `set-cookie` may occur more than once. Copies share the pairs. */
    this._list = init instanceof Headers ? init._list.slice() : [];
    if (init === undefined || init === null || init instanceof Headers) return;
    if (typeof init !== 'object') throw new TypeError('headers must be an object or a list of pairs');
    if (typeof init[Symbol.iterator] !== 'function') {
      const names = Object.keys(init);
      for (let at = 0; at < names.length; at++) this.append(names[at], init[names[at]]);
      return;
    }
    for (const pair of init) {
      if (typeof pair !== 'object' || pair?.length !== 2) throw new TypeError('a header must be a pair of a name and a value');
      this.append(pair[0], pair[1]);
    }
  }

  /** @type {(name: string, value: unknown) => void} */
  append(name, value) {
    const key = keyOf(name);
    const text = valueOf(key, value);
    const at = key === 'set-cookie' ? -1 : indexOf(this._list, key);
    if (at < 0) this._list.push([key, text]);
    else this._list[at] = [key, `${this._list[at][1]}${key === 'cookie' ? ';' : ','} ${text}`];
  }

  /** @type {(name: string, value: unknown) => void} */
  set(name, value) {
    const key = keyOf(name);
    const text = valueOf(key, value);
    if (indexOf(this._list, key) >= 0) this.delete(key);
    this._list.push([key, text]);
  }

  /** @type {(name: string) => string | null} */
  get(name) {
    const key = keyOf(name);
    const at = indexOf(this._list, key);
    if (at < 0) return null;
    return key === 'set-cookie' ? this.getSetCookie().join(', ') : this._list[at][1];
  }

  getSetCookie() {
    return this._list.filter((pair) => pair[0] === 'set-cookie').map((pair) => pair[1]);
  }

  /** @param {string} name */
  has(name) {
    return indexOf(this._list, keyOf(name)) >= 0;
  }

  /** @param {string} name */
  delete(name) {
    const key = keyOf(name);
    this._list = this._list.filter((pair) => pair[0] !== key);
  }

  /** @type {(call: (value: string, name: string, headers: Headers) => void, self?: unknown) => void} */
  forEach(call, self) {
    for (const [name, value] of this) call.call(self, value, name, this);
  }

  /** @returns {IterableIterator<Pair>} */
  entries() {
    const pairs = this._list.map((pair) => /** @type {Pair} */ ([pair[0], pair[1]]));
    return pairs.sort((one, other) => (one[0] < other[0] ? -1 : one[0] > other[0] ? 1 : 0)).values();
  }

  keys() {
    return Array.from(this, (pair) => pair[0]).values();
  }

  values() {
    return Array.from(this, (pair) => pair[1]).values();
  }

  [Symbol.iterator]() {
    return this.entries();
  }
}
