// The parts of `/_/overview` that the page uses. `status.rs` documents the fields.

interface Overview {
  status: Status;
  nodes: ClusterNode[];
  /** The other nodes that are low on disk space. Only the leader knows them. */
  low_on_disk?: number[] | null;
  /** Only on the admin port, like `log`. */
  schedule?: { modules: { path: string; failed: ScheduledRequest[]; pending: ScheduledRequest[] }[] };
  log?: string[];
}

interface Status {
  node_id: number;
  cluster_id: string;
  role: string;
  leader_id: number | null;
  term: number;
  commit_index: number | null;
  applied_index: number | null;
  commands: number;
  modules: ModuleStatus[];
  module_lag: Record<string, number>;
  members: { id: number; role: 'voter' | 'learner'; version: string | null; client_url: string | null }[];
  version: string;
  commit: string;
  engine: string;
  level: number;
  upgrade: string | null;
  clock_ahead_ms: number;
  unready: { reason: string } | null;
  quarantine: { what: string } | null;
  hold: { detail: string } | null;
  disk: { free_bytes: number; used_bytes: number; quota_bytes: number | null; low: boolean };
  memory: { used_bytes: number; limit_bytes: number; alarm: number[] };
  admin_address: string | null;
}

interface ClusterNode {
  id: number;
  address: string;
  state: string;
  behind: number | null;
  answers: boolean | null;
}

interface ModuleStatus {
  path: string;
  name: string;
  version: string;
  digest: string;
  routes: Route[];
  keys: number;
  bytes: number;
  limits: { store_bytes_max?: number };
  migration: { failed: string | null } | null;
  maintenance: { failed: string | null; warnings: string[] } | null;
}

interface Route {
  method: string;
  path: string;
  summary: string;
}

interface ScheduledRequest {
  time_ms: number;
  name: string;
  error?: string;
}
