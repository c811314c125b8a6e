//! Evaluates the members' reports of one audit round: at which indices they can be compared, who is missing, and who
//! must not become the leader. This file has no I/O; `mod.rs` collects the reports.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::audit::majority::{Decision, decide};
use raftlet_entry::NodeId;
use raftlet_state::health::What;
use raftlet_state::{INDICES_MAX, Short};

/// A node that lags by more entries than this is left out, so that the others can be compared at recent indices.
const BEHIND_MAX: u64 = INDICES_MAX as u64 / 2;
/// A node's response to an audit request.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    pub applied: Option<u64>,
    /// Its digest chain at each requested index, in request order.
    pub chain: Vec<Option<Short>>,
    pub contents: Vec<(u64, Short)>,
    pub quarantined: bool,
    /// Apply is suspended at a poison entry.
    pub held: bool,
    /// The kind of digest and the index that it is in doubt about.
    pub doubt: Option<(What, u64)>,
}

/// The nodes' digests of one kind at one index.
#[derive(Debug, PartialEq, Eq)]
pub struct Comparison {
    pub what: What,
    pub index: u64,
    pub heard: Vec<(NodeId, Short)>,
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
    fn witnesses(&self) -> impl Iterator<Item = (&NodeId, &Report)> {
        self.reports.iter().filter(|(id, r)| !r.quarantined && self.voters.contains(id))
    }

    /// The indices to compare: the newest that a majority of the voters has applied, the newest that all voters have
    /// applied (except those far behind), and the applied index of each learner and each node in doubt.
    pub fn indices(&self) -> Vec<u64> {
        let mut applied: Vec<u64> = self.witnesses().filter_map(|(_, r)| r.applied).collect();
        applied.sort_unstable_by(|a, b| b.cmp(a));
        let Some(newest) = applied.first().copied() else { return Vec::new() };
        let majority = applied.get(self.voters.len() / 2).copied();
        let all = applied.iter().rev().find(|index| **index + BEHIND_MAX >= newest).copied();
        let learners = self.reports.iter().filter(|(id, r)| !r.quarantined && !self.voters.contains(id));
        // No verdict is possible beyond the majority's index, and `progress.rs` relies on that one being the highest.
        let learners = learners.filter_map(|(_, r)| r.applied).map(|index| index.min(majority.unwrap_or(index)));
        // A node in doubt doesn't advance, and all other nodes will reach its index.
        let doubtful = self.reports.values().filter(|r| r.doubt.is_some()).filter_map(|r| r.applied);
        let indices: BTreeSet<u64> = majority.into_iter().chain(all).chain(learners).chain(doubtful).collect();
        indices.into_iter().filter(|index| *index > 0 && index + BEHIND_MAX >= newest).collect()
    }

    /// Whether all members responded, and all outside quarantine are at the same applied index and checkpoint.
    pub fn is_complete(&self) -> bool {
        let mut seen = self.reports.values().filter(|r| !r.quarantined);
        let at = |r: &Report| (r.applied, r.contents.last().map(|(index, _)| *index));
        let first = seen.next().map(at);
        self.reports.len() == self.members && seen.all(|r| Some(at(r)) == first)
    }

    /// The comparisons to decide: the digest chain at `indices`, and the content digest at each shared checkpoint.
    pub fn compared(&self, indices: &[u64]) -> Vec<Comparison> {
        let chain = indices.iter().enumerate().map(|(at, index)| {
            let heard = self.heard(|r| r.chain.get(at).copied().flatten());
            Comparison { what: What::Chain, index: *index, heard }
        });
        let content = self.checkpoints().into_iter().map(|index| {
            let digest = |r: &Report| r.contents.iter().find(|(i, _)| *i == index).map(|(_, digest)| *digest);
            Comparison { what: What::Content, index, heard: self.heard(digest) }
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
    pub fn heard(&self, of: impl Fn(&Report) -> Option<Short>) -> Vec<(NodeId, Short)> {
        let sound = self.reports.iter().filter(|(_, r)| !r.quarantined);
        sound.filter_map(|(id, report)| Some((*id, of(report)?))).collect()
    }

    /// Whether the voters are split at some index that a lagging voter is about to reach.
    pub fn is_worth_a_wait(&self, indices: &[u64]) -> bool {
        indices.iter().enumerate().any(|(at, index)| {
            let said = |r: &Report| r.chain.get(at).copied().flatten();
            let heard: Vec<_> = self.witnesses().filter_map(|(id, r)| Some((*id, said(r)?))).collect();
            let is_coming = self.witnesses().any(|(_, r)| r.doubt.is_none() && !r.held && r.applied < Some(*index));
            is_coming && matches!(decide(&heard, self.voters.len()), Decision::Split(_))
        })
    }

    pub fn unfit(&self) -> BTreeSet<NodeId> {
        let unfit = self.reports.iter().filter(|(_, r)| r.quarantined || r.held || r.doubt.is_some());
        unfit.map(|(id, _)| *id).collect()
    }

    /// The voters that responded and are applying entries.
    pub fn sound_voters(&self) -> impl Iterator<Item = NodeId> {
        let unfit = self.unfit();
        self.witnesses().map(|(id, _)| *id).filter(move |id| !unfit.contains(id))
    }
}

#[cfg(test)]
#[path = "round_tests.rs"]
mod tests;
