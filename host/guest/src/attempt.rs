//! One call into a module on a fresh instance: sets it up, calls it, and reports how it ended. What that means for the
//! other commands in the batch is decided in `apply.rs`.

use std::sync::Arc;

use wasmtime::{AsContextMut as _, Store, WasmBacktrace};

use super::component::{EntryPoint, Job};
use super::fault::{Termination, classify};
use super::host::{self, Backing, HostState, Meter};
use super::optional_exports::Exports;
use super::reply;
use super::secrets::SecretSource;
use super::sql;
use super::sql_session::Session;
use crate::quota::Quota;
use raftlet_program::{
    CommandStore, Failure, Feature, Limits, LocalFault, ModuleReplies, Settings, StepContext, StepResult,
};

/// How a run ended.
pub(super) enum AttemptOutcome {
    /// One response per position, for as many as the batch's fuel allowed.
    Done(ModuleReplies),
    /// The command at this offset in the run failed.
    CommandFailed(usize, Failure),
    /// The failure can't be attributed to one command.
    Unattributed(Failure),
    /// The deadline passed while the query at this offset was running.
    Deadline(usize),
}

/// The result of one call.
pub(super) struct Attempt {
    pub outcome: AttemptOutcome,
    pub backing: Backing,
    /// Fuel that the call took from the batch's budget.
    pub fuel_spent: u64,
    /// The batch's remaining fuel.
    pub budget: u64,
    /// All fuel that the call consumed, including work outside commands.
    pub used: u64,
    /// The module's last logged error and its backtrace. Only for the log, because it may differ between nodes.
    pub trace: String,
}

impl EntryPoint {
    /// Runs the positions in `run`, which is not empty. `ticks`: epochs until the deadline, in queries.
    pub(super) fn attempt(
        &self,
        job: &Job<'_>,
        run: &[u32],
        backing: Backing,
        budget: u64,
        ticks: Option<u64>,
    ) -> Result<Attempt, LocalFault> {
        let first_command = matches!(backing, Backing::Command(_)).then_some(job.context.first_command);
        let mut state = HostState::new(backing, job.limits, job.settings.clone(), run.to_vec(), budget);
        state.secrets = SecretSource::new(job.context.secrets, first_command);
        state.sql = Session::new(self.sqlite.clone(), job.context.time_ms);
        state.quota = Quota::of_commands(job.context, &job.limits, job.batch, run);
        state.allows_not_ready = Feature::Maintenance.is_enabled_at(job.context.level);
        state.exposes_sizes = state.allows_not_ready;
        let mut store = Store::new(self.engine(), state);
        let prepared = host::configure_store(&mut store);
        if let Some(ticks) = ticks {
            store.set_epoch_deadline(ticks);
        }
        // An empty list means all positions, which saves a copy.
        let listed = if run.len() == job.count { &[] } else { run };
        let result = prepared.and_then(|()| self.call(&mut store, job, listed));
        let result = result.and_then(|replies| sql::finish(&mut store.as_context_mut()).map(|()| replies));
        let result = result.map_err(|error| self.translate_error(error));
        let result = result.and_then(|replies| store.data().check_quota().map(|()| replies).map_err(Into::into));
        let left = store.get_fuel().map_err(|error| LocalFault(format!("{error:#}")))?;
        let mut trace = String::new();
        let outcome = match result {
            // An earlier command may have opened the database. Like any other, the last one then only counts alone.
            Ok(_) if run.len() > 1 && store.data().sql.was_used() && store.data().meter.has_overdrawn(left) => {
                AttemptOutcome::CommandFailed(run.len() - 1, Failure::OutOfFuel)
            }
            Ok(archive) => self.outcome(archive, &store.data().meter, job),
            Err(error) => {
                trace = trace_of(&error, store.data().last_error.as_deref());
                attribute_failure(classify(&error)?, &store.data().meter)
            }
        };
        let HostState { backing, mut meter, .. } = store.into_data();
        let before = meter.budget;
        meter.settle(left);
        Ok(Attempt {
            outcome,
            backing,
            fuel_spent: before - meter.budget,
            budget: meter.budget,
            used: meter.used,
            trace,
        })
    }

    /// Makes one call outside of a batch. `has_backtrace` adds function names to the text of a failure, which then must not
    /// be stored.
    pub(super) fn step<T>(
        &self,
        (limits, settings): (Limits, Arc<Settings>),
        context: &StepContext,
        store: Box<dyn CommandStore>,
        has_backtrace: bool,
        call: impl FnOnce(Exports<'_>) -> wasmtime::Result<Result<T, String>>,
    ) -> StepResult<T> {
        self.run_step((limits, settings), context, store, has_backtrace, |store| {
            let mut exports = self.instantiate(store)?;
            context.time_ms.map_or(Ok(()), |time_ms| exports.set_time(time_ms))?;
            let result = call(exports)?;
            if result.is_ok() {
                sql::finish(&mut store.as_context_mut())?;
            }
            Ok(result)
        })
    }

    /// Like [`EntryPoint::step`], without an instance of the module.
    pub(super) fn run_step<T>(
        &self,
        (limits, settings): (Limits, Arc<Settings>),
        context: &StepContext,
        store: Box<dyn CommandStore>,
        has_backtrace: bool,
        call: impl FnOnce(&mut Store<HostState>) -> wasmtime::Result<Result<T, String>>,
    ) -> StepResult<T> {
        // A step blocks commands as a batch does, so it gets a batch's fuel.
        let fuel = limits.fuel_per_batch;
        let meter = Meter::begun(fuel);
        let limits = Limits { keys_per_command_max: u64::MAX, ..limits };
        let mut quota = Quota::default();
        quota.begin(&*store);
        // One step may copy all data, as the rebuild of a table does.
        quota.growth_max = (!context.is_unbounded).then(|| (limits.host_bytes_max() + store.bytes()) as i64);
        let mut state = HostState::new(Backing::Command(store), limits, settings, Vec::new(), fuel);
        (state.meter, state.quota) = (meter, quota);
        state.exposes_sizes = context.time_ms.is_some();
        state.secrets = SecretSource::new(context.secrets, None);
        state.sql = Session::new(self.sqlite.clone(), context.time_ms.unwrap_or(0));
        let mut store = Store::new(self.engine(), state);
        let prepared = host::configure_store(&mut store).and_then(|()| store.set_fuel(fuel));
        let called = prepared.and_then(|()| call(&mut store));
        let result = match called.map_err(|error| self.translate_error(error)) {
            Ok(result) => result,
            Err(error) => match classify(&error)? {
                Termination::Failure(failure) | Termination::Unattributed(failure) => {
                    Err(match store.data().last_error.as_deref() {
                        last_error if has_backtrace => format!("{failure}{}", trace_of(&error, last_error)),
                        Some(last_error) => last_error.into(),
                        None if failure == Failure::OutOfFuel => "a step has used up its fuel (fuel_per_batch)".into(),
                        None => failure.to_string(),
                    })
                }
                Termination::Deadline => Err(Failure::OutOfFuel.to_string()),
            },
        };
        match store.into_data().backing {
            Backing::Command(store) => Ok((result.map_err(|text| truncated(&text)).map_err(Into::into), store)),
            _ => Err(LocalFault("the store was not returned after a step".into())),
        }
    }

    fn outcome(&self, archive: Vec<u8>, meter: &Meter, job: &Job<'_>) -> AttemptOutcome {
        let is_bounded = !self.begin_required || Feature::HostBounds.is_enabled_at(job.context.level);
        let skipped_begin = meter.begun == 0 && !self.begin_required;
        if meter.begun != meter.run.len() && !meter.is_exhausted && !skipped_begin {
            return AttemptOutcome::Unattributed(Failure::InvalidReply("begin was not called for each command".into()));
        }
        match reply::check(archive, if skipped_begin { meter.run.len() } else { meter.begun }, &job.limits) {
            Err(failure) => AttemptOutcome::Unattributed(failure),
            Ok(replies) => match reply::first_invalid(&replies, is_bounded) {
                Some((at, failure)) => AttemptOutcome::CommandFailed(at, failure),
                None => AttemptOutcome::Done(replies),
            },
        }
    }
}

fn trace_of(error: &wasmtime::Error, last_error: Option<&str>) -> String {
    let mut trace = last_error.map_or_else(String::new, |message| format!("; {message}"));
    let frames = error.downcast_ref::<WasmBacktrace>().map_or(&[][..], WasmBacktrace::frames);
    let names = frames.iter().filter_map(|frame| frame.func_name());
    let names: Vec<String> = names.map(|name| format!("{:#}", rustc_demangle::demangle(name))).collect();
    if !names.is_empty() {
        trace += &format!("; in {}", names.join(", called by "));
    }
    truncated(&trace)
}

/// No digest or decision depends on more than the first kilobyte of such a text.
fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(2 * host::MESSAGE_BYTES_MAX)].into()
}

fn attribute_failure(end: Termination, meter: &Meter) -> AttemptOutcome {
    let current = meter.begun.checked_sub(1).filter(|_| !meter.is_exhausted);
    match (end, current) {
        (Termination::Unattributed(failure), _) => AttemptOutcome::Unattributed(failure),
        (Termination::Deadline, at) => AttemptOutcome::Deadline(at.unwrap_or(0)),
        // Earlier commands ran on the same instance, and may have used most of the memory.
        (Termination::Failure(Failure::OutOfMemory), Some(at)) if at > 0 => {
            AttemptOutcome::Unattributed(Failure::OutOfMemory)
        }
        (Termination::Failure(failure), Some(at)) => AttemptOutcome::CommandFailed(at, failure),
        (Termination::Failure(failure), None) => AttemptOutcome::Unattributed(failure),
    }
}
