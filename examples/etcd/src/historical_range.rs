//! Range reads at an earlier revision. Scanning the history since that revision finds the keys that have changed. If
//! the range has fewer keys than there are changes, each key's version chain is followed instead. The cost of a page
//! therefore depends on its size and on the writes since the listing began.

use raftlet_machine::guest::KeyRange;

use crate::history::{Pointer, Position, Version};
use crate::keys::{Keys, View, heads};
use crate::proto::pb;

const PAGE: u32 = 1_000;

/// Where a key's version of that revision stands, if this is its first change since and the key was there. A deletion has no revision of
/// creation, and what comes after one is created anew.
fn previous_at(version: &Version, revision: i64) -> Option<Position> {
    version.before().filter(|at| at.revision <= revision && version.pointer().created <= revision)
}

impl View<'_> {
    /// The first so many, and the count of all.
    pub fn find_past(&self, keys: &Keys, revision: i64, wanted: usize) -> (Vec<pb::KeyValue>, i64) {
        let known = self.count(keys) + self.store.count(&keys.stored(b't')) as i64;
        let (positions, count) = if known < self.meta.revision - revision {
            self.by_keys(keys, revision)
        } else {
            self.by_changes(keys, revision, wanted)
        };
        let version = |at| self.version(at).expect("nobody may remove it yet").pair();
        (positions.into_iter().take(wanted).map(version).collect(), count)
    }

    fn by_keys(&self, keys: &Keys, revision: i64) -> (Vec<Position>, i64) {
        let mut found = Vec::new();
        for table in *b"kt" {
            self.pointers(table, keys, |key, pointer| {
                found.extend(self.position_at(pointer, revision).map(|at| (key.to_vec(), at)));
                true
            });
        }
        found.sort();
        let count = found.len() as i64;
        (found.into_iter().map(|(_, at)| at).collect(), count)
    }

    fn position_at(&self, newest: Pointer, revision: i64) -> Option<Position> {
        if newest.at.revision <= revision {
            return Some(newest.at).filter(|_| newest.version > 0);
        }
        let mut version = self.head(newest.at)?;
        while let Some(at) = version.before().filter(|at| at.revision > revision) {
            version = self.head(at)?;
        }
        previous_at(&version, revision)
    }

    fn by_changes(&self, keys: &Keys, revision: i64, wanted: usize) -> (Vec<Position>, i64) {
        let (mut changed, grown) = self.changed_since(keys, revision);
        if wanted < changed.len() {
            changed.select_nth_unstable(wanted);
            changed.truncate(wanted);
        }
        changed.sort_unstable();
        let (mut found, mut later) = (Vec::new(), changed.into_iter().peekable());
        if wanted > 0 {
            self.pointers(b'k', keys, |key, pointer| {
                while let Some((_, at)) = later.next_if(|(changed, _)| &**changed <= key) {
                    found.push(at);
                }
                // What is newer stands among the changed ones.
                found.extend(Some(pointer.at).filter(|at| at.revision <= revision));
                found.len() < wanted
            });
        }
        found.extend(later.map(|(_, at)| at));
        (found, self.count(keys) - grown)
    }

    /// The keys that have changed since and were there before, and how many more there are now.
    fn changed_since(&self, keys: &Keys, revision: i64) -> (Vec<(Vec<u8>, Position)>, i64) {
        let (mut changed, mut grown) = (Vec::new(), 0);
        let start = Position { revision: revision + 1, sub: 0 }.key().to_vec();
        let mut range = KeyRange { start: Some(start), end: Some(b"i".to_vec()), descending: false };
        loop {
            let page = heads(self.store, &range, PAGE);
            let Some((last, _)) = page.last() else { return (changed, grown) };
            range = range.after(&last.key());
            for (_, version) in page.iter().filter(|(_, version)| keys.contains(version.key())) {
                changed.extend(previous_at(version, revision).map(|at| (version.key().to_vec(), at)));
                grown += match version.pointer().version {
                    0 => -1,
                    1 => 1,
                    _ => 0,
                };
            }
        }
    }
}
