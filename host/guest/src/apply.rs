//! Runs a whole batch, and isolates the commands that fail. Every decision about commands depends only on fuel, limits
//! and the module, so all replicas make the same one.
//!
//! When a command fails, the batch's writes are discarded and the batch runs again on a fresh instance without that
//! command. After [`RERUNS_MAX`] failures, or when a failure can't be attributed to one command, the remaining
//! commands run one by one. From feature level 4 they also do when a command runs out of fuel. `raftlet-state` then takes the store's writes and the responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::fault::HostError;
use crate::quota::growth_max;
use crate::runtime::QuerySlot;
use raftlet_contract::sql::wire::{Call, Response};
use raftlet_contract::{Batch, Method, Request};
use raftlet_program::database::SqlJob;
use raftlet_program::{
    ApplyOutput, BatchReplies, CommandReply, CommandStore, CompiledModule, Context, Description, Failure, Feature,
    Finding, KeyRange, LifecycleEvent, Limits, LocalFault, MaintenanceCall, Progress, QueryBounds, ReadStore,
    RecordChange, RequestId, Settings, StepContext, StepResult, ValidBatch,
};
use wasmtime::AsContextMut as _;

use super::attempt::{Attempt, AttemptOutcome};
use super::component::{self, EntryPoint, Job};
use super::fault::{Termination, classify};
use super::host::Backing;
use super::module::Module;
use super::optional_exports::Exports;
use super::runtime::TICK;
use super::sql;

/// How many times a batch is rerun without a failed command before the rest runs one by one.
pub const RERUNS_MAX: usize = 8;

/// An interrupted query counts as timed out if it ran alone for 1/`SOLO_TIME_DIVISOR` of the time limit. Otherwise the other
/// queries used up the time.
const SOLO_TIME_DIVISOR: u32 = 4;

/// Maximum number of failures that are logged per batch.
const LOGGED_FAILURES_MAX: usize = 10;

impl CompiledModule for Module {
    fn digest(&self) -> &[u8; 32] {
        Module::digest(self)
    }

    fn description(&self) -> &Description {
        Module::description(self)
    }

    fn limits(&self) -> &Limits {
        Module::limits(self)
    }

    fn level_min(&self) -> u32 {
        Module::level_min(self)
    }

    fn with_settings(&self, settings: Settings) -> Arc<dyn CompiledModule> {
        Arc::new(Module::with_settings(self, settings))
    }

    fn apply(
        &self,
        context: &Context,
        batch: ValidBatch<'_>,
        run: &[u32],
        store: Box<dyn CommandStore>,
    ) -> Result<ApplyOutput, LocalFault> {
        let job = self.job(context, batch);
        let run = positions(run, job.count)?;
        let id = RequestId::of_commands(context.log_index);
        let mut batch_run = BatchRun::new(self.apply_entry_point(), job, id, Backing::Command(store), None);
        let _slot = self.local_slot(false);
        if Feature::HostBounds.is_enabled_at(context.level) {
            batch_run.reply_bytes_left = self.limits().host_bytes_max() as usize;
        }
        let replies = batch_run.finish(run)?;
        let Backing::Command(store) = batch_run.backing else {
            return Err(LocalFault("the store was not returned after a batch".into()));
        };
        Ok(ApplyOutput { replies, store })
    }

    fn migrate(
        &self,
        from_schema: u32,
        cursor: &[u8],
        context: &StepContext,
        store: Box<dyn CommandStore>,
    ) -> StepResult<Option<Vec<u8>>> {
        let migrate = |exports: Exports<'_>| component::migrate(exports, from_schema, cursor);
        self.step(context, store, true, migrate)
    }

    fn maintain(
        &self,
        call: MaintenanceCall<'_>,
        context: &StepContext,
        store: Box<dyn CommandStore>,
    ) -> StepResult<Progress> {
        self.step(context, store, false, |exports| exports.maintain(call).map(Ok))
    }

    fn check_written(&self, keys: &[&[u8]], context: &StepContext, store: Box<dyn CommandStore>) -> StepResult<u32> {
        let check = |exports: Exports<'_>| exports.check_written(keys).map(Ok);
        self.step(context, store, false, check)
    }

    fn before_restore(&self, context: &StepContext, store: Box<dyn CommandStore>) -> StepResult<Vec<u8>> {
        let call = |exports: Exports<'_>| exports.before_restore().map(Ok);
        self.step(context, store, false, call)
    }

    fn notify(
        &self,
        notice: LifecycleEvent<'_>,
        context: &Context,
        step: &StepContext,
        store: Box<dyn CommandStore>,
    ) -> StepResult<()> {
        let call = |exports: Exports<'_>| exports.notify(notice, context).map(Ok);
        self.step(step, store, false, call)
    }

    fn check_settings(
        &self,
        names: &[&str],
        context: &Context,
        store: Box<dyn CommandStore>,
    ) -> StepResult<Vec<Finding>> {
        let call = |exports: Exports<'_>| exports.check_settings(names, context).map(Ok);
        self.step(&StepContext::default(), store, false, call)
    }

    fn change_records(
        &self,
        changes: &[&RecordChange],
        force: bool,
        context: &StepContext,
        store: Box<dyn CommandStore>,
    ) -> StepResult<Vec<(u32, String)>> {
        let change = |exports: Exports<'_>| exports.change_records(changes, force).map(Ok);
        self.step(context, store, false, change)
    }

    fn run_sql(&self, job: SqlJob<'_>, context: &StepContext, store: Box<dyn CommandStore>) -> StepResult<Response> {
        let _slot = self.local_slot(context.is_local);
        let (mut limits, settings) = self.configuration();
        let execute = |statements: &str, may_write| Call::Execute {
            statements: statements.into(),
            parameters: Vec::new(),
            may_write,
        };
        let mut bounds = (0, None);
        let call = match job {
            SqlJob::Migrate { baseline } => {
                Call::Migrate { migrations: self.description().migrations.to_vec(), baseline }
            }
            SqlJob::Write { statements, quota, alarm_bytes } => {
                bounds = (quota, alarm_bytes);
                execute(statements, true)
            }
            SqlJob::Read { statements, more_fuel } => {
                limits.fuel_per_batch = limits.fuel_per_batch.saturating_add(more_fuel).min(u64::MAX / 8);
                execute(statements, false)
            }
        };
        self.apply_entry_point().run_step((limits, settings), context, store, false, |store| {
            let quota = &mut store.data_mut().quota;
            (quota.bytes_max, quota.alarm_bytes) = bounds;
            match sql::transaction(&mut store.as_context_mut(), &call) {
                Err(error) if matches!(classify(&error), Ok(Termination::Failure(Failure::OutOfFuel))) => Ok(Err(format!(
                    "the statements need more than {} units of fuel; do less in one transaction, or deploy the module with a \
                     higher --limit fuel_per_batch",
                    limits.fuel_per_batch
                ))),
                Ok(Ok(_)) if let Err(error) = store.data().check_quota() => Ok(Err(match error {
                    HostError::Full => format!("the store would exceed its quota of {} bytes; raise store_bytes_max", bounds.0),
                    other => other.to_string(),
                })),
                result => result.map(Ok),
            }
        })
    }

    fn query(
        &self,
        context: &Context,
        batch: ValidBatch<'_>,
        run: &[u32],
        store: Box<dyn ReadStore>,
        bounds: QueryBounds,
    ) -> Result<BatchReplies, LocalFault> {
        let time = TimeLimit { start: Instant::now(), timeout: bounds.timeout };
        let _slot = self.runtime().query_slot();
        let mut job = self.job(context, batch);
        // Queries get more fuel, because they block no command and have a time limit.
        job.limits.fuel_per_command = job.limits.fuel_per_batch;
        job.limits.fuel_per_batch = job.limits.fuel_per_batch.saturating_mul(job.count as u64).min(u64::MAX / 8);
        job.limits.memory_bytes_max = job.limits.memory_bytes_max.min(bounds.memory_bytes_max.unwrap_or(u64::MAX));
        let run = positions(run, job.count)?;
        let mut batch_run = BatchRun::new(self.query_entry_point(), job, bounds.id, Backing::Query(store), Some(time));
        batch_run.reply_bytes_left = bounds.reply_bytes_max;
        batch_run.has_less_memory = bounds.memory_bytes_max.is_some();
        batch_run.finish(run)
    }
}

/// An empty store.
struct EmptyStore;

impl ReadStore for EmptyStore {
    fn get(&self, _: &[u8]) -> Option<&[u8]> {
        None
    }

    fn scan<'a>(&'a self, _: KeyRange<'a>) -> Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a> {
        Box::new(std::iter::empty())
    }
}

impl Module {
    /// Sends a GET for the module's first GET route, or for `/`, against an empty store. Returns the fuel and the time
    /// that it took.
    ///
    /// # Errors
    /// A local failure.
    pub fn first_request(&self) -> Result<(u64, Duration), LocalFault> {
        let path = self.description().routes.iter().find(|route| route.method == "GET").map(|route| route.path.clone());
        let path = path.unwrap_or_else(|| "/".into()).replace(['{', '}'], "");
        let (query, headers, body) = Default::default();
        let request = Request { method: Method::Get, path, query, headers, body };
        let bytes = Batch { commands: vec![request] }.to_bytes();
        let batch = ValidBatch::new(&bytes).map_err(|e| LocalFault(e.to_string()))?;
        let context = Context {
            log_index: 1,
            term: 1,
            time_ms: 0,
            leading_since_ms: 0,
            first_command: 1,
            seed: 0,
            store_bytes_max: 0,
            alarm_bytes: None,
            secrets: None,
            level: 1,
        };
        let started = Instant::now();
        let job = self.job(&context, batch);
        let attempt =
            self.apply_entry_point().attempt(&job, &[0], Backing::Query(Box::new(EmptyStore)), u64::MAX / 4, None)?;
        Ok((attempt.used, started.elapsed()))
    }

    /// A call that only this node makes takes its instance from the queries' pool. That also runs the timer that cancels a job.
    fn local_slot(&self, is_local: bool) -> Option<QuerySlot> {
        (is_local || raftlet_budget::Job::is_running()).then(|| self.runtime().query_slot())
    }

    fn step<T>(
        &self,
        context: &StepContext,
        store: Box<dyn CommandStore>,
        has_backtrace: bool,
        call: impl FnOnce(Exports<'_>) -> wasmtime::Result<Result<T, String>>,
    ) -> StepResult<T> {
        let _slot = self.local_slot(false);
        self.apply_entry_point().step(self.configuration(), context, store, has_backtrace, call)
    }

    fn configuration(&self) -> (Limits, Arc<Settings>) {
        (*self.limits(), self.settings().clone())
    }

    fn job<'a>(&'a self, context: &'a Context, batch: ValidBatch<'a>) -> Job<'a> {
        Job { context, batch, count: batch.get().commands.len(), limits: *self.limits(), settings: self.settings() }
    }
}

fn positions(run: &[u32], count: usize) -> Result<Vec<u32>, LocalFault> {
    if run.is_empty() {
        return Ok((0..count as u32).collect());
    }
    let ascending = run.windows(2).all(|pair| pair[0] < pair[1]);
    let inside = run.last().is_some_and(|last| (*last as usize) < count);
    if !ascending || !inside {
        return Err(LocalFault(format!("the positions {run:?} are invalid for a batch of {count} requests")));
    }
    Ok(run.to_vec())
}

/// The time limit of a batch of queries.
#[derive(Clone, Copy)]
struct TimeLimit {
    start: Instant,
    timeout: Duration,
}

impl TimeLimit {
    /// The number of epoch ticks left for a run of this many queries. A joint run gets half of the time, which leaves
    /// the other half for running them one by one.
    fn ticks(self, queries: usize) -> u64 {
        let share = if queries > 1 { self.timeout / 2 } else { self.timeout };
        let left = (self.start + share).saturating_duration_since(Instant::now());
        left.as_nanos().div_ceil(TICK.as_nanos()) as u64
    }
}

/// The progress of a batch across its attempts.
struct BatchRun<'a> {
    entry_point: &'a EntryPoint,
    job: Job<'a>,
    /// The id of the first request.
    id: RequestId,
    backing: Backing,
    /// Only queries have a time limit.
    time: Option<TimeLimit>,
    /// The batch's remaining fuel, after what failed commands have consumed.
    budget: u64,
    finished: BTreeMap<u32, CommandReply>,
    /// Remaining size budget for the responses to requests that run one by one.
    reply_bytes_left: usize,
    /// See [`QueryBounds::memory_bytes_max`].
    has_less_memory: bool,
    /// The number of failures so far, to limit logging.
    failures: usize,
}

impl<'a> BatchRun<'a> {
    fn new(
        entry_point: &'a EntryPoint,
        job: Job<'a>,
        id: RequestId,
        backing: Backing,
        time: Option<TimeLimit>,
    ) -> Self {
        let budget = job.limits.fuel_per_batch;
        let (finished, reply_bytes_left) = (BTreeMap::new(), usize::MAX);
        BatchRun {
            entry_point,
            job,
            id,
            backing,
            time,
            budget,
            finished,
            reply_bytes_left,
            has_less_memory: false,
            failures: 0,
        }
    }

    fn finish(&mut self, run: Vec<u32>) -> Result<BatchReplies, LocalFault> {
        let unsplit = self.run_together(run)?;
        Ok(unsplit.unwrap_or_else(|| BatchReplies::Each(std::mem::take(&mut self.finished).into_values().collect())))
    }

    /// Runs the requests together until each has a result. If the first attempt succeeds, returns its archive as it is.
    /// Otherwise the results are in `finished`.
    fn run_together(&mut self, mut run: Vec<u32>) -> Result<Option<BatchReplies>, LocalFault> {
        let mut reruns = 0;
        while !run.is_empty() {
            if self.budget == 0 {
                run.drain(..).for_each(|position| self.fail(position, Failure::BatchBudget));
                break;
            }
            let started = Instant::now();
            let Attempt { outcome, fuel_spent, trace, .. } = self.attempt(&run)?;
            if let AttemptOutcome::Done(replies) = outcome {
                let replies = BatchReplies::Whole(replies);
                if self.finished.is_empty() && replies.len() == run.len() {
                    return Ok(Some(replies));
                }
                run.drain(replies.len()..).for_each(|position| self.fail(position, Failure::BatchBudget));
                self.finished.extend(run.into_iter().zip(replies.into_each()));
                return Ok(None);
            }
            if let Backing::Command(store) = &mut self.backing {
                store.discard();
            }
            match outcome {
                // Alone, a command also has the frame's fuel, and it is the one that initializes the instance. Only
                // that result counts, so that it doesn't depend on the command's position.
                AttemptOutcome::CommandFailed(_, Failure::OutOfFuel)
                    if run.len() > 1 && Feature::FuelRetry.is_enabled_at(self.job.context.level) =>
                {
                    return self.run_individually(run).map(|()| None);
                }
                AttemptOutcome::CommandFailed(at, failure) if reruns < RERUNS_MAX => {
                    reruns += 1;
                    self.budget = self.budget.saturating_sub(fuel_spent);
                    let position = run.remove(at);
                    self.log_failure(position, &failure, &trace);
                    self.fail(position, failure);
                }
                AttemptOutcome::Deadline(_) if run.len() == 1 => {
                    let failure = self.deadline_failure(started);
                    self.fail(run.remove(0), failure);
                }
                AttemptOutcome::Deadline(at) => {
                    // Move the interrupted query to the end, so that the others get their responses even if it is the
                    // slow one.
                    let last = run.remove(at);
                    run.push(last);
                    return self.run_individually(run).map(|()| None);
                }
                _ => return self.run_individually(run).map(|()| None),
            }
        }
        Ok(None)
    }

    /// Runs each request on its own instance, and keeps the writes of those that succeed.
    fn run_individually(&mut self, run: Vec<u32>) -> Result<(), LocalFault> {
        for position in run {
            if self.budget == 0
                || self.reply_bytes_left == 0
                || self.backing.has_grown(growth_max(self.job.context, &self.job.limits))
            {
                self.fail(position, Failure::BatchBudget);
                continue;
            }
            if let Backing::Command(store) = &mut self.backing {
                store.begin();
            }
            let started = Instant::now();
            let Attempt { outcome, budget, trace, .. } = self.attempt(&[position])?;
            self.budget = budget;
            let failure = match outcome {
                AttemptOutcome::Done(replies) => {
                    self.reply_bytes_left = self.reply_bytes_left.saturating_sub(replies.archive().len());
                    let replies = BatchReplies::Whole(replies).into_each();
                    self.finished.extend(replies.into_iter().map(|reply| (position, reply)));
                    continue;
                }
                AttemptOutcome::CommandFailed(_, failure) | AttemptOutcome::Unattributed(failure) => {
                    self.log_failure(position, &failure, &trace);
                    failure
                }
                AttemptOutcome::Deadline(_) => self.deadline_failure(started),
            };
            if let Backing::Command(store) = &mut self.backing {
                store.rollback();
            }
            self.fail(position, failure);
        }
        Ok(())
    }

    /// The failure for a query that ran alone from `started` until the deadline.
    fn deadline_failure(&self, started: Instant) -> Failure {
        let had_time = self.time.is_some_and(|time| started.elapsed() >= time.timeout / SOLO_TIME_DIVISOR);
        if had_time { Failure::QueryTimeout } else { Failure::BatchBudget }
    }

    fn attempt(&mut self, run: &[u32]) -> Result<Attempt, LocalFault> {
        let ticks = self.time.map(|time| time.ticks(run.len()));
        if ticks == Some(0) {
            let (outcome, budget) = (AttemptOutcome::Deadline(0), self.budget);
            return Ok(Attempt {
                outcome,
                backing: Backing::Closed,
                fuel_spent: 0,
                budget,
                used: 0,
                trace: String::new(),
            });
        }
        let backing = std::mem::replace(&mut self.backing, Backing::Closed);
        let mut attempt = self.entry_point.attempt(&self.job, run, backing, self.budget, ticks)?;
        self.backing = std::mem::replace(&mut attempt.backing, Backing::Closed);
        Ok(attempt)
    }

    /// Logs a failure with details for the module's author. The client's error has the same request id, but no
    /// backtrace.
    fn log_failure(&mut self, position: u32, failure: &Failure, trace: &str) {
        if matches!(failure, Failure::IndexNotReady(_) | Failure::MemoryFull)
            || self.has_less_memory && *failure == Failure::OutOfMemory
        {
            return;
        }
        self.failures += 1;
        if self.failures > LOGGED_FAILURES_MAX {
            return;
        }
        let Job { batch, limits, .. } = &self.job;
        let request = &batch.get().commands[position as usize];
        let method = Method::from(request.method).name();
        let path = request.path[..request.path.floor_char_boundary(1 << 10)].replace(char::is_control, " ");
        let id = self.id.at(batch.original_position(position as usize)).to_string();
        let limit = match failure {
            Failure::OutOfFuel => format!(" (the limit from fuel_per_command is {})", limits.fuel_per_command),
            Failure::OutOfMemory => format!(" (memory_bytes_max is {})", limits.memory_bytes_max),
            _ => String::new(),
        };
        tracing::warn!(target: "module", id, "{method} {path} failed: {failure}{limit}{trace}");
        if self.failures == LOGGED_FAILURES_MAX {
            tracing::warn!(target: "module", id, "further failures in this batch are not logged");
        }
    }

    fn fail(&mut self, position: u32, failure: Failure) {
        self.finished.insert(position, CommandReply::Failed(failure));
    }
}
