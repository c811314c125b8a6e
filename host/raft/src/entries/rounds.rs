//! Group commit across nodes. The leader proposes the batches of all nodes in rounds, so that they share one write to
//! its own log and one to each follower's. Clients send their next requests as soon as they get responses, so the
//! nodes' batches soon arrive in step.
//!
//! A round waits only while that pays: commands arrive in bursts ([`Arrivals`]), and the network is fast. Otherwise each proposal
//! goes to openraft at once.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::Raft;
use crate::entries::fence::Fence;
use crate::entries::proposals::Stopped;
use raftlet_batcher::Arrivals;
use raftlet_entry::codec::log_id;
use raftlet_entry::{Kind, NodeId, Proposal, TypeConfig};
use raftlet_platform::limit;

/// The next round waits at most this long for the previous one to commit, so that a slow disk or a large batch doesn't delay others.
/// If no recent commit was that fast, rounds don't wait at all.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(5);
/// How long a round then waits for the nodes that took part in the last two rounds.
const GATHER_TIMEOUT: Duration = Duration::from_millis(3);
/// It waits only for a node whose last commands would enlarge it by this fraction.
const GAIN_DIVISOR: u32 = 4;
/// Older rounds say nothing about the next one.
const RECENT: Duration = Duration::from_millis(30);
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

    pub async fn reserve(&self) -> Result<Slot<'_>, Stopped> {
        self.0.reserve().await.map(Slot).map_err(|_| Stopped)
    }
}

/// A place in the queue.
pub struct Slot<'a>(mpsc::Permit<'a, QueuedProposal>);

impl Slot<'_> {
    /// `on_rejection` is called if the proposal was certainly not logged in `term`. Success isn't reported: the proposer sees it
    /// when the entry is applied. For `basis`, see [`Fence::rejects`].
    pub fn propose(
        self,
        proposal: Proposal,
        term: u64,
        basis: Option<u64>,
        on_rejection: impl FnOnce() + Send + 'static,
    ) {
        tracing::debug!(term, "proposed");
        self.0.send(QueuedProposal { proposal, term, basis, on_rejection: Box::new(on_rejection) });
    }
}

async fn run(raft: Raft, mut waiting: mpsc::Receiver<QueuedProposal>) -> Result<(), Stopped> {
    let (mut round, mut pace, mut fence) = (Vec::<QueuedProposal>::new(), Pace::new(Instant::now()), Fence::default());
    let (mut uncommitted, mut timer) = (FuturesUnordered::new(), pin!(sleep_until(Instant::now())));
    loop {
        let room = limit!(WAITING_MAX) - round.len();
        tokio::select! {
            biased;
            Some(began) = uncommitted.next() => pace.committed(began, Instant::now()),
            count = waiting.recv_many(&mut round, room) => {
                if count == 0 {
                    return Ok(());
                }
                for QueuedProposal { proposal, .. } in &round[round.len() - count..] {
                    pace.add(proposal.header.id.node, commands(proposal), Instant::now());
                }
            }
            () = timer.as_mut(), if !round.is_empty() => {}
        }
        if round.is_empty() {
            continue;
        }
        let now = Instant::now();
        if let Some(until) = pace.wait_until(uncommitted.is_empty(), now).filter(|_| round.len() < limit!(WAITING_MAX))
        {
            raftlet_platform::reached("round.waited");
            timer.as_mut().reset(until);
            continue;
        }
        pace.begin_round(now);
        // openraft merges consecutive writes.
        for queued in round.drain(..) {
            uncommitted.extend(propose(&raft, queued, &mut fence).await?.map(|commit| commit.map(move |()| now)));
        }
    }
}

/// Decides when the next round begins.
struct Pace {
    arrivals: Arrivals,
    /// When the last two rounds began, and what `present` was. The newer one is first.
    last: [(Instant, BTreeMap<NodeId, u32>); 2],
    /// The number of each node's commands in the next round.
    present: BTreeMap<NodeId, u32>,
    gathers_since: Option<Instant>,
    /// When proposals last overlapped. A single client that uses the nodes in turn has nobody to wait for.
    overlapped: Option<Instant>,
    fast_commit: Option<Instant>,
}

impl Pace {
    fn new(now: Instant) -> Pace {
        let (arrivals, present, gathers_since, overlapped, fast_commit) = Default::default();
        Pace {
            arrivals,
            last: [now; 2].map(|now| (now, BTreeMap::new())),
            present,
            gathers_since,
            overlapped,
            fast_commit,
        }
    }

    fn add(&mut self, node: NodeId, commands: u32, now: Instant) {
        self.arrivals.record(now, commands);
        *self.present.entry(node).or_default() += commands;
    }

    fn committed(&mut self, began: Instant, now: Instant) {
        if now < began + COMMIT_TIMEOUT {
            self.fast_commit = Some(now);
        }
    }

    /// Returns `None` if the round is due. `is_committed` says whether all earlier ones are.
    fn wait_until(&mut self, is_committed: bool, now: Instant) -> Option<Instant> {
        if !is_committed || self.present.len() > 1 {
            self.overlapped = Some(now);
        }
        let (commit_due, is_recent) = (self.last[0].0 + COMMIT_TIMEOUT, |at: Instant| now < at + RECENT);
        if !(self.arrivals.are_bursty()
            && self.overlapped.is_some_and(is_recent)
            && self.fast_commit.is_some_and(is_recent))
        {
            return None;
        } else if !is_committed && now < commit_due {
            return Some(commit_due);
        }
        let until = *self.gathers_since.get_or_insert(now) + GATHER_TIMEOUT;
        let gain_min = self.present.values().sum::<u32>() / GAIN_DIVISOR;
        let mut expected = self.last.iter().filter(|(began, _)| is_recent(*began)).flat_map(|(_, nodes)| nodes);
        let is_missing = |(node, commands): (&NodeId, &u32)| *commands >= gain_min && !self.present.contains_key(node);
        (now < until && expected.any(is_missing)).then_some(until)
    }

    fn begin_round(&mut self, now: Instant) {
        self.last.swap(0, 1);
        self.last[0] = (now, std::mem::take(&mut self.present));
        self.gathers_since = None;
    }
}

/// The number of commands in a proposal. A batch's archive ends with it.
fn commands(Proposal { header, bytes }: &Proposal) -> u32 {
    bytes.last_chunk().filter(|_| header.kind == Kind::Batch).map_or(1, |count| u32::from_le_bytes(*count))
}

/// Passes a proposal to openraft, unless it is outdated. The returned future must run until it is committed or rejected.
async fn propose(
    raft: &Raft,
    QueuedProposal { proposal, term, basis, on_rejection }: QueuedProposal,
    fence: &mut Fence,
) -> Result<Option<impl Future<Output = ()> + use<>>, Stopped> {
    fence.enter_term(term, || raft.data_metrics().borrow_watched().last_log.map_or(0, |last| last.index));
    if basis.is_some_and(|basis| fence.rejects(&proposal, basis)) {
        raftlet_platform::reached("proposal.fenced");
        on_rejection();
        return Ok(None);
    }
    let change = fence.record(&proposal);
    let (responder, committed, completed) = ProgressResponder::new();
    raft.write(proposal).with_leader(log_id(term, 0).leader_id).responder(responder).await.map_err(|_| Stopped)?;
    Ok(Some(async move {
        // The receiver fails if openraft rejected the write.
        let index = committed.await.ok().map(|log_id| log_id.index);
        if let Some(change) = change {
            change.resolve(index);
        }
        if index.is_none() && completed.await.is_ok_and(|result| was_never_logged(&result)) {
            on_rejection();
        }
    }))
}

/// Whether openraft rejected the write before appending it. An entry that was appended and later overwritten gets a
/// different error, [`ClientWriteError::LogEntryDiscarded`]. `host/tests/openraft.rs` checks this assumption.
pub fn was_never_logged(result: &ClientWriteResult<TypeConfig>) -> bool {
    matches!(result, Err(ClientWriteError::ForwardToLeader(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftlet_contract::{Batch, Method, Request};

    /// After many rounds in which nodes 1 and 2 took turns.
    fn pace(commands: u32) -> (Pace, Instant) {
        let (mut pace, mut now) = (Pace::new(Instant::now()), Instant::now());
        for node in [1, 2].repeat(50) {
            now += GATHER_TIMEOUT;
            pace.add(node, commands, now);
            pace.begin_round(now);
            pace.committed(now, now);
        }
        pace.add(1, commands, now);
        (pace, now)
    }

    #[test]
    fn under_load_a_round_waits_for_the_last_commit_and_for_recently_active_nodes() {
        let (mut busy, now) = pace(20);
        assert_eq!(busy.wait_until(false, now), Some(now + COMMIT_TIMEOUT));
        assert_eq!(busy.wait_until(true, now), Some(now + GATHER_TIMEOUT));
        assert_eq!(busy.wait_until(true, now + GATHER_TIMEOUT), None);
        busy.add(2, 20, now);
        assert_eq!(busy.wait_until(true, now), None);
    }

    #[test]
    fn no_round_waits_for_a_slow_network_or_a_node_with_few_commands() {
        let (mut distant, began) = pace(20);
        distant.begin_round(began + RECENT);
        distant.committed(began, began + RECENT);
        distant.add(1, 20, began + RECENT);
        assert_eq!(distant.wait_until(false, began + RECENT), None);
        let (mut uneven, now) = pace(20);
        uneven.add(1, 100, now);
        assert!(uneven.wait_until(false, now).is_some() && uneven.wait_until(true, now).is_none());
    }

    #[test]
    fn under_light_load_or_with_one_client_no_round_waits() {
        let (mut alone, now) = pace(20);
        assert_eq!(alone.wait_until(true, now), None);
        let (mut light, now) = pace(1);
        assert_eq!(light.wait_until(false, now), None);
    }

    #[test]
    fn an_archive_ends_with_its_number_of_commands() {
        let request =
            Request { method: Method::Put, path: "/".into(), query: "".into(), headers: vec![], body: vec![7] };
        assert!(Batch { commands: vec![request; 300] }.to_bytes().ends_with(&300_u32.to_le_bytes()));
    }
}
