//! Disaster recovery after a permanent loss of quorum: one surviving node becomes the only member, with everything in
//! its log. This is outside Raft's guarantees. Writes that only the lost nodes had are gone, and the survivor rejects
//! those nodes if they return.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::type_config::TypeConfigExt as _;
use openraft::{EntryPayload, Membership};
use raftlet_contract::Batch;
use raftlet_entry::codec::log_id;
use raftlet_entry::{
    BatchId, Entry, EntryHeader, Kind, LogId, Member, NodeId, Proposal, Role, TypeConfig, Upgrade, Vote,
};
use raftlet_group::LOG_DIR;
use raftlet_log::{LogItem, LogOptions, SledLog, inspect};
use raftlet_program::Feature;
use raftlet_raft::clock::now_ms;
use raftlet_raft::identity::{Identity, random};
use raftlet_raft::{Bootstrap, seed};
use raftlet_state::snapshot::{self, Snapshots};
use tokio::net::TcpStream;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The log position and membership of a stopped node.
#[derive(Debug)]
pub struct Survivor {
    dir: PathBuf,
    pub node: NodeId,
    /// The id of the newest entry.
    pub last: LogId,
    /// When the newest batch was sealed, milliseconds since the Unix epoch. 0: the log has none.
    pub time_ms: u64,
    /// The number of commands that this node doesn't know to be committed. They may or may not have been acknowledged.
    pub in_doubt: u64,
    /// Whether the feature level lets modules be told about the recovery.
    pub notifies_modules: bool,
    members: BTreeMap<NodeId, Member>,
    voters: BTreeSet<NodeId>,
    vote: Option<Vote>,
}

impl Survivor {
    /// # Errors
    /// The node is running, or its data directory is damaged.
    pub fn read(dir: &Path) -> anyhow::Result<Survivor> {
        let identity = Identity::read(dir)?;
        ensure!(
            identity.cluster.is_some(),
            "{} has not joined a cluster, so there is nothing to recover",
            dir.display()
        );
        let mut logged = None;
        let (mut time_ms, mut level) = (0, 0);
        let mut commands = Vec::new();
        let report = inspect(&dir.join(LOG_DIR), 0..u64::MAX, |found| {
            let LogItem::Entry { entry, .. } = found else { return };
            match entry.payload {
                EntryPayload::Membership(membership) => logged = Some((entry.log_id, membership)),
                EntryPayload::Normal(proposal) if proposal.header.kind == Kind::Batch => {
                    time_ms = time_ms.max(proposal.header.time_ms);
                    let count = Batch::access(&proposal.bytes).map_or(0, |batch| batch.commands.len() as u64);
                    commands.push((entry.log_id.index, count));
                }
                EntryPayload::Normal(proposal) if proposal.header.kind == Kind::Upgrade => {
                    level = Upgrade::read(&proposal.bytes).map_or(0, |upgrade| upgrade.level).max(level);
                }
                _ => {}
            }
        })?;
        if let Some(damage) = report.damage.first() {
            bail!("the log is damaged ({damage}); use another surviving node, or restore a backup");
        }
        let bounds = report.bounds.context("the log has no metadata")?;
        let snapshots = Snapshots::open(dir)?;
        let snapshot = snapshots.retained().into_iter().next();
        if let Some(file) = &snapshot {
            level = level.max(snapshot::header(&file.path)?.level);
        }
        let snapshot = snapshot.map(|file| file.meta);
        let snapshot_last = snapshot.as_ref().and_then(|meta| meta.last_log_id);
        ensure!(
            bounds.last >= snapshot_last,
            "the log ends before the newest snapshot; start the node once to reconcile them, stop it, and try again"
        );
        let last = bounds.last.context("the log is empty, so there is nothing to recover")?;
        let membership = match (logged, snapshot) {
            (Some((_, membership)), _) => membership,
            (None, Some(meta)) => meta.last_membership.membership().clone(),
            (None, None) => bail!("neither the log nor a snapshot contains the cluster's membership"),
        };
        let committed = bounds.committed.map_or(0, |last| last.index);
        Ok(Survivor {
            dir: dir.to_owned(),
            node: identity.node,
            last,
            time_ms,
            in_doubt: commands.iter().filter(|(index, _)| *index > committed).map(|(_, count)| count).sum(),
            notifies_modules: Feature::Lifecycle.is_enabled_at(level),
            members: membership.nodes().map(|(id, member)| (*id, member.clone())).collect(),
            voters: membership.voter_ids().collect(),
            vote: bounds.vote,
        })
    }

    /// The other voters, and whether each one's peer address accepts connections. An empty node there doesn't count.
    pub async fn others(&self) -> BTreeMap<NodeId, bool> {
        let others = self.voters.iter().filter(|id| **id != self.node);
        let probes = others.map(async |id| {
            let address = self.members.get(id).map(|member| member.address.as_str()).unwrap_or_default();
            let accepts =
                timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.is_ok_and(|connected| connected.is_ok());
            (*id, accepts && !seed::is_empty(address).await.unwrap_or(false))
        });
        futures_util::future::join_all(probes).await.into_iter().collect()
    }

    /// Whether this node and the reachable voters form a quorum.
    pub fn is_majority(&self, others: &BTreeMap<NodeId, bool>) -> bool {
        let own_vote = usize::from(self.voters.contains(&self.node));
        others.values().filter(|is_reachable| **is_reachable).count() + own_vote > self.voters.len() / 2
    }

    /// Writes the new membership after the last entry, durably. When the node starts, it elects itself.
    ///
    /// # Errors
    /// The log can't be written. The node can then be started as before, or the recovery retried.
    pub async fn recover(&self) -> anyhow::Result<()> {
        let mut member = self.members.get(&self.node).cloned().context("this node is not a member of the cluster")?;
        (member.role, member.replaces) = (Role::Voter, None);
        let mut log = SledLog::open(&self.dir.join(LOG_DIR), LogOptions::default())?;
        // Use a new term, so that the entry's log ID is unique.
        let term = self.vote.map_or(0, |vote| vote.leader_id.term).max(self.last.leader_id.term) + 1;
        log.save_vote(&Vote::new(term, self.node)).await?;
        let membership = Membership::new(vec![BTreeSet::from([self.node])], BTreeMap::from([(self.node, member)]))?;
        let id = BatchId { node: self.node, boot: random(), sequence: 0 };
        let header = EntryHeader { kind: Kind::Recovery, id, time_ms: now_ms(), digest_index: 0, digest: [0; 16] };
        // First, so that no crash leaves the new membership without it.
        let notice =
            self.notifies_modules.then(|| EntryPayload::Normal(Proposal { header, bytes: Default::default() }));
        let payloads = notice.into_iter().chain([EntryPayload::Membership(membership)]);
        let entry = |(payload, index)| Entry { log_id: log_id(term, index), payload };
        let entries = Vec::from_iter(payloads.zip(self.last.index + 1..).map(entry));
        let (flushed, done) = TypeConfig::oneshot();
        log.append(entries, IOFlushed::<TypeConfig>::signal(flushed)).await?;
        done.await.context("the log was closed")??;
        log.close().await?;
        // An unfinished bootstrap would wait for the nodes that are lost.
        Ok(Bootstrap::remove_plan(&self.dir)?)
    }
}
