//! Tracks when this node last heard from each peer and from a leader, and implements Raft's check-quorum.
//!
//! A leader that has lost contact with a quorum stops sending appends, including heartbeats. Otherwise it would keep
//! the followers that it still reaches from electing a new leader, even though they can reach a quorum. openraft's
//! `quorum_loss_probe_interval` does that too, but stays silent for up to two election timeouts after the quorum is back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::network::Peers;
use crate::{Leader, Raft};
use raftlet_config::RaftTiming;
use raftlet_entry::NodeId;

/// After this many election timeouts without a quorum or a leader, it is more than an ordinary leader change.
const OUTAGE_ELECTION_TIMEOUTS: u32 = 3;

pub struct Contact {
    pub(crate) timing: RaftTiming,
    last_contact: Mutex<LastContact>,
    /// False while this node is the leader and has no contact with a quorum. Appends wait until it is true.
    quorum: watch::Sender<bool>,
}

struct LastContact {
    peers: BTreeMap<NodeId, Instant>,
    /// When this node last accepted an append or, as the leader, had a quorum. Initially its start time.
    leader: Instant,
    /// When this node last had contact with a quorum. `None` unless it is the leader.
    quorum: Option<Instant>,
}

impl Contact {
    pub fn new(timing: RaftTiming) -> Arc<Contact> {
        let last_contact = LastContact { peers: BTreeMap::new(), leader: Instant::now(), quorum: None };
        Arc::new(Contact { timing, last_contact: Mutex::new(last_contact), quorum: watch::Sender::new(true) })
    }

    /// Records a response from a peer.
    pub fn record(&self, peer: NodeId) {
        self.lock().peers.insert(peer, Instant::now());
    }

    /// Records that this node accepted an append from a leader.
    pub fn record_append(&self) {
        self.lock().leader = Instant::now();
    }

    /// Waits while this node is the leader and has no contact with a quorum.
    pub async fn may_append(&self) {
        if !*self.quorum.borrow() {
            // This can't fail, because `self` owns the sender.
            let _ = self.quorum.subscribe().wait_for(|quorum| *quorum).await;
        }
    }

    /// Returns a reason if this node has been without a leader or a quorum for several election timeouts. It can then
    /// serve neither writes nor linearizable reads.
    pub fn outage(&self) -> Option<String> {
        let last_contact = self.lock();
        let (since, text) = match last_contact.quorum {
            Some(quorum) => (quorum, "this node is the leader, but has not heard from a quorum"),
            None => (last_contact.leader, "this node has not heard from a leader"),
        };
        let elapsed = since.elapsed();
        (elapsed >= self.timing.election_max * OUTAGE_ELECTION_TIMEOUTS)
            .then(|| format!("{text} for {} s", elapsed.as_secs()))
    }

    /// Checks for a quorum at every heartbeat while this node is the leader. Without one no appends are sent, so it
    /// dials the peers to notice when they are back.
    pub(crate) async fn watch(
        self: Arc<Self>,
        raft: Raft,
        peers: Arc<Peers>,
        mut leader: watch::Receiver<Option<Leader>>,
    ) {
        let mut dials = JoinSet::new();
        loop {
            let is_leader = leader.borrow_and_update().is_some_and(|leader| leader.local);
            if !is_leader {
                dials.shutdown().await;
                self.lock().quorum = None;
                self.quorum.send_replace(true);
                if leader.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let (me, members) = (*raft.node_id(), raft.server_metrics());
            let membership = members.borrow_watched().membership_config.membership().clone();
            let has_quorum = {
                let now = Instant::now();
                let mut record = self.lock();
                let newest = last_quorum_contact(membership.get_joint_config(), |id| {
                    if *id == me { Some(now) } else { record.peers.get(id).copied() }
                });
                // Winning the election counts as contact with a quorum.
                let quorum = record.quorum.unwrap_or(now).max(newest.unwrap_or(record.leader));
                record.quorum = Some(quorum);
                record.leader = quorum;
                now - quorum < self.timing.election_max
            };
            let had_quorum = self.quorum.send_replace(has_quorum);
            match (had_quorum, has_quorum) {
                (true, false) => tracing::warn!(
                    "this leader has lost contact with a quorum; it sends no heartbeats until contact is restored"
                ),
                (false, true) => tracing::info!("this leader has contact with a quorum again"),
                _ => {}
            }
            while dials.try_join_next().is_some() {}
            if !has_quorum && dials.is_empty() {
                for (id, member) in membership.nodes().filter(|(id, _)| **id != me) {
                    let (id, member) = (*id, member.clone());
                    let (contact, peers) = (self.clone(), peers.clone());
                    dials.spawn(async move {
                        if peers.dial(id, Some(&member)).await.is_ok() {
                            contact.record(id);
                        }
                    });
                }
            }
            tokio::select! {
                () = tokio::time::sleep(self.timing.heartbeat) => {}
                changed = leader.changed() => if changed.is_err() { return },
            }
        }
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, LastContact> {
        self.last_contact.lock()
    }
}

/// The latest time since which a majority of each voter set has responded, or `None` if one never has.
fn last_quorum_contact(
    configs: &[BTreeSet<NodeId>],
    last_contact: impl Fn(&NodeId) -> Option<Instant>,
) -> Option<Instant> {
    let majority = |voters: &BTreeSet<NodeId>| {
        let mut times: Vec<Option<Instant>> = voters.iter().map(&last_contact).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        times.get(voters.len() / 2).copied().flatten()
    };
    configs.iter().map(majority).min().flatten()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn quorum_contact_is_oldest_response_of_majority() {
        let start = Instant::now();
        let at = |s| Some(start + Duration::from_secs(s));
        let five = [BTreeSet::from([1, 2, 3, 4, 5])];
        let times = BTreeMap::from([(1, at(9)), (2, at(8)), (3, at(3)), (4, at(1))]);
        let last_contact = |id: &NodeId| times.get(id).copied().flatten();
        assert_eq!(last_quorum_contact(&five, last_contact), at(3));
        assert_eq!(last_quorum_contact(&[BTreeSet::from([1])], last_contact), at(9));
        // A joint configuration needs a majority of both sets.
        assert_eq!(last_quorum_contact(&[BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])], last_contact), at(1));
        assert_eq!(last_quorum_contact(&[BTreeSet::from([1, 6, 7])], last_contact), None);
    }
}
