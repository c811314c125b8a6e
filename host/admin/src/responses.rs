//! The JSON responses. A field has a default if an earlier release lacks it.

use std::collections::{BTreeMap, BTreeSet};

use raftlet_program::Outcome;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::{ModuleStatus, Status};

pub type OpenApiDocument = BTreeMap<String, Value>;

/// The result of a deployment, rollback, restore, removal or database import.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct ModuleChanged {
    /// The log index of the change, or null if the module was already active.
    pub index: Option<u64>,
    /// A description of the change, likewise.
    pub change: Option<String>,
    /// How many keys the first step of a migration has written.
    pub keys_migrated: Option<u64>,
    /// Null after a removal.
    pub module: Option<ModuleStatus>,
    #[serde(default)]
    pub maintenance_started: bool,
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The names of the tokens that give access to a new or removed module.
    #[serde(default)]
    pub tokens: Vec<String>,
    #[serde(default)]
    pub revoked_tokens: Vec<String>,
    /// Whether the path keeps, or has kept, the limits of a removed module.
    #[serde(default)]
    pub limits_retained: bool,
}

/// A report if the request has `dry_run=true`.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Deployed {
    Changed(Box<ModuleChanged>),
    DryRun(Box<DryRunReport>),
}

/// The result of a dry run.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DryRunReport {
    pub name: String,
    pub version: String,
    pub schema: u32,
    /// How long the first migration step would block commands.
    pub pause_ms: u64,
    /// The number of keys that the first step changes.
    pub keys_migrated: u64,
    /// A sample of those keys.
    pub keys: Vec<String>,
    /// The SQL migrations that would be applied.
    pub migrations: Vec<String>,
    /// Whether more steps would follow, interleaved with commands.
    pub more_steps: bool,
    /// Why a later step of the migration or of index maintenance would fail, if one would.
    pub would_get_stuck: Option<String>,
    /// Whether those steps didn't end within the time limit, so that more may be found later.
    pub is_incomplete: bool,
    /// What index maintenance would do.
    pub index_changes: Vec<String>,
    /// What it would find and not repair, such as duplicates in a unique index.
    pub warnings: Vec<String>,
    /// Why `module rollback` would fail after this deployment, if it would.
    pub no_way_back: Option<String>,
    /// The number of commands that were replayed on both modules.
    pub commands: u64,
    /// The number of those commands whose responses differ.
    pub different: u64,
    pub examples: Vec<Example>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Example {
    /// The request id: log index and position in the batch.
    pub id: String,
    pub request: String,
    /// The response of the current version.
    pub now: String,
    /// That of the new version.
    pub then: String,
}

/// One line of the response to a restore or database import, with `Accept: application/x-ndjson`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum RestoreLine {
    Progress(RestoreProgress),
    Done { result: Box<ModuleChanged> },
    Failed { error: String, outcome: Option<Outcome> },
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct RestoreProgress {
    /// `receiving`, `waiting`, `verifying`, `replicating` or `loading`.
    pub phase: String,
    /// How much of the file this phase has handled, if that is known.
    pub bytes: Option<u64>,
}

/// A member of the cluster.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Node {
    pub id: u64,
    /// Its peer address.
    pub address: String,
    /// `leader`, `voter`, `learner`, `catching up`, `losing its vote` or `leaving`.
    pub state: String,
    /// The voter that it is going to replace.
    pub replaces: Option<u64>,
    /// How many entries it lags by, if the leader has responded.
    pub behind: Option<u64>,
    /// Whether it is reachable, if that is known.
    pub answers: Option<bool>,
}

impl Node {
    pub fn is_voter(&self) -> bool {
        matches!(&*self.state, "leader" | "voter")
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Invitation {
    /// A single-use join token.
    pub invitation: String,
}

/// The result of a [`NodeChange`](crate::NodeChange).
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum NodesChanged {
    Invited(Invitation),
    Nodes(Vec<Node>),
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Upgraded {
    /// The log index of the upgrade, or null if the cluster was up to date.
    pub index: Option<u64>,
    pub level: u32,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Token {
    pub name: String,
    /// `read`, `write` or `admin`.
    pub role: String,
    #[serde(default)]
    pub groups: BTreeSet<String>,
    pub path: String,
    /// The token is from an older release, and its path matches as a string prefix.
    #[serde(default)]
    pub prefix: bool,
    /// Milliseconds since the Unix epoch.
    pub created_ms: u64,
    pub used_ms: Option<u64>,
    /// It accepts its certificate name from each of several CAs.
    #[serde(default)]
    pub trusts_several_cas: bool,
    /// It accepts every certificate of its CA.
    #[serde(default)]
    pub any_certificate_name: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct TokenChanged {
    /// The secret of a new token, unless it is for a certificate.
    pub token: Option<String>,
    /// The token administers the whole cluster despite its path, because the feature level is below 3.
    #[serde(default)]
    pub all: bool,
    pub note: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Schedule {
    /// True after a restore, until scheduled requests are resumed.
    pub paused: bool,
    pub modules: Vec<ModuleSchedule>,
}

/// Each list has at most 100 requests.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct ModuleSchedule {
    pub path: String,
    pub pending: Vec<Scheduled>,
    pub failed: Vec<Scheduled>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Scheduled {
    pub id: String,
    pub name: String,
    /// When it is or was due, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct ScheduleChanged {
    /// A description of the change.
    pub change: Option<String>,
}

/// The data of the status page.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Overview {
    pub status: Status,
    pub nodes: Vec<Node>,
    /// The other nodes that are low on disk space. Only the leader knows them.
    pub low_on_disk: Option<Vec<u64>>,
    /// Only on the admin port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// The node's latest warnings and errors. Only on the admin port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<Vec<String>>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotInfo {
    pub index: u64,
    pub term: u64,
    pub name: String,
    pub bytes: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct StorePage {
    pub entries: Vec<StoreEntry>,
    /// The cursor of the next page, if there is one.
    pub next: Option<String>,
}

/// Shortened for display.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct StoreEntry {
    pub key: String,
    pub value: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct DataPage {
    /// Lines of an export or, with `display=true`, objects with `table`, `key` and `value` as text.
    #[schemars(with = "Vec<BTreeMap<String, Value>>")]
    pub entries: Vec<Box<RawValue>>,
    /// The cursor of the next page, if there is one.
    pub next: Option<String>,
    /// On the first page of the whole store: the number of records in each table.
    pub tables: Option<BTreeMap<String, u64>>,
}

/// An entry of a [`DataPage`] with `display=true`.
#[derive(Debug, Serialize, Deserialize)]
pub struct DisplayedEntry {
    pub table: Option<String>,
    pub key: String,
    pub value: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct DataChanged {
    pub changes: u64,
}

/// The result of the last statement.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct SqlRows {
    pub columns: Vec<String>,
    /// How many rows it has changed.
    pub changes: u64,
    pub rows: Vec<Vec<SqlValue>>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum SqlValue {
    Null,
    Number(serde_json::Number),
    /// Also `Inf` and `-Inf`.
    Text(String),
    Blob {
        hex: String,
    },
}
