//! Group commit across nodes. The leader proposes the batches of all nodes in rounds, so that they share one write to
//! its own log and one to each follower's. Clients send their next requests as soon as they get responses, so the
//! nodes' batches soon arrive in step.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::Raft;
use crate::entries::fence::Fence;
use crate::entries::proposals::Stopped;
use raftlet_entry::codec::log_id;
use raftlet_entry::{NodeId, Proposal, TypeConfig};
use raftlet_platform::limit;

/// The next round waits at most this long for the previous one to commit, so that a distant peer, a slow disk or a
/// large batch doesn't delay others.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(2);
/// How long a round waits for the nodes that took part in the last two rounds.
const GATHER_TIMEOUT: Duration = Duration::from_millis(1);
const WAITING_MAX: usize = 1024;

/// A proposal for one term, and the callback to run if it is certainly not logged in that term.
struct QueuedProposal {
    proposal: Proposal,
    term: u64,
    basis: Option<u64>,
    on_rejection: Box<dyn FnOnce() + Send>,
}

/// The queue of proposals for the next round.
pub struct Rounds(mpsc::Sender<QueuedProposal>);

impl Rounds {
    /// Spawns the task that runs the rounds. It ends when the returned value is dropped.
    pub fn start(raft: Raft) -> Rounds {
        let (sender, waiting) = mpsc::channel(limit!(WAITING_MAX));
        tokio::spawn(run(raft, waiting));
        Rounds(sender)
    }

    /// Queues a proposal. `on_rejection` is called if it was certainly not logged in `term`. For `basis`, see
    /// [`Fence::rejects`].
    pub async fn propose(
        &self,
        proposal: Proposal,
        term: u64,
        basis: Option<u64>,
        on_rejection: impl FnOnce() + Send + 'static,
    ) -> Result<(), Stopped> {
        let queued = QueuedProposal { proposal, term, basis, on_rejection: Box::new(on_rejection) };
        self.0.send(queued).await.map_err(|_| Stopped)?;
        tracing::debug!(term, "proposed");
        Ok(())
    }
}

async fn run(raft: Raft, mut waiting: mpsc::Receiver<QueuedProposal>) {
    let mut last = [Vec::new(), Vec::new()];
    let (mut round, mut fence) = (Vec::new(), Fence::default());
    while waiting.recv_many(&mut round, limit!(WAITING_MAX)).await > 0 {
        let until = Instant::now() + GATHER_TIMEOUT;
        while should_wait(&last, &nodes(&round)) {
            match timeout_at(until, waiting.recv_many(&mut round, limit!(WAITING_MAX))).await {
                Ok(1..) => {}
                _ => break,
            }
        }
        last = [nodes(&round), std::mem::take(&mut last[0])];
        match propose(&raft, &mut round, &mut fence).await {
            Ok(committed) => drop(timeout(COMMIT_TIMEOUT, committed).await),
            Err(Stopped) => return,
        }
    }
}

fn nodes(round: &[QueuedProposal]) -> Vec<NodeId> {
    round.iter().map(|queued| queued.proposal.header.id.node).collect()
}

/// Whether a node that took part in the last two rounds is missing from this one.
fn should_wait(last: &[Vec<NodeId>; 2], present: &[NodeId]) -> bool {
    last.iter().flatten().any(|node| !present.contains(node))
}

/// Passes a round to openraft, which merges consecutive writes. The returned receiver resolves when all proposals are
/// committed or rejected.
async fn propose(
    raft: &Raft,
    round: &mut Vec<QueuedProposal>,
    fence: &mut Fence,
) -> Result<oneshot::Receiver<()>, Stopped> {
    let mut commits = Vec::with_capacity(round.len());
    let mut completions = Vec::with_capacity(round.len());
    for QueuedProposal { proposal, term, basis, on_rejection } in round.drain(..) {
        fence.enter_term(term, || raft.data_metrics().borrow_watched().last_log.map_or(0, |last| last.index));
        if basis.is_some_and(|basis| fence.rejects(&proposal, basis)) {
            raftlet_platform::reached("proposal.fenced");
            on_rejection();
            continue;
        }
        let change = fence.record(&proposal);
        let (responder, committed, completed) = ProgressResponder::new();
        let write = raft.write(proposal).with_leader(log_id(term, 0).leader_id).responder(responder);
        write.await.map_err(|_| Stopped)?;
        commits.push((committed, change));
        completions.push((completed, on_rejection));
    }
    let (all_committed, committed) = oneshot::channel();
    tokio::spawn(async move {
        for (committed, change) in commits {
            // The receiver fails if openraft rejected the write.
            let index = committed.await.ok().map(|log_id| log_id.index);
            if let Some(change) = change {
                change.resolve(index);
            }
        }
        let _ = all_committed.send(());
        for (completed, on_rejection) in completions {
            if completed.await.is_ok_and(|result| was_never_logged(&result)) {
                on_rejection();
            }
        }
    });
    Ok(committed)
}

/// Whether openraft rejected the write before appending it. An entry that was appended and later overwritten gets a
/// different error, [`ClientWriteError::LogEntryDiscarded`]. `host/tests/openraft.rs` checks this assumption.
pub fn was_never_logged(result: &ClientWriteResult<TypeConfig>) -> bool {
    matches!(result, Err(ClientWriteError::ForwardToLeader(_)))
}

#[cfg(test)]
mod tests {
    use super::should_wait;

    #[test]
    fn round_waits_for_recently_active_nodes() {
        let last = [vec![1, 2], vec![1, 3]];
        assert!(should_wait(&last, &[1, 2]) && should_wait(&last, &[3]));
        assert!(!should_wait(&last, &[3, 2, 1]) && !should_wait(&[vec![], vec![]], &[1]));
    }
}
