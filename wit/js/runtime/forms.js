// `Blob`, `File` and `FormData`, and the two encodings of HTML forms.
import { bytesOf, decoder, encoder, fromBinary, join, toBinary, utf8 } from './text.js';

/** @type {(blob: Blob) => Uint8Array<ArrayBuffer>} Without a copy. */
export let bytesOfBlob;

export class Blob {
  #bytes;
  #type;

  static {
    bytesOfBlob = (blob) => blob.#bytes;
  }

  /**
   * @param {Iterable<unknown>} parts
   * @param {BlobPropertyBag} [options]
   */
  constructor(parts = [], options) {
    if (typeof parts !== 'object') throw new TypeError('the parts of a Blob must be a list');
    const isBinary = (/** @type {unknown} */ part) => part instanceof ArrayBuffer || ArrayBuffer.isView(part);
    const textOf = (/** @type {unknown} */ part) => (options?.endings === 'native' ? String(part).replaceAll('\r\n', '\n') : String(part));
    this.#bytes = join([...parts].map((part) => (part instanceof Blob ? part.#bytes : isBinary(part) ? bytesOf(part) : encoder.encode(textOf(part)))));
    const type = String(options?.type ?? '');
    this.#type = /[^ -~]/.test(type) ? '' : type.toLowerCase();
  }

  get size() {
    return this.#bytes.length;
  }

  get type() {
    return this.#type;
  }

  /** @type {(start?: number, end?: number, type?: string) => Blob} */
  slice(start, end, type) {
    return new Blob([this.#bytes.subarray(start, end)], { type });
  }

  async bytes() {
    return this.#bytes.slice();
  }

  async arrayBuffer() {
    return this.#bytes.slice().buffer;
  }

  async text() {
    return decoder.decode(this.#bytes);
  }
}

export class File extends Blob {
  #name;
  #lastModified;

  /**
   * @param {Iterable<unknown>} parts
   * @param {string} name
   * @param {FilePropertyBag} [options]
   */
  constructor(parts, name, options) {
    super(parts, options);
    this.#name = String(name).toWellFormed();
    this.#lastModified = Number(options?.lastModified ?? Date.now());
  }

  get name() {
    return this.#name;
  }

  get lastModified() {
    return this.#lastModified;
  }
}

/** @typedef {[name: string, value: string | File]} Entry */

const wellFormed = (/** @type {unknown} */ value) => String(value).toWellFormed();

/** @type {(name: string, value: unknown, fileName?: string) => Entry} */
function entryOf(name, value, fileName) {
  if (!(value instanceof Blob)) return [wellFormed(name), wellFormed(value)];
  return [wellFormed(name), value instanceof File && fileName === undefined ? value : new File([value], fileName ?? 'blob', value)];
}

export class FormData {
  /** @type {Entry[]} */
  #entries = [];

  /** @param {undefined} [form] */
  constructor(form) {
    if (form !== undefined) throw new TypeError('FormData takes no arguments; call append for each field');
  }

  /** @type {(name: string, value: unknown, fileName?: string) => void} */
  append(name, value, fileName) {
    this.#entries.push(entryOf(name, value, fileName));
  }

  /** @type {(name: string, value: unknown, fileName?: string) => void} */
  set(name, value, fileName) {
    const entry = entryOf(name, value, fileName);
    const at = this.#entries.findIndex(([known]) => known === entry[0]);
    this.delete(name);
    this.#entries.splice(at < 0 ? this.#entries.length : at, 0, entry);
  }

  /** @param {string} name */
  get(name) {
    return this.getAll(name)[0] ?? null;
  }

  /** @param {string} name */
  getAll(name) {
    const key = wellFormed(name);
    return this.#entries.filter(([known]) => known === key).map(([, value]) => value);
  }

  /** @param {string} name */
  has(name) {
    return this.getAll(name).length > 0;
  }

  /** @param {string} name */
  delete(name) {
    const key = wellFormed(name);
    this.#entries = this.#entries.filter(([known]) => known !== key);
  }

  /** @type {(call: (value: string | File, name: string, form: FormData) => void, self?: unknown) => void} */
  forEach(call, self) {
    for (const [name, value] of this.#entries) call.call(self, value, name, this);
  }

  entries() {
    return this.#entries.map((entry) => /** @type {Entry} */ ([...entry])).values();
  }

  keys() {
    return this.#entries.map(([name]) => name).values();
  }

  values() {
    return this.#entries.map(([, value]) => value).values();
  }

  [Symbol.iterator]() {
    return this.entries();
  }
}

const fromEscape = (/** @type {string} */ escape) => String.fromCharCode(parseInt(escape.slice(1), 16));

/**
 * Malformed escapes are kept, and malformed UTF-8 is replaced.
 * @type {(text: string) => string}
 */
function percentDecoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return utf8.decode(fromBinary(toBinary(encoder.encode(text)).replace(/%[\da-f]{2}/gi, fromEscape)));
  }
}

/**
 * Parses `application/x-www-form-urlencoded`.
 * @type {(text: string) => [string, string][]}
 */
export const parseQuery = (text) =>
  text.replaceAll('+', ' ').split('&').filter(Boolean).map((pair) => {
    const at = pair.indexOf('=');
    return at < 0 ? [percentDecoded(pair), ''] : [percentDecoded(pair.slice(0, at)), percentDecoded(pair.slice(at + 1))];
  });

/**
 * The parameters of a header value such as `form-data; name="a"`, by their names in lower case.
 * @type {(value: string) => Map<string, string>}
 */
function parametersOf(value) {
  const found = [...value.matchAll(/;[\t ]*([\w*-]+)=(?:"([^"]*)"|([^;\s]*))/g)];
  return new Map(found.reverse().map(([, name, quoted, plain]) => [name.toLowerCase(), quoted ?? plain]));
}

const malformed = (/** @type {string} */ why) => new TypeError(`the multipart body is malformed: ${why}`);

/**
 * `part` has a character for each byte, and starts with the rest of its boundary's line.
 * @type {(part: string) => Entry}
 */
function parsePart(part) {
  const end = part.indexOf('\r\n\r\n');
  if (end < 0 || !/^[\t ]*\r\n/.test(part)) throw malformed('a part has no headers');
  const lines = utf8.decode(fromBinary(part.slice(0, end))).split('\r\n');
  const header = (/** @type {string} */ name) => lines.find((line) => line.toLowerCase().startsWith(`${name}:`))?.slice(name.length + 1).trim();
  const parameters = parametersOf(header('content-disposition') ?? '');
  const [name, plainName] = ['name', 'filename'].map((key) => parameters.get(key)?.replace(/%(0A|0D|22)/gi, fromEscape));
  if (name === undefined) throw malformed('a part has no name');
  const extendedName = /^utf-8'[^']*'(.*)/i.exec(parameters.get('filename*') ?? '')?.[1];
  const fileName = extendedName === undefined ? plainName : percentDecoded(extendedName);
  const body = part.slice(end + 4);
  const content = fromBinary(header('content-transfer-encoding')?.toLowerCase() === 'base64' ? fromBase64(body) : body);
  return [name, fileName === undefined ? utf8.decode(content) : new File([content], fileName, { type: header('content-type') ?? 'text/plain' })];
}

/** @type {(text: string) => string} */
function fromBase64(text) {
  try {
    return atob(text);
  } catch {
    throw malformed('a part is not valid base64');
  }
}

/** @type {(type: string, bytes: Uint8Array) => Entry[]} */
function parseEntries(type, bytes) {
  if (/^application\/x-www-form-urlencoded\s*(;|$)/i.test(type)) return parseQuery(decoder.decode(bytes));
  const boundary = /^multipart\/form-data\s*;/i.test(type) && parametersOf(type).get('boundary');
  if (!boundary) throw new TypeError('the body is not a form');
  const parts = `\r\n${toBinary(bytes)}`.split(`\r\n--${boundary}`).slice(1);
  const end = parts.findIndex((part) => part.startsWith('--'));
  if (end < 0) throw malformed('the closing boundary is missing');
  return parts.slice(0, end).map(parsePart);
}

/**
 * Parses an HTML form submission.
 * @type {(type: string, bytes: Uint8Array) => FormData}
 */
export function parseForm(type, bytes) {
  const form = new FormData();
  for (const [name, value] of parseEntries(type, bytes)) form.append(name, value);
  return form;
}

/**
 * Encodes a form as `multipart/form-data`.
 * @type {(form: FormData) => { type: string, bytes: Uint8Array<ArrayBuffer> }}
 */
export function encodeForm(form) {
  const lines = (/** @type {string} */ text) => text.replace(/\r\n?|\n/g, '\r\n');
  const quoted = (/** @type {string} */ text) => `"${text.replace(/[\r\n"]/g, encodeURIComponent)}"`;
  const parts = Array.from(form, ([name, value]) => {
    const head = `Content-Disposition: form-data; name=${quoted(lines(name))}`;
    if (typeof value === 'string') return toBinary(encoder.encode(`${head}\r\n\r\n${lines(value)}`));
    const fileHead = `${head}; filename=${quoted(value.name)}\r\nContent-Type: ${value.type || 'application/octet-stream'}\r\n\r\n`;
    return toBinary(encoder.encode(fileHead)) + toBinary(bytesOfBlob(value));
  });
  let boundary = '----raftlet-form-';
  do boundary += Math.random().toString(36).slice(2);
  while (parts.some((part) => part.includes(boundary)));
  const body = `${parts.map((part) => `--${boundary}\r\n${part}\r\n`).join('')}--${boundary}--\r\n`;
  return { type: `multipart/form-data; boundary=${boundary}`, bytes: fromBinary(body) };
}
