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
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::audit::majority::{Decision, decide};
use crate::audit::progress::{AppliedByQuorum, QuorumProgress};
use crate::audit::round::{Comparison, Report, Round};
use crate::entries::clock::now_ms;
use crate::leadership::Leadership;
use crate::network::ask::Calls;
use crate::network::message::{Call, PeerReply};
use crate::{Leader, Proposals, Raft};
use raftlet_config::ChecksConfig;
use raftlet_entry::{Kind, NodeId};
use raftlet_metrics::Metrics;
use raftlet_state::health::{Doubt, Quarantine, What, Why, hex};
use raftlet_state::{Gate, Short};

/// The audit interval while a node is in doubt. It is short because that node serves no requests meanwhile.
const DOUBT_INTERVAL: Duration = Duration::from_millis(100);
/// How often a lagging voter is polled before the round is decided without it.
const LAGGARD_TRIES: usize = 5;
const LAGGARD_PAUSE: Duration = Duration::from_millis(40);
/// A quarantined node stands for election after this long without a leader, which is enough for several elections.
const LEADERLESS: Duration = Duration::from_secs(5);
/// Timeout for proposing a checkpoint.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);

/// The digest that a majority of the voters has at an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    pub what: What,
    pub index: u64,
    pub right: Short,
}

/// Voters disagree at this index, and no digest has a majority.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NoMajority {
    pub what: What,
    pub index: u64,
    /// A human-readable list of the digests and their nodes.
    pub digests: String,
}

impl NoMajority {
    fn new(what: What, index: u64, held: &BTreeMap<Short, Vec<NodeId>>) -> NoMajority {
        let digests: Vec<String> =
            held.iter().map(|(digest, nodes)| format!("{} on nodes {nodes:?}", hex(digest))).collect();
        NoMajority { what, index, digests: digests.join(", ") }
    }
}

pub struct Audit {
    me: NodeId,
    dir: PathBuf,
    gate: Arc<Gate>,
    calls: Calls,
    raft: Raft,
    leader: watch::Receiver<Option<Leader>>,
    nudged: Notify,
    leadership: Leadership,
    metrics: Arc<Metrics>,
    /// Whether this node's quarantine has been written to disk.
    marked: Mutex<bool>,
    progress: Mutex<QuorumProgress>,
}

/// The result of one audit round, in order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// All members agree. No further round is needed until more entries are applied.
    Settled,
    /// Some member didn't respond or is lagging.
    Open,
    /// Some member is in doubt and waits for a verdict.
    Doubtful,
}

impl Audit {
    pub fn new(
        me: NodeId,
        dir: PathBuf,
        gate: Arc<Gate>,
        calls: Calls,
        leadership: Leadership,
        metrics: Arc<Metrics>,
    ) -> Audit {
        let (raft, leader) = (leadership.raft.clone(), leadership.leader.clone());
        let quarantined = gate.health().quarantine.is_some();
        raft.runtime_config().elect(!quarantined);
        let nudged = Notify::new();
        let (marked, progress) = (Mutex::new(quarantined), Mutex::default());
        Audit { me, dir, gate, calls, raft, leader, nudged, leadership, metrics, marked, progress }
    }

    /// Returns false if this node is in quarantine or in doubt, and so must not become the leader.
    pub fn may_lead(&self) -> bool {
        self.gate.may_serve().is_ok()
    }

    /// Requests an immediate audit round.
    pub fn nudge(&self) {
        self.nudged.notify_one();
    }

    /// See [`QuorumProgress::applied`].
    pub fn applied_by_quorum(&self, ago: Duration) -> AppliedByQuorum {
        self.progress().applied(ago)
    }

    fn progress(&self) -> MutexGuard<'_, QuorumProgress> {
        self.progress.lock().expect("no code panics under this lock")
    }

    pub fn report(&self, at: &[u64]) -> Report {
        if let Some(index) = at.iter().max() {
            self.progress().record(*index);
        }
        let health = self.gate.health();
        Report {
            applied: self.gate.applied(),
            chain: at.iter().map(|index| self.gate.chain(*index)).collect(),
            contents: self.gate.contents(),
            quarantined: health.quarantine.is_some(),
            held: health.poison.is_some(),
            doubt: health.doubt.map(|d| (d.what, d.index)),
        }
    }

    /// Compares this node's digest with the verdict, and either resumes apply or enters quarantine.
    pub async fn judge(&self, verdict: Verdict) {
        let Verdict { what, index, right } = verdict;
        let ours = match what {
            What::Chain => self.gate.chain(index),
            What::Content => self.gate.contents().iter().find(|(i, _)| *i == index).map(|(_, digest)| *digest),
        };
        let Some(ours) = ours else { return };
        if ours == right {
            return self.gate.cleared(what, index);
        }
        self.enter_quarantine(what, index, ours, right).await;
    }

    async fn enter_quarantine(&self, what: What, index: u64, ours: Short, right: Short) {
        if self.gate.health().quarantine.is_none() {
            if self.leads() {
                self.gate.doubt(Doubt { what, index, why: Why::Outvoted });
                self.transfer_leadership().await;
            }
            let (ours, theirs) = (hex(&ours), hex(&right));
            self.gate.quarantine(Quarantine { what, index, ours, theirs, time_ms: now_ms() });
            self.raft.runtime_config().elect(false);
        }
        self.mark();
    }

    /// Suspends apply until some digest has a majority.
    pub fn stop(&self, split: NoMajority) {
        let NoMajority { what, index, digests } = split;
        self.gate.doubt(Doubt { what, index, why: Why::NoMajority { digests } });
    }

    /// Writes the quarantine file if this node is in quarantine and hasn't written it yet.
    fn mark(&self) {
        let Some(quarantine) = self.gate.health().quarantine else { return };
        let mut marked = self.marked.lock().expect("no code panics under this lock");
        if !*marked {
            // This blocks the runtime briefly, which is acceptable for something so rare.
            match quarantine::write(&self.dir, &quarantine) {
                Ok(()) => *marked = true,
                Err(e) => tracing::error!("can't write quarantine.json: {e}; retrying"),
            }
        }
    }

    fn leads(&self) -> bool {
        self.leader.borrow().is_some_and(|l| l.here)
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
        let mut settled = None;
        let mut outcome = Outcome::Open;
        let mut leaderless = Instant::now();
        loop {
            let in_doubt = self.gate.health().doubt.is_some() || outcome == Outcome::Doubtful;
            let pause = if in_doubt { config.audit_interval.min(DOUBT_INTERVAL) } else { config.audit_interval };
            let nudged = tokio::select! {
                () = tokio::time::sleep_until(last_round + pause) => false,
                () = self.nudged.notified() => true,
                changed = health.changed() => match changed {
                    Ok(()) => true,
                    Err(_) => return,
                },
                changed = leader.changed() => match changed {
                    Ok(()) => false,
                    Err(_) => return,
                },
            };
            let now_leads = *leader.borrow_and_update();
            self.gate.follow(now_leads.map(|l| l.term));
            self.mark();
            self.show();
            if now_leads.is_some() {
                leaderless = Instant::now();
            }
            self.stand(now_leads, leaderless);
            match now_leads {
                Some(Leader { here: true, .. }) => {
                    let (tasks, checkpoint) = (self.gate.modules().recorded, self.gate.contents().last().copied());
                    let question = (now_leads, self.gate.applied(), tasks, checkpoint);
                    if nudged || settled != Some(question) {
                        outcome = self.round().await;
                        settled = (outcome == Outcome::Settled).then_some(question);
                    }
                    self.checkpoint(&proposals, &config, &mut last_checkpoint).await;
                }
                Some(Leader { node, .. }) => {
                    (outcome, settled) = (Outcome::Open, None);
                    if self.gate.health().doubt.is_some() {
                        let _ = self.calls.call(node, Call::RequestAudit).await;
                    }
                }
                None => (outcome, settled) = (Outcome::Open, None),
            }
            last_round = Instant::now();
        }
    }

    /// Enables or disables elections on a quarantined node. It stands for election only if nobody else is elected: its
    /// log is intact, and may be the only one with all committed entries. It transfers leadership as soon as another
    /// voter has them.
    fn stand(&self, leads: Option<Leader>, leaderless: Instant) {
        if self.gate.health().quarantine.is_some() {
            let is_alone = leads.is_none() && leaderless.elapsed() > LEADERLESS;
            let is_leading = leads.is_some_and(|l| l.here);
            self.raft.runtime_config().elect(is_alone || is_leading);
        }
    }

    fn show(&self) {
        let health = self.gate.health();
        self.metrics.quarantined.set(u64::from(health.quarantine.is_some()));
        self.metrics.held.set(u64::from(health.doubt.is_some() || health.poison.is_some()));
    }

    /// Collects all members' reports, and waits briefly for lagging voters that could break a tie.
    async fn gather(&self) -> (Round, Vec<u64>) {
        let first = self.ask(&[], None).await;
        let (indices, reached) = (first.indices(), first.reports.into_keys().collect());
        for _ in 1..LAGGARD_TRIES {
            let round = self.ask(&indices, Some(&reached)).await;
            if !round.is_worth_a_wait(&indices) {
                return (round, indices);
            }
            tokio::time::sleep(LAGGARD_PAUSE).await;
        }
        (self.ask(&indices, Some(&reached)).await, indices)
    }

    /// Compares all members and sends them the verdicts.
    async fn round(&self) -> Outcome {
        let (round, indices) = self.gather().await;
        self.metrics.audits.inc();
        *self.leadership.unfit() = round.unfit();
        let mut is_settled = round.is_complete();
        let mut is_doubtful = round.reports.values().any(|r| r.doubt.is_some());
        for Comparison { what, index, heard } in round.compared(&indices) {
            let of_voters: Vec<_> = heard.iter().filter(|(id, _)| round.voters.contains(id)).copied().collect();
            match decide(&of_voters, round.voters.len()) {
                Decision::Right { right, .. } => {
                    self.metrics.audited_index.set(index);
                    is_settled &= heard.iter().all(|(_, digest)| *digest == right);
                    self.tell(&round, Verdict { what, index, right }, &heard).await;
                }
                Decision::Split(held) => {
                    is_doubtful = true;
                    self.stop_all(&heard, NoMajority::new(what, index, &held)).await;
                }
                Decision::Unknown => is_settled = false,
            }
        }
        if self.leads() && !self.gate.is_open() && round.reports.len() > 1 {
            // This leader doesn't apply entries, so prefer one that does.
            is_settled = false;
            if round.sound_voters().any(|id| id != self.me) && self.gate.health().doubt.is_none() {
                self.transfer_leadership().await;
            }
        }
        let outcome = match (is_doubtful, is_settled) {
            (true, _) => Outcome::Doubtful,
            (false, true) => Outcome::Settled,
            (false, false) => Outcome::Open,
        };
        outcome.max(self.compare_modules(&round).await)
    }

    /// Sends the verdict to the nodes that have diverged or are in doubt. This node comes last, because it may have to
    /// give up leadership.
    async fn tell(&self, round: &Round, verdict: Verdict, heard: &[(NodeId, Short)]) {
        let concerned = heard.iter().filter(|(id, digest)| {
            *digest != verdict.right || round.reports.get(id).is_some_and(|r| r.doubt.is_some())
        });
        let concerned: BTreeSet<NodeId> = concerned.map(|(id, _)| *id).collect();
        raftlet_disk::failpoint!("audit.before-verdict", if !concerned.is_empty());
        if concerned.is_empty() {
            return;
        }
        let peers: Vec<NodeId> = concerned.iter().copied().filter(|id| *id != self.me).collect();
        let told = join_all(peers.iter().map(|id| self.calls.call(*id, Call::Verdict(verdict)))).await;
        let told: BTreeSet<NodeId> = peers.into_iter().zip(told).filter_map(|(id, r)| r.ok().map(|_| id)).collect();
        {
            let mut unfit = self.leadership.unfit();
            for (id, digest) in heard {
                if *digest != verdict.right {
                    unfit.insert(*id);
                } else if told.contains(id) && round.reports.get(id).is_some_and(|r| !r.held) {
                    // The verdict has cleared this node's doubt.
                    unfit.remove(id);
                }
            }
        }
        if concerned.contains(&self.me) {
            self.judge(verdict).await;
        }
    }

    async fn stop_all(&self, heard: &[(NodeId, Short)], split: NoMajority) {
        let peers = heard.iter().filter(|(id, _)| *id != self.me);
        join_all(peers.map(|(id, _)| self.calls.call(*id, Call::Stop(split.clone())))).await;
        self.stop(split);
    }

    /// Requests the members' reports for the indices `at`. If `reached` is given, skips the other members, which have
    /// just failed to respond.
    async fn ask(&self, at: &[u64], reached: Option<&BTreeSet<NodeId>>) -> Round {
        use openraft::async_runtime::watch::WatchReceiver;
        let (voters, members): (BTreeSet<NodeId>, Vec<NodeId>) = {
            let metrics = self.raft.server_metrics();
            let m = metrics.borrow_watched();
            let membership = m.membership_config.membership();
            (membership.voter_ids().collect(), membership.nodes().map(|(id, _)| *id).collect())
        };
        let ask = async |id: NodeId| {
            if id == self.me {
                return Some((id, self.report(at)));
            }
            match self.calls.call(id, Call::Audit { at: at.to_vec() }).await {
                Ok(PeerReply::Report(report)) => Some((id, report)),
                _ => None,
            }
        };
        let asked = members.iter().filter(|id| reached.is_none_or(|reached| reached.contains(id)));
        let reports = join_all(asked.map(|id| ask(*id))).await.into_iter().flatten().collect();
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
