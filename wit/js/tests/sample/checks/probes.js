// @ts-nocheck
// Functions that run in Node.js, under the test host and in the built module. `inputs.js` generates the inputs of each.

/** Like JSON, but it keeps what JSON would lose. */
function plain(value) {
  if (typeof value === 'bigint' || value === undefined) return `${typeof value} ${value}`;
  if (typeof value === 'number') return Object.is(value, -0) ? '-0' : Number.isFinite(value) ? value : String(value);
  if (typeof value !== 'object' || value === null) return value;
  if (value instanceof Date) return `Date ${value.getTime()}`;
  if (value instanceof ArrayBuffer) return [...new Uint8Array(value)];
  if (value instanceof RegExp || value instanceof Error) return String(value);
  return value[Symbol.iterator] ? Array.from(value, plain) : Object.fromEntries(Object.entries(value).map(([name, part]) => [name, plain(part)]));
}

const failure = (error) => `throws ${error?.name}`;

function attempt(work) {
  try {
    return work();
  } catch (error) {
    return failure(error);
  }
}

export async function runAll(probe, inputs) {
  const results = [];
  for (const input of inputs) results.push(await (async () => probe(input))().then(plain, failure));
  return results;
}

const apply = (object, steps) => steps.map(([method, ...values]) => attempt(() => plain(object[method](...values))));
const URL_PARTS = ['href', 'origin', 'protocol', 'username', 'password', 'host', 'hostname', 'port', 'pathname', 'search', 'hash'];
const partsOf = (url) => [...URL_PARTS.map((part) => url[part]), [...url.searchParams]];
const fieldsOf = (form) =>
  Promise.all([...form].map(async ([name, value]) => [name, typeof value === 'string' ? value : [value.name, value.type, await value.arrayBuffer()]]));
const bodyOf = ([kind, value]) =>
  ({ text: () => value, bytes: () => Uint8Array.from(value), query: () => new URLSearchParams(value), blob: () => new Blob([value], { type: 'Text/X' }), none: () => null })[kind]();
const read = async (message, method) => {
  const content = await message[method]();
  return method === 'formData' ? fieldsOf(content) : method === 'blob' ? content.arrayBuffer() : content;
};

/** Every global and its members, as paths. Names that start with `_` are private. */
function surface() {
  const paths = [];
  const add = (path, object, skipped) => {
    for (const name of Object.getOwnPropertyNames(object)) if (!skipped.includes(name) && !/^_(?!_\w+__$)/.test(name)) paths.push(`${path}.${name}`);
  };
  const hidden = { TypedArray: Object.getPrototypeOf(Uint8Array) };
  for (const name of [...Object.getOwnPropertyNames(globalThis), ...Object.keys(hidden)].filter((name) => !name.startsWith('__'))) {
    const value = hidden[name] ?? globalThis[name];
    paths.push(name);
    if (Object(value) !== value || value === globalThis) continue;
    add(name, value, typeof value === 'function' ? ['length', 'name', 'prototype', 'arguments', 'caller'] : []);
    if (value.prototype) add(`${name}.prototype`, value.prototype, ['constructor']);
  }
  add('crypto.subtle', crypto.subtle, []);
  const instances = [new Request('http://a/'), new Response(), new Response('a').body, new Headers(), new URL('http://a/'), new AbortController().signal];
  instances.forEach((instance, at) => add(`instance ${at}`, instance, []));
  return paths.sort();
}

export const probes = {
  surface,
  evaluate: (expression) => new Function(`return ${expression}`)(),
  message: (expression) => (async () => probes.evaluate(expression))().then(() => 'no exception', (error) => error.message),

  url: ([text, base]) => partsOf(new URL(text, base ?? undefined)),
  urlSetter([text, part, value]) {
    const url = new URL(text);
    url[part] = value;
    return partsOf(url);
  },
  searchParams([init, steps]) {
    const url = new URL('http://a/');
    url.search = new URLSearchParams(init);
    return [apply(url.searchParams, steps), url.searchParams.size, url.href];
  },
  encoder([text, size]) {
    const target = new Uint8Array(size);
    const { read, written } = new TextEncoder().encodeInto(text, target);
    return [new TextEncoder().encode(text), read, written, target];
  },
  decoder([chunks, options]) {
    const decoder = new TextDecoder('UTF8', options);
    return chunks.map((chunk, at) => decoder.decode(Uint8Array.from(chunk), { stream: at < chunks.length - 1 })).join('');
  },
  base64: (text) => [attempt(() => btoa(text)), attempt(() => atob(text))],
  headers([init, steps]) {
    const headers = new Headers(init);
    return [apply(headers, steps), headers, [...headers.keys()], headers.getSetCookie()];
  },
  async formData(steps) {
    const form = new FormData();
    for (const [method, name, value, file] of steps) {
      if (method === 'delete') form.delete(name);
      else if (file) form[method](name, new Blob([value], { type: 'a/b' }), file);
      else form[method](name, value);
    }
    return [await fieldsOf(form), form.has('a'), form.getAll('b').length, await fieldsOf(await new Response(form).formData())];
  },
  formBody: async ([type, bytes]) => fieldsOf(await new Response(Uint8Array.from(bytes), { headers: { 'content-type': type } }).formData()),
  async request([method, headers, body, reader]) {
    const request = new Request('http://localhost/a?b', { method, headers, body: bodyOf(body) });
    const copy = request.clone();
    const content = await read(request, reader).catch(failure);
    return [request.method, request.url, request.headers, request.signal.aborted, content, request.bodyUsed, await copy.arrayBuffer(), attempt(() => request.clone().method)];
  },
  async response([init, body, reader]) {
    const response = new Response(bodyOf(body), init);
    const copy = response.clone();
    const { status, statusText, ok, type, url, redirected, headers } = copy;
    return [status, statusText, ok, type, url, redirected, headers, await read(response, reader).catch(failure), response.bodyUsed, await copy.arrayBuffer()];
  },
  async blob([parts, type, start, end]) {
    const blob = new Blob(parts.map(bodyOf), { type });
    return [blob.size, blob.type, await blob.slice(start, end).arrayBuffer(), String(blob)];
  },
  clone(value) {
    const bytes = Uint8Array.of(1, 2, 3);
    const original = { value, map: new Map([[value, new Set([value])]]), views: [bytes, bytes.subarray(1)], other: [new Date(5), /a/gi, new RangeError('a'), 1n] };
    original.self = original;
    const { self, ...copy } = structuredClone(original);
    return [copy, self.self === self, copy.map instanceof Map, copy.map.get(copy.value) instanceof Set, copy.views[0].buffer === copy.views[1].buffer, attempt(() => structuredClone([plain]))];
  },

  dateFields(fields) {
    const date = new Date(...fields);
    return [date, Date.UTC(...fields), date.constructor === Date, date.getDay(), date.getTimezoneOffset()];
  },
  dateSetter([time, method, values]) {
    const date = new Date(time);
    return [date[method](...values), date];
  },
  dateFormat(time) {
    const date = new Date(time);
    const texts = apply(date, ['toISOString', 'toUTCString', 'toString', 'toDateString', 'toTimeString', 'toJSON'].map((method) => [method]));
    const local = ['toLocaleString', 'toLocaleDateString', 'toLocaleTimeString'].map((method) => date[method]('en-US', { timeZone: 'UTC' }));
    return [texts, local, Date.parse(texts[0])];
  },
  dateParse: (text) => Date.parse(text),
  number([text, digits, radix]) {
    const number = Number(text);
    const texts = apply(number, [['toString'], ['toFixed', digits], ['toPrecision', digits], ['toExponential', digits], ['toLocaleString', 'en-US']]);
    const whole = attempt(() => BigInt(Math.trunc(number)));
    return [number, texts, parseFloat(text), parseInt(text.slice(0, 9), radix), Math.round(number), Math.fround(number), Math.sqrt(number), whole.toString(radix), [whole, number].toLocaleString('en-US')];
  },
  string: ([text, steps]) => [apply(text, steps), attempt(() => encodeURIComponent(text)), attempt(() => decodeURIComponent(text)), escape(text), JSON.stringify(text)],
  collation: (texts) => texts.map((text) => texts.map((other) => text.localeCompare(other, 'en'))),
  regExp([source, flags, text]) {
    const pattern = new RegExp(source, flags);
    return [text.match(pattern), text.replace(pattern, '[$&|$1]'), text.split(pattern), text.search(pattern)];
  },
  json: (text) => JSON.stringify(JSON.parse(text), null, 1),
  array: ([items, steps]) => [apply(items, steps), items],
  promises([method, items]) {
    const promises = new Set(items.map(([isKept, value]) => (isKept ? Promise.resolve(value) : Promise.reject(value))));
    for (const promise of promises) promise.catch(() => {});
    return (method === 'fromAsync' ? Array : Promise)[method](promises).catch((error) => ['rejected', error instanceof AggregateError, error.errors ?? error]);
  },
  abort(reason) {
    const [controller, seen] = [new AbortController(), []];
    const any = AbortSignal.any([controller.signal]);
    any.addEventListener('abort', (event) => seen.push(event.type, event.target === any), { once: true });
    controller.abort(reason ?? undefined);
    controller.abort('again');
    return [seen, any.aborted, any.reason?.name ?? any.reason, attempt(() => any.throwIfAborted())];
  },
};
