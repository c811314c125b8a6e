//! The calls with which a module checks its settings, and learns that it was created or restored (`Feature::Lifecycle`).

use raftlet_budget::Job;
use raftlet_contract::limits::counter_floor;
use raftlet_program::Rejection;
use raftlet_program::{CompiledModule, Context, Finding, LifecycleEvent, LocalFault, STACK_BYTES};

use super::Mount;
use super::maintenance::{RESERVE_BYTES, truncate_message};
use super::task::Effects;
use crate::EntryContext;
use crate::map::Map;
use crate::overlay::Overlay;

/// How far a restore moves a command number that the clock doesn't bound: twelve days at a million commands per second.
pub const COMMANDS_SKIPPED: u64 = 1 << 40;
/// Further findings about settings aren't shown.
const FINDINGS_MAX: usize = 20;

/// A module's next command number after a restore at this time, if it was `in_backup` in the backup.
///
/// The numbers that were issued since the backup may be unknown, and the same backup may have been restored before. The
/// clock bounds all of them, because no module sustains a command per microsecond.
pub fn command_number_after_restore(in_backup: u64, time_ms: u64) -> u64 {
    let floor = counter_floor(time_ms);
    if in_backup < floor { floor } else { in_backup + COMMANDS_SKIPPED }
}

/// Has a program check its settings, of which those with these names have changed. Returns its warnings. Blocks.
///
/// # Errors
/// The program rejects them.
pub fn check_settings(compiled: &dyn CompiledModule, names: &[&str], level: u32) -> Result<Vec<String>, Rejection> {
    if names.is_empty() || !compiled.description().has_setup {
        return Ok(Vec::new());
    }
    let context = Context {
        log_index: 0,
        term: 0,
        time_ms: 0,
        leading_since_ms: 0,
        first_command: 0,
        seed: 0,
        store_bytes_max: 0,
        alarm_bytes: None,
        secrets: None,
        level,
    };
    let check = || {
        // Without a span, its log lines would pass for those of the module at `/`.
        let _span = tracing::error_span!(target: "module", "check_settings").entered();
        let checked = compiled.check_settings(names, &context, Box::new(Overlay::new(Map::new())));
        checked.map_err(|fault| fault.to_string())?.0
    };
    let findings = raftlet_platform::thread::run("check", STACK_BYTES + (1 << 20), Job::inherit(check));
    let findings = findings.map_err(|error| error.to_string())?.expect("wasmtime doesn't panic");
    let findings = findings.map_err(|reason| format!("the module can't check its settings: {reason}"))?;
    let messages = |wanted: bool| -> Vec<String> {
        let selected = findings.iter().filter(|Finding { is_error, .. }| *is_error == wanted);
        selected.take(FINDINGS_MAX).map(|finding| truncate_message(finding.message.clone())).collect()
    };
    match &messages(true)[..] {
        [] => Ok(messages(false)),
        errors => Err(format!("invalid settings: {}. Nothing has changed", errors.join("; ")).into()),
    }
}

impl Mount {
    /// What the module wants to remember of the data that a restore replaces. The inner error is the module's.
    pub(super) fn before_restore(&self, now: &EntryContext) -> Result<Result<Vec<u8>, Rejection>, LocalFault> {
        if !self.module.compiled.description().has_restore {
            return Ok(Ok(Vec::new()));
        }
        let store = Box::new(Overlay::new(self.map.clone()));
        Ok(self.module.compiled.before_restore(&self.step_context(now, u64::MAX), store)?.0.map_err(truncate_message))
    }

    /// After a loss of quorum, the data is like that of a backup: clients may have seen later writes.
    pub(super) fn recover(&mut self, now: &EntryContext, effects: &mut Effects) -> Result<(), LocalFault> {
        self.first_command = command_number_after_restore(self.first_command, now.time_ms);
        if let Err(reason) = self.notify(now, LifecycleEvent::Restored { live: &[] }, effects)? {
            tracing::error!("the module failed when it was told about the recovery, so it may reuse numbers: {reason}");
        }
        Ok(())
    }

    /// Passes a notice to the module, if it has the export. The inner error is the module's, after which nothing has changed.
    pub(crate) fn notify(
        &mut self,
        now: &EntryContext,
        event: LifecycleEvent<'_>,
        effects: &mut Effects,
    ) -> Result<Result<(), Rejection>, LocalFault> {
        let compiled = self.module.compiled.clone();
        let has_export = match event {
            LifecycleEvent::Created => compiled.description().has_setup,
            LifecycleEvent::Restored { .. } => compiled.description().has_restore,
        };
        if !has_export {
            return Ok(Ok(()));
        }
        // A number that no step of a migration or of maintenance reaches.
        let (context, step) = (now.guest_context(self), self.step_context(now, 1 << 63));
        let bytes_max = self.bytes_max(now, RESERVE_BYTES, 0);
        let result = self.step(now, bytes_max, |store| compiled.notify(event, &context, &step, store))?;
        Ok(result.map(|((), writes)| effects.wrote(now, self.path(), writes)).map_err(truncate_message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Random histories of writes, backups and disasters, after each of which any earlier backup is restored.
    #[test]
    fn command_numbers_only_grow_whichever_backups_are_restored() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let (mut time_ms, mut next, mut backups) = (1_800_000_000_000, 1, vec![1]);
            for _ in 0..100 {
                let elapsed_ms = rng.u64(1..100_000_000);
                time_ms += elapsed_ms;
                next += rng.u64(..elapsed_ms * 1_000);
                if rng.bool() {
                    backups.push(next);
                    continue;
                }
                let restored = command_number_after_restore(backups[rng.usize(..backups.len())], time_ms);
                assert!(next < restored && restored < 1 << 53, "seed {seed}: {restored} after {next}");
                next = restored;
            }
        }
    }

    #[test]
    fn a_wrong_clock_neither_lowers_a_number_nor_makes_it_inexact() {
        assert_eq!(command_number_after_restore(5_000, 1), 5_000 + COMMANDS_SKIPPED);
        assert!(command_number_after_restore(1, u64::MAX) + COMMANDS_SKIPPED < 1 << 53);
    }
}
