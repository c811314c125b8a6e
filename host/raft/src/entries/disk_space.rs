//! Tracks which nodes are low on disk space, and decides whether the leader may log a batch. Peers report their state
//! in each append response. `raftlet-disk` measures the local disk.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use raftlet_disk::Space;
use raftlet_entry::NodeId;

/// How long the leader is assumed to be low on space after it rejected a batch for that reason.
const REJECTION_VALID_FOR: Duration = Duration::from_secs(1);
/// A leader that is low on space transfers leadership if it can. Batches are retried for this long so that clients
/// don't notice the transfer.
const TRANSFER_GRACE: Duration = Duration::from_secs(2);
/// Rejections that are further apart than this belong to separate shortages.
const SHORTAGE_GAP: Duration = Duration::from_secs(5);

pub struct Disks {
    pub space: Space,
    low: Mutex<BTreeSet<NodeId>>,
    rejections: Mutex<Option<Rejections>>,
}

/// The first and the latest time in the current shortage that the leader rejected a batch.
#[derive(Clone, Copy)]
struct Rejections {
    first: Instant,
    last: Instant,
}

impl Rejections {
    fn updated(before: Option<Rejections>, now: Instant) -> Rejections {
        let first = before.filter(|r| now.saturating_duration_since(r.last) < SHORTAGE_GAP).map_or(now, |r| r.first);
        Rejections { first, last: now }
    }

    fn is_persistent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last) < REJECTION_VALID_FOR
            && self.last.saturating_duration_since(self.first) >= TRANSFER_GRACE
    }
}

impl Disks {
    pub fn new(space: Space) -> Self {
        Disks { space, low: Mutex::default(), rejections: Mutex::default() }
    }

    /// Records whether a peer is low on disk space.
    pub fn record(&self, peer: NodeId, low: bool) {
        let mut peers = self.low.lock().expect("no code panics under this lock");
        if low {
            peers.insert(peer);
        } else {
            peers.remove(&peer);
        }
    }

    /// Whether a peer has enough disk space. True if it has never reported.
    pub fn has_space(&self, peer: NodeId) -> bool {
        !self.low.lock().expect("no code panics under this lock").contains(&peer)
    }

    /// Returns why the leader must not log batches: its own disk is low, or the voters with space are not a quorum.
    pub fn shortage(&self, voters: impl FnOnce() -> Vec<NodeId>) -> Option<String> {
        if let Some(reason) = self.space.state().shortage {
            return Some(reason.to_string());
        }
        let low = self.low.lock().expect("no code panics under this lock");
        if low.is_empty() {
            return None;
        }
        let voters = voters();
        let (without, with): (Vec<NodeId>, Vec<NodeId>) = voters.iter().copied().partition(|id| low.contains(id));
        (with.len() * 2 <= voters.len())
            .then(|| format!("a majority is needed, but nodes {without:?} are low on disk space"))
    }

    /// Records that the leader rejected one of this node's batches because of low disk space.
    pub fn record_leader_rejection(&self) {
        let mut rejections = self.rejections.lock().expect("no code panics under this lock");
        *rejections = Some(Rejections::updated(*rejections, Instant::now()));
    }

    /// Whether the leader keeps rejecting batches because of low disk space, without transferring leadership.
    pub fn leader_is_low(&self) -> bool {
        let rejections = self.rejections.lock().expect("no code panics under this lock");
        rejections.is_some_and(|rejections| rejections.is_persistent(Instant::now()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftlet_config::DiskConfig;

    #[test]
    fn only_persistent_rejections_mark_leader_as_low_on_space() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let first = Rejections::updated(None, at(0));
        assert!(!first.is_persistent(at(0)));
        let later = Rejections::updated(Some(first), at(2_000));
        assert!(later.is_persistent(at(2_999)) && !later.is_persistent(at(3_000)));
        let probe = Rejections::updated(Some(later), at(6_999));
        assert!(probe.is_persistent(at(6_999)), "still the same shortage");
        assert!(!Rejections::updated(Some(probe), at(12_000)).is_persistent(at(12_000)), "another one");
    }

    #[tokio::test]
    async fn majority_low_on_space_is_shortage() {
        let dir = tempfile::tempdir().unwrap();
        let space = |free_min_bytes| {
            Space::start(dir.path(), DiskConfig { free_min_bytes, quota_bytes: 0 }, Default::default()).unwrap()
        };
        let disks = Disks::new(space(0));
        let shortage = || disks.shortage(|| vec![1, 2, 3]);
        assert_eq!(shortage(), None);
        disks.record(2, true);
        assert!(shortage().is_none() && !disks.has_space(2) && disks.has_space(3));
        disks.record(3, true);
        assert!(shortage().unwrap().contains("nodes [2, 3] are low on disk space"));
        disks.record(2, false);
        assert_eq!(shortage(), None);
        let full = Disks::new(space(u64::MAX));
        assert!(full.shortage(Vec::new).unwrap().contains("--disk-free-min"));
    }
}
