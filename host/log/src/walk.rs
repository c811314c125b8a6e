//! Reassembles entries from groups and chunks in key order, and detects values that are damaged, missing, duplicated or
//! out of order.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use sled::{IVec, Tree};

use super::record::{Damage, KIND_GROUP, open_chunk};
use super::{group, keys};
use raftlet_entry::Entry;
use raftlet_entry::codec;

/// The key range that contains the entries of [start, end). The group that contains `start` may begin earlier.
pub(super) fn range(tree: &Tree, start: u64, end: u64) -> sled::Result<Range<IVec>> {
    let before = tree.get_lt(keys::chunk(start, 1))?;
    let group =
        before.filter(|(_, value)| value.get(1) == Some(&KIND_GROUP)).and_then(|(key, _)| keys::parse_chunk(&key));
    Ok(keys::range(group.map_or(start, |(first, _)| first), Some(end)))
}

/// Keeps sled's cache within its limit during a long scan, by making extra reads. sled records page accesses in 256
/// shards, and evicts from a shard only after 64 accesses to it. A scan accesses each leaf once, and a leaf can hold a
/// megabyte, so gigabytes would be read before the first eviction.
#[derive(Default)]
pub(super) struct Touch {
    bytes: usize,
}

impl Touch {
    /// One extra access is made per this many bytes read. With that, each leaf gets about 64.
    const EVERY_BYTES: usize = 2_730;

    /// Records that `bytes` were read at `key`.
    pub(super) fn read(&mut self, tree: &Tree, key: &[u8], bytes: usize) -> sled::Result<()> {
        self.bytes += bytes;
        while self.bytes >= Self::EVERY_BYTES {
            self.bytes -= Self::EVERY_BYTES;
            tree.get(key)?;
        }
        Ok(())
    }
}

/// The state of a scan. Each value must continue exactly where the previous one ended.
pub(super) struct Walk {
    next_index: u64,
    /// For a partially read entry: the next chunk's number, the total number of chunks, and the data so far.
    next_chunk: u32,
    chunks: u32,
    record: BytesMut,
    term: u64,
    sequence: u64,
    /// No value has been read yet, so the next group may begin, or even end, before the first wanted entry.
    fresh: bool,
}

impl Walk {
    pub(super) fn new(first_index: u64) -> Self {
        Walk {
            next_index: first_index,
            next_chunk: 0,
            chunks: 0,
            record: BytesMut::new(),
            term: 0,
            sequence: 0,
            fresh: true,
        }
    }

    /// Reads one value, and passes each entry that it completes to `take`, with its encoded size.
    pub(super) fn step(&mut self, key: &[u8], value: &[u8], mut take: impl FnMut(Entry, usize)) -> Result<(), Damage> {
        let expected = self.next_index;
        let Some((index, chunk)) = keys::parse_chunk(key) else {
            return Err(Damage::Format { index: expected, reason: "a key is not a valid entry key" });
        };
        if chunk == 0 && self.next_chunk == 0 && value.get(1) == Some(&KIND_GROUP) {
            return self.step_group(key, value, index, take);
        }
        self.fresh = false;
        if index != expected {
            return Err(self.gap(index));
        }
        if chunk != self.next_chunk {
            return Err(Damage::MissingChunk { index, chunk: self.next_chunk });
        }
        let (chunks, term, data) = open_chunk(key, value, index, chunk)?;
        if chunk == 0 {
            self.chunks = chunks;
            self.check_term(index, term)?;
        } else if (self.chunks, self.term) != (chunks, term) {
            return Err(Damage::Format { index, reason: "its chunks belong to two different records" });
        }
        if chunk >= chunks {
            return Err(Damage::Format { index, reason: "it has more chunks than its header declares" });
        }
        self.record.extend_from_slice(data);
        self.next_chunk += 1;
        if self.next_chunk == chunks {
            let record = std::mem::take(&mut self.record).freeze();
            let bytes = record.len();
            let entry = decode(record, index)?;
            if entry.log_id.leader_id.term != term {
                return Err(Damage::Format {
                    index,
                    reason: "the entry's term differs from the term in its chunk header",
                });
            }
            self.next_index += 1;
            self.next_chunk = 0;
            take(entry, bytes);
        }
        Ok(())
    }

    fn step_group(
        &mut self,
        key: &[u8],
        value: &[u8],
        first: u64,
        mut take: impl FnMut(Entry, usize),
    ) -> Result<(), Damage> {
        if first > self.next_index || (first < self.next_index && !self.fresh) {
            return Err(self.gap(first));
        }
        self.fresh = false;
        let group = group::open(key, value, first)?;
        if group.commit_meta.sequence < self.sequence {
            return Err(Damage::Format { index: first, reason: "its commit is older than that of the previous entry" });
        }
        self.sequence = group.commit_meta.sequence;
        let records = group.records()?;
        let value = Bytes::copy_from_slice(value);
        for (index, at) in (first..).zip(records) {
            let bytes = at.len();
            let entry = decode(value.slice(at), index)?;
            self.check_term(index, entry.log_id.leader_id.term)?;
            if index >= self.next_index {
                self.next_index = index + 1;
                take(entry, bytes);
            }
        }
        Ok(())
    }

    /// Checks that all entries before `end` were read.
    pub(super) fn finish(&self, end: u64) -> Result<(), Damage> {
        if self.next_index < end { Err(self.gap(end)) } else { Ok(()) }
    }

    /// Returns the missing chunk if an entry was read only partially.
    pub(super) fn unfinished(&self) -> Option<Damage> {
        (self.next_chunk > 0).then(|| self.gap(self.next_index + 1))
    }

    fn check_term(&mut self, index: u64, term: u64) -> Result<(), Damage> {
        if term < self.term {
            return Err(Damage::Format { index, reason: "its term is lower than that of the previous entry" });
        }
        self.term = term;
        Ok(())
    }

    /// The error for finding a value of the entry `found` where another was expected.
    fn gap(&self, found: u64) -> Damage {
        let index = self.next_index;
        match self.next_chunk {
            0 if found < index => Damage::Format { index: found, reason: "it is stored twice" },
            0 => Damage::Missing(index),
            chunk => Damage::MissingChunk { index, chunk },
        }
    }
}

fn decode(record: Bytes, index: u64) -> Result<Entry, Damage> {
    let entry = codec::decode(record).map_err(|error| Damage::Entry { index, error })?;
    if entry.log_id.index != index {
        return Err(Damage::Format { index, reason: "the entry's index differs from the index in its key" });
    }
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit_meta::CommitMeta;
    use crate::parts::Parts;
    use crate::pending::Pending;
    use crate::tests::support::entry;
    use crate::view::Bounds;

    type Values = Vec<(IVec, IVec)>;

    fn values(sequence: u64, entries: &[Entry], value_bytes_max: usize) -> Values {
        let commit_meta = CommitMeta { sequence, bounds: Bounds::EMPTY, committed: None, vote: None };
        let mut pending = Pending::default();
        pending.append(entries.to_vec());
        let mut values = pending.encode(entries.len(), &commit_meta, value_bytes_max);
        values.sort();
        assert!(values.iter().all(|(_, v)| v.len() <= value_bytes_max));
        values
    }

    fn walk(first: u64, end: u64, values: &Values) -> Result<Vec<Entry>, Damage> {
        let mut walk = Walk::new(first);
        let mut out = Vec::new();
        for (k, v) in values {
            walk.step(k, v, |entry, _| out.push(entry))?;
        }
        walk.finish(end)?;
        Ok(out)
    }

    #[test]
    fn entries_of_all_sizes_round_trip() {
        for payload in [0, 1, 11, 12, 13, 88, 99, 100, 101, 107, 108, 109, 1_000] {
            let entries = [entry(1, 7, payload), entry(2, 8, payload), entry(2, 9, 0), entry(2, 10, 0)];
            for value_bytes_max in [192, 193, 300, 2_000] {
                assert_eq!(walk(7, 11, &values(1, &entries, value_bytes_max)).unwrap(), entries);
            }
        }
    }

    #[test]
    fn a_walk_may_begin_inside_a_group_and_after_one() {
        let entries: Vec<_> = (5..9).map(|index| entry(1, index, 10)).collect();
        let mut all = values(1, &entries, 4_000);
        assert_eq!(all.len(), 1, "one group");
        assert_eq!(walk(7, 9, &all).unwrap(), entries[2..]);
        all.extend(values(2, &[entry(1, 9, 10)], 4_000));
        assert_eq!(walk(9, 10, &all).unwrap(), [entry(1, 9, 10)]);
        assert_eq!(walk(10, 11, &all).unwrap_err(), Damage::Format { index: 9, reason: "it is stored twice" });
    }

    #[test]
    fn every_flipped_bit_is_found() {
        for (max, count) in [(150, 4), (4_000, 1)] {
            let values = values(1, &[entry(3, 5, 200), entry(3, 6, 0)], max);
            assert_eq!(values.len(), count);
            for at in 0..values.len() {
                for bit in 0..values[at].1.len() * 8 {
                    let mut bad = values.clone();
                    let mut value = bad[at].1.to_vec();
                    value[bit / 8] ^= 1 << (bit % 8);
                    bad[at].1 = value.into();
                    assert!(walk(5, 7, &bad).is_err(), "value {at} bit {bit}");
                }
            }
        }
    }

    #[test]
    fn missing_stale_and_misplaced_values_are_detected() {
        let chunks = values(1, &[entry(3, 5, 300), entry(3, 6, 10), entry(3, 7, 300)], 202);
        let without = |at: usize| {
            let mut bad = chunks.clone();
            bad.remove(at);
            walk(5, 8, &bad).unwrap_err()
        };
        assert_eq!(chunks.len(), 7);
        assert_eq!(without(0), Damage::MissingChunk { index: 5, chunk: 0 });
        assert_eq!(without(1), Damage::MissingChunk { index: 5, chunk: 1 });
        assert_eq!(without(2), Damage::MissingChunk { index: 5, chunk: 2 });
        assert_eq!(without(3), Damage::Missing(6));
        assert_eq!(without(6), Damage::MissingChunk { index: 7, chunk: 2 });
        assert_eq!(walk(5, 9, &chunks).unwrap_err(), Damage::Missing(8));

        let longer = values(1, &[entry(3, 5, 500)], 202);
        let mut leftover = values(1, &[entry(3, 5, 10)], 202);
        leftover.extend_from_slice(&longer[1..]);
        assert!(walk(5, 6, &leftover).is_err());
        let mut moved = chunks.clone();
        moved[3].1 = values(1, &[entry(3, 9, 10)], 202)[0].1.clone();
        assert_eq!(walk(5, 8, &moved).unwrap_err(), Damage::Checksum { index: 6, chunk: 0 });

        let older: Values = [values(7, &[entry(3, 5, 1)], 4_000), values(6, &[entry(3, 6, 1)], 4_000)].concat();
        assert!(matches!(walk(5, 7, &older).unwrap_err(), Damage::Format { index: 6, .. }));
        let terms: Values = [values(7, &[entry(3, 5, 1)], 4_000), values(7, &[entry(2, 6, 1)], 4_000)].concat();
        assert!(matches!(walk(5, 7, &terms).unwrap_err(), Damage::Format { index: 6, .. }));
    }

    #[test]
    fn small_entries_of_one_commit_are_one_value() {
        let commit_meta = CommitMeta { sequence: 4, bounds: Bounds::EMPTY, committed: None, vote: None };
        let write = |entries: Vec<Entry>| {
            let mut pending = Pending::default();
            pending.append(entries);
            pending.take(&commit_meta, None, &Parts::new(1 << 20, 1_000)).0
        };
        let small: Vec<_> = (0..5).map(|index| entry(1, index, 50)).collect();
        assert!(write(small.clone()).is_single_insert());
        assert!(!write((0..9).map(|index| entry(1, index, 50)).collect()).is_single_insert());
        assert!(!write(vec![entry(1, 0, 1_000)]).is_single_insert());
        assert!(matches!(write(Vec::new()).changes.as_slice(), [(key, Some(_))] if key == keys::LAST));
    }
}
