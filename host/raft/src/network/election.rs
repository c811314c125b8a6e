//! The wire format of votes and leadership transfers. openraft's own types change between versions, so they are
//! converted to these and never sent themselves.

use openraft::raft;
use serde::{Deserialize, Serialize};

use raftlet_entry::wire::{LogId, Vote};
use raftlet_entry::{NodeId, TypeConfig};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VoteRequest {
    vote: Vote,
    last: Option<LogId>,
    /// The leader has asked this candidate to take over.
    is_transfer: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VoteResponse {
    vote: Vote,
    is_granted: bool,
    last: Option<LogId>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TransferLeader {
    from: Vote,
    pub to: NodeId,
    last: Option<LogId>,
}

/// Why the target of a leadership transfer doesn't start an election.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TransferRejection {
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

impl From<raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(request: raft::VoteRequest<TypeConfig>) -> Self {
        VoteRequest {
            vote: request.vote.into(),
            last: request.last_log_id.map(Into::into),
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteRequest {
    /// The request as a node with the vote `own` must see it. A transfer overrides the lease of the leader that asked for
    /// it. The message doesn't name that leader, but it is the one of the term before the candidate's.
    pub fn for_voter(self, own: raftlet_entry::Vote) -> raft::VoteRequest<TypeConfig> {
        let request = raft::VoteRequest::<TypeConfig>::new(self.vote.into(), self.last.map(Into::into));
        let is_authorized = self.is_transfer && own.leader_id.term + 1 == request.vote.leader_id.term;
        raft::VoteRequest { leadership_transfer_from: is_authorized.then_some(own), ..request }
    }
}

impl From<raft::VoteResponse<TypeConfig>> for VoteResponse {
    fn from(response: raft::VoteResponse<TypeConfig>) -> Self {
        let last = response.last_log_id.map(Into::into);
        VoteResponse { vote: response.vote.into(), is_granted: response.vote_granted, last }
    }
}

impl From<VoteResponse> for raft::VoteResponse<TypeConfig> {
    fn from(VoteResponse { vote, is_granted, last }: VoteResponse) -> Self {
        raft::VoteResponse { vote: vote.into(), vote_granted: is_granted, last_log_id: last.map(Into::into) }
    }
}

impl From<raft::TransferLeaderRequest<TypeConfig>> for TransferLeader {
    fn from(request: raft::TransferLeaderRequest<TypeConfig>) -> Self {
        let last = request.last_log_id().copied().map(Into::into);
        TransferLeader { from: (*request.from_leader()).into(), to: *request.to_node_id(), last }
    }
}

impl From<TransferLeader> for raft::TransferLeaderRequest<TypeConfig> {
    fn from(TransferLeader { from, to, last }: TransferLeader) -> Self {
        raft::TransferLeaderRequest::new(from.into(), to, last.map(Into::into))
    }
}

impl From<raft::TransferLeaderError<TypeConfig>> for TransferRejection {
    fn from(error: raft::TransferLeaderError<TypeConfig>) -> Self {
        match error {
            raft::TransferLeaderError::VoteChanged { expected, actual } => {
                TransferRejection::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            raft::TransferLeaderError::LogNotFlushed { expected, actual } => {
                let (expected, actual) = (expected.map(Into::into), actual.map(Into::into));
                TransferRejection::LogNotFlushed { expected, actual }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use raftlet_entry::Vote;

    use super::VoteRequest;

    #[test]
    fn a_transfer_overrides_only_the_lease_of_the_previous_term() {
        for (is_transfer, own_term, overrides) in
            [(true, 4, true), (true, 3, false), (true, 5, false), (false, 4, false)]
        {
            let (request, own) = (
                VoteRequest { vote: Vote::new(5, 2).into(), last: None, is_transfer },
                Vote::new_committed(own_term, 1),
            );
            assert_eq!(request.for_voter(own).leadership_transfer_from, overrides.then_some(own));
        }
    }
}
