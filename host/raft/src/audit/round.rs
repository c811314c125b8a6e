//! Evaluates the members' reports of one audit round: at which indices they can be compared, who is missing, and who
//! must not become the leader. This file has no I/O; `mod.rs` collects the reports.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::audit::majority::{Decision, decide};
use raftlet_entry::NodeId;
use raftlet_state::health::DigestKind;
use raftlet_state::{INDICES_MAX, ShortDigest};

/// A node that lags by more entries than this is left out, so that the others can be compared at recent indices.
const LAG_MAX: u64 = INDICES_MAX as u64 / 2;
/// A node's response to an audit request.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    pub applied: Option<u64>,
    /// Its digest chain at each requested index, in request order.
    pub chain: Vec<Option<ShortDigest>>,
    pub contents: Vec<(u64, ShortDigest)>,
    pub quarantined: bool,
    /// Apply is suspended at a poison entry.
    pub held: bool,
    /// The kind of digest and the index that it is in doubt about.
    pub mismatch: Option<(DigestKind, u64)>,
}

/// The nodes' digests of one kind at one index.
#[derive(Debug, PartialEq, Eq)]
pub struct Comparison {
    pub what: DigestKind,
    pub index: u64,
    pub node_digests: Vec<(NodeId, ShortDigest)>,
}

/// The reports of one round.
pub struct Round {
    pub voters: BTreeSet<NodeId>,
    /// The reports of all members that responded, including this node.
    pub reports: BTreeMap<NodeId, Report>,
    pub members: usize,
}

impl Round {
    /// The voters that responded and are not in quarantine.
    fn responding_voters(&self) -> impl Iterator<Item = (&NodeId, &Report)> {
        self.reports.iter().filter(|(id, r)| !r.quarantined && self.voters.contains(id))
    }

    /// The indices to compare: the newest that a majority of the voters has applied, the newest that all voters have
    /// applied (except those far behind), and the applied index of each learner and each node in doubt.
    pub fn indices(&self) -> Vec<u64> {
        let mut applied: Vec<u64> = self.responding_voters().filter_map(|(_, r)| r.applied).collect();
        applied.sort_unstable_by(|a, b| b.cmp(a));
        let Some(newest) = applied.first().copied() else { return Vec::new() };
        let majority = applied.get(self.voters.len() / 2).copied();
        let all = applied.iter().rev().find(|index| **index + LAG_MAX >= newest).copied();
        let learners = self.reports.iter().filter(|(id, r)| !r.quarantined && !self.voters.contains(id));
        // No verdict is possible beyond the majority's index, and `progress.rs` relies on that one being the highest.
        let learners = learners.filter_map(|(_, r)| r.applied).map(|index| index.min(majority.unwrap_or(index)));
        // A node in doubt doesn't advance, and all other nodes will reach its index.
        let suspended = self.reports.values().filter(|r| r.mismatch.is_some()).filter_map(|r| r.applied);
        let indices: BTreeSet<u64> = majority.into_iter().chain(all).chain(learners).chain(suspended).collect();
        indices.into_iter().filter(|index| *index > 0 && index + LAG_MAX >= newest).collect()
    }

    /// Whether all members responded, and all outside quarantine are at the same applied index and checkpoint.
    pub fn is_complete(&self) -> bool {
        let mut seen = self.reports.values().filter(|r| !r.quarantined);
        let at = |r: &Report| (r.applied, r.contents.last().map(|(index, _)| *index));
        let first = seen.next().map(at);
        self.reports.len() == self.members && seen.all(|r| Some(at(r)) == first)
    }

    /// The comparisons to decide: the digest chain at `indices`, and the content digest at each shared checkpoint.
    pub fn comparisons(&self, indices: &[u64]) -> Vec<Comparison> {
        let chain = indices.iter().enumerate().map(|(at, index)| {
            let node_digests = self.node_digests(|r| r.chain.get(at).copied().flatten());
            Comparison { what: DigestKind::Chain, index: *index, node_digests }
        });
        let content = self.checkpoints().into_iter().map(|index| {
            let digest = |r: &Report| r.contents.iter().find(|(i, _)| *i == index).map(|(_, digest)| *digest);
            Comparison { what: DigestKind::Content, index, node_digests: self.node_digests(digest) }
        });
        chain.chain(content).collect()
    }

    /// Checkpoints that at least two nodes have digested.
    fn checkpoints(&self) -> Vec<u64> {
        let mut seen: BTreeMap<u64, usize> = BTreeMap::new();
        for (index, _) in self.reports.values().filter(|r| !r.quarantined).flat_map(|r| &r.contents) {
            *seen.entry(*index).or_default() += 1;
        }
        seen.into_iter().filter(|(_, count)| *count > 1).map(|(index, _)| index).collect()
    }

    /// The digest that `of` selects from each member that is not in quarantine.
    pub fn node_digests(&self, of: impl Fn(&Report) -> Option<ShortDigest>) -> Vec<(NodeId, ShortDigest)> {
        let healthy = self.reports.iter().filter(|(_, r)| !r.quarantined);
        healthy.filter_map(|(id, report)| Some((*id, of(report)?))).collect()
    }

    /// Whether the voters are split at some index that a lagging voter is about to reach.
    pub fn should_wait_for_lagging_voter(&self, indices: &[u64]) -> bool {
        indices.iter().enumerate().any(|(at, index)| {
            let digest_at = |r: &Report| r.chain.get(at).copied().flatten();
            let node_digests: Vec<_> =
                self.responding_voters().filter_map(|(id, r)| Some((*id, digest_at(r)?))).collect();
            let is_catching_up =
                self.responding_voters().any(|(_, r)| r.mismatch.is_none() && !r.held && r.applied < Some(*index));
            is_catching_up && matches!(decide(&node_digests, self.voters.len()), Decision::Split(_))
        })
    }

    pub fn ineligible(&self) -> BTreeSet<NodeId> {
        let ineligible = self.reports.iter().filter(|(_, r)| r.quarantined || r.held || r.mismatch.is_some());
        ineligible.map(|(id, _)| *id).collect()
    }

    /// The voters that responded and are applying entries.
    pub fn healthy_voters(&self) -> impl Iterator<Item = NodeId> {
        let ineligible = self.ineligible();
        self.responding_voters().map(|(id, _)| *id).filter(move |id| !ineligible.contains(id))
    }
}

#[cfg(test)]
#[path = "round_tests.rs"]
mod tests;
