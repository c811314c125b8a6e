//! Bootstraps a new cluster.
//!
//! One node starts alone, so that a node with an empty data directory never votes. It elects itself, logs the first
//! module, and then asks each node in `--peers` to join, or invites each of `--seeds`. `convergence.rs` promotes them to voters
//! like any other new member. Until all are, this node accepts no write (`entries/proposals.rs`).
//!
//! Only this node knows that. If another one becomes the leader, it serves clients, which is safe because no single disk is a
//! quorum any more. A cluster that has served clients must continue to, so the rest of the bootstrap then runs in the background.
//!
//! An unfinished bootstrap resumes after a restart. The file `bootstrap.wasm` marks one that holds back writes, and
//! `inviting-seeds` alone one in the background. Release 0.4.0 always invited the seeds in the background.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio::time::timeout;

use raftlet_disk::{create_durably, remove_durably, write_durably};

use crate::network::Peers;
use crate::network::message::{Call, PeerResponse};
use crate::network::rpc::send_request;
use crate::{Leader, MemberChange, Members, Proposals, Raft, secret, seed};
use raftlet_entry::{Kind, Member, NodeId, Upgrade};
use raftlet_platform::limit;
use raftlet_state::CHUNK_BYTES;

const FILE: &str = "bootstrap.wasm";
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// If another node has become the leader, the bootstrap node waits this long before it asks for leadership back.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a connection from an existing cluster that expects a member at this address.
const EXISTING_CLUSTER_TIMEOUT: Duration = Duration::from_secs(3);

type Encode = Box<dyn Fn(&[u8]) -> Bytes + Send + Sync>;

/// An unfinished cluster bootstrap.
pub struct Bootstrap {
    dir: PathBuf,
    /// The first module. None once the bootstrap runs in the background.
    module: Option<Bytes>,
    /// The peer addresses of the nodes to invite, including this one.
    seeds: Vec<String>,
    /// The entry that sets the cluster's feature level.
    level: Bytes,
    /// Encodes the entry that activates the given module.
    activation: Encode,
    /// Returns true once a module is active.
    active: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Bootstrap {
    /// Exists in the data directory of the first seed, or of a node that bootstraps in the background, until all nodes are voters.
    pub const INVITING: &str = "inviting-seeds";

    /// Durably records that the bootstrap includes the other seeds.
    pub fn plan_invitations(dir: &Path) -> std::io::Result<()> {
        create_durably(dir)?;
        write_durably(dir, Self::INVITING, b"")
    }

    /// Whether [`Bootstrap::plan_invitations`] was called, and the bootstrap hasn't finished.
    pub fn invites_seeds(dir: &Path) -> bool {
        dir.join(Self::INVITING).exists()
    }

    /// Durably records that this node is to bootstrap a cluster with this module.
    pub fn plan(dir: &Path, module: &[u8]) -> std::io::Result<()> {
        write_durably(dir, FILE, module)
    }

    /// Durably ends the bootstrap, if there is one.
    pub fn remove_plan(dir: &Path) -> std::io::Result<()> {
        [Self::INVITING, FILE].into_iter().try_for_each(|file| remove_durably(dir, file))
    }

    /// Returns the module of an unfinished bootstrap, if there is one.
    pub fn pending(dir: &Path) -> std::io::Result<Option<Bytes>> {
        match std::fs::read(dir.join(FILE)) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub fn new(
        dir: PathBuf,
        module: Option<Bytes>,
        seeds: &[String],
        level: &Upgrade,
        activation: impl Fn(&[u8]) -> Bytes + Send + Sync + 'static,
        active: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        let seeds = if Self::invites_seeds(&dir) { seeds.to_vec() } else { Vec::new() };
        Bootstrap {
            dir,
            module,
            seeds,
            level: level.to_bytes(),
            activation: Box::new(activation),
            active: Box::new(active),
        }
    }

    pub(crate) fn blocks_writes(&self) -> bool {
        self.module.is_some()
    }

    /// Durably stops holding back writes.
    fn move_to_background(&mut self, bootstrapping: &watch::Sender<bool>) {
        raftlet_platform::reached("bootstrap.background");
        tracing::info!("another node leads the cluster, so the bootstrap continues in the background");
        if let Err(e) = Self::plan_invitations(&self.dir).and_then(|()| remove_durably(&self.dir, FILE)) {
            tracing::warn!("can't remove {FILE}: {e}; the next start will hold back writes again");
        }
        self.module = None;
        bootstrapping.send_replace(false);
    }

    /// Completes the bootstrap, skipping the steps that are already done.
    pub(crate) async fn run(
        mut self,
        raft: Raft,
        peers: Arc<Peers>,
        proposals: Proposals,
        members: Arc<Members>,
        mut leader: watch::Receiver<Option<Leader>>,
        bootstrapping: watch::Sender<bool>,
    ) {
        // A machine that lost its disk restarts with its old command line, including `--bootstrap`. Give its cluster
        // time to connect, so that it doesn't start a second one.
        let address = peers.addresses.get(&peers.identity().node);
        if !address.is_some_and(|address| is_local(address)) && !matches!(raft.is_initialized().await, Ok(true)) {
            let _ =
                timeout(EXISTING_CLUSTER_TIMEOUT, peers.expected_member.subscribe().wait_for(Option::is_some)).await;
        }
        let mut last_logged = String::new();
        loop {
            if self.blocks_writes() && leader.borrow().is_some_and(|leader| !leader.local) {
                self.move_to_background(&bootstrapping);
            }
            match self.step(&raft, &peers, &proposals, &members, &mut leader).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(e) => {
                    // Log each reason once, because the attempts can continue for days.
                    let mut reason = format!("{e:#}");
                    let me = peers.identity();
                    let others = peers.addresses.keys().filter(|id| **id != me.node);
                    if others.clone().any(|id| peers.cluster_of(*id).is_some_and(|other| Some(other) != me.cluster)) {
                        reason += "; only one node bootstraps a cluster: start the others with empty data directories and \
                             without --bootstrap";
                    }
                    peers.join_status.send_replace(reason.clone());
                    if reason != last_logged {
                        tracing::info!("the cluster isn't complete yet: {reason}");
                        last_logged = reason;
                    }
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        if let Err(e) = Self::remove_plan(&self.dir) {
            tracing::warn!("can't remove {FILE}: {e}; the next start will check the bootstrap again");
        }
        bootstrapping.send_replace(false);
        tracing::info!("bootstrap finished: the cluster is complete");
    }

    /// Makes one attempt. Returns true when the bootstrap is complete.
    async fn step(
        &self,
        raft: &Raft,
        peers: &Peers,
        proposals: &Proposals,
        members: &Members,
        leader: &mut watch::Receiver<Option<Leader>>,
    ) -> anyhow::Result<bool> {
        let me = peers.identity();
        let address = |id: NodeId| peers.addresses.get(&id).cloned().context("a node has no address in --peers");
        if !raft.is_initialized().await? {
            if let Some((node, cluster)) = *peers.expected_member.borrow() {
                anyhow::bail!(
                    "the existing cluster {cluster:016x} expects its node {node} at this address. If that node's \
                     data directory was lost, run `raftlet node replace {node}` on another member, then run the \
                     command that it prints here, with an empty data directory. To bootstrap a new cluster here, \
                     first run `raftlet node remove {node}` in the existing one"
                );
            }
            let member = Member { address: address(me.node)?, identity: me.identity, ..Member::default() };
            raft.initialize(BTreeMap::from([(me.node, member)])).await?;
        }
        let (known, voters) = membership(raft);
        let is_voter = |seed: &String| known.iter().any(|(id, member)| member.address == *seed && voters.contains(id));
        let next_seed = self.seeds.iter().find(|seed| !is_voter(seed));
        let has_peers = || !self.seeds.is_empty() || peers.addresses.keys().all(|id| voters.contains(id));
        if (self.active)() && next_seed.is_none() && has_peers() {
            // A seed that has lost its data while it joined has left a member behind, at the address of a later one.
            let is_superseded =
                |id: &NodeId| known.range(id + 1..).any(|(_, later)| later.address == known[id].address);
            for id in known.keys().filter(|id| !self.seeds.is_empty() && !voters.contains(id) && is_superseded(id)) {
                members.change(MemberChange::Remove(*id)).await?;
            }
            return Ok(true);
        }
        let is_leader = leader.borrow().is_some_and(|leader| leader.local);
        if !(self.active)() {
            // After a restart, the log may already contain the module.
            if let Some(module) =
                self.module.as_ref().filter(|_| is_leader && has_applied_log(raft) && !(self.active)())
            {
                self.log_module(module, proposals).await?;
            }
            return Ok(false);
        }
        if let Some(seed) = next_seed {
            // One at a time, so that their IDs follow their order.
            let unreachable =
                || format!("the seed {seed} is unreachable (to do without it, restart this node with shorter --seeds)");
            let is_empty = seed::is_empty(seed).await.with_context(unreachable)?;
            anyhow::ensure!(is_empty, "the seed {seed} is not a voter yet");
            let invitation = members.invite(seed::JOIN_TIMEOUT, false, None).map_err(anyhow::Error::msg)?;
            return seed::send(seed, &invitation).await.map(|()| false);
        }
        if !is_leader {
            // Only this node can add the others, and it must be the leader to do so.
            let other = *leader.borrow();
            if let Some(Leader { node, .. }) = other.filter(|_| !self.blocks_writes()) {
                let address = peers.address_of(node, None).unwrap_or_default();
                if timeout(LEADERLESS_TIMEOUT, leader.wait_for(|l| l.is_some_and(|l| l.local))).await.is_err() {
                    call(peers, node, &address, Call::TransferLeadershipTo { node: me.node }).await?;
                }
            }
            return Ok(false);
        }
        for (&id, address) in &peers.addresses {
            if !membership(raft).0.contains_key(&id) {
                let cluster = me.cluster.context("a bootstrapping node has a cluster")?;
                let keys = secret::read(&self.dir)?.context("a bootstrapping node has its cluster's key")?;
                let identity = call(peers, id, address, Call::Join { cluster, keys: keys.clone() }).await?;
                raftlet_disk::failpoint!("founding.joined");
                anyhow::ensure!(secret::read(&self.dir)? == Some(keys), "the key was rotated while node {id} joined");
                let member = Member { address: address.clone(), identity, ..Member::default() };
                raft.add_learner(id, member, false).await.with_context(|| format!("adding node {id}"))?;
            }
        }
        Ok(false)
    }

    /// Logs the feature level, the module in chunks, and the entry that activates it. An interrupted attempt leaves
    /// chunks behind. The state machine discards them when it sees the next attempt's batch id.
    async fn log_module(&self, module: &Bytes, proposals: &Proposals) -> anyhow::Result<()> {
        let mut next = proposals.new_id();
        let mut propose = async |kind, bytes| {
            let id = next;
            next.sequence += 1;
            proposals.submit(id, kind, bytes, None).await
        };
        propose(Kind::Upgrade, self.level.clone()).await?;
        for start in (0..module.len()).step_by(limit!(CHUNK_BYTES, 64)) {
            let end = (start + limit!(CHUNK_BYTES, 64)).min(module.len());
            propose(Kind::ModuleChunk, module.slice(start..end)).await?;
        }
        propose(Kind::ActivateModule, (self.activation)(module)).await?;
        for _ in 0..100 {
            if (self.active)() {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    }
}

fn has_applied_log(raft: &Raft) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics
        .last_applied
        .is_some_and(|last| Some(last.index) == metrics.last_log_index && last.leader_id.term == metrics.current_term)
}

fn is_local(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns all members and the voters. The voters are empty while a membership change is in progress.
fn membership(raft: &Raft) -> (BTreeMap<NodeId, Member>, BTreeSet<NodeId>) {
    let metrics = raft.server_metrics();
    let m = metrics.borrow_watched();
    let membership = m.membership_config.membership();
    let settled = membership.get_joint_config().len() == 1 && m.committed_membership_config == m.membership_config;
    let voters = if settled { membership.voter_ids().collect() } else { BTreeSet::new() };
    (membership.nodes().map(|(id, m)| (*id, m.clone())).collect(), voters)
}

/// Sends one request on a new connection, and returns the identity of the other node's data directory.
async fn call(peers: &Peers, id: NodeId, address: &str, call: Call) -> anyhow::Result<u64> {
    let dialled = if let Call::Join { cluster, keys } = &call {
        // The node has no certificate yet, unless an interrupted attempt has given it a key. That key may be retired by now.
        let mut dialled = peers.dial_non_member(None, id, address).await;
        for key in keys.all().filter(|key| keys.valid.contains(key) || !peers.is_removed(id)) {
            if dialled.is_err() && peers.cluster_of(id) == Some(*cluster) {
                dialled = peers.dial_non_member(Some(*key), id, address).await;
            }
        }
        dialled
    } else {
        peers.dial_at(id, address, None).await
    };
    let (reader, writer, caller) = dialled?;
    match timeout(RESPONSE_TIMEOUT, send_request((reader, writer), call)).await.context("no response")??.0 {
        PeerResponse::Done => Ok(caller.identity),
        PeerResponse::Refused(reason) => anyhow::bail!("node {id} rejected the request: {reason}"),
        _ => anyhow::bail!("node {id} sent an unexpected response"),
    }
}
