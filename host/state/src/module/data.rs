//! An operator's changes to a module's data: `raftlet data import` and `delete` (`Feature::DataChanges`). The changes of
//! one entry are applied together or not at all. Records go through the module, which keeps their indexes consistent.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftlet_contract::record_keys::{INDEX, RECORD};
use raftlet_contract::{Header, Method, Request};
use raftlet_program::schedule::{self, Failed, RESERVED, ScheduledRequest};
use raftlet_program::{Cause, CommandStore, KeyRange, Limits, LocalFault, Order, RecordChange, Table};
use serde::{Deserialize, Serialize};

use super::Mount;
use super::maintenance::{Rehearsal, truncate_message};
use super::task::Effects;
use crate::EntryContext;

/// Upper bound on a command number that comes from outside, so that counting on from it can't overflow.
pub const COMMAND_NUMBER_MAX: u64 = 1 << 62;

/// The payload of [`raftlet_entry::Kind::ChangeData`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataChangePayload {
    pub path: String,
    /// The module's command number is raised to this, because imported data may have ids that were derived from lower ones.
    pub next_command: u64,
    /// Store records even if they are invalid or violate a unique index.
    pub force: bool,
    /// Each with its line number, for errors.
    pub changes: Vec<(u64, DataChange)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataChange {
    Record(RecordChange),
    Set {
        key: Vec<u8>,
        value: Vec<u8>,
    },
    Delete {
        key: Vec<u8>,
    },
    Schedule(Box<ScheduledChange>),
    /// SQL statements, as the only change of their entry: see `sql.rs`.
    Sql(String),
}

/// A scheduled request. With an `error`, one that has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledChange {
    pub name: String,
    pub time_ms: u64,
    pub method: String,
    pub path: String,
    pub query: String,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
    pub error: Option<String>,
}

/// Why the change in this line was rejected. Line 0 stands for all changes of the entry.
pub type BadLine = (u64, String);

impl DataChangePayload {
    /// Returns None if the bytes are not a valid entry of this kind.
    pub fn read(bytes: &[u8]) -> Option<DataChangePayload> {
        postcard::from_bytes(bytes).ok()
    }

    /// Reads only `path` and `next_command`.
    pub fn head(bytes: &[u8]) -> Option<(String, u64)> {
        postcard::from_bytes(bytes).ok()
    }

    pub fn to_bytes(&self) -> Bytes {
        postcard::to_allocvec(self).expect("numbers and text can be encoded").into()
    }
}

impl Mount {
    /// The table that the module declares under this name.
    pub fn table(&self, name: &str) -> Option<&Table> {
        self.module.compiled.description().tables.iter().find(|table| table.name == name)
    }

    /// The declared table to which a store key belongs, the byte that follows its name, and the rest of the key.
    pub fn table_of<'k>(&self, key: &'k [u8]) -> Option<(&Table, u8, &'k [u8])> {
        self.module.compiled.description().tables.iter().find_map(|table| {
            let (kind, rest) = key.strip_prefix(table.name.as_bytes())?.split_first()?;
            [RECORD, INDEX].contains(kind).then_some((table, *kind, rest))
        })
    }

    /// If any change is rejected, nothing has changed.
    pub(crate) fn change_data(
        &mut self,
        now: &EntryContext,
        payload: &DataChangePayload,
        effects: &mut Effects,
    ) -> Result<Vec<BadLine>, LocalFault> {
        let (mount, mut rejections) = (self.clone(), Vec::new());
        let result = self.step(now, self.bytes_max(now, 0, 0), |mut store| {
            let mut records = Vec::new();
            let mut deleted = BTreeMap::<&str, BTreeSet<Vec<u8>>>::new();
            for (line, change) in &payload.changes {
                let applied = match change {
                    DataChange::Record(record) if mount.table(&record.table).is_some() => {
                        records.push((*line, record));
                        Ok(())
                    }
                    DataChange::Record(record) => delete_undeclared(&mut *store, record)
                        .map(|key| _ = deleted.entry(&record.table).or_default().insert(key)),
                    DataChange::Set { key, value } => mount.set(&mut *store, key, value),
                    DataChange::Delete { key } => mount.delete(&mut *store, key),
                    DataChange::Schedule(request) => put_scheduled(&mut *store, request, mount.limits()),
                    DataChange::Sql(_) => Err("SQL can't be combined with other changes".into()),
                };
                rejections.extend(applied.err().map(|reason| (*line, reason)));
            }
            deleted.iter().for_each(|(table, keys)| delete_entries(&mut *store, table, keys));
            if !records.is_empty() {
                let (lines, records): (Vec<u64>, Vec<_>) = records.into_iter().unzip();
                let context = mount.step_context(now, 0);
                let (result, returned) =
                    mount.module.compiled.change_records(&records, payload.force, &context, store)?;
                store = returned;
                let line = |position: u32| lines.get(position as usize).copied().unwrap_or(0);
                match result {
                    Ok(rejected) => {
                        rejections.extend(rejected.into_iter().map(|(at, reason)| (line(at), truncate_message(reason))))
                    }
                    Err(reason) => return Ok((Err(reason), store)),
                }
            }
            Ok((if rejections.is_empty() { Ok(()) } else { Err(String::new().into()) }, store))
        })?;
        match result {
            Ok(((), writes)) => effects.wrote(now, self.path(), writes),
            Err(reason) => {
                rejections.extend((!reason.message.is_empty()).then(|| (0, truncate_message(reason.message))));
                rejections.sort();
                return Ok(rejections);
            }
        }
        self.first_command = self.first_command.max(payload.next_command.min(COMMAND_NUMBER_MAX));
        if let Some(migration) = &mut self.migration {
            migration.failed = None;
        }
        // The change may have fixed the cause of a warning or, if it was forced, added one.
        if payload.force || self.maintenance().is_some_and(|maintenance| maintenance.needs_attention()) {
            self.start_maintenance(now, (Cause::Recheck, &Rehearsal::default()), effects)?;
            self.continue_maintenance(now, effects)?;
        }
        Ok(rejections)
    }

    fn limits(&self) -> &Limits {
        &self.module.active.activation.limits
    }

    fn check_raw_key(&self, key: &[u8]) -> Result<(), String> {
        if *key >= RESERVED[..] {
            return Err("keys that begin with eight bytes 0xff are reserved".into());
        }
        match self.table_of(key) {
            Some((table, ..)) => {
                Err(format!("the key belongs to the table {:?}; change the record instead", table.name))
            }
            None => Ok(()),
        }
    }

    fn set(&self, store: &mut dyn CommandStore, key: &[u8], value: &[u8]) -> Result<(), String> {
        self.check_raw_key(key)?;
        check_size("key", key.len(), self.limits().key_bytes_max)?;
        check_size("value", value.len(), self.limits().value_bytes_max)?;
        store.set(key, value);
        Ok(())
    }

    fn delete(&self, store: &mut dyn CommandStore, key: &[u8]) -> Result<(), String> {
        self.check_raw_key(key)?;
        if store.delete(key) { Ok(()) } else { Err("the key doesn't exist".into()) }
    }
}

fn check_size(subject: &str, bytes: usize, bytes_max: u32) -> Result<(), String> {
    if bytes <= bytes_max as usize {
        Ok(())
    } else {
        Err(format!("the {subject} has {bytes} bytes, but the limit is {bytes_max}"))
    }
}

/// Deletes a record of a table that the module doesn't declare, and returns its store key.
fn delete_undeclared(
    store: &mut dyn CommandStore,
    RecordChange { table, key, json }: &RecordChange,
) -> Result<Vec<u8>, String> {
    if !json.is_empty() {
        return Err(format!("the module doesn't declare the table {table:?}"));
    }
    let key = [table.as_bytes(), &[RECORD], key].concat();
    if store.delete(&key) { Ok(key) } else { Err(format!("the table {table:?} has no such record")) }
}

/// Deletes the index entries that point at these records. Without the module, they can only be found by a scan.
fn delete_entries(store: &mut dyn CommandStore, table: &str, records: &BTreeSet<Vec<u8>>) {
    let [start, end] = [INDEX, INDEX + 1].map(|kind| [table.as_bytes(), &[kind]].concat());
    let entries = store.scan(KeyRange { start: Some(&start), end: Some(&end), order: Order::Ascending });
    let keys: Vec<_> = entries.filter(|(_, value)| records.contains(*value)).map(|(key, _)| key.to_vec()).collect();
    keys.iter().for_each(|key| _ = store.delete(key));
}

fn put_scheduled(store: &mut dyn CommandStore, change: &ScheduledChange, limits: &Limits) -> Result<(), String> {
    let ScheduledChange { name, time_ms, method, path, query, headers, body, error } = change.clone();
    let method = Method::of_name(&method).filter(|method| !method.is_query());
    let method = method.ok_or("a scheduled request must be a POST, PUT, PATCH or DELETE")?;
    if !path.starts_with('/') {
        return Err("the path of a scheduled request must begin with /".into());
    }
    let headers = headers.into_iter().map(|(name, value)| Header { name: name.to_lowercase(), value: value.into() });
    let scheduled = ScheduledRequest::new(name, Request { method, path, query, headers: headers.collect(), body });
    check_size("scheduled request's name", scheduled.name.len(), limits.key_bytes_max)?;
    check_size("scheduled request", scheduled.bytes(), limits.value_bytes_max)?;
    match error {
        Some(reason) => schedule::put_failed(store, time_ms, &Failed { scheduled, reason: truncate_message(reason) }),
        None => schedule::put(store, time_ms, &scheduled),
    }
    Ok(())
}
