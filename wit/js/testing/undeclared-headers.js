// Warns when a test sends a request header that the cluster would remove. The test host still passes it on, because released tests
// rely on that.

/** `raftlet_machine::FORWARDED_HEADERS` */
export const FORWARDED_HEADERS = ['accept', 'content-encoding', 'content-type', 'idempotency-key', 'if-match', 'if-modified-since', 'if-none-match', 'if-unmodified-since', 'prefer', 'range'];

const warned = new Set();

/**
 * `module` is undefined if the test has passed only the default export, so that the declaration is unknown.
 * @type {(headers: [name: string, value: string][], module: { headers?: string[] } | undefined) => void}
 */
export function warnOfUndeclared(headers, module) {
  // The cluster doesn't filter the headers of a scheduled request.
  if (headers.some(([name]) => name === 'raftlet-scheduled')) return;
  for (const [name] of headers) {
    // With these, a test plays the part of the host.
    const isHosts = name.startsWith('raftlet-') || name === 'x-forwarded-prefix';
    if (isHosts || FORWARDED_HEADERS.includes(name) || warned.has(name) || module?.headers?.some((declared) => declared.toLowerCase() === name)) continue;
    warned.add(name);
    const advice = module
      ? `because the module doesn't declare it. Add '${name}' to \`export const headers\` in its main file.`
      : 'unless it is in `export const headers`. To have this checked, pass the whole module to TestHost: `import * as app`.';
    console.warn(`warning: a test sends the header ${name}. The cluster removes it ${advice}`);
  }
}
