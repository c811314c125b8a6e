// Repeats a build on request, for `raftlet dev`. `host/src/dev/js.rs` is the other side.
//
// componentize-qjs spends most of its time on compiling the engine, before it runs any JavaScript, and has no cache. So it is started
// while the author is still editing, with an entry point that imports the bundle. To resolve that import, it reads the `package.json`
// next to the bundle. That file is a named pipe, which holds it back until the bundle is written.
import { execFileSync } from 'node:child_process';
import { closeSync, constants, mkdirSync, mkdtempSync, openSync, rmSync, writeFileSync, writeSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout } from 'node:timers/promises';
/**
 * @import { Bundle } from './bundle.js'
 * @typedef {(options: { witPath: string, jsSource: string, jsPath?: string, moduleRoot?: string }) => Promise<Buffer>} Compile
 * @typedef {(bundle: Bundle) => Promise<Buffer | undefined>} Shortcut Returns undefined if it can't be used for this bundle.
 */

const POLL_MS = 5;
/** The bundle's content until it is written. */
const NOT_WRITTEN = 'raftlet-bundle-not-written';

/** A compilation that waits for its bundle. */
class Prepared {
  #directory = mkdtempSync(join(tmpdir(), 'raftlet-build-'));
  #contract;
  #component;
  #hasEnded = false;

  /**
   * @param {Compile} compile
   * @param {string} contract
   */
  constructor(compile, contract) {
    const [witPath, jsPath] = [this.#path('machine.wit'), this.#path('entry.js')];
    try {
      mkdirSync(this.#path('bundle'));
      execFileSync('mkfifo', [this.#path('bundle/package.json')], { stdio: 'ignore' });
      writeFileSync(this.#path('bundle/module.js'), `throw '${NOT_WRITTEN}';`);
      writeFileSync(witPath, contract);
      writeFileSync(jsPath, '');
    } catch (error) {
      this.remove();
      throw error;
    }
    this.#contract = contract;
    this.#component = compile({ witPath, jsPath, moduleRoot: this.#directory, jsSource: "export * from './bundle/module.js';" });
    this.#component.catch(() => {}).then(() => (this.#hasEnded = true));
  }

  #path(/** @type {string} */ file) {
    return join(this.#directory, file);
  }

  /** Lets the compilation continue, as soon as it has reached the pipe. */
  async #release() {
    while (!this.#hasEnded) {
      try {
        const pipe = openSync(this.#path('bundle/package.json'), constants.O_WRONLY | constants.O_NONBLOCK);
        writeSync(pipe, '{}');
        closeSync(pipe);
        return;
      } catch (/** @type {any} */ error) {
        if (error.code !== 'ENXIO') throw error;
        await setTimeout(POLL_MS);
      }
    }
  }

  /** @type {Shortcut} */
  async finish({ source, contract }) {
    try {
      if (contract === this.#contract) writeFileSync(this.#path('bundle/module.js'), source);
      await this.#release();
      return await this.#component;
    } catch (/** @type {any} */ error) {
      // The second case is a temporary directory that the system has cleaned up.
      if (error.message.includes(NOT_WRITTEN) || error.code === 'ENOENT') return undefined;
      throw error;
    } finally {
      this.remove();
    }
  }

  remove() {
    rmSync(this.#directory, { recursive: true, force: true });
  }
}

/**
 * Builds once, and again for each line `build` on standard input. The line `prepare` says that the CPU is idle.
 * @type {(build: (shortcut: Shortcut) => Promise<boolean>, compile: Compile) => Promise<void>}
 */
export async function buildOnRequest(build, compile) {
  /** @type {Prepared | undefined} */
  let prepared;
  /** @type {string | undefined} That of the last bundle. */
  let contract;
  /** @type {Shortcut} */
  const shortcut = async (bundle) => {
    contract = bundle.contract;
    try {
      return await prepared?.finish(bundle);
    } finally {
      prepared = undefined;
    }
  };
  const end = async () => {
    // The process can't exit while a thread waits for the pipe.
    await prepared?.finish({ source: '', contract: '', positions: '', importsCrypto: false }).catch(() => {});
    process.exit();
  };
  for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP']) process.on(signal, end);
  process.stdout.on('error', end);
  const respond = async () => console.log(`raftlet-build: ${(await build(shortcut)) ? 'succeeded' : 'failed'}`);
  await respond();
  for await (const line of createInterface({ input: process.stdin })) {
    if (line === 'build') await respond();
    else if (contract) {
      try {
        prepared ??= new Prepared(compile, contract);
      } catch {
        // Without named pipes, a build only takes longer.
      }
    }
  }
  await end();
}
