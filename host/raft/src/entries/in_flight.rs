//! Tracks all of this node's proposals, clients' and operators' alike, and decides when one of them may be retried.
//!
//! The *term rule* makes retries safe. A batch is proposed for one specific term, and the leader of that term either
//! logs it in that term or rejects it. Suppose that a node has routed a committed entry of a later term without having
//! seen the batch. Terms never decrease along a log, so the batch could only precede that entry. Every future leader's log
//! contains that entry, with the same entries before it (Raft's log matching and leader completeness; Ongaro &
//! Ousterhout 2014, §5.3–5.4). So the batch will never be applied.
//!
//! A batch may be proposed again only then, or after an explicit rejection. A batch that the node has seen but its
//! module hasn't run yet is committed, and simply keeps waiting. So a failover doesn't wait for the slowest module.
//!
//! The rule requires the node to see every entry. A snapshot from a peer skips entries, so it makes the outcome of every
//! proposal in flight unknown.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use raftlet_entry::BatchId;
use raftlet_program::RequestError;
use raftlet_state::ChangeResult;
use tokio::sync::oneshot;

/// How a proposal has ended. A client batch that is applied has no resolution: its responses go to the batcher.
#[derive(Debug, Clone, PartialEq)]
pub enum Resolution {
    /// It will never be applied, so it may be proposed again.
    Lost,
    /// It may have been applied, for this reason, so it must not be proposed again.
    Unknown(RequestError),
    /// It is an operator's change, and was applied with this result.
    Changed(Arc<ChangeResult>),
}

/// This node's proposals whose outcome is still awaited.
#[derive(Default)]
pub struct InFlightProposals(Mutex<State>);

#[derive(Default)]
struct State {
    /// The term of the newest entry that this node has routed.
    applied_term: u64,
    /// By sequence number: the proposal's id, the term that it is for, and where its resolution goes.
    proposals: HashMap<u64, (BatchId, u64, oneshot::Sender<Resolution>)>,
}

/// A proposal for one term. As a future, it returns its [`Resolution`].
pub struct Proposed {
    in_flight: Arc<InFlightProposals>,
    sequence: u64,
    resolution: oneshot::Receiver<Resolution>,
}

impl InFlightProposals {
    /// Registers a proposal. Must be called before the proposal is sent, or a rejection could be missed.
    pub fn begin(self: &Arc<Self>, id: BatchId, term: u64) -> Proposed {
        let (resolve, resolution) = oneshot::channel();
        let mut state = self.lock();
        if term < state.applied_term {
            let _ = resolve.send(Resolution::Lost);
        } else {
            state.proposals.insert(id.sequence, (id, term, resolve));
        }
        Proposed { in_flight: self.clone(), sequence: id.sequence, resolution }
    }

    /// Reports that the leader of `term` rejected the proposal without logging it.
    pub fn rejected(&self, sequence: u64, term: u64) {
        self.resolve(&Resolution::Lost, |id, of| (id.sequence, of) == (sequence, term));
    }

    /// Reports that this node has routed a committed entry of `term`. Every earlier entry must have been reported to
    /// its proposer, or be in `unfinished`.
    pub fn term_began(&self, term: u64, unfinished: &[BatchId]) {
        self.lock().applied_term = term;
        self.resolve(&Resolution::Lost, |id, of| of < term && !unfinished.contains(&id));
    }

    /// Reports the result of an operator's change, which may be another node's.
    pub fn changed(&self, result: ChangeResult) {
        let applied = result.id;
        self.resolve(&Resolution::Changed(Arc::new(result)), |id, _| id == applied);
    }

    /// Reports that an entry was applied, but its result must not be sent because the state may have diverged.
    pub fn withheld(&self, applied: BatchId) {
        self.resolve(&Resolution::Unknown(RequestError::InDoubt), |id, _| id == applied);
    }

    /// Reports that a snapshot replaces the state. This must precede the report of any later term.
    pub fn replaced(&self) {
        self.resolve(&Resolution::Unknown(RequestError::Replaced), |_, _| true);
    }

    fn resolve(&self, resolution: &Resolution, is_affected: impl Fn(BatchId, u64) -> bool) {
        for (_, (.., resolve)) in self.lock().proposals.extract_if(|_, (id, term, _)| is_affected(*id, *term)) {
            let _ = resolve.send(resolution.clone());
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no code panics under this lock")
    }
}

impl Future for Proposed {
    type Output = Resolution;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Resolution> {
        Pin::new(&mut self.resolution).poll(context).map(|sent| sent.expect("it is kept as long as somebody waits"))
    }
}

impl Drop for Proposed {
    fn drop(&mut self) {
        self.resolution.close();
        let mut state = self.in_flight.lock();
        // A retry may already be registered under the same sequence number.
        if state.proposals.get(&self.sequence).is_some_and(|(.., resolve)| resolve.is_closed()) {
            state.proposals.remove(&self.sequence);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn id(sequence: u64) -> BatchId {
        BatchId { node: 1, boot: 7, sequence }
    }

    #[test]
    fn committed_proposal_waiting_for_module_is_not_lost() {
        let in_flight = Arc::new(InFlightProposals::default());
        let [mut committed, mut other] = [0, 1].map(|sequence| in_flight.begin(id(sequence), 2));
        in_flight.term_began(3, &[id(0), BatchId { boot: 6, ..id(1) }, BatchId { node: 2, ..id(1) }]);
        assert!(!is_lost(&mut committed) && is_lost(&mut other));
    }

    fn is_lost(proposed: &mut Proposed) -> bool {
        proposed.now_or_never() == Some(Resolution::Lost)
    }

    #[test]
    fn rejection_applies_only_to_its_term() {
        let in_flight = Arc::new(InFlightProposals::default());
        let [mut first, mut other] = [0, 1].map(|sequence| in_flight.begin(id(sequence), 2));
        in_flight.rejected(0, 1);
        assert!(!is_lost(&mut first), "the leader of term 2 may have logged it");
        in_flight.rejected(0, 2);
        assert!(is_lost(&mut first) && !is_lost(&mut other));
        // A retry with the same leader.
        let mut again = in_flight.begin(id(0), 2);
        drop(first);
        assert!(!is_lost(&mut again));
        in_flight.rejected(0, 2);
        assert!(is_lost(&mut again));
    }

    #[test]
    fn unapplied_proposal_is_lost_when_later_term_begins() {
        let in_flight = Arc::new(InFlightProposals::default());
        let mut proposed = in_flight.begin(id(0), 2);
        in_flight.term_began(2, &[]);
        assert!(!is_lost(&mut proposed), "its own term proves nothing");
        in_flight.term_began(3, &[]);
        assert!(is_lost(&mut proposed));
        assert!(is_lost(&mut in_flight.begin(id(1), 2)), "it was handed over for a term that had ended");
    }

    #[test]
    fn possibly_applied_proposal_is_never_lost() {
        type Event<'a> = &'a dyn Fn(&InFlightProposals);
        let change = BatchId { boot: 9, ..id(BatchId::FIRST_NON_BATCH_SEQUENCE) };
        for own in [id(0), change] {
            let result = ChangeResult { id: own, index: 5, result: Err("rejected".into()) };
            let cases: [(Event<'_>, _); 3] = [
                (&|all| all.replaced(), Resolution::Unknown(RequestError::Replaced)),
                (&|all| all.withheld(own), Resolution::Unknown(RequestError::InDoubt)),
                (&|all| all.changed(result.clone()), Resolution::Changed(result.clone().into())),
            ];
            for (event, expected) in cases {
                let in_flight = Arc::new(InFlightProposals::default());
                let proposed = in_flight.begin(own, 2);
                // Other nodes use the same sequence numbers.
                in_flight.changed(ChangeResult { id: BatchId { node: 2, ..own }, ..result.clone() });
                in_flight.withheld(BatchId { node: 2, ..own });
                event(&in_flight);
                in_flight.term_began(3, &[]);
                assert_eq!(proposed.now_or_never(), Some(expected));
            }
        }
    }

    #[test]
    fn dropped_proposal_is_unregistered() {
        let in_flight = Arc::new(InFlightProposals::default());
        drop(in_flight.begin(id(0), 1));
        assert!(in_flight.lock().proposals.is_empty());
    }
}
