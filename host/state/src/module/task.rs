//! Tasks: a module's part of an entry (steps 7 and 8 of 8). The result depends only on the module's state, the task and
//! the [`EntryContext`], so the tasks of different modules can run in parallel.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use raftlet_metrics::Metrics;
use raftlet_program::Rejection;
use raftlet_program::schedule::ScheduleKey;
use raftlet_program::{
    ApplyOutput, BatchReplies, CompiledModule, Compiler, Context, Feature, LocalFault, OwnedBatch, ReplyView, Secrets,
    ValidBatch,
};

use super::Mount;
use super::deploy::Deployment;
use super::split::{ModuleView, Selection, valid};
use crate::cluster::secret;
use crate::digest::Link;
use crate::idempotency::{RecordRules, SessionRules};
use crate::overlay::{Overlay, Writes};
use crate::query::subscribers::Written;
use crate::{Change, DataChange, DataChangePayload, EntryContext, RestorePayload};

pub(crate) enum Task {
    /// Run these commands. The batch is None while it is left in the log to save memory.
    Run(Option<OwnedBatch>, Selection),
    /// Run the scheduled requests that are due.
    Tick,
    Deploy(Box<Deployment>),
    /// Run the next step of a migration or of maintenance, if it has this number.
    Migrate {
        steps: u64,
    },
    /// Make a failed scheduled request due again.
    Reschedule(ScheduleKey),
    /// Discard a failed scheduled request.
    DropFailed(ScheduleKey),
    /// Replace the data with that of the backup in these chunks.
    Restore(Box<RestorePayload>, Vec<Bytes>),
    /// A first deployment, followed by a restore.
    Create(Box<(Deployment, RestorePayload)>, Vec<Bytes>),
    /// Move counters beyond those of writes that a recovery has lost.
    Recover,
    ChangeData(Box<DataChangePayload>),
    /// See [`crate::TrackWritesPayload`].
    TrackWrites {
        for_ms: u64,
    },
    /// The engine, unless it is empty, and the new feature level.
    Upgrade(Arc<str>, u32),
    /// The module's last task. With `reports_number`, the cluster continues from the module's command number.
    Remove {
        reports_number: bool,
    },
}

/// What the proposer of an entry is told.
pub(crate) enum Outcome {
    Responses(BatchReplies),
    /// The responses to the commands at these positions, if a batch is for several modules.
    SomeResponses(Vec<u32>, BatchReplies),
    /// The result of an operator's change. After an error, nothing has changed.
    Change(Result<Change, Rejection>),
}

/// What tasks need of the node.
#[derive(Clone)]
pub struct TaskContext {
    pub compiler: Arc<dyn Compiler>,
    pub metrics: Arc<Metrics>,
    /// The last entry that was in the log at startup. Modules' failures up to it have been logged before.
    pub last_index_at_start: u64,
}

/// What tasks have done, for the digest chain and for subscribers.
pub(crate) struct Effects {
    pub links: Vec<Link>,
    /// None if the writes aren't needed.
    pub written: Option<Vec<Written>>,
    /// The tasks run on a copy of the state, so their results aren't logged.
    pub is_rehearsal: bool,
    /// What the last call of a module's maintenance has returned.
    pub maintenance_cursor: Option<Vec<u8>>,
}

impl Task {
    /// The size of the batch that it keeps in memory.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Task::Run(Some(batch), _) => batch.get().bytes().len(),
            _ => 0,
        }
    }
}

impl Outcome {
    /// Adds the outcome of one task to that of its entry.
    pub(crate) fn merge(of_entry: &mut Option<Outcome>, of_task: Option<Outcome>) {
        match (of_entry, of_task) {
            (_, None) => {}
            (Some(Outcome::Responses(BatchReplies::Each(all))), Some(Outcome::SomeResponses(positions, some))) => {
                positions.into_iter().zip(some.into_each()).for_each(|(at, reply)| all[at as usize] = reply);
            }
            (of_entry, of_task) => *of_entry = of_task,
        }
    }
}

impl EntryContext {
    /// The module's secrets, derived from the cluster's.
    pub fn secrets_of(&self, mount: &Mount) -> Option<Secrets> {
        self.secret.map(|cluster| secret::of_module(cluster, mount.path(), mount.key_epoch))
    }

    /// `secrets` are the module's.
    pub(crate) fn record_rules(&self, mount: &Mount, secrets: Option<Secrets>) -> RecordRules {
        let key = secrets.filter(|_| self.has(Feature::SealedResponses)).map(|secrets| secrets.key);
        let sessions = SessionRules { cluster: self.cluster_id, since: mount.key_epoch, index: self.log_id.index };
        RecordRules {
            has_host_headers: self.has(Feature::HostHeaders),
            key,
            has_shares: self.has(Feature::IdempotencyLimits),
            sessions: self.has(Feature::ClientSessions).then_some(sessions),
        }
    }

    /// What the module's code sees.
    pub(crate) fn guest_context(&self, mount: &Mount) -> Context {
        let seed = blake3::hash(&self.cluster_id.to_le_bytes());
        let time_ms = self.time_ms;
        #[cfg(debug_assertions)]
        let time_ms = crate::apply::faults::local_clock().unwrap_or(time_ms);
        Context {
            log_index: self.log_id.index,
            term: self.log_id.leader_id.term,
            time_ms,
            leading_since_ms: self.leadership.since_ms,
            first_command: mount.first_command,
            store_bytes_max: mount.module.active.activation.limits.store_bytes_max,
            alarm_bytes: mount.alarm_bytes(self.alarm_since),
            seed: u64::from_le_bytes(seed.as_bytes()[..8].try_into().expect("8 bytes")),
            secrets: self.secrets_of(mount),
            level: self.level,
        }
    }
}

impl TaskContext {
    /// Suppresses log output while an entry from before the node's start is replayed.
    fn quiet_on_replay<T>(&self, now: &EntryContext, run: impl FnOnce() -> T) -> T {
        if now.log_id.index > self.last_index_at_start {
            return run();
        }
        tracing::dispatcher::with_default(&tracing::Dispatch::none(), run)
    }
}

impl Effects {
    pub(crate) fn new(lists_writes: bool) -> Effects {
        Effects {
            links: Vec::new(),
            written: lists_writes.then(Vec::new),
            is_rehearsal: false,
            maintenance_cursor: None,
        }
    }

    /// Records the writes and responses of a batch, by the module at `path`.
    fn ran(&mut self, now: &EntryContext, path: &str, writes: Writes, replies: &BatchReplies) {
        let writes = Arc::new(writes);
        self.links.push(Link::of(now.level, &writes, replies));
        if let Some(written) = &mut self.written {
            written.push(Written { index: now.log_id.index, module: path.into(), writes });
        }
    }

    /// Records writes that no command has made.
    pub(crate) fn wrote(&mut self, now: &EntryContext, path: &str, writes: Writes) {
        self.ran(now, path, writes, &BatchReplies::Each(Vec::new()));
    }
}

impl Mount {
    /// # Errors
    /// This machine failed; the node must stop.
    pub(crate) fn execute(
        &mut self,
        now: &EntryContext,
        task: &Task,
        task_context: &TaskContext,
        effects: &mut Effects,
    ) -> Result<Option<Outcome>, LocalFault> {
        let _span = self.span().entered();
        self.alarm = now.alarm_since.zip(self.alarm_sizes(now.alarm_since));
        let (digest, earlier_links) = (self.digest, effects.links.len());
        let outcome = self.tracked(now, effects, |mount, effects| mount.dispatch(now, task, task_context, effects))?;
        if now.has(Feature::ModuleDigests) {
            self.digest = digest.after(&effects.links[earlier_links..]);
        }
        Ok(outcome)
    }

    fn dispatch(
        &mut self,
        now: &EntryContext,
        task: &Task,
        task_context: &TaskContext,
        effects: &mut Effects,
    ) -> Result<Option<Outcome>, LocalFault> {
        let change = match task {
            Task::Run(batch, commands) => {
                let batch = batch.as_ref().expect("the job has read it").get();
                return self.run_selected(now, batch, commands, task_context, effects).map(Some);
            }
            Task::Tick => {
                return task_context.quiet_on_replay(now, || self.tick(now, task_context, effects)).map(|()| None);
            }
            Task::Recover => return self.recover(now, effects).map(|()| None),
            Task::Migrate { steps } => return self.continue_migration(now, *steps, effects).map(|()| None),
            Task::Upgrade(engine, level) => {
                return self.upgrade(now, (engine, *level), task_context, effects).map(|()| None);
            }
            Task::ChangeData(payload) if let [(_, DataChange::Sql(statements))] = &payload.changes[..] => {
                self.write_sql(now, statements, effects)?
            }
            Task::ChangeData(payload) => match self.change_data(now, payload, effects)?.into_iter().next() {
                Some((0, reason)) => Err(reason.into()),
                Some((line, reason)) => Err(format!("line {line}: {reason}").into()),
                None => {
                    let message = format!(
                        "an operator has changed the data at {}; changes: {}",
                        self.path(),
                        payload.changes.len()
                    );
                    Ok(Change { message, ..Change::default() })
                }
            },
            Task::TrackWrites { for_ms } => Ok(self.track_writes(now, *for_ms, effects)),
            Task::Deploy(deployment) => self.deploy(now, deployment, task_context, effects)?,
            Task::Restore(payload, backup) => self.restore(now, payload, backup, effects)?,
            Task::Create(creation, backup) => match self.deploy(now, &creation.0, task_context, effects)? {
                Ok(_) => self.restore(now, &creation.1, backup, effects)?,
                rejected => rejected,
            },
            Task::Reschedule(schedule_key) => self.reschedule(now, *schedule_key, false, effects),
            Task::DropFailed(schedule_key) => self.reschedule(now, *schedule_key, true, effects),
            Task::Remove { .. } => {
                let message = format!("removed the module at {} and its {}", self.path(), self.keys_text());
                Ok(Change { message, ..Change::default() })
            }
        };
        Ok(Some(Outcome::Change(change)))
    }

    /// Runs those commands of a batch that are this module's.
    fn run_selected(
        &mut self,
        now: &EntryContext,
        batch: ValidBatch<'_>,
        commands: &Selection,
        task_context: &TaskContext,
        effects: &mut Effects,
    ) -> Result<Outcome, LocalFault> {
        let module_view = self.module_view(now.level, batch, commands);
        let module_view = match &module_view {
            ModuleView::Unchanged => batch,
            ModuleView::View(bytes) => valid(ValidBatch::new(bytes))?,
            ModuleView::Part(bytes, positions) => valid(ValidBatch::part(bytes, positions))?,
        };
        let replies = task_context.quiet_on_replay(now, || self.run(now, module_view, task_context, effects))?;
        Ok(match commands {
            Selection::Some(positions) => Outcome::SomeResponses(positions.clone(), replies),
            Selection::Everything | Selection::All => Outcome::Responses(replies),
        })
    }

    /// Runs a batch whose commands are all this module's.
    pub(super) fn run(
        &mut self,
        now: &EntryContext,
        batch: ValidBatch<'_>,
        task_context: &TaskContext,
        effects: &mut Effects,
    ) -> Result<BatchReplies, LocalFault> {
        let count = batch.get().commands.len();
        let context = now.guest_context(self);
        let limits = self.idempotency_limits(now.alarm_since);
        let mut idempotency = self.idempotency.clone();
        let plan = idempotency.plan(batch.get(), now.time_ms, &limits, now.record_rules(self, context.secrets));
        let run = plan.as_ref().map_or(&[][..], |plan| plan.run());
        let to_run = if plan.is_some() { run.len() } else { count };
        let started = Instant::now();
        let overlay = Overlay::at_level(self.map.clone(), now.level);
        // For the module an empty `run` means all commands.
        let (replies, overlay) = match to_run {
            0 => (BatchReplies::Each(Vec::new()), overlay),
            _ => run_on(&*self.module.compiled, &context, batch, run, overlay)?,
        };
        let (map, writes) = overlay.finish();
        let took = started.elapsed();
        task_context.metrics.guest_seconds.observe(took.as_secs_f64());
        let replies = match plan {
            Some(plan) => plan.finish(replies, &mut idempotency, now.time_ms, self.first_command),
            None => replies,
        };
        assert_eq!(replies.len(), count, "every command is answered");
        let replays = replies.iter().filter(|reply| matches!(reply, ReplyView::Replayed(_))).count();
        task_context.metrics.replays.inc_by(replays as u64);
        effects.ran(now, self.path(), writes, &replies);
        self.map = map;
        self.idempotency = idempotency;
        self.first_command += count as u64;
        self.execution_time += took;
        Ok(replies)
    }
}

/// Lends the overlay to the module for one run.
fn run_on(
    module: &dyn CompiledModule,
    context: &Context,
    batch: ValidBatch<'_>,
    run: &[u32],
    overlay: Overlay,
) -> Result<(BatchReplies, Overlay), LocalFault> {
    let ApplyOutput { replies, store } = module.apply(context, batch, run, Box::new(overlay))?;
    let store: Box<dyn Any> = store;
    let overlay = store.downcast().map_err(|_| LocalFault("a batch returned a different store".into()))?;
    Ok((replies, *overlay))
}
