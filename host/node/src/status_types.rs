//! Converts the state of modules and of a suspended node to the types of `/_/status`.

use raftlet_admin::{HoldStatus, IdempotencyStatus, MaintenanceStatus, MigrationStatus, ModuleStatus};
use raftlet_program::{Description, Scope};
use raftlet_state::health::{Health, MismatchCause};
use raftlet_state::idempotency::IdempotencyLimits;
use raftlet_state::{Activation, Maintenance, Mount, State};

pub(super) fn hold_status(health: &Health) -> Option<HoldStatus> {
    if let Some(mismatch) = &health.mismatch {
        let reason =
            if matches!(mismatch.reason, MismatchCause::NoMajority { .. }) { "no-majority" } else { "suspicion" };
        return Some(HoldStatus {
            reason: reason.into(),
            index: mismatch.index,
            skip: None,
            detail: mismatch.to_string(),
        });
    }
    let poison = health.poison.as_ref()?;
    let skip = Some(format!("{}:{}", poison.index, poison.checksum));
    Some(HoldStatus { reason: "entry".into(), index: poison.index, skip, detail: poison.to_string() })
}

pub(super) fn module_status(mount: &Mount) -> ModuleStatus {
    let Mount { module, map, idempotency, migration, reach, .. } = mount;
    let Description { name, version, schema, routes, .. } = module.compiled.description();
    let Activation { path, digest, limits, idempotency: idempotency_limits, .. } = &module.active.activation;
    let IdempotencyLimits { window_ms, keys_max, bytes_max } = *idempotency_limits;
    ModuleStatus {
        path: path.clone(),
        name: name.clone(),
        version: version.clone(),
        schema: *schema,
        routes: routes.to_vec(),
        digest: hex::encode(digest),
        previous_digest: module.previous.as_ref().map(|previous| hex::encode(previous.activation.digest)),
        keys: map.len(),
        bytes: map.bytes(),
        limits: *limits,
        hosts: reach.names().cloned().collect(),
        host_only: reach.is_by_host_only(),
        public: reach.is_public,
        idempotency: IdempotencyStatus {
            window_ms,
            keys: idempotency.keys(),
            keys_max,
            bytes: idempotency.bytes(),
            bytes_max,
            anonymous_keys: idempotency.anonymous().keys,
            anonymous_bytes: idempotency.anonymous().bytes,
            client_sessions: idempotency.sessions(),
        },
        migration: migration.as_ref().map(|migration| MigrationStatus {
            from_schema: migration.from_schema,
            steps: migration.steps,
            failed: migration.failed.clone(),
        }),
        maintenance: mount.maintenance().map(|Maintenance { steps, failed, progress, .. }| MaintenanceStatus {
            done: progress.is_done,
            steps,
            failed,
            changes: progress.changes,
            warnings: progress.warnings,
        }),
    }
}

/// The modules that serve paths in this scope, or all modules without a scope. A new module is left out until it is
/// compiled, because it has no description before that.
pub(super) fn visible_mounts<'s>(state: &'s State, scope: Option<&Scope>) -> impl Iterator<Item = &'s Mount> {
    let serving = scope.map(|scope| scope.serving_modules(state.mounts.iter().map(|mount| mount.path())));
    let is_visible = move |mount: &&Mount| serving.as_ref().is_none_or(|serving| serving.contains(&mount.path()));
    state.mounts.iter().map(|mount| &**mount).filter(|mount| mount.is_compiled()).filter(is_visible)
}
