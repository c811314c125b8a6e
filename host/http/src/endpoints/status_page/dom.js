// Builds elements and formats numbers. Strings always become text nodes: modules and clients choose many of them.

/** @typedef {string | Node | (string | Node)[]} Content */

/** @param {string} id */
const $ = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Content} content
 * @param {Record<string, unknown>} properties
 */
function make(tag, content = '', properties = {}) {
  const element = document.createElement(tag);
  Object.assign(element, properties);
  element.append(...[content].flat());
  return element;
}

/** @param {Content[]} cells */
const row = (...cells) => make('tr', cells.map((cell) => make('td', cell)));

/**
 * Replaces an element's content only if it changed, which preserves the text selection and the focus.
 * @param {Element} element
 * @param {Content} content
 */
function fill(element, content) {
  const fresh = make('div', content);
  if (fresh.innerHTML !== element.innerHTML) element.replaceChildren(...fresh.childNodes);
}

/** @param {number} value */
const integer = (value) => value.toLocaleString('en');

/** @param {number} value */
const rounded = (value) => value.toLocaleString('en', { maximumSignificantDigits: 3 });

/** @param {number} count */
const entryCount = (count) => `${integer(count)} ${count === 1 ? 'entry' : 'entries'}`;

/** @param {number} bytes */
function byteSize(bytes) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), units.length - 1);
  const value = bytes / 1024 ** power;
  return `${value < 100 ? rounded(value) : Math.round(value)}\u00a0${units[power]}`;
}

/** The fraction of a limit at which the page warns. */
const NEARLY_FULL = 0.9;

/**
 * "3 MiB of 1 GiB", with a bar.
 * @param {number} used
 * @param {number} limit
 */
function usage(used, limit) {
  const level = make('div');
  level.style.width = `${Math.min(100, (100 * used) / limit).toFixed(1)}%`;
  const bar = make('div', level, { className: used >= NEARLY_FULL * limit ? 'bar warn' : 'bar' });
  return [`${byteSize(used)} of ${byteSize(limit)}`, bar];
}
