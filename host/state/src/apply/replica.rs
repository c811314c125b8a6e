//! Sequential execution: routes an entry and runs its tasks at once, on the caller's thread. Dry runs, `raftlet module
//! test` and offline migrations use it, and it is the reference against which the scheduler is tested.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftlet_contract::record_keys::RECORD;
use raftlet_entry::Entry;
use raftlet_metrics::Metrics;
use raftlet_program::Rejection;
use raftlet_program::schedule::{DATABASE, MAINTENANCE, TRACKING};
use raftlet_program::{Compiler, LifecycleEvent, LocalFault};

use super::AppliedBatch;
use super::router::{Routed, route};
use crate::divergence::gate::GateDecision;
use crate::map::Map;
use crate::module::deploy::Deployment;
use crate::module::task::{Effects, Outcome, Task};
use crate::{
    Activation, BadLine, Change, ChangeResult, ConsistentState, DataChangePayload, EntryContext, MODULE_IMPORTS, Mount,
    ROOT, RestorePayload, State, TaskContext,
};

pub struct Replica {
    pub task_context: TaskContext,
    pub state: State,
    pub digest: [u8; 32],
    /// The last cursor of maintenance that has run without an entry.
    pub maintenance_cursor: Vec<u8>,
    /// The result of the last entry, if that was an operator's change.
    pub change: Option<ChangeResult>,
}

/// The effect of the first migration step of a deployment.
pub struct MigrationResult {
    /// The keys whose values have changed.
    pub keys: Vec<Vec<u8>>,
    pub took: Duration,
    /// The names of the applied SQL migrations.
    pub migrations: Arc<raftlet_contract::sql::Rows>,
}

impl Replica {
    pub fn new(compiler: Arc<dyn Compiler>, metrics: Arc<Metrics>) -> Self {
        Replica::of(ConsistentState::default(), compiler, metrics)
    }

    /// Continues from an existing state.
    pub fn of(state: ConsistentState, compiler: Arc<dyn Compiler>, metrics: Arc<Metrics>) -> Self {
        let task_context = TaskContext { compiler, metrics, last_index_at_start: 0 };
        Replica { task_context, state: state.state, digest: state.digest, maintenance_cursor: Vec::new(), change: None }
    }

    pub fn state(&self) -> ConsistentState {
        ConsistentState { state: self.state.clone(), digest: self.digest }
    }

    /// Applies the next entry. Returns the responses if it is a batch.
    ///
    /// # Errors
    /// This machine failed. The entry is never the cause.
    pub fn apply(&mut self, entry: &Entry) -> Result<Option<AppliedBatch>, LocalFault> {
        self.apply_or_skip(entry, GateDecision::Apply)
    }

    pub(super) fn apply_or_skip(
        &mut self,
        entry: &Entry,
        decision: GateDecision,
    ) -> Result<Option<AppliedBatch>, LocalFault> {
        let State { cluster, mounts, .. } = &mut self.state;
        let Routed { now, id, links, mut outcome, created, mut tasks, is_tick } =
            route(cluster, mounts, &*self.task_context.compiler, entry, decision)?;
        if let Some((at, mount)) = created {
            mounts.insert(at, Arc::new(mount));
        }
        if is_tick {
            tasks.extend((0..mounts.len()).map(|at| (at, Task::Tick)));
        }
        let mut effects = Effects { links, ..Effects::new(false) };
        for (at, task) in tasks {
            let mount = Arc::make_mut(&mut mounts[at]);
            Outcome::merge(&mut outcome, mount.execute(&now, &task, &self.task_context, &mut effects)?);
            if let Task::Remove { reports_number } = task {
                let number = mounts.remove(at).first_command;
                if reports_number {
                    cluster.first_command = cluster.first_command.max(number);
                }
            }
        }
        self.extend_digest(&effects);
        let log_id = entry.log_id;
        self.change = None;
        match id.zip(outcome) {
            Some((id, Outcome::Responses(replies))) => return Ok(Some(AppliedBatch { id, log_id, replies })),
            Some((id, Outcome::Change(result))) => {
                self.change = Some(
                    ChangeResult { id, index: log_id.index, result }.logged(self.task_context.last_index_at_start),
                );
            }
            _ => {}
        }
        Ok(None)
    }

    fn extend_digest(&mut self, effects: &Effects) {
        let index = self.state.applied_index();
        self.digest = effects.links.iter().fold(self.digest, |digest, link| link.after(&digest, index));
    }

    /// Changes the module at this path without an entry.
    fn with_mount<T>(&mut self, path: &str, change: impl FnOnce(&mut Mount, &EntryContext, &mut Effects) -> T) -> T {
        let (at, now, mut effects) =
            (self.state.find(path).expect("there is a module"), self.state.context(), rehearsal_effects());
        let mount = Arc::make_mut(&mut self.state.mounts[at]);
        let result = mount.span().in_scope(|| change(mount, &now, &mut effects));
        self.keep(effects);
        result
    }

    fn keep(&mut self, effects: Effects) {
        self.extend_digest(&effects);
        if let Some(cursor) = effects.maintenance_cursor {
            self.maintenance_cursor = cursor;
        }
    }

    /// Restores a backup at an existing module without an entry. The inner error is a rejection.
    pub fn try_restore(
        &mut self,
        payload: &RestorePayload,
        backup: &Bytes,
    ) -> Result<Result<Change, Rejection>, LocalFault> {
        self.with_mount(&payload.path, |mount, now, effects| {
            mount.restore(now, payload, std::slice::from_ref(backup), effects)
        })
    }

    /// Tells the module at this path, without an entry, that its cluster was restored. The inner error is the module's.
    pub fn notify_restored(&mut self, path: &str) -> Result<Result<(), Rejection>, LocalFault> {
        self.with_mount(path, |mount, now, effects| mount.notify(now, LifecycleEvent::Restored { live: &[] }, effects))
    }

    /// Changes the data of an existing module without an entry.
    pub fn try_change_data(&mut self, payload: &DataChangePayload) -> Result<Vec<BadLine>, LocalFault> {
        self.with_mount(&payload.path, |mount, now, effects| mount.change_data(now, payload, effects))
    }

    /// Deploys a module without an entry, and runs the first step of its migration.
    fn deploy(&mut self, activation: Activation, module: Bytes) -> Result<Result<Change, Rejection>, LocalFault> {
        let (position, deployment) =
            (self.state.find(&activation.path), Deployment { activation, reach: None, module, rehearsal: Vec::new() });
        let mut mount = match position {
            Ok(at) => Mount::clone(&self.state.mounts[at]),
            Err(_) => Mount::uncompiled(&deployment, &self.state),
        };
        let (task, mut effects) = (Task::Deploy(Box::new(deployment)), rehearsal_effects());
        let Some(Outcome::Change(result)) =
            mount.execute(&self.state.context(), &task, &self.task_context, &mut effects)?
        else {
            unreachable!("a deployment has a result")
        };
        let result = self.state.check_level(mount.module.compiled.level_min(), MODULE_IMPORTS).and(result);
        if result.is_ok() {
            self.keep(effects);
            match position {
                Ok(at) => self.state.mounts[at] = Arc::new(mount),
                Err(at) => self.state.mounts.insert(at, Arc::new(mount)),
            }
        }
        Ok(result)
    }

    /// Deploys a module without an entry, to see what that would do. The inner error is a rejection.
    pub fn try_deploy(
        &mut self,
        activation: Activation,
        module: Bytes,
    ) -> Result<Result<MigrationResult, Rejection>, LocalFault> {
        let path = activation.path.clone();
        let before = self.state.mount(&path).map(|mount| mount.map.clone()).unwrap_or_default();
        let started = Instant::now();
        let change = match self.deploy(activation, module)? {
            Ok(change) => change,
            Err(reason) => return Ok(Err(reason)),
        };
        let took = started.elapsed();
        let mount = self.state.mount(&path).expect("it was just deployed");
        let mut keys = if change.keys_migrated == 0 { Vec::new() } else { changed(&before, &mount.map) };
        keys.retain(|key| *key != MAINTENANCE && !key.starts_with(&TRACKING) && !key.starts_with(&DATABASE));
        keys.retain(|key| mount.table_of(key).is_none_or(|(_, kind, _)| kind == RECORD));
        Ok(Ok(MigrationResult { keys, took, migrations: change.rows }))
    }

    /// Replaces the module at `/` without an entry, and migrates all its data. This is for a cluster that is being
    /// restored from a backup. The inner error is a rejection.
    pub fn upgrade(mut self, module: Bytes) -> Result<Result<ConsistentState, Rejection>, LocalFault> {
        let current = self.state.mount(ROOT).map(|mount| &mount.module.active.activation);
        let (limits, settings) = current.map(|current| (current.limits, current.settings.clone())).unwrap_or_default();
        let engine = self.task_context.compiler.identity(self.state.level);
        let idempotency = current.map(|current| current.idempotency).unwrap_or_default();
        let activation =
            Activation { settings, idempotency, ..Activation::of(&module, self.state.cluster_id, limits, engine) };
        if let Err(reason) = self.deploy(activation, module)? {
            return Ok(Err(reason));
        }
        Ok(self.migrate_all(ROOT, None)?.map(|()| self.state()))
    }

    /// Runs the remaining steps of the migration and the maintenance of the module at this path without entries, at most
    /// until the deadline. The inner error is that of a step.
    pub fn migrate_all(&mut self, path: &str, until: Option<Instant>) -> Result<Result<(), Rejection>, LocalFault> {
        self.with_mount(path, |mount, now, effects| {
            while (mount.migration.is_some() || mount.next_step().is_some())
                && until.is_none_or(|until| Instant::now() < until)
            {
                if mount.migration.is_some() {
                    match mount.migrate(now)? {
                        Ok(writes) => effects.wrote(now, path, writes),
                        Err(reason) => return Ok(Err(format!("its migration failed: {reason}").into())),
                    }
                }
                mount.continue_maintenance(now, effects)?;
            }
            let failed = mount.maintenance().and_then(|maintenance| maintenance.failed);
            Ok(failed.map_or(Ok(()), |reason| Err(format!("its index maintenance failed: {reason}").into())))
        })
    }
}

fn rehearsal_effects() -> Effects {
    Effects { is_rehearsal: true, ..Effects::new(false) }
}

/// The keys whose values differ between two maps, including those that only one of them has.
fn changed(before: &Map, after: &Map) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let (mut old, mut new) = (before.iter().peekable(), after.iter().peekable());
    loop {
        let order = match (old.peek(), new.peek()) {
            (None, None) => return keys,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(old), Some(new)) => old.key().cmp(new.key()),
        };
        let old_entry = if order.is_le() { old.next() } else { None };
        let new_entry = if order.is_ge() { new.next() } else { None };
        match (old_entry, new_entry) {
            (Some(old_entry), Some(new_entry)) if old_entry.value() == new_entry.value() => {}
            (old_entry, new_entry) => keys.extend(old_entry.or(new_entry).map(|entry| entry.key().to_vec())),
        }
    }
}
