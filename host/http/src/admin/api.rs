//! The interface between the admin port and the node: the trait [`Admin`] and its arguments. `admin.rs` calls it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::{broadcast, watch};

use crate::auth::client_certificate::CertificateMatch;
use raftlet_program::{Caller, ChangeError, ModuleResponse, RequestError, RestoreProgress, Scope};

/// A change to a module.
#[derive(Debug, Clone)]
pub enum ModuleChange {
    /// Replaces the module's SQLite database. The migrations up to the number `baseline` count as applied to the file.
    ImportDatabase {
        file: Bytes,
        replaces: Option<u64>,
        baseline: Option<u64>,
        progress: watch::Sender<RestoreProgress>,
    },
    Deploy(ModuleSpec),
    /// Reports what deploying the module would do, and changes nothing.
    DryRun(ModuleSpec),
    Rollback,
    Remove {
        /// Also revoke the tokens that are scoped to this module.
        revoke_tokens: bool,
    },
    /// Replaces the module's data with that of a backup.
    Restore {
        backup: Bytes,
        /// See [`BackupFile::replaces`].
        replaces: Option<u64>,
        /// See [`ModuleSpec::revoke_tokens`].
        revoke_tokens: bool,
        progress: watch::Sender<RestoreProgress>,
    },
}

/// An empty, unnamed file for a backup that is being received.
pub struct BackupFile {
    pub file: raftlet_disk::ScratchFile,
    pub bytes_max: u64,
    /// What to do about a larger backup.
    pub remedy: &'static str,
    /// If a module is at the path when the restore begins, the entry that created or last restored it.
    pub replaces: Option<u64>,
}

/// A module to deploy. Whatever isn't specified keeps its current value.
#[derive(Debug, Clone, Default)]
pub struct ModuleSpec {
    pub module: Bytes,
    pub limits: Vec<(String, u64)>,
    pub settings: BTreeMap<String, String>,
    /// Replaces all of the module's host names. Empty names are ignored.
    pub hosts: Option<Vec<String>>,
    /// Serve the module only at its host names.
    pub host_only: Option<bool>,
    pub public: Option<bool>,
    /// If no module is at the path yet, first revoke the tokens that are scoped to that path.
    pub revoke_tokens: bool,
}

/// The node, as the admin port sees it.
///
/// Results of type `Vec<u8>` are JSON response bodies. Methods that change something return when the change is
/// complete. Their errors say whether it may have taken effect. Other errors are messages for operators.
#[async_trait]
pub trait Admin: Send + Sync + 'static {
    /// Takes a snapshot that includes every write acknowledged before the call. With `module`, it contains only the
    /// module at that path.
    async fn snapshot(&self, module: Option<&str>) -> Result<Backup, String>;
    /// Changes the module at `path`. `tenant` is the caller's scope, if the caller is a tenant's operator. The names
    /// of the tokens that it revokes are added to `revoked`, also if it fails afterwards.
    async fn change(
        &self,
        path: &str,
        change: ModuleChange,
        tenant: Option<&Scope>,
        revoked: &mut Vec<String>,
    ) -> Result<Vec<u8>, ChangeError>;
    /// Prepares to receive a backup for the module at `path`.
    async fn backup_file(&self, path: &str, tenant: Option<&Scope>) -> Result<BackupFile, String>;
    /// Sends a POST for `to` to the module at `path`, with the header that marks it as an operator's.
    async fn call_module(
        &self,
        path: &str,
        to: &str,
        body: Bytes,
        tenant: Option<&Scope>,
    ) -> Result<ModuleResponse, RequestError>;
    /// Lists the modules, or only those in `scope`.
    fn modules(&self, scope: Option<&Scope>) -> Vec<u8>;
    /// Whether the cluster's feature level enforces the paths of admin tokens. All nodes agree on this.
    fn enforces_tenant_scopes(&self) -> bool;
    /// Lists the cluster's members.
    async fn nodes(&self) -> Vec<u8>;
    async fn change_nodes(&self, change: NodeChange) -> Result<Vec<u8>, ChangeError>;
    /// Raises the cluster's feature level.
    async fn upgrade(&self) -> Result<Vec<u8>, ChangeError>;
    /// Lists the tokens.
    fn tokens(&self) -> Vec<u8>;
    async fn change_tokens(&self, request: TokenRequest) -> Result<Vec<u8>, ChangeError>;
    /// The data of the status page for operators: `status`, `nodes`, `schedule`, and the recent problems in `log`.
    async fn overview(&self) -> Vec<u8>;
    /// The same metrics as on the client port.
    fn metrics(&self) -> String;
    /// A page of the entries in a module's store that start with `prefix` and follow the key `after`. Returns `None` if
    /// there is no such module.
    fn entries(&self, path: &str, prefix: &[u8], after: Option<&[u8]>) -> Option<Vec<u8>>;
    /// Reads or changes the data of the module at `path`. A long change asks `is_authorized` before each part.
    async fn data(
        &self,
        path: &str,
        request: DataRequest,
        is_authorized: &(dyn Fn() -> bool + Sync),
    ) -> Result<DataResponse, DataError>;
    /// Lists the scheduled requests.
    fn schedule(&self) -> Vec<u8>;
    async fn change_schedule(&self, request: ScheduleRequest) -> Result<Vec<u8>, ChangeError>;
    /// Recent and future log lines of the modules on this node.
    fn module_lines(&self) -> ModuleLines;
    /// Whether a tenant's operator may read this line of [`Admin::module_lines`].
    fn is_tenant_log_line(&self, line: &[u8], tenant: &Scope) -> bool;
    /// Rate-limits a backup download: returns when another `bytes` may be sent.
    async fn pace(&self, bytes: u64);
}

/// A request to `/_/data`. A `key` is a record's if there is a `table`, and otherwise a raw key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataRequest {
    List {
        table: Option<String>,
        prefix: String,
        key: Option<String>,
        after: Option<Vec<u8>>,
        limit: usize,
        for_display: bool,
        /// Reads this node's state without asking the leader.
        is_stale: bool,
    },
    Export {
        table: Option<String>,
    },
    Import {
        lines: Bytes,
        first_line: u64,
        table: Option<String>,
        force: bool,
        is_dry_run: bool,
    },
    Delete {
        table: Option<String>,
        key: String,
    },
    /// Runs statements on the module's database.
    Sql {
        statements: String,
        may_write: bool,
    },
    ExportDatabase,
}

pub enum DataResponse {
    Json(Vec<u8>),
    /// NDJSON, in pieces that take a while to produce.
    Lines(Box<dyn Iterator<Item = Bytes> + Send>),
    /// A SQLite file, likewise.
    Database(Box<dyn Iterator<Item = Bytes> + Send>),
}

#[derive(Debug)]
pub enum DataError {
    NoModule,
    /// There is no such table or key.
    NotFound(String),
    Change(ChangeError),
    Unavailable(String),
}

/// A change to the cluster's membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeChange {
    Invite {
        expires_in: Duration,
        is_learner: bool,
        /// The voter that the new node replaces.
        replaces: Option<u64>,
    },
    /// Revokes an invitation.
    Uninvite(String),
    Remove(u64),
    Promote(u64),
    Demote(u64),
    /// Makes this voter the leader, or else the most up-to-date other one.
    TransferLeadership(Option<u64>),
    /// Rotates the cluster key.
    Rekey,
}

/// A change to the tokens.
#[derive(Debug)]
pub enum TokenRequest {
    /// With a `certificate`, the caller authenticates with that, and no secret is generated.
    Create { caller: Caller, certificate: Option<CertificateMatch> },
    /// Revokes the token with this name.
    Revoke(String),
}

/// A change to the scheduled requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScheduleRequest {
    /// Resumes scheduled requests, which are paused after a restore.
    Resume,
    /// Retries a failed request, given its module's path and its ID.
    Run(String, String),
    Drop(String, String),
}

/// Log lines, each with its line terminator.
pub struct ModuleLines {
    pub recent: Vec<Bytes>,
    pub live: broadcast::Receiver<Bytes>,
}

/// A complete snapshot file, ready to be streamed.
#[derive(Clone)]
pub struct Backup {
    /// Identifies the contents. Sent as the `ETag`.
    pub name: String,
    /// The log index of the last entry in it.
    pub index: u64,
    pub term: u64,
    pub bytes: u64,
    /// Reads this many bytes at an offset. It blocks.
    pub read: Arc<dyn Fn(usize, u64) -> std::io::Result<Bytes> + Send + Sync>,
}
