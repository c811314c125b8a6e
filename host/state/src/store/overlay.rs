//! The transactional store for one batch. Writes go to an O(1) copy of the map, so later reads and scans see them, and
//! the original map never changes. An undo list records the values that the current command has replaced.

use std::ops::Range;

use crate::divergence::digest;
use crate::map::{Entry, Long, Map, Old};
use crate::store::writes::Mark;
pub use crate::store::writes::Writes;
use raftlet_entry::LEVEL;
use raftlet_platform::limit;
use raftlet_program::{CommandStore, KeyRange, Order, ReadStore, head};

const BUFFER_BYTES_MAX: usize = 1 << 20;

/// A map with the writes of a batch on top. Dropping it drops the writes.
pub struct Overlay {
    base: Map,
    current: Map,
    writes: Writes,
    /// The end of the writes before the current command.
    earlier: Mark,
    /// For each write of the current command: the range of its key in the buffer of `writes`, and the previous value.
    undo: Vec<(Range<usize>, Before)>,
    /// The previous values, concatenated to save allocations.
    old: Vec<u8>,
    /// The map before the current command. It replaces `undo` when `writes` is flushed.
    saved: Option<Map>,
    buffer_bytes_max: usize,
    /// The feature level, which decides how the writes are hashed.
    level: u32,
}

enum Before {
    Nothing,
    /// Within `old`.
    Short(Range<usize>),
    Long(Long),
}

impl Overlay {
    pub fn new(base: Map) -> Self {
        Overlay::at_level(base, LEVEL)
    }

    pub fn at_level(base: Map, level: u32) -> Self {
        Overlay {
            current: base.clone(),
            base,
            writes: Writes::default(),
            earlier: Mark::default(),
            undo: Vec::new(),
            old: Vec::new(),
            saved: None,
            buffer_bytes_max: limit!(BUFFER_BYTES_MAX),
            level,
        }
    }

    /// The map with all writes in it, and the writes.
    pub fn finish(self) -> (Map, Writes) {
        (self.current, self.writes)
    }

    fn take(&mut self, key: &[u8]) -> bool {
        let old = &mut self.old;
        let Some(before) = self.current.take(key, |value| Before::of(value, old)) else { return false };
        self.record(key, None, before);
        true
    }

    fn record(&mut self, key: &[u8], value: Option<&[u8]>, before: Before) {
        self.undo.push((self.writes.push(key, value), before));
        if self.writes.buffer().len() > self.buffer_bytes_max {
            let current = self.current.clone();
            self.undo();
            self.saved = Some(std::mem::replace(&mut self.current, current));
            self.writes.flush(&mut self.earlier, digest::prefix_bytes(self.level));
        }
    }

    /// Returns the map to its state before the current command.
    fn undo(&mut self) {
        if let Some(saved) = self.saved.take() {
            self.current = saved;
            self.undo.clear();
        }
        for (key, before) in self.undo.drain(..).rev() {
            let key = &self.writes.buffer()[key];
            match &before {
                Before::Nothing => self.current.remove(key),
                Before::Short(value) => self.current.insert(Entry::new(key, &self.old[value.clone()])),
                Before::Long(long) => self.current.insert(long.get()),
            };
        }
        self.old.clear();
    }
}

impl Before {
    fn of(old: Old<'_>, bytes: &mut Vec<u8>) -> Self {
        match old {
            Old::Short(value) => {
                let start = bytes.len();
                bytes.extend_from_slice(value);
                Before::Short(start..bytes.len())
            }
            Old::Long(long) => Before::Long(long.clone()),
        }
    }
}

impl ReadStore for Map {
    fn get(&self, key: &[u8]) -> Option<&[u8]> {
        Map::get(self, key).map(|entry| entry.value())
    }

    fn scan<'a>(&'a self, range: KeyRange<'a>) -> Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a> {
        let pair = |entry: Entry<'a>| (entry.key(), entry.value());
        match range.order {
            Order::Ascending => Box::new(self.range(range.start, range.end).map(pair)),
            Order::Descending => Box::new(self.range_descending(range.start, range.end).map(pair)),
        }
    }

    fn count(&self, range: KeyRange<'_>) -> u64 {
        Map::count(self, range.start, range.end)
    }

    fn bytes(&self) -> u64 {
        Map::bytes(self)
    }
}

impl ReadStore for Overlay {
    fn get(&self, key: &[u8]) -> Option<&[u8]> {
        ReadStore::get(&self.current, key)
    }

    fn scan<'a>(&'a self, range: KeyRange<'a>) -> Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a> {
        self.current.scan(range)
    }

    fn count(&self, range: KeyRange<'_>) -> u64 {
        ReadStore::count(&self.current, range)
    }

    fn bytes(&self) -> u64 {
        self.current.bytes()
    }
}

impl CommandStore for Overlay {
    fn set(&mut self, key: &[u8], value: &[u8]) -> Option<u64> {
        let old = &mut self.old;
        let mut replaced = None;
        let before = self.current.insert_over(Entry::new(key, value), |before| {
            replaced = Some(head(before.value()));
            Before::of(before, old)
        });
        self.record(key, Some(value), before.unwrap_or(Before::Nothing));
        replaced
    }

    fn delete(&mut self, key: &[u8]) -> bool {
        self.take(key)
    }

    fn delete_range(&mut self, range: KeyRange<'_>) -> u64 {
        let to_delete: Vec<Vec<u8>> =
            self.current.range(range.start, range.end).map(|entry| entry.key().to_vec()).collect();
        for key in &to_delete {
            self.take(key);
        }
        to_delete.len() as u64
    }

    fn begin(&mut self) {
        // The writes of earlier commands can no longer be rolled back.
        self.undo.clear();
        self.old.clear();
        self.saved = None;
        self.earlier = self.writes.mark();
    }

    fn rollback(&mut self) {
        self.undo();
        self.writes.truncate_to(&mut self.earlier);
    }

    fn discard(&mut self) {
        (self.current, self.writes) = (self.base.clone(), Writes::default());
        self.begin();
    }

    fn growth(&self) -> i64 {
        (self.current.bytes() + self.writes.key_bytes()) as i64 - self.base.bytes() as i64
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Model = BTreeMap<Vec<u8>, Vec<u8>>;
    type Range = (Option<Vec<u8>>, Option<Vec<u8>>);

    #[derive(Debug, Clone)]
    enum Step {
        Set(Vec<u8>, Vec<u8>),
        Delete(Vec<u8>),
        Get(Vec<u8>),
        Scan(Range, bool, usize),
        Count(Range),
        DeleteRange(Range),
        Begin,
        Rollback,
        Discard,
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![(0_u8..60).prop_map(|number| vec![b'k', number]), prop::collection::vec(0_u8..2, 0..3)]
    }

    fn range() -> impl Strategy<Value = Range> {
        (prop::option::weighted(0.8, key()), prop::option::weighted(0.8, key()))
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            8 => (key(), prop::collection::vec(any::<u8>(), 0..4), prop::sample::select(vec![1_usize, 1, 200]))
                .prop_map(|(key, value, times)| Step::Set(key, value.repeat(times))),
            4 => key().prop_map(Step::Delete),
            2 => key().prop_map(Step::Get),
            4 => (range(), any::<bool>(), 0_usize..80).prop_map(|(range, up, limit)| Step::Scan(range, up, limit)),
            2 => range().prop_map(Step::Count),
            1 => range().prop_map(Step::DeleteRange),
            3 => Just(Step::Begin),
            2 => Just(Step::Rollback),
            1 => Just(Step::Discard),
        ]
    }

    fn key_range<'a>(range: &'a Range, order: Order) -> KeyRange<'a> {
        KeyRange { start: range.0.as_deref(), end: range.1.as_deref(), order }
    }

    fn inside(model: &Model, range: &Range) -> Vec<(Vec<u8>, Vec<u8>)> {
        let fits = |key: &Vec<u8>| {
            range.0.as_ref().is_none_or(|start| key >= start) && range.1.as_ref().is_none_or(|end| key < end)
        };
        model.iter().filter(|(key, _)| fits(key)).map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    fn content(map: &Map) -> Model {
        map.iter().map(|entry| (entry.key().to_vec(), entry.value().to_vec())).collect()
    }

    /// Does the step to both and compares what they say.
    fn both(step: &Step, overlay: &mut Overlay, now: &mut Model, saved: &mut Model, base: &Model) {
        match step {
            Step::Set(key, value) => {
                assert_eq!(overlay.set(key, value), now.insert(key.clone(), value.clone()).as_deref().map(head));
            }
            Step::Delete(key) => assert_eq!(overlay.delete(key), now.remove(key).is_some()),
            Step::Get(key) => assert_eq!(overlay.get(key), now.get(key).map(Vec::as_slice)),
            Step::Scan(range, up, limit) => {
                let order = if *up { Order::Ascending } else { Order::Descending };
                let scanned: Vec<_> = overlay
                    .scan(key_range(range, order))
                    .take(*limit)
                    .map(|(key, value)| (key.to_vec(), value.to_vec()))
                    .collect();
                let mut expected = inside(now, range);
                if !up {
                    expected.reverse();
                }
                expected.truncate(*limit);
                assert_eq!(scanned, expected);
            }
            Step::Count(range) => {
                assert_eq!(overlay.count(key_range(range, Order::Descending)), inside(now, range).len() as u64);
            }
            Step::DeleteRange(range) => {
                let to_delete = inside(now, range);
                assert_eq!(overlay.delete_range(key_range(range, Order::Ascending)), to_delete.len() as u64);
                to_delete.iter().for_each(|(key, _)| drop(now.remove(key)));
            }
            Step::Begin => {
                overlay.begin();
                *saved = now.clone();
            }
            Step::Rollback => {
                overlay.rollback();
                *now = saved.clone();
            }
            Step::Discard => {
                overlay.discard();
                *now = base.clone();
                *saved = base.clone();
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        #[test]
        fn overlay_matches_model_with_savepoints(first in prop::collection::vec(key(), 0..40), steps in prop::collection::vec(step(), 1..100)) {
            let map: Map = first.iter().map(|key| Entry::new(key, b"base")).collect();
            let base = content(&map);
            let (mut now, mut saved) = (base.clone(), base.clone());
            let mut overlay = Overlay::new(map.clone());
            for step in &steps {
                both(step, &mut overlay, &mut now, &mut saved, &base);
            }
            let (after, writes) = overlay.finish();
            prop_assert_eq!(&content(&after), &now);
            prop_assert_eq!(&content(&map), &base);
            prop_assert_eq!(after.len(), now.len() as u64);

            // The writes make the one of the other.
            let mut replayed = base.clone();
            let written = read(&writes);
            prop_assert_eq!(writes.count(), written.len() as u64);
            for (key, value) in written {
                match value {
                    Some(value) => drop(replayed.insert(key, value)),
                    None => drop(replayed.remove(&key)),
                }
            }
            prop_assert_eq!(replayed, now);
        }
    }

    #[test]
    fn flushing_changes_neither_the_map_nor_the_keys_nor_the_digest() {
        for seed in 0..400 {
            let run = |buffer_bytes_max| {
                let (mut rng, level) = (fastrand::Rng::with_seed(seed), 1 + seed as u32 % LEVEL);
                let mut overlay = Overlay { buffer_bytes_max, ..Overlay::at_level(Map::new(), level) };
                for _ in 0..rng.usize(..150) {
                    let (key, bits) = ([rng.u8(..10)], rng.u8(..14));
                    match rng.u8(..100) {
                        0 => overlay.discard(),
                        1..10 => overlay.rollback(),
                        10..25 => overlay.begin(),
                        25..40 => _ = overlay.delete(&key),
                        _ => _ = overlay.set(&key, &vec![rng.u8(..); rng.usize(..1 << bits)]),
                    }
                    assert!(overlay.writes.buffer().len() <= buffer_bytes_max);
                }
                let (growth, (map, writes)) = (overlay.growth(), overlay.finish());
                let keys: Vec<_> = writes.keys().map(Vec::from).collect();
                let link = digest::Link::of(level, &writes.into(), &raftlet_program::BatchReplies::Each(Vec::new()));
                (link.after(&[7; 32], seed), growth, keys, content(&map))
            };
            assert!([0, 100, 5_000].iter().all(|bytes| run(*bytes) == run(usize::MAX)), "seed {seed}");
        }
    }

    /// Reads the writes by the words of their description.
    fn read(writes: &Writes) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        let mut rest = writes.buffer();
        let number = |rest: &mut &[u8]| {
            let (number, remainder) = rest.split_first_chunk().unwrap();
            *rest = remainder;
            u64::from_le_bytes(*number) as usize
        };
        let take = |rest: &mut &[u8], count| {
            let (taken, remainder) = rest.split_at(count);
            *rest = remainder;
            taken.to_vec()
        };
        let mut written = Vec::new();
        while !rest.is_empty() {
            let count = number(&mut rest);
            let key = take(&mut rest, count);
            let value = match number(&mut rest) {
                0 => None,
                _ => {
                    let count = number(&mut rest);
                    Some(take(&mut rest, count))
                }
            };
            written.push((key, value));
        }
        written
    }

    #[test]
    fn set_then_delete_records_two_writes() {
        let mut overlay = Overlay::new(Map::new());
        overlay.set(b"a", b"1");
        overlay.delete(b"a");
        let (map, writes) = overlay.finish();
        assert!(map.is_empty());
        assert_eq!(read(&writes), [(b"a".to_vec(), Some(b"1".to_vec())), (b"a".to_vec(), None)]);
    }
}
