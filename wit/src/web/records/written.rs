//! Checks the records and index entries that the previous version wrote after the rehearsal of a deployment. An index may
//! differ from the new definition for these alone.

use std::collections::BTreeMap;

use super::Index;
use super::readiness::Readiness;
use super::table::Table;
use super::verify::{Budget, types_of};
use crate::guest::Store;
use crate::record_keys::INDEX;

/// Blocks each index that has a missing or obsolete entry among these store keys. Returns how many keys it has checked.
pub(super) fn check(store: &mut Store, tables: &[&'static Table], keys: &[&[u8]], mut budget: Budget) -> usize {
    // The entries that each type which can read a record computes for it.
    let mut derived = BTreeMap::<Vec<u8>, Vec<Vec<Index>>>::new();
    for (checked, &key) in keys.iter().enumerate() {
        if !budget.is_left() {
            return checked;
        }
        let is_owner = |table: &&&Table| table.key_of(key).is_some() || index_name(table, key).is_some();
        let Some((&table, value)) = tables.iter().find(is_owner).and_then(|table| Some((table, store.get(key)?)))
        else {
            continue;
        };
        let name = index_name(table, key);
        let record = if name.is_some() { &value[..] } else { key };
        let primary_key = table.key_of(record).unwrap_or_default();
        let all = derived.entry(record.to_vec()).or_insert_with(|| {
            let (json, types) = (store.get(record).unwrap_or_default(), types_of(tables, table.name));
            let all: Vec<_> = types.iter().filter_map(|table| Some((table.derive)(&json).ok()?.indexes)).collect();
            budget.spend(1, json.len() * types.len());
            all
        });
        let mut readiness = Readiness::of(store, table);
        readiness.has_unchecked |= all.is_empty();
        let indexes = || all.iter().flatten();
        budget.spend(indexes().count() / if name.is_some() { 64 } else { 1 }, key.len());
        match name {
            Some(name) => {
                let is_produced = |index: &Index| index.name == name && table.entry_key(index, primary_key) == key;
                if !all.is_empty() && !indexes().any(is_produced) {
                    readiness.block(name);
                }
            }
            None => {
                // It isn't known which of several types has saved the record.
                let is_saved = types_of(tables, table.name)[0].is_saved;
                let is_agreed = |index: &&Index| !is_saved || all.iter().all(|own| own.contains(index));
                let is_missing = |index: &&Index| store.get(&table.entry_key(index, primary_key)).is_none();
                indexes().filter(is_missing).filter(is_agreed).for_each(|index| readiness.block(index.name));
            }
        }
        readiness.store(store, table);
    }
    keys.len()
}

/// The index to which a store key belongs.
fn index_name<'k>(table: &Table, key: &'k [u8]) -> Option<&'k str> {
    let rest = key.strip_prefix(table.name.as_bytes())?.strip_prefix(&[INDEX])?;
    str::from_utf8(rest.split(|byte| *byte == 0).next()?).ok()
}
