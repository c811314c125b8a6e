//! Limits how much data sled holds unsynced, by splitting large commits into *parts* and syncing between them.
//!
//! Less than one sled segment may be unsynced at any time, for two reasons. First, sled looks for torn writes only in
//! its newest segments, and continues past a hole in an older one, so its recovered state would not be a prefix of the
//! commits. Second, each full segment occupies a thread of its pool until it is written. If all seven threads wait for
//! a lock whose holder waits for the pool, sled deadlocks.
//!
//! [`Unsynced`] counts the data given to sled, and tells the writer when to sync.
//!
//! The limits allow for write amplification: sled rewrites a leaf after ten changes and when it is split. Measured with
//! leaves full of maximum-size values, the amplification is 8 for 8 values written at once, 6.3 for 32, 5.2 for 64, and
//! 3.5 on average. Deleting 64 such values writes 4.1 MiB. So an eighth of a segment stays below one segment. A single value can be
//! amplified 30 times, but only once: its leaf is then split, and the half with the older values isn't written again.

use std::collections::VecDeque;

use super::pending::Write;

/// A part is this fraction of a segment: 512 KiB of 8 MiB.
const PARTS_PER_SEGMENT: usize = 16;
/// One deletion covers as many maximum-size values as fit into this fraction of a segment: 64 values of 16 KiB.
const DELETIONS_PER_SEGMENT: usize = 8;

/// A background sync begins at this fraction of the limit. With half of it, the p99 latency of writes was 1.6 times as high.
const SYNCS_PER_LIMIT: usize = 8;

/// The size limits of one log.
#[derive(Debug, Clone, Copy)]
pub(super) struct Parts {
    /// The maximum size of the entries in one write.
    pub bytes_max: usize,
    /// The maximum size of a value.
    pub value_bytes_max: usize,
    /// The maximum number of values in one deletion.
    pub deletions_max: usize,
    /// The limit on unsynced data, as measured by [`Parts::cost`].
    unsynced_max: usize,
}

impl Parts {
    pub(super) fn new(segment_bytes: usize, value_bytes_max: usize) -> Self {
        Parts {
            bytes_max: (segment_bytes / PARTS_PER_SEGMENT).max(value_bytes_max),
            value_bytes_max,
            deletions_max: (segment_bytes / DELETIONS_PER_SEGMENT / value_bytes_max).max(1),
            unsynced_max: segment_bytes / DELETIONS_PER_SEGMENT,
        }
    }

    /// How many maximum-size values fit into one write.
    pub(super) fn values_max(&self) -> usize {
        self.bytes_max / self.value_bytes_max
    }

    /// Estimates the bytes that a write changes. In a batch, each change counts as a maximum-size value, because a
    /// deleted value, or one that shares a leaf with the commit metadata, may be that large.
    fn cost(&self, write: &Write) -> usize {
        let change = |value: Option<usize>| value.filter(|_| write.is_single_insert()).unwrap_or(self.value_bytes_max);
        write.changes.iter().map(|(_, value)| change(value.as_ref().map(|value| value.len()))).sum()
    }
}

/// The cost of each commit that sled hasn't synced yet, oldest first.
#[derive(Debug, Default)]
pub(super) struct Unsynced {
    commits: VecDeque<(u64, usize)>,
    bytes: usize,
    /// The newest commit for which a background sync was requested.
    requested: u64,
}

/// Whether earlier commits must be synced before sled receives the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncAction {
    Skip,
    /// Start a background sync up to this commit.
    Background(u64),
    /// Wait for a sync up to this commit.
    Blocking(u64),
}

impl Unsynced {
    /// Counts a commit that sled is about to receive. `synced` is the newest commit that is durable in sled.
    pub(super) fn add(&mut self, sequence: u64, write: &Write, synced: u64, parts: &Parts) -> SyncAction {
        while let Some((_, bytes)) = self.commits.pop_front_if(|(sequence, _)| *sequence <= synced) {
            self.bytes -= bytes;
        }
        let cost = parts.cost(write);
        let before = self.commits.back().map(|(sequence, _)| *sequence);
        self.commits.push_back((sequence, cost));
        self.bytes += cost;
        match before {
            Some(upto) if self.bytes > parts.unsynced_max => SyncAction::Blocking(upto),
            Some(upto) if self.bytes > parts.unsynced_max / SYNCS_PER_LIMIT && self.requested <= synced => {
                self.requested = upto;
                SyncAction::Background(upto)
            }
            _ => SyncAction::Skip,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sled_is_synced_before_unsynced_limit_is_exceeded() {
        let parts = Parts::new(8 << 20, 16 << 10);
        let deletion = Write { changes: (0..40_u8).map(|n| (vec![n].into(), None)).collect() };
        let mut unsynced = Unsynced::default();
        assert_eq!(unsynced.add(1, &deletion, 0, &parts), SyncAction::Skip, "nothing is before it");
        assert_eq!(unsynced.add(2, &deletion, 0, &parts), SyncAction::Blocking(1));
        assert_eq!(unsynced.add(3, &deletion, 2, &parts), SyncAction::Skip, "all before it is synced");
        let small = Write { changes: vec![(b"a".into(), Some(vec![0; 100].into()))] };
        assert_eq!(unsynced.add(4, &small, 2, &parts), SyncAction::Background(3));
        assert_eq!(unsynced.add(5, &small, 4, &parts), SyncAction::Skip);
    }
}
