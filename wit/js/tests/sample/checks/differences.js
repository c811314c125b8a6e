// The known differences of a built module. docs/services/javascript.md lists the same.

/** Expressions whose result differs from that of Node.js, with the module's result. */
export const FROM_NODE = [
  ["new Request('/a').url", '/a'],
  ["new Request('http://a/', { method: 'patch' }).method", 'PATCH'],
  ["typeof new Request('http://a/').redirect", 'undefined'],
  ["new Response('a', { status: 204 }).status", 204],
  ["Response.redirect('/a').headers.get('location')", '/a'],
  ['Response.json(undefined).status', 200],
  ['typeof Response.error', 'undefined'],
  ["typeof new Response('a').body.pipeTo", 'undefined'],
  ['typeof new Blob([]).stream', 'undefined'],
  ["new Headers({ a: '日' }).get('a')", '日'],
  ["new URL('http://xn--a.com').host", 'xn--a.com', { isVersionDependent: true }],
  ["new URL('http://a/^').pathname", '/%5E', { isVersionDependent: true }],
  ["'€'.localeCompare('a')", 1],
  ['crypto.getRandomValues(new Uint8Array(70000)).length', 70_000],
  ['performance.now()', 0],
];

/** The same, but the test host has the result of Node.js, because it comes from the engine. */
export const OF_THE_ENGINE = [
  ["Date.parse('Jan 2 2026 10:00 CET')", 1767344400000],
  ["(255.5).toString(3).at(-1)", '1'],
  ["new Error('a').stack.startsWith('Error')", false],
  ['Promise.resolve().then(() => null.a).catch((error) => error.message)', "cannot read property 'a' of null"],
];

/** What a built module has, and the test host only if Node.js has it. */
export const ONLY_BUILT = [
  'ArrayBuffer.prototype.immutable',
  'ArrayBuffer.prototype.sliceToImmutable',
  'ArrayBuffer.prototype.transferToImmutable',
  'Error.prototype.stack',
  'Float16Array',
  'Function.prototype.columnNumber',
  'Function.prototype.fileName',
  'Function.prototype.lineNumber',
  'InternalError',
  'JSON.isRawJSON',
  'JSON.rawJSON',
  'wit',
];
