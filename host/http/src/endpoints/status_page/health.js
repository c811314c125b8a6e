// Decides whether the cluster is healthy, as far as this node can tell. Does not touch the document.

/** The lag at which a node stops reporting itself as ready. */
const LAG_MAX = 1000;
/** The clock difference at which a node logs a warning. */
const CLOCK_AHEAD_MAX_MS = 60_000;

/**
 * @param {Overview} overview
 * @param {{ used: number, limit: number }} memory The limit is 0 if it is unknown.
 * @returns {{ verdict: string, tone: string, quorum: string, problems: string[] }}
 */
function assess({ status, nodes, low_on_disk: lowOnDisk }, memory) {
  const voters = status.members.filter(({ role }) => role === 'voter');
  const down = nodes.filter(({ answers }) => answers === false);
  const up = voters.filter(({ id }) => !down.some((node) => node.id === id));
  const reachable = up.length;
  const full = up.filter(({ id }) => (id === status.node_id ? status.disk.low : lowOnDisk?.includes(id)));
  const needed = Math.floor(voters.length / 2) + 1;
  const spare = reachable - needed;
  const writable = spare - full.length;
  const margin = spare < 0 ? 'Writes and linearizable reads fail until a quorum is back.'
    : writable < 0 ? 'Writes fail until a quorum has disk space.'
    : writable === 0 ? 'The cluster cannot tolerate the loss of a voter.'
    : `The cluster tolerates the loss of ${writable} ${writable === 1 ? 'voter' : 'voters'}.`;
  const caveat = !lowOnDisk && writable > 0 ? " Only the leader's page knows whether the other nodes have disk space." : '';
  const quorum = voters.length ? `Reachable voters: ${reachable} of ${voters.length}; the quorum is ${needed}. ${margin}${caveat}` : '';

  const local = [];
  if (status.quarantine) local.push(`This node is quarantined: its ${status.quarantine.what} differs from the majority's.`);
  else if (status.hold) local.push(`This node has stopped applying entries: ${status.hold.detail}`);
  else if (status.unready) local.push(`This node is not ready: ${status.unready.reason}`);

  const degraded = down.map(({ id }) => `Node ${id} is unreachable.`);
  for (const { id, behind, answers } of nodes) {
    if (answers && behind && behind > LAG_MAX) degraded.push(`Node ${id} is ${entryCount(behind)} behind the leader.`);
  }
  for (const { id } of full) {
    if (id !== status.node_id) degraded.push(`Node ${id} is low on disk space, so it stores no new writes.`);
  }
  for (const id of status.memory.alarm) degraded.push(`Node ${id} is low on memory, so writes that add data are rejected.`);
  if (status.disk.low) degraded.push("This node's disk is nearly full, so it rejects writes.");

  const warnings = [];
  if (memory.limit && memory.used >= NEARLY_FULL * memory.limit) warnings.push('This node is nearly out of memory.');
  if (status.clock_ahead_ms > CLOCK_AHEAD_MAX_MS) {
    const seconds = integer(Math.round(status.clock_ahead_ms / 1000));
    warnings.push(`The cluster's clock is ${seconds} s ahead of this machine's, which delays expiry and scheduled requests.`);
  }
  for (const { path, bytes, limits: { store_bytes_max: quota }, migration, maintenance } of status.modules) {
    const module = `The module at ${path}`;
    if (quota && bytes >= NEARLY_FULL * quota) warnings.push(`${module} uses ${Math.floor((100 * bytes) / quota)}% of its quota.`);
    if (status.module_lag[path] > LAG_MAX) warnings.push(`${module} is ${entryCount(status.module_lag[path])} behind on this node.`);
    if (migration?.failed) warnings.push(`${module} has a failed migration: ${migration.failed}`);
    if (maintenance?.failed) warnings.push(`${module} can't update its indexes: ${maintenance.failed}`);
    for (const warning of maintenance?.warnings ?? []) warnings.push(`${module}, ${warning}.`);
  }

  const [verdict, tone] = !voters.length ? ['This node is starting', 'warn']
    : spare < 0 ? ['Unavailable: no quorum', 'bad']
    : status.leader_id === null ? ['Unavailable: no leader', 'bad']
    : down.some(({ id }) => id === status.leader_id) ? ['Unavailable: the leader is unreachable', 'bad']
    : local.length ? ['This node is not ready', 'bad']
    : degraded.length ? ['Degraded', 'warn']
    : warnings.length ? ['Healthy, with warnings', 'warn']
    : ['Healthy', 'good'];
  return { verdict, tone, quorum, problems: [...local, ...degraded, ...warnings] };
}
