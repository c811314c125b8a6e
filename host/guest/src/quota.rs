//! How much a command may add to its store. These rules decide replicated results.

use raftlet_contract::{ArchivedRequest, SCHEDULED};
use raftlet_program::{CommandStore, Context, Feature, Limits, ValidBatch, cleanup_reserve, is_cleanup, is_etcd_call};

use crate::fault::HostError;

#[derive(Default)]
pub(super) struct Quota {
    /// 0 means unlimited.
    pub bytes_max: u64,
    /// See [`Context::alarm_bytes`].
    pub alarm_bytes: Option<u64>,
    /// The positions of the commands that may use the reserve during the memory alarm.
    cleanup: Vec<u32>,
    /// The limit on [`CommandStore::growth`] within one command.
    pub growth_max: Option<i64>,
    /// The store's size and growth when the current command began.
    bytes_before: u64,
    pub growth_before: i64,
    /// Whether the current command's SQL statements have deleted rows, and written nothing else.
    pub only_deletes: bool,
}

/// See [`Quota::growth_max`].
pub(super) fn growth_max(context: &Context, limits: &Limits) -> Option<i64> {
    Feature::HostBounds.is_enabled_at(context.level).then(|| limits.host_bytes_max() as i64)
}

impl Quota {
    pub fn of_commands(context: &Context, limits: &Limits, batch: ValidBatch<'_>, run: &[u32]) -> Quota {
        let cleans_up = |request: &ArchivedRequest| {
            is_cleanup(request.method.into(), &request.path)
                || is_etcd_call(&request.path)
                || request.headers.iter().any(|header| header.name == SCHEDULED)
        };
        let run = if context.alarm_bytes.is_some() { run } else { &[] };
        Quota {
            bytes_max: context.store_bytes_max,
            alarm_bytes: context.alarm_bytes,
            cleanup: run.iter().copied().filter(|at| cleans_up(&batch.get().commands[*at as usize])).collect(),
            growth_max: growth_max(context, limits),
            ..Quota::default()
        }
    }

    pub fn begin(&mut self, store: &dyn CommandStore) {
        (self.bytes_before, self.growth_before, self.only_deletes) = (store.bytes(), store.growth(), false);
    }

    /// The quota that the module sees.
    pub fn visible(&self) -> Option<u64> {
        Some(self.bytes_max).filter(|max| *max > 0).into_iter().chain(self.alarm_bytes).min()
    }

    /// Checks the store's size after the command at this position. A store that is over its quota may still shrink.
    pub fn check(&self, bytes: u64, position: u32) -> Result<(), HostError> {
        // A full-text index records a deletion as a new entry, and frees the space later.
        let reserve = if self.only_deletes { self.bytes_max / 4 + (256 << 10) } else { 0 };
        let is_cleanup = || self.only_deletes || self.cleanup.binary_search(&position).is_ok();
        if bytes <= self.bytes_before {
            Ok(())
        } else if self.bytes_max > 0 && bytes > self.bytes_max.saturating_add(reserve) {
            Err(HostError::Full)
        } else if self.alarm_bytes.is_some_and(|max| bytes > max + if is_cleanup() { cleanup_reserve(max) } else { 0 })
        {
            Err(HostError::MemoryFull)
        } else {
            Ok(())
        }
    }
}
