//! Replaces one module's data with that of a backup, in a running cluster. The module's code, limits and settings stay,
//! and its command numbers never go back. `lifecycle.rs` tells the module about it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::digest::Link;
use crate::idempotency::IdempotencyTable;
use crate::module::lifecycle::command_number_after_restore;
use crate::module::maintenance::Rehearsal;
use crate::module::sql::applied_suffix;
use crate::module::task::Effects;
use crate::module::{Migration, Mount};
use crate::snapshot::BackupBounds;
use crate::snapshot::read_module;
use crate::{Activation, Change, EntryContext, Exposure};
use raftlet_entry::BatchId;
use raftlet_program::Rejection;
use raftlet_program::RejectionCause;
use raftlet_program::{Cause, Feature, LifecycleEvent, LocalFault};

/// The payload of [`raftlet_entry::Kind::RestoreModule`]. The backup is uploaded in chunks before this entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePayload {
    pub path: String,
    /// The name and the schema of the module in the backup. They are in the entry because finding them out means
    /// running that module.
    pub name: String,
    pub schema: u32,
    /// The result of the proposer's rehearsal of the module's maintenance. From feature level 4 it is appended after
    /// the other fields.
    #[serde(skip)]
    pub rehearsal: Vec<u8>,
}

/// In the place of a module's name, it says that the upload is a SQLite file. The baseline then takes the place of the rehearsal.
const DATABASE: &str = "\0database";

impl RestorePayload {
    /// Imports a database file instead of a backup. The migrations up to the number `baseline` count as applied to it.
    pub fn of_database(path: &str, baseline: Option<u64>) -> RestorePayload {
        let rehearsal = postcard::to_allocvec(&baseline).expect("a number can be encoded");
        RestorePayload { path: path.into(), name: DATABASE.into(), schema: 0, rehearsal }
    }

    /// None unless this imports a database file.
    fn baseline(&self) -> Option<Option<u64>> {
        postcard::from_bytes(&self.rehearsal).ok().filter(|_| self.name == DATABASE)
    }

    /// Returns None if the bytes are not a valid restore entry.
    pub fn read(bytes: &[u8]) -> Option<RestorePayload> {
        let (payload, rehearsal) = postcard::take_from_bytes(bytes).ok()?;
        Some(RestorePayload { rehearsal: rehearsal.to_vec(), ..payload })
    }

    pub fn to_bytes(&self) -> Bytes {
        let bytes = postcard::to_allocvec(self).expect("numbers and text can be encoded");
        [&bytes[..], &self.rehearsal].concat().into()
    }

    /// Checks that a module with this schema can take over the data of the backup, which has this migration.
    ///
    /// # Errors
    /// The data is in two formats, and the migration's cursor means nothing to a module with another schema.
    pub fn check_migration(&self, migration: Option<&Migration>, schema: u32) -> Result<(), Rejection> {
        let Some(Migration { from_schema, .. }) = migration.filter(|_| self.schema != schema) else { return Ok(()) };
        Err(format!(
            "the backup was taken during the migration from schema {from_schema} to {}, which only a module with that \
             schema can finish, but the module at this path has schema {schema}; restore it at an unused path, which \
             deploys the backup's module, and take a new backup there when the migration has ended",
            self.schema
        )
        .into())
    }
}

/// The payload of [`raftlet_entry::Kind::CreateFromBackup`]. One entry does both steps, so that no request finds the module
/// empty. It directly follows the module's upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Creation {
    pub activation: Activation,
    pub reach: Exposure,
    /// The id that follows the backup's upload.
    pub backup: BatchId,
    pub payload: RestorePayload,
}

impl Creation {
    /// Encodes it as a deployment, with the rest in the place of the rehearsal.
    pub fn to_bytes(&self) -> Bytes {
        let backup = postcard::to_allocvec(&self.backup).expect("numbers can be encoded");
        self.activation.to_rehearsed_payload(Some(&self.reach), &[&backup[..], &self.payload.to_bytes()].concat())
    }

    pub(crate) fn read(bytes: &[u8]) -> Option<Creation> {
        let (activation, reach, rest) = Activation::read_payload(bytes).ok()?;
        let (backup, payload) = postcard::take_from_bytes(rest).ok()?;
        Some(Creation { activation, reach: reach?, backup, payload: RestorePayload::read(payload)? })
    }
}

impl Mount {
    /// Restores a backup. The inner error is a rejection, after which nothing has changed.
    pub(crate) fn restore(
        &mut self,
        now: &EntryContext,
        payload: &RestorePayload,
        backup: &[Bytes],
        effects: &mut Effects,
    ) -> Result<Result<Change, Rejection>, LocalFault> {
        if let Some(baseline) = payload.baseline().filter(|_| now.has(Feature::Sql)) {
            return self.import_database(now, (backup, baseline), effects);
        }
        let description = self.module.compiled.description();
        if description.name != payload.name {
            return Ok(Err(format!(
                "the backup belongs to the module {:?}, but the module at this path is {:?}; restore it at a path \
                 with the same module",
                payload.name, description.name
            )
            .into()));
        }
        // The proposer has checked the size.
        let mut loaded = match read_module(backup, now.level, BackupBounds::NONE) {
            Ok(loaded) => loaded,
            Err(reason) => return Ok(Err(reason)),
        };
        let (Some((map, records)), Some(head)) = (loaded.stores.pop(), loaded.header.mounts.pop()) else {
            return Ok(Err("the backup has no module".into()));
        };
        let (bytes, bytes_max) = (map.bytes(), self.module.active.activation.limits.store_bytes_max);
        if bytes_max > 0 && bytes > bytes_max {
            return Ok(Err(format!(
                "the backup has {bytes} bytes of data, but the module's quota is {bytes_max}; raise store_bytes_max \
                 first"
            )
            .into()));
        }
        if let Err(reason) = self.check_alarm(now, &map) {
            return Ok(Err(reason));
        }
        let Ok(mut idempotency) = IdempotencyTable::restore_backup(&records, now.has(Feature::ClientSessions)) else {
            return Ok(Err("the backup's idempotency keys can't be read".into()));
        };
        if now.has(Feature::IdempotencyLimits)
            && let Err(reason) = idempotency.fit_backup(now.time_ms, &self.module.active.activation.idempotency)
        {
            return Ok(Err(reason.into()));
        }
        let schema = description.schema;
        if now.has(Feature::StrictMigrations)
            && let Err(reason) = payload.check_migration(head.migration.as_ref(), schema)
        {
            return Ok(Err(reason));
        }
        let migration = head.migration.or_else(|| (payload.schema != schema).then(|| Migration::from(payload.schema)));
        let first_command = match now.has(Feature::Lifecycle) {
            true => command_number_after_restore(head.first_command, now.time_ms).max(self.first_command + 1),
            false => self.first_command.max(head.first_command),
        };
        let mut restored = Mount {
            map,
            idempotency,
            migration,
            first_command,
            // Makes this module's subscribers run their queries again.
            restored: now.log_id.index,
            // With the old key, login sessions that have ended since the backup would be valid again.
            key_epoch: if now.has(Feature::RestoreRekeys) { now.log_id.index } else { self.key_epoch },
            ..self.clone()
        };
        let mut hash = blake3::Hasher::new();
        backup.iter().for_each(|chunk| _ = hash.update(chunk));
        effects.links.push(Link::Digest(hash.finalize().into()));
        let applied = match restored.migrate_sql(now, effects)? {
            Ok(applied) => applied,
            Err(reason) => return Ok(Err(format!("on the backup's database, {reason}. Nothing has changed").into())),
        };
        restored.start_maintenance(now, (Cause::Restore, &Rehearsal::read(&payload.rehearsal)), effects)?;
        let mut keys_migrated = 0;
        if restored.migration.is_some() {
            match restored.migrate(now)? {
                Ok(writes) => {
                    keys_migrated = writes.count();
                    effects.wrote(now, self.path(), writes);
                }
                Err(reason) => {
                    return Ok(Err(RejectionCause::Migration
                        .with(format!("migration from schema {} failed: {reason}", payload.schema))));
                }
            }
        }
        if now.has(Feature::Lifecycle) {
            let live = match self.before_restore(now)? {
                Ok(live) => live,
                Err(reason) => {
                    return Ok(Err(format!(
                        "the module failed to read what it keeps of its present data, such as etcd's users: {reason}. Nothing has \
                         changed; raise the limit that it has reached, or remove the module and restore again to keep nothing"
                    ).into()));
                }
            };
            if let Err(reason) = restored.notify(now, LifecycleEvent::Restored { live: &live }, effects)? {
                return Ok(Err(format!(
                    "the module failed when it was told about the restore: {reason}. Nothing has changed; deploy a corrected \
                     version, and restore again"
                ).into()));
            }
        }
        *self = restored;
        self.continue_maintenance(now, effects)?;
        let message = format!("restored the module at {} from the backup: {}", self.path(), self.keys_text());
        Ok(Ok(Change { message: message + &applied_suffix(&applied), keys_migrated, rows: applied.into() }))
    }
}
