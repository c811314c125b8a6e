//! An in-memory implementation of the host's store and schedule, for tests. Not compiled into modules.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::bindings::raftlet::machine::store::{Entry, Order, ScanRange};
use crate::Request;
use crate::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
#[cfg(feature = "sql")]
use crate::sql::interpreter::Connection;
#[cfg(feature = "axum")]
use crate::web::records;

/// Clones share the same data, as in WebAssembly.
#[derive(Default, Clone)]
pub struct Map(Arc<Mutex<State>>);

#[derive(Default, Clone)]
struct State {
    entries: Table<Vec<u8>, Vec<u8>>,
    /// Scheduled requests, by time and name.
    scheduled: Table<(u64, String), Request>,
    /// The times of these requests, by name.
    times: Table<String, u64>,
    is_query: bool,
    #[cfg(feature = "sql")]
    database: Database,
    /// After an upgrade, the record types whose indexes have been updated.
    #[cfg(feature = "axum")]
    verified: Option<Vec<&'static records::Table>>,
}

#[cfg(feature = "sql")]
#[derive(Default)]
struct Database {
    blocks: Table<u32, Arc<[u8]>>,
    connection: Option<Connection>,
    /// Those of the current request.
    time_and_seed: (u64, u64),
}

#[cfg(feature = "sql")]
impl Clone for Database {
    fn clone(&self) -> Self {
        Database { blocks: self.blocks.clone(), connection: None, time_and_seed: self.time_and_seed }
    }
}

/// For `sql/interpreter.rs`.
#[cfg(feature = "sql")]
impl Map {
    pub fn may_write(&self) -> bool {
        !self.state().is_query
    }

    pub fn block(&self, number: u32) -> Option<Arc<[u8]>> {
        self.state().database.blocks.now.get(&number).cloned()
    }

    pub fn set_block(&self, number: u32, block: Option<Arc<[u8]>>) {
        self.state_for_write().database.blocks.put(number, block);
    }

    pub fn has_connection(&self) -> bool {
        self.state().database.connection.is_some()
    }

    pub fn take_connection(&self) -> Option<Connection> {
        self.state().database.connection.take()
    }

    pub fn put_connection(&self, connection: Connection) {
        self.state().database.connection = Some(connection);
    }

    pub fn time_and_seed(&self) -> (u64, u64) {
        self.state().database.time_and_seed
    }

    pub fn set_time_and_seed(&self, time_ms: u64, seed: u64) {
        self.state().database.time_and_seed = (time_ms, seed);
    }
}

/// A map that can be rolled back to the start of the command.
#[derive(Clone)]
struct Table<K, V> {
    now: BTreeMap<K, V>,
    /// The previous values of the keys that the command has written.
    before: BTreeMap<K, Option<V>>,
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Table { now: BTreeMap::new(), before: BTreeMap::new() }
    }
}

impl<K: Ord + Clone, V: Clone> Table<K, V> {
    /// Writes a value, or deletes the key for `None`. Returns the previous value.
    fn put(&mut self, key: K, value: Option<V>) -> Option<V> {
        let old = self.write(key.clone(), value);
        self.before.entry(key).or_insert_with(|| old.clone());
        old
    }

    fn write(&mut self, key: K, value: Option<V>) -> Option<V> {
        match value {
            Some(value) => self.now.insert(key, value),
            None => self.now.remove(&key),
        }
    }

    fn rollback(&mut self) {
        for (key, value) in std::mem::take(&mut self.before) {
            self.write(key, value);
        }
    }
}

impl Table<Vec<u8>, Vec<u8>> {
    /// The entries in the order of their keys.
    fn range(&self, range: &ScanRange) -> impl DoubleEndedIterator<Item = (&Vec<u8>, &Vec<u8>)> {
        // BTreeMap::range panics on bounds that cross.
        let is_empty = matches!((&range.start, &range.end), (Some(start), Some(end)) if start >= end);
        let start = range.start.as_deref().map_or(Bound::Unbounded, Bound::Included);
        let end = range.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        (!is_empty).then(|| self.now.range::<[u8], _>((start, end))).into_iter().flatten()
    }
}

#[cfg(feature = "axum")]
fn first_difference<'a, K: Ord, V: PartialEq>(one: &'a BTreeMap<K, V>, other: &'a BTreeMap<K, V>) -> Option<&'a K> {
    let missing = |of: &'a BTreeMap<K, V>, in_: &BTreeMap<K, V>| {
        of.iter().find(|(key, value)| in_.get(key) != Some(value)).map(|(key, _)| key)
    };
    missing(one, other).or_else(|| missing(other, one))
}

impl Map {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an independent copy.
    pub fn copy(&self) -> Map {
        Map(Arc::new(Mutex::new(self.state().clone())))
    }

    /// Describes a key or a scheduled request in which the two maps differ.
    #[cfg(feature = "axum")]
    pub fn difference(&self, other: &Map) -> Option<String> {
        let (left, right) = (self.state(), other.state());
        let key = first_difference(&left.entries.now, &right.entries.now).map(|key| String::from_utf8_lossy(key));
        let key = key.map(|key| format!("the key {key:?}"));
        #[cfg(feature = "sql")]
        let key = key.or_else(|| {
            first_difference(&left.database.blocks.now, &right.database.blocks.now).map(|_| "the SQL database".into())
        });
        key.or_else(|| {
            first_difference(&left.scheduled.now, &right.scheduled.now).map(|(_, name)| format!("the scheduled {name}"))
        })
    }

    #[cfg(feature = "axum")]
    pub fn verified(&self) -> Vec<&'static records::Table> {
        self.state().verified.clone().unwrap_or_default()
    }

    #[cfg(feature = "axum")]
    pub fn set_verified(&self, verified: Option<Vec<&'static records::Table>>) {
        self.state().verified = verified;
    }

    /// Lets `verify` change a copy, and takes over its entries. That works in a query too, and no rollback undoes it.
    #[cfg(feature = "axum")]
    pub fn verify_once(&self, table: &'static records::Table, verify: impl FnOnce(Map)) {
        let is_same = |known: &&records::Table| known.name == table.name && (known.is_saved || !table.is_saved);
        if self.state().verified.as_ref().is_none_or(|verified| verified.iter().any(is_same)) {
            return;
        }
        let copy = self.copy();
        copy.forbid_writes(false);
        verify(copy.clone());
        let mut state = self.state();
        state.entries.now = std::mem::take(&mut copy.state().entries.now);
        state.verified.get_or_insert_default().push(table);
    }

    fn state_for_write(&self) -> MutexGuard<'_, State> {
        let state = self.state();
        assert!(!state.is_query, "a query tried to write to the store");
        state
    }

    pub fn forbid_writes(&self, forbid: bool) {
        self.state().is_query = forbid;
    }

    pub fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.state().entries.now.get(key).cloned()
    }

    pub fn scan(&self, range: &ScanRange, limit: u32, bytes_max: u32) -> Vec<Entry> {
        self.scan_heads(range, limit, bytes_max, u32::MAX)
    }

    pub fn count(&self, range: &ScanRange) -> u64 {
        self.state().entries.range(range).count() as u64
    }

    pub fn scan_heads(&self, range: &ScanRange, limit: u32, bytes_max: u32, head_bytes: u32) -> Vec<Entry> {
        let state = self.state();
        let mut all = state.entries.range(range);
        let next = || if range.order == Order::Descending { all.next_back() } else { all.next() };
        let found = std::iter::from_fn(next).map(|(key, value)| (key, &value[..value.len().min(head_bytes as usize)]));
        let mut bytes = 0;
        let is_within_budget = |(at, (key, value)): &(usize, (&Vec<u8>, &[u8]))| {
            bytes += key.len() + value.len();
            *at == 0 || bytes <= bytes_max as usize
        };
        let page = found.take(limit as usize).enumerate().take_while(is_within_budget);
        page.map(|(_, (key, value))| Entry { key: key.clone(), value: value.to_vec() }).collect()
    }

    pub fn replace(&mut self, key: &[u8], value: &[u8]) -> Option<u64> {
        assert!(key.len() <= KEY_BYTES_MAX, "a key has {} bytes, but the limit is {KEY_BYTES_MAX}", key.len());
        assert!(
            value.len() <= VALUE_BYTES_MAX,
            "a value has {} bytes, but the limit is {VALUE_BYTES_MAX}",
            value.len()
        );
        let old = self.state_for_write().entries.put(key.to_vec(), Some(value.to_vec()))?;
        let head = old.iter().take(size_of::<u64>()).rev().fold(0, |head, byte| head << 8 | u64::from(*byte));
        Some(head)
    }

    pub fn delete(&mut self, key: &[u8]) -> bool {
        self.state_for_write().entries.put(key.to_vec(), None).is_some()
    }

    pub fn delete_range(&mut self, range: &ScanRange) -> u64 {
        let mut state = self.state_for_write();
        let keys: Vec<Vec<u8>> = state.entries.range(range).map(|(key, _)| key.clone()).collect();
        let count = keys.len() as u64;
        keys.into_iter().for_each(|key| drop(state.entries.put(key, None)));
        count
    }

    pub fn rollback(&mut self) {
        let mut state = self.state();
        state.entries.rollback();
        state.scheduled.rollback();
        state.times.rollback();
        #[cfg(feature = "sql")]
        {
            state.database.blocks.rollback();
            state.database.connection = None;
        }
    }

    pub fn begin(&mut self, _position: u32) -> bool {
        let mut state = self.state();
        state.entries.before.clear();
        state.scheduled.before.clear();
        state.times.before.clear();
        #[cfg(feature = "sql")]
        {
            state.database.blocks.before.clear();
            state.database.connection = None;
        }
        true
    }

    pub fn schedule(&mut self, name: String, time_ms: u64, request: Request) {
        assert!(!request.method.is_query(), "a scheduled request is a POST, PUT, PATCH or DELETE, not {name}");
        self.cancel_scheduled(&name);
        let mut state = self.state_for_write();
        state.times.put(name.clone(), Some(time_ms));
        state.scheduled.put((time_ms, name), Some(request));
    }

    pub fn cancel_scheduled(&mut self, name: &str) -> bool {
        let mut state = self.state_for_write();
        let Some(time_ms) = state.times.put(name.into(), None) else { return false };
        state.scheduled.put((time_ms, name.into()), None).is_some()
    }

    /// Removes and returns the next scheduled request that is due.
    pub fn due(&self, now_ms: u64) -> Option<(u64, String, Request)> {
        let mut state = self.state();
        let next = state.scheduled.now.first_entry().filter(|entry| entry.key().0 <= now_ms)?;
        let ((time_ms, name), request) = next.remove_entry();
        state.times.now.remove(&name);
        Some((time_ms, name, request))
    }
}
