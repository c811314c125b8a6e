//! An operator's changes to modules: which limits a module gets, what a tenant's operator may change, and which tokens give access to it.
//! Deploying, rolling back and restoring all create a module through [`Plan::new_module`].

use bytes::Bytes;
use raftlet_admin::ModuleSpec;
use raftlet_admin::{Deployed, ModuleChanged, RestoreProgress};
use raftlet_group::{CheckedBackup, Group, NewModule};
use raftlet_http::ModuleChange;
use raftlet_program::Rejection;
use raftlet_program::RejectionCause;
use raftlet_program::{ChangeError, Feature, Limits, SHARED_LIMITS, Scope};
use raftlet_state::idempotency::IdempotencyLimits;
use raftlet_state::snapshot::BACKUP_BYTES_MAX;
use raftlet_state::{Exposure, ROOT, ReachChange, Retained, State, TokenChange};
use serde_json::json;

use crate::status_types::module_status;

/// By default, a module's store is limited to the disk quota divided by this, which leaves space for snapshots and the
/// log.
const DISK_QUOTA_DIVISOR: u64 = 16;

/// One change at one path.
pub(super) struct Plan<'a> {
    pub group: &'a Group,
    /// This node's `--disk-quota`.
    pub quota_bytes: u64,
    pub path: &'a str,
    /// The scope of a tenant's operator.
    pub tenant: Option<&'a Scope>,
}

impl Plan<'_> {
    /// Returns the response for the operator. Adds the names of the tokens that it revokes to `revoked`.
    pub async fn execute(&self, change: ModuleChange, revoked: &mut Vec<String>) -> Result<Deployed, ChangeError> {
        let (subject, remedy) = match change {
            ModuleChange::Rollback => {
                ("the previous version", "deploy a build of that version whose `migrate` converts the data back")
            }
            ModuleChange::Restore { .. } => {
                ("the deployed version", "first deploy a version whose `migrate` can convert the backup's data")
            }
            _ => ("the new version", "correct its `migrate` function and deploy it again"),
        };
        self.change(change, revoked).await.map_err(|error| match error {
            ChangeError::Rejected(reason) if reason.cause == RejectionCause::Migration => reason
                .cause
                .with(format!("{subject}'s {reason}. Nothing has changed at {}; {remedy}", self.path))
                .into(),
            other => other,
        })
    }

    async fn change(&self, change: ModuleChange, revoked: &mut Vec<String>) -> Result<Deployed, ChangeError> {
        let (deployer, path) = (&self.group.deployer, self.path);
        // A change is logged only if the state that it was planned on is unchanged. Otherwise it could undo another
        // one that this node hasn't applied yet, and so make a module public again, or lift a tenant's limit.
        // A restore's rehearsal holds only for the present version.
        let is_planned_on_module = matches!(
            change,
            ModuleChange::Deploy(_)
                | ModuleChange::Rollback
                | ModuleChange::Restore { .. }
                | ModuleChange::ImportDatabase { .. }
        ) && self.group.view.borrow().mount(path).is_some();
        let mut basis = None;
        if self.tenant.is_some() || is_planned_on_module {
            basis = Some(deployer.settled(path).await?);
        }
        let state = self.group.view.borrow().clone();
        let is_new = state.mount(path).is_none();
        let mut warnings = Vec::new();
        if let ModuleChange::Restore { progress, .. } | ModuleChange::ImportDatabase { progress, .. } = &change {
            progress.send_replace(RestoreProgress { phase: "verifying".into(), bytes: None });
        }
        let is_restore = matches!(change, ModuleChange::Restore { .. });
        let done = match change {
            ModuleChange::DryRun(payload) => {
                let new = self.new_module(&state, payload, basis)?;
                let checked = deployer.check_settings(&new).await?;
                let mut report = deployer.dry_run(new).await?;
                report.warnings.extend(checked.warnings.iter().cloned());
                return Ok(Deployed::DryRun(Box::new(report)));
            }
            ModuleChange::Deploy(payload) => {
                let revoke_tokens = payload.revoke_tokens && is_new;
                let new = self.new_module(&state, payload, basis)?;
                let checked = deployer.check_settings(&new).await?;
                warnings.clone_from(&checked.warnings);
                if revoke_tokens {
                    deployer.check(&new).await?;
                    self.revoke_tokens(revoked).await?;
                }
                deployer.deploy(new).await?
            }
            ModuleChange::Rollback => deployer.deploy(self.previous_module(&state, basis)?).await?,
            ModuleChange::Remove { revoke_tokens } => {
                if revoke_tokens && !is_new {
                    self.revoke_tokens(revoked).await?;
                }
                Some(deployer.remove(path).await?)
            }
            ModuleChange::Restore { replaces, .. } | ModuleChange::ImportDatabase { replaces, .. }
                if replaces.is_some() && replaces != state.mount(path).map(|mount| mount.key_epoch) =>
            {
                let reason =
                    format!("another command has removed or restored the module at {path}; this one changed nothing");
                return Err(reason.into());
            }
            ModuleChange::ImportDatabase { file, baseline, progress, .. } => {
                Some(deployer.import_database((path, basis), (file, baseline), &progress).await?)
            }
            ModuleChange::Restore { backup, revoke_tokens, progress, .. } => {
                self.check_path(&state)?;
                let tenant_bytes_max = self.tenant.map(|_| self.backup_bytes_max(&state)).transpose()?;
                let CheckedBackup { payload, module, reach } =
                    deployer.read_backup(path, backup.clone(), self.limits(&state, &[])?, tenant_bytes_max).await?;
                warnings.extend(lost_hosts(&state, path, &reach).filter(|_| is_new));
                let spec = ModuleSpec { module, ..ModuleSpec::default() };
                let new = is_new.then(|| self.new_module(&state, spec, basis)).transpose()?;
                let revoke = async {
                    if revoke_tokens {
                        self.revoke_tokens(revoked).await?;
                    }
                    Ok(())
                };
                Some(deployer.restore(&payload, &backup, (new, basis), &progress, revoke).await?)
            }
        };
        let now = self.group.view.borrow().clone();
        let change = done.as_ref().and_then(|done| done.result.as_ref().ok());
        warnings.extend(lost_maintenance(&state, &now, path).map(Into::into));
        warnings.extend(now.mount(path).and_then(|mount| mount.unused_database()).map(Into::into));
        warnings.extend(missing_quota(&now, path).filter(|_| self.tenant.is_none() && done.is_some()));
        warnings.extend(unannounced_restore(&now, path).filter(|_| is_restore));
        if is_restore && now.is_paused {
            warnings
                .push("scheduled requests are paused, so leases don't expire until `raftlet schedule resume`".into());
        }
        let is_new_or_gone = is_new || now.mount(path).is_none();
        let tokens = tokens(&now, path).into_iter().filter(|_| is_new_or_gone && self.tenant.is_none());
        Ok(Deployed::Changed(Box::new(ModuleChanged {
            index: done.as_ref().map(|done| done.index),
            change: change.map(|change| change.message.clone()),
            keys_migrated: change.map(|change| change.keys_migrated),
            module: now.mount(path).map(module_status),
            maintenance_started: now.mount(path).is_some_and(|after| {
                let before = state.mount(path).filter(|before| before.restored == after.restored);
                before.is_none_or(|before| before.restarts_maintenance(after.module.compiled.digest()))
            }),
            warnings,
            tokens: tokens.map(|(name, _)| name).collect(),
            revoked_tokens: revoked.clone(),
            limits_retained: state.retained.contains_key(path) || now.retained.contains_key(path),
        })))
    }

    /// The size above which a backup can't fit into the module's quota, with and without compression.
    pub fn backup_bytes_max(&self, state: &State) -> Result<u64, Rejection> {
        let quota = self.limits(state, &[])?.store_bytes_max;
        let others = BACKUP_BYTES_MAX.saturating_add(self.idempotency_limits(state, quota).bytes_max);
        Ok(if quota == 0 { u64::MAX } else { quota.saturating_mul(2).saturating_add(others) })
    }

    /// Each module has its own quota, so a tenant may create a module only at its own path.
    fn check_path(&self, state: &State) -> Result<(), Rejection> {
        match self.tenant.map(Scope::module) {
            Some(tenant_path) if tenant_path != self.path && state.mount(self.path).is_none() => Err(format!(
                "no module is deployed at {}, and only the cluster's operators can create one other than {tenant_path}",
                self.path
            )
            .into()),
            Some(_) if state.retained.get(self.path).is_some_and(|retained| retained.was_by_host_only) => Err(format!(
                "the module that was removed at {} was deployed with --host-only, so only the cluster's operators can \
                 deploy the next one",
                self.path
            )
            .into()),
            _ => Ok(()),
        }
    }

    fn new_module(&self, state: &State, spec: ModuleSpec, basis: Option<u64>) -> Result<NewModule, Rejection> {
        self.check_path(state)?;
        let ModuleSpec { module, limits, settings: set, hosts, host_only, public, .. } = spec;
        let path = self.path;
        // Without a module in the request, redeploy the current one with the new limits or settings.
        let current = || state.mount(path).map(|mount| mount.module.active.module.clone());
        let module = Some(module).filter(|module: &Bytes| !module.is_empty()).or_else(current);
        let module =
            module.ok_or_else(|| format!("no module is deployed at {path}; give the module file to deploy there"))?;
        let mut explicit_limits: Vec<String> = limits.iter().map(|(name, _)| name.clone()).collect();
        let (given, limits) = (&limits, self.limits(state, &limits)?);
        let idempotency = self.idempotency_limits(state, limits.store_bytes_max).with(given)?;
        if self.tenant.is_some() {
            // The limits that a tenant's module declares must not override those that an operator may have set.
            let (current, default) = (json!(limits), json!(Limits::default()));
            let set = current.as_object().into_iter().flatten().filter(|(name, value)| default[name] != **value);
            explicit_limits.extend(set.map(|(name, _)| name.clone()).chain(SHARED_LIMITS.map(Into::into)));
        }
        let reach = ReachChange { hosts, is_public: public, is_by_host_only: host_only };
        Ok(NewModule { path: path.into(), module, limits, idempotency, explicit_limits, set, reach, basis })
    }

    /// The module that was at the path before the present one. A rollback by the cluster's operators restores its limits, too.
    fn previous_module(&self, state: &State, basis: Option<u64>) -> Result<NewModule, Rejection> {
        let path = self.path;
        let mount = state.mount(path).ok_or_else(|| format!("no module is deployed at {path}"))?;
        let previous = mount
            .module
            .previous
            .as_ref()
            .ok_or_else(|| format!("the module at {path} has no previous version to roll back to"))?;
        let mut new =
            self.new_module(state, ModuleSpec { module: previous.module.clone(), ..ModuleSpec::default() }, basis)?;
        if self.tenant.is_none() {
            new.limits = Limits { store_bytes_max: new.limits.store_bytes_max, ..previous.activation.limits };
        }
        Ok(new)
    }

    /// The limits of the module at the path, or of the one that was removed there, or the defaults; with those in `set` replaced.
    fn limits(&self, state: &State, set: &[(String, u64)]) -> Result<Limits, Rejection> {
        let current = state.mount(self.path).map(|mount| mount.module.active.activation.limits);
        // Without a share, one tenant could use up the disk quota, and nobody could write.
        let has_share = self.path != ROOT && state.has(Feature::StoreQuotas);
        let default = Limits {
            store_bytes_max: if has_share { self.quota_bytes / DISK_QUOTA_DIVISOR } else { 0 },
            ..Limits::default()
        };
        let current = current.or(state.retained.get(self.path).map(Retained::limits)).unwrap_or(default);
        let mut limits = json!(current);
        limits["store_bytes_max"] = json!(current.store_bytes_max);
        for (name, value) in set.iter().filter(|(name, _)| !IdempotencyLimits::NAMES.contains(&name.as_str())) {
            let limit = limits.get_mut(name).ok_or_else(|| unknown_limit(name))?;
            *limit = json!(value);
            // Only a value that doesn't fit its field can fail.
            serde_json::from_value::<Limits>(limits.clone())
                .map_err(|_| format!("{name} must be at most {}", u32::MAX))?;
        }
        serde_json::from_value(limits).map_err(|e| format!("invalid value for a limit: {e}").into())
    }

    /// The idempotency limits of the module at the path, or of the one that was removed there, or the defaults for this quota.
    fn idempotency_limits(&self, state: &State, store_bytes_max: u64) -> IdempotencyLimits {
        let current = state.mount(self.path).map(|mount| mount.module.active.activation.idempotency);
        let quota = if state.has(Feature::IdempotencyLimits) { store_bytes_max } else { 0 };
        let retained = state.retained.get(self.path).map(|retained| retained.idempotency);
        current.or(retained).unwrap_or(IdempotencyLimits::for_quota(quota))
    }

    /// Revokes the tokens that are for the module at the path alone, and adds their names to `revoked`.
    async fn revoke_tokens(&self, revoked: &mut Vec<String>) -> Result<(), ChangeError> {
        let exclusive =
            tokens(&self.group.view.borrow(), self.path).into_iter().filter(|(_, is_exclusive)| *is_exclusive);
        for (name, _) in exclusive {
            let done = self.group.deployer.change_tokens(&TokenChange::Revoke(name.clone())).await;
            done.map_err(|error| error.map_message(|reason| format!("revoking the token {name:?}: {reason}")))?;
            revoked.push(name);
        }
        Ok(())
    }
}

/// Warns if a module that has updated indexes is replaced by one that can't change them back.
fn lost_maintenance(before: &State, after: &State, path: &str) -> Option<&'static str> {
    let has_changed_indexes = !before.mount(path)?.maintenance()?.progress.changes.is_empty();
    (has_changed_indexes && !after.mount(path)?.module.compiled.description().has_maintenance).then_some(
        "this version was built with an SDK before 0.4.0, so it can't restore indexes that the replaced version has \
         changed or dropped; rebuild it with the current SDK and deploy it again",
    )
}

/// Warns if a module is created from a backup whose host names now lead nowhere. A backup doesn't grant them, because it may come from a tenant.
fn lost_hosts(state: &State, path: &str, reach: &Exposure) -> Option<String> {
    let unused = reach.names().filter(|host| state.at_host(host).is_none());
    let flags: String = unused.map(|host| format!(" --host {}", host.escape_default())).collect();
    let only = if reach.is_by_host_only() { " --host-only" } else { "" };
    (!flags.is_empty()).then(|| {
        format!(
            "the backup's host names were not restored; add them with `raftlet module deploy --at {path}{flags}{only}`"
        )
    })
}

/// Warns about a module that can use up the memory of a cluster that it shares.
fn missing_quota(state: &State, path: &str) -> Option<String> {
    let has_none = state.mount(path)?.module.active.activation.limits.store_bytes_max == 0;
    (has_none && state.mounts.len() > 1 && state.has(Feature::StoreQuotas)).then(|| {
        format!(
            "the module at {path} has no quota, so it can use up the memory that it shares with other modules; set one with \
             `raftlet module deploy --at {path} --limit store_bytes_max=SIZE`"
        )
    })
}

/// Warns if the module at this path wasn't told that it was restored.
fn unannounced_restore(state: &State, path: &str) -> Option<String> {
    let description = state.mount(path)?.module.compiled.description();
    let (reason, remedy) = match description.has_restore {
        _ if !state.has(Feature::Lifecycle) => (
            "the cluster is below feature level 4",
            "run `raftlet cluster upgrade`, deploy the module's current version",
        ),
        false => ("it was built before 0.4.0", "deploy its current version"),
        true => return None,
    };
    let users = ". Its users and its authentication are now as in the backup: check `etcdctl auth status` before its clients return";
    let users = if description.name == "etcd" { users } else { "" };
    Some(format!(
        "the module at {path} was not told about the restore, because {reason}. {}. To prevent that, {remedy}, and restore \
         again{users}",
        crate::restore::COUNTERS_ROLLED_BACK
    ))
}

/// The names that a deployment accepts as limits.
pub fn limit_names() -> Vec<String> {
    // `store_bytes_max` is serialized only if it isn't 0.
    let limits = json!(Limits { store_bytes_max: 1, ..Limits::default() });
    let names = limits.as_object().into_iter().flat_map(|limits| limits.keys().cloned());
    names.chain(IdempotencyLimits::NAMES.map(Into::into)).collect()
}

/// The error message for a name that is not among [`limit_names`].
pub fn unknown_limit(name: &str) -> String {
    format!("there is no limit {name:?}; valid limits: {}", limit_names().join(", "))
}

/// The names of the tokens with a path that give access to a module at `path`, and whether each is for nothing else.
fn tokens(state: &State, path: &str) -> Vec<(String, bool)> {
    let others = state.mounts.iter().map(|mount| mount.path()).filter(|other| *other != path);
    let modules = others.chain([path]);
    let scoped = state.tokens.values().map(|token| &token.caller).filter(|caller| caller.path.is_restricted());
    let mut found: Vec<(String, bool)> = scoped
        .filter_map(|caller| {
            let reached = caller.path.serving_modules(modules.clone());
            let by_prefix = caller.path.is_prefix() && path.starts_with(caller.path.path());
            let is_exclusive = reached == [path] && Scope::from(path).has_module(caller.path.module());
            (by_prefix || reached.contains(&path))
                .then(|| (caller.name.clone(), is_exclusive && !caller.path.is_prefix()))
        })
        .collect();
    found.sort();
    found
}
