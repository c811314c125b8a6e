//! Read sets: the keys and ranges that a query has read. Its response can only change when one of them is written,
//! which is how subscriptions know when to run the query again.

use std::cell::{Cell, LazyCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raftlet_contract::{CHANGES_WITH, FOLLOW_PARTS, FeedPart};

use crate::{CommandReply, KeyRange, Order, ReadStore};

/// Beyond this many keys, a read set replaces them with the range from the first to the last.
const KEYS_MAX: usize = 1_000;
/// A larger read set is merged into `MERGED_SPANS` ranges, whose ends have at most `MERGED_KEY_BYTES`. It then covers more keys,
/// which only makes its query run more often.
const BYTES_MAX: usize = 512 << 10;
const MERGED_SPANS: usize = 128;
const MERGED_KEY_BYTES: usize = 128;
/// Once the parts of a response have declared this much, each further one is merged into `MERGED_PART_SPANS` ranges.
const PARTS_BYTES_MAX: usize = 32 << 20;
const MERGED_PART_SPANS: usize = 4;
/// The memory for a key or a range, besides its bytes.
const ITEM_BYTES: usize = 256;

/// The keys and ranges that one query has read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadSet {
    /// The path of the module that ran the query. Empty if no module serves the query's path.
    pub module: String,
    pub keys: BTreeSet<Vec<u8>>,
    pub spans: Vec<Span>,
    /// The approximate memory of the keys and ranges, and of their copies in the index of subscribers.
    pub bytes: usize,
}

/// What a subscription waits for.
#[derive(Debug, Default)]
pub struct ReadSets {
    pub query: Arc<ReadSet>,
    /// One for each [`FeedPart`] of the response that has `changes_with`.
    pub parts: Vec<Arc<ReadSet>>,
}

impl ReadSets {
    /// `recorded` is what the query has read. It also stands in for an invalid declaration.
    pub fn of(recorded: &ReadSet, reply: &CommandReply) -> ReadSets {
        let shared = LazyCell::new(|| Arc::new(recorded.clone()));
        let bytes = Cell::new(0);
        let or_recorded = |declared: Option<&str>| match declared.and_then(ReadSet::parse) {
            Some(mut parsed) => {
                bytes.set(bytes.get() + parsed.bytes);
                if bytes.get() > PARTS_BYTES_MAX && parsed.keys.len() + parsed.spans.len() > MERGED_PART_SPANS {
                    parsed = parsed.merged(MERGED_PART_SPANS);
                }
                Arc::new(ReadSet { module: recorded.module.clone(), ..parsed })
            }
            None => shared.clone(),
        };
        let parts = FeedPart::parse(reply.header(FOLLOW_PARTS).unwrap_or_default());
        let parts = parts.filter(|part| part.changes_with.is_some()).map(|part| or_recorded(part.changes_with));
        ReadSets { query: or_recorded(reply.header(CHANGES_WITH)), parts: parts.collect() }
    }
}

/// Keys from `start` (inclusive) to `end` (exclusive; None: open).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    pub start: Vec<u8>,
    pub end: Option<Vec<u8>>,
}

impl Span {
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_ref().is_none_or(|end| key < &**end)
    }
}

impl ReadSet {
    pub fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key) || self.spans.iter().any(|span| span.contains(key))
    }

    fn parse(ranges: &str) -> Option<ReadSet> {
        let mut declared = ReadSet::default();
        for range in ranges.split(',').filter(|_| !ranges.is_empty()) {
            match range.split_once('-') {
                None if range.is_empty() => return None,
                None => declared.insert(bytes(range)?),
                Some((start, "")) => declared.add_span(Span { start: bytes(start)?, end: None }),
                Some((start, end)) => declared.add_span(Span { start: bytes(start)?, end: Some(bytes(end)?) }),
            }
        }
        Some(declared)
    }

    fn add(&mut self, key: &[u8]) {
        if !self.contains(key) {
            self.insert(key.to_vec());
        }
        if self.keys.len() > KEYS_MAX {
            let keys = std::mem::take(&mut self.keys);
            self.bytes -= keys.iter().map(|key| ITEM_BYTES + 2 * key.len()).sum::<usize>();
            let ends = keys.first().cloned().zip(keys.last().map(|last| after(last)));
            ends.into_iter().for_each(|(start, end)| self.add_span(Span { start, end: Some(end) }));
        }
    }

    fn insert(&mut self, key: Vec<u8>) {
        let bytes = key.len();
        self.keys.insert(key);
        self.grow(bytes);
    }

    fn add_span(&mut self, span: Span) {
        let bytes = 2 * span.start.len() + span.end.as_ref().map_or(0, Vec::len);
        self.spans.push(span);
        self.grow(bytes);
    }

    fn grow(&mut self, bytes: usize) {
        self.bytes += ITEM_BYTES + 2 * bytes;
        if self.bytes > BYTES_MAX {
            *self = self.merged(MERGED_SPANS);
        }
    }

    /// At most `count` short ranges that cover this read set.
    #[must_use]
    pub fn merged(&self, count: usize) -> ReadSet {
        let keys = self.keys.iter().map(|key| (&key[..], Some(&key[..])));
        let mut all: Vec<_> =
            keys.chain(self.spans.iter().map(|span| (&span.start[..], span.end.as_deref()))).collect();
        all.sort_unstable();
        let mut merged = ReadSet { module: self.module.clone(), ..ReadSet::default() };
        for group in all.chunks(all.len().div_ceil(count).max(1)) {
            let last = group.iter().try_fold(&[][..], |last, (_, end)| end.map(|end| end.max(last)));
            let start = group[0].0.iter().copied().take(MERGED_KEY_BYTES).collect();
            merged.add_span(Span { start, end: last.and_then(short_key_after) });
        }
        merged
    }
}

/// Decodes hexadecimal digits.
fn bytes(digits: &str) -> Option<Vec<u8>> {
    let digit = |digit: u8| char::from(digit).to_digit(16).map(|digit| digit as u8);
    let pairs = digits.as_bytes().chunks(2);
    pairs.map(|pair| Some(digit(pair[0])? << 4 | digit(*pair.get(1)?)?)).collect()
}

/// The smallest key that is greater than `key`.
fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// A key of at most `MERGED_KEY_BYTES` that is greater than `key`, if there is one.
fn short_key_after(key: &[u8]) -> Option<Vec<u8>> {
    let Some(prefix) = key.get(..MERGED_KEY_BYTES) else { return Some(after(key)) };
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

/// A store wrapper that records the read set of each query in a batch.
pub struct RecordingStore<S> {
    store: S,
    recorded: RecordedReads,
}

/// The read sets that an [`RecordingStore`] store has recorded so far.
#[derive(Clone, Default)]
pub struct RecordedReads(Arc<Mutex<Recording>>);

#[derive(Default)]
struct Recording {
    /// The position of the query that is running.
    position: u32,
    read_sets: BTreeMap<u32, ReadSet>,
}

impl<S: ReadStore> RecordingStore<S> {
    pub fn new(store: S) -> (Self, RecordedReads) {
        let recorded = RecordedReads::default();
        (RecordingStore { store, recorded: recorded.clone() }, recorded)
    }
}

impl RecordedReads {
    /// Removes and returns the read set of the query at this position in the batch.
    pub fn take(&self, position: u32) -> ReadSet {
        self.lock().read_sets.remove(&position).unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, Recording> {
        self.0.lock()
    }

    fn record(&self, update: impl FnOnce(&mut ReadSet)) {
        let mut recording = self.lock();
        let position = recording.position;
        update(recording.read_sets.entry(position).or_default());
    }
}

impl<S: ReadStore> ReadStore for RecordingStore<S> {
    fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.recorded.record(|read_set| read_set.add(key));
        self.store.get(key)
    }

    fn scan<'a>(&'a self, range: KeyRange<'a>) -> Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a> {
        Box::new(Scan {
            entries: self.store.scan(range),
            range,
            last: None,
            is_exhausted: false,
            recorded: &self.recorded,
        })
    }

    fn count(&self, range: KeyRange<'_>) -> u64 {
        let span = Span { start: range.start.unwrap_or_default().into(), end: range.end.map(Into::into) };
        self.recorded.record(|read_set| read_set.add_span(span));
        self.store.count(range)
    }

    fn begin_query(&self, position: u32) {
        self.recorded.lock().position = position;
    }
}

/// A scan that, when dropped, records only the part of its range that was visited.
struct Scan<'a> {
    entries: Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a>,
    range: KeyRange<'a>,
    last: Option<&'a [u8]>,
    is_exhausted: bool,
    recorded: &'a RecordedReads,
}

impl<'a> Iterator for Scan<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.entries.next();
        match next {
            Some((key, _)) => self.last = Some(key),
            None => self.is_exhausted = true,
        }
        next
    }
}

impl Drop for Scan<'_> {
    fn drop(&mut self) {
        let (start, end) = (self.range.start.unwrap_or_default(), self.range.end);
        let span = match (self.is_exhausted, self.last, self.range.order) {
            (true, ..) => Span { start: start.into(), end: end.map(Into::into) },
            (false, None, _) => return,
            (false, Some(last), Order::Ascending) => Span { start: start.into(), end: Some(after(last)) },
            (false, Some(last), Order::Descending) => Span { start: last.into(), end: end.map(Into::into) },
        };
        self.recorded.record(|read_set| read_set.add_span(span));
    }
}

#[cfg(test)]
mod tests {
    use raftlet_contract::{Header, Replies, Reply};

    use super::*;

    #[test]
    fn a_read_set_is_bounded_and_covers_everything_that_was_read() {
        for seed in 0..20 {
            let (mut rng, mut read_set, mut read) = (fastrand::Rng::with_seed(seed), ReadSet::default(), Vec::new());
            for _ in 0..3_000 {
                let mut key = vec![rng.u8(254..); [0, 126, 3_000][rng.usize(..=seed as usize % 3)]];
                key.extend(rng.u32(..).to_be_bytes());
                match rng.bool() {
                    true => read_set.add(&key),
                    false => read_set.add_span(Span { start: key[..key.len() - 1].into(), end: Some(after(&key)) }),
                }
                read.push(key);
            }
            let items = read_set.keys.iter().chain(read_set.spans.iter().map(|span| &span.start));
            assert!(items.map(|key| ITEM_BYTES + key.len()).sum::<usize>() <= BYTES_MAX, "seed {seed}");
            let hull = read_set.merged(1);
            assert!(read.iter().all(|key| read_set.contains(key) && hull.contains(key)), "seed {seed}");
        }
    }

    struct Letters;

    impl ReadStore for Letters {
        fn get(&self, _: &[u8]) -> Option<&[u8]> {
            None
        }

        fn scan<'a>(&'a self, range: KeyRange<'a>) -> Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a> {
            let inside = move |letter: &&[u8]| {
                range.start.is_none_or(|start| start <= *letter) && range.end.is_none_or(|end| *letter < end)
            };
            let mut letters: Vec<&[u8]> = [&b"b"[..], b"d", b"f"].into_iter().filter(inside).collect();
            if range.order == Order::Descending {
                letters.reverse();
            }
            Box::new(letters.into_iter().map(|letter| (letter, letter)))
        }
    }

    #[test]
    fn read_set_covers_exactly_visited_keys() {
        let (store, recorded) = RecordingStore::new(Letters);
        let range = KeyRange { start: Some(b"a"), end: Some(b"x"), order: Order::Ascending };
        store.begin_query(3);
        store.get(b"z");
        assert_eq!(store.scan(range).take(2).count(), 2);
        store.begin_query(4);
        assert_eq!(store.scan(KeyRange { order: Order::Descending, ..range }).take(1).count(), 1);
        store.begin_query(5);
        assert_eq!(store.scan(range).count(), 3);
        store.begin_query(6);
        assert_eq!(store.count(KeyRange { start: Some(b"c"), ..range }), 2);
        for (position, inside, outside) in
            [(3, "zabcd", "efgxy"), (4, "fgw", "eax"), (5, "abcdefgw", "x"), (6, "cdefgw", "abx")]
        {
            let read_set = recorded.take(position);
            assert!(inside.bytes().all(|key| read_set.contains(&[key])), "{position}: {read_set:?}");
            assert!(!outside.bytes().any(|key| read_set.contains(&[key])), "{position}: {read_set:?}");
        }
    }

    #[test]
    fn the_parts_of_a_response_have_a_common_bound() {
        let value = format!("a=b {}62;", "61-62,".repeat(1_000)).repeat(300).into();
        let reply = Reply { headers: vec![Header { name: FOLLOW_PARTS.into(), value }], ..Reply::text(200, "") };
        let reply = CommandReply::split(Replies { replies: vec![reply] }.to_bytes().into()).unwrap().remove(0);
        let parts = ReadSets::of(&ReadSet::default(), &reply).parts;
        assert_eq!(parts.iter().filter(|part| part.contains(b"a") && part.contains(b"b")).count(), 300);
        assert!(parts.iter().map(|part| part.bytes).sum::<usize>() < PARTS_BYTES_MAX + (1 << 20));
    }

    #[test]
    fn reply_header_overrides_recorded_read_set() {
        let read = ReadSet { module: "/a".into(), keys: [b"read".to_vec()].into(), ..ReadSet::default() };
        let after = |value: &str| {
            let headers = vec![Header { name: CHANGES_WITH.into(), value: value.into() }];
            let reply = Reply { status: 200, content_type: String::new(), headers, body: Vec::new() };
            let reply = CommandReply::split(Replies { replies: vec![reply] }.to_bytes().into()).unwrap().remove(0);
            ReadSet::clone(&ReadSets::of(&read, &reply).query)
        };
        let declared = after("6b31,61-62,FF-");
        assert_eq!(declared.module, "/a");
        assert!([&b"k1"[..], b"a", b"axx", b"\xff\xff"].iter().all(|key| declared.contains(key)), "{declared:?}");
        assert!(![&b"k"[..], b"k1\0", b"b", b"read", b""].iter().any(|key| declared.contains(key)), "{declared:?}");
        assert!(!after("").contains(b"read") && after("-").contains(b""));
        for wrong in ["6", "6g", "61-6", "61,,62", "61-62-63", "\u{e9}"] {
            assert_eq!(after(wrong), read, "{wrong}");
        }
    }

    #[test]
    fn many_keys_become_a_range() {
        let (store, recorded) = RecordingStore::new(Letters);
        for key in 0..5_000_u32 {
            store.get(&key.to_be_bytes());
        }
        let read_set = recorded.take(0);
        assert!(read_set.keys.len() <= KEYS_MAX && read_set.spans.len() <= 5);
        assert!((0..5_000_u32).all(|key| read_set.contains(&key.to_be_bytes())));
    }
}
