// The module hook that `register.js` installs.
import { readFileSync, realpathSync } from 'node:fs';
import { dirname, resolve } from 'node:path';
import { fileURLToPath, pathToFileURL } from 'node:url';
import { build } from 'esbuild';
import { isSdkFile, NODE_ENV } from '../bundler/bundle.js';
import { drizzleBuffer } from '../bundler/drizzle-plugin.js';

const project = JSON.parse(readFileSync('package.json', 'utf8'));
if (!project.main) throw new Error('package.json needs as "main" the file that exports fetch');
const main = realpathSync(project.main);

/**
 * The SDK has state that the module shares with the test host, so it stays outside the bundle.
 * @type {import('esbuild').Plugin}
 */
const sharedSdk = {
  name: 'shared-sdk',
  setup(build) {
    build.onResolve({ filter: /^raftlet(\/|$)/ }, ({ path }) => ({ path, external: true }));
    build.onResolve({ filter: /^[./]/ }, ({ path, resolveDir }) => {
      const file = resolve(resolveDir, path);
      return isSdkFile(file) ? { path: pathToFileURL(file).href, external: true } : undefined;
    });
  },
};

/** @type {import('node:module').LoadHook} */
export async function load(url, context, next) {
  if (!url.startsWith('file:') || fileURLToPath(url) !== main) return next(url, context);
  const [file, globals] = [main, new URL('node-globals.js', import.meta.url).href].map((text) => JSON.stringify(text));
  const { outputFiles } = await build({
    stdin: { contents: `import * as all from ${file}; export * from ${file}; export default all.default; endTopLevel$(all);`, resolveDir: dirname(main) },
    banner: { js: `import { beginTopLevel as beginTopLevel$ } from ${globals}; const endTopLevel$ = beginTopLevel$();` },
    bundle: true,
    write: false,
    format: 'esm',
    // The paths in the source map are relative to this file, which isn't written.
    outfile: `${main}.bundle.js`,
    sourcemap: 'inline',
    sourcesContent: false,
    logLevel: 'silent',
    define: { 'process.env.NODE_ENV': JSON.stringify(NODE_ENV) },
    plugins: [sharedSdk, drizzleBuffer],
  });
  return { format: 'module', source: outputFiles[0].text, shortCircuit: true };
}
