//! Maintenance: after its code or its data has been replaced, a module updates what it derives from its data, such as
//! indexes (`Feature::Maintenance`). Like a migration, it runs in steps that the leader proposes, and it begins when
//! any migration has ended.
//!
//! The progress is stored in the reserved range of the module's store, so snapshots and digests include it.

use raftlet_program::Rejection;
use raftlet_program::schedule::MAINTENANCE;
use raftlet_program::{Cause, Feature, LocalFault, MaintenanceCall, Progress, ReadStore};
use serde::{Deserialize, Serialize};

use super::Mount;
use super::task::Effects;
use super::tracking::written_keys;
use crate::EntryContext;
use crate::map::Map;

/// The cursor is part of a log entry, and of the store.
const CURSOR_BYTES_MAX: usize = 256 << 10;
/// Limits on the changes and on the warnings, which every status response has.
const MESSAGES_MAX: usize = 50;
const MESSAGE_BYTES_MAX: usize = 1 << 10;
/// Limits on the calls that check tracked keys. The module's commands wait for all of them.
const CHECKS_MAX: u64 = 256;
const KEYS_PER_CHECK: usize = 4_096;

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

/// The result of the proposer's rehearsal of a deployment or restore, which is a part of the log entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rehearsal {
    /// It has failed, or run out of time.
    pub is_incomplete: bool,
    /// For a deployment: [`Mount::tracked_since`] in the state that it has started from.
    pub tracked_since: Option<u64>,
    /// The last cursor of the module's maintenance.
    pub cursor: Vec<u8>,
}

impl Rehearsal {
    /// Empty bytes stand for an entry without a rehearsal.
    pub(super) fn read(bytes: &[u8]) -> Rehearsal {
        postcard::from_bytes(bytes).unwrap_or_default()
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("numbers and bytes can be encoded")
    }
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

    /// Maintenance waits for a migration. It also pauses while the next version is rehearsed, which must be able to rely on
    /// the index entries that it has seen.
    fn due_maintenance(&self) -> Option<Maintenance> {
        self.maintenance().filter(|maintenance| {
            maintenance.is_running() && self.migration.is_none() && self.tracked_since().is_none()
        })
    }

    /// The number that identifies the next step of a migration or of maintenance, if one is due.
    pub fn next_step(&self) -> Option<u64> {
        match &self.migration {
            Some(migration) => migration.failed.is_none().then_some(migration.steps),
            None => self.due_maintenance().map(|maintenance| maintenance.index),
        }
    }

    /// Whether a step of the migration or of maintenance has failed.
    pub fn is_stuck(&self) -> bool {
        self.migration.as_ref().is_some_and(|migration| migration.failed.is_some())
            || self.maintenance().is_some_and(|maintenance| maintenance.failed.is_some())
    }

    /// Whether deploying the module with this digest starts maintenance.
    pub fn restarts_maintenance(&self, digest: &[u8; 32]) -> bool {
        self.module.compiled.digest() != digest
            || self.maintenance().is_some_and(|maintenance| maintenance.needs_attention())
    }

    /// Starts maintenance, and drops the progress of any earlier one.
    pub(super) fn start_maintenance(
        &mut self,
        now: &EntryContext,
        (cause, rehearsal): (Cause, &Rehearsal),
        effects: &mut Effects,
    ) -> Result<(), LocalFault> {
        if !now.has(Feature::Maintenance) {
            return Ok(());
        }
        let tracked = self.map.clone();
        if cause != Cause::Recheck {
            self.stop_tracking(now, effects);
        }
        if !self.module.compiled.description().has_maintenance {
            self.store_maintenance(now, None, effects);
            return Ok(());
        }
        let is_migrating = self.migration.is_some();
        let start = |rehearsal, is_incomplete| MaintenanceCall::Start { cause, is_migrating, rehearsal, is_incomplete };
        self.maintain(now, start(&rehearsal.cursor, rehearsal.is_incomplete), &Maintenance::default(), effects)?;
        if rehearsal.tracked_since.is_some() && !self.check_written(now, &tracked, effects)? {
            tracing::warn!(
                "the writes during the rehearsal at {} can't be checked at once, so its indexes aren't ready until they are verified",
                self.path()
            );
            self.maintain(now, start(&[], true), &Maintenance::default(), effects)?;
        }
        Ok(())
    }

    /// Shows the module the keys that were written after the rehearsal. Returns whether it has checked all of them.
    fn check_written(&mut self, now: &EntryContext, tracked: &Map, effects: &mut Effects) -> Result<bool, LocalFault> {
        let (mut rest, mut keys) = (written_keys(tracked), Vec::new());
        let (context, compiled) = (self.step_context(now, u64::MAX), self.module.compiled.clone());
        for _ in 0..CHECKS_MAX {
            keys.extend(rest.by_ref().take(KEYS_PER_CHECK - keys.len()));
            if keys.is_empty() {
                return Ok(true);
            }
            let bytes_max = self.bytes_max(now, RESERVE_BYTES / CHECKS_MAX, RESERVE_BYTES);
            let Ok((count, writes)) =
                self.step(now, bytes_max, |store| compiled.check_written(&keys, &context, store))?
            else {
                break;
            };
            effects.wrote(now, self.path(), writes);
            keys.drain(..keys.len().min(count as usize));
        }
        Ok(false)
    }

    /// Runs the next step, if there is one and no migration is in progress.
    pub(crate) fn continue_maintenance(&mut self, now: &EntryContext, effects: &mut Effects) -> Result<(), LocalFault> {
        match self.due_maintenance() {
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
        let (context, compiled) =
            (self.step_context(now, u64::MAX - before.steps - u64::from(!is_start)), self.module.compiled.clone());
        let result = self.step(now, bytes_max, |store| {
            let (result, store) = compiled.maintain(call, &context, store)?;
            Ok((result.and_then(bounded), store))
        })?;
        let mut after = Maintenance { index: now.log_id.index, ..before.clone() };
        match result {
            Ok((progress, writes)) => {
                effects.wrote(now, self.path(), writes);
                effects.maintenance_cursor = Some(progress.cursor.clone());
                (after.progress, after.steps) = (progress, before.steps + u64::from(!is_start));
            }
            Err(reason) => after.failed = Some(truncate_message(reason.into())),
        }
        if !after.is_running() {
            after.progress.cursor.clear();
            if !effects.is_rehearsal {
                log_end(&after, self.path());
            }
        }
        let Progress { is_done, changes, warnings, .. } = &after.progress;
        let is_stored = !is_done || !changes.is_empty() || !warnings.is_empty();
        self.store_maintenance(now, is_stored.then_some(&after), effects);
        Ok(())
    }

    fn store_maintenance(&mut self, now: &EntryContext, maintenance: Option<&Maintenance>, effects: &mut Effects) {
        if maintenance.is_some() || self.map.get(&MAINTENANCE).is_some() {
            self.alter(now, effects, |store| match maintenance {
                Some(maintenance) => {
                    _ = store.set(&MAINTENANCE, &postcard::to_allocvec(maintenance).expect("text can be encoded"))
                }
                None => _ = store.delete(&MAINTENANCE),
            });
        }
    }
}

/// How far maintenance may exceed the store's quota.
pub(super) const RESERVE_BYTES: u64 = 64 << 10;

pub(super) fn check_cursor(cursor: &[u8]) -> Result<(), Rejection> {
    if cursor.len() > CURSOR_BYTES_MAX {
        return Err(format!("its cursor has {} bytes, but the limit is {CURSOR_BYTES_MAX}", cursor.len()).into());
    }
    Ok(())
}

fn bounded(progress: Progress) -> Result<Progress, Rejection> {
    let Progress { cursor, is_done, changes, warnings } = progress;
    check_cursor(&cursor)?;
    let first = |messages: Vec<String>| messages.into_iter().take(MESSAGES_MAX).map(truncate_message).collect();
    Ok(Progress { cursor, is_done, changes: first(changes), warnings: first(warnings) })
}

pub(super) fn truncate_message<T: Into<String> + From<String>>(message: T) -> T {
    let message = message.into();
    message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].replace(char::is_control, " ").into()
}

fn log_end(Maintenance { index, steps, failed, progress }: &Maintenance, path: &str) {
    if let Some(reason) = failed {
        tracing::error!(
            index,
            "index maintenance at {path} has stopped after {steps} steps: {reason}; fix the cause and deploy the module again"
        );
    } else if !progress.changes.is_empty() {
        tracing::info!(index, "the indexes at {path} are up to date, after {steps} steps");
    }
    for warning in &progress.warnings {
        tracing::warn!(target: "module", "{warning}");
    }
}
