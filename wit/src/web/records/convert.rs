//! One step of [`Store::convert`].

use super::table::{Derived, Table};
use super::{CHUNK_BYTES, readiness, write};
use crate::guest::{KeyRange, Store};

/// A converted record's key and indexes, and its JSON.
type Converted = (Derived, Result<Vec<u8>, String>);
type Change<'a> = &'a dyn Fn(&[u8]) -> Result<Converted, String>;

pub(super) fn step(
    store: &mut Store,
    table: &'static Table,
    (cursor, limit): (&[u8], u32),
    change: Change<'_>,
) -> Result<Option<Vec<u8>>, String> {
    let mut range = KeyRange::prefix(&table.record_key(&[]));
    if !cursor.is_empty() {
        range = range.after(cursor);
    }
    let (entries, mut has_moved) = (store.scan(&range, limit, CHUNK_BYTES), false);
    let last = entries.last().map(|entry| entry.key.clone());
    for entry in entries {
        // A move may have replaced it.
        let Some(json) = (if has_moved { store.get(&entry.key) } else { Some(entry.value) }) else { continue };
        let key = table.key_of(&entry.key).expect("it has the prefix");
        match converted(table, key, &json, change)? {
            Some((new, new_json)) if new.key == key => save(store, table, (new, new_json))?,
            Some(new) => {
                has_moved = true;
                move_record(store, table, (key.to_vec(), json, new), change)?;
            }
            None => {}
        }
    }
    Ok(last)
}

/// Returns `None` for a record that only the new type can read, because a command or a move has written it.
fn converted(table: &Table, key: &[u8], json: &[u8], change: Change<'_>) -> Result<Option<Converted>, String> {
    match change(json) {
        Err(_) if (table.derive)(json).is_ok_and(|own| own.key == key) => Ok(None),
        result => result.map(Some).map_err(|reason| format!("{} can't be read: {reason}", table.record_name(key))),
    }
}

fn save(store: &mut Store, table: &'static Table, (new, json): Converted) -> Result<(), String> {
    store.put(table, &new, json).map_err(|reason| reason.message(table, &new.key))
}

/// Moves a record: its key, its JSON, and what it becomes. If a record that has yet to move is in its way, that one is
/// moved next.
fn move_record(
    store: &mut Store,
    table: &'static Table,
    first: (Vec<u8>, Vec<u8>, Converted),
    change: Change<'_>,
) -> Result<(), String> {
    let take_out = |store: &mut Store, key: &[u8], json: &[u8]| {
        write::delete(store, table, key, (table.derive)(json).ok().as_ref().map(|old| &old.indexes[..]));
    };
    take_out(store, &first.0, &first.1);
    let mut next = Some(first);
    while let Some((key, json, (new, new_json))) = next.take() {
        let cannot = |reason: &str| {
            format!("{} can't be moved to the key {}, {reason}", table.record_name(&key), table.format_key(&new.key))
        };
        if new_json.as_ref().is_ok_and(|json| change(json).is_ok_and(|(again, _)| again.key != new.key)) {
            return Err(cannot(
                "because converting it again would change its key again, and the migration would never end",
            ));
        }
        if let Some(other) = store.get(&table.record_key(&new.key)) {
            match converted(table, &new.key, &other, change)?.filter(|(moved, _)| moved.key != new.key) {
                Some(moved) => {
                    take_out(store, &new.key, &other);
                    next = Some((new.key.clone(), other, moved));
                }
                // `convert` of release 0.3.0 left the original behind.
                None if other == json || new_json.as_ref() == Ok(&other) => {}
                None => return Err(cannot("which another record has")),
            }
        }
        readiness::note_rekeying(store, table, &new.indexes);
        save(store, table, (new, new_json))?;
    }
    Ok(())
}
