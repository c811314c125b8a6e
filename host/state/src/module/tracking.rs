//! Write tracking. A deployment is rehearsed on a copy of the state, which lacks the writes that follow. So the keys of those
//! writes are recorded, and the new version checks them when it is deployed (`maintenance.rs`).
//!
//! The keys are stored in the reserved range of the module's store, so that a node that has installed a snapshot has
//! them too.

use bytes::Bytes;
use raftlet_program::schedule::{RESERVED, TRACKING};
use raftlet_program::{Feature, KeyRange, Order, ReadStore};
use serde::{Deserialize, Serialize};

use super::Mount;
use super::task::Effects;
use crate::map::Map;
use crate::{Change, EntryContext};

/// The payload of [`raftlet_entry::Kind::TrackWrites`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrackWritesPayload {
    pub path: String,
    /// When the leader ends the tracking if no deployment follows. 0 ends it now.
    pub for_ms: u64,
}

#[derive(Serialize, Deserialize)]
struct Tracking {
    /// The index of the entry that has started it.
    since: u64,
    until_ms: u64,
}

impl TrackWritesPayload {
    /// Returns None if the bytes are not a valid entry of this kind.
    pub fn read(bytes: &[u8]) -> Option<TrackWritesPayload> {
        postcard::from_bytes(bytes).ok()
    }

    pub fn to_bytes(&self) -> Bytes {
        postcard::to_allocvec(self).expect("numbers and text can be encoded").into()
    }
}

const END: [u8; TRACKING.len()] = {
    let mut end = TRACKING;
    end[TRACKING.len() - 1] += 1;
    end
};
const RANGE: KeyRange<'static> = KeyRange { start: Some(&TRACKING), end: Some(&END), order: Order::Ascending };

/// A copy of a store without what tracking has added.
pub(crate) fn untracked(map: &Map) -> Map {
    let mut copy = map.clone();
    map.scan(RANGE).for_each(|(key, _)| _ = copy.remove(key));
    copy
}

fn marker(key: &[u8]) -> Vec<u8> {
    [&TRACKING[..], &[0], key].concat()
}

/// The keys that were written while this store was tracked.
pub(super) fn written_keys(map: &Map) -> impl Iterator<Item = &[u8]> {
    let prefix = marker(&[]);
    map.range(Some(&prefix), None).map_while(move |entry| entry.key().strip_prefix(&prefix[..]))
}

impl Mount {
    fn tracking(&self) -> Option<Tracking> {
        postcard::from_bytes(ReadStore::get(&self.map, &TRACKING)?).ok()
    }

    /// The index of the entry since which all writes have been tracked.
    pub fn tracked_since(&self) -> Option<u64> {
        self.tracking().map(|tracking| tracking.since)
    }

    /// The time after which the leader ends the tracking. That takes an entry, because not all nodes run a module's idle ticks.
    pub fn tracked_until_ms(&self) -> Option<u64> {
        self.tracking().map(|tracking| tracking.until_ms)
    }

    pub(super) fn track_writes(&mut self, now: &EntryContext, for_ms: u64, effects: &mut Effects) -> Change {
        if for_ms == 0 {
            self.stop_tracking(now, effects);
            return Change {
                message: format!("the rehearsal of a deployment at {} has ended", self.path()),
                ..Change::default()
            };
        }
        let since = self.tracked_since().unwrap_or(now.log_id.index);
        let tracking = Tracking { since, until_ms: now.time_ms.saturating_add(for_ms) };
        let value = postcard::to_allocvec(&tracking).expect("numbers can be encoded");
        self.alter(now, effects, |store| store.set(&TRACKING, &value));
        Change { message: format!("a deployment at {} is being rehearsed", self.path()), ..Change::default() }
    }

    pub(super) fn stop_tracking(&mut self, now: &EntryContext, effects: &mut Effects) {
        if ReadStore::count(&self.map, RANGE) > 0 {
            self.alter(now, effects, |store| store.delete_range(RANGE));
        }
    }

    /// Runs a task and, while writes are tracked, records its keys.
    pub(super) fn tracked<T>(
        &mut self,
        now: &EntryContext,
        effects: &mut Effects,
        run: impl FnOnce(&mut Mount, &mut Effects) -> T,
    ) -> T {
        if !now.has(Feature::Maintenance) || self.tracking().is_none() {
            return run(self, effects);
        }
        let earlier = effects.written.replace(Vec::new());
        let result = run(self, effects);
        let task_writes = effects.written.take().unwrap_or_default();
        let keys = task_writes.iter().flat_map(|written| written.writes.keys()).filter(|key| **key < RESERVED[..]);
        let markers: Vec<_> = keys.map(|key| (marker(key), self.map.get(key).is_some())).collect();
        effects.written = earlier.map(|earlier| earlier.into_iter().chain(task_writes).collect());
        if !markers.is_empty() && self.tracking().is_some() {
            self.alter(now, effects, |store| {
                for (marker, exists) in &markers {
                    if *exists {
                        store.set(marker, &[]);
                    } else {
                        store.delete(marker);
                    }
                }
            });
        }
        result
    }
}
