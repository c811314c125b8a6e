//! Restores one module in a running cluster. The backup is validated on this node, written to the log in chunks, and then
//! loaded by a single entry (`state/src/module/restore.rs`). Until that entry, the module keeps its data.

use std::sync::Arc;

use crate::rehearsal::on_thread;
use crate::upload::Upload;
use bytes::Bytes;
use raftlet_admin::RestoreProgress;
use raftlet_budget::memory;
use raftlet_entry::Kind;
use raftlet_program::Limits;
use raftlet_program::Rejection;
use raftlet_program::{ChangeError, Description, Feature};
use raftlet_state::snapshot::BackupBounds;
use raftlet_state::snapshot::{BACKUP_BYTES_MAX, read_module};
use raftlet_state::{Active, ChangeResult, Creation, Exposure, RestorePayload};
use tokio::sync::{MutexGuard, watch};

use super::deploy::{ATTEMPTS, check_command_number};
use super::{Deployer, NewModule};

/// A valid backup of a module.
pub struct CheckedBackup {
    /// The payload that restores it.
    pub payload: RestorePayload,
    /// The module's bytes.
    pub module: Bytes,
    /// The host names that the module had.
    pub reach: Exposure,
}

impl Deployer {
    /// Parses a module backup (`raftlet_state::snapshot::write_module`) that is to be restored at this path. Its module
    /// runs under `limits`, never under those in the file. A tenant's backup comes with a limit on its decompressed size.
    ///
    /// # Errors
    /// The backup is invalid, or this cluster can't run its module.
    pub async fn read_backup(
        &self,
        path: &str,
        backup: Bytes,
        limits: Limits,
        tenants_bytes_max: Option<u64>,
    ) -> Result<CheckedBackup, Rejection> {
        self.view.borrow().check_level(Feature::ModuleRestore.level(), "single-module backups are")?;
        let (compiler, level) = (self.compiler.clone(), self.view.borrow().level);
        let cluster_number = self.view.borrow().first_command;
        let read = on_thread(move || {
            // Each node holds the file too, and data takes more memory than its size.
            let spare_bytes = memory::latest().spare_bytes().saturating_sub(backup.len() as u64) / 3 * 2;
            let bounds = BackupBounds {
                memory_bytes: tenants_bytes_max.unwrap_or(u64::MAX).min(spare_bytes),
                store_bytes: if limits.store_bytes_max == 0 { u64::MAX } else { limits.store_bytes_max },
            };
            let mut loaded = read_module(&[backup], level, bounds)?;
            loaded.stores.clear();
            if tenants_bytes_max.is_some() {
                check_command_number(loaded.header.mounts[0].first_command, cluster_number)?;
            }
            let activation = &loaded.header.mounts[0].activation;

            let module = loaded.module(activation);
            let limits = limits.of_engine(compiler.identity(level));
            compiler.check(&module, limits)?;
            let compiled = compiler.compile(&module, limits)?;
            Ok((compiled.description().clone(), module, loaded.header.mounts[0].clone()))
        });
        let (Description { name, schema, .. }, module, head) = read.await?;
        let payload = RestorePayload { path: path.into(), name, schema, rehearsal: Vec::new() };
        // Below feature level 4, nothing checks this when the entry is applied.
        let deployed = self.view.borrow().mount(path).map(|mount| mount.module.compiled.description().clone());
        if let Some(deployed) = deployed.filter(|deployed| deployed.name == payload.name) {
            payload.check_migration(head.migration.as_ref(), deployed.schema)?;
        }
        Ok(CheckedBackup { payload, module, reach: head.reach })
    }

    /// Replaces a module's data with that of a backup. For `basis`, see [`NewModule::basis`]. At an unused path, `new` is the
    /// module to create, and `before_creation` runs as late as possible before that.
    ///
    /// # Errors
    /// As for [`Deployer::deploy`].
    pub async fn restore(
        &self,
        payload: &RestorePayload,
        backup: &Bytes,
        (new, basis): (Option<NewModule>, Option<u64>),
        progress: &watch::Sender<RestoreProgress>,
        before_creation: impl Future<Output = Result<(), ChangeError>>,
    ) -> Result<Arc<ChangeResult>, ChangeError> {
        let _turn = self.turn_to_restore(backup).await;
        let is_atomic = self.view.borrow().has(Feature::LargeRestores);
        match new {
            None => self.replace_data(payload, backup, basis, progress).await,
            Some(new) if is_atomic => self.create_from_backup(new, payload, backup, progress, before_creation).await,
            Some(new) => {
                before_creation.await?;
                let basis = self.deploy(new).await?.map(|created| created.index).or(basis);
                let restored = self.replace_data(payload, backup, basis, progress).await;
                restored.map_err(|error| error.after(&format!("an empty module was deployed at {}", payload.path)))
            }
        }
    }

    async fn replace_data(
        &self,
        payload: &RestorePayload,
        backup: &Bytes,
        basis: Option<u64>,
        progress: &watch::Sender<RestoreProgress>,
    ) -> Result<Arc<ChangeResult>, ChangeError> {
        let _slot = self.upload_slot().await;
        let rehearsal = self.rehearse_restore(payload.clone(), backup.clone(), None).await?;
        let upload = self.upload_all(backup, reporter(progress)).await?;
        progress.send_replace(RestoreProgress { phase: "loading".into(), bytes: None });
        upload.commit(Kind::RestoreModule, RestorePayload { rehearsal, ..payload.clone() }.to_bytes(), basis).await
    }

    /// Creates a module that has the backup's data from its first moment. The entry can't undo the creation if the module
    /// rejects the data, so both are rehearsed.
    async fn create_from_backup(
        &self,
        new: NewModule,
        payload: &RestorePayload,
        backup: &Bytes,
        progress: &watch::Sender<RestoreProgress>,
        before_creation: impl Future<Output = Result<(), ChangeError>>,
    ) -> Result<Arc<ChangeResult>, ChangeError> {
        self.bootstrapped().await?;
        let mut activation = self.activation(&new)?;
        let reach = self.view.borrow().reach(&new.path, &new.reach)?.unwrap_or_default();
        let _slot = self.upload_slot().await;
        let compiled = self.compile(activation.clone(), new.module.clone()).await?;
        activation.limits = activation.limits.at_least(&compiled.description().limits, &new.explicit_limits);
        let created = (Active { activation: activation.clone(), module: new.module.clone() }, compiled);
        let rehearsal = self.rehearse_restore(payload.clone(), backup.clone(), Some(created)).await?;
        let upload_module = async || {
            let upload = self.upload_all(&new.module, |_| {}).await?;
            self.prepare(upload.id, &activation, false).await.map(|()| upload)
        };
        // The backup comes last, because a large upload expires soon.
        let mut module = upload_module().await?;
        let mut backup = self.upload_all(backup, reporter(progress)).await?;
        // If that took long, the module's upload has expired or was evicted.
        if self.view.borrow().uploads.completed(module.id).is_none() {
            module = upload_module().await?;
        }
        before_creation.await?;
        progress.send_replace(RestoreProgress { phase: "loading".into(), bytes: None });
        let creation =
            Creation { activation, reach, backup: backup.id, payload: RestorePayload { rehearsal, ..payload.clone() } };
        let since = || self.view.borrow().mount(&new.path).map(|mount| mount.since);
        let before = since();
        backup.is_abandoned = false;
        let result = module.commit(Kind::CreateFromBackup, creation.to_bytes(), new.basis).await;
        backup.is_abandoned = matches!(result, Err(ChangeError::Outdated | ChangeError::Rejected(_)));
        result.map_err(|error| match error {
            // The module can reject the data although the rehearsal has passed, for example because of the time.
            ChangeError::Rejected(_) if since().is_some() && since() != before => {
                error.after(&format!("a module was deployed at {}, and may be empty", new.path))
            }
            error => error,
        })
    }

    /// Large uploads take turns.
    pub(super) async fn turn_to_restore(&self, upload: &Bytes) -> Option<MutexGuard<'_, ()>> {
        if upload.len() as u64 > BACKUP_BYTES_MAX { Some(self.large_restore.lock().await) } else { None }
    }

    pub(super) async fn upload_all(&self, upload: &Bytes, report: impl Fn(u64)) -> Result<Upload<'_>, Rejection> {
        for _ in 0..ATTEMPTS {
            if let Some(upload) = self.upload(upload, &report).await? {
                return Ok(upload);
            }
        }
        Err("the backup upload failed repeatedly, probably because the leader keeps changing; nothing has changed, \
             so try again when the cluster is stable"
            .into())
    }
}

pub(super) fn reporter(progress: &watch::Sender<RestoreProgress>) -> impl Fn(u64) {
    |bytes| _ = progress.send_replace(RestoreProgress { phase: "replicating".into(), bytes: Some(bytes) })
}
