//! The only dispatch on the kind of an entry. It applies the entry to the cluster's state, and returns the rest as
//! tasks for modules. It never waits, compiles or runs a module, and it reads nothing of a module but its path.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_contract::Batch;
use raftlet_entry::{BatchId, Entry, Kind, LEVEL, Proposal, Upgrade};
use raftlet_program::Rejection;
use raftlet_program::{BatchReplies, CommandReply, Compiler, Failure, Feature, LocalFault, OwnedBatch};

use crate::digest::Link;
use crate::divergence::gate::GateDecision;
use crate::module::deploy::{Deployment, warn_of_other_engine};
use crate::module::shared_bytes::shared;
use crate::module::split::{Owners, owners};
use crate::module::task::{Outcome, Task};
use crate::{
    Activation, COMMANDS_SKIPPED, Change, ClusterSecret, ClusterState, Creation, DataChangePayload, EntryContext,
    Exposure, Mount, Mounts, Removal, RestorePayload, ScheduleChange, Step, TokenChange, TrackWritesPayload,
};

/// What remains to be done for an entry.
pub(super) struct Routed {
    pub now: EntryContext,
    /// None for openraft's own entries.
    pub id: Option<BatchId>,
    /// The entry's links in the digest chain that come before those of its tasks.
    pub links: Vec<Link>,
    /// What the proposer is told once all tasks are done, unless a task adds to it.
    pub outcome: Option<Outcome>,
    /// A module to insert at this position, before the tasks are distributed.
    pub created: Option<(usize, Mount)>,
    /// At most one task per module, with the module's position.
    pub tasks: Vec<(usize, Task)>,
    /// Instead of `tasks`, each module that has a due request at this entry must get a [`Task::Tick`]. Others may.
    pub is_tick: bool,
}

struct Router<'a> {
    cluster: &'a mut ClusterState,
    mounts: &'a Mounts,
    compiler: &'a dyn Compiler,
    routed: Routed,
}

/// Routes the next entry.
///
/// # Errors
/// This node can't apply the entry, and must stop.
pub(super) fn route(
    cluster: &mut ClusterState,
    mounts: &Mounts,
    compiler: &dyn Compiler,
    entry: &Entry,
    decision: GateDecision,
) -> Result<Routed, LocalFault> {
    let proposal = cluster.advance(entry);
    let (now, id) = (cluster.context(), proposal.map(|proposal| proposal.header.id));
    let routed = Routed { now, id, links: Vec::new(), outcome: None, created: None, tasks: Vec::new(), is_tick: false };
    let mut router = Router { cluster, mounts, compiler, routed };
    match proposal {
        Some(proposal) if decision == GateDecision::Skip => router.skip(proposal),
        Some(proposal) => router.dispatch(proposal)?,
        None => {}
    }
    Ok(router.routed)
}

impl Router<'_> {
    fn dispatch(&mut self, Proposal { header, bytes }: &Proposal) -> Result<(), LocalFault> {
        let EntryContext { log_id, time_ms, level, .. } = self.routed.now;
        self.cluster.changes.record(header.kind, bytes, log_id.index, time_ms);
        match header.kind {
            Kind::Batch => self.batch(bytes),
            Kind::Tick if self.cluster.is_paused => {}
            Kind::Tick => self.routed.is_tick = true,
            Kind::MemoryAlarm if self.cluster.has(Feature::MemoryAlarm) => {
                self.cluster.memory_alarm.apply(bytes, log_id.index);
                self.routed.now = self.cluster.context();
            }
            Kind::Checkpoint | Kind::MemoryAlarm => {}
            Kind::ModuleChunk => self.cluster.uploads.add(header.id, bytes, time_ms, level),
            Kind::ActivateModule => self.deploy(header.id, bytes),
            // The step could fail for lack of space, and would then need an operator.
            Kind::MigrateModule if self.cluster.memory_alarm.since.is_some() => {}
            Kind::MigrateModule => self.migrate(bytes),
            Kind::RemoveModule => self.remove(bytes),
            Kind::RestoreModule => self.restore(header.id, bytes),
            Kind::CreateFromBackup => self.create_from_backup(header.id, bytes),
            Kind::Recovery => self.recover(),
            Kind::ChangeData => self.change_data(bytes),
            Kind::TrackWrites => self.track_writes(bytes),
            Kind::ChangeTokens => self.change_tokens(bytes),
            Kind::ChangeSchedule => self.change_schedule(bytes),
            Kind::Upgrade => self.upgrade(bytes)?,
        }
        Ok(())
    }

    fn batch(&mut self, bytes: &Bytes) {
        let Ok(batch) = OwnedBatch::new(bytes.clone()) else {
            // The leader validates batches before it logs them. All replicas see the same bytes and drop them alike.
            tracing::error!(index = self.routed.now.log_id.index, "ignoring a batch that is not a valid archive");
            self.routed.outcome = Some(Outcome::Responses(BatchReplies::Each(Vec::new())));
            return;
        };
        let count = batch.get().get().commands.len();
        self.cluster.first_command += count as u64;
        match owners(self.mounts, batch.get().get()) {
            Owners::One(at, commands) => self.routed.tasks.push((at, Task::Run(Some(batch), commands))),
            Owners::Several(parts) => {
                // Each module fills in its own responses.
                let unserved = vec![CommandReply::Failed(Failure::NoModule); count];
                self.routed.outcome = Some(Outcome::Responses(BatchReplies::Each(unserved)));
                let run = |(at, commands)| (at, Task::Run(Some(batch.clone()), commands));
                self.routed.tasks.extend(parts.into_iter().map(run));
            }
        }
    }

    /// An entry that the operators have chosen to skip consumes its command numbers, and has no other effect.
    fn skip(&mut self, Proposal { header, bytes }: &Proposal) {
        let Some(batch) = (header.kind == Kind::Batch).then(|| Batch::access(bytes).ok()).flatten() else { return };
        let replies = BatchReplies::Each(vec![CommandReply::Failed(Failure::Skipped); batch.commands.len()]);
        self.cluster.first_command += replies.len() as u64;
        self.routed.links.push(Link::of(self.cluster.level, &Arc::default(), &replies));
        self.routed.outcome = Some(Outcome::Responses(replies));
    }

    fn deploy(&mut self, id: BatchId, bytes: &[u8]) {
        let module = self.cluster.uploads.take(id).concat();
        let deployment = Activation::read_payload(bytes)
            .and_then(|(activation, reach, rehearsal)| self.deployment(activation, reach, &module, rehearsal));
        match deployment {
            Ok(deployment) => {
                let at = self.ensure_mount(&deployment);
                self.routed.tasks.push((at, Task::Deploy(Box::new(deployment))));
            }
            Err(reason) => self.reject(reason.into()),
        }
    }

    fn create_from_backup(&mut self, id: BatchId, bytes: &[u8]) {
        let module = self.cluster.uploads.take(id).concat();
        let creation = Creation::read(bytes).filter(|_| self.routed.now.has(Feature::LargeRestores));
        let Some(Creation { activation, reach, backup, payload }) = creation else {
            return self.reject("the log entry is not a valid restore request".into());
        };
        let (backup, path) = (self.cluster.uploads.take(backup), &payload.path);
        match self.deployment(activation, Some(reach), &module, &[]) {
            Ok(_) if self.mounts.find(path).is_ok() => {
                self.reject(format!("a module was deployed at {path} during the restore; nothing has changed"));
            }
            Ok(deployment) if !backup.is_empty() => {
                let at = self.ensure_mount(&deployment);
                self.routed.tasks.push((at, Task::Create(Box::new((deployment, payload)), backup)));
            }
            _ => self.reject("the upload is incomplete; nothing has changed, so restore again".into()),
        }
    }

    fn deployment(
        &self,
        activation: Activation,
        reach: Option<Exposure>,
        module: &[u8],
        rehearsal: &[u8],
    ) -> Result<Deployment, Rejection> {
        if blake3::hash(module) != activation.digest {
            return Err("the module upload is incomplete; deploy it again".into());
        }
        warn_of_other_engine(&activation, self.cluster.level, self.compiler);
        let module = shared(&activation.digest, module);
        Ok(Deployment { activation, reach, module, rehearsal: rehearsal.to_vec() })
    }

    /// Returns the module's position. A new path belongs to its module from this entry on, and its first task compiles it.
    fn ensure_mount(&mut self, deployment: &Deployment) -> usize {
        let path = &deployment.activation.path;
        let found = self.mounts.find(path);
        if let Some(reach) = deployment.reach.as_ref().filter(|_| found.is_ok()) {
            self.cluster.changes.record_hosts(path, reach, self.routed.now.log_id.index);
        }
        found.unwrap_or_else(|at| {
            if !self.cluster.is_bootstrapped() {
                self.cluster.cluster_id = deployment.activation.cluster;
            }
            Arc::make_mut(&mut self.cluster.retained).remove(path);
            self.routed.created = Some((at, Mount::uncompiled(deployment, self.cluster)));
            at
        })
    }

    fn migrate(&mut self, bytes: &[u8]) {
        if let Some(Step { path, steps }) = Step::read(bytes)
            && let Ok(at) = self.mounts.find(&path)
        {
            self.routed.tasks.push((at, Task::Migrate { steps }));
        }
    }

    fn remove(&mut self, bytes: &[u8]) {
        let (now, Removal { path, retained, bound }) = (self.routed.now, Removal::read(bytes));
        let bound = bound.filter(|_| now.has(Feature::NumberBounds));
        if !self.assign(&path, Task::Remove { reports_number: bound.is_none() }) {
            return;
        }
        self.routed.links.push(Link::Digest([0; 32]));
        self.cluster.first_command += bound.map_or(0, |bound| bound.excess_at(now.log_id.index));
        if let Some(retained) = retained.filter(|_| now.has(Feature::RetainedLimits)) {
            Arc::make_mut(&mut self.cluster.retained).insert(path, retained);
        }
    }

    fn restore(&mut self, id: BatchId, bytes: &[u8]) {
        let backup = self.cluster.uploads.take(id);
        match RestorePayload::read(bytes) {
            Some(payload) => _ = self.assign(&payload.path.clone(), Task::Restore(Box::new(payload), backup)),
            // It only discards an upload.
            None if bytes.is_empty() => {}
            None => self.reject("the log entry is not a valid restore request".into()),
        }
    }

    fn recover(&mut self) {
        if self.routed.now.has(Feature::Lifecycle) {
            self.cluster.first_command += COMMANDS_SKIPPED;
            self.routed.tasks.extend((0..self.mounts.len()).map(|at| (at, Task::Recover)));
        }
    }

    fn change_data(&mut self, bytes: &[u8]) {
        match DataChangePayload::read(bytes).filter(|_| self.routed.now.has(Feature::DataChanges)) {
            Some(payload) => _ = self.assign(&payload.path.clone(), Task::ChangeData(Box::new(payload))),
            None => self.reject("the log entry is not a valid change of data".into()),
        }
    }

    fn track_writes(&mut self, bytes: &[u8]) {
        match TrackWritesPayload::read(bytes).filter(|_| self.routed.now.has(Feature::Maintenance)) {
            Some(TrackWritesPayload { path, for_ms }) => _ = self.assign(&path, Task::TrackWrites { for_ms }),
            None => self.reject("the log entry is not a valid request to track writes".into()),
        }
    }

    fn change_tokens(&mut self, bytes: &[u8]) {
        let Some(change) = TokenChange::read(bytes) else { return };
        self.routed.links.push(Link::Digest(blake3::hash(bytes).into()));
        let is_awaited = !matches!(change, TokenChange::Used(_));
        let result = change.apply(
            &mut self.cluster.tokens,
            &mut self.cluster.revoked,
            (self.routed.now.time_ms, self.routed.now.level),
        );
        self.routed.outcome = is_awaited.then_some(Outcome::Change(result));
    }

    fn change_schedule(&mut self, bytes: &[u8]) {
        match ScheduleChange::read(bytes) {
            Some(ScheduleChange::Resume) => {
                self.cluster.is_paused = false;
                self.confirm("scheduled requests are resumed".into());
            }
            Some(ScheduleChange::Run(path, schedule_key)) => _ = self.assign(&path, Task::Reschedule(schedule_key)),
            Some(ScheduleChange::Drop(path, schedule_key)) => _ = self.assign(&path, Task::DropFailed(schedule_key)),
            None => self.reject("the log entry is not a valid schedule change".into()),
        }
    }

    /// The level never decreases, because two operators may have proposed different ones at the same time.
    fn upgrade(&mut self, bytes: &[u8]) -> Result<(), LocalFault> {
        let Some(Upgrade { level, engine, secret }) = Upgrade::read(bytes) else {
            self.reject("the log entry is not a valid upgrade".into());
            return Ok(());
        };
        if level > LEVEL {
            return Err(LocalFault(format!(
                "the cluster is now at feature level {level}, but this binary supports only levels up to {LEVEL}; \
                 install a newer release"
            )));
        }
        self.cluster.level = self.cluster.level.max(level);
        if !secret.is_empty() {
            let since = self.routed.now.log_id.index;
            self.cluster.secret = ClusterSecret { since, ..ClusterSecret::open(self.compiler, secret)? }.into();
        }
        self.routed.links.push(Link::Digest(blake3::hash(bytes).into()));
        let (engine, level) = (Arc::<str>::from(engine), self.cluster.level);
        if !engine.is_empty() || level > self.routed.now.level {
            self.routed.tasks.extend((0..self.mounts.len()).map(|at| (at, Task::Upgrade(engine.clone(), level))));
        }
        self.confirm(format!("the cluster is at feature level {}", self.cluster.level));
        Ok(())
    }

    /// Gives a task to the module at this path. If there is none, rejects the entry and returns false.
    fn assign(&mut self, path: &str, task: Task) -> bool {
        match self.mounts.find(path) {
            Ok(at) => self.routed.tasks.push((at, task)),
            Err(_) => self.reject(format!("no module is deployed at {path}")),
        }
        !self.routed.tasks.is_empty()
    }

    fn confirm(&mut self, message: String) {
        self.routed.outcome = Some(Outcome::Change(Ok(Change { message, ..Change::default() })));
    }

    fn reject(&mut self, reason: String) {
        self.routed.outcome = Some(Outcome::Change(Err(reason.into())));
    }
}
