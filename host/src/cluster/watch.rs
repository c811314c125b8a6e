//! Turns status polls and process events into the lines that `cluster start` prints: leader changes, lost nodes and
//! recovered nodes. Does no I/O.

use std::collections::BTreeMap;

use super::process::Event;
use raftlet_admin::Status;

/// A running node is reported as lost after this many failed polls.
const MISSES_MAX: u32 = 3;

/// The state of the cluster as last reported to the user.
#[derive(Debug)]
pub struct Watch {
    leader: Option<(u64, u64)>,
    nodes: BTreeMap<u64, Node>,
}

#[derive(Debug, Default)]
struct Node {
    lost: bool,
    misses: u32,
}

impl Watch {
    /// Starts with all nodes healthy. `leader` is (ID, term).
    pub fn new(nodes: impl IntoIterator<Item = u64>, leader: Option<(u64, u64)>) -> Watch {
        Watch { leader, nodes: nodes.into_iter().map(|id| (id, Node::default())).collect() }
    }

    /// Whether a node or the leader is missing, in which case the caller polls more often.
    pub fn is_degraded(&self) -> bool {
        self.leader.is_none() || self.nodes.values().any(|node| node.lost || node.misses > 0)
    }

    /// Returns the line for a process event. `last_log_line` returns the last line of a node's log.
    pub fn process(&mut self, event: &Event, last_log_line: impl FnOnce(u64) -> String) -> String {
        let restart_note = |restart_in: &Option<std::time::Duration>| match restart_in {
            Some(delay) => format!("restarting it in {delay:?}"),
            None => "it stays down (--no-restart)".into(),
        };
        let (id, line) = match event {
            Event::Exited { id, description, restart_in } => {
                let last_line = if description.starts_with("killed") {
                    String::new()
                } else {
                    format!(" ({})", last_log_line(*id))
                };
                (*id, format!("node {id} lost: {description}{last_line}; {}", restart_note(restart_in)))
            }
            Event::SpawnFailed { id, reason, restart_in } => {
                (*id, format!("node {id} can't be started: {reason}; {}", restart_note(restart_in)))
            }
            Event::Killed { id } => (*id, format!("node {id} had to be killed")),
            Event::Removed { id } => {
                self.nodes.remove(id);
                return format!("node {id} was removed from the cluster");
            }
        };
        self.nodes.entry(id).or_default().lost = true;
        line
    }

    /// Returns the lines for the results of one poll, which are in the order of node IDs.
    pub fn poll(&mut self, statuses: &[Option<Status>], ready: &[bool]) -> Vec<String> {
        let mut lines = Vec::new();
        for ((id, status), ready) in (1..).zip(statuses).zip(ready) {
            let Some(node) = self.nodes.get_mut(&id) else { continue };
            if status.is_some() {
                node.misses = 0;
            } else {
                node.misses = node.misses.saturating_add(1);
                if !node.lost && node.misses >= MISSES_MAX {
                    node.lost = true;
                    lines.push(format!("node {id} lost: its process is running but doesn't respond"));
                }
            }
            if node.lost && *ready && status.is_some() {
                node.lost = false;
                lines.push(format!("node {id} is back"));
            }
        }
        // Trust the highest term: a partitioned node may still report an old leader.
        let newest = statuses.iter().flatten().filter_map(|s| Some((s.term, s.leader_id?))).max();
        let leader = newest.map(|(term, id)| (id, term)).filter(|(id, _)| !self.is_lost(*id));
        // Don't report a new term under the same leader.
        if leader.map(|(id, _)| id) != self.leader.map(|(id, _)| id) {
            lines.push(match leader {
                Some((id, term)) => format!("node {id} is the leader now (term {term})"),
                None => "the cluster has no leader".into(),
            });
        }
        self.leader = leader;
        lines
    }

    fn is_lost(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_status::tests::status;
    use std::time::Duration;

    fn all(leader: Option<u64>, term: u64) -> Vec<Option<Status>> {
        (1..=3).map(|id| Some(status(id, leader, term))).collect()
    }

    fn watch() -> Watch {
        Watch::new(1..=3, Some((1, 2)))
    }

    #[test]
    fn stable_cluster_reports_nothing() {
        let mut watch = watch();
        assert_eq!(watch.poll(&all(Some(1), 2), &[true; 3]), [""; 0]);
        assert_eq!(watch.poll(&all(Some(1), 3), &[true; 3]), [""; 0]);
        assert!(!watch.is_degraded());
    }

    #[test]
    fn leader_loss_election_and_recovery_are_reported() {
        let mut watch = watch();
        let died = Event::Exited {
            id: 1,
            description: "killed (SIGKILL)".into(),
            restart_in: Some(Duration::from_millis(500)),
        };
        assert_eq!(watch.process(&died, |_| "x".into()), "node 1 lost: killed (SIGKILL); restarting it in 500ms");
        let mut statuses = all(Some(1), 2);
        statuses[0] = None;
        // The others still name the dead leader: that is no leader.
        assert_eq!(watch.poll(&statuses, &[false, true, true]), ["the cluster has no leader"]);
        assert!(watch.is_degraded());
        let mut statuses = all(Some(3), 3);
        statuses[0] = None;
        assert_eq!(watch.poll(&statuses, &[false, true, true]), ["node 3 is the leader now (term 3)"]);
        assert_eq!(watch.poll(&all(Some(3), 3), &[false, true, true]), [""; 0]);
        assert_eq!(watch.poll(&all(Some(3), 3), &[true; 3]), ["node 1 is back"]);
        assert!(!watch.is_degraded());
    }

    #[test]
    fn exit_report_includes_last_log_line() {
        let died = Event::Exited { id: 2, description: "exited with code 1".into(), restart_in: None };
        let line = watch().process(&died, |id| format!("error: disk {id} is full"));
        assert_eq!(line, "node 2 lost: exited with code 1 (error: disk 2 is full); it stays down (--no-restart)");
    }

    #[test]
    fn unresponsive_node_is_lost_after_three_polls() {
        let mut watch = watch();
        let mut statuses = all(Some(1), 2);
        statuses[2] = None;
        for _ in 1..MISSES_MAX {
            assert_eq!(watch.poll(&statuses, &[true, true, false]), [""; 0]);
        }
        assert_eq!(
            watch.poll(&statuses, &[true, true, false]),
            ["node 3 lost: its process is running but doesn't respond"]
        );
        assert_eq!(watch.poll(&statuses, &[true, true, false]), [""; 0]);
        assert_eq!(watch.poll(&all(Some(1), 2), &[true; 3]), ["node 3 is back"]);
    }

    #[test]
    fn removed_node_is_not_reported_as_lost() {
        let mut watch = watch();
        assert_eq!(watch.process(&Event::Removed { id: 3 }, |_| String::new()), "node 3 was removed from the cluster");
        let mut statuses = all(Some(1), 2);
        statuses[2] = None;
        for _ in 0..=MISSES_MAX {
            assert_eq!(watch.poll(&statuses, &[true, true, false]), [""; 0]);
        }
        assert!(!watch.is_degraded());
    }

    #[test]
    fn highest_term_determines_leader() {
        let statuses = vec![Some(status(1, Some(1), 2)), Some(status(2, Some(2), 5)), Some(status(3, Some(2), 5))];
        assert_eq!(watch().poll(&statuses, &[true; 3]), ["node 2 is the leader now (term 5)"]);
    }
}
