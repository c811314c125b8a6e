//! Tracks when this node last heard from each peer and from a leader, and implements Raft's check-quorum, which
//! openraft leaves to the network layer.
//!
//! A leader that has lost contact with a quorum stops sending appends, including heartbeats. Otherwise it would keep
//! the followers that it still reaches from electing a new leader, even though they can reach a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::network::Peers;
use crate::{Leader, Raft};
use raftlet_config::RaftTiming;
use raftlet_entry::NodeId;

/// After this many election timeouts without a quorum or a leader, it is more than an ordinary leader change.
const ABSENT_ELECTIONS: u32 = 3;

pub struct Contact {
    timing: RaftTiming,
    heard: Mutex<Heard>,
    /// False while this node is the leader and has no contact with a quorum. Appends wait until it is true.
    quorum: watch::Sender<bool>,
}

struct Heard {
    peers: BTreeMap<NodeId, Instant>,
    /// When this node last accepted an append or, as the leader, had a quorum. Initially its start time.
    leader: Instant,
    /// When this node last had contact with a quorum. `None` unless it is the leader.
    quorum: Option<Instant>,
}

impl Contact {
    pub fn new(timing: RaftTiming) -> Arc<Contact> {
        let heard = Heard { peers: BTreeMap::new(), leader: Instant::now(), quorum: None };
        Arc::new(Contact { timing, heard: Mutex::new(heard), quorum: watch::Sender::new(true) })
    }

    /// Records a response from a peer.
    pub fn heard(&self, peer: NodeId) {
        self.lock().peers.insert(peer, Instant::now());
    }

    /// Records that this node accepted an append from a leader.
    pub fn led(&self) {
        self.lock().leader = Instant::now();
    }

    /// Waits while this node is the leader and has no contact with a quorum.
    pub async fn may_append(&self) {
        // This can't fail, because `self` owns the sender.
        let _ = self.quorum.subscribe().wait_for(|quorum| *quorum).await;
    }

    /// Returns a reason if this node has been without a leader or a quorum for several election timeouts. It can then
    /// serve neither writes nor linearizable reads.
    pub fn absence(&self) -> Option<String> {
        let heard = self.lock();
        let (since, text) = match heard.quorum {
            Some(quorum) => (quorum, "this node is the leader, but has not heard from a quorum"),
            None => (heard.leader, "this node has not heard from a leader"),
        };
        let silent = since.elapsed();
        (silent >= self.timing.election_max * ABSENT_ELECTIONS).then(|| format!("{text} for {} s", silent.as_secs()))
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
            let leads = leader.borrow_and_update().is_some_and(|leader| leader.here);
            if !leads {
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
            let hears = {
                let now = Instant::now();
                let mut heard = self.lock();
                let newest = quorum_heard(membership.get_joint_config(), |id| {
                    if *id == me { Some(now) } else { heard.peers.get(id).copied() }
                });
                // Winning the election counts as contact with a quorum.
                let quorum = heard.quorum.unwrap_or(now).max(newest.unwrap_or(heard.leader));
                heard.quorum = Some(quorum);
                heard.leader = quorum;
                now - quorum < self.timing.election_max
            };
            let heard_before = self.quorum.send_replace(hears);
            match (heard_before, hears) {
                (true, false) => tracing::warn!(
                    "this leader has lost contact with a quorum; it sends no heartbeats until contact is restored"
                ),
                (false, true) => tracing::info!("this leader has contact with a quorum again"),
                _ => {}
            }
            while dials.try_join_next().is_some() {}
            if !hears && dials.is_empty() {
                for (id, member) in membership.nodes().filter(|(id, _)| **id != me) {
                    let (id, member) = (*id, member.clone());
                    let (contact, peers) = (self.clone(), peers.clone());
                    dials.spawn(async move {
                        if peers.dial(id, Some(&member)).await.is_ok() {
                            contact.heard(id);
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

    fn lock(&self) -> std::sync::MutexGuard<'_, Heard> {
        self.heard.lock().expect("no code panics under this lock")
    }
}

/// The latest time since which a majority of each voter set has responded, or `None` if one never has.
fn quorum_heard(configs: &[BTreeSet<NodeId>], heard: impl Fn(&NodeId) -> Option<Instant>) -> Option<Instant> {
    let majority = |voters: &BTreeSet<NodeId>| {
        let mut times: Vec<Option<Instant>> = voters.iter().map(&heard).collect();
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
    fn a_quorum_was_heard_when_the_last_of_a_majority_was() {
        let start = Instant::now();
        let at = |s| Some(start + Duration::from_secs(s));
        let five = [BTreeSet::from([1, 2, 3, 4, 5])];
        let times = BTreeMap::from([(1, at(9)), (2, at(8)), (3, at(3)), (4, at(1))]);
        let heard = |id: &NodeId| times.get(id).copied().flatten();
        assert_eq!(quorum_heard(&five, heard), at(3));
        assert_eq!(quorum_heard(&[BTreeSet::from([1])], heard), at(9));
        // A joint configuration needs a majority of both sets.
        assert_eq!(quorum_heard(&[BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])], heard), at(1));
        assert_eq!(quorum_heard(&[BTreeSet::from([1, 6, 7])], heard), None);
    }
}
