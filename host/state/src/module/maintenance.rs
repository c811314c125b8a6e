//! Maintenance: after its code or its data has been replaced, a module updates what it derives from its data, such as
//! indexes (`Feature::Maintenance`). Like a migration, it runs in steps that the leader proposes, and it begins when
//! any migration has ended.
//!
//! The progress is stored in the reserved range of the module's store, so snapshots and digests include it.

use raftlet_program::schedule::MAINTENANCE;
use raftlet_program::{Cause, Feature, LocalFault, MaintenanceCall, Progress, ReadStore};
use serde::{Deserialize, Serialize};

use super::Mount;
use super::task::Effects;
use crate::EntryContext;

/// The cursor is part of a log entry, and of the store.
const CURSOR_BYTES_MAX: usize = 256 << 10;
/// Limits on the changes and on the warnings, which every status response has.
const MESSAGES_MAX: usize = 50;
const MESSAGE_BYTES_MAX: usize = 1 << 10;

/// Maintenance that is in progress, has failed, or has ended with something to report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// The entry of the last call. The next step names it, so that a duplicate can be ignored.
    pub index: u64,
    /// The number of completed steps.
    pub steps: u64,
    /// The error that stopped it.
    pub failed: Option<String>,
    pub progress: Progress,
}

impl Maintenance {
    pub fn is_running(&self) -> bool {
        !self.progress.is_done && self.failed.is_none()
    }

    /// Whether an operator has something to fix, after which it has to run again.
    pub fn needs_attention(&self) -> bool {
        self.failed.is_some() || self.progress.is_done && !self.progress.warnings.is_empty()
    }
}

impl Mount {
    pub fn maintenance(&self) -> Option<Maintenance> {
        postcard::from_bytes(ReadStore::get(&self.map, &MAINTENANCE)?).ok()
    }

    /// The number that identifies the next step of a migration or of maintenance, if one is due.
    pub fn next_step(&self) -> Option<u64> {
        match &self.migration {
            Some(migration) => migration.failed.is_none().then_some(migration.steps),
            None => self.maintenance().filter(Maintenance::is_running).map(|maintenance| maintenance.index),
        }
    }

    /// Whether a step of the migration or of maintenance has failed.
    pub fn is_stuck(&self) -> bool {
        self.migration.as_ref().is_some_and(|migration| migration.failed.is_some())
            || self.maintenance().is_some_and(|maintenance| maintenance.failed.is_some())
    }

    /// Whether deploying the module with this digest starts maintenance.
    pub fn restarts_maintenance(&self, digest: &[u8; 32]) -> bool {
        self.module.program.digest() != digest || self.maintenance().is_some_and(|own| own.needs_attention())
    }

    /// Starts maintenance, and drops the progress of any earlier one. `rehearsal` is empty, or a byte that says whether the
    /// rehearsal has failed, followed by its last cursor.
    pub(super) fn start_maintenance(
        &mut self,
        now: &EntryContext,
        (cause, rehearsal): (Cause, &[u8]),
        effects: &mut Effects,
    ) -> Result<(), LocalFault> {
        if !now.has(Feature::Maintenance) {
            return Ok(());
        }
        if !self.module.program.description().has_maintenance {
            self.store_maintenance(now, None, effects);
            return Ok(());
        }
        let (will_fail, rehearsal) =
            rehearsal.split_first().map_or((false, rehearsal), |(first, cursor)| (*first != 0, cursor));
        let call = MaintenanceCall::Start { cause, is_migrating: self.migration.is_some(), rehearsal, will_fail };
        self.maintain(now, call, &Maintenance::default(), effects)
    }

    /// Runs the next step, if there is one and no migration is in progress.
    pub(crate) fn continue_maintenance(&mut self, now: &EntryContext, effects: &mut Effects) -> Result<(), LocalFault> {
        match self.maintenance().filter(|maintenance| maintenance.is_running() && self.migration.is_none()) {
            Some(before) => {
                self.maintain(now, MaintenanceCall::Step { cursor: &before.progress.cursor }, &before, effects)
            }
            None => Ok(()),
        }
    }

    fn maintain(
        &mut self,
        now: &EntryContext,
        call: MaintenanceCall<'_>,
        before: &Maintenance,
        effects: &mut Effects,
    ) -> Result<(), LocalFault> {
        let is_start = matches!(call, MaintenanceCall::Start { .. });
        // Even a full store has to be able to note which indexes aren't ready.
        let bytes_max = self.bytes_max(now, if is_start { RESERVE_BYTES } else { 0 }, RESERVE_BYTES);
        let (context, program) =
            (self.step_context(now, u64::MAX - before.steps - u64::from(!is_start)), self.module.program.clone());
        let result = self.step(bytes_max, |store| {
            let (result, store) = program.maintain(call, &context, store)?;
            Ok((result.and_then(bounded), store))
        })?;
        let mut after = Maintenance { index: now.log_id.index, ..before.clone() };
        match result {
            Ok((progress, writes)) => {
                effects.wrote(now, self.path(), writes);
                effects.maintenance_cursor = Some(progress.cursor.clone());
                (after.progress, after.steps) = (progress, before.steps + u64::from(!is_start));
            }
            Err(why) => after.failed = Some(shortened(why)),
        }
        if !after.is_running() {
            after.progress.cursor.clear();
            if !effects.is_rehearsal {
                log_end(&after, self.path());
            }
        }
        let Progress { is_done, changes, warnings, .. } = &after.progress;
        let is_kept = !is_done || !changes.is_empty() || !warnings.is_empty();
        self.store_maintenance(now, is_kept.then_some(&after), effects);
        Ok(())
    }

    fn store_maintenance(&mut self, now: &EntryContext, maintenance: Option<&Maintenance>, effects: &mut Effects) {
        if maintenance.is_some() || self.map.get(&MAINTENANCE).is_some() {
            self.alter(now, effects, |store| match maintenance {
                Some(own) => _ = store.set(&MAINTENANCE, &postcard::to_allocvec(own).expect("text can be encoded")),
                None => _ = store.delete(&MAINTENANCE),
            });
        }
    }
}

/// How far maintenance may exceed the store's quota.
const RESERVE_BYTES: u64 = 64 << 10;

fn bounded(progress: Progress) -> Result<Progress, String> {
    let Progress { cursor, is_done, changes, warnings } = progress;
    if cursor.len() > CURSOR_BYTES_MAX {
        return Err(format!("its cursor has {} bytes, but the limit is {CURSOR_BYTES_MAX}", cursor.len()));
    }
    let first = |messages: Vec<String>| messages.into_iter().take(MESSAGES_MAX).map(shortened).collect();
    Ok(Progress { cursor, is_done, changes: first(changes), warnings: first(warnings) })
}

pub(super) fn shortened(mut message: String) -> String {
    message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
    message.replace(char::is_control, " ")
}

fn log_end(Maintenance { index, steps, failed, progress }: &Maintenance, path: &str) {
    if let Some(why) = failed {
        tracing::error!(
            index,
            "index maintenance at {path} has stopped after {steps} steps: {why}; fix the cause and deploy the module again"
        );
    } else if !progress.changes.is_empty() {
        tracing::info!(index, "the indexes at {path} are up to date, after {steps} steps");
    }
    for warning in &progress.warnings {
        tracing::warn!(target: "module", "{warning}");
    }
}
