// The first half of a build: bundles a project with the SDK, and finds out which of the host's functions it needs.
//
// A module imports only the host functions that it uses, because each one raises the feature level that its cluster needs.
import { readFile } from 'node:fs/promises';
import { dirname, relative, resolve, sep } from 'node:path';
import { fileURLToPath } from 'node:url';
import { decode } from '@jridgewell/sourcemap-codec';
import { context, transform } from 'esbuild';
import { drizzleBuffer } from './drizzle-plugin.js';
import { readMigrations } from './sql-migrations.js';
/**
 * @typedef {{ name: string, version: string, main: string, level: string }} Project
 * @typedef {{ source: string, contract: string, positions: string, importsCrypto: boolean }} Bundle
 */

const CRYPTO = 'raftlet:machine/crypto@0.1.0';
const SQL = 'raftlet:machine/sql@0.1.0';
/** What `process.env.NODE_ENV` is replaced with. `raftlet dev` asks for a development build. */
export const NODE_ENV = process.env.NODE_ENV === 'development' ? 'development' : 'production';
const sdk = dirname(dirname(fileURLToPath(import.meta.url)));
export const isSdkFile = (/** @type {string} */ file) => /^(runtime|auth|tasks|testing)[\\/]/.test(relative(sdk, file));

/**
 * Replaces the SDK's `runtime/primitives.js` with the host's functions.
 * @type {import('esbuild').Plugin}
 */
const hostCrypto = {
  name: 'host-crypto',
  setup: (build) => build.onResolve({ filter: /\/primitives\.js$/ }, ({ path, resolveDir }) => (resolve(resolveDir, path) === resolve(sdk, 'runtime/primitives.js') ? { path: CRYPTO, external: true, sideEffects: false } : undefined)),
};

/**
 * Provides the project's migrations, and the host's interface `sql` if it has any.
 * @type {import('esbuild').Plugin}
 */
const database = {
  name: 'database',
  setup(build) {
    build.onResolve({ filter: /^raftlet-database$/ }, () => ({ path: '<database>', namespace: 'database' }));
    build.onLoad({ filter: /./, namespace: 'database' }, () => {
      const migrations = readMigrations();
      const sql = migrations ? `export * as sql from '${SQL}';` : 'export const sql = undefined;';
      return { contents: `${sql} export const migrations = ${JSON.stringify(migrations ?? [])};` };
    });
  },
};

/**
 * `prelude` runs before the rest.
 * @param {Project} project
 * @param {string} prelude
 */
const contextOf = ({ name, version, main, level }, prelude) =>
  context({
    stdin: { contents: `${prelude} export * from './runtime/adapter.js';`, resolveDir: sdk },
    bundle: true,
    write: false,
    format: 'esm',
    // The paths in the source map are relative to this file, which isn't written.
    outfile: 'module.js',
    sourcemap: 'external',
    sourcesContent: false,
    // Async functions are compiled to generators: see runtime/promise.js.
    supported: { 'async-await': false, 'async-generator': false, 'for-await': false },
    inject: [resolve(sdk, 'runtime/url.js')],
    logLevel: 'warning',
    logOverride: { 'import-is-undefined': 'silent' },
    alias: { 'raftlet-app': resolve(main) },
    external: ['raftlet:*'],
    plugins: level === '3' ? [database] : [database, drizzleBuffer, hostCrypto],
    define: { RAFTLET_PACKAGE: JSON.stringify({ name, version }), 'globalThis.RAFTLET_FEATURE_LEVEL': level, 'process.env.NODE_ENV': JSON.stringify(NODE_ENV) },
  });

/**
 * Whether code uses a property `subtle`. The word in a comment, a page or a style sheet doesn't count, so a parser has to tell.
 * @param {string} code
 */
async function usesSubtle(code) {
  if (!code.includes('subtle')) return false;
  const { mangleCache } = await transform(code, { mangleProps: /^subtle$/, mangleQuoted: true, mangleCache: {} });
  return 'subtle' in mangleCache;
}

/**
 * Converts a source map to the table of `runtime/positions.js`. Packages get no positions, which would be as large as their code.
 * @param {{ sources: string[], mappings: string }} map
 */
function positionsOf({ sources, mappings }) {
  const files = sources.map((source) => {
    const name = relative('.', decodeURIComponent(source.replace(/%(?![\da-f]{2})/gi, '%25'))).replaceAll(sep, '/');
    const isSdk = isSdkFile(name) || name.includes('<') || /node_modules\/core-js/.test(name);
    const inPackage = name.lastIndexOf('node_modules/');
    return isSdk ? { name: '' } : inPackage < 0 ? { name, isAuthors: true } : { name: name.slice(inPackage) };
  });
  const [starts, lines] = [/** @type {string[]} */ ([]), /** @type {string[]} */ ([])];
  let previous = '';
  decode(mappings).forEach((segments, at) => {
    const mapped = /** @type {number[][]} */ (segments.filter((segment) => segment.length > 1));
    if (!mapped.length) return;
    const { name, isAuthors } = files[mapped[0][1]];
    if (name !== previous) starts.push(`${at + 1}=${(previous = name)}`);
    if (isAuthors) lines.push(`${at + 1}:${mapped.map(([start, file, line, column]) => [start + 1, file, line + 1, column + 1]).join(';')}`);
  });
  const names = files.flatMap(({ name, isAuthors }, at) => (isAuthors ? `#${at}=${name}` : []));
  return ['', ...starts, '#', ...names, ...lines, ''].join('\n');
}

/** Bundles a project. Further bundles reuse the parsed files that haven't changed. */
export class Bundler {
  #project;
  /** @type {Record<string, ReturnType<typeof contextOf>>} By prelude. */
  #contexts = {};

  /** @param {Project} project */
  constructor(project) {
    this.#project = project;
  }

  /** @param {string} prelude */
  async #output(prelude) {
    const { outputFiles } = await (await (this.#contexts[prelude] ??= contextOf(this.#project, prelude))).rebuild();
    const [map, text] = ['.map', '.js'].map((end) => outputFiles.find(({ path }) => path.endsWith(end))?.text ?? '');
    return { map, text };
  }

  /**
   * esbuild prints its errors and warnings.
   * @returns {Promise<Bundle>}
   */
  async bundle() {
    let { text, map } = await this.#output('');
    if (await usesSubtle(text)) ({ text, map } = await this.#output("import './runtime/engine.js'; import './runtime/install-subtle.js';"));
    const importsCrypto = text.includes(`from "${CRYPTO}"`);
    let contract = await readFile(resolve(sdk, 'machine.wit'), 'utf8');
    // `keys` and `skip` also work without these functions, but then the host copies the values.
    if (/\.count(\?\.)?\(|store\.keys\(|[{,]\s*skip\s*[:,}]/.test(text)) contract = contract.replaceAll('@unstable(feature = level2)', '');
    if (importsCrypto) contract = contract.replaceAll('@unstable(feature = crypto)', '');
    if (text.includes(`from "${SQL}"`)) contract = contract.replaceAll('@unstable(feature = sql)', '');
    const positions = positionsOf(JSON.parse(map));
    // Hono doesn't reveal whether the module has replaced its handler for unknown paths. Its own doc comments show such a call.
    const hasNotFound = /^(?! *\* ).*\.notFound\((?!\))/m.test(text);
    // These changes add no line, so the positions stay valid. esbuild's helper for async functions makes five closures per call,
    // so it is used only if a package has replaced `Promise`.
    text = text.replace('var __async = ', 'var __async = (self, values, start) => (Promise._callAsync ?? __anyAsync)(self, values, start), __anyAsync = ');
    const source = `const RAFTLET_HAS_NOT_FOUND = ${hasNotFound}, RAFTLET_POSITIONS = ${JSON.stringify(positions)};${text}`;
    return { source, contract, positions, importsCrypto };
  }

  async close() {
    for (const one of Object.values(this.#contexts)) await (await one).dispose();
  }
}
