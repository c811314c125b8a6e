//! Consensus, built on openraft (step 3 of 8 of the write path in ARCHITECTURE.md).
//!
//! [`Consensus::start`] starts openraft, which then drives the log (steps 4 and 5) and the state machine (steps 6 to 8)
//! through its traits. This crate never runs a batch or responds to a client.
//!
//! - `entries`: proposals, forwarding to the leader, and read indices
//! - `network`: the peer protocol
//! - `members`: bootstrap, joining, membership changes and the cluster key
//! - `snapshots`: snapshot policy, log compaction and snapshot transfer
//! - `audit`: divergence detection
//! - `contact` and `leadership`: check-quorum and leadership transfer

mod audit;
mod contact;
mod entries;
mod leadership;
mod members;
mod network;
mod snapshots;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::RaftLogStorage;
use openraft::{RaftLogReader, ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use audit::Audit;
use entries::clock::Clocks;
use entries::disk_space::Disks;
use leadership::Leadership;
use members::{convergence, probes};
use network::message::{Call, PeerResponse};
use network::rpc::RpcClient;
use network::{Links, Peers, ServerContext};
use raftlet_config::{ChecksConfig, RaftTiming};
use raftlet_disk::Space;
use raftlet_entry::{BatchId, Member, NodeId, TypeConfig};
use raftlet_metrics::Metrics;
use raftlet_platform::limit;
use raftlet_platform::net::Listener;
use raftlet_program::Rejection;
use raftlet_state::snapshot::Snapshots;
use raftlet_state::{Activation, Gate, Loader, StateMachine, Subscribers, View};
use snapshots::compaction::Compaction;
use snapshots::install::Installer;
use snapshots::policy::SnapshotHistory;
use snapshots::serving::SnapshotServer;
use snapshots::suspended::SuspendedApply;

pub use audit::progress::AppliedByQuorum;
pub use audit::quarantine;
pub use contact::Contact;
pub use entries::clock;
pub use entries::in_flight::{InFlightProposals, Proposed, Resolution};
pub use entries::proposals::{Proposals, StateSummary, Stopped};
pub use entries::rounds::was_never_logged;
pub use members::bootstrap::Bootstrap;
pub use members::change::{MemberChange, MemberChangeError, Members};
pub use members::identity::{self, Identity};
pub use members::invitation::Invitation;
pub use members::listing::Listed;
pub use members::{joining, secret, seed};
pub use network::{Build, REMOVED};
pub use snapshots::compaction::reconcile;
pub use snapshots::policy::SnapshotThreshold;
pub use snapshots::reload;

/// The openraft traits that a durable log must implement.
pub trait Log: RaftLogStorage<TypeConfig> + RaftLogReader<TypeConfig> + Clone {}

impl<L: RaftLogStorage<TypeConfig> + RaftLogReader<TypeConfig> + Clone> Log for L {}

pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Maximum number of entries in one append message. The log limits their total size.
const APPEND_ENTRIES_MAX: u64 = 512;
/// How many commit-index updates may wait for the state machine. At the limit, openraft's core blocks and neither logs
/// nor votes. The limit is high because one batch can take seconds to apply while thousands more are committed. Each
/// update takes a few bytes; the nodes' request queues bound the memory of the entries themselves.
const APPLIES_WAITING_MAX: u64 = 65_536;

/// The current leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    pub node: NodeId,
    pub term: u64,
    /// Whether this node is the leader.
    pub local: bool,
}

/// A running Raft node.
pub struct Consensus {
    pub proposals: Proposals,
    pub leader: watch::Receiver<Option<Leader>>,
    audit: Arc<Audit>,
    leadership: Leadership,
    disks: Arc<Disks>,
    pub contact: Arc<Contact>,
    rpc: RpcClient,
    pub members: Arc<Members>,
    /// This node's snapshots and their bandwidth limit, which backups use too.
    pub serving: Arc<SnapshotServer>,
    installer: Arc<Installer>,
    raft: Raft,
    /// See [`watch_raft`].
    raft_changes: watch::Receiver<()>,
    peers: Arc<Peers>,
    tasks: Mutex<JoinSet<()>>,
}

/// See [`Parts::prepare`].
pub type Prepare = Box<dyn Fn(BatchId, &Activation) -> bool + Send + Sync>;

/// The dependencies and configuration of [`Consensus::start`].
pub struct Parts<L> {
    pub dir: PathBuf,
    pub identity: Identity,
    pub addresses: BTreeMap<NodeId, String>,
    /// The peer address to announce to the other members, if one is configured.
    pub advertised: Option<String>,
    /// The URL at which clients reach this node.
    pub client_url: Option<String>,
    pub timing: RaftTiming,
    pub log: L,
    /// Counts the bytes appended to `log`.
    pub log_growth: Arc<raftlet_disk::Growth>,
    pub space: Space,
    pub state_machine: StateMachine,
    /// The loader of `state_machine`.
    pub loader: Loader,
    pub view: View,
    pub subscribers: Arc<Subscribers>,
    pub snapshots: Arc<Snapshots>,
    /// The log growth at which a snapshot is due.
    pub due: SnapshotThreshold,
    pub metrics: Arc<Metrics>,
    pub listener: Listener,
    pub in_flight: Arc<InFlightProposals>,
    pub state_summary: Box<dyn Fn() -> StateSummary + Send + Sync>,
    /// Set if this node has an unfinished cluster bootstrap.
    pub bootstrap: Option<Bootstrap>,
    pub gate: Arc<Gate>,
    pub checks: ChecksConfig,
    /// Limit on all outgoing snapshot transfers together, in bytes per second. 0 means unlimited.
    pub snapshot_bandwidth: u64,
    /// Returns whether this node has compiled the module that an entry will activate, and starts compiling if not.
    pub prepare: Prepare,
    /// Returns an error with the reason if this node's state must not be sent to peers or backups.
    pub may_serve: Box<dyn Fn() -> Result<(), Rejection> + Send + Sync>,
}

/// The Raft part of `/_/status`.
#[derive(Debug, Clone)]
pub struct RaftStatus {
    pub role: &'static str,
    pub leader: Option<NodeId>,
    pub term: u64,
    pub last_log_index: Option<u64>,
    pub committed_index: u64,
    pub snapshot_index: Option<u64>,
    /// The log has been purged up to and including this index.
    pub purged_index: Option<u64>,
    pub cluster: Option<u64>,
    /// Each member's id, its details, and whether it is a voter.
    pub members: Vec<(NodeId, Member, bool)>,
    /// Why openraft stopped, if it did.
    pub failed: Option<String>,
}

impl Consensus {
    pub async fn start<L: Log>(parts: Parts<L>) -> anyhow::Result<Consensus> {
        let (gate, checks, metrics) = (parts.gate, parts.checks, parts.metrics);
        let Parts {
            dir,
            identity,
            addresses,
            timing,
            log,
            state_machine,
            listener,
            in_flight,
            state_summary,
            bootstrap,
            ..
        } = parts;
        let view = parts.view.clone();
        let serving = SnapshotServer::new(
            parts.snapshots.clone(),
            view,
            parts.loader.clone(),
            parts.snapshot_bandwidth,
            parts.may_serve,
        );
        let config = openraft::Config {
            cluster_name: "raftlet".into(),
            heartbeat_interval: timing.heartbeat.as_millis() as u64,
            election_timeout_min: timing.election_min.as_millis() as u64,
            election_timeout_max: timing.election_max.as_millis() as u64,
            max_payload_entries: limit!(APPEND_ENTRIES_MAX),
            // `snapshots/compaction.rs` triggers snapshots and purges. openraft would purge up to the newest snapshot.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            // A former leader that campaigns at once after a restart, without a pre-vote, could depose its successor.
            enable_leader_restore: Some(false),
            // A node that returns from a partition must not force an election.
            enable_pre_vote: Some(true),
            state_machine_channel_size: Some(limit!(APPLIES_WAITING_MAX)),
            ..openraft::Config::default()
        };
        let mut peers = Peers::new(dir.clone(), identity, addresses)?;
        peers.metrics = metrics.peers.clone();
        peers.advertised.clone_from(&parts.advertised);
        parts.client_url.into_iter().for_each(|url| peers.builds.client_url.set(url).expect("set once, here"));
        let peers = Arc::new(peers);
        let clocks = Arc::new(Clocks::default());
        let disks = Arc::new(Disks::new(parts.space));
        let contact = Contact::new(timing);
        let followers = Arc::<network::Followers>::default();
        let links = Links {
            followers: followers.clone(),
            peers: peers.clone(),
            clocks: clocks.clone(),
            disks: disks.clone(),
            contact: contact.clone(),
            serving: serving.clone(),
        };
        let raft = Raft::new(identity.node, Arc::new(config.validate()?), links, log.clone(), state_machine).await?;
        let known = raft.server_metrics();
        let lookup = move |id| {
            use openraft::async_runtime::watch::WatchReceiver;
            known.borrow_watched().membership_config.membership().get_node(&id).cloned()
        };
        peers.member.set(Box::new(lookup)).ok().expect("set once, here");
        // Read both values from the same applied state: a node that is told it was removed stops permanently.
        let applied = parts.view.clone();
        let removed = move |id| {
            let state = applied.borrow();
            id <= state.highest_node && state.membership.membership().get_node(&id).is_none()
        };
        peers.removed.set(Box::new(removed)).ok().expect("set once, here");
        let applied = parts.view.clone();
        peers.builds.level.set(Box::new(move || applied.borrow().level)).ok().expect("set once, here");
        serving.set_raft(raft.clone());
        let installer = Arc::new(Installer::new(peers.clone(), raft.clone(), parts.snapshots.clone()));

        let mut tasks = JoinSet::new();
        let (leader_changed, leader) = watch::channel(None);
        let (raft_changed, raft_changes) = watch::channel(());
        tasks.spawn(watch_raft(raft.clone(), leader_changed, raft_changed));
        tasks.spawn(contact.clone().watch(raft.clone(), peers.clone(), leader.clone()));
        let (set_bootstrapping, bootstrapping) =
            watch::channel(bootstrap.as_ref().is_some_and(Bootstrap::blocks_writes));
        let members_dir = dir.clone();
        let proposals = Proposals::new(
            raft.clone(),
            leader.clone(),
            peers.clone(),
            clocks,
            state_summary,
            in_flight,
            bootstrapping,
            disks.clone(),
        );
        let (sending, leaders) = (proposals.clone(), leader.clone());
        tasks.spawn(async move { sending.reconnect(leaders).await });
        let leadership = Leadership::new(raft.clone(), leader.clone(), disks.clone());
        let audit = Audit::new(
            identity.node,
            dir,
            gate.clone(),
            RpcClient::new(peers.clone()),
            leadership.clone(),
            metrics.clone(),
        );
        let audit = Arc::new(audit);
        tasks.spawn(audit.clone().run(proposals.clone(), checks));
        let members = Members::new(
            raft.clone(),
            peers.clone(),
            proposals.clone(),
            leadership.clone(),
            leader.clone(),
            parts.view.clone(),
            members_dir.clone(),
        );
        tasks.spawn(members.clone().converge());
        tasks.spawn(convergence::save_members(raft.clone(), raft_changes.clone(), members_dir));
        if let Some(address) = parts.advertised {
            tasks.spawn(members.clone().announce(address));
        }
        let context = ServerContext {
            peers: peers.clone(),
            raft: raft.clone(),
            proposals: proposals.clone(),
            audit: audit.clone(),
            space: disks.space.clone(),
            contact: contact.clone(),
            serving: serving.clone(),
            installer: installer.clone(),
            prepare: parts.prepare,
            followers,
            subscribers: parts.subscribers,
            members: members.clone(),
        };
        tasks.spawn(probes::report_why_not_joined(peers.clone()));
        tasks.spawn(probes::probe_members(peers.clone(), contact.clone(), raft.clone()));
        tasks.spawn(network::serve(listener, Arc::new(context)));
        let compaction = Compaction {
            raft: raft.clone(),
            snapshots: parts.snapshots,
            view: parts.view,
            loader: parts.loader.clone(),
            gate: gate.clone(),
            log: parts.log_growth,
            metrics: metrics.clone(),
            due: parts.due,
            newest: None,
            history: SnapshotHistory::default(),
            suspended: SuspendedApply::new(raft.clone(), peers.clone(), parts.loader),
        };
        tasks.spawn(compaction.begin(log).await?.run());
        if let Some(bootstrap) = bootstrap {
            tasks.spawn(bootstrap.run(
                raft.clone(),
                peers.clone(),
                proposals.clone(),
                members.clone(),
                leader.clone(),
                set_bootstrapping,
            ));
        }
        tasks.spawn(leadership.clone().transfer_when_disk_is_low());
        Ok(Consensus {
            audit,
            proposals,
            leader,
            leadership,
            disks,
            contact,
            rpc: RpcClient::new(peers.clone()),
            members,
            serving,
            installer,
            raft,
            raft_changes,
            peers,
            tasks: Mutex::new(tasks),
        })
    }

    pub fn status(&self) -> RaftStatus {
        use openraft::async_runtime::watch::WatchReceiver;
        let metrics = self.raft.metrics();
        let m = metrics.borrow_watched();
        let membership = m.membership_config.membership();
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        RaftStatus {
            role: match m.state {
                ServerState::Leader => "leader",
                ServerState::Follower => "follower",
                ServerState::Candidate => "candidate",
                ServerState::Learner => "learner",
                ServerState::Shutdown => "stopped",
            },
            leader: m.current_leader,
            term: m.current_term,
            last_log_index: m.last_log_index,
            committed_index: m.local_committed.map_or(0, |c| c.index),
            snapshot_index: m.snapshot.map(|s| s.index),
            purged_index: m.purged.map(|p| p.index),
            cluster: self.peers.identity().cluster,
            members: membership.nodes().map(|(id, member)| (*id, member.clone(), voters.contains(id))).collect(),
            failed: m.running_state.as_ref().err().map(|e| e.to_string()),
        }
    }

    /// The current leader, if known, and the current term.
    pub fn leader(&self) -> (Option<NodeId>, u64) {
        use openraft::async_runtime::watch::WatchReceiver;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_leader, metrics.current_term)
    }

    /// Describes the progress of the snapshot that this node is fetching from the leader, if any.
    pub fn snapshot_progress(&self) -> Option<String> {
        self.installer.progress()
    }

    /// The version that a node reported in its last handshake.
    pub fn build_of(&self, node: NodeId) -> Option<Build> {
        if node == *self.raft.node_id() { Some(Build::local()) } else { self.peers.builds.of(node) }
    }

    /// The client URL that a node reported in its last handshake, if any.
    pub fn client_url_of(&self, node: NodeId) -> Option<String> {
        let builds = &self.peers.builds;
        if node == *self.raft.node_id() { builds.client_url.get().cloned() } else { builds.client_url_of(node) }
    }

    /// How far a quorum had applied the log at least `ago` before now.
    pub fn applied_by_quorum(&self, ago: Duration) -> AppliedByQuorum {
        self.audit.applied_by_quorum(ago)
    }

    /// The other members that are low on disk space. Only the leader knows; other nodes return `None`.
    pub fn low_on_disk(&self) -> Option<Vec<NodeId>> {
        let is_leader = self.leader.borrow().is_some_and(|leader| leader.local);
        let members = self.members.list().into_iter().map(|member| member.id);
        is_leader.then(|| members.filter(|id| !self.disks.has_space(*id)).collect())
    }

    /// Connects to all other members and returns their current versions, or why a member is unreachable.
    pub async fn builds(&self) -> Vec<(NodeId, Result<Build, Rejection>)> {
        let members = self.status().members.into_iter().filter(|(id, ..)| id != self.raft.node_id());
        let members: Vec<_> = members.map(|(id, member, _)| (id, member)).collect();
        self.peers.builds_now(&members).await
    }

    /// Asks the other voters to compile the module that the entry `id` will activate. Returns those that have compiled
    /// it, those that are still compiling, and those that are unreachable.
    pub async fn prepare(&self, id: BatchId, activation: &Activation) -> (Vec<NodeId>, Vec<NodeId>, Vec<NodeId>) {
        let (mut ready, mut busy, mut unreachable) = (Vec::new(), Vec::new(), Vec::new());
        for node in self.other_voters() {
            match self.rpc.call(node, Call::Prepare { id, activation: activation.clone() }).await {
                Ok(PeerResponse::Done) => ready.push(node),
                Ok(_) => busy.push(node),
                Err(_) => unreachable.push(node),
            }
        }
        (ready, busy, unreachable)
    }

    /// The other voters.
    pub fn other_voters(&self) -> Vec<NodeId> {
        self.status()
            .members
            .into_iter()
            .filter(|(id, _, votes)| *votes && id != self.raft.node_id())
            .map(|(id, ..)| id)
            .collect()
    }

    /// The last entry that all modules on this node have applied.
    pub fn settled(&self) -> u64 {
        self.audit.report(&[]).applied.unwrap_or(0)
    }

    /// Asks another node for its [`Consensus::settled`]. Returns 0 if it is slow to respond, and None if it is down or has
    /// suspended apply.
    pub async fn settled_on(&self, node: NodeId) -> Option<u64> {
        match self.rpc.call(node, Call::Audit { indices: Vec::new() }).await {
            Ok(PeerResponse::Report(report)) if !report.quarantined && !report.held && report.mismatch.is_none() => {
                report.applied
            }
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => Some(0),
            _ => None,
        }
    }

    /// A human-readable reason why this node hasn't joined a cluster, or hasn't finished bootstrapping one.
    pub fn join_status(&self) -> String {
        self.peers.join_status.borrow().clone()
    }

    /// Resolves with a reason when the node must exit: openraft has stopped, the node was removed, or its data
    /// directory belongs to another cluster.
    pub fn failed(&self) -> impl Future<Output = String> + Send + 'static {
        use openraft::async_runtime::watch::WatchReceiver;
        let metrics = self.raft.metrics();
        let mut changes = self.raft_changes.clone();
        let mut exit_reason = self.peers.exit_reason.subscribe();
        async move {
            let stopped = async {
                loop {
                    let failure = metrics.borrow_watched().running_state.as_ref().err().map(|e| e.to_string());
                    if let Some(failure) = failure {
                        return failure;
                    }
                    if changes.changed().await.is_err() {
                        // openraft's core is gone. Its last full metrics contain the reason.
                        let last = metrics.borrow_watched().running_state.as_ref().err().map(|e| e.to_string());
                        return last.unwrap_or_else(|| "Raft has stopped".to_string());
                    }
                }
            };
            let exit_reason = async {
                let text = exit_reason.wait_for(Option::is_some).await.ok().and_then(|text| text.clone());
                match text {
                    Some(text) => text,
                    None => std::future::pending().await,
                }
            };
            tokio::select! { reason = stopped => reason, reason = exit_reason => reason }
        }
    }

    /// If this node is the leader, transfers leadership so that a planned shutdown costs no election timeout. Best
    /// effort: if the transfer fails, an election follows.
    pub async fn transfer_leadership(&self) {
        self.leadership.transfer_leadership().await;
    }

    /// Stops openraft and closes the peer connections.
    pub async fn shutdown(&self) {
        if let Err(e) = self.raft.try_shutdown().await {
            tracing::warn!("Raft did not shut down cleanly: {e}");
        }
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        self.installer.stop();
    }
}

/// Publishes the leader, and signals when this node's state or the membership changes. Only this task waits for openraft's metrics,
/// which change with every append.
async fn watch_raft(raft: Raft, changed: watch::Sender<Option<Leader>>, raft_changed: watch::Sender<()>) {
    use openraft::async_runtime::watch::WatchReceiver;
    let (mut metrics, mut last) = (raft.server_metrics(), None);
    loop {
        let leader = {
            let m = metrics.borrow_watched();
            let now = (m.state, *m.membership_config.log_id());
            raft_changed.send_if_modified(|()| last.replace(now) != Some(now));
            let local = m.state.is_leader();
            // A committed vote means that a quorum elected that node in that term.
            let elected = m.vote.is_committed().then_some((m.vote.leader_id.voted_for, m.vote.leader_id.term));
            elected
                .filter(|(node, _)| (*node == m.id) == local && m.current_leader == Some(*node))
                .map(|(node, term)| Leader { node, term, local })
        };
        changed.send_if_modified(|known| {
            let modified = *known != leader;
            *known = leader;
            modified
        });
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
