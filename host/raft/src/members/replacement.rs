//! Chooses the replacement for a voter when several nodes were invited to replace it. `convergence.rs` acts on the choice.

use std::collections::{BTreeMap, BTreeSet};

use raftlet_entry::{LogId, Member, NodeId, Role};

/// The membership as the leader sees it.
#[derive(Default)]
pub struct MembershipView {
    pub term: u64,
    /// The log's last index.
    pub last_index: u64,
    /// The entry that it is from.
    pub log_id: Option<LogId>,
    pub is_committed: bool,
    pub nodes: BTreeMap<NodeId, Member>,
    pub voters: BTreeSet<NodeId>,
    /// The reachable members, including this node.
    pub alive: BTreeSet<NodeId>,
    /// The members that have nearly caught up, including this node.
    pub caught_up: BTreeSet<NodeId>,
    /// Whether the membership is a joint configuration.
    pub is_joint: bool,
}

impl MembershipView {
    /// The node that has replaced the voter `old`, or else the first invited one that has caught up.
    pub fn replacement(&self, old: NodeId) -> Option<NodeId> {
        let invited = |member: &Member| member.role == Role::Voter && member.replaces == Some(old);
        let candidates = || self.nodes.iter().filter(|(_, member)| invited(member)).map(|(id, _)| id);
        candidates()
            .find(|id| self.voters.contains(id))
            .or_else(|| candidates().find(|id| self.caught_up.contains(id)))
            .copied()
    }

    /// The members that were invited to replace a voter but lost to another node, with their role set to `Gone`.
    pub fn superseded(&self) -> BTreeMap<NodeId, Member> {
        let is_superseded = |(id, member): &(&NodeId, &Member)| {
            let replacement = member.replaces.and_then(|old| self.replacement(old));
            member.role == Role::Voter
                && !self.voters.contains(id)
                && replacement.is_some_and(|replacement| replacement != **id)
        };
        let gone = |(id, member): (&NodeId, &Member)| (*id, Member { role: Role::Gone, ..member.clone() });
        self.nodes.iter().filter(is_superseded).map(gone).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_node_to_catch_up_replaces_voter() {
        let invited = |replaces| Member { role: Role::Voter, replaces, ..Member::default() };
        let nodes = (1..=3).map(|id| (id, invited(None))).chain((4..=6).map(|id| (id, invited(Some(3)))));
        let (voters, alive) = ([1, 2, 3].into(), [1, 2].into());
        let mut view =
            MembershipView { nodes: nodes.collect(), voters, alive, caught_up: [1, 2].into(), ..Default::default() };
        assert_eq!((view.replacement(3), view.superseded().len()), (None, 0), "nobody has caught up");
        view.caught_up.insert(5);
        assert_eq!(view.replacement(3), Some(5));
        view.voters = [1, 2, 5].into();
        view.caught_up.insert(4);
        assert_eq!(view.replacement(3), Some(5), "it has the place");
        assert!(
            view.superseded().into_iter().map(|(id, member)| (id, member.role)).eq([(4, Role::Gone), (6, Role::Gone)])
        );
    }
}
