//! The interface between the admin port and the node: the trait [`Admin`] and its arguments. `admin.rs` calls it.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::{broadcast, watch};

use crate::auth::client_certificate::CertificateMatch;
use raftlet_admin::RestoreProgress;
use raftlet_admin::{
    DataChanged, DataPage, DataRequest, Deployed, ModuleSpec, ModuleStatus, Node, NodeChange, NodesChanged, Overview,
    Schedule, ScheduleChanged, ScheduleRequest, StorePage, Token, TokenChanged, Upgraded,
};
use raftlet_program::Rejection;
use raftlet_program::{Caller, ChangeError, ModuleResponse, RequestError, Scope};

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
    /// Fails if the disk has no room for this many more bytes.
    pub check_space: Box<dyn Fn(u64) -> std::io::Result<()> + Send + Sync>,
    pub bytes_max: u64,
    /// What to do about a larger backup.
    pub remedy: &'static str,
    /// If a module is at the path when the restore begins, the entry that created or last restored it.
    pub replaces: Option<u64>,
}

/// The node, as the admin port sees it.
///
/// Methods that change something return when the change is
/// complete. Their errors say whether it may have taken effect.
#[async_trait]
pub trait Admin: Send + Sync + 'static {
    /// Takes a snapshot that includes every write acknowledged before the call. With `module`, it contains only the
    /// module at that path.
    async fn snapshot(&self, module: Option<&str>) -> Result<Backup, Rejection>;
    /// Changes the module at `path`. `tenant` is the caller's scope, if the caller is a tenant's operator. The names
    /// of the tokens that it revokes are added to `revoked`, also if it fails afterwards.
    async fn change(
        &self,
        path: &str,
        change: ModuleChange,
        tenant: Option<&Scope>,
        revoked: &mut Vec<String>,
    ) -> Result<Deployed, ChangeError>;
    /// Prepares to receive a backup for the module at `path`.
    async fn backup_file(&self, path: &str, tenant: Option<&Scope>) -> Result<BackupFile, Rejection>;
    /// Sends a POST for `to` to the module at `path`, with the header that marks it as an operator's.
    async fn call_module(
        &self,
        path: &str,
        to: &str,
        body: Bytes,
        tenant: Option<&Scope>,
    ) -> Result<ModuleResponse, RequestError>;
    /// Lists the modules, or only those in `scope`.
    fn modules(&self, scope: Option<&Scope>) -> Vec<ModuleStatus>;
    /// Whether the cluster's feature level enforces the paths of admin tokens. All nodes agree on this.
    fn enforces_tenant_scopes(&self) -> bool;
    /// Lists the cluster's members.
    async fn nodes(&self) -> Vec<Node>;
    async fn change_nodes(&self, change: NodeChange) -> Result<NodesChanged, ChangeError>;
    /// Raises the cluster's feature level.
    async fn upgrade(&self) -> Result<Upgraded, ChangeError>;
    /// Lists the tokens.
    fn tokens(&self) -> Vec<Token>;
    async fn change_tokens(&self, request: TokenRequest) -> Result<TokenChanged, ChangeError>;
    /// The data of the status page for operators: `status`, `nodes`, `schedule`, and the recent problems in `log`.
    async fn overview(&self) -> Overview;
    /// The same metrics as on the client port.
    fn metrics(&self) -> String;
    /// A page of the entries in a module's store that start with `prefix` and follow the key `after`. Returns `None` if
    /// there is no such module.
    fn entries(&self, path: &str, prefix: &[u8], after: Option<&[u8]>) -> Option<StorePage>;
    /// Reads or changes the data of the module at `path`.
    async fn data(&self, path: &str, request: DataRequest) -> Result<DataResponse, DataError>;
    /// Lists the scheduled requests.
    fn schedule(&self) -> Schedule;
    async fn change_schedule(&self, request: ScheduleRequest) -> Result<ScheduleChanged, ChangeError>;
    /// Recent and future log lines of the modules on this node.
    fn module_lines(&self) -> ModuleLines;
    /// Whether a tenant's operator may read this line of [`Admin::module_lines`].
    fn is_tenant_log_line(&self, line: &[u8], tenant: &Scope) -> bool;
    /// Rate-limits a backup download: returns when another `bytes` may be sent.
    async fn pace(&self, bytes: u64);
}

/// The pieces of a response. They take a while to produce.
pub type Chunks = Box<dyn Iterator<Item = Bytes> + Send>;

pub enum DataResponse {
    Page(DataPage),
    Changed(DataChanged),
    /// [`raftlet_admin::SqlRows`], which can be six times as large as JSON.
    Rows(Chunks),
    /// NDJSON.
    Lines(Chunks),
    /// A SQLite file.
    Database(Chunks),
}

#[derive(Debug)]
pub enum DataError {
    NoModule,
    /// There is no such table or key.
    NotFound(Rejection),
    Change(ChangeError),
    Unavailable(Rejection),
}

/// A change to the tokens.
#[derive(Debug)]
pub enum TokenRequest {
    /// With a `certificate`, the caller authenticates with that, and no secret is generated.
    Create { caller: Caller, certificate: Option<CertificateMatch> },
    /// Revokes the token with this name.
    Revoke(String),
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
