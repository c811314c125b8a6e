//! A deployed module and its state. Each module is mounted at a path, has its own store and idempotency table, and
//! never sees another module's requests. `task.rs` has everything that changes it.

pub(crate) mod activation;
pub(crate) mod data;
pub(crate) mod deploy;
pub(crate) mod exposure;
pub(crate) mod lifecycle;
pub(crate) mod maintenance;
pub(crate) mod mounts;
mod prefix;
pub(crate) mod restore;
pub(crate) mod schedule;
pub(crate) mod shared_bytes;
pub(crate) mod split;
pub(crate) mod sql;
mod sql_import;
mod step;
pub(crate) mod task;
pub(crate) mod tracking;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use raftlet_program::CompiledModule;
use serde::{Deserialize, Serialize};

use self::activation::ROOT;
use crate::idempotency::IdempotencyTable;
use crate::map::Map;
use crate::{Activation, Active, EntryContext, Exposure, ModuleDigest};

/// A module at its path, with its data. Cloning is cheap.
#[derive(Clone)]
pub struct Mount {
    pub module: Arc<Installed>,
    pub map: Map,
    /// Idempotency keys and their replies.
    pub idempotency: IdempotencyTable,
    /// The number of its next command.
    pub first_command: u64,
    pub digest: ModuleDigest,
    /// None if all data is in the module's schema.
    pub migration: Option<Migration>,
    pub reach: Arc<Exposure>,
    /// The index of the entry from which the module's key is derived: the first deployment at this path, or the last
    /// restore (`Feature::RestoreRekeys`). 0 without `Feature::ModuleKeys`.
    pub key_epoch: u64,
    /// The start of a memory alarm, and the module's sizes then.
    pub alarm: Option<(u64, crate::cluster::memory_alarm::AlarmSizes)>,
    /// The index at which this node created the mount: that of its first deployment, or the last index of the snapshot
    /// that it came from. Not replicated.
    pub since: u64,
    /// When this node created the mount, by its own clock. Not replicated.
    pub created: SystemTime,
    /// An earlier version had hooks or requested headers, as far as this node knows (`idempotency/retries.rs`).
    /// Not replicated.
    pub has_prepared: bool,
    /// The index of the last restore that this node has applied, or 0. Not replicated.
    pub restored: u64,
    /// The module's total execution time since this node created the mount. Not replicated.
    pub execution_time: Duration,
    /// Set while the module has tasks left. Otherwise it has applied all entries that the cluster has. Not replicated.
    pub lag: Option<Lag>,
}

/// How far a module is behind the cluster's state.
#[derive(Debug, Clone, Copy)]
pub struct Lag {
    /// The module's state includes all entries up to this one.
    pub applied: EntryContext,
    /// When this node routed the module's oldest unfinished task.
    pub since: Instant,
    /// The number of unfinished tasks.
    pub tasks: usize,
    /// Whether one of them runs the scheduled requests that are due.
    pub has_tick: bool,
}

/// A schema migration in progress. The module must read both schemas until it is complete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    pub from_schema: u32,
    /// The cursor that the module returned for the next step.
    pub cursor: Vec<u8>,
    /// The number of completed steps.
    pub steps: u64,
    /// The error that stopped the migration. Deploying a module with the same schema resumes it, and so does
    /// an operator's change to the data.
    pub failed: Option<String>,
}

/// The payload of [`raftlet_entry::Kind::MigrateModule`].
#[derive(Serialize, Deserialize)]
pub struct Step {
    pub path: String,
    /// [`Mount::next_step`], so that a duplicate can be ignored.
    pub steps: u64,
}

/// A compiled, active module.
pub struct Installed {
    pub active: Active,
    pub compiled: Arc<dyn CompiledModule>,
    /// The previous module at this path, for a rollback.
    pub previous: Option<Active>,
}

impl Step {
    /// Returns None if the bytes are not a valid migration step.
    pub fn read(bytes: &[u8]) -> Option<Step> {
        postcard::from_bytes(bytes).ok()
    }

    pub fn to_bytes(&self) -> Bytes {
        postcard::to_allocvec(self).expect("numbers and text can be encoded").into()
    }
}

impl Migration {
    pub(crate) fn from(schema: u32) -> Self {
        Migration { from_schema: schema, cursor: Vec::new(), steps: 0, failed: None }
    }
}

impl Installed {
    pub(crate) fn new(activation: Activation, module: Bytes, compiled: Arc<dyn CompiledModule>) -> Self {
        Installed { active: Active { activation, module }, compiled, previous: None }
    }
}

impl Mount {
    /// Creates a mount without data. `first_command` must be greater than any command number that was used at this path
    /// before.
    pub(crate) fn new(module: Installed, first_command: u64, since: u64) -> Self {
        let (map, idempotency, reach) = Default::default();
        let (module, execution_time) = (Arc::new(module), Duration::ZERO);
        Mount {
            module,
            map,
            idempotency,
            first_command,
            digest: ModuleDigest::default(),
            migration: None,
            reach,
            key_epoch: 0,
            alarm: None,
            since,
            created: SystemTime::now(),
            has_prepared: false,
            restored: 0,
            execution_time,
            lag: None,
        }
    }

    /// The tracing span that labels the module's log output with its path.
    pub(crate) fn span(&self) -> tracing::Span {
        if self.path() == ROOT {
            return tracing::Span::none();
        }
        tracing::error_span!(target: "module", "module", at = self.path())
    }

    pub fn path(&self) -> &str {
        &self.module.active.activation.path
    }

    /// The size of the store, for messages.
    fn keys_text(&self) -> String {
        format!("{} {}", self.map.len(), if self.map.len() == 1 { "key" } else { "keys" })
    }

    /// Strips the mount's prefix from a path. Returns None if the path is outside the mount.
    pub(crate) fn below<'p>(&self, path: &'p str) -> Option<&'p str> {
        if self.path() == ROOT {
            return Some(path);
        }
        match path.strip_prefix(self.path())? {
            "" => Some(ROOT),
            rest => rest.starts_with('/').then_some(rest),
        }
    }
}
