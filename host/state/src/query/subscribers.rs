//! Wakes subscribers when the response to their query may have changed.
//!
//! A subscriber registers the query's read set and the index at which it ran, and the apply path reports all writes. No
//! write in between is missed: each module's recent writes are retained, and a subscriber whose response is already
//! outdated wakes at once. Nothing is retained while there are no subscribers.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::overlay::Writes;
use raftlet_platform::limit;
use raftlet_program::{ReadSet, Span};

/// How many entries' writes are retained per module, and their maximum total size.
const RETAINED_ENTRIES_MAX: usize = 256;
const RETAINED_BYTES_MAX: usize = 2 << 20;

#[derive(Default)]
pub struct Subscribers {
    count: AtomicUsize,
    /// Counts the events after which any response may have changed.
    changes: AtomicU64,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    next: u64,
    waiting: HashMap<u64, Waiting>,
    modules: HashMap<String, Index>,
}

/// Finds the subscribers that a write to one module's store affects.
#[derive(Default)]
struct Index {
    keys: HashMap<Vec<u8>, HashSet<u64>>,
    /// Subscribed ranges, by the common prefix of their keys.
    spans: HashMap<Vec<u8>, HashMap<u64, Vec<Span>>>,
    /// The number of prefixes of each length in `spans`.
    lengths: BTreeMap<usize, usize>,
    recent: VecDeque<Written>,
    /// The total size of `recent`.
    bytes: usize,
    /// Writes up to this index are no longer retained.
    evicted_index: u64,
}

struct Waiting {
    read_set: Arc<ReadSet>,
    changed: Arc<Notify>,
}

/// The writes of one entry to one module's store.
pub struct Written {
    pub index: u64,
    pub module: String,
    pub writes: Arc<Writes>,
}

/// A client that waits for a response to change. Writes are retained while any subscriber exists.
pub struct Subscriber {
    subscribers: Arc<Subscribers>,
    /// The value of [`Subscribers::changes`] before the query ran.
    changes: u64,
    changed: Arc<Notify>,
    id: Option<u64>,
}

impl Subscribers {
    /// Registers a subscriber. Call it before running the query.
    pub fn join(self: &Arc<Self>) -> Subscriber {
        self.count.fetch_add(1, SeqCst);
        let changes = self.changes.load(SeqCst);
        Subscriber { subscribers: self.clone(), changes, changed: Arc::default(), id: None }
    }

    pub fn has_subscribers(&self) -> bool {
        self.count.load(SeqCst) > 0
    }

    /// Reports all writes of newly published states, and wakes the affected subscribers.
    pub fn notify(&self, written: Vec<Written>) {
        if written.is_empty() {
            return;
        }
        let mut inner = self.lock();
        for new in written {
            inner.notify(&new);
            inner.modules.entry(new.module.clone()).or_default().record(new);
        }
    }

    /// Wakes all subscribers, because a state was published in which anything may have changed.
    pub fn notify_all(&self) {
        self.changes.fetch_add(1, SeqCst);
        if self.has_subscribers() {
            let mut inner = self.lock();
            let all: Vec<u64> = inner.waiting.keys().copied().collect();
            all.into_iter().for_each(|id| inner.wake(id));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl Subscriber {
    /// Another subscriber to the same run of the query.
    #[must_use]
    pub fn fork(&self) -> Subscriber {
        let mut other = self.subscribers.join();
        other.changes = self.changes;
        other
    }

    /// Resolves when the response may have changed. `index` is that of the state on which the query ran.
    pub async fn changed(mut self, read_set: Arc<ReadSet>, index: u64) {
        {
            let mut inner = self.subscribers.lock();
            let has_changed = |module: &Index| {
                let mut newer = module.recent.iter().rev().take_while(|written| written.index > index);
                index < module.evicted_index || newer.any(|written| written.affects(&read_set))
            };
            let module = inner.modules.get(&read_set.module);
            if self.changes != self.subscribers.changes.load(SeqCst) || module.is_some_and(has_changed) {
                return;
            }
            self.id = Some(inner.add(Waiting { read_set, changed: self.changed.clone() }));
        }
        self.changed.notified().await;
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.subscribers.lock().remove(id);
        }
        if self.subscribers.count.fetch_sub(1, SeqCst) == 1 {
            // Retention stops here. A subscriber that has joined concurrently may miss writes, so it has to run its
            // query again.
            let mut inner = self.subscribers.lock();
            inner.modules.values_mut().for_each(Index::clear);
            self.subscribers.changes.fetch_add(1, SeqCst);
        }
    }
}

impl Written {
    fn affects(&self, read_set: &ReadSet) -> bool {
        read_set.module == self.module && self.writes.keys().any(|key| read_set.contains(key))
    }
}

impl Index {
    fn record(&mut self, new: Written) {
        self.bytes += new.writes.bytes();
        self.recent.push_back(new);
        while (self.recent.len() > limit!(RETAINED_ENTRIES_MAX) || self.bytes > RETAINED_BYTES_MAX)
            && let Some(evicted) = self.recent.pop_front()
        {
            self.bytes -= evicted.writes.bytes();
            self.evicted_index = self.evicted_index.max(evicted.index);
        }
    }

    fn clear(&mut self) {
        self.recent.clear();
        self.bytes = 0;
    }
}

impl Inner {
    fn add(&mut self, waiting: Waiting) -> u64 {
        let id = self.next;
        self.next += 1;
        let index = self.modules.entry(waiting.read_set.module.clone()).or_default();
        for key in &waiting.read_set.keys {
            index.keys.entry(key.clone()).or_default().insert(id);
        }
        for span in &waiting.read_set.spans {
            let prefix = prefix(span);
            let spans = index.spans.entry(prefix.to_vec()).or_insert_with(|| {
                *index.lengths.entry(prefix.len()).or_default() += 1;
                HashMap::new()
            });
            spans.entry(id).or_default().push(span.clone());
        }
        self.waiting.insert(id, waiting);
        id
    }

    fn remove(&mut self, id: u64) -> Option<Waiting> {
        let waiting = self.waiting.remove(&id)?;
        let index = self.modules.get_mut(&waiting.read_set.module)?;
        for key in &waiting.read_set.keys {
            if let Some(ids) = index.keys.get_mut(key) {
                ids.remove(&id);
                if ids.is_empty() {
                    index.keys.remove(key);
                }
            }
        }
        for span in &waiting.read_set.spans {
            let prefix = prefix(span);
            let Some(spans) = index.spans.get_mut(prefix) else { continue };
            spans.remove(&id);
            if spans.is_empty() {
                index.spans.remove(prefix);
                let count = index.lengths.get_mut(&prefix.len()).expect("it was counted");
                *count -= 1;
                if *count == 0 {
                    index.lengths.remove(&prefix.len());
                }
            }
        }
        Some(waiting)
    }

    fn wake(&mut self, id: u64) {
        if let Some(waiting) = self.remove(id) {
            waiting.changed.notify_one();
        }
    }

    fn notify(&mut self, written: &Written) {
        let Some(index) = self.modules.get(&written.module) else { return };
        let mut affected = HashSet::new();
        for key in written.writes.keys() {
            affected.extend(index.keys.get(key).into_iter().flatten().copied());
            for length in index.lengths.keys().take_while(|length| **length <= key.len()) {
                let Some(spans) = index.spans.get(&key[..*length]) else { continue };
                let inside = spans.iter().filter(|(_, spans)| spans.iter().any(|span| span.contains(key)));
                affected.extend(inside.map(|(id, _)| *id));
            }
        }
        affected.into_iter().for_each(|id| self.wake(id));
    }
}

/// The common prefix of all keys in a span.
fn prefix(span: &Span) -> &[u8] {
    let Some(end) = &span.end else { return &[] };
    let same = span.start.iter().zip(end).take_while(|(one, other)| one == other).count();
    &span.start[..same]
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use raftlet_program::CommandStore as _;

    use super::*;
    use crate::map::Map;
    use crate::overlay::Overlay;

    fn written(index: u64, module: &str, keys: &[&str]) -> Vec<Written> {
        let mut overlay = Overlay::new(Map::new());
        for key in keys {
            overlay.set(key.as_bytes(), b"");
        }
        vec![Written { index, module: module.into(), writes: overlay.finish().1.into() }]
    }

    fn read_set(keys: &[&str], spans: &[(&str, Option<&str>)]) -> Arc<ReadSet> {
        let span = |(start, end): &(&str, Option<&str>)| Span { start: (*start).into(), end: end.map(Into::into) };
        Arc::new(ReadSet {
            bytes: 0,
            module: "/".into(),
            keys: keys.iter().map(|key| key.as_bytes().to_vec()).collect(),
            spans: spans.iter().map(span).collect(),
        })
    }

    #[test]
    fn only_affected_subscribers_are_woken() {
        let subscribers = Arc::new(Subscribers::default());
        let follow = |read_set| Box::pin(subscribers.join().changed(read_set, 5));
        let mut one = follow(read_set(&["a"], &[]));
        let mut range = follow(read_set(&[], &[("list/", Some("list0"))]));
        let mut all = follow(read_set(&[], &[("", None)]));
        assert!([&mut one, &mut range, &mut all].into_iter().all(|f| f.as_mut().now_or_never().is_none()));
        subscribers.notify(written(6, "/other", &["a", "list/1"]));
        assert!(all.as_mut().now_or_never().is_none());
        subscribers.notify(written(7, "/", &["list", "list0", "b"]));
        assert!(all.as_mut().now_or_never().is_some());
        assert!(one.as_mut().now_or_never().is_none() && range.as_mut().now_or_never().is_none());
        subscribers.notify(written(8, "/", &["list/9"]));
        assert!(one.as_mut().now_or_never().is_none() && range.as_mut().now_or_never().is_some());
        subscribers.notify_all();
        assert!(one.as_mut().now_or_never().is_some());
        drop((one, range, all));
        let inner = subscribers.lock();
        let index = &inner.modules["/"];
        assert!(inner.waiting.is_empty() && index.keys.is_empty() && index.spans.is_empty());
        assert!(index.lengths.is_empty() && !subscribers.has_subscribers());
    }

    #[test]
    fn writes_during_query_are_not_missed() {
        let subscribers = Arc::new(Subscribers::default());
        let (one, other, late) = (subscribers.join(), subscribers.join(), subscribers.join());
        subscribers.notify(written(6, "/", &["a"]));
        assert!(one.changed(read_set(&["a"], &[]), 5).now_or_never().is_some());
        assert!(other.changed(read_set(&["a"], &[]), 6).now_or_never().is_none());
        (7..1_000).for_each(|index| subscribers.notify(written(index, "/", &["b"])));
        assert!(late.changed(read_set(&["a"], &[]), 6).now_or_never().is_some(), "it can't be known any more");
        // Nobody followed when it was written, so nothing was remembered.
        let before = subscribers.join();
        subscribers.notify_all();
        assert!(before.changed(read_set(&["a"], &[]), 1_000).now_or_never().is_some());
        assert!(subscribers.join().changed(read_set(&["a"], &[]), 1_000).now_or_never().is_none());
    }

    #[test]
    fn busy_module_does_not_wake_subscribers_of_other_modules() {
        let subscribers = Arc::new(Subscribers::default());
        let slow = subscribers.join();
        (7..1_000).for_each(|index| subscribers.notify(written(index, "/other", &["a"])));
        assert!(slow.changed(read_set(&["a"], &[]), 5).now_or_never().is_none());
    }
}
