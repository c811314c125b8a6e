//! The traits for compiling and running modules. `guest/` implements them with wasmtime, and `state/` calls them
//! without depending on it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftlet_contract::sql::wire::{Migration, Response};
use raftlet_contract::{ArchivedBatch, Batch, InvalidArchive};

use crate::Rejection;
use crate::database::SqlJob;
use crate::{
    BatchReplies, CommandStore, Finding, LifecycleEvent, Limits, MaintenanceCall, Progress, ReadStore, RecordChange,
    RequestId, Routes, Secrets, StepContext, StepResult, Table,
};

/// Stack size of a running module, in bytes. A thread that calls a module needs this plus at least 1 MiB.
pub const STACK_BYTES: usize = 64 << 20;

/// The header that tells a module its path prefix, as a reverse proxy does, so that it can build links. For a request
/// to one of the module's host names the value is empty, and the module doesn't receive the header.
pub const PREFIX: &str = "x-forwarded-prefix";

/// Compiles a module's bytes into a [`CompiledModule`].
pub trait Compiler: Send + Sync + 'static {
    /// Identifies everything that can affect a module's results at this feature level. It is replicated with the
    /// module, so that a node with a different engine can warn about it.
    fn identity(&self, level: u32) -> &str;

    /// How many modules may run commands or `describe` concurrently. At least 4.
    fn runs_max(&self) -> usize {
        4
    }

    /// Compiles a module, which takes from 0.1 s to several seconds.
    ///
    /// # Errors
    /// The module can't run on this node.
    fn compile(&self, module: &[u8], limits: Limits) -> Result<Arc<dyn CompiledModule>, Rejection>;

    /// Starts compiling in the background. Returns true once `compile` would return immediately. `module` is only
    /// called if compilation hasn't started yet. A result that `compile` doesn't collect expires eventually.
    fn prepare(&self, _digest: &[u8; 32], _limits: Limits, _module: &dyn Fn() -> Option<Bytes>) -> bool {
        true
    }

    /// Encrypts settings for the log.
    fn seal(&self, settings: &Settings) -> Result<Vec<u8>, Rejection> {
        if settings.is_empty() {
            Ok(Vec::new())
        } else {
            Err("module settings can't be encrypted without a cluster key".into())
        }
    }

    /// Decrypts the output of [`Compiler::seal`].
    fn open(&self, sealed: &[u8]) -> Result<Settings, Rejection> {
        if sealed.is_empty() {
            Ok(Settings::new())
        } else {
            Err("module settings can't be decrypted without a cluster key".into())
        }
    }

    /// Reads what a module says about itself, without compiling it.
    fn declared(&self, _module: &[u8]) -> DeclaredMetadata {
        DeclaredMetadata::default()
    }

    /// Validates a module before it is written to the log. Returns the feature level that it requires.
    fn check(&self, module: &[u8], limits: Limits) -> Result<u32, Rejection> {
        self.compile(module, limits).map(|compiled| compiled.level_min())
    }
}

/// The result of [`Compiler::declared`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeclaredMetadata {
    /// The name and the schema, if the module has the custom section `raftlet:module`.
    pub identity: Option<(String, u32)>,
    /// A lower bound on the feature level that it requires.
    pub level_min: u32,
    /// Whether it seems to have the export `restore`.
    pub has_restore: bool,
}

/// A module that is ready to run.
pub trait CompiledModule: Send + Sync + 'static {
    /// BLAKE3 of the module's bytes.
    fn digest(&self) -> &[u8; 32];
    fn description(&self) -> &Description;
    fn limits(&self) -> &Limits;
    /// The feature level that the module requires: see [`crate::Feature`].
    fn level_min(&self) -> u32 {
        1
    }
    /// The same program with these settings.
    fn with_settings(&self, settings: Settings) -> Arc<dyn CompiledModule>;

    /// Runs the commands of a batch at the positions in `run` (ascending; empty means all). Returns one response for
    /// each, in that order.
    ///
    /// Needs [`STACK_BYTES`] plus 1 MiB of stack. Including reruns after failures, it blocks the thread for at most
    /// about ten times the batch's fuel.
    ///
    /// # Errors
    /// A local failure. The node must stop, and nothing may be concluded about the batch.
    fn apply(
        &self,
        context: &Context,
        batch: ValidBatch<'_>,
        run: &[u32],
        store: Box<dyn CommandStore>,
    ) -> Result<ApplyOutput, LocalFault>;

    /// Runs one step of the migration from another schema. The first step gets an empty cursor, and each later step the
    /// cursor that the previous one returned.
    fn migrate(
        &self,
        from_schema: u32,
        cursor: &[u8],
        context: &StepContext,
        store: Box<dyn CommandStore>,
    ) -> StepResult<Option<Vec<u8>>>;

    /// Only for a program with [`Description::has_maintenance`].
    fn maintain(&self, _: MaintenanceCall<'_>, _: &StepContext, _: Box<dyn CommandStore>) -> StepResult<Progress> {
        Err(LocalFault("the module has no maintenance".into()))
    }

    /// The function `check-written` of the same export.
    fn check_written(&self, _keys: &[&[u8]], _: &StepContext, _: Box<dyn CommandStore>) -> StepResult<u32> {
        Err(LocalFault("the module has no maintenance".into()))
    }

    /// Changes records of [`Description::tables`]. Returns the position and the reason of each rejected change.
    fn change_records(
        &self,
        _changes: &[&RecordChange],
        _force: bool,
        _: &StepContext,
        _: Box<dyn CommandStore>,
    ) -> StepResult<Vec<(u32, String)>> {
        Err(LocalFault("the module has no tables".into()))
    }

    /// Only for a program with [`Description::has_restore`].
    fn before_restore(&self, _: &StepContext, _: Box<dyn CommandStore>) -> StepResult<Vec<u8>> {
        Err(LocalFault("the module has no export `restore`".into()))
    }

    /// Only for a program that has the notice's export.
    fn notify(&self, _: LifecycleEvent<'_>, _: &Context, _: &StepContext, _: Box<dyn CommandStore>) -> StepResult<()> {
        Err(LocalFault("the module takes no notices".into()))
    }

    /// Only for a program with [`Description::has_setup`].
    fn check_settings(&self, _names: &[&str], _: &Context, _: Box<dyn CommandStore>) -> StepResult<Vec<Finding>> {
        Err(LocalFault("the module has no export `setup`".into()))
    }

    /// Only for a program with [`Description::has_sql`]. After a failed statement too, the writes must be discarded.
    fn run_sql(&self, _: SqlJob<'_>, _: &StepContext, _: Box<dyn CommandStore>) -> StepResult<Response> {
        Err(LocalFault("the module doesn't use SQL".into()))
    }

    /// Like `apply`, for queries. A query that exceeds the time limit fails with
    /// [`Failure::QueryTimeout`](crate::Failure::QueryTimeout), or with
    /// [`Failure::BatchBudget`](crate::Failure::BatchBudget) if other queries used up the time. The call waits while
    /// too many queries run, and that wait counts toward the limit.
    ///
    /// # Errors
    /// A local failure. The queries have no responses.
    fn query(
        &self,
        context: &Context,
        batch: ValidBatch<'_>,
        run: &[u32],
        store: Box<dyn ReadStore>,
        bounds: QueryBounds,
    ) -> Result<BatchReplies, LocalFault>;
}

/// The result of [`CompiledModule::apply`].
pub struct ApplyOutput {
    pub replies: BatchReplies,
    /// The store, with the writes of the commands that didn't fail.
    pub store: Box<dyn CommandStore>,
}

/// A module's settings, by name. The values may be secrets.
pub type Settings = BTreeMap<String, String>;

/// The cursor for the next migration step, None when the migration is complete, or the module's error.
pub type MigrationStepResult = Result<Option<Vec<u8>>, String>;

/// The result of a module's `describe` export.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Description {
    pub name: String,
    pub version: String,
    /// The schema version of the stored data.
    pub schema: u32,
    pub routes: Routes,
    /// The module handles no write whose method and path aren't in `routes`.
    pub routes_complete: bool,
    /// The paths that have a pre-replication hook.
    pub steps: Vec<String>,
    /// The minimum limits that the module needs, by name.
    pub limits: Vec<(String, u64)>,
    /// Maps the host's error and metric names to those that the module's clients expect.
    pub words: Arc<[(String, String)]>,
    /// Lowercase names of the request headers that the module needs in addition to the default ones.
    pub request_headers: Arc<[String]>,
    /// Whether it has the export `maintenance`.
    pub has_maintenance: bool,
    /// Whether it has the export `restore`.
    pub has_restore: bool,
    /// Whether it has the export `setup`.
    pub has_setup: bool,
    pub tables: Arc<[Table]>,
    /// Whether it imports `sql`.
    pub has_sql: bool,
    pub migrations: Arc<[Migration]>,
}

/// The only clock, identity and randomness that a module sees. The fields are those of `context` in the contract.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Context {
    pub log_index: u64,
    pub term: u64,
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Milliseconds since the Unix epoch.
    pub leading_since_ms: u64,
    pub first_command: u64,
    pub seed: u64,
    /// The store quota. 0 means unlimited.
    pub store_bytes_max: u64,
    /// While the memory alarm is raised: the store's size when it began.
    pub alarm_bytes: Option<u64>,
    /// Not part of the contract's context: the module reads these through `settings.get`. None if the cluster has no
    /// secret yet.
    pub secrets: Option<Secrets>,
    /// The cluster's feature level. Not part of the contract's context.
    pub level: u32,
}

/// Bounds on a run of queries, in addition to the module's limits.
#[derive(Debug, Clone, Copy)]
pub struct QueryBounds {
    /// The id of the batch's first query.
    pub id: RequestId,
    pub timeout: Duration,
    /// Maximum total size of the responses to queries that run one by one. The remaining queries fail with
    /// [`Failure::BatchBudget`](crate::Failure::BatchBudget).
    pub reply_bytes_max: usize,
    /// See [`crate::Run::memory_bytes_max`].
    pub memory_bytes_max: Option<u64>,
}

/// A batch whose archive has been validated.
#[derive(Clone, Copy)]
pub struct ValidBatch<'a> {
    bytes: &'a [u8],
    archived: &'a ArchivedBatch,
    /// If this is a part of a larger batch, the original position of each command.
    positions: Option<&'a [usize]>,
}

impl<'a> ValidBatch<'a> {
    /// # Errors
    /// The bytes are not a valid batch archive.
    pub fn new(bytes: &'a [u8]) -> Result<Self, InvalidArchive> {
        Ok(ValidBatch { bytes, archived: Batch::access(bytes)?, positions: None })
    }

    /// Validates a part of a larger batch. `positions` has the original position of each command.
    ///
    /// # Errors
    /// The bytes are not a valid batch archive.
    pub fn part(bytes: &'a [u8], positions: &'a [usize]) -> Result<Self, InvalidArchive> {
        Ok(ValidBatch { positions: Some(positions), ..ValidBatch::new(bytes)? })
    }

    /// Maps a position in this part to the position in the whole batch.
    pub fn original_position(&self, position: usize) -> usize {
        self.positions.and_then(|positions| positions.get(position).copied()).unwrap_or(position)
    }

    /// The batch, read in place.
    pub fn get(&self) -> &'a ArchivedBatch {
        self.archived
    }

    /// The archive itself.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }
}

/// A validated batch that owns its bytes. Cloning is cheap.
#[derive(Clone)]
pub struct OwnedBatch(Bytes);

impl OwnedBatch {
    /// # Errors
    /// The bytes are not a valid batch archive.
    pub fn new(bytes: Bytes) -> Result<Self, InvalidArchive> {
        Batch::access(&bytes)?;
        Ok(OwnedBatch(bytes))
    }

    pub fn get(&self) -> ValidBatch<'_> {
        // SAFETY: `new` has validated the archive, and the bytes are immutable.
        let archived = unsafe { rkyv::access_unchecked::<ArchivedBatch>(&self.0) };
        ValidBatch { bytes: &self.0, archived, positions: None }
    }
}

/// A failure of this node, not of the module. During apply it is fatal, because turning it into a response would make
/// the replicas diverge.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("local failure while running a module: {0}")]
pub struct LocalFault(pub String);
