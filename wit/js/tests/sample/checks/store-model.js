// @ts-nocheck
// Compares the store's queries with filters over a plain map. It runs under the test host and inside the built module.
const PIECES = ['', 'a', 'b', '/', '\0', '\uffff', '\ufeff', '\ufffd', '\ud7ff', '\ud83d', '\ude00', '😀', '\u{10ffff}', 'é'];
const VALUES = [null, 0, false, '', '\ud800', { a: [null, {}] }];

function byCodePoints(one, other) {
  const [ones, others] = [one, other].map((key) => Array.from(key, (character) => character.codePointAt(0)));
  const at = ones.findIndex((point, at) => point !== others[at]);
  return at < 0 ? ones.length - others.length : ones[at] - (others[at] ?? -1);
}

/** Throws at the first difference. The store must be empty. */
export function checkStore(store, seed, writes, queries) {
  let state = seed;
  const below = (end) => ((state = (Math.imul(state, 1664525) + 1013904223) >>> 0) >>> 8) % end;
  const anyKey = (piecesMax) => Array.from({ length: below(piecesMax + 1) }, () => PIECES[below(PIECES.length)]).join('');
  const check = (what, ...results) => {
    const [actual, expected] = results.map((result) => JSON.stringify(result));
    if (actual !== expected) throw new Error(`seed ${seed}: ${JSON.stringify(what)} gives ${actual} instead of ${expected}`);
  };
  const model = new Map();
  for (let write = 0; write < writes; write++) {
    const [key, value] = [anyKey(4), below(2) ? write : VALUES[below(VALUES.length)]];
    check(['get', key], store.get(key), model.get(key));
    if (below(6) === 0) check(['delete', key], store.delete(key), model.delete(key));
    else [store, { put: (key) => model.set(key, value) }].forEach((one) => one.put(key, value));
  }
  const sorted = [...model.keys()].sort(byCodePoints);
  for (let query = 0; query < queries; query++) {
    const [prefix, start, startAfter, end] = [2, 5, 5, 5].map((odds) => (below(odds) ? undefined : anyKey(2)));
    const options = { prefix, start, startAfter, end, reverse: below(2) === 0, skip: [undefined, below(3), below(model.size + 9)][below(3)] };
    const isWithin = (key) => (start === undefined || byCodePoints(key, start) >= 0) && (startAfter === undefined || byCodePoints(key, startAfter) > 0) && (!end || byCodePoints(key, end) < 0);
    const selected = sorted.filter((key) => key.startsWith(prefix ?? '') && isWithin(key));
    const keys = (options.reverse ? selected.reverse() : selected).slice(options.skip);
    const [values, limit] = [keys.map((key) => model.get(key)), below(5)];
    check(['list', options, limit], [...store.list({ ...options, limit })], keys.slice(0, limit).map((key) => [key, model.get(key)]));
    check(['keys', options], store.keys(options), keys);
    check(['count', options], store.count(options), keys.length);
    check(['first', options], store.first(options), values[0]);
    const paged = [];
    for (let after, pages = 0; after !== null && pages <= keys.length; pages++) {
      // The first and the last pages have one item, so that the key that equals the prefix ends a page.
      const page = store.page(options, { after, limit: pages ? Math.max(keys.length - paged.length - 2, 1) : 1 });
      paged.push(...page.items);
      after = page.next;
    }
    check(['page', options], paged, values);
  }
}
