//! Restores one module in a running cluster. The backup is validated on this node, written to the log in chunks, and then
//! loaded by a single entry (`state/src/module/restore.rs`). Until that entry, the module keeps its data.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_entry::Kind;
use raftlet_program::{ChangeError, Description, Feature, RestoreProgress};
use raftlet_state::snapshot::read_module;
use raftlet_state::{Deployed, RestoreOrder};
use tokio::sync::watch;

use super::Deployer;
use super::deploy::{ATTEMPTS, check_command_number};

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

    /// Replaces a module's data with that of a backup. For `basis`, see [`NewModule::basis`](crate::NewModule::basis).
    ///
    /// # Errors
    /// As for [`Deployer::deploy`].
    pub async fn restore(
        &self,
        order: &RestoreOrder,
        backup: &Bytes,
        basis: Option<u64>,
        progress: &watch::Sender<RestoreProgress>,
    ) -> Result<Arc<Deployed>, ChangeError> {
        let report = |phase, bytes| _ = progress.send_replace(RestoreProgress { phase, bytes });
        let _slot = self.upload_slot().await;
        let order =
            RestoreOrder { rehearsal: self.rehearse_restore(order.clone(), backup.clone()).await?, ..order.clone() };
        for _ in 0..ATTEMPTS {
            let Some(id) = self.upload(backup, |bytes| report("replicating", Some(bytes))).await? else { continue };
            report("loading", None);
            return self.change_at(id, Kind::RestoreModule, order.to_bytes(), basis).await;
        }
        Err("the backup upload failed repeatedly, probably because the leader keeps changing; nothing has changed, \
             so try again when the cluster is stable"
            .to_owned()
            .into())
    }
}
