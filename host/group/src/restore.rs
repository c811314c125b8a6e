//! Restores one module in a running cluster. The backup is validated on this node, written to the log in chunks, and then
//! loaded by a single entry (`state/src/module/restore.rs`). Until that entry, the module keeps its data.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_entry::{BatchId, Kind};
use raftlet_program::{ChangeError, Description, Feature, RestoreProgress};
use raftlet_state::snapshot::read_module;
use raftlet_state::{Deployed, RestoreOrder};
use tokio::sync::watch;

use super::deploy::{ATTEMPTS, check_command_number};
use super::{Deployer, NewModule};

/// A valid backup of a module.
pub struct CheckedBackup {
    /// The payload that restores it.
    pub order: RestoreOrder,
    /// The module's bytes.
    pub module: Bytes,
    pub store_bytes: u64,
}

impl Deployer {
    /// Parses a module backup (`raftlet_state::snapshot::write_module`) that is to be restored at this path. A tenant's
    /// backup comes with a limit on its decompressed size.
    ///
    /// # Errors
    /// The backup is invalid, or this cluster can't run its module.
    pub async fn read_backup(
        &self,
        path: &str,
        backup: Bytes,
        tenants_bytes_max: Option<u64>,
    ) -> Result<CheckedBackup, String> {
        self.view.borrow().check_level(Feature::ModuleRestore.level(), "single-module backups are")?;
        let (compiler, level) = (self.compiler.clone(), self.view.borrow().level);
        let cluster_number = self.view.borrow().first_command;
        let read = tokio::task::spawn_blocking(move || -> Result<_, String> {
            let loaded = read_module(&[backup], level, tenants_bytes_max.unwrap_or(u64::MAX))?;
            if tenants_bytes_max.is_some() {
                check_command_number(loaded.header.mounts[0].first_command, cluster_number)?;
            }
            let activation = &loaded.header.mounts[0].activation;
            let store_bytes = loaded.stores.iter().map(|(store, _)| store.bytes()).sum();
            let module = loaded.module(activation);
            let limits = activation.limits.of_engine(compiler.identity(level));
            compiler.check(&module, limits)?;
            let program = compiler.compile(&module, limits)?;
            Ok((program.description().clone(), module, store_bytes, loaded.header.mounts[0].migration.clone()))
        });
        let (Description { name, schema, .. }, module, store_bytes, migration) =
            read.await.map_err(|e| e.to_string())??;
        let order = RestoreOrder { path: path.into(), name, schema, rehearsal: Vec::new() };
        // Below feature level 4, nothing checks this when the entry is applied.
        let deployed = self.view.borrow().mount(path).map(|mount| mount.module.program.description().clone());
        if let Some(deployed) = deployed.filter(|deployed| deployed.name == order.name) {
            order.check_migration(migration.as_ref(), deployed.schema)?;
        }
        Ok(CheckedBackup { order, module, store_bytes })
    }

    /// Replaces a module's data with that of a backup. For `basis`, see [`NewModule::basis`]. At an unused path, `new` is the
    /// module to create.
    ///
    /// # Errors
    /// As for [`Deployer::deploy`].
    pub async fn restore(
        &self,
        order: &RestoreOrder,
        backup: &Bytes,
        (new, basis): (Option<NewModule>, Option<u64>),
        progress: &watch::Sender<RestoreProgress>,
    ) -> Result<Arc<Deployed>, ChangeError> {
        let Some(new) = new else { return self.load_backup(order, backup, None, basis, progress).await };
        // Clients must not find an empty module during a long upload. Below level 4, the module's upload could evict it.
        let mut uploaded = None;
        if self.view.borrow().has(Feature::LargeRestores) {
            let _slot = self.upload_slot().await;
            uploaded = Some(self.upload_backup(backup, progress).await?);
        }
        let created = self.deploy(new).await?.map(|created| created.index);
        self.load_backup(order, backup, uploaded, created.or(basis), progress).await
    }

    /// Uploads the backup, unless that is done, and has the module load it.
    async fn load_backup(
        &self,
        order: &RestoreOrder,
        backup: &Bytes,
        uploaded: Option<BatchId>,
        basis: Option<u64>,
        progress: &watch::Sender<RestoreProgress>,
    ) -> Result<Arc<Deployed>, ChangeError> {
        let _slot = if uploaded.is_none() { Some(self.upload_slot().await) } else { None };
        let order =
            RestoreOrder { rehearsal: self.rehearse_restore(order.clone(), backup.clone()).await?, ..order.clone() };
        let id = match uploaded {
            Some(id) => id,
            None => self.upload_backup(backup, progress).await?,
        };
        progress.send_replace(RestoreProgress { phase: "loading", bytes: None });
        self.change_at(id, Kind::RestoreModule, order.to_bytes(), basis).await
    }

    async fn upload_backup(
        &self,
        backup: &Bytes,
        progress: &watch::Sender<RestoreProgress>,
    ) -> Result<BatchId, String> {
        let report = |bytes| _ = progress.send_replace(RestoreProgress { phase: "replicating", bytes: Some(bytes) });
        for _ in 0..ATTEMPTS {
            if let Some(id) = self.upload(backup, report).await? {
                return Ok(id);
            }
        }
        Err("the backup upload failed repeatedly, probably because the leader keeps changing; nothing has changed, \
             so try again when the cluster is stable"
            .into())
    }
}
