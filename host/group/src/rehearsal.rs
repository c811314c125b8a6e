//! Rehearsals: a node tries a change on a copy of its state before it proposes it. Copying is O(1), and nothing is logged.
//!
//! Before a deployment or restore, the rehearsal runs the module's migration and maintenance. Its last cursor goes into
//! the log entry, which tells the module from the first moment which indexes it can't use yet. The writes that follow the
//! copy are tracked (`state/src/module/tracking.rs`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftlet_budget::Job;
use raftlet_entry::Kind;
use raftlet_platform::thread;
use raftlet_program::Rejection;
use raftlet_program::{ChangeError, CompiledModule, Compiler, Feature, Limits, STACK_BYTES, Secret, Settings};
use raftlet_state::{
    Activation, Active, ClusterSecret, ConsistentState, Installed, Rehearsal, Replica, RestorePayload, State,
    TrackWritesPayload,
};
use tokio::sync::oneshot;

use super::Deployer;
use super::deploy::is_known;

/// How many times its quota a store may have when a rehearsal is repeated.
const QUOTA_EXCESS: u64 = 4;

/// After this time, a rehearsal on a store with so many keys is cut off, and the indexes that it hasn't checked are blocked. The
/// SDK needs a small fraction of it, so this only stops a migration or maintenance that doesn't end.
pub(super) fn time_max(keys: u64) -> Duration {
    Duration::from_secs(60) + Duration::from_millis(keys)
}

/// Runs `work` on a thread that has enough stack for modules, as a part of the current job.
pub(super) async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Rejection> + Send + 'static,
) -> Result<T, Rejection> {
    let (done, result) = oneshot::channel();
    let work = Job::inherit(|| {
        Job::check()?;
        work().map_err(|error| Job::check().map_or_else(Into::into, |()| error))
    });
    thread::spawn_with_stack("rehearsal", STACK_BYTES + (4 << 20), move || drop(done.send(work())))
        .map_err(|e| e.to_string())?;
    result.await.map_err(|_| "the rehearsal panicked; see the node's log".to_string())?
}

/// Returns a copy with other randomness, so that it can't reveal real session tokens. Other modules than the rehearsed one
/// may lag in it.
pub(super) fn replica(state: &State, compiler: Arc<dyn Compiler>, randomness: Secret) -> Replica {
    let (mut state, mut secret) = (state.clone(), ClusterSecret::clone(&state.secret));
    secret.replace_randomness(randomness);
    state.cluster.secret = Arc::new(secret);
    let mut replica = Replica::of(ConsistentState { state, digest: [0; 32] }, compiler, Arc::default());
    replica.task_context.last_index_at_start = u64::MAX;
    replica
}

/// Runs the module's migration and maintenance for at most this long. Returns whether they have ended. The inner error is
/// that of a step.
pub(super) fn finish(
    replica: &mut Replica,
    path: &str,
    timeout: Duration,
) -> Result<Result<bool, Rejection>, Rejection> {
    let result = replica.migrate_all(path, Some(Instant::now() + timeout))?;
    Ok(result.map(|()| {
        replica.state.mount(path).is_none_or(|mount| mount.migration.is_none() && mount.next_step().is_none())
    }))
}

impl Deployer {
    /// Whether a deployment of this program will start maintenance on existing data.
    pub(super) fn needs_rehearsal(&self, path: &str, compiled: &dyn CompiledModule) -> bool {
        let state = self.view.borrow();
        let starts =
            state.mount(path).is_some_and(|mount| mount.is_compiled() && mount.restarts_maintenance(compiled.digest()));
        starts && compiled.description().has_maintenance && state.has(Feature::Maintenance)
    }

    /// Returns the result for the log entry.
    ///
    /// # Errors
    /// The deployment would be rejected, or would get stuck later. The latter doesn't stop a rollback, or a deployment
    /// that replaces a module that is already stuck.
    pub(super) async fn rehearse_deployment(
        &self,
        activation: Activation,
        module: Bytes,
        compiled: Arc<dyn CompiledModule>,
    ) -> Result<Vec<u8>, Rejection> {
        let path = activation.path.clone();
        let keys = self.view.borrow().mount(&path).map_or(0, |mount| mount.map.len());
        // The rehearsal may be repeated, and then the deployment has to be logged.
        self.track_writes(&path, 3 * time_max(keys)).await?;
        let state = self.view.borrow().clone();
        let tracked_since = Some(state.mount(&path).and_then(|mount| mount.tracked_since()).unwrap_or(0));
        let may_get_stuck =
            state.mount(&path).is_some_and(|mount| mount.is_stuck() || is_known(mount, &activation.digest));
        let compiler = Arc::new(Precompiled { compiled, others: self.compiler.clone() });
        let rehearsed = on_thread(move || {
            let begin = |excess| {
                let mut replica = replica(&state, compiler.clone(), Secret::generate());
                replica.try_deploy(with_excess(&activation, excess), module.clone())??;
                Ok(replica)
            };
            rehearse(&activation.path, may_get_stuck, begin)
        });
        match rehearsed.await {
            Ok(rehearsal) => Ok(Rehearsal { tracked_since, ..rehearsal }.to_bytes()),
            Err(reason) => {
                drop(self.track_writes(&path, Duration::ZERO).await);
                Err(reason)
            }
        }
    }

    /// Starts to track the writes at this path for at most this long, or stops if that is zero.
    pub(super) async fn track_writes(&self, path: &str, duration: Duration) -> Result<(), Rejection> {
        let payload =
            TrackWritesPayload { path: path.into(), for_ms: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX) };
        // Tracking only prepares a deployment, and expires by itself. So whatever becomes of it, nothing is deployed.
        self.change(self.new_id(), Kind::TrackWrites, payload.to_bytes())
            .await
            .map(drop)
            .map_err(|error| match error {
                ChangeError::Unknown(_) => {
                    "the cluster didn't confirm the start of the rehearsal; nothing has changed, so try \
                                        again when it has a stable leader"
                        .into()
                }
                rejected => rejected.to_string(),
            })
            .map_err(Into::into)
    }

    /// Returns the result for the log entry, or nothing if the module has no maintenance. `created` is the module to deploy first.
    pub(super) async fn rehearse_restore(
        &self,
        payload: RestorePayload,
        backup: Bytes,
        created: Option<(Active, Arc<dyn CompiledModule>)>,
    ) -> Result<Vec<u8>, Rejection> {
        let (state, mut compiler) = (self.view.borrow().clone(), self.compiler.clone());
        let present = || state.mount(&payload.path).map(|mount| &mount.module.compiled);
        let compiled = created.as_ref().map(|(_, compiled)| compiled).or_else(present);
        let has_maintenance =
            compiled.is_some_and(|compiled| compiled.description().has_maintenance) && state.has(Feature::Maintenance);
        if !has_maintenance && created.is_none() {
            return Ok(Vec::new());
        }
        if let Some((_, compiled)) = &created {
            compiler = Arc::new(Precompiled { compiled: compiled.clone(), others: compiler });
        }
        on_thread(move || {
            let begin = |excess| {
                let mut replica = replica(&state, compiler.clone(), Secret::generate());
                if let Some((Active { activation, module }, _)) = &created {
                    replica.try_deploy(activation.clone(), module.clone())??;
                }
                if let Ok(at) = replica.state.find(&payload.path) {
                    let mount = &mut replica.state.mounts[at];
                    let Installed { active, compiled, .. } = &*mount.module;
                    let active =
                        Active { activation: with_excess(&active.activation, excess), module: active.module.clone() };
                    Arc::make_mut(mount).module =
                        Arc::new(Installed { active, compiled: compiled.clone(), previous: None });
                }
                replica.try_restore(&payload, &backup)??;
                Ok(replica)
            };
            if !has_maintenance {
                return begin(1).map(|_| Vec::new());
            }
            // Data that is needed back is restored even if its maintenance will fail.
            rehearse(&payload.path, true, begin).map(|rehearsal| rehearsal.to_bytes())
        })
        .await
    }
}

/// `begin` makes the change on a new copy, whose quota is that many times the real one.
fn rehearse(
    path: &str,
    may_get_stuck: bool,
    begin: impl Fn(u64) -> Result<Replica, Rejection>,
) -> Result<Rehearsal, Rejection> {
    let mut replica = begin(1)?;
    let timeout = time_max(replica.state.mount(path).map_or(0, |mount| mount.map.len()));
    let mut result = finish(&mut replica, path, timeout)?;
    if let Err(reason) = &result {
        if !may_get_stuck {
            return Err(format!(
                "the new version was tried on a copy of the data, and {reason}. Nothing has changed at {path}"
            )
            .into());
        }
        // If the quota has stopped it, this finds out about the remaining indexes, so that the unchanged ones stay usable.
        if replica.state.mount(path).is_some_and(|mount| mount.module.active.activation.limits.store_bytes_max > 0) {
            replica = begin(QUOTA_EXCESS)?;
            result = finish(&mut replica, path, timeout)?;
        }
    }
    Ok(Rehearsal { is_incomplete: result != Ok(true), tracked_since: None, cursor: replica.maintenance_cursor })
}

fn with_excess(activation: &Activation, factor: u64) -> Activation {
    let store_bytes_max = activation.limits.store_bytes_max.saturating_mul(factor);
    Activation { limits: Limits { store_bytes_max, ..activation.limits }, ..activation.clone() }
}

/// Returns a program that is already compiled, and so leaves the one that was prepared for the real deployment alone.
struct Precompiled {
    compiled: Arc<dyn CompiledModule>,
    others: Arc<dyn Compiler>,
}

impl Compiler for Precompiled {
    fn identity(&self, level: u32) -> &str {
        self.others.identity(level)
    }

    fn compile(&self, module: &[u8], limits: Limits) -> Result<Arc<dyn CompiledModule>, Rejection> {
        let is_same = self.compiled.limits().without_store() == limits.without_store()
            && blake3::hash(module) == *self.compiled.digest();
        if is_same { Ok(self.compiled.clone()) } else { self.others.compile(module, limits) }
    }

    fn open(&self, sealed: &[u8]) -> Result<Settings, Rejection> {
        self.others.open(sealed)
    }
}
