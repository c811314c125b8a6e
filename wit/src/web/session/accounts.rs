//! Ends the sessions of deleted accounts, so that they never open a later account with the same key. `records.rs` reports every record that it
//! creates or removes.
//!
//! Sessions are indexed by the account's key as JSON, but a record's key need not be serializable. Strings and integers are converted here, and
//! their sessions end at once. For other keys, a marker invalidates the sessions until the next login, which can serialize the key, removes both.

use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::{StoredSession, end_all, owner};
use crate::guest::{Store, StoreView};
use crate::record_keys::KeyType;
use crate::web::Record;
use crate::web::records::{Table, encode};

/// The SDK's own tables hold no accounts.
const OWN_TABLES: &str = "raftlet-";
const MARKERS: &[u8] = b"raftlet-deleted-accounts\0";

/// [`owner`] for an encoded key, if it is a string or an integer.
fn decoded_owner(table: &Table, key: &[u8]) -> Option<String> {
    let json = match KeyType::of((table.key_type)())? {
        KeyType::Text => serde_json::to_string(&storekey::decode::<_, String>(key).ok()?).ok()?,
        integer @ KeyType::Integer { .. } => integer.to_json(key)?,
        _ => return None,
    };
    Some(format!("{} {json}", table.name))
}

/// A hash, so that the store doesn't keep the name of a deleted account.
fn marker(table: &str, key: &[u8]) -> Vec<u8> {
    [MARKERS, &Sha256::digest([table.as_bytes(), &[0], key].concat())].concat()
}

fn has_sessions(store: &StoreView, table: &str) -> bool {
    let sessions = || store.list::<StoredSession>().by("customer").starting_with(&format!("{table} ")).first();
    !table.starts_with(OWN_TABLES) && sessions().is_some()
}

pub(in crate::web) fn removed(store: &mut Store, table: &Table, key: &[u8]) {
    if !has_sessions(store, table.name) {
        return;
    }
    match decoded_owner(table, key) {
        Some(owner) => end_all(store, &owner),
        None => _ = store.set(&marker(table.name, key), b"true"),
    }
}

/// An earlier account may have left sessions, if a module built with 0.3.0 removed it, or [`Store::delete`] did.
pub(in crate::web) fn created(store: &mut Store, table: &Table, key: &[u8]) {
    let Some(owner) = decoded_owner(table, key).filter(|_| !table.name.starts_with(OWN_TABLES)) else { return };
    for session in store.find::<StoredSession>("customer", owner).all() {
        if session.precedes_account {
            store.save(&StoredSession { precedes_account: false, ..session }).expect("no index is unique");
        } else {
            store.remove::<StoredSession>(session.id);
        }
    }
}

/// Whether the sessions with this account's key belong to an earlier account.
pub(super) fn is_marked<T: Record>(store: &StoreView, account: &T) -> bool {
    store.get(&marker(T::TABLE, &encode(&account.key()))).is_some()
}

/// Must precede a new session of the account.
pub(super) fn end_marked<T: Record<Key: Serialize>>(store: &mut Store, account: &T) {
    if store.delete(&marker(T::TABLE, &encode(&account.key()))) {
        end_all(store, &owner::<T>(&account.key()));
    }
}
