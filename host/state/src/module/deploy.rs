//! The tasks that change a module's code or schema: deployment, migration steps, and a change of engine.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_program::Rejection;
use raftlet_program::RejectionCause;
use raftlet_program::{
    ApplyOutput, BatchReplies, Cause, CommandStore, CompiledModule, Compiler, Context, Description, Feature,
    LifecycleEvent, Limits, LocalFault, QueryBounds, ReadStore, Settings, StepContext, StepResult, ValidBatch,
};

use super::maintenance::Rehearsal;
use super::sql::applied_suffix;
use super::task::{Effects, TaskContext};
use super::{Installed, Migration, Mount};
use crate::cluster::level::{MODULE_IMPORTS, check_level};
use crate::digest::Link;
use crate::module::maintenance::check_cursor;
use crate::overlay::Writes;
use crate::{Activation, Change, ClusterState, EntryContext, Exposure};

/// The content of an entry that activates a module.
pub(crate) struct Deployment {
    pub activation: Activation,
    pub reach: Option<Exposure>,
    pub module: Bytes,
    /// A [`Rehearsal`], or empty.
    pub rehearsal: Vec<u8>,
}

impl Mount {
    /// Creates the module for the first deployment at a path, which is the cluster's last entry. It owns the path at
    /// once, but can't run until it has executed that deployment.
    pub(crate) fn uncompiled(
        Deployment { activation, reach, module, .. }: &Deployment,
        cluster: &ClusterState,
    ) -> Mount {
        let (index, compiled) = (cluster.applied_index(), Uncompiled(Description::default(), activation.limits));
        let installed = Installed::new(activation.clone(), module.clone(), Arc::new(compiled));
        Mount {
            key_epoch: if cluster.has(Feature::ModuleKeys) { index } else { 0 },
            reach: Arc::new(reach.clone().filter(|_| cluster.has(Feature::HostNames)).unwrap_or_default()),
            ..Mount::new(installed, cluster.first_command, index)
        }
    }

    /// False until the module has executed its first deployment.
    pub fn is_compiled(&self) -> bool {
        *self.module.compiled.digest() != Uncompiled::DIGEST
    }

    /// Replaces the module's code, and runs the first step of its migration. The inner error is a rejection, after
    /// which nothing has changed. A first deployment can't be rejected, because later entries are already routed to it;
    /// its proposer has checked the feature level.
    pub(super) fn deploy(
        &mut self,
        now: &EntryContext,
        Deployment { activation, reach, module, rehearsal }: &Deployment,
        task_context: &TaskContext,
        effects: &mut Effects,
    ) -> Result<Result<Change, Rejection>, LocalFault> {
        let rehearsal = &Rehearsal::read(rehearsal);
        if self.is_compiled() && rehearsal.tracked_since.is_some_and(|since| self.tracked_since() != Some(since)) {
            return Ok(
                Err(RejectionCause::Outdated.with("the module was changed while this deployment was rehearsed")),
            );
        }
        let compiled = compile(&*task_context.compiler, module, activation)?;
        let mut new = Installed::new(activation.clone(), module.clone(), compiled);
        if !now.has(Feature::StoreQuotas) {
            new.active.activation.limits = activation.limits.without_store();
        }
        let mut keys_migrated = 0;
        let applied;
        let starts_maintenance = self.restarts_maintenance(&activation.digest);
        if self.is_compiled() {
            let Description { name, schema, .. } = new.compiled.description();
            let may_replace = check_level(now.level, new.compiled.level_min(), MODULE_IMPORTS)
                .and_then(|()| self.check_replacement(name, *schema));
            if let Err(reason) = may_replace {
                return Ok(Err(reason));
            }
            let from_schema = self.module.compiled.description().schema;
            let mut new = self.with_module(new);
            applied = match new.migrate_sql(now, effects)? {
                Ok(applied) => applied,
                Err(reason) => {
                    return Ok(Err(reason.cause.with(format!("{reason}. Nothing has changed at {}", self.path()))));
                }
            };
            let changes_schema = from_schema != new.module.compiled.description().schema;
            if changes_schema {
                new.migration = Some(Migration::from(from_schema));
            }
            if starts_maintenance {
                new.start_maintenance(now, (Cause::Deployment, rehearsal), effects)?;
            }
            if changes_schema {
                let writes = match new.migrate(now)? {
                    Ok(writes) => writes,
                    Err(reason) => {
                        return Ok(Err(RejectionCause::Migration
                            .with(format!("migration from schema {from_schema} failed: {reason}"))));
                    }
                };
                keys_migrated = writes.count();
                effects.wrote(now, self.path(), writes);
            }
            *self = new;
        } else {
            self.module = Arc::new(new);
            applied = self.migrate_sql(now, effects)?.unwrap_or_else(|reason| {
                tracing::warn!(target: "module", "the module has no tables, because {reason}; deploy it again");
                Default::default()
            });
            self.start_maintenance(now, (Cause::Deployment, rehearsal), effects)?;
            if now.has(Feature::Lifecycle)
                && let Err(reason) = self.notify(now, LifecycleEvent::Created, effects)?
            {
                tracing::warn!(target: "module", "the module's function `create` has failed: {reason}");
            }
        }
        if rehearsal.tracked_since.is_some() {
            self.stop_tracking(now, effects);
        }
        self.continue_maintenance(now, effects)?;
        effects.links.push(Link::Digest(activation.digest));
        if let Some(reach) = reach.as_ref().filter(|_| now.has(Feature::HostNames)) {
            effects.links.push(Link::Digest(blake3::hash(&reach.to_bytes()).into()));
            self.reach = Arc::new(reach.clone());
        }
        let Description { name, version, .. } = self.module.compiled.description();
        let message = format!("module {name} {version} is active at {}{}", self.path(), applied_suffix(&applied));
        Ok(Ok(Change { message, keys_migrated, rows: Arc::new(applied) }))
    }

    /// Checks that a module with this name and schema may replace the current one and inherit its data.
    ///
    /// # Errors
    /// It has another name, or it changes the schema during a migration.
    pub fn check_replacement(&self, name: &str, schema: u32) -> Result<(), Rejection> {
        let (old, path) = (self.module.compiled.description(), self.path());
        if old.name != name {
            return Err(RejectionCause::OtherModule.with(format!(
                "the data at {path} belongs to the module {:?}, so {:?} can't be deployed there",
                old.name, name
            )));
        }
        if self.migration.is_some() && old.schema != schema {
            return Err(format!(
                "the data at {path} is still being migrated to schema {}; until that is finished, only a module with \
                 the same schema can be deployed, but this one has schema {}",
                old.schema, schema
            )
            .into());
        }
        Ok(())
    }

    /// Returns this mount with another module, before any migration.
    fn with_module(&self, mut new: Installed) -> Mount {
        let old = &self.module;
        let (before, after) = (&old.active.activation, &new.active.activation);
        let is_same = before.digest == after.digest && before.limits.without_store() == after.limits.without_store();
        new.previous = if is_same { old.previous.clone() } else { Some(old.active.clone()) };
        // The quota belongs to the path, so a rollback must not restore an old one.
        if let Some(previous) = &mut new.previous {
            previous.activation.limits = previous.activation.limits.without_store();
        }
        let migration = self.migration.clone().map(|migration| Migration { failed: None, ..migration });
        let has_prepared = self.has_prepared || crate::idempotency::retries::prepares(old.compiled.description());
        Mount { module: Arc::new(new), migration, has_prepared, ..self.clone() }
    }

    /// Runs the next migration step. If the module returns an error, which is the inner one, nothing changes.
    pub(crate) fn migrate(&mut self, now: &EntryContext) -> Result<Result<Writes, Rejection>, LocalFault> {
        let Some(Migration { from_schema, cursor, steps, .. }) = self.migration.clone() else {
            return Ok(Ok(Writes::default()));
        };
        let (context, compiled) = (self.step_context(now, steps), self.module.compiled.clone());
        let result = self.step(now, self.bytes_max(now, 0, 0), |store| {
            let (result, store) = compiled.migrate(from_schema, &cursor, &context, store)?;
            let bounded = |cursor: Option<Vec<u8>>| match &cursor {
                Some(next) if now.has(Feature::HostBounds) => check_cursor(next).map(|()| cursor),
                _ => Ok(cursor),
            };
            Ok((result.and_then(bounded), store))
        })?;
        Ok(result.map(|(cursor, writes)| {
            self.migration = cursor.map(|cursor| Migration { from_schema, cursor, steps: steps + 1, failed: None });
            writes
        }))
    }

    /// Runs the next step of a migration or of maintenance, unless the entry is a duplicate of an earlier step.
    pub(super) fn continue_migration(
        &mut self,
        now: &EntryContext,
        steps: u64,
        effects: &mut Effects,
    ) -> Result<(), LocalFault> {
        if self.next_step() != Some(steps) {
            return Ok(());
        }
        if self.migration.is_none() {
            return self.continue_maintenance(now, effects);
        }
        match self.migrate(now)? {
            Ok(writes) => effects.wrote(now, self.path(), writes),
            Err(reason) => {
                tracing::error!(
                    "the migration of the data at {} is stuck after {steps} steps: {reason}; fix the data or the module, \
                     and deploy it again with the same schema",
                    self.path()
                );
                self.migration.as_mut().expect("it was there a moment ago").failed = Some(reason.into());
            }
        }
        if self.migration.is_none() {
            tracing::info!(index = now.log_id.index, "the data at {} is migrated, in {} steps", self.path(), steps + 1);
        }
        self.continue_maintenance(now, effects)
    }

    /// `level` is the cluster's feature level after the entry. An empty `engine` keeps the present one.
    pub(super) fn upgrade(
        &mut self,
        now: &EntryContext,
        (engine, level): (&str, u32),
        task_context: &TaskContext,
        effects: &mut Effects,
    ) -> Result<(), LocalFault> {
        if !engine.is_empty() {
            self.set_engine(engine, task_context)?;
        }
        if now.has(Feature::Maintenance) {
            return Ok(());
        }
        let now = EntryContext { level, ..*now };
        self.start_maintenance(&now, (Cause::Recheck, &Rehearsal::default()), effects)?;
        self.continue_maintenance(&now, effects)
    }

    /// Compiles the module again if the new engine differs in whether it counts the call depth. `cluster upgrade` has
    /// precompiled it on all nodes.
    fn set_engine(&mut self, engine: &str, task_context: &TaskContext) -> Result<(), LocalFault> {
        let Installed { active, compiled, previous } = &*self.module;
        if active.activation.engine != engine {
            let (mut active, mut compiled, previous) = (active.clone(), compiled.clone(), previous.clone());
            active.activation.engine = engine.into();
            if *compiled.limits() != active.activation.limits.of_engine(engine) {
                compiled = compile(&*task_context.compiler, &active.module, &active.activation)?;
            }
            self.module = Arc::new(Installed { active, compiled, previous });
        }
        Ok(())
    }
}

/// Compiles a module for its activation. An error is this machine's, because the proposer has compiled the same bytes
/// with the same limits.
pub(crate) fn compile(
    compiler: &dyn Compiler,
    module: &[u8],
    activation: &Activation,
) -> Result<Arc<dyn CompiledModule>, LocalFault> {
    let local = |reason: Rejection| LocalFault(format!("an active module can't be used on this node: {reason}"));
    let compiled = compiler.compile(module, activation.limits.of_engine(&activation.engine)).map_err(local)?;
    if activation.settings.is_empty() {
        return Ok(compiled);
    }
    Ok(compiled.with_settings(compiler.open(&activation.settings).map_err(local)?))
}

pub(crate) fn warn_of_other_engine(activation: &Activation, level: u32, compiler: &dyn Compiler) {
    let (activated_engine, local_engine) = (&activation.engine, compiler.identity(level));
    if activated_engine != local_engine {
        tracing::warn!(
            "the module was activated for the engine {activated_engine}, but this node has {local_engine}; run the same release on all \
             nodes, and then `raftlet cluster upgrade`"
        );
    }
}

/// The program of [`Mount::uncompiled`]. Commands are queued behind the deployment, and queries wait for it, so it is
/// never run.
struct Uncompiled(Description, Limits);

impl Uncompiled {
    const DIGEST: [u8; 32] = [0; 32];

    fn fault<T>() -> Result<T, LocalFault> {
        Err(LocalFault("the module is not compiled yet".into()))
    }
}

impl CompiledModule for Uncompiled {
    fn digest(&self) -> &[u8; 32] {
        &Self::DIGEST
    }

    fn description(&self) -> &Description {
        &self.0
    }

    fn limits(&self) -> &Limits {
        &self.1
    }

    fn with_settings(&self, _: Settings) -> Arc<dyn CompiledModule> {
        Arc::new(Uncompiled(self.0.clone(), self.1))
    }

    fn apply(
        &self,
        _: &Context,
        _: ValidBatch<'_>,
        _: &[u32],
        _: Box<dyn CommandStore>,
    ) -> Result<ApplyOutput, LocalFault> {
        Self::fault()
    }

    fn migrate(&self, _: u32, _: &[u8], _: &StepContext, _: Box<dyn CommandStore>) -> StepResult<Option<Vec<u8>>> {
        Self::fault()
    }

    fn query(
        &self,
        _: &Context,
        _: ValidBatch<'_>,
        _: &[u32],
        _: Box<dyn ReadStore>,
        _: QueryBounds,
    ) -> Result<BatchReplies, LocalFault> {
        Self::fault()
    }
}
