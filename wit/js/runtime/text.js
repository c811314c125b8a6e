// `TextEncoder` and `TextDecoder`, for UTF-8 only.

/** A character for each byte. `bytes` has `toBase64` in a module and under the test host. */
export const toBinary = (/** @type {any} */ bytes) => atob(bytes.toBase64());
/** @type {(binary: string) => Uint8Array<ArrayBuffer>} */
export const fromBinary = (binary) => /** @type {any} */ (Uint8Array).fromBase64(btoa(binary));

/** One valid sequence (group 1), or the longest start of one, or any other byte above ASCII. */
const SEQUENCE = new RegExp(
  '([\xc2-\xdf]T|(?:\xe0[\xa0-\xbf]|\xed[\x80-\x9f]|[\xe1-\xec\xee\xef]T)T|(?:\xf0[\x90-\xbf]|\xf4[\x80-\x8f]|[\xf1-\xf3]T)TT)'
    .concat('|\xe0[\xa0-\xbf]|\xed[\x80-\x9f]|[\xe1-\xec\xee\xef]T|(?:\xf0[\x90-\xbf]|\xf4[\x80-\x8f]|[\xf1-\xf3]T)T?|[\x80-\xff]')
    .replaceAll('T', '[\x80-\xbf]'),
  'g',
);

/** A slow fallback for build time. At run time, `adapter.js` replaces it with the host's functions. */
export const utf8 = {
  encode: (/** @type {string} */ text) => fromBinary(unescape(encodeURIComponent(text))),
  decode: (/** @type {Uint8Array} */ bytes) => toBinary(bytes).replace(SEQUENCE, (_, valid) => (valid ? decodeURIComponent(escape(valid)) : '\ufffd')),
};

const NO_BYTES = new Uint8Array();
const LABELS = /^[\t\n\f\r ]*(utf-?8|unicode-1-1-utf-8|unicode(11|20)utf8|x-unicode20utf8)[\t\n\f\r ]*$/i;

/** @type {(source: unknown) => Uint8Array} */
export function bytesOf(source) {
  if (source instanceof Uint8Array) return source;
  if (ArrayBuffer.isView(source)) return new Uint8Array(source.buffer, source.byteOffset, source.byteLength);
  if (source instanceof ArrayBuffer || source instanceof SharedArrayBuffer) return new Uint8Array(source);
  // Not standard, but released modules may pass a list of bytes.
  if (Array.isArray(source)) return new Uint8Array(source);
  throw new TypeError('expected an ArrayBuffer, a typed array or a DataView');
}

/** @type {(parts: Uint8Array[]) => Uint8Array<ArrayBuffer>} */
export function join(parts) {
  const all = new Uint8Array(parts.reduce((size, part) => size + part.length, 0));
  let at = 0;
  for (const part of parts) {
    all.set(part, at);
    at += part.length;
  }
  return all;
}

const isContinuation = (/** @type {number} */ byte) => (byte & 0xc0) === 0x80;

/**
 * The number of bytes at the end that are the valid start of an incomplete character.
 * @type {(bytes: Uint8Array) => number}
 */
function incompleteBytes(bytes) {
  let count = 1;
  while (count < 3 && isContinuation(bytes[bytes.length - count])) count++;
  const lead = bytes[bytes.length - count];
  const needed = lead >= 0xf0 ? 4 : lead >= 0xe0 ? 3 : 2;
  return lead >= 0xc2 && lead <= 0xf4 && count < needed && utf8.decode(bytes.subarray(-count)).length === 1 ? count : 0;
}

/** @type {(bytes: Uint8Array) => boolean} */
function isValid(bytes) {
  try {
    decodeURIComponent(escape(toBinary(bytes)));
    return true;
  } catch {
    return false;
  }
}

export class TextEncoder {
  get encoding() {
    return 'utf-8';
  }

  encode(text = '') {
    return utf8.encode(String(text).toWellFormed());
  }

  /** @type {(text: string, target: Uint8Array) => { read: number, written: number }} */
  encodeInto(text, target) {
    if (!(target instanceof Uint8Array)) throw new TypeError('the destination must be a Uint8Array');
    const whole = String(text);
    const bytes = this.encode(whole);
    let written = Math.min(bytes.length, target.length);
    while (isContinuation(bytes[written])) written--;
    const part = bytes.subarray(0, written);
    target.set(part);
    return { read: written === bytes.length ? whole.length : utf8.decode(part).length, written };
  }
}

export class TextDecoder {
  #fatal;
  #ignoreBOM;
  /** @type {Uint8Array} The start of a character that the next chunk of a stream continues. */
  #pending = NO_BYTES;
  #isAtStart = true;

  /** @param {TextDecoderOptions} [options] */
  constructor(encoding = 'utf-8', options) {
    if (encoding !== 'utf-8' && !LABELS.test(encoding)) throw new RangeError(`modules support only UTF-8, not ${encoding}`);
    this.#fatal = Boolean(options?.fatal);
    this.#ignoreBOM = Boolean(options?.ignoreBOM);
  }

  get encoding() {
    return 'utf-8';
  }

  get fatal() {
    return this.#fatal;
  }

  get ignoreBOM() {
    return this.#ignoreBOM;
  }

  /** @type {(source?: unknown, options?: TextDecodeOptions) => string} */
  decode(source = NO_BYTES, options) {
    let bytes = bytesOf(source);
    if (this.#pending.length) bytes = join([this.#pending, bytes]);
    const isAtStart = this.#isAtStart;
    this.#pending = NO_BYTES;
    this.#isAtStart = true;
    if (options?.stream) {
      const end = bytes.length - incompleteBytes(bytes);
      this.#pending = Uint8Array.from(bytes.subarray(end));
      this.#isAtStart = isAtStart && end === 0;
      bytes = bytes.subarray(0, end);
    }
    const text = utf8.decode(bytes);
    if (this.#fatal && text.includes('\ufffd') && !isValid(bytes)) throw new TypeError('the data is not valid UTF-8');
    return text.charCodeAt(0) === 0xfeff && isAtStart && !this.#ignoreBOM ? text.slice(1) : text;
  }
}

export const encoder = new TextEncoder();
export const decoder = new TextDecoder();
