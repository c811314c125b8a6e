//! Leader discovery. The leader is learned from the nodes' `/_/status`, and forgotten when a node rejects a request,
//! disconnects or reports a later term.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use serde::Deserialize;

use crate::http;
use crate::url::Url;

/// The bounds of the exponential backoff after failures.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The nodes, and what is known about them.
pub(crate) struct Cluster {
    nodes: Vec<Url>,
    /// The timeout for fetching a status.
    timeout: Duration,
    /// The current target, encoded by [`Target::pack`]; 0 if it is unknown.
    target: AtomicU64,
    /// The highest Raft term seen in a response.
    term: AtomicU64,
    /// The node that failed last. It is chosen only if no other node claims to be the leader.
    suspect: Mutex<Option<usize>>,
    /// Only one discovery runs at a time; other workers wait for its result.
    discovery_lock: tokio::sync::Mutex<()>,
}

/// The node that requests are sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) node: usize,
    /// Increases with each change, so that an old failure doesn't invalidate a new target. Never 0.
    generation: u64,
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
pub(crate) fn backoff(failures: u32) -> Duration {
    (BACKOFF_MIN * 2u32.pow(failures.min(10))).min(BACKOFF_MAX)
}

impl Target {
    const NODE_BITS: u32 = 16;

    fn pack(self) -> u64 {
        (self.generation << Self::NODE_BITS) | self.node as u64
    }

    fn unpack(packed: u64) -> Option<Target> {
        let node = (packed & ((1 << Self::NODE_BITS) - 1)) as usize;
        (packed != 0).then_some(Target { node, generation: packed >> Self::NODE_BITS })
    }
}

impl Cluster {
    /// A cluster of 1 to 1,024 nodes.
    pub(crate) fn new(nodes: Vec<Url>, timeout: Duration) -> Cluster {
        assert!((1..=1024).contains(&nodes.len()), "the builder has checked it");
        Cluster {
            nodes,
            timeout,
            target: AtomicU64::new(0),
            term: AtomicU64::new(0),
            suspect: Mutex::new(None),
            discovery_lock: tokio::sync::Mutex::new(()),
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
        Target::unpack(self.target.load(Ordering::Relaxed))
    }

    /// Returns the target, and discovers it if necessary. `None` if no node responds or knows a leader.
    pub(crate) async fn target(&self) -> Option<Target> {
        if let Some(target) = self.known() {
            return Some(target);
        }
        let _guard = self.discovery_lock.lock().await;
        if let Some(target) = self.known() {
            return Some(target);
        }
        let node = self.discover().await?;
        Some(self.set(node))
    }

    /// Fails over if this node is unresponsive and another is the leader. A node that still reports its status will
    /// finish its requests, and waiting for that is better than an unknown outcome.
    pub(crate) async fn has_failed_over(&self, node: usize) -> bool {
        if self.status(node).await.is_some() {
            return false;
        }
        self.suspect(node);
        let _guard = self.discovery_lock.lock().await;
        match self.discover().await {
            Some(found) if found != node => {
                if self.known().is_none_or(|target| target.node != found) {
                    self.set(found);
                }
                true
            }
            _ => false,
        }
    }

    /// Completes when the target is no longer this node. With `should_poll`, it polls for a new leader, with a backoff so
    /// that requests don't bounce between nodes.
    pub(crate) async fn wait_for_failover(&self, node: usize, should_poll: bool, failures: u32) {
        for failures in failures.. {
            tokio::time::sleep(backoff(failures)).await;
            match self.target().await {
                Some(target) if target.node != node => return,
                Some(target) if should_poll => self.invalidate(target),
                _ => {}
            }
        }
    }

    /// Forgets the target after a rejection or a disconnect.
    pub(crate) fn invalidate(&self, target: Target) {
        self.suspect(target.node);
        let _ = self.target.compare_exchange(target.pack(), 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Records a response's term. A higher term means that the leader may have changed.
    pub(crate) fn observe_term(&self, term: u64, target: Target) {
        if term > self.term.load(Ordering::Relaxed) && self.term.fetch_max(term, Ordering::Relaxed) < term {
            let _ = self.target.compare_exchange(target.pack(), 0, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    fn suspect(&self, node: usize) {
        *self.suspect.lock() = Some(node);
    }

    fn set(&self, node: usize) -> Target {
        static GENERATIONS: AtomicU64 = AtomicU64::new(0);
        let target = Target { node, generation: GENERATIONS.fetch_add(1, Ordering::Relaxed) + 1 };
        self.target.store(target.pack(), Ordering::Relaxed);
        target
    }

    /// Queries all nodes, and stops at the first leader of a current term that is not the suspect.
    async fn discover(&self) -> Option<usize> {
        let suspect = *self.suspect.lock();
        let known_term = self.term.load(Ordering::Relaxed);
        let discover = |node| async move { (node, self.status(node).await) };
        let mut requests: FuturesUnordered<_> = (0..self.nodes.len()).map(discover).collect();
        let mut statuses = Vec::with_capacity(self.nodes.len());
        while let Some((node, status)) = requests.next().await {
            let Some(status) = status else { continue };
            let is_leader = status.role == "leader" && status.term >= known_term && suspect != Some(node);
            statuses.push((node, status));
            if is_leader {
                break;
            }
        }
        let (node, term) = choose_target(&statuses, suspect)?;
        self.term.fetch_max(term, Ordering::Relaxed);
        Some(node)
    }

    /// The body of the target's response to `/_/status`, whatever its status code is. `None` if there is no response.
    pub(crate) async fn status_of_target(&self) -> Option<Bytes> {
        let target = self.target().await?;
        http::get(self.node(target.node), "/_/status", self.timeout).await.ok().map(|response| response.body)
    }

    async fn status(&self, node: usize) -> Option<Status> {
        let response = http::get(self.node(node), "/_/status?modules=false", self.timeout).await.ok()?;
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
fn choose_target(statuses: &[(usize, Status)], suspect: Option<usize>) -> Option<(usize, u64)> {
    let is_healthy =
        |status: &Status| status.quarantine.is_none() && status.hold.is_none() && status.role != "starting";
    let newest = statuses.iter().filter(|(_, status)| status.leader_id.is_some()).max_by_key(|(node, status)| {
        // Within a term, prefer the leader's own status, and trust the suspect least.
        (status.term, status.role == "leader", suspect != Some(*node))
    });
    let (_, newest) = newest?;
    let leader = statuses.iter().find(|(_, status)| Some(status.node_id) == newest.leader_id && is_healthy(status));
    let other = statuses.iter().filter(|(_, status)| status.leader_id.is_some() && is_healthy(status));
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
    fn leader_of_newest_term_is_chosen() {
        let deposed = (0, status(1, "leader", Some(1), 4));
        let follower = (1, status(2, "follower", Some(3), 5));
        let leader = (2, status(3, "leader", Some(3), 5));
        assert_eq!(choose_target(&[deposed, follower, leader], None), Some((2, 5)));
    }

    #[test]
    fn follower_is_chosen_if_leader_did_not_respond() {
        let statuses = [(0, status(1, "follower", Some(3), 5)), (1, status(2, "follower", Some(3), 5))];
        assert_eq!(choose_target(&statuses, Some(1)), Some((0, 5)));
        assert_eq!(choose_target(&statuses, Some(0)), Some((1, 5)));
    }

    #[test]
    fn no_node_is_chosen_without_leader() {
        assert_eq!(
            choose_target(&[(0, status(1, "candidate", None, 6)), (1, status(2, "follower", None, 6))], None),
            None
        );
        assert_eq!(choose_target(&[], None), None);
    }

    #[test]
    fn quarantined_node_is_not_chosen() {
        let mut leader = status(1, "leader", Some(1), 5);
        leader.quarantine = Some(serde::de::IgnoredAny);
        let statuses = [(0, leader), (1, status(2, "follower", Some(1), 5))];
        assert_eq!(choose_target(&statuses, None), Some((1, 5)));
    }

    #[test]
    fn null_status_fields_parse_as_none() {
        let text =
            r#"{"node_id":1,"role":"leader","leader_id":null,"term":3,"quarantine":null,"hold":{"reason":"x"},"x":1}"#;
        let status: Status = serde_json::from_str(text).unwrap();
        assert!(status.quarantine.is_none() && status.hold.is_some() && status.leader_id.is_none());
    }

    #[test]
    fn old_failure_does_not_invalidate_new_target() {
        let cluster = Cluster::new(vec!["http://127.0.0.1:1".parse().unwrap()], Duration::from_secs(1));
        let old = cluster.set(0);
        cluster.invalidate(old);
        assert_eq!(cluster.known(), None);
        let new = cluster.set(0);
        cluster.invalidate(old);
        assert_eq!(cluster.known(), Some(new));
        cluster.observe_term(3, new);
        assert_eq!(cluster.known(), None, "a later term");
        let newer = cluster.set(0);
        cluster.observe_term(3, newer);
        assert_eq!(cluster.known(), Some(newer), "the same term");
    }
}
