//! Deploys and removes modules in a running cluster. `restore.rs` restores them, and `upload.rs` logs their bytes.
//!
//! A deployment has three phases: the module's bytes are written to the log in chunks, every voter compiles them in the
//! background, and a single entry then switches all nodes to the new module. `propose.rs` logs the entries. Their
//! effect is decided deterministically in `state/src/module/deploy.rs`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::LogReader;
use super::dry_run::{DryRun, RecentStates};
use super::propose::APPLY_TIMEOUT;
use super::settings::{check_size, merge_settings};
use crate::rehearsal::on_thread;
use raftlet_admin::DryRunReport;
use raftlet_budget::Job;
use raftlet_contract::limits::counter_floor;
use raftlet_entry::{BatchId, Kind};
use raftlet_platform::limit;
use raftlet_program::Rejection;
use raftlet_program::{
    ChangeError, CompiledModule, Compiler, Credential, DeclaredMetadata, Description, Feature, Limits, Settings,
};
use raftlet_raft::Consensus;
use raftlet_raft::clock::now_ms;
use raftlet_state::idempotency::IdempotencyLimits;
use raftlet_state::{
    Activation, ChangeResult, Exposure, MODULE_IMPORTS, Mount, NumberBound, ReachChange, Removal, Retained,
    ScheduleChange, State, TokenChange, View, check_migrations, check_path, check_settings,
};

/// Maximum number of attempts to start or continue an upload. A leader change can lose a chunk.
pub(super) const ATTEMPTS: u32 = 20;
/// How long a deployment waits for all voters to compile the module. After that, a quorum is enough.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Deployer {
    pub(super) consensus: Arc<Consensus>,
    pub(super) compiler: Arc<dyn Compiler>,
    pub(super) view: View,
    pub(super) recent_states: Arc<RecentStates>,
    /// Reads past entries for dry runs.
    pub(super) log: LogReader,
    /// See [`Deployer::upload_slot`].
    pub(super) upload_slots: Semaphore,
    /// Held by the one restore of a large backup that this node replicates at a time, because all nodes keep it in memory.
    pub(super) large_restore: Mutex<()>,
}

/// A request to deploy a module at a path.
pub struct NewModule {
    pub path: String,
    pub module: Bytes,
    pub limits: Limits,
    pub idempotency: IdempotencyLimits,
    /// The names of the limits that the operator set explicitly. The module's declared needs don't override them.
    pub explicit_limits: Vec<String>,
    /// Merged into the current settings. An empty value removes a setting.
    pub set: Settings,
    pub reach: ReachChange,
    /// If set, the change is logged only if the module at the path hasn't changed since this index
    /// ([`Deployer::settled`]).
    pub basis: Option<u64>,
}

/// The result of [`Deployer::check_settings`].
#[derive(Default)]
pub struct CheckedSettings {
    pub warnings: Vec<String>,
    /// Keeps the compiled code for the deployment.
    _compiled: Option<Arc<dyn CompiledModule>>,
}

/// Rejects a command number from outside that is implausibly far ahead of the cluster's and of any restore's. When its module is removed, all
/// later modules count on from it, and their numbers must stay exact in JavaScript.
pub(super) fn check_command_number(number: u64, of_cluster: u64) -> Result<(), Rejection> {
    const LEAD_MAX: u64 = 1 << 44;
    if number.saturating_sub(of_cluster.max(counter_floor(now_ms()))) <= LEAD_MAX {
        return Ok(());
    }
    Err(format!("its command number, {number}, is more than {LEAD_MAX} ahead of this cluster's").into())
}

/// Whether this is the active or the previous module.
pub(super) fn is_known(mount: &Mount, digest: &[u8; 32]) -> bool {
    let known = [Some(&mount.module.active), mount.module.previous.as_ref()];
    known.into_iter().flatten().any(|known| known.activation.digest == *digest)
}

/// Validates and compiles a module, and checks that it may be deployed at its path. What the module declares is checked
/// before it is compiled.
///
/// The active and the previous module at the path skip validation, so that stricter rules never block a rollback.
pub(super) fn check(
    compiler: &dyn Compiler,
    state: &State,
    wanted: &Activation,
    module: &[u8],
) -> Result<Arc<dyn CompiledModule>, Rejection> {
    let current = state.mount(&wanted.path).filter(|mount| mount.is_compiled());
    let DeclaredMetadata { identity, level_min, .. } = compiler.declared(module);
    state.check_level(level_min, MODULE_IMPORTS)?;
    if let Some((mount, (name, schema))) = current.zip(identity) {
        // 0 stands for a schema that wasn't known when the module was built.
        mount
            .check_replacement(&name, if schema == 0 { mount.module.compiled.description().schema } else { schema })?;
    }
    let limits = wanted.limits.of_engine(&wanted.engine);
    if !current.is_some_and(|mount| is_known(mount, &wanted.digest)) {
        compiler.check(module, limits)?;
    }
    let compiled = compiler.compile(module, limits)?;
    state.check_level(compiled.level_min(), MODULE_IMPORTS)?;
    let Description { name, schema, .. } = compiled.description();
    current
        .map_or_else(|| check_migrations(&*compiled), |mount| mount.check_replacement(name, *schema))
        .map(|()| compiled.clone())
}

impl Deployer {
    /// Reports what [`Deployer::deploy`] would do, without changing anything.
    ///
    /// # Errors
    /// The module can't be deployed at this path.
    pub async fn dry_run(&self, new: NewModule) -> Result<DryRunReport, Rejection> {
        let activation = self.activation(&new)?;
        let now = self.view.borrow().clone();
        let dry_run = DryRun {
            compiler: self.compiler.clone(),
            log: Box::new(self.log.clone()),
            // A tenant must not see the responses of a module that was removed from this path.
            before: self
                .recent_states
                .with_modules_of(&now)
                .filter(|_| new.basis.is_none() || now.mount(&new.path).is_some()),
            now,
            activation,
            module: new.module,
        };
        dry_run.run().await
    }

    pub(super) fn activation(&self, new: &NewModule) -> Result<Activation, Rejection> {
        let NewModule { path, module, limits, set, reach, .. } = new;
        check_path(path)?;
        let state = self.view.borrow().clone();
        state.reach(path, reach)?;
        if limits.store_bytes_max > 0 {
            state.check_level(Feature::StoreQuotas.level(), "store quotas (store_bytes_max) are")?;
        }
        if new.idempotency != IdempotencyLimits::default() {
            state.check_level(Feature::IdempotencyLimits.level(), "limits for idempotency keys are")?;
        }
        let mut sealed =
            state.mount(path).map_or_else(Vec::new, |mount| mount.module.active.activation.settings.clone());
        if !set.is_empty() {
            let before = sealed.len();
            sealed = self.compiler.seal(&merge_settings(self.compiler.open(&sealed)?, set)?)?;
            let others = state.mounts.iter().filter(|mount| mount.path() != path).map(|mount| {
                let previous = mount.module.previous.as_ref().map_or(0, |previous| previous.activation.settings.len());
                mount.module.active.activation.settings.len().max(previous)
            });
            check_size(before, sealed.len(), if state.has(Feature::LargeSnapshotHeaders) { 0 } else { others.sum() })?;
        }
        let activation = Activation::of(module, state.cluster_id, *limits, self.compiler.identity(state.level));
        Ok(Activation { path: path.clone(), idempotency: new.idempotency, settings: sealed, ..activation })
    }

    /// Deploys a module, and returns once it is active on this node. Returns None if it was already active with the
    /// same configuration.
    ///
    /// # Errors
    /// The deployment was rejected, or its outcome is unknown.
    pub async fn deploy(&self, new: NewModule) -> Result<Option<Arc<ChangeResult>>, ChangeError> {
        self.bootstrapped().await?;
        let mut activation = self.activation(&new)?;
        let NewModule { module, reach, explicit_limits, basis, .. } = new;
        let reach = self.view.borrow().reach(&activation.path, &reach)?;
        // Deploying the same module again resumes a migration that is stuck, and repeats maintenance that needs it.
        let restarts = self
            .view
            .borrow()
            .mount(&activation.path)
            .is_some_and(|mount| mount.is_stuck() || mount.restarts_maintenance(&activation.digest));
        if self.is_active(&activation, reach.as_ref()) && !restarts {
            return Ok(None);
        }
        let _slot = self.upload_slot().await;
        let compiled = self.compile(activation.clone(), module.clone()).await?;
        let is_deployed = |mount: &Mount| mount.module.active.activation.digest == activation.digest;
        if !self.view.borrow().mount(&activation.path).is_some_and(is_deployed) {
            activation.limits = activation.limits.at_least(&compiled.description().limits, &explicit_limits);
        }
        for _ in 0..ATTEMPTS {
            let Some(upload) = self.upload(&module, |_| {}).await? else { continue };
            self.prepare(upload.id, &activation, false).await?;
            // As late as possible, because the module has to check the writes that follow it.
            let mut rehearsal = Vec::new();
            if self.needs_rehearsal(&activation.path, &*compiled) {
                rehearsal = self.rehearse_deployment(activation.clone(), module.clone(), compiled).await?;
            }
            let payload = activation.to_rehearsed_payload(reach.as_ref(), &rehearsal);
            return match upload.commit(Kind::ActivateModule, payload, basis).await {
                Ok(deployed) => Ok(Some(deployed)),
                // The entry may still be applied, and would need the tracked writes.
                Err(unknown @ ChangeError::Unknown(_)) => Err(unknown),
                Err(reason) => {
                    if !rehearsal.is_empty() {
                        drop(self.track_writes(&activation.path, Duration::ZERO).await);
                    }
                    Err(reason)
                }
            };
        }
        Err("the module upload failed repeatedly, probably because the leader keeps changing; nothing has changed, \
             so try again when the cluster is stable"
            .to_owned()
            .into())
    }

    /// Has the module check its settings, if they change.
    ///
    /// # Errors
    /// It rejects them, or the deployment would be rejected for another reason.
    pub async fn check_settings(&self, new: &NewModule) -> Result<CheckedSettings, Rejection> {
        if new.set.is_empty() {
            return Ok(CheckedSettings::default());
        }
        self.bootstrapped().await?;
        let activation = self.activation(new)?;
        let settings = self.compiler.open(&activation.settings)?;
        let compiled = self.compile(activation, new.module.clone()).await?.with_settings(settings);
        let (set, level) = (new.set.clone(), self.view.borrow().level);
        let checked = on_thread(move || {
            let warnings = check_settings(&*compiled, &Vec::from_iter(set.keys().map(String::as_str)), level)?;
            Ok(CheckedSettings { warnings, _compiled: Some(compiled) })
        });
        checked.await
    }

    /// Runs those checks of [`Deployer::deploy`] that need no log entry.
    ///
    /// # Errors
    /// The deployment would be rejected.
    pub async fn check(&self, new: &NewModule) -> Result<(), Rejection> {
        self.compile(self.activation(new)?, new.module.clone()).await.map(drop)
    }

    /// Runs [`check`] on another thread.
    pub(super) async fn compile(
        &self,
        wanted: Activation,
        module: Bytes,
    ) -> Result<Arc<dyn CompiledModule>, Rejection> {
        let (compiler, state) = (self.compiler.clone(), self.view.borrow().clone());
        on_thread(move || check(&*compiler, &state, &wanted, &module)).await
    }

    /// Waits until the module at this path has applied all changes that this node knows of, and returns the basis for
    /// the next change.
    ///
    /// # Errors
    /// The wait timed out.
    pub async fn settled(&self, path: &str) -> Result<u64, Rejection> {
        let mut view = self.view.clone();
        match timeout(APPLY_TIMEOUT, view.wait_for(|state| !state.changed_since(state.basis(path), path))).await {
            Ok(Ok(state)) => Ok(state.basis(path)),
            _ => Err(format!(
                "the module at {path} is still applying an earlier change; nothing has changed, so try again later"
            )
            .into()),
        }
    }

    /// Removes the module at this path, with all its data.
    ///
    /// # Errors
    /// As for [`Deployer::deploy`].
    pub async fn remove(&self, path: &str) -> Result<Arc<ChangeResult>, ChangeError> {
        loop {
            let is_bounded = self.view.borrow().has(Feature::NumberBounds);
            if is_bounded {
                self.settled(path).await?;
            }
            let removal = removal(&self.view.borrow(), path, is_bounded)?;
            let basis = removal.bound.map(|bound| bound.index);
            match self.change_at(self.new_id(), Kind::RemoveModule, removal.to_bytes(), basis).await {
                // A restore may have raised the module's command number.
                Err(ChangeError::Outdated) => {}
                result => return result,
            }
        }
    }

    /// # Errors
    /// As [`Deployer::deploy`].
    pub async fn change_tokens(&self, change: &TokenChange) -> Result<Arc<ChangeResult>, ChangeError> {
        self.change(self.new_id(), Kind::ChangeTokens, change.to_bytes()).await
    }

    /// Records when tokens were last used. Best effort: a later call makes up for a lost entry.
    pub async fn record_token_uses(&self, uses: Vec<(Credential, u64)>) {
        drop(self.propose(self.new_id(), Kind::ChangeTokens, TokenChange::Used(uses).to_bytes()).await);
    }

    /// # Errors
    /// As [`Deployer::deploy`].
    pub async fn change_schedule(&self, change: &ScheduleChange) -> Result<Arc<ChangeResult>, ChangeError> {
        self.change(self.new_id(), Kind::ChangeSchedule, change.to_bytes()).await
    }

    fn is_active(&self, wanted: &Activation, reach: Option<&Exposure>) -> bool {
        let state = self.view.borrow();
        state.mount(&wanted.path).is_some_and(|mount| {
            let active = &mount.module.active.activation;
            mount.is_compiled()
                && reach.is_none_or(|reach| *reach == *mount.reach)
                && active.digest == wanted.digest
                && active.limits == wanted.limits
                && active.idempotency == wanted.idempotency
                && active.settings == wanted.settings
                && active.engine == wanted.engine
        })
    }

    /// Waits until all reachable voters have compiled the module. With `by_all`, every voter must compile it; otherwise
    /// a quorum is enough after the timeout.
    pub(super) async fn prepare(&self, id: BatchId, activation: &Activation, by_all: bool) -> Result<(), Rejection> {
        let until = Instant::now() + limit!(PREPARE_TIMEOUT, Duration::from_secs(1));
        loop {
            Job::check()?;
            let is_ready = prepare(&*self.compiler, &self.view, id, activation);
            let (ready, busy, unreachable) = self.consensus.prepare(id, activation).await;
            let voters = ready.len() + busy.len() + unreachable.len() + 1;
            let is_enough = is_ready && ready.len() + 1 > voters / 2;
            if is_enough && busy.is_empty() && (unreachable.is_empty() || !by_all) {
                return Ok(());
            }
            if Instant::now() >= until {
                let reason = format!(
                    "not all nodes compiled the module in time (not compiled: {busy:?}, unreachable: {unreachable:?})"
                );
                if is_enough && !by_all {
                    tracing::warn!("{reason}; activating it anyway, because a quorum is ready");
                    return Ok(());
                }
                return Err(
                    format!("{reason}; nothing has changed. Check these nodes and their logs, and try again").into()
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until this node is the leader. Returns the term, or None if the node is shutting down.
    pub(super) async fn leader_term(&self) -> Option<u64> {
        let mut leader = self.consensus.leader.clone();
        let leader_term = leader.wait_for(|leader| leader.is_some_and(|leader| leader.local)).await.ok()?;
        leader_term.map(|leader| leader.term)
    }
}

/// The entry that removes the module at this path.
fn removal(state: &State, path: &str, is_bounded: bool) -> Result<Removal, Rejection> {
    let mount =
        state.mount(path).ok_or_else(|| format!("no module is deployed at {path}; see `raftlet module list`"))?;
    let Activation { limits, idempotency, .. } = mount.module.active.activation;
    let retained = Retained::new(limits, idempotency, mount.reach.is_by_host_only());
    let retained = (state.has(Feature::RetainedLimits) && retained != Retained::default()).then_some(retained);
    Ok(Removal { path: path.into(), retained, bound: NumberBound::of(state, path).filter(|_| is_bounded) })
}

/// Returns whether this node has compiled the module that the entry `id` will activate, and starts compiling if
/// necessary.
pub(super) fn prepare(compiler: &dyn Compiler, view: &View, id: BatchId, activation: &Activation) -> bool {
    let module = || {
        let state = view.borrow();
        // `cluster upgrade` recompiles active modules, for which there is no upload.
        let mut active = state.mounts.iter().map(|mount| &mount.module.active);
        let active = active.find(|active| active.activation.digest == activation.digest);
        active
            .map(|active| active.module.clone())
            .or_else(|| state.uploads.completed(id).map(|chunks| chunks.concat().into()))
    };
    compiler.prepare(&activation.digest, activation.limits.of_engine(&activation.engine), &module)
}
