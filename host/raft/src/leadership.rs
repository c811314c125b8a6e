//! Leadership transfer: when the node shuts down, leaves the voters, has diverged, or is low on disk space. This file
//! chooses the successor, and openraft performs the transfer. A failed transfer is harmless: either the leader stays or
//! an election follows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::entries::disk_space::Disks;
use crate::{Leader, Raft};
use raftlet_entry::NodeId;

/// How long to wait for the successor's election, which takes two disk syncs and a round trip.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);
/// A voter that hasn't responded for this long (five default heartbeats) may be down.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between transfer attempts of a leader that is low on disk space.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Transfers leadership to the most suitable voter.
#[derive(Clone)]
pub(crate) struct Leadership {
    pub raft: Raft,
    pub leader: watch::Receiver<Option<Leader>>,
    disks: Arc<Disks>,
    /// Nodes that are in quarantine, in doubt, or stopped at a poison entry.
    ineligible: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl Leadership {
    pub(crate) fn new(raft: Raft, leader: watch::Receiver<Option<Leader>>, disks: Arc<Disks>) -> Self {
        Leadership { raft, leader, disks, ineligible: Arc::default() }
    }

    /// The nodes that must not become the leader, according to the last audit.
    pub(crate) fn ineligible(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.ineligible.lock()
    }

    /// If this node is the leader, transfers leadership to the most up-to-date voter that is reachable, healthy and has
    /// disk space. Does nothing if there is no such voter.
    pub(crate) async fn transfer_leadership(&self) {
        if !self.leader.borrow().is_some_and(|l| l.local) {
            return;
        }
        let Some(successor) = self.successor() else {
            tracing::info!("can't transfer leadership: no other voter is eligible");
            return;
        };
        tracing::info!("transferring leadership to node {successor}");
        if self.raft.trigger().transfer_leader(successor).await.is_ok() {
            let mut changed = self.leader.clone();
            let other = changed.wait_for(|l| l.is_some_and(|l| !l.local));
            let _ = tokio::time::timeout(TRANSFER_TIMEOUT, other).await;
        }
    }

    pub(crate) fn successor(&self) -> Option<NodeId> {
        let metrics = self.raft.metrics();
        let m = metrics.borrow_watched();
        let membership = m.membership_config.membership();
        let ineligible = self.ineligible();
        // After a transfer to a dead node, the cluster has no leader until the next election.
        let responded = |id: &NodeId| {
            let last = m.heartbeat.as_ref().and_then(|responded| responded.get(id)).and_then(Option::as_ref);
            last.is_some_and(|at| at.elapsed() < LIVENESS_TIMEOUT)
        };
        let is_eligible =
            |id: &NodeId| *id != m.id && self.disks.has_space(*id) && !ineligible.contains(id) && responded(id);
        let voters: Vec<NodeId> = membership.voter_ids().filter(is_eligible).collect();
        let matched = m.replication.iter().flatten().filter(|(id, _)| voters.contains(id));
        matched.max_by_key(|(_, matching)| **matching).map(|(id, _)| *id)
    }

    /// Transfers leadership whenever this node is low on disk space, because it can't log anyone's batches then. Runs
    /// until it is aborted.
    pub(crate) async fn transfer_when_disk_is_low(self) {
        loop {
            self.disks.space.wait_for_shortage().await;
            self.transfer_leadership().await;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
