// An esbuild plugin for builds and tests. Drizzle's blob columns need Node's `Buffer`. Only that file gets one, because a global would
// make other packages take their code paths for Node.js.
import { readFile } from 'node:fs/promises';
import { createRequire } from 'node:module';

/** @type {import('esbuild').Plugin} */
export const drizzleBuffer = {
  name: 'drizzle-buffer',
  setup(build) {
    // The slash selects the package instead of Node's module.
    build.onResolve({ filter: /^raftlet-buffer$/ }, () => ({ path: createRequire(import.meta.url).resolve('buffer/') }));
    build.onLoad({ filter: /drizzle-orm.sqlite-core.columns.blob\.c?js$/ }, async ({ path }) => ({
      contents: `const { Buffer } = require('raftlet-buffer'); ${await readFile(path, 'utf8')}`,
    }));
  },
};
