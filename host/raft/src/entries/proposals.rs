//! Step 3 of 8: a sealed batch becomes a proposal.
//!
//! The leader adds the entry header and passes the proposal to openraft, together with those of other nodes
//! (`rounds.rs`). A follower forwards the batch to the leader unchanged (`forward.rs`). Every entry takes this path,
//! except membership changes and the tick before a read. `in_flight.rs` decides when a proposal may be retried.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::impls::ProgressResponder;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;

use crate::entries::clock::{self, Clocks};
use crate::entries::disk_space::Disks;
use crate::entries::forward::Forwarder;
use crate::entries::in_flight::{InFlightProposals, Proposed};
use crate::entries::read_index::{self, Follower};
use crate::entries::received::{Received, Sent};
use crate::entries::rounds::Rounds;
use crate::members::identity::random;
use crate::network::Peers;
use crate::network::message::{Forward, Message};
use crate::{Leader, Raft};
use raftlet_entry::{BatchId, EntryHeader, Kind, NodeId, Proposal};

/// This node's applied index and its digest chain at that index, which the leader puts into entry headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StateSummary {
    pub index: u64,
    pub digest: [u8; 16],
    /// The replicated clock in milliseconds since the Unix epoch, or `None` before the first module is deployed.
    pub time_ms: Option<u64>,
}

/// The handle for proposing entries and requesting read indices. Cheap to clone.
#[derive(Clone)]
pub struct Proposals {
    inner: Arc<Inner>,
}

struct Inner {
    rounds: Rounds,
    raft: Raft,
    leader: watch::Receiver<Option<Leader>>,
    in_flight: Arc<InFlightProposals>,
    /// How many sequence numbers [`Proposals::new_id`] has reserved.
    reserved_sequences: AtomicU64,
    forwarder: Forwarder,
    received: Received,
    clocks: Arc<Clocks>,
    state_summary: Box<dyn Fn() -> StateSummary + Send + Sync>,
    bootstrapping: watch::Receiver<bool>,
    disks: Arc<Disks>,
    tick_lock: Mutex<()>,
}

/// Each [`Proposals::new_id`] reserves this many sequence numbers, enough for all chunks of a module.
const SEQUENCES_PER_ID: u64 = 1 << 16;
/// How far the replicated clock that queries see may lag.
const CLOCK_LAG_MS_MAX: u64 = 1_000;
/// Timeout for the tick before a read. Without a quorum it would never commit, and the read fails anyway.
const TICK_TIMEOUT: Duration = Duration::from_secs(1);

/// Raft has stopped, so this node can't propose anything any more.
#[derive(Debug, thiserror::Error)]
#[error("this node's Raft has stopped")]
pub struct Stopped;

impl Proposals {
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn new(
        raft: Raft,
        leader: watch::Receiver<Option<Leader>>,
        peers: Arc<Peers>,
        clocks: Arc<Clocks>,
        state_summary: impl Fn() -> StateSummary + Send + Sync + 'static,
        in_flight: Arc<InFlightProposals>,
        bootstrapping: watch::Receiver<bool>,
        disks: Arc<Disks>,
    ) -> Self {
        let forwarder = Forwarder::new(peers, in_flight.clone(), disks.clone());
        let state_summary = Box::new(state_summary);
        Proposals {
            inner: Arc::new(Inner {
                rounds: Rounds::start(raft.clone()),
                raft,
                leader,
                in_flight,
                reserved_sequences: AtomicU64::new(0),
                forwarder,
                received: Received::default(),
                clocks,
                state_summary,
                bootstrapping,
                disks,
                tick_lock: Mutex::default(),
            }),
        }
    }

    /// Returns an id for an entry that is not a client batch. Related entries use the following sequence numbers.
    pub fn new_id(&self) -> BatchId {
        let sequence =
            BatchId::FIRST_NON_BATCH_SEQUENCE + self.inner.reserved_sequences.fetch_add(SEQUENCES_PER_ID, Relaxed);
        BatchId { node: *self.inner.raft.node_id(), boot: random(), sequence }
    }

    /// Submits an entry to the leader, waiting as long as there is none. The returned [`Proposed`] says what
    /// becomes of it.
    pub async fn propose(&self, id: BatchId, kind: Kind, bytes: Bytes) -> Result<Proposed, Stopped> {
        self.propose_at(id, kind, bytes, None).await
    }

    /// Like [`Proposals::propose`], for an entry that was prepared on the state at the index `basis`. The leader
    /// rejects it if the affected modules have changed since (`fence.rs`).
    pub async fn propose_at(
        &self,
        id: BatchId,
        kind: Kind,
        bytes: Bytes,
        basis: Option<u64>,
    ) -> Result<Proposed, Stopped> {
        if self.waits_for_bootstrap(kind) {
            self.inner
                .bootstrapping
                .clone()
                .wait_for(|is_bootstrapping| !is_bootstrapping)
                .await
                .map_err(|_| Stopped)?;
        }
        self.submit(id, kind, bytes, basis).await
    }

    /// The bootstrap node alone is a quorum, so losing its disk would lose whatever it had acknowledged, to a client or to
    /// an operator.
    fn waits_for_bootstrap(&self, kind: Kind) -> bool {
        kind != Kind::Tick && self.is_bootstrapping()
    }

    /// Like [`Proposals::propose_at`], for the cluster's own entries, which don't wait for the end of the bootstrap.
    pub(crate) async fn submit(
        &self,
        id: BatchId,
        kind: Kind,
        bytes: Bytes,
        basis: Option<u64>,
    ) -> Result<Proposed, Stopped> {
        let begin = |term| self.inner.in_flight.begin(id, term);
        let mut watch = self.inner.leader.clone();
        loop {
            let leader = *watch.borrow_and_update();
            if watch.has_changed().is_err() {
                return Err(Stopped);
            }
            match leader {
                Some(Leader { local: true, term, .. }) if kind == Kind::Batch && self.shortage().is_some() => {
                    let proposed = begin(term);
                    self.inner.disks.record_leader_rejection();
                    self.inner.in_flight.rejected(id.sequence, term);
                    return Ok(proposed);
                }
                Some(Leader { local: true, term, .. }) => {
                    let (proposed, in_flight) = (begin(term), self.inner.in_flight.clone());
                    let slot = self.inner.rounds.reserve().await?;
                    slot.propose(self.proposal(id, kind, bytes), term, basis, move || {
                        in_flight.rejected(id.sequence, term)
                    });
                    return Ok(proposed);
                }
                Some(leader) => {
                    let proposed = begin(leader.term);
                    let forward = Forward { term: leader.term, kind, id, basis, bytes: bytes.clone() };
                    if self.inner.forwarder.send(leader, Message::Forward(forward), &mut watch).await {
                        tracing::debug!(leader = leader.node, "forwarded");
                        return Ok(proposed);
                    }
                }
                None => watch.changed().await.map_err(|_| Stopped)?,
            }
        }
    }

    /// Whether this node is bootstrapping the cluster and not all initial members are voters yet.
    pub fn is_bootstrapping(&self) -> bool {
        *self.inner.bootstrapping.borrow()
    }

    fn voters(&self) -> Vec<NodeId> {
        let metrics = self.inner.raft.server_metrics();
        metrics.borrow_watched().membership_config.membership().voter_ids().collect()
    }

    /// Returns why this node, as the leader, can't log batches: it or too many voters are low on disk space.
    fn shortage(&self) -> Option<String> {
        self.inner.disks.shortage(|| self.voters())
    }

    /// Like [`Proposals::disk_full_reason`], unless the shortage may end with the next snapshot. With a disk quota, that can be true
    /// of any other node, because peers don't say why they are low on space.
    pub fn persistent_shortage(&self) -> Option<String> {
        let space = &self.inner.disks.space;
        if space.has_quota() {
            space.state().persistent_shortage().map(|reason| reason.to_string())
        } else {
            self.disk_full_reason()
        }
    }

    /// Returns a reason if no write can be logged now because of low disk space, on this node or at the leader.
    pub fn disk_full_reason(&self) -> Option<String> {
        let is_leader = self.inner.leader.borrow().is_some_and(|leader| leader.local);
        let local = self.inner.disks.space.state().shortage.map(|reason| reason.to_string());
        let local = if is_leader { self.shortage() } else { local };
        local.or_else(|| {
            self.inner.disks.leader_is_low().then(|| "the leader rejects writes because of low disk space".into())
        })
    }

    /// Reconnects to the leader while forwarded batches are in flight. Runs forever.
    pub(crate) async fn reconnect(&self, leader: watch::Receiver<Option<Leader>>) {
        self.inner.forwarder.reconnect(leader).await;
    }

    /// Returns those of the batches `sent` by node `from` that this leader hasn't logged and never will.
    pub(crate) fn missing(&self, (connection, from): (u64, NodeId), sent: Vec<Sent>) -> Vec<Sent> {
        // Only for the current term: this node may have restarted since an earlier one, and the sender resolves those
        // batches by the term rule.
        let leader_term = self.inner.leader.borrow().filter(|leader| leader.local).map(|leader| leader.term);
        let mut missing = self.inner.received.missing(from, connection, sent);
        missing.retain(|(term, ..)| Some(*term) == leader_term);
        missing
    }

    /// Validates and logs a proposal that node `from` has forwarded. Rejections are sent to `out`.
    pub(crate) async fn forwarded(
        &self,
        (connection, from): (u64, NodeId),
        forward: Forward,
        out: mpsc::Sender<Message>,
    ) {
        let Forward { term, kind, id, basis, bytes } = forward;
        if id.node != from {
            tracing::error!("dropped a batch that node {from} forwarded with the id of node {}", id.node);
            return;
        }
        let nack_as = move |full| {
            // If the connection breaks first, the sender asks again or waits for the term to end.
            tokio::spawn(async move { out.send(Message::Nack { sequence: id.sequence, term, full }).await });
        };
        if kind == Kind::Batch && self.shortage().is_some() {
            return nack_as(true);
        }
        let nack = move || nack_as(false);
        if self.waits_for_bootstrap(kind) {
            return nack();
        }
        if kind == Kind::Batch && raftlet_contract::Batch::access(&bytes).is_err() {
            tracing::error!(node = id.node, "rejected a forwarded batch: it is not a valid archive");
            return nack();
        }
        let Ok(slot) = self.inner.rounds.reserve().await else { return };
        // No await from here on: a batch that is recorded as received must be logged, even if the connection ends.
        if !self.inner.received.accept(connection, term, id) {
            return;
        }
        let (inner, _span) = (self.inner.clone(), id.span().entered());
        slot.propose(self.proposal(id, kind, bytes), term, basis, move || {
            inner.received.rejected(term, id);
            nack();
        });
    }

    /// Adds the entry header.
    fn proposal(&self, id: BatchId, kind: Kind, bytes: Bytes) -> Proposal {
        let StateSummary { index, digest, .. } = (self.inner.state_summary)();
        Proposal { header: EntryHeader { kind, id, time_ms: self.time_ms(), digest_index: index, digest }, bytes }
    }

    /// The timestamp that a new entry would get, in milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        // The bootstrap node has no peers to compare its clock with, and a wrong time would be permanent.
        if self.is_bootstrapping() { clock::NO_TIMESTAMP } else { self.inner.clocks.timestamp_ms(self.voters().len()) }
    }

    /// Raft's ReadIndex (Ongaro's thesis, §6.4). A state that has applied the returned index includes every write that
    /// was acknowledged before the call. Returns `None` if no leader could confirm its leadership with a quorum; the
    /// caller should retry.
    pub async fn read_index(&self) -> Option<u64> {
        let mut watch = self.inner.leader.clone();
        let leader = *watch.borrow_and_update();
        match leader {
            Some(Leader { local: true, .. }) => self.confirmed_index(None).await,
            Some(leader) => {
                let term = read_index::followed_term(&self.inner.raft, leader.node).await;
                self.inner.forwarder.read_index(leader, term, &mut watch).await
            }
            None => None,
        }
    }

    /// The leader's side of [`Proposals::read_index`].
    pub(crate) async fn confirmed_index(&self, follower: Option<Follower>) -> Option<u64> {
        if self.clock_is_behind() {
            // Concurrent reads wait for the same tick.
            let _guard = self.inner.tick_lock.lock().await;
            if self.clock_is_behind() {
                drop(timeout(TICK_TIMEOUT, self.tick()).await);
            }
        }
        read_index::confirm(&self.inner.raft, follower).await
    }
}

impl Proposals {
    /// Whether queries would see an outdated time because nothing was logged recently.
    fn clock_is_behind(&self) -> bool {
        (self.inner.state_summary)().time_ms.is_some_and(|now| now + CLOCK_LAG_MS_MAX < self.time_ms())
    }

    /// Logs a tick to advance the replicated clock, and waits until openraft reports it as applied.
    async fn tick(&self) {
        let tick = self.proposal(BatchId { node: 0, boot: 0, sequence: 0 }, Kind::Tick, Bytes::new());
        let (responder, completed) = ProgressResponder::complete_only();
        let write = self.inner.raft.write(tick).responder(responder);
        if write.await.is_ok() {
            drop(completed.await);
        }
    }
}
