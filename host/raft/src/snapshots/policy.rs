//! The snapshot policy: a snapshot is due when the log has grown enough, or when replaying it would take too long. Also
//! decides how much log to keep for lagging followers. This file has no I/O; `compaction.rs` uses it.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use raftlet_entry::{LogId, NodeId};

/// The target for how long modules need to replay the log after a crash.
const REPLAY_MAX: Duration = Duration::from_secs(2);
/// A snapshot to shorten replay is taken only when replay would take this many times as long as the last snapshot did.
/// On an idle node the factor is 1.
const REPLAY_TO_COST_RATIO: u32 = 5;
/// A node is idle after this long without writes.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// The log growth, in bytes, at which a snapshot is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotThreshold {
    /// The minimum. The threshold is raised to the size of the last snapshot, so that the cost of snapshots stays
    /// proportional to the cost of the log.
    pub min_bytes: u64,
    /// The maximum, regardless of the snapshot's size.
    pub max_bytes: u64,
}

impl SnapshotThreshold {
    /// Returns the threshold. `last` is the size of the last snapshot or, if there is none yet, this node's
    /// [`Stagger`].
    pub fn bytes(&self, last: Result<u64, Stagger>) -> u64 {
        match last {
            Ok(file_bytes) => self.min_bytes.max(file_bytes).min(self.max_bytes),
            Err(Stagger { rank, of }) => (u128::from(self.bytes(Ok(0))) * u128::from(rank) / u128::from(of)) as u64,
        }
    }
}

/// Staggers the nodes' snapshots. All logs grow at the same rate, so all nodes would otherwise take snapshots at once,
/// leaving no quorum with idle disks. Each node takes its first snapshot at a different fraction of the threshold.
/// Later ones stay apart, unless a node fetches a snapshot instead of taking one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stagger {
    /// The node's position among the voters, starting at 1.
    rank: u64,
    of: u64,
}

impl Stagger {
    pub fn new(node: NodeId, voters: impl Iterator<Item = NodeId>) -> Stagger {
        let all: BTreeSet<NodeId> = voters.chain([node]).collect();
        let before = all.range(..node).count();
        Stagger { rank: before as u64 + 1, of: all.len() as u64 }
    }
}

/// The snapshots taken or received since the node started.
#[derive(Debug, Default)]
pub struct SnapshotHistory {
    /// Each snapshot's last index and the log's total growth at that time, oldest first.
    totals: VecDeque<(u64, u64)>,
    /// The modules' total execution time as of the newest snapshot.
    spent: Duration,
    /// How long the newest one took to write.
    pub cost: Duration,
    /// The log's total growth, and since when it has been unchanged.
    last_growth: Option<(u64, Instant)>,
}

impl SnapshotHistory {
    pub fn record(&mut self, last: Option<LogId>, total: u64, spent: Duration) {
        self.totals.extend(last.map(|last| (last.index, total)));
        self.spent = spent;
    }

    /// Whether the log has stopped growing for a while. Must be polled regularly.
    pub fn is_idle(&mut self, total: u64) -> bool {
        let (_, since) =
            *self.last_growth.take_if(|(before, _)| *before == total).get_or_insert((total, Instant::now()));
        self.last_growth = Some((total, since));
        since.elapsed() >= IDLE_AFTER
    }

    /// Whether replaying the entries since the newest snapshot would take long enough to justify a new one. `first` is
    /// given if there is no snapshot yet.
    pub fn is_replay_long(&self, spent: Duration, first: Option<Stagger>, is_idle: bool) -> bool {
        let part = first.map_or(1.0, |Stagger { rank, of }| rank as f64 / of as f64);
        let threshold = if is_idle { self.cost } else { self.cost * REPLAY_TO_COST_RATIO };
        spent.saturating_sub(self.spent) >= REPLAY_MAX.mul_f64(part).max(threshold)
    }

    /// Returns the index up to which to purge: at most `upto`, and leaving at least `keep` bytes for followers that
    /// were briefly unavailable.
    pub fn purge_limit(&mut self, upto: u64, total: u64, keep: u64) -> Option<u64> {
        if !self.totals.iter().any(|(index, _)| *index == upto) {
            return Some(upto);
        }
        let can_purge = |(index, then): &(u64, u64)| *index <= upto && total.saturating_sub(*then) >= keep;
        let purge_limit = self.totals.iter().rposition(can_purge)?;
        self.totals.drain(..purge_limit);
        Some(self.totals[0].0)
    }
}

#[cfg(test)]
mod tests {
    use raftlet_entry::codec::log_id;

    use super::*;

    #[test]
    fn threshold_grows_with_snapshot_size_up_to_max() {
        let growth = SnapshotThreshold { min_bytes: 10, max_bytes: 40 };
        assert_eq!([growth.bytes(Ok(0)), growth.bytes(Ok(20)), growth.bytes(Ok(80))], [10, 20, 40]);
    }

    #[test]
    fn first_snapshots_are_staggered() {
        let growth = SnapshotThreshold { min_bytes: 120, max_bytes: u64::MAX };
        let due = |node, voters: &[u64]| growth.bytes(Err(Stagger::new(node, voters.iter().copied())));
        assert_eq!([2, 5, 9].map(|node| due(node, &[9, 2, 5])), [40, 80, 120]);
        assert_eq!(due(7, &[7]), 120);
        // One that joins, and one that has not heard of anybody yet.
        assert_eq!([due(3, &[1, 2]), due(3, &[])], [120, 120]);
        // Where the log may not grow beyond some bytes, nobody waits for more.
        let bound = SnapshotThreshold { min_bytes: 120, max_bytes: 60 };
        assert_eq!([1, 2].map(|node| bound.bytes(Err(Stagger::new(node, [1, 2].into_iter())))), [30, 60]);
    }

    #[test]
    fn snapshot_is_due_when_replay_would_be_slow() {
        let (mut history, s) = (SnapshotHistory::default(), Duration::from_secs);
        assert!(history.is_replay_long(s(2), None, false) && !history.is_replay_long(s(1), None, false));
        // The nodes of a new cluster apply the same at the same time.
        assert!(history.is_replay_long(s(1), Some(Stagger { rank: 1, of: 3 }), false));
        history.record(Some(log_id(1, 5)), 0, s(10));
        assert!(!history.is_replay_long(s(11), None, false) && history.is_replay_long(s(12), None, false));
        history.cost = s(4);
        assert!(!history.is_replay_long(s(29), None, false) && history.is_replay_long(s(30), None, false));
        assert!(history.is_replay_long(s(14), None, true), "nobody writes");
        assert!(!history.is_replay_long(s(1), None, false), "the state was replaced");
        assert!(!history.is_idle(7) && !history.is_idle(7));
    }

    #[test]
    fn frequent_snapshots_retain_some_log() {
        let mut history = SnapshotHistory::default();
        assert_eq!(history.purge_limit(3, 100, 50), Some(3), "it was made before the start");
        for (index, total) in [(5, 110), (6, 120), (7, 160)] {
            history.record(Some(log_id(1, index)), total, Duration::ZERO);
        }
        assert_eq!(history.purge_limit(6, 159, 50), None);
        assert_eq!(history.purge_limit(6, 165, 50), Some(5));
        assert_eq!(history.purge_limit(6, 300, 50), Some(6));
    }
}
