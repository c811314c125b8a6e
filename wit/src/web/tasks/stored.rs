//! The stored form of a task. It never parses a task's data, and never grows a store that is full.
//!
//! The keys and the JSON are those of release 0.3.0, so that a module can be upgraded and rolled back while tasks are
//! open. Each task has a record and one index entry, in the layout of a [record table](crate::web::records):
//!
//! ```text
//! {"queue":"/mail","id":"...","data":...   ,"attempts":0,"due_ms":5,...}   spaces
//! the head, which is only copied           the state                       reserved for later states
//! ```
//!
//! A large task also has a lease entry while it is claimed, so that a renewal doesn't copy its data. The entry takes
//! its space from the record's reserve. Release 0.3.0 ignores it.

use serde::Deserialize;
use serde_json::json;
use storekey::Encode;

use crate::guest::{Entry, KeyRange, Store, StoreUsage, sizes_max};
use crate::limits::VALUE_BYTES_MAX;

const RECORDS: &[u8] = b"raftlet-tasks\0";
const DUE: &[u8] = b"raftlet-tasks\x01due\0";
const FAILED: &[u8] = b"raftlet-tasks\x01failed\0";
const LEASES: &[u8] = b"raftlet-tasks-leases\0";

/// A JSON string can't contain these, so the first `DATA` and the last `STATE` belong to the record itself.
const DATA: &[u8] = b",\"data\":";
const STATE: &[u8] = b",\"attempts\":";
/// More than any state and its reserve.
const STATE_BYTES_MAX: usize = 16 << 10;
/// Enough for a claim, a worker's name and a short error message.
const RESERVE_BYTES: usize = 160;
/// A task with a longer head gets a lease entry.
const LARGE_BYTES: usize = 16 << 10;
/// The size of a lease entry's value: the end of the lease, and the claim with padding.
const LEASE_BYTES: usize = 8 + 32;

/// The part of a task that changes.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct State {
    /// The attempts that count against the limit, including a running one.
    pub(super) attempts: u32,
    /// When the task can next be claimed; while it is claimed, the end of the lease. `None` once it has failed.
    pub(super) due_ms: Option<u64>,
    /// The caller that has claimed it.
    pub(super) worker: Option<String>,
    /// Identifies the current claim, so that reports for an earlier one can be rejected.
    pub(super) claim: Option<String>,
    pub(super) error: Option<String>,
    /// The attempts that don't count. This name and the next are short in order to fit into a record of release 0.3.0.
    #[serde(default, rename = "x")]
    pub(super) excused: u32,
    /// The leases that have expired without counting, since a worker last reported a failure.
    #[serde(default, rename = "s")]
    pub(super) expiries: u32,
}

impl State {
    /// The number of attempts as workers and operators see it.
    pub(super) fn attempt(&self) -> u32 {
        self.attempts.saturating_add(self.excused)
    }

    fn json(&self, with_nulls: bool) -> String {
        let mut text = format!(",\"attempts\":{},\"due_ms\":{}", self.attempts, json!(self.due_ms));
        for (name, value) in [("worker", &self.worker), ("claim", &self.claim), ("error", &self.error)] {
            if with_nulls || value.is_some() {
                text += &format!(",\"{name}\":{}", json!(value));
            }
        }
        for (name, count) in [("x", self.excused), ("s", self.expiries)] {
            if count > 0 {
                text += &format!(",\"{name}\":{count}");
            }
        }
        text + "}"
    }

    /// Omits what is only informative until the JSON fits. The rest fits into any open task of release 0.3.0.
    fn json_within(&self, bytes_max: usize) -> String {
        let (mut state, mut text) = (self.clone(), self.json(true));
        if text.len() > bytes_max {
            text = state.json(false);
        }
        while text.len() > bytes_max {
            if let Some(error) = state.error.take() {
                let error_bytes_max = error.len().saturating_sub(text.len() - bytes_max);
                let end = (1..=error_bytes_max).rfind(|&end| error.is_char_boundary(end));
                state.error = end.map(|end| error[..end].to_owned());
            } else if state.worker.take().is_none() && std::mem::take(&mut state.excused) == 0 {
                break;
            }
            text = state.json(false);
        }
        text
    }
}

#[derive(Debug)]
pub(super) struct StoredTask {
    pub(super) id: String,
    pub(super) state: State,
    head: Vec<u8>,
    /// The bytes that the state, the reserve and the lease entry occupy. 0 means that the task needs a new reserve.
    capacity: usize,
    /// The key of its index entry.
    pub(super) indexed_at: Option<Vec<u8>>,
}

impl StoredTask {
    pub(super) fn new(queue: &str, id: String, data: &[u8], state: State) -> Self {
        let names = format!("{{\"queue\":{},\"id\":{}", json!(queue), json!(id));
        StoredTask { id, state, head: [names.as_bytes(), DATA, data].concat(), capacity: 0, indexed_at: None }
    }

    /// The task's data as JSON.
    pub(super) fn data(&self) -> &[u8] {
        let at = self.head.windows(DATA.len()).position(|bytes| bytes == DATA);
        at.map_or(&[], |at| &self.head[at + DATA.len()..])
    }

    /// The cost of loading and saving it.
    pub(super) fn bytes(&self) -> usize {
        self.head.len() + self.capacity
    }

    /// Makes the next save reserve space as for a new task, even if the store is full and the command then fails.
    pub(super) fn reserve_again(&mut self) {
        self.capacity = 0;
    }

    /// The JSON that workers and operators receive.
    pub(super) fn into_json(mut self) -> Vec<u8> {
        let state = State { attempts: self.state.attempt(), excused: 0, expiries: 0, ..self.state };
        self.head.extend_from_slice(state.json(true).as_bytes());
        self.head
    }
}

/// The record isn't one that an SDK has written.
pub(super) struct Unreadable;

/// An entry of the index of open tasks or of failed tasks.
pub(super) struct IndexEntry {
    pub(super) key: Vec<u8>,
    pub(super) id: String,
}

/// The tasks of one queue, for one request.
pub(super) struct Table {
    store: Store,
    queue: &'static str,
    /// How much this request may still grow the store.
    free_bytes: usize,
}

impl Table {
    pub(super) fn new(store: Store, queue: &'static str, usage: Option<StoreUsage>) -> Self {
        let free = usage.map_or(u64::MAX, |usage| usage.bytes_max.saturating_sub(usage.bytes));
        Table { store, queue, free_bytes: usize::try_from(free).unwrap_or(usize::MAX) }
    }

    fn key(&self, prefix: &[u8], id: &str) -> Vec<u8> {
        key(prefix, &(self.queue, id))
    }

    fn index_key(&self, id: &str, due_ms: Option<u64>) -> Vec<u8> {
        self.key(&due_ms.map_or_else(|| self.failed_prefix(), |due_ms| self.due_at(due_ms)), id)
    }

    pub(super) fn due_prefix(&self) -> Vec<u8> {
        key(DUE, &self.queue)
    }

    pub(super) fn failed_prefix(&self) -> Vec<u8> {
        key(FAILED, &self.queue)
    }

    /// The common prefix of the index entries of the tasks that are due at this time.
    pub(super) fn due_at(&self, due_ms: u64) -> Vec<u8> {
        key(DUE, &(self.queue, due_ms))
    }

    /// The time in an entry of the index of open tasks.
    pub(super) fn due_ms(&self, entry: &IndexEntry) -> Option<u64> {
        entry.key.get(self.due_prefix().len()..)?.first_chunk().copied().map(u64::from_be_bytes)
    }

    /// Returns the first entry in a range of an index.
    pub(super) fn first(&self, range: &KeyRange) -> Option<IndexEntry> {
        let Entry { key: at, value } = self.store.scan(range, 1, 1).pop()?;
        // An ID is hexadecimal, so its encoding only appends a zero.
        let id = value.get(key(RECORDS, &self.queue).len()..value.len().saturating_sub(1)).unwrap_or_default();
        Some(IndexEntry { key: at, id: String::from_utf8_lossy(id).into_owned() })
    }

    pub(super) fn load(&self, id: &str) -> Result<Option<StoredTask>, Unreadable> {
        let Some(mut head) = self.store.get(&self.key(RECORDS, id)) else { return Ok(None) };
        let from = head.len().saturating_sub(STATE_BYTES_MAX);
        let found = head[from..].trim_ascii_end().windows(STATE.len()).rposition(|bytes| bytes == STATE);
        let at = from + found.ok_or(Unreadable)?;
        let mut state: State = serde_json::from_slice(&[b"{", &head[at + 1..]].concat()).map_err(|_| Unreadable)?;
        let (mut capacity, indexed_at) = (head.len() - at, Some(self.index_key(id, state.due_ms)));
        head.truncate(at);
        if let Some((until_ms, claim)) = self.lease(id) {
            capacity += self.lease_entry_bytes(id);
            // The entry is outdated if release 0.3.0 has changed the task since.
            if state.claim == Some(claim) {
                state.due_ms = state.due_ms.max(Some(until_ms));
            }
        }
        Ok(Some(StoredTask { id: id.into(), state, head, capacity, indexed_at }))
    }

    /// Writes a task into the space that it already has, and takes more only if that is free.
    pub(super) fn save(&mut self, task: &mut StoredTask) {
        let StoredTask { id, state, head, capacity, indexed_at } = task;
        let lease_bytes = if head.len() > LARGE_BYTES { self.lease_entry_bytes(id) } else { 0 };
        let needed = state.json(true).len() + lease_bytes;
        if *capacity == 0 {
            *capacity = needed + RESERVE_BYTES;
        } else if needed > *capacity {
            let bytes_max = sizes_max().map_or(VALUE_BYTES_MAX, |(_, value)| value);
            let allowed = self.free_bytes.min(bytes_max.saturating_sub(head.len() + *capacity));
            let growth = allowed.min(needed + RESERVE_BYTES - *capacity);
            (*capacity, self.free_bytes) = (*capacity + growth, self.free_bytes - growth);
        }
        let mut width = *capacity;
        match (&state.claim, state.due_ms) {
            (Some(claim), Some(until_ms)) if lease_bytes > 0 && state.json_within(0).len() + lease_bytes <= width => {
                self.set_lease(id, until_ms, claim);
                width -= lease_bytes;
            }
            _ if lease_bytes > 0 => _ = self.store.delete(&self.key(LEASES, id)),
            _ => {}
        }
        let (at, head_bytes) = (self.key(RECORDS, id), head.len());
        head.reserve_exact(width);
        head.extend_from_slice(state.json_within(width).as_bytes());
        head.resize(head.len().max(head_bytes + width), b' ');
        self.store.set(&at, head);
        head.truncate(head_bytes);
        let index_key = self.index_key(id, state.due_ms);
        if let Some(old) = indexed_at.replace(index_key.clone()) {
            self.store.delete(&old);
        }
        self.store.set(&index_key, &at);
    }

    /// Deletes a task, even an unreadable one, and returns whether it existed.
    pub(super) fn cancel(&mut self, id: &str) -> bool {
        let task = self.load(id).ok().flatten();
        self.remove(id, task.as_ref())
    }

    pub(super) fn remove(&mut self, id: &str, task: Option<&StoredTask>) -> bool {
        let index_key = task.and_then(|task| task.indexed_at.clone()).unwrap_or_else(|| self.index_key(id, None));
        self.store.delete(&index_key);
        self.store.delete(&self.key(LEASES, id));
        self.store.delete(&self.key(RECORDS, id))
    }

    pub(super) fn remove_entry(&mut self, entry: &IndexEntry) {
        self.store.delete(&entry.key);
    }

    /// Lists an unreadable task as failed, and leaves its record as it is.
    pub(super) fn mark_unreadable(&mut self, entry: &IndexEntry) {
        self.remove_entry(entry);
        self.store.set(&self.index_key(&entry.id, None), &self.key(RECORDS, &entry.id));
    }

    /// Returns the end of the lease and the claim, if the task has a lease entry.
    pub(super) fn lease(&self, id: &str) -> Option<(u64, String)> {
        let value = self.store.get(&self.key(LEASES, id))?;
        let (until_ms, claim) = value.split_first_chunk()?;
        Some((u64::from_be_bytes(*until_ms), String::from_utf8_lossy(claim.trim_ascii_end()).into_owned()))
    }

    pub(super) fn set_lease(&mut self, id: &str, until_ms: u64, claim: &str) {
        let mut value = [&until_ms.to_be_bytes(), claim.as_bytes()].concat();
        value.resize(LEASE_BYTES, b' ');
        self.store.set(&self.key(LEASES, id), &value);
    }

    fn lease_entry_bytes(&self, id: &str) -> usize {
        self.key(LEASES, id).len() + LEASE_BYTES
    }

    /// Returns the ID of the last task that the current command has added. IDs start with `command`.
    pub(super) fn last_added(&self, time_ms: u64, command: &str) -> Option<String> {
        let prefix = [&key(&self.due_at(time_ms), &self.queue), command.as_bytes()].concat();
        self.first(&KeyRange::prefix(&prefix).reversed()).map(|entry| entry.id)
    }
}

fn key(prefix: &[u8], parts: &impl Encode) -> Vec<u8> {
    [prefix, &storekey::encode_vec(parts).expect("writing into memory can't fail")].concat()
}
