// Translates the positions in a stack trace from the bundle to the author's files.
//
// `bundler/bundle.js` makes the table from the source map. It is one string that is searched only when a stack trace is logged, so other
// requests don't pay for it. Each line is an entry, and numbers start at 1:
//
// - `LINE:COLUMN,FILE,LINE,COLUMN;...` has the positions of one line of the bundle that belongs to the author's code.
// - `LINE=NAME` says that a package's file starts at this line of the bundle. Without a name, it is code of the SDK.
// - `#FILE=NAME` names one of the author's files.

/** The second name is that of `bundler/build-reload.js`. */
const FRAME = /(\n +at (?:.*\()?)(?:componentize-qjs:user\.js|\/bundle\/module\.js):(\d+):(\d+)(\)?)/g;

/** @type {(table: string, key: string) => string | undefined} */
function entryOf(table, key) {
  const at = table.indexOf(`\n${key}`);
  return at < 0 ? undefined : table.slice(at + 1 + key.length, table.indexOf('\n', at + 1));
}

/**
 * Returns `src/index.ts:3:7` for the author's code, only the file for a package, and an empty string for the SDK.
 * @type {(table: string, line: number, column: number) => string}
 */
function originOf(table, line, column) {
  const positions = entryOf(table, `${line}:`)?.split(';').map((position) => position.split(',').map(Number));
  if (positions) {
    const [, file, ...place] = positions.findLast(([start]) => start <= column) ?? positions[0];
    return [entryOf(table, `#${file}=`), ...place].join(':');
  }
  // These entries come first, in ascending order.
  const starts = table.slice(1, table.indexOf('\n#')).split('\n');
  const start = starts.findLast((entry) => parseInt(entry) <= line) ?? '';
  return start.slice(start.indexOf('=') + 1);
}

/**
 * Translates the stack traces in a message, and removes the frames of the SDK and the engine.
 * @type {(table: string, message: string) => string}
 */
export function located(table, message) {
  if (!message.includes('.js:')) return message;
  const translated = message.replace(FRAME, (_, before, line, column, after) => {
    const origin = originOf(table, +line, +column);
    return origin && before + origin + after;
  });
  return translated === message ? message : translated.replace(/\n +at .*\((native|componentize-qjs:.*)\)/g, '');
}
