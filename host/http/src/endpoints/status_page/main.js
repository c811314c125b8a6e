// Keeps the page up to date from two sources: the event stream `/_/overview`, and `/_/metrics`, which it polls.

const charts = {
  writes: new RateChart('writes'),
  reads: new RateChart('reads'),
  writeLatency: new LatencyChart('write-latency'),
  readLatency: new LatencyChart('read-latency'),
  errors: new RateChart('errors'),
};
let memoryUsage = { used: 0, limit: 0 };

/** @param {ReturnType<typeof assess>} health */
function showHealth({ verdict, tone, quorum, problems }) {
  document.title = `${verdict} · Raftlet`;
  $('health').className = `card ${tone}`;
  fill($('verdict'), verdict);
  fill($('quorum'), quorum);
  fill($('problems'), problems.map((problem) => make('li', problem)));
}

/** @param {Status} status */
function showNode(status) {
  const { used_bytes: used, free_bytes: free, quota_bytes: quota } = status.disk;
  fill($('here'), `Node ${status.node_id} (${status.role})${status.cluster_id && ` of cluster ${status.cluster_id}`}`);
  fill($('leader'), status.leader_id === null ? 'None' : `Node ${status.leader_id}`);
  fill($('term'), integer(status.term));
  fill($('commit'), integer(status.commit_index ?? 0));
  fill($('applied'), integer(status.applied_index ?? 0));
  const available = `${byteSize(free)} free on the file system`;
  fill($('disk'), [...usage(used, quota ?? Math.max(used + free, 1)), make('small', quota ? `Quota; ${available}` : available)]);
  const build = `Raftlet ${status.version}${status.commit && ` (${status.commit})`}`;
  // The rest of the engine's identity matters only to nodes that compare theirs.
  const engine = status.engine.split(' ')[0].replace('-', ' ');
  fill($('program'), [build, engine, status.level && `feature level ${status.level}`, status.upgrade].filter(Boolean).join(' · '));
}

/** @param {Overview} overview */
function showNodes({ status, nodes }) {
  fill($('nodes'), nodes.map(({ id, address, state, behind, answers }) => {
    const member = status.members.find((member) => member.id === id);
    const url = member?.client_url ?? '';
    const label = `Node ${id}`;
    const name = id !== status.node_id && /^https?:\/\//.test(url) ? make('a', label, { href: `${url}/_/` }) : label;
    const [reachability, className] = answers === null ? ['unknown', ''] : answers ? ['reachable', 'good'] : ['unreachable', 'bad'];
    // A new leader does not know the position of a node that it has never reached.
    const lag = state === 'leader' || behind === null || !answers ? '–' : entryCount(behind);
    const condition = [make('span', reachability, { className }), make('small', state === 'leader' && id !== status.leader_id ? 'former leader' : state)];
    return row([name, make('small', address)], condition, lag, member?.version ?? '–');
  }));
}

/** @param {Status} status */
function showModules({ modules, module_lag: lag }) {
  fill($('sizes'), modules.map(({ path, name, version, keys, bytes, limits: { store_bytes_max: quota } }) => row(
    [path, make('small', `${name} ${version}`)],
    quota ? usage(bytes, quota) : [byteSize(bytes), make('small', 'no quota')],
    integer(keys),
    entryCount(lag[path] ?? 0),
  )));
}

/** @param {Overview} overview */
function showOperatorParts({ status, schedule, log }) {
  $('operators').hidden = !schedule;
  $('as').hidden = Boolean(schedule);
  const elsewhere = `The admin port also shows scheduled requests, stored data and recent errors: ${status.admin_address}/_/`;
  fill($('elsewhere'), status.admin_address && !schedule ? elsewhere : '');
  if (!schedule) return;
  const rows = schedule.modules.flatMap(({ path, failed, pending }) => [...failed, ...pending].map(
    ({ time_ms, name, error }) => row(new Date(time_ms).toLocaleString(), name, path, error ?? ''),
  ));
  fill($('schedule'), rows.length ? rows : make('tr', make('td', 'None', { colSpan: 4 })));
  fill($('log'), log?.join('') || 'None');
}

async function pollMetrics() {
  const response = await fetch('/_/metrics', { signal: AbortSignal.timeout(5000) });
  if (!response.ok) return;
  const text = await response.text();
  const value = (/** @type {string} */ name) => Number(text.match(new RegExp(`^raftlet_${name} (\\S+)`, 'm'))?.[1] ?? 0);
  /** @type {(name: string) => Buckets} */
  const buckets = (name) => [...text.matchAll(new RegExp(`^raftlet_${name}_bucket\\{le="([^"]+)"\\} (\\d+)`, 'gm'))]
    .map(([, limit, count]) => [limit === '+Inf' ? Infinity : Number(limit), Number(count)]);
  charts.reads.observe(value('reads_total'));
  charts.readLatency.observe(buckets('read_seconds'));
  charts.writeLatency.observe(buckets('commit_seconds'));
  // The class `host` includes readiness probes, whose 503 is not a failed request.
  const errors = [...text.matchAll(/^raftlet_http_requests_total\{class="(?!host")\w+",status="5xx"\} (\d+)/gm)];
  charts.errors.observe(errors.reduce((sum, [, count]) => sum + Number(count), 0));
  memoryUsage = { used: value('memory_bytes'), limit: value('memory_limit_bytes') };
  fill($('memory'), memoryUsage.limit ? usage(memoryUsage.used, memoryUsage.limit) : 'Unknown');
}

/** A node sends an overview at least once per second, because its uptime changes. */
const SILENCE_MAX_MS = 5000;
let lastUpdate = new Date();
let lastCommands = -1;
/** @type {number | undefined} */
let watchdog;

function showDisconnected() {
  $('details').className = 'stale';
  const problem = `This node has not responded since ${lastUpdate.toLocaleTimeString()}, so the values below are out of date. Try another node.`;
  showHealth({ verdict: 'Disconnected', tone: 'bad', quorum: '', problems: [problem] });
}

const overviews = new EventSource('/_/overview');
overviews.onerror = showDisconnected;
overviews.onmessage = (/** @type {MessageEvent<string>} */ { data }) => {
  /** @type {Overview} */
  const overview = JSON.parse(data);
  // A frozen node or a network partition leaves the connection open.
  clearTimeout(watchdog);
  watchdog = setTimeout(showDisconnected, SILENCE_MAX_MS);
  lastUpdate = new Date();
  $('details').className = '';
  showHealth(assess(overview, memoryUsage));
  showNode(overview.status);
  showNodes(overview);
  showModules(overview.status);
  showRoutes(overview.status.modules, !overview.schedule);
  showOperatorParts(overview);
  // While a node replays its log, the counter grows without any client writing.
  const { unready, commands } = overview.status;
  if (!unready || commands === lastCommands) charts.writes.observe(commands);
  lastCommands = commands;
};

(async () => {
  for (;;) {
    // The event stream reports a lost connection.
    await pollMetrics().catch(() => {});
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
})();
