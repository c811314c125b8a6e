//! How a leader confirms that it still leads, before it gives out a read index (Ongaro's thesis, §6.4).
//!
//! A quorum must have been in the leader's term at some time after the read arrived. No other leader can then have
//! acknowledged a write before the read. Usually a round of heartbeats shows that. But a follower's request also says which
//! term the follower was in, and among three voters the two nodes are a quorum, so no heartbeats are needed.

use std::collections::BTreeSet;

use openraft::{RaftState, ReadPolicy};
use raftlet_entry::{NodeId, TypeConfig, Vote};

use crate::Raft;

/// A node that followed this one in `term` after its reads had arrived.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Follower {
    pub node: NodeId,
    pub term: u64,
}

/// The term in which this node follows `leader` now, if it does. This asks openraft's core, because its metrics may not
/// show a vote that it has just granted.
pub(crate) async fn followed_term(raft: &Raft, leader: NodeId) -> Option<u64> {
    let vote = raft.with_raft_state(|state| *state.vote_ref()).await.ok()?;
    let term = vote.leader_id.term;
    (vote == Vote::new_committed(term, leader)).then_some(term)
}

/// Returns a read index, or `None` if this node can't confirm that it is the leader.
pub(crate) async fn confirm(raft: &Raft, follower: Option<Follower>) -> Option<u64> {
    let me = *raft.node_id();
    if let Some(follower) = follower
        && let Some(index) =
            raft.with_raft_state(move |state| LeaderState::of(state).confirm(me, follower)).await.ok()?
    {
        return Some(index);
    }
    let (read, _) = raft.get_read_log_id(ReadPolicy::ReadIndex).await.ok()?;
    Some(read.log_id().index)
}

/// What the decision needs of the leader's state.
struct LeaderState<'a> {
    vote: Vote,
    /// The term and the index of the last committed entry.
    committed: Option<(u64, u64)>,
    /// Two sets during a membership change.
    voters: &'a [BTreeSet<NodeId>],
}

impl<'a> LeaderState<'a> {
    fn of(state: &'a RaftState<TypeConfig>) -> Self {
        let committed = state.cluster_committed().max(state.local_committed());
        LeaderState {
            vote: *state.vote_ref(),
            committed: committed.map(|log_id| (log_id.leader_id.term, log_id.index)),
            voters: state.membership_state.effective().membership().get_joint_config(),
        }
    }

    fn confirm(&self, me: NodeId, Follower { node, term }: Follower) -> Option<u64> {
        let is_majority_of = |voters: &BTreeSet<NodeId>| {
            2 * voters.iter().filter(|voter| [me, node].contains(voter)).count() > voters.len()
        };
        let (committed_term, index) = self.committed?;
        // Until it has committed an entry of its own, a leader doesn't know how far its predecessor got.
        let is_current = self.vote == Vote::new_committed(term, me) && committed_term == term;
        (is_current && self.voters.iter().all(is_majority_of)).then_some(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 is asked by node 2, which follows it in term 5.
    fn confirm(vote: Vote, committed_term: u64, voters: &[&[NodeId]]) -> Option<u64> {
        let voters: Vec<BTreeSet<NodeId>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
        LeaderState { vote, committed: Some((committed_term, 9)), voters: &voters }
            .confirm(1, Follower { node: 2, term: 5 })
    }

    #[test]
    fn only_the_leader_of_the_followers_term_confirms() {
        assert_eq!(confirm(Vote::new_committed(5, 1), 5, &[&[1, 2, 3]]), Some(9));
        for (vote, committed_term) in [
            (Vote::new_committed(5, 1), 4),
            (Vote::new_committed(6, 1), 5),
            (Vote::new_committed(6, 1), 6),
            (Vote::new_committed(4, 1), 4),
            (Vote::new_committed(5, 3), 5),
            (Vote::new(6, 3), 5),
        ] {
            assert_eq!(confirm(vote, committed_term, &[&[1, 2, 3]]), None, "{vote} {committed_term}");
        }
    }

    /// For all memberships of up to five nodes, joint or not.
    #[test]
    fn two_nodes_confirm_only_as_a_majority_of_each_set_of_voters() {
        let sets: Vec<Vec<NodeId>> =
            (1..32).map(|bits| (1..=5).filter(|n| bits >> (n - 1) & 1 == 1).collect()).collect();
        for (old, new) in sets.iter().flat_map(|old| sets.iter().map(move |new| (old, new))) {
            let is_confirmed = confirm(Vote::new_committed(5, 1), 5, &[old, new]).is_some();
            let others_have_half = |voters: &Vec<NodeId>| 2 * voters.iter().filter(|n| **n > 2).count() >= voters.len();
            assert_eq!(is_confirmed, !others_have_half(old) && !others_have_half(new), "{old:?} {new:?}");
        }
    }
}
