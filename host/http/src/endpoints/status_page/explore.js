// The interactive parts: forms that call a module's routes, and the operators' browser for stored data and query box.

/**
 * Sends a request with the token in the form, or else with the browser's credentials.
 * @param {string} target
 * @param {RequestInit & { headers?: Record<string, string> }} init
 */
function send(target, init) {
  const token = /** @type {HTMLInputElement} */ ($('token')).value.trim();
  if (!token) return fetch(target, init);
  // Omitting credentials keeps the browser from prompting for another token if this one is rejected.
  return fetch(target, { ...init, headers: { ...init.headers, authorization: `Bearer ${token}` }, credentials: 'omit' });
}

/**
 * Shows the current response and each change. Uses long polling, because an EventSource cannot send a token.
 * @param {string} target
 * @param {(text: string) => void} show
 * @param {AbortSignal} signal
 */
async function subscribe(target, show, signal) {
  /** @type {string | null} */
  let etag = null;
  for (;;) {
    const response = await send(target, { headers: { prefer: 'wait=30', ...(etag && { 'if-none-match': etag }) }, signal });
    if (response.status !== 304) show(`${response.status} ${await response.text()}`);
    etag = response.headers.get('etag');
    const cursor = response.headers.get('raftlet-follow');
    if (cursor) [target, etag] = [`${target.split('?')[0]}?${cursor}`, null];
    // Errors from the node itself have no ETag.
    else if (!etag) return;
  }
}

/**
 * A form that calls a route.
 * @param {string} method
 * @param {string} path
 */
function requestForm(method, path) {
  const target = make('input', '', { value: path, ariaLabel: 'Path and query' });
  const body = make('textarea', '', { rows: 3, placeholder: 'Body', ariaLabel: 'Body' });
  const output = make('pre', '', { ariaLive: 'polite' });
  const show = (/** @type {string} */ text) => { output.textContent = text; };
  /** @type {AbortController | undefined} */
  let current;
  const start = async (/** @type {(signal: AbortSignal) => Promise<void>} */ request) => {
    current?.abort();
    const { signal } = (current = new AbortController());
    await request(signal).catch((error) => signal.aborted || show(error.message));
  };
  const onclick = () => start((signal) => subscribe(target.value, show, signal));
  const extra = method === 'GET' ? make('button', 'Subscribe', { type: 'button', onclick }) : body;
  return make('form', [target, make('button', 'Send'), extra, output], {
    onsubmit(/** @type {SubmitEvent} */ event) {
      event.preventDefault();
      /** @type {Record<string, string>} */
      const headers = /^\s*[[{"]/.test(body.value) ? { 'content-type': 'application/json' } : {};
      start(async (signal) => {
        const response = await send(target.value, { method, signal, ...(method !== 'GET' && { body: body.value, headers }) });
        show(`${response.status} ${await response.text()}`);
      });
    },
  });
}

let listedModules = '';

/**
 * Rebuilds the list only after a deployment, so that the forms keep their input.
 * @param {ModuleStatus[]} modules
 * @param {boolean} withForms False on the admin port, which does not serve the modules' routes.
 */
function showRoutes(modules, withForms) {
  const identity = JSON.stringify(modules.map(({ path, digest }) => [path, digest]));
  if (identity === listedModules) return;
  listedModules = identity;
  $('modules').replaceChildren(...modules.map((module) => {
    const routes = module.routes.map(({ method, path, summary }) => {
      const target = (module.path === '/' ? '' : module.path) + path;
      const title = [make('code', `${method} ${target}`), ` ${summary}`];
      return withForms ? make('details', [make('summary', title), requestForm(method, target)]) : make('p', title);
    });
    return make('section', [make('p', [make('strong', module.name), ` at ${module.path}`]), ...routes], { className: 'card' });
  }));
}

/** @param {string} [after] The cursor of the previous page. */
async function browseStore(after) {
  const form = new FormData(/** @type {HTMLFormElement} */ ($('browse')));
  const [at, table, prefix] = ['at', 'table', 'prefix'].map((name) => `${form.get(name)}`);
  // A stale read also works without a quorum.
  const query = new URLSearchParams({ at, prefix, display: 'true', consistency: 'stale', ...(table && { table }), ...(after && { after }) });
  /** @type {{ entries?: { table: string | null, key: string, value: string }[], next?: string, tables?: Record<string, number>, detail: string }} */
  const { entries, next, tables, detail } = await (await fetch(`/_/data?${query}`)).json();
  if (!after) $('entries').replaceChildren();
  const rows = entries?.map(({ table, key, value }) => row(table ?? '', make('code', key), make('code', value)));
  $('entries').append(...(rows ?? [row('', detail, '')]));
  if (tables) $('tables').replaceChildren(...Object.keys(tables).map((value) => make('option', '', { value })));
  $('more').hidden = !next;
  $('more').onclick = () => browseStore(next);
}

$('browse').onsubmit = (event) => {
  event.preventDefault();
  browseStore();
};

const ROWS_SHOWN_MAX = 1_000;

/**
 * Keeps the digits of a 64-bit integer, where the browser provides them.
 * @type {(key: string, value: unknown, context?: { source?: string }) => unknown}
 */
const exactly = (_, value, context) => (typeof value === 'number' ? (context?.source ?? value) : value);

/** @param {null | number | string | { hex: string }} value */
const cellOf = (value) => (value === null ? make('i', 'NULL') : make('code', typeof value === 'object' ? `x'${value.hex}'` : `${value}`));

$('query').onsubmit = async (event) => {
  event.preventDefault();
  const form = new FormData(/** @type {HTMLFormElement} */ ($('query')));
  const response = await fetch(`/_/sql?${new URLSearchParams({ at: `${form.get('at')}` })}`, { method: 'POST', body: form.get('sql') });
  /** @type {{ columns?: string[], rows?: Parameters<typeof cellOf>[0][][], detail?: string }} */
  const { columns = [], rows = [], detail } = JSON.parse(await response.text(), exactly);
  const header = make('tr', '');
  header.append(...columns.map((name) => make('th', name, { scope: 'col' })));
  $('columns').replaceChildren(header);
  const note = detail ?? (rows.length > ROWS_SHOWN_MAX ? `The first ${ROWS_SHOWN_MAX} of ${rows.length} rows` : `Rows: ${rows.length}`);
  $('rows').replaceChildren(...rows.slice(0, ROWS_SHOWN_MAX).map((values) => row(...values.map(cellOf))), row(note));
};
