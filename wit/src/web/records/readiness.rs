//! Which of a table's indexes can be used while `verify.rs` updates them. The state is one key per table, which exists only
//! while something is not ready.

use serde::{Deserialize, Serialize};

use super::Index;
use super::table::Table;
use crate::guest::{Store, StoreView, migration};
use crate::record_keys::INDEX;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Readiness {
    /// The indexes that are known to lack entries, or to have obsolete ones.
    pub blocked: Vec<String>,
    /// Until all records have been checked for missing entries: the indexes that existed before. Any other may be new.
    pub trusted: Option<Vec<String>>,
    /// A migration is changing the primary keys, so a record may not be where it is looked for.
    pub is_rekeying: bool,
    /// A record that was written after the rehearsal can't be checked until a migration has converted it. While the state isn't
    /// the default, the conversion blocks any index that differs.
    pub has_unchecked: bool,
}

/// The key of a table's [`Readiness`], and the prefix of the table's other internal keys.
pub(super) fn state_key(table: &Table) -> Vec<u8> {
    [table.name.as_bytes(), &[INDEX, 0xff]].concat()
}

impl Readiness {
    pub fn of(store: &StoreView, table: &Table) -> Readiness {
        let stored = store.get(&state_key(table));
        stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
    }

    pub fn store(&self, store: &mut Store, table: &Table) {
        if *self == Readiness::of(store, table) {
            return;
        }
        if self.is_ready() {
            store.delete(&state_key(table));
        } else {
            store.set(&state_key(table), &serde_json::to_vec(self).expect("text can be serialized"));
        }
    }

    pub fn is_ready(&self) -> bool {
        *self == Readiness::default()
    }

    pub fn block(&mut self, index: &str) {
        if !self.blocked.iter().any(|name| name == index) {
            self.blocked.push(index.into());
        }
    }

    /// A migration isn't held up by any of these checks, because maintenance waits for it.
    pub fn check_table(&self, table: &Table) -> Result<(), String> {
        if !self.is_rekeying || migration::is_running() {
            return Ok(());
        }
        Err(format!("the keys of table {:?} are being migrated", table.name))
    }

    pub fn check_index(&self, table: &Table, index: &str) -> Result<(), String> {
        let has = |names: &Vec<String>| names.iter().any(|name| name == index);
        if !has(&self.blocked) && self.trusted.as_ref().is_none_or(has) || migration::is_running() {
            return Ok(());
        }
        Err(format!("index {index:?} of table {:?} is being built", table.name))
    }
}

/// Notes that a migration has moved a record with these index entries. Without a verification in progress, the state
/// would never be cleared.
pub(super) fn note_rekeying(store: &mut Store, table: &Table, indexes: &[Index]) {
    let mut readiness = Readiness::of(store, table);
    if !readiness.is_ready() && migration::is_running() {
        readiness.is_rekeying = true;
        indexes.iter().for_each(|index| readiness.block(index.name));
        readiness.store(store, table);
    }
}

/// Ends the request with the host's error `index-not-ready`, which rolls it back and is safe to retry.
pub(super) fn not_ready(reason: String) -> ! {
    #[cfg(target_arch = "wasm32")]
    crate::guest::bindings::raftlet::machine::settings::get(&format!("raftlet:not-ready/{reason}"));
    std::panic::resume_unwind(Box::new(reason))
}
