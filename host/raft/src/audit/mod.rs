//! Divergence detection. The leader periodically compares all members' digests and sends out the majority's digest.
//! Each node then checks itself: it enters quarantine if its digest differs, and resumes apply if it matches.
//!
//! A node is *in doubt* while it has suspended apply to wait for such a verdict. The protocol is level-triggered: if a
//! message is lost, the next round sends it again, under this leader or the next.
//!
//! `round.rs` evaluates the members' reports, `majority.rs` picks the correct digest, and `modules.rs` compares single
//! modules. The apply gate is in `raftlet-state`. See also docs/internals/divergence.md.

mod majority;
pub mod modules;
pub mod progress;
pub mod quarantine;
pub mod round;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::audit::majority::{Decision, decide};
use crate::audit::progress::{AppliedByQuorum, QuorumProgress};
use crate::audit::round::{Comparison, Report, Round};
use crate::entries::clock::now_ms;
use crate::leadership::Leadership;
use crate::network::message::{Call, PeerResponse};
use crate::network::rpc::RpcClient;
use crate::{Leader, Proposals, Raft};
use raftlet_config::ChecksConfig;
use raftlet_entry::{Kind, NodeId};
use raftlet_metrics::Metrics;
use raftlet_state::health::{DigestKind, DigestMismatch, MismatchCause, Quarantine};
use raftlet_state::{Gate, ShortDigest};

/// The audit interval while a node is in doubt. It is short because that node serves no requests meanwhile.
const MISMATCH_INTERVAL: Duration = Duration::from_millis(100);
/// How often a lagging voter is polled before the round is decided without it.
const LAGGING_VOTER_ATTEMPTS: usize = 5;
const LAGGING_VOTER_DELAY: Duration = Duration::from_millis(40);
/// A quarantined node stands for election after this long without a leader, which is enough for several elections.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for proposing a checkpoint.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);

/// The digest that a majority of the voters has at an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MajorityDigest {
    pub what: DigestKind,
    pub index: u64,
    pub expected: ShortDigest,
}

/// Voters disagree at this index, and no digest has a majority.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NoMajority {
    pub what: DigestKind,
    pub index: u64,
    /// A human-readable list of the digests and their nodes.
    pub digests: String,
}

impl NoMajority {
    fn new(what: DigestKind, index: u64, by_digest: &BTreeMap<ShortDigest, Vec<NodeId>>) -> NoMajority {
        let digests: Vec<String> =
            by_digest.iter().map(|(digest, nodes)| format!("{} on nodes {nodes:?}", hex::encode(digest))).collect();
        NoMajority { what, index, digests: digests.join(", ") }
    }
}

pub struct Audit {
    me: NodeId,
    dir: PathBuf,
    gate: Arc<Gate>,
    rpc: RpcClient,
    raft: Raft,
    leader: watch::Receiver<Option<Leader>>,
    round_requested: Notify,
    leadership: Leadership,
    metrics: Arc<Metrics>,
    /// Whether this node's quarantine has been written to disk.
    quarantine_saved: Mutex<bool>,
    progress: Mutex<QuorumProgress>,
}

/// The result of one audit round, in order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// All members agree. No further round is needed until more entries are applied.
    Consistent,
    /// Some member didn't respond or is lagging.
    Incomplete,
    /// Some member is in doubt and waits for a verdict.
    Mismatch,
}

impl Audit {
    pub fn new(
        me: NodeId,
        dir: PathBuf,
        gate: Arc<Gate>,
        rpc: RpcClient,
        leadership: Leadership,
        metrics: Arc<Metrics>,
    ) -> Audit {
        let (raft, leader) = (leadership.raft.clone(), leadership.leader.clone());
        let quarantined = gate.health().quarantine.is_some();
        raft.runtime_config().elect(!quarantined);
        let round_requested = Notify::new();
        let (quarantine_saved, progress) = (Mutex::new(quarantined), Mutex::default());
        Audit { me, dir, gate, rpc, raft, leader, round_requested, leadership, metrics, quarantine_saved, progress }
    }

    /// Returns false if this node is in quarantine or in doubt, and so must not become the leader.
    pub fn may_lead(&self) -> bool {
        self.gate.may_serve().is_ok()
    }

    /// Requests an immediate audit round.
    pub fn request_round(&self) {
        self.round_requested.notify_one();
    }

    /// See [`QuorumProgress::applied`].
    pub fn applied_by_quorum(&self, ago: Duration) -> AppliedByQuorum {
        self.progress().applied(ago)
    }

    fn progress(&self) -> MutexGuard<'_, QuorumProgress> {
        self.progress.lock()
    }

    pub fn report(&self, indices: &[u64]) -> Report {
        if let Some(index) = indices.iter().max() {
            self.progress().record(*index);
        }
        let health = self.gate.health();
        Report {
            applied: self.gate.applied(),
            chain: indices.iter().map(|index| self.gate.chain(*index)).collect(),
            contents: self.gate.contents(),
            quarantined: health.quarantine.is_some(),
            held: health.poison.is_some(),
            mismatch: health.mismatch.map(|d| (d.what, d.index)),
        }
    }

    /// Compares this node's digest with the verdict, and either resumes apply or enters quarantine.
    pub async fn verify_digest(&self, majority: MajorityDigest) {
        let MajorityDigest { what, index, expected } = majority;
        let local_digest = match what {
            DigestKind::Chain => self.gate.chain(index),
            DigestKind::Content => self.gate.contents().iter().find(|(i, _)| *i == index).map(|(_, digest)| *digest),
        };
        let Some(local_digest) = local_digest else { return };
        if local_digest == expected {
            return self.gate.clear_mismatch(what, index);
        }
        self.enter_quarantine(what, index, local_digest, expected).await;
    }

    async fn enter_quarantine(&self, what: DigestKind, index: u64, ours: ShortDigest, expected: ShortDigest) {
        if self.gate.health().quarantine.is_none() {
            if self.is_leader() {
                self.gate.mismatch(DigestMismatch { what, index, reason: MismatchCause::Outvoted });
                self.transfer_leadership().await;
            }
            let (ours, theirs) = (hex::encode(ours), hex::encode(expected));
            self.gate.quarantine(Quarantine { what, index, ours, theirs, time_ms: now_ms() });
            self.raft.runtime_config().elect(false);
        }
        self.save_quarantine();
    }

    /// Suspends apply until some digest has a majority.
    pub fn suspend_apply(&self, split: NoMajority) {
        let NoMajority { what, index, digests } = split;
        self.gate.mismatch(DigestMismatch { what, index, reason: MismatchCause::NoMajority { digests } });
    }

    /// Writes the quarantine file if this node is in quarantine and hasn't written it yet.
    fn save_quarantine(&self) {
        let Some(quarantine) = self.gate.health().quarantine else { return };
        let mut quarantine_saved = self.quarantine_saved.lock();
        if !*quarantine_saved {
            // This blocks the runtime briefly, which is acceptable for something so rare.
            match quarantine::write(&self.dir, &quarantine) {
                Ok(()) => *quarantine_saved = true,
                Err(e) => tracing::error!("can't write quarantine.json: {e}; retrying"),
            }
        }
    }

    fn is_leader(&self) -> bool {
        self.leader.borrow().is_some_and(|l| l.local)
    }

    async fn transfer_leadership(&self) {
        raftlet_disk::failpoint!("audit.before-hand-over");
        self.leadership.transfer_leadership().await;
    }

    /// The audit task. Runs on every node until it is aborted; only the leader performs rounds.
    pub async fn run(self: Arc<Self>, proposals: Proposals, config: ChecksConfig) {
        let mut health = self.gate.watch();
        let mut leader = self.leader.clone();
        let mut last_round = Instant::now();
        let mut last_checkpoint = Instant::now();
        // The leader, applied index, task count and checkpoint of the last round in which all members agreed.
        let mut last_consistent = None;
        let mut outcome = Outcome::Incomplete;
        let mut leaderless_since = Instant::now();
        loop {
            let has_mismatch = self.gate.health().mismatch.is_some() || outcome == Outcome::Mismatch;
            let pause = if has_mismatch { config.audit_interval.min(MISMATCH_INTERVAL) } else { config.audit_interval };
            let round_requested = tokio::select! {
                () = tokio::time::sleep_until(last_round + pause) => false,
                () = self.round_requested.notified() => true,
                changed = health.changed() => match changed {
                    Ok(()) => true,
                    Err(_) => return,
                },
                changed = leader.changed() => match changed {
                    Ok(()) => false,
                    Err(_) => return,
                },
            };
            let current_leader = *leader.borrow_and_update();
            self.gate.follow(current_leader.map(|l| l.term));
            self.save_quarantine();
            self.update_metrics();
            if current_leader.is_some() {
                leaderless_since = Instant::now();
            }
            self.update_elections(current_leader, leaderless_since);
            match current_leader {
                Some(Leader { local: true, .. }) => {
                    let (tasks, checkpoint) = (self.gate.modules().recorded, self.gate.contents().last().copied());
                    let round_key = (current_leader, self.gate.applied(), tasks, checkpoint);
                    if round_requested || last_consistent != Some(round_key) {
                        outcome = self.round().await;
                        last_consistent = (outcome == Outcome::Consistent).then_some(round_key);
                    }
                    self.checkpoint(&proposals, &config, &mut last_checkpoint).await;
                }
                Some(Leader { node, .. }) => {
                    (outcome, last_consistent) = (Outcome::Incomplete, None);
                    if self.gate.health().mismatch.is_some() {
                        let _ = self.rpc.call(node, Call::RequestAudit).await;
                    }
                }
                None => (outcome, last_consistent) = (Outcome::Incomplete, None),
            }
            last_round = Instant::now();
        }
    }

    /// Enables or disables elections on a quarantined node. It stands for election only if nobody else is elected: its
    /// log is intact, and may be the only one with all committed entries. It transfers leadership as soon as another
    /// voter has them.
    fn update_elections(&self, leader: Option<Leader>, leaderless_since: Instant) {
        if self.gate.health().quarantine.is_some() {
            let is_leaderless = leader.is_none() && leaderless_since.elapsed() > LEADERLESS_TIMEOUT;
            let is_leading = leader.is_some_and(|l| l.local);
            self.raft.runtime_config().elect(is_leaderless || is_leading);
        }
    }

    fn update_metrics(&self) {
        let health = self.gate.health();
        self.metrics.quarantined.set(u64::from(health.quarantine.is_some()));
        self.metrics.held.set(u64::from(health.mismatch.is_some() || health.poison.is_some()));
    }

    /// Collects all members' reports, and waits briefly for lagging voters that could break a tie.
    async fn collect_reports(&self) -> (Round, Vec<u64>) {
        let first = self.request_reports(&[], None).await;
        let (indices, reached) = (first.indices(), first.reports.into_keys().collect());
        for _ in 1..LAGGING_VOTER_ATTEMPTS {
            let round = self.request_reports(&indices, Some(&reached)).await;
            if !round.should_wait_for_lagging_voter(&indices) {
                return (round, indices);
            }
            tokio::time::sleep(LAGGING_VOTER_DELAY).await;
        }
        (self.request_reports(&indices, Some(&reached)).await, indices)
    }

    /// Compares all members and sends them the verdicts.
    async fn round(&self) -> Outcome {
        let (round, indices) = self.collect_reports().await;
        self.metrics.audits.inc();
        *self.leadership.ineligible() = round.ineligible();
        let mut is_consistent = round.is_complete();
        let mut has_mismatch = round.reports.values().any(|r| r.mismatch.is_some());
        for Comparison { what, index, node_digests } in round.comparisons(&indices) {
            let of_voters: Vec<_> = node_digests.iter().filter(|(id, _)| round.voters.contains(id)).copied().collect();
            match decide(&of_voters, round.voters.len()) {
                Decision::Majority { expected, .. } => {
                    self.metrics.audited_index.set(index);
                    is_consistent &= node_digests.iter().all(|(_, digest)| *digest == expected);
                    self.send_majority_digest(&round, MajorityDigest { what, index, expected }, &node_digests).await;
                }
                Decision::Split(by_digest) => {
                    has_mismatch = true;
                    self.suspend_all(&node_digests, NoMajority::new(what, index, &by_digest)).await;
                }
                Decision::Unknown => is_consistent = false,
            }
        }
        if self.is_leader() && !self.gate.is_open() && round.reports.len() > 1 {
            // This leader doesn't apply entries, so prefer one that does.
            is_consistent = false;
            if round.healthy_voters().any(|id| id != self.me) && self.gate.health().mismatch.is_none() {
                self.transfer_leadership().await;
            }
        }
        let outcome = match (has_mismatch, is_consistent) {
            (true, _) => Outcome::Mismatch,
            (false, true) => Outcome::Consistent,
            (false, false) => Outcome::Incomplete,
        };
        outcome.max(self.compare_modules(&round).await)
    }

    /// Sends the verdict to the nodes that have diverged or are in doubt. This node comes last, because it may have to
    /// give up leadership.
    async fn send_majority_digest(
        &self,
        round: &Round,
        majority: MajorityDigest,
        node_digests: &[(NodeId, ShortDigest)],
    ) {
        let recipients = node_digests.iter().filter(|(id, digest)| {
            *digest != majority.expected || round.reports.get(id).is_some_and(|r| r.mismatch.is_some())
        });
        let recipients: BTreeSet<NodeId> = recipients.map(|(id, _)| *id).collect();
        raftlet_disk::failpoint!("audit.before-verdict", if !recipients.is_empty());
        if recipients.is_empty() {
            return;
        }
        let peers: Vec<NodeId> = recipients.iter().copied().filter(|id| *id != self.me).collect();
        let notified = join_all(peers.iter().map(|id| self.rpc.call(*id, Call::MajorityDigest(majority)))).await;
        let notified: BTreeSet<NodeId> =
            peers.into_iter().zip(notified).filter_map(|(id, r)| r.ok().map(|_| id)).collect();
        {
            let mut ineligible = self.leadership.ineligible();
            for (id, digest) in node_digests {
                if *digest != majority.expected {
                    ineligible.insert(*id);
                } else if notified.contains(id) && round.reports.get(id).is_some_and(|r| !r.held) {
                    // The verdict has cleared this node's doubt.
                    ineligible.remove(id);
                }
            }
        }
        if recipients.contains(&self.me) {
            self.verify_digest(majority).await;
        }
    }

    async fn suspend_all(&self, node_digests: &[(NodeId, ShortDigest)], split: NoMajority) {
        let peers = node_digests.iter().filter(|(id, _)| *id != self.me);
        join_all(peers.map(|(id, _)| self.rpc.call(*id, Call::SuspendApply(split.clone())))).await;
        self.suspend_apply(split);
    }

    /// Requests the members' reports for the indices `at`. If `reached` is given, skips the other members, which have
    /// just failed to respond.
    async fn request_reports(&self, indices: &[u64], reached: Option<&BTreeSet<NodeId>>) -> Round {
        use openraft::async_runtime::watch::WatchReceiver;
        let (voters, members): (BTreeSet<NodeId>, Vec<NodeId>) = {
            let metrics = self.raft.server_metrics();
            let m = metrics.borrow_watched();
            let membership = m.membership_config.membership();
            (membership.voter_ids().collect(), membership.nodes().map(|(id, _)| *id).collect())
        };
        let request_reports = async |id: NodeId| {
            if id == self.me {
                return Some((id, self.report(indices)));
            }
            match self.rpc.call(id, Call::Audit { indices: indices.to_vec() }).await {
                Ok(PeerResponse::Report(report)) => Some((id, report)),
                _ => None,
            }
        };
        let targets = members.iter().filter(|id| reached.is_none_or(|reached| reached.contains(id)));
        let reports = join_all(targets.map(|id| request_reports(*id))).await.into_iter().flatten().collect();
        Round { voters, reports, members: members.len() }
    }

    /// Logs a checkpoint if the interval has passed and entries were applied since the last one.
    async fn checkpoint(&self, proposals: &Proposals, config: &ChecksConfig, last: &mut Instant) {
        if config.checkpoint_interval.is_zero() || last.elapsed() < config.checkpoint_interval {
            return;
        }
        *last = Instant::now();
        if !self.gate.is_open() || proposals.is_bootstrapping() || self.gate.applied() == self.gate.last_checkpoint() {
            return;
        }
        raftlet_disk::failpoint!("checkpoint.before-propose");
        let propose = proposals.propose(proposals.new_id(), Kind::Checkpoint, Bytes::new());
        // On a timeout this checkpoint is skipped, and the next interval tries again.
        let _ = tokio::time::timeout(CHECKPOINT_TIMEOUT, propose).await;
    }
}
