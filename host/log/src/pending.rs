//! Turns log operations into atomic sled writes.
//!
//! A write is a single value whenever possible, because sled writes a `sled::Batch` to disk twice. Large changes are
//! split into parts (`parts.rs`), and each part leaves a log that can be opened. `writer/mod.rs` performs and syncs the
//! writes.

use std::collections::{BTreeSet, VecDeque};

use sled::{Batch, IVec, Tree};

use super::commit_meta::{CommitMeta, ReadError};
use super::parts::Parts;
use super::record::{self, KIND_GROUP};
use super::{group, keys, store, walk};
use raftlet_entry::codec;
use raftlet_entry::{Entry, LogId};

/// Changes that have not been written yet.
#[derive(Default)]
pub(super) struct Pending {
    removed: BTreeSet<IVec>,
    /// Entries in index order. The tree has no values at or after the first of them.
    queued: Vec<Entry>,
    /// The remaining chunks of a large entry that is being written in several parts.
    split_entry: Option<(LogId, VecDeque<(IVec, IVec)>)>,
    /// The commit metadata has changed, so a write is needed even without entries.
    meta_changed: bool,
    /// The tree has values after the last entry, so recovery wouldn't find commit metadata that is only in a group.
    beyond: bool,
    builder: group::Builder,
    counts: Counts,
    values_written: usize,
}

/// The number of appended entries, and the size of all records in the write. A truncation may rewrite some records.
pub(super) type Counts = (u64, u64);

/// A key and its new value, or `None` to remove it.
pub(super) type Edit = (IVec, Option<IVec>);

/// One atomic write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Write {
    pub changes: Vec<Edit>,
}

impl Pending {
    /// Forces a write even if only the commit metadata has changed.
    pub(super) fn mark_meta_changed(&mut self) {
        self.meta_changed = true;
    }

    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        self.counts.0 += entries.len() as u64;
        self.queued.extend(entries);
    }

    /// Truncates the log before `index`. Nothing else may be pending. If `index` is inside a group, the group is
    /// rewritten with its earlier entries. [`Pending::remove_beyond`] deletes the later values afterwards.
    pub(super) fn truncate(&mut self, tree: &Tree, index: u64) -> Result<(), ReadError> {
        assert!(self.is_empty(), "a truncation must be a separate write");
        self.meta_changed = true;
        self.beyond = true;
        let Some((key, value)) = tree.get_lt(keys::chunk(index, 0))? else { return Ok(()) };
        let Some((first, _)) = keys::parse_chunk(&key) else { return Ok(()) };
        if value.get(1) == Some(&KIND_GROUP) && group::open(&key, &value, first)?.end() > index {
            // The shortened group replaces the old one under the same key.
            let queued = &mut self.queued;
            walk::Walk::new(first).step(&key, &value, |entry, _| {
                if entry.log_id.index < index {
                    queued.push(entry);
                }
            })?;
        }
        Ok(())
    }

    /// Schedules the removal of up to `count` values after the last entry, lowest first. Returns whether there were
    /// any.
    pub(super) fn remove_beyond(&mut self, tree: &Tree, next: u64, count: usize) -> sled::Result<bool> {
        for key in tree.range(keys::range(next, None)).keys().take(count) {
            self.removed.insert(key?);
        }
        Ok(!self.removed.is_empty())
    }

    /// Drops the queued entries before `first`, which were purged before they were written.
    pub(super) fn purge(&mut self, first: u64) {
        let purged = self.queued.partition_point(|entry| entry.log_id.index < first);
        self.queued.drain(..purged);
        self.meta_changed = true;
    }

    /// Schedules the removal of up to `count` values whose entries are all in [start, end). Returns a lower bound for
    /// the oldest remaining value's index, and whether more values are left to remove.
    pub(super) fn remove(&mut self, tree: &Tree, start: u64, end: u64, count: usize) -> sled::Result<(u64, bool)> {
        let mut candidate: Option<(IVec, u64)> = None;
        for key in tree.range(keys::range(start, None)).keys() {
            let key = key?;
            let Some((index, _)) = keys::parse_chunk(&key) else { break };
            // This value's first index is where the previous value ends.
            if let Some((key, first)) = candidate.take() {
                if index > end {
                    candidate = Some((key, first));
                    break;
                }
                if self.removed.len() >= count {
                    return Ok((first, true));
                }
                self.removed.insert(key);
            }
            if index >= end {
                return Ok((index, false));
            }
            candidate = Some((key, index));
        }
        let Some((key, first)) = candidate else { return Ok((end, false)) };
        let Some(value) = tree.get(&key)? else { return Ok((end, false)) };
        // Leave a damaged group in place, so that a reader reports it.
        let last_end = if value.get(1) == Some(&KIND_GROUP) {
            group::open(&key, &value, first).map_or(u64::MAX, |group| group.end())
        } else {
            first + 1
        };
        if last_end > end {
            return Ok((first, false));
        }
        self.removed.insert(key);
        Ok((end, false))
    }

    /// How many values are to be removed.
    pub(super) fn removals(&self) -> usize {
        self.removed.len()
    }

    /// How many values of entries were written since [`Pending::reset_values_written`].
    pub(super) fn values_written(&self) -> usize {
        self.values_written
    }

    pub(super) fn reset_values_written(&mut self) {
        self.values_written = 0;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.queued.is_empty() && self.split_entry.is_none() && !self.meta_changed
    }

    /// Encodes the first `count` queued entries as groups, or as chunks if they are too large for a group.
    pub(super) fn encode(
        &mut self,
        count: usize,
        commit_meta: &CommitMeta,
        value_bytes_max: usize,
    ) -> Vec<(IVec, IVec)> {
        let mut values = Vec::new();
        for entry in self.queued.drain(..count) {
            let (head, payload) = codec::encode(&entry);
            let index = entry.log_id.index;
            let bytes = head.len() + payload.len();
            self.counts.1 += bytes as u64;
            if !group::Builder::can_hold(bytes, value_bytes_max) {
                values.extend(self.builder.finish(commit_meta));
                record::split(entry.log_id, &head, &payload, value_bytes_max, |key, value| values.push((key, value)));
                continue;
            }
            if !self.builder.has_room(index, bytes, value_bytes_max) {
                values.extend(self.builder.finish(commit_meta));
            }
            self.builder.push(index, &head, &payload);
        }
        values.extend(self.builder.finish(commit_meta));
        values
    }

    /// Takes the next part of the changes as one write. Also returns its counts, and the log's last entry after it.
    /// `final_meta` is the commit metadata with all changes applied, and `written` is the last entry before this write.
    pub(super) fn take(
        &mut self,
        final_meta: &CommitMeta,
        written: Option<LogId>,
        parts: &Parts,
    ) -> (Write, Counts, Option<LogId>) {
        let (mut values, last) = self.next_values(final_meta, written, parts);
        let commit_meta = final_meta.ending_at(last);
        self.values_written += values.len();
        let removed = std::mem::take(&mut self.removed);
        self.meta_changed = false;
        let counts = std::mem::take(&mut self.counts);
        if removed.is_empty() && !std::mem::take(&mut self.beyond) {
            match values.pop() {
                Some((key, value)) if values.is_empty() && value.get(1) == Some(&KIND_GROUP) => {
                    return (Write { changes: vec![(key, Some(value))] }, counts, commit_meta.bounds.last);
                }
                last => values.extend(last),
            }
        }
        let mut changes: Vec<Edit> = removed.into_iter().map(|key| (key, None)).collect();
        changes.extend(values.into_iter().map(|(key, value)| (key, Some(value))));
        changes.push((keys::LAST.into(), Some(commit_meta.to_meta().into())));
        (Write { changes }, counts, commit_meta.bounds.last)
    }

    /// Returns the values of the next part, and the log's last entry after it.
    fn next_values(
        &mut self,
        final_meta: &CommitMeta,
        written: Option<LogId>,
        parts: &Parts,
    ) -> (Vec<(IVec, IVec)>, Option<LogId>) {
        if self.split_entry.is_none() {
            let (count, bytes) = self.next_entries(parts.bytes_max);
            let Some(last) = count.checked_sub(1).map(|last| self.queued[last].log_id) else {
                return (Vec::new(), final_meta.bounds.last);
            };
            let values = self.encode(count, &final_meta.ending_at(Some(last)), parts.value_bytes_max);
            if bytes <= parts.bytes_max {
                return (values, Some(last));
            }
            self.split_entry = Some((last, values.into()));
        }
        let (id, mut chunks) = self.split_entry.take().expect("a large entry is being written");
        let values = chunks.drain(..parts.values_max().min(chunks.len())).collect();
        if chunks.is_empty() {
            return (values, Some(id));
        }
        // The entry becomes part of the log with its last chunk. Until then, its chunks lie beyond the log's end.
        self.split_entry = Some((id, chunks));
        (values, written)
    }

    /// The number and total size of the queued entries that fit into one part. At least one, unless none are queued.
    fn next_entries(&self, bytes_max: usize) -> (usize, usize) {
        let (mut count, mut total) = (0, 0);
        for entry in &self.queued {
            let bytes = store::record_bytes(entry);
            if count > 0 && total + bytes > bytes_max {
                break;
            }
            (count, total) = (count + 1, total + bytes);
        }
        (count, total)
    }
}

impl Write {
    pub(super) fn apply(&self, tree: &Tree) -> sled::Result<()> {
        // sled would write a `Batch` twice, even with one change.
        if let [(key, Some(value))] = self.changes.as_slice() {
            return tree.insert(key, value).map(drop);
        }
        let mut batch = Batch::default();
        for (key, value) in &self.changes {
            match value {
                Some(value) => batch.insert(key, value),
                None => batch.remove(key),
            }
        }
        tree.apply_batch(batch)
    }

    pub(super) fn is_single_insert(&self) -> bool {
        matches!(self.changes.as_slice(), [(_, Some(_))])
    }
}
