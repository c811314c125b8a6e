//! The in-memory cache of the newest entries: those that aren't durable yet, and those that followers and the state
//! machine will read soon. It is part of the view (`view.rs`). `read.rs` reads older entries from sled.

use std::collections::VecDeque;

use raftlet_entry::Entry;

/// Consecutive entries, oldest first. The size is limited, but entries that aren't durable are never evicted.
pub(super) struct Tail {
    entries: VecDeque<CachedEntry>,
    /// Index of the oldest entry here, or of the next one if there is none.
    first: u64,
    bytes: usize,
    bytes_max: usize,
}

struct CachedEntry {
    entry: Entry,
    bytes: usize,
    /// The number of the append operation. Eviction can't go by index, because indices are reused after a truncation.
    op_number: u64,
}

impl Tail {
    pub(super) fn new(first: u64, bytes_max: usize) -> Self {
        Tail { entries: VecDeque::new(), first, bytes: 0, bytes_max }
    }

    /// Index of the oldest entry that can be read here. All entries from here to the log's end are here.
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The entry must directly follow the last one.
    pub(super) fn push(&mut self, entry: Entry, bytes: usize, op_number: u64) {
        assert_eq!(entry.log_id.index, self.next(), "entries of the tail must be consecutive");
        self.bytes += bytes;
        self.entries.push_back(CachedEntry { entry, bytes, op_number });
    }

    /// Drops all entries from `index` on.
    pub(super) fn truncate(&mut self, index: u64) {
        while self.next() > index {
            match self.entries.pop_back() {
                Some(cached) => self.bytes -= cached.bytes,
                None => break,
            }
        }
        if self.entries.is_empty() {
            self.first = index;
        }
    }

    /// Drops all entries before `index`, even if they aren't durable.
    pub(super) fn purge(&mut self, index: u64) {
        while self.first < index && self.pop_front() {}
        if self.entries.is_empty() {
            self.first = self.first.max(index);
        }
    }

    /// Evicts the oldest entries until the size limit is met, except those from operations after `durable`.
    pub(super) fn evict(&mut self, durable: u64) {
        while self.bytes > self.bytes_max && self.entries.front().is_some_and(|cached| cached.op_number <= durable) {
            self.pop_front();
        }
    }

    /// Appends entries of [start, end) to `out`, and adds their sizes to `used`. Stops before `used` would exceed
    /// `bytes_max`, unless `out` is empty.
    pub(super) fn read(&self, start: u64, end: u64, bytes_max: usize, used: &mut usize, out: &mut Vec<Entry>) {
        assert!(start >= self.first, "entry {start} is not in the tail, which begins at {}", self.first);
        let (from, to) = ((start - self.first) as usize, (end.min(self.next()) - self.first) as usize);
        for cached in self.entries.range(from.min(to)..to) {
            if !out.is_empty() && *used + cached.bytes > bytes_max {
                return;
            }
            *used += cached.bytes;
            out.push(cached.entry.clone());
        }
    }

    fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn pop_front(&mut self) -> bool {
        let Some(cached) = self.entries.pop_front() else { return false };
        self.bytes -= cached.bytes;
        self.first += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::entry;

    fn tail(count: u64) -> Tail {
        let mut tail = Tail::new(10, 35);
        for i in 0..count {
            tail.push(entry(1, 10 + i, 1), 10, i);
        }
        tail
    }

    fn indices(tail: &Tail, start: u64, end: u64, bytes_max: usize) -> Vec<u64> {
        let mut out = Vec::new();
        tail.read(start, end, bytes_max, &mut 0, &mut out);
        out.iter().map(|e| e.log_id.index).collect()
    }

    #[test]
    fn evicts_oldest_entries_only_if_durable() {
        let mut tail = tail(6);
        tail.evict(0);
        assert_eq!((tail.first(), tail.bytes()), (11, 50));
        tail.evict(9);
        assert_eq!((tail.first(), tail.bytes()), (13, 30));
    }

    #[test]
    fn reads_are_bounded_by_bytes_but_never_empty() {
        let tail = tail(6);
        assert_eq!(indices(&tail, 10, 99, 1_000), [10, 11, 12, 13, 14, 15]);
        assert_eq!(indices(&tail, 11, 14, 25), [11, 12]);
        assert_eq!(indices(&tail, 11, 14, 1), [11]);
        assert_eq!(indices(&tail, 11, 11, 1), [0; 0]);
        assert_eq!(indices(&tail, 40, 50, 1), [0; 0]);
    }

    #[test]
    fn truncation_and_purge_move_the_ends() {
        let mut t = tail(6);
        t.truncate(13);
        assert_eq!((t.first(), t.bytes()), (10, 30));
        t.purge(12);
        assert_eq!((t.first(), t.bytes()), (12, 10));
        t.purge(40);
        assert_eq!((t.first(), t.bytes()), (40, 0));
        t.push(entry(1, 40, 1), 10, 9);
        t.truncate(5);
        assert_eq!((t.first(), t.bytes()), (5, 0));
    }
}
