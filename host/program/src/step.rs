//! Calls that change a module's data outside of a batch: migration, maintenance, notices, and an operator's changes to
//! records.

use serde::{Deserialize, Serialize};

use crate::Rejection;
use crate::{CommandStore, LocalFault, Secrets};

/// The inputs of such a call, besides its arguments.
#[derive(Debug, Clone, Copy, Default)]
pub struct StepContext {
    /// For the export `clock`. None below feature level 4.
    pub time_ms: Option<u64>,
    pub secrets: Option<Secrets>,
    /// Only this node makes the call, so it waits for an instance as a query does. Only for SQL.
    pub is_local: bool,
    /// Below `Feature::HostBounds`, only fuel limits the writes of a replicated call.
    pub is_unbounded: bool,
}

/// The outer error is a local failure, after which the node must stop. The inner one is the module's: it is the same on
/// all nodes, and the call's writes must be discarded.
pub type StepResult<T> = Result<(Result<T, Rejection>, Box<dyn CommandStore>), LocalFault>;

/// Why maintenance starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Deployment,
    Restore,
    Recheck,
}

/// A call of the export `maintenance`. The contract describes the arguments.
#[derive(Debug, Clone, Copy)]
pub enum MaintenanceCall<'a> {
    Start { cause: Cause, is_migrating: bool, rehearsal: &'a [u8], is_incomplete: bool },
    Step { cursor: &'a [u8] },
}

/// The result of a [`MaintenanceCall`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub cursor: Vec<u8>,
    pub is_done: bool,
    pub changes: Vec<String>,
    pub warnings: Vec<String>,
}

/// A table whose records the module can change for an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    pub name: String,
    /// The Rust type of the primary key.
    pub key_type: String,
}

/// Saves a record or, if `json` is empty, deletes it. An empty `key` is taken from the record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordChange {
    pub table: String,
    pub key: Vec<u8>,
    pub json: String,
}

/// What a module is told about its life cycle.
#[derive(Debug, Clone, Copy)]
pub enum LifecycleEvent<'a> {
    /// The function `create` of the export `setup`.
    Created,
    /// The function `after-restore` of the export `restore`.
    Restored { live: &'a [u8] },
}

/// A result of the function `check-settings`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub message: String,
    pub is_error: bool,
}
