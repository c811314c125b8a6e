//! Writes and deletes a record together with its index entries.
//!
//! A record's present entries are computed from its stored JSON. That is exact because `verify.rs` makes all entries
//! match the module's code whenever either has been replaced. For a record that can't be read, it leaves a note that
//! lists them.

use std::fmt;

use super::readiness::{Readiness, not_ready, state_key};
use super::table::{Derived, Table};
use super::{Index, Taken};
use crate::guest::{KeyRange, Store, StoreView, migration, sizes_max};
use crate::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::web::Problem;

/// Why [`Store::try_save`] has written nothing. Its message names the table, the key and, if there is one, the index.
/// `?` converts it to a [`Problem`]: 409 for a unique-constraint violation, and 422 otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SaveError {
    message: String,
    taken: Option<Taken>,
}

impl SaveError {
    /// Returns the unique-constraint violation, if that is the cause.
    pub fn taken(&self) -> Option<&Taken> {
        self.taken.as_ref()
    }
}

impl fmt::Display for SaveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for SaveError {}

impl From<SaveError> for Problem {
    fn from(error: SaveError) -> Self {
        Problem::new(if error.taken.is_some() { 409 } else { 422 }, error)
    }
}

pub(super) enum Rejection {
    /// With the primary key of the record that has the value.
    Taken(&'static str, Vec<u8>),
    Invalid(String),
    NotReady(String),
}

impl Rejection {
    /// For operators: it names the other record of a unique-constraint violation.
    pub fn message(&self, table: &Table, key: &[u8]) -> String {
        let reason = match self {
            Rejection::Taken(index, other) => {
                &format!("record {} has the same value in the unique index {index:?}", table.format_key(other))
            }
            Rejection::Invalid(reason) | Rejection::NotReady(reason) => reason,
        };
        format!("{} can't be saved: {reason}", table.record_name(key))
    }

    /// For handlers, which may show the error to a client that must not learn another record's key.
    pub fn into_error(self, table: &Table, key: &[u8]) -> SaveError {
        match self {
            Rejection::Taken(index, _) => {
                let reason = format!("another record has the same value in the unique index {index:?}");
                SaveError { message: Rejection::Invalid(reason).message(table, key), taken: Some(Taken { index }) }
            }
            Rejection::Invalid(_) => SaveError { message: self.message(table, key), taken: None },
            Rejection::NotReady(reason) => not_ready(reason),
        }
    }
}

/// Inserts or replaces a record, and returns whether it is new. With `force`, it may violate unique indexes.
pub(super) fn put(
    store: &mut Store,
    table: &Table,
    Derived { key, indexes, .. }: &Derived,
    json: &[u8],
    force: bool,
) -> Result<bool, Rejection> {
    let at = table.record_key(key);
    check_key_size(at.len(), || "its key".into()).map_err(Rejection::Invalid)?;
    let value_max = (json.len() > VALUE_BYTES_MAX).then(sizes_max).flatten().map(|(_, value)| value);
    check_size(json.len(), value_max, || "its JSON".into()).map_err(Rejection::Invalid)?;
    let entries: Result<Vec<_>, _> = indexes.iter().map(|index| checked_entry_key(table, index, key)).collect();
    let entries = entries.map_err(Rejection::Invalid)?;
    let mut readiness = Readiness::of(store, table);
    let stored = store.get(&at);
    // During a migration, the stored record may have another format.
    let before = stored.as_deref().and_then(|json| (table.derive)(json).ok()).map(|before| before.indexes);
    let had = |index: &Index| before.as_ref().is_some_and(|before| before.contains(index));
    if !force {
        readiness.check_table(table).map_err(Rejection::NotReady)?;
        for (index, entry) in indexes.iter().zip(&entries).filter(|(index, _)| index.is_unique) {
            // A record keeps its value, even if it was a duplicate when the index was added.
            if store.get(entry).is_some() {
                continue;
            }
            match readiness.check_index(table, index.name) {
                Ok(()) => check_unique(store, table, index, key)?,
                Err(_) if had(index) => {}
                Err(reason) => return Err(Rejection::NotReady(reason)),
            }
        }
    }
    // A mismatch that this write repairs would be lost on a rehearsal, which has to find out which indexes have changed.
    let is_verifying = !readiness.is_ready();
    let mut mismatch = |index: &Index| {
        if is_verifying {
            readiness.block(index.name);
        }
    };
    match &before {
        Some(before) => {
            let is_gone = |at: usize, index: &Index| !indexes.contains(index) && !before[..at].contains(index);
            for (_, gone) in before.iter().enumerate().filter(|(at, index)| is_gone(*at, index)) {
                if !store.delete(&table.entry_key(gone, key)) {
                    mismatch(gone);
                }
            }
        }
        None if stored.is_some() => delete_noted_entries(store, table, key),
        None => {}
    }
    let is_unreadable = stored.is_some() && before.is_none();
    for (index, entry) in indexes.iter().zip(&entries) {
        if !store.set(entry, &at) && (had(index) || is_unreadable && migration::is_running()) {
            mismatch(index);
        }
    }
    if is_verifying {
        readiness.store(store, table);
    }
    store.set(&at, json);
    Ok(stored.is_none())
}

/// Deletes a record. `indexes` are its entries, or `None` if it can't be read.
pub(super) fn delete(store: &mut Store, table: &Table, key: &[u8], indexes: Option<&[Index]>) {
    match indexes {
        Some(indexes) => indexes.iter().for_each(|index| _ = store.delete(&table.entry_key(index, key))),
        None => delete_noted_entries(store, table, key),
    }
    store.delete(&table.record_key(key));
}

pub(super) fn checked_entry_key(table: &Table, index: &Index, key: &[u8]) -> Result<Vec<u8>, String> {
    table.check_declared(index.name)?;
    let entry = table.entry_key(index, key);
    check_key_size(entry.len(), || format!("its entry in the index {:?}", index.name)).map(|()| entry)
}

/// An operator may have raised the limit. If the host doesn't tell it, or it is lower, the host's own check applies.
fn check_key_size(bytes: usize, subject: impl FnOnce() -> String) -> Result<(), String> {
    check_size(bytes, (bytes > KEY_BYTES_MAX).then(sizes_max).flatten().map(|(key, _)| key), subject)
}

fn check_size(bytes: usize, bytes_max: Option<usize>, subject: impl FnOnce() -> String) -> Result<(), String> {
    let exceeded = bytes_max.filter(|max| bytes > *max);
    exceeded.map_or(Ok(()), |max| Err(format!("{} has {bytes} bytes, but the limit is {max}", subject())))
}

fn check_unique(store: &StoreView, table: &Table, index: &Index, key: &[u8]) -> Result<(), Rejection> {
    let is_same = |other: &Index| other.name == index.name && other.value == index.value;
    let mut range = KeyRange::prefix(&table.entry_key(index, &[]));
    while let Some(entry) = store.scan(&range, 1, 1).pop() {
        range = range.after(&entry.key);
        let Some(other) = table.key_of(&entry.value).filter(|other| *other != key) else { continue };
        let Some(json) = store.get(&entry.value).filter(|_| entry.key == table.entry_key(index, other)) else {
            continue;
        };
        // The entry may be obsolete.
        if (table.derive)(&json).map_or(true, |other| other.indexes.iter().any(is_same)) {
            return Err(Rejection::Taken(index.name, other.to_vec()));
        }
    }
    Ok(())
}

/// The key of an unreadable record's note. With an empty `key`, the prefix of all notes.
pub(super) fn note_key(table: &Table, key: &[u8]) -> Vec<u8> {
    [&state_key(table)[..], &[0], key].concat()
}

fn noted_entries(store: &StoreView, note: &[u8]) -> Vec<Vec<u8>> {
    store.get(note).and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
}

/// Notes an index entry of a record that can't be read.
pub(super) fn note_entry(store: &mut Store, table: &Table, key: &[u8], entry: &[u8]) {
    let note = note_key(table, key);
    if note.len() <= KEY_BYTES_MAX {
        let mut entries = noted_entries(store, &note);
        entries.push(entry.to_vec());
        store.set(&note, &serde_json::to_vec(&entries).expect("bytes can be serialized"));
    }
}

fn delete_noted_entries(store: &mut Store, table: &Table, key: &[u8]) {
    let note = note_key(table, key);
    for entry in noted_entries(store, &note) {
        if store.get(&entry) == Some(table.record_key(key)) {
            store.delete(&entry);
        }
    }
    store.delete(&note);
}
