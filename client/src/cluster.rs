//! Leader discovery. The leader is learned from the nodes' `/_/status`, and forgotten when a node rejects a request,
//! disconnects or reports a later term.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use serde::Deserialize;

use crate::http;
use crate::url::Url;

/// The bounds of the exponential backoff after failures.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The nodes, and what is known about them.
pub(crate) struct Cluster {
    nodes: Vec<Url>,
    /// The timeout for fetching a status.
    within: Duration,
    /// The current target, encoded by [`Target::pack`]; 0 if it is unknown.
    aim: AtomicU64,
    /// The highest Raft term seen in a response.
    term: AtomicU64,
    /// The node that failed last. It is chosen only if no other node claims to be the leader.
    suspect: Mutex<Option<usize>>,
    /// Only one discovery runs at a time; other workers wait for its result.
    asking: tokio::sync::Mutex<()>,
}

/// The node that requests are sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) node: usize,
    /// Increases with each change, so that an old failure doesn't invalidate a new target. Never 0.
    round: u64,
}

#[derive(Debug, Deserialize)]
struct Status {
    node_id: u64,
    role: String,
    leader_id: Option<u64>,
    term: u64,
    #[serde(default)]
    quarantine: Option<serde::de::IgnoredAny>,
    #[serde(default)]
    hold: Option<serde::de::IgnoredAny>,
}

/// Returns the backoff after this many earlier failures.
pub(crate) fn pause(failures: u32) -> Duration {
    (PAUSE_MIN * 2u32.pow(failures.min(10))).min(PAUSE_MAX)
}

impl Target {
    const NODE_BITS: u32 = 16;

    fn pack(self) -> u64 {
        (self.round << Self::NODE_BITS) | self.node as u64
    }

    fn unpack(packed: u64) -> Option<Target> {
        let node = (packed & ((1 << Self::NODE_BITS) - 1)) as usize;
        (packed != 0).then_some(Target { node, round: packed >> Self::NODE_BITS })
    }
}

impl Cluster {
    /// A cluster of 1 to 1,024 nodes.
    pub(crate) fn new(nodes: Vec<Url>, within: Duration) -> Cluster {
        assert!((1..=1024).contains(&nodes.len()), "the builder has checked it");
        Cluster {
            nodes,
            within,
            aim: AtomicU64::new(0),
            term: AtomicU64::new(0),
            suspect: Mutex::new(None),
            asking: tokio::sync::Mutex::new(()),
        }
    }

    pub(crate) fn node(&self, node: usize) -> &Url {
        &self.nodes[node]
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the current target, without discovery.
    pub(crate) fn known(&self) -> Option<Target> {
        Target::unpack(self.aim.load(Ordering::Relaxed))
    }

    /// Returns the target, and discovers it if necessary. `None` if no node responds or knows a leader.
    pub(crate) async fn aim(&self) -> Option<Target> {
        if let Some(aim) = self.known() {
            return Some(aim);
        }
        let _turn = self.asking.lock().await;
        if let Some(aim) = self.known() {
            return Some(aim);
        }
        let node = self.ask().await?;
        Some(self.set(node))
    }

    /// Fails over if this node is unresponsive and another is the leader. A node that still reports its status will
    /// finish its requests, and waiting for that is better than an unknown outcome.
    pub(crate) async fn has_failed_over(&self, node: usize) -> bool {
        if self.status(node).await.is_some() {
            return false;
        }
        self.suspect(node);
        let _turn = self.asking.lock().await;
        match self.ask().await {
            Some(found) if found != node => {
                if self.known().is_none_or(|aim| aim.node != found) {
                    self.set(found);
                }
                true
            }
            _ => false,
        }
    }

    /// Completes when the target is no longer this node. With `is_asked`, it polls for a new leader, with a backoff so
    /// that requests don't bounce between nodes.
    pub(crate) async fn leaves(&self, node: usize, is_asked: bool, failures: u32) {
        for failures in failures.. {
            tokio::time::sleep(pause(failures)).await;
            match self.aim().await {
                Some(aim) if aim.node != node => return,
                Some(aim) if is_asked => self.lost(aim),
                _ => {}
            }
        }
    }

    /// Forgets the target after a rejection or a disconnect.
    pub(crate) fn lost(&self, aim: Target) {
        self.suspect(aim.node);
        let _ = self.aim.compare_exchange(aim.pack(), 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Records a response's term. A higher term means that the leader may have changed.
    pub(crate) fn seen(&self, term: u64, aim: Target) {
        if term > self.term.load(Ordering::Relaxed) && self.term.fetch_max(term, Ordering::Relaxed) < term {
            let _ = self.aim.compare_exchange(aim.pack(), 0, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    fn suspect(&self, node: usize) {
        *self.suspect.lock().unwrap_or_else(PoisonError::into_inner) = Some(node);
    }

    fn set(&self, node: usize) -> Target {
        static ROUNDS: AtomicU64 = AtomicU64::new(0);
        let aim = Target { node, round: ROUNDS.fetch_add(1, Ordering::Relaxed) + 1 };
        self.aim.store(aim.pack(), Ordering::Relaxed);
        aim
    }

    /// Queries all nodes, and stops at the first leader of a current term that is not the suspect.
    async fn ask(&self) -> Option<usize> {
        let suspect = *self.suspect.lock().unwrap_or_else(PoisonError::into_inner);
        let term_known = self.term.load(Ordering::Relaxed);
        let ask = |node| async move { (node, self.status(node).await) };
        let mut asked: FuturesUnordered<_> = (0..self.nodes.len()).map(ask).collect();
        let mut heard = Vec::with_capacity(self.nodes.len());
        while let Some((node, status)) = asked.next().await {
            let Some(status) = status else { continue };
            let leads = status.role == "leader" && status.term >= term_known && suspect != Some(node);
            heard.push((node, status));
            if leads {
                break;
            }
        }
        let (node, term) = choose(&heard, suspect)?;
        self.term.fetch_max(term, Ordering::Relaxed);
        Some(node)
    }

    /// The body of the target's response to `/_/status`, whatever its status code is. `None` if there is no response.
    pub(crate) async fn status_of_target(&self) -> Option<Bytes> {
        let aim = self.aim().await?;
        http::get(self.node(aim.node), "/_/status", self.within).await.ok().map(|response| response.body)
    }

    async fn status(&self, node: usize) -> Option<Status> {
        let response = http::get(self.node(node), "/_/status?modules=false", self.within).await.ok()?;
        if response.status == 401 {
            // This node won't report its status. Send requests to it anyway, so that callers get its reason.
            let role = "closed".to_owned();
            return Some(Status { node_id: 0, role, leader_id: Some(0), term: 0, quarantine: None, hold: None });
        }
        serde_json::from_slice(&response.body).ok()
    }
}

/// Returns the target and the highest term: that term's leader or, if the leader didn't respond, a healthy node that
/// knows it. `None` if no node knows a leader.
fn choose(heard: &[(usize, Status)], suspect: Option<usize>) -> Option<(usize, u64)> {
    let sound = |status: &Status| status.quarantine.is_none() && status.hold.is_none() && status.role != "starting";
    let newest = heard.iter().filter(|(_, status)| status.leader_id.is_some()).max_by_key(|(node, status)| {
        // Within a term, prefer the leader's own status, and trust the suspect least.
        (status.term, status.role == "leader", suspect != Some(*node))
    });
    let (_, newest) = newest?;
    let leader = heard.iter().find(|(_, status)| Some(status.node_id) == newest.leader_id && sound(status));
    let other = heard.iter().filter(|(_, status)| status.leader_id.is_some() && sound(status));
    let chosen = leader.or_else(|| other.max_by_key(|(node, status)| (suspect != Some(*node), status.term)));
    chosen.map(|(node, _)| (*node, newest.term))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(node_id: u64, role: &str, leader_id: Option<u64>, term: u64) -> Status {
        Status { node_id, role: role.into(), leader_id, term, quarantine: None, hold: None }
    }

    #[test]
    fn the_leader_of_the_newest_term_is_chosen() {
        let deposed = (0, status(1, "leader", Some(1), 4));
        let follower = (1, status(2, "follower", Some(3), 5));
        let leader = (2, status(3, "leader", Some(3), 5));
        assert_eq!(choose(&[deposed, follower, leader], None), Some((2, 5)));
    }

    #[test]
    fn a_follower_stands_in_for_a_leader_that_was_not_heard() {
        let heard = [(0, status(1, "follower", Some(3), 5)), (1, status(2, "follower", Some(3), 5))];
        assert_eq!(choose(&heard, Some(1)), Some((0, 5)));
        assert_eq!(choose(&heard, Some(0)), Some((1, 5)));
    }

    #[test]
    fn nobody_is_chosen_while_there_is_no_leader() {
        assert_eq!(choose(&[(0, status(1, "candidate", None, 6)), (1, status(2, "follower", None, 6))], None), None);
        assert_eq!(choose(&[], None), None);
    }

    #[test]
    fn a_node_that_answers_nobody_is_not_chosen() {
        let mut leader = status(1, "leader", Some(1), 5);
        leader.quarantine = Some(serde::de::IgnoredAny);
        let heard = [(0, leader), (1, status(2, "follower", Some(1), 5))];
        assert_eq!(choose(&heard, None), Some((1, 5)));
    }

    #[test]
    fn a_statuss_null_is_none() {
        let text =
            r#"{"node_id":1,"role":"leader","leader_id":null,"term":3,"quarantine":null,"hold":{"reason":"x"},"x":1}"#;
        let status: Status = serde_json::from_str(text).unwrap();
        assert!(status.quarantine.is_none() && status.hold.is_some() && status.leader_id.is_none());
    }

    #[test]
    fn an_old_failure_isnt_held_against_a_new_aim() {
        let cluster = Cluster::new(vec!["http://127.0.0.1:1".parse().unwrap()], Duration::from_secs(1));
        let old = cluster.set(0);
        cluster.lost(old);
        assert_eq!(cluster.known(), None);
        let new = cluster.set(0);
        cluster.lost(old);
        assert_eq!(cluster.known(), Some(new));
        cluster.seen(3, new);
        assert_eq!(cluster.known(), None, "a later term");
        let newer = cluster.set(0);
        cluster.seen(3, newer);
        assert_eq!(cluster.known(), Some(newer), "the same term");
    }
}
