//! The JSON document at `/_/status`. `host/node/src/status.rs` fills it in.

use std::borrow::Cow;
use std::collections::BTreeMap;

use raftlet_program::{Limits, Route};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One node's view of itself and the cluster. Values can be slightly out of date. While the role is `starting`, only `node_id`, `role`, `version`,
/// `commit` and `cluster_id` are filled in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    pub node_id: u64,
    /// `starting`, `leader`, `follower`, `candidate`, `learner` or `stopped`.
    pub role: Cow<'static, str>,
    /// ID of the leader, or null if this node is not in contact with one.
    pub leader_id: Option<u64>,
    /// The current Raft term.
    pub term: u64,
    /// Index of the last entry in this node's log.
    pub last_log_index: Option<u64>,
    /// Index of the last entry that this node knows to be committed.
    #[serde(default)]
    pub commit_index: Option<u64>,
    /// Index of the last entry that this node has applied. Individual modules can be behind it: see `module_lag`.
    pub applied_index: Option<u64>,
    /// Index of the last entry in the latest snapshot.
    pub snapshot_index: Option<u64>,
    /// Number of write requests that the whole cluster has applied since it was bootstrapped.
    pub commands: u64,
    /// The modules that the caller may see, sorted by path.
    pub modules: Vec<ModuleStatus>,
    /// Apply lag of each of those modules on this node, by path: `commit_index` minus the index up to which the module's
    /// data is current.
    #[serde(default)]
    pub module_lag: BTreeMap<String, u64>,
    /// The digest chain at `applied_index`, in hexadecimal. It is equal on all nodes that have applied the same entries, and
    /// empty while a module is lagging.
    pub state_digest: String,
    pub members: Vec<Member>,
    /// The Raftlet version that this node runs.
    pub version: Cow<'static, str>,
    /// The Git commit that the binary was built from; empty if unknown.
    #[serde(default)]
    pub commit: Cow<'static, str>,
    /// Identity of this node's WebAssembly engine and of its settings.
    #[serde(default)]
    pub engine: String,
    /// The cluster's feature level: see `raftlet cluster upgrade`.
    #[serde(default = "first_level")]
    pub level: u32,
    /// A human-readable description of what `raftlet cluster upgrade` would do now, if anything.
    #[serde(default)]
    pub upgrade: Option<String>,
    /// The cluster ID, in hexadecimal. Empty until the node has joined a cluster.
    pub cluster_id: String,
    /// A random hexadecimal ID that changes each time the node starts.
    pub boot_id: String,
    pub uptime_seconds: u64,
    /// How far the cluster's clock is ahead of this machine's. Expiry and scheduled requests are delayed until the
    /// machine's clock catches up.
    #[serde(default)]
    pub clock_ahead_ms: u64,
    /// Whether scheduled requests are paused after a restore, until `raftlet schedule resume`.
    #[serde(default)]
    pub schedule_paused: bool,
    /// Total size of the write requests in flight on this node, in bytes.
    pub queue_bytes: u64,
    /// Why `/_/ready` returns 503, or null if the node is ready.
    pub unready: Option<UnreadyStatus>,
    /// Set if this node's state has diverged from the majority's. The node then serves no requests and applies no entries.
    pub quarantine: Option<QuarantineStatus>,
    /// Set if this node has suspended applying entries for a reason other than quarantine.
    pub hold: Option<HoldStatus>,
    pub disk: DiskStatus,
    #[serde(default)]
    pub memory: MemoryStatus,
    /// Address of the admin listener, or null if it is disabled.
    pub admin_address: Option<String>,
}

/// Releases that do not report a feature level support only level 1.
fn first_level() -> u32 {
    1
}

/// Usage and limits of a module's idempotency keys. From feature level 4, the limits apply to anonymous and to
/// authenticated callers separately.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct IdempotencyStatus {
    /// A key is remembered for at least this long, by the cluster's clock.
    pub window_ms: u64,
    /// Number of keys currently stored. A client session counts as one key, and so does each of its recorded responses.
    pub keys: u64,
    pub keys_max: u64,
    /// Total size of the stored keys and responses, in bytes.
    pub bytes: u64,
    pub bytes_max: u64,
    /// How many of `keys` belong to anonymous callers.
    #[serde(default)]
    pub anonymous_keys: u64,
    /// How many of `bytes` belong to anonymous callers.
    #[serde(default)]
    pub anonymous_bytes: u64,
    /// Number of open client sessions.
    #[serde(default)]
    pub client_sessions: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnreadyStatus {
    pub reason: String,
    /// Milliseconds since the Unix epoch.
    pub since_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct QuarantineStatus {
    /// What differed: `digest chain` or `content digest`.
    pub what: String,
    /// Log index at which the digests were compared.
    pub index: u64,
    /// This node's digest, in hexadecimal.
    pub ours: String,
    /// The majority's digest, in hexadecimal.
    pub theirs: String,
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HoldStatus {
    /// `entry` (applying it crashed the process), `suspicion` (a digest mismatch is being checked) or `no-majority` (no
    /// majority of nodes agrees on a digest).
    pub reason: Cow<'static, str>,
    /// Index of the entry that crashed the process, or at which the digests differ.
    pub index: u64,
    /// The value for `--skip-entry`, if the reason is `entry`.
    pub skip: Option<String>,
    /// A human-readable description of the cause and the remedy.
    pub detail: String,
}

/// This node's memory usage, and the cluster's memory alarm.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemoryStatus {
    /// Without the page cache.
    pub used_bytes: u64,
    /// 0 if it is unknown.
    pub limit_bytes: u64,
    /// The IDs of the nodes that are low on memory. While there is one, writes that add data are rejected.
    pub alarm: Vec<u64>,
}

/// This node's disk usage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DiskStatus {
    /// Free space on the file system of the data directory, in bytes.
    pub free_bytes: u64,
    /// Total size of the files in the data directory, in bytes.
    pub used_bytes: u64,
    /// The disk quota in bytes, or null if there is none.
    pub quota_bytes: Option<u64>,
    /// True while the node rejects writes and log entries for lack of disk space.
    pub low: bool,
}

/// A module and its data, which are the same on all nodes that have applied the same entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ModuleStatus {
    /// The module serves this path and all paths below it, unless another module has a longer matching path.
    pub path: String,
    pub name: String,
    pub version: String,
    /// The schema version of the module's data.
    pub schema: u32,
    /// The routes that the module declares.
    pub routes: Vec<Route>,
    /// BLAKE3 hash of the module, in hexadecimal.
    pub digest: String,
    /// BLAKE3 hash of the module that `module rollback` activates.
    pub previous_digest: Option<String>,
    /// Number of keys in the module's store.
    pub keys: u64,
    /// Total size of the keys and values in bytes. The quota is `limits.store_bytes_max`, if set.
    pub bytes: u64,
    pub limits: Limits,
    pub idempotency: IdempotencyStatus,
    /// Host names for which all requests go to this module.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// True if the module is reachable only through its host names, and not through its path.
    #[serde(default)]
    pub host_only: bool,
    /// True if the module also accepts requests without a token.
    #[serde(default)]
    pub public: bool,
    /// Set while the module's data is being migrated from another schema version.
    pub migration: Option<MigrationStatus>,
    /// The index maintenance since the last deployment or restore, unless it has ended and found nothing.
    #[serde(default)]
    pub maintenance: Option<MaintenanceStatus>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MaintenanceStatus {
    pub done: bool,
    /// Number of completed steps.
    pub steps: u64,
    /// The error that stopped it, if any.
    pub failed: Option<String>,
    /// What it changes or has changed.
    pub changes: Vec<String>,
    /// What it has found and can't repair, such as duplicates in a unique index.
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MigrationStatus {
    pub from_schema: u32,
    /// Number of completed migration steps.
    pub steps: u64,
    /// The error that stopped the migration, if any.
    pub failed: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    pub id: u64,
    /// The address that other nodes connect to.
    pub peer_address: String,
    /// The member's URL for clients, as of its last connection with this node; null before the first one.
    #[serde(default)]
    pub client_url: Option<String>,
    pub role: MemberRole,
    /// The member's Raftlet version, as of its last connection with this node; null before the first one.
    #[serde(default)]
    pub version: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum MemberRole {
    Voter,
    Learner,
}
