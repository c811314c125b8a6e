//! Membership changes in a running cluster. Any node accepts a request and forwards it to the leader.
//!
//! The leader checks that the change would keep a quorum, and records the desired [`Role`] in the membership.
//! [`Members::converge`] then moves the actual voters towards the desired ones, one step at a time, so a new leader
//! continues where the old one stopped. A new member is a learner until it has caught up. Node ids are never reused.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::Precondition;
use openraft::{ChangeMembers, Instant as _};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::entries::clock::now_ms;
use crate::entries::read_index;
use crate::leadership::Leadership;
use crate::members::invitation::Invitation;
use crate::members::rekey::Rekeying;
use crate::members::replacement::MembershipView;
use crate::network::Peers;
use crate::network::message::{Call, PeerResponse};
use crate::network::rpc::RpcClient;
use crate::network::tls::authority_of;
use crate::{Leader, Proposals, Raft, Resolution, joining, secret};
use raftlet_entry::{Kind, Member, NodeId, Role};
use raftlet_platform::limit;
use raftlet_program::ChangeError;
use raftlet_state::{TokenChange, View};

/// Timeout for finding a leader and committing a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A member that hasn't responded for this long (ten default heartbeats) is considered down.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);
/// A learner can be promoted when it lags by fewer entries than this.
pub(super) const LAG_MAX: u64 = 1000;
/// Timeout for each request that is made to list the members.
const LIST_TIMEOUT: Duration = Duration::from_millis(200);
const REVOKED: &str = "this invitation has been revoked, or was used by a node that has been removed; create a new one with `raftlet node invite`";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Builds that support this feature level understand [`Call::MembersAt`].
const BASIS_LEVEL: u32 = 5;

/// A requested membership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds a node whose invitation has been verified. `identity` is that of its data directory.
    Join {
        invitation: Invitation,
        address: String,
        identity: u64,
    },
    Remove(NodeId),
    /// Makes a learner a voter.
    Promote(NodeId),
    /// Makes a voter a learner.
    Demote(NodeId),
    /// Changes a node's peer address.
    Move(NodeId, String),
    /// Rotates the cluster key to this one.
    Rekey(secret::Key),
}

impl MemberChange {
    /// The member and its new role, if this change sets one.
    fn role(&self) -> Option<(NodeId, Role)> {
        match *self {
            MemberChange::Remove(id) => Some((id, Role::Gone)),
            MemberChange::Promote(id) => Some((id, Role::Voter)),
            MemberChange::Demote(id) => Some((id, Role::Learner)),
            MemberChange::Join { .. } | MemberChange::Move(..) | MemberChange::Rekey(_) => None,
        }
    }
}

/// A member as it is shown to operators.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Listed {
    pub id: NodeId,
    pub address: String,
    pub state: Cow<'static, str>,
    /// The voter that this member is going to replace.
    pub replaces: Option<NodeId>,
    /// How many entries it lags by. Only the leader knows this.
    pub behind: Option<u64>,
    /// Whether it is reachable, if known.
    pub answers: Option<bool>,
}

impl Listed {
    pub fn is_voter(&self) -> bool {
        matches!(&*self.state, "leader" | "voter")
    }
}

/// Why a membership change was not made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberChangeError {
    /// The change is not possible, and retrying won't help. This attempt had no effect.
    #[error("{0}")]
    Permanent(String),
    /// The change is still in progress or may succeed on a retry.
    #[error("{0}")]
    Transient(String),
}

pub struct Members {
    pub(super) raft: Raft,
    pub(super) rpc: RpcClient,
    proposals: Proposals,
    rekeying: Rekeying,
    pub(super) leadership: Leadership,
    pub(super) leader: watch::Receiver<Option<Leader>>,
    view: View,
    dir: PathBuf,
}

impl Members {
    pub(crate) fn new(
        raft: Raft,
        peers: Arc<Peers>,
        proposals: Proposals,
        leadership: Leadership,
        leader: watch::Receiver<Option<Leader>>,
        view: View,
        dir: PathBuf,
    ) -> Arc<Members> {
        let rpc = || RpcClient::new(peers.clone());
        let (rekeying, rpc) = (Rekeying { peers: peers.clone(), rpc: rpc(), lock: Mutex::default() }, rpc());
        Arc::new(Members { raft, rpc, proposals, rekeying, leadership, leader, view, dir })
    }

    /// All members, according to this node.
    pub fn list(&self) -> Vec<Listed> {
        let current = self.current();
        let leader = *self.leader.borrow();
        let behind = self.behind();
        let listed = |(id, member): (&NodeId, &Member)| Listed {
            id: *id,
            address: member.address.clone(),
            state: match (member.role, current.voters.contains(id)) {
                _ if leader.is_some_and(|leader| leader.node == *id) => "leader",
                (Role::Gone, _) => "leaving",
                (Role::Voter, true) => "voter",
                (Role::Voter, false) => "catching up",
                (Role::Learner, true) => "losing its vote",
                (Role::Learner, false) => "learner",
            }
            .into(),
            replaces: member.replaces.filter(|old| current.nodes.contains_key(old)),
            behind: behind.get(id).copied(),
            answers: leader.is_some_and(|leader| leader.local).then(|| current.alive.contains(id)),
        };
        current.nodes.iter().map(listed).collect()
    }

    /// All members, according to the leader. Falls back to the local view after a short timeout, so that a dead leader
    /// doesn't delay status requests.
    pub async fn list_from_leader(&self) -> Vec<Listed> {
        let leader = *self.leader.borrow();
        match leader {
            Some(Leader { local: true, .. }) => return self.list(),
            Some(Leader { node, .. }) => {
                if let Ok(Ok(PeerResponse::Members(members))) =
                    timeout(LIST_TIMEOUT, self.rpc.call(node, Call::ListMembers)).await
                {
                    return members;
                }
            }
            None => {}
        }
        let answers = async |mut member: Listed| {
            member.answers = Some(timeout(LIST_TIMEOUT, self.answers(member.id)).await.unwrap_or(false));
            member
        };
        join_all(self.list().into_iter().map(answers)).await
    }

    async fn answers(&self, id: NodeId) -> bool {
        id == *self.raft.node_id() || self.rpc.call(id, Call::Audit { indices: Vec::new() }).await.is_ok()
    }

    /// How many entries each member lags by. Empty unless this node is the leader.
    fn behind(&self) -> BTreeMap<NodeId, u64> {
        let metrics = self.raft.metrics();
        let m = metrics.borrow_watched();
        let last = m.last_log_index.unwrap_or(0);
        let each = m.replication.iter().flatten();
        each.map(|(id, matching)| (*id, last.saturating_sub(matching.as_ref().map_or(0, |m| m.index)))).collect()
    }

    /// Creates an invitation for one new node, valid for the duration `ttl`.
    ///
    /// # Errors
    /// `replaces` is not a voter or is the only one, this node knows no members yet, or the cluster key can't be read.
    pub fn invite(&self, ttl: Duration, is_learner: bool, replaces: Option<NodeId>) -> Result<String, String> {
        let current = self.current();
        if let Some(id) = replaces
            && !current.voters.contains(&id)
        {
            return Err(format!("node {id} is not a voter in this cluster"));
        }
        // It would have to hand over its leadership first, and no other node can take that.
        if let Some(id) = replaces.filter(|_| current.voters.len() == 1) {
            return Err(format!(
                "node {id} is the only voter, so it can't be replaced in one step; add the new node with `raftlet node invite`, \
                 and then run `raftlet node remove {id}`"
            ));
        }
        // Not from the state, which is empty on a node that has just joined.
        let cluster = self.rekeying.peers.identity().cluster.filter(|_| !current.nodes.is_empty());
        let cluster =
            cluster.ok_or("this node is still joining the cluster; try again shortly, or use another node")?;
        let key = self.key()?;
        let invitation = Invitation {
            id: crate::members::identity::random(),
            cluster,
            authority: authority_of(&key)?,
            members: current
                .nodes
                .into_iter()
                .filter(|(id, _)| Some(*id) != replaces)
                .map(|(_, m)| m.address)
                .collect(),
            expires_ms: now_ms() + ttl.as_millis() as u64,
            is_learner,
            replaces,
        };
        Ok(invitation.seal(&key))
    }

    /// Verifies an invitation, and returns its id and its expiry time in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// The invitation is invalid or has expired.
    pub fn verify_invitation(&self, token: &str) -> Result<(u64, u64), String> {
        let Invitation { id, expires_ms, .. } = Invitation::open(token, &self.key()?, now_ms())?;
        Ok((id, expires_ms))
    }

    fn key(&self) -> Result<secret::Key, String> {
        secret::of_member(&self.dir).map(|keys| *keys.in_use()).map_err(|e| e.to_string())
    }

    /// Admits a node that presents an invitation. Returns its id, all members' addresses, and the cluster keys.
    ///
    /// # Errors
    /// The invitation is invalid, expired, revoked or used, or the change can't be committed.
    pub async fn admit(
        &self,
        token: &str,
        address: String,
        identity: u64,
    ) -> Result<(NodeId, BTreeMap<NodeId, String>, secret::Keys), MemberChangeError> {
        let key = self.key().map_err(MemberChangeError::Transient)?;
        let invitation = Invitation::open(token, &key, now_ms()).map_err(MemberChangeError::Permanent)?;
        if self.view.borrow().revoked.contains_key(&invitation.id) {
            return Err(MemberChangeError::Permanent(REVOKED.into()));
        }
        let id = self.change(MemberChange::Join { invitation, address: address.clone(), identity }).await?;
        let mut addresses: BTreeMap<NodeId, String> =
            self.current().nodes.into_iter().map(|(id, member)| (id, member.address)).collect();
        addresses.insert(id, address);
        // Read the keys again: a key rotation may have run meanwhile without including the new member.
        Ok((id, addresses, secret::of_member(&self.dir).map_err(transient)?))
    }

    /// Has the leader make a change, and retries until it is complete. Returns the id of the affected node.
    ///
    /// # Errors
    /// The change is not possible, or didn't complete in time.
    pub async fn change(&self, change: MemberChange) -> Result<NodeId, MemberChangeError> {
        self.retry(&change, &mut false).await
    }

    /// Like [`Members::change`], with an error that says whether the change may take effect anyway.
    ///
    /// # Errors
    /// The change was rejected, or its outcome is unknown.
    pub async fn change_for_operator(&self, change: MemberChange) -> Result<NodeId, ChangeError> {
        let mut may_have_begun = false;
        self.retry(&change, &mut may_have_begun).await.map_err(|reason| match may_have_begun {
            true => ChangeError::Unknown(reason.to_string()),
            false => ChangeError::Rejected(reason.to_string()),
        })
    }

    /// Sets `may_have_begun` once a leader may have recorded the change. Any later leader would then complete it.
    async fn retry(&self, change: &MemberChange, may_have_begun: &mut bool) -> Result<NodeId, MemberChangeError> {
        let until = Instant::now() + limit!(CHANGE_TIMEOUT, LIVENESS_TIMEOUT);
        let mut was_recorded = false;
        loop {
            let (leader, seen) = (*self.leader.borrow(), self.current());
            // Recording the role a second time would undo another operator's change.
            if let Some((id, role)) = change.role()
                && let Some(member) = seen.nodes.get(&id)
            {
                if was_recorded && member.role != role {
                    return Err(MemberChangeError::Permanent(format!(
                        "another command has changed the role of node {id}"
                    )));
                }
                was_recorded |= *may_have_begun && seen.is_committed && member.role == role;
            }
            let basis = seen.log_id.map_or(0, |log_id| log_id.index);
            let call = |leader| match self.rekeying.peers.builds.of(leader) {
                Some(build) if build.level >= BASIS_LEVEL => Call::MembersAt { change: change.clone(), basis },
                _ => Call::Members(change.clone()),
            };
            let done = match leader {
                Some(Leader { local: true, .. }) => {
                    timeout(limit!(CHANGE_TIMEOUT, LIVENESS_TIMEOUT), self.apply_change(change, Some(basis)))
                        .await
                        .unwrap_or_else(|_| {
                            Err(MemberChangeError::Transient("no quorum has confirmed the change".into()))
                        })
                }
                Some(Leader { node, .. }) => match self.rpc.call(node, call(node)).await {
                    Ok(PeerResponse::Member(id)) => Ok(id),
                    Ok(PeerResponse::Refused(reason)) => Err(MemberChangeError::Permanent(reason)),
                    Ok(_) => Err(MemberChangeError::Transient("the leader has not completed the change yet".into())),
                    Err(e) => Err(MemberChangeError::Transient(format!("the leader is unreachable: {e}"))),
                },
                None => Err(MemberChangeError::Transient("no leader is known".into())),
            };
            let Err(MemberChangeError::Transient(_)) = done else { return done };
            *may_have_begun |= leader.is_some();
            if Instant::now() >= until {
                return done;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Handles a change that another node has forwarded to this leader.
    pub(crate) async fn reply(&self, change: MemberChange, basis: Option<u64>) -> PeerResponse {
        match self.apply_change(&change, basis).await {
            Ok(id) => PeerResponse::Member(id),
            Err(MemberChangeError::Permanent(reason)) => PeerResponse::Refused(reason),
            Err(MemberChangeError::Transient(_)) => PeerResponse::Done,
        }
    }

    /// Records the desired change. Returns `Ok` only once it has taken full effect. For `basis`, see [`Call::MembersAt`].
    async fn apply_change(&self, change: &MemberChange, basis: Option<u64>) -> Result<NodeId, MemberChangeError> {
        let current = self.current();
        let (id, role) = match change {
            MemberChange::Join { invitation, address, identity } => {
                return self.add_member(&current, invitation, address, *identity).await;
            }
            MemberChange::Move(id, address) => return self.move_to(&current, *id, address).await,
            MemberChange::Rekey(key) => return self.rotate_key(&current, *key).await,
            _ => change.role().expect("the other changes set a role"),
        };
        let votes = current.voters.contains(&id);
        let Some(member) = current.nodes.get(&id) else {
            let was_member = role == Role::Gone && id <= self.view.borrow().highest_node;
            let none = || MemberChangeError::Permanent(format!("node {id} is not a member of this cluster"));
            return if was_member { self.confirm(&current, id).await } else { Err(none()) };
        };
        // Once the role is recorded, the change can't be rejected any more: `step` completes it when that is safe.
        if member.role != role {
            if member.role == Role::Gone {
                return Err(MemberChangeError::Permanent(format!("node {id} is being removed")));
            }
            if votes && role != Role::Voter {
                let stays = |voter: &NodeId| *voter != id && current.nodes[voter].role == Role::Voter;
                self.check_quorum(&current.voters.iter().copied().filter(stays).collect()).await?;
            }
            if basis.zip(current.log_id).is_some_and(|(basis, last)| basis != last.index) {
                return Err(transient("the membership has changed since the request was sent"));
            }
            let member = Member { role, replaces: None, ..member.clone() };
            self.commit(&current, ChangeMembers::SetNodes(BTreeMap::from([(id, member)]))).await?;
        }
        match role {
            Role::Voter if !votes => {
                Err(MemberChangeError::Transient("the node becomes a voter as soon as it has caught up".into()))
            }
            Role::Learner if votes => Err(MemberChangeError::Transient("the node is still a voter".into())),
            Role::Gone => Err(MemberChangeError::Transient("the node is still being removed".into())),
            _ => self.confirm(&current, id).await,
        }
    }

    async fn add_member(
        &self,
        current: &MembershipView,
        invitation: &Invitation,
        address: &str,
        identity: u64,
    ) -> Result<NodeId, MemberChangeError> {
        if let Some((id, _)) = current.nodes.iter().find(|(_, member)| member.identity == identity) {
            return self.confirm(current, *id).await;
        }
        if let Some((id, _)) = current.nodes.iter().find(|(_, member)| member.invitation == invitation.id) {
            let reason =
                format!("node {id} has used this invitation already; create a new one with `raftlet node invite`");
            return Err(MemberChangeError::Permanent(reason));
        }
        // Only the state knows the ids and the invitations of removed nodes.
        if *self.view.borrow().membership.log_id() != current.log_id {
            return Err(transient("the leader has not applied the last membership change yet"));
        }
        if self.view.borrow().revoked.contains_key(&invitation.id) {
            return Err(MemberChangeError::Permanent(REVOKED.into()));
        }
        if let Some(old) = invitation.replaces
            && let Some(replacement) =
                current.replacement(old).filter(|replacement| current.voters.contains(replacement))
        {
            return Err(MemberChangeError::Permanent(format!(
                "node {replacement} has already replaced node {old}, which this invitation was meant to replace"
            )));
        }
        let newest = current.nodes.keys().copied().max().unwrap_or(0);
        let id = newest.max(self.view.borrow().highest_node) + 1;
        let role = if invitation.is_learner { Role::Learner } else { Role::Voter };
        let (invitation_id, replaces) = (invitation.id, invitation.replaces);
        let member =
            Member { address: address.into(), identity, invitation: invitation_id, role, replaces, has_moved: false };
        self.commit(current, ChangeMembers::AddNodes(BTreeMap::from([(id, member)]))).await?;
        tracing::info!("added node {id} at {address} as a learner; it is catching up");
        Ok(id)
    }

    async fn rotate_key(&self, current: &MembershipView, key: secret::Key) -> Result<NodeId, MemberChangeError> {
        // The bootstrap gives a node the key before it adds it, so a rotation could lock that node out.
        // A cluster that serves clients must be able to rotate its key anyway.
        if self.proposals.is_bootstrapping() {
            return Err(MemberChangeError::Permanent(
                "the key can't be rotated until all nodes in --peers or --seeds have joined".into(),
            ));
        }
        // A new leader has no heartbeat responses yet.
        let probe = |id: NodeId| async move { (id, current.alive.contains(&id) || self.answers(id).await) };
        let targets = join_all(current.nodes.keys().copied().map(probe)).await.into_iter().collect();
        self.rekeying.run(key, targets, || self.confirm(current, *self.raft.node_id())).await
    }

    async fn move_to(&self, current: &MembershipView, id: NodeId, address: &str) -> Result<NodeId, MemberChangeError> {
        let none = || MemberChangeError::Permanent(format!("node {id} is not a member of this cluster"));
        let member = current.nodes.get(&id).ok_or_else(none)?;
        if member.address != address {
            let moved = Member { address: address.into(), has_moved: true, ..member.clone() };
            self.commit(current, ChangeMembers::SetNodes(BTreeMap::from([(id, moved)]))).await?;
            tracing::info!("the address of node {id} changed to {address}");
            return Ok(id);
        }
        self.confirm(current, id).await
    }

    /// Announces this node's address until the membership contains it.
    pub(crate) async fn announce(self: Arc<Self>, address: String) {
        let me = *self.raft.node_id();
        loop {
            let current = self.current();
            let is_known = current.nodes.get(&me).map(|member| member.address == address);
            if is_known == Some(true) && current.is_committed {
                return;
            }
            if is_known == Some(false)
                && let Err(reason) = self.change(MemberChange::Move(me, address.clone())).await
            {
                tracing::warn!("can't announce this node's new address {address} to the cluster yet: {reason}");
                self.contact_moved_members(&current).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The leader may have moved or joined since `known`, so that neither node has the other's address. Other members
    /// have the leader's, and the handshake gives the leader this node's.
    async fn contact_moved_members(&self, known: &MembershipView) {
        let me = *self.raft.node_id();
        for &id in known.nodes.keys().filter(|id| **id != me) {
            let Ok(PeerResponse::Members(members)) = self.rpc.call(id, Call::ListMembers).await else { continue };
            for member in members {
                if member.id != me && known.nodes.get(&member.id).is_none_or(|old| old.address != member.address) {
                    self.rekeying.peers.learned.reported(member.id, &member.address, true);
                    self.answers(member.id).await;
                }
            }
        }
    }

    /// Fails if the membership has changed since `planned_on`, because the change could undo that.
    async fn commit(
        &self,
        planned_on: &MembershipView,
        change: ChangeMembers<NodeId, Member>,
    ) -> Result<(), MemberChangeError> {
        let is_unchanged = Precondition::LastMembershipLogId { last_membership_log_id: planned_on.log_id };
        self.raft.change_membership_if(change, true, [is_unchanged]).await.map(drop).map_err(transient)
    }

    /// Reports a change of node `id` as complete if `seen`, which shows it, is the cluster's committed membership. It could also be
    /// an entry that the next leader will discard, or the outdated view of a deposed leader.
    async fn confirm(&self, seen: &MembershipView, id: NodeId) -> Result<NodeId, MemberChangeError> {
        let is_confirmed = seen.is_committed
            && !seen.is_joint
            && read_index::confirm(&self.raft, None).await.is_some()
            && self.current().log_id == seen.log_id;
        if is_confirmed { Ok(id) } else { Err(transient("no quorum has confirmed the change")) }
    }

    /// Checks that a quorum of these voters is reachable. It contacts them, because a node that has just crashed still
    /// has a recent heartbeat.
    async fn check_quorum(&self, voters: &BTreeSet<NodeId>) -> Result<(), MemberChangeError> {
        if voters.is_empty() {
            return Err(MemberChangeError::Permanent("the cluster's last voter can't be removed or demoted".into()));
        }
        let probe = |id: NodeId| async move { (!self.answers(id).await).then_some(id) };
        let unreachable: BTreeSet<NodeId> =
            join_all(voters.iter().copied().map(probe)).await.into_iter().flatten().collect();
        if (voters.len() - unreachable.len()) * 2 > voters.len() {
            return Ok(());
        }
        Err(MemberChangeError::Permanent(format!(
            "this change would lose the quorum: the voters would be nodes {}, of which {} can't be reached. Start \
             the nodes that are down first, or replace them with `raftlet node replace ID`",
            list(voters),
            list(&unreachable)
        )))
    }

    fn current(&self) -> MembershipView {
        let metrics = self.raft.metrics();
        let m = metrics.borrow_watched();
        let membership = m.membership_config.membership();
        let responded = |id: &NodeId| {
            let last = m.heartbeat.as_ref().and_then(|responded| responded.get(id)).and_then(Option::as_ref);
            *id == m.id || last.is_some_and(|at| at.elapsed() < LIVENESS_TIMEOUT)
        };
        let nodes: BTreeMap<NodeId, Member> = membership.nodes().map(|(id, member)| (*id, member.clone())).collect();
        let alive = nodes.keys().copied().filter(|id| responded(id)).collect();
        let last = m.last_log_index.unwrap_or(0);
        let is_caught_up = |id: &NodeId| {
            let matching = m.replication.as_ref().and_then(|all| all.get(id)).and_then(Option::as_ref);
            *id == m.id || matching.is_some_and(|matching| matching.index + limit!(LAG_MAX, 4) > last)
        };
        let caught_up = nodes.keys().copied().filter(|id| is_caught_up(id)).collect();
        let is_joint = membership.get_joint_config().len() > 1;
        let (log_id, is_committed) =
            (*m.membership_config.log_id(), m.committed_membership_config == m.membership_config);
        MembershipView {
            log_id,
            is_committed,
            nodes,
            voters: membership.voter_ids().collect(),
            alive,
            caught_up,
            is_joint,
        }
    }

    /// While this node is the leader, moves the membership towards the members' desired roles. Runs forever.
    pub(crate) async fn converge(self: Arc<Self>) {
        loop {
            let is_leader = self.leader.borrow().is_some_and(|leader| leader.local);
            if is_leader
                && let Err(MemberChangeError::Permanent(reason) | MemberChangeError::Transient(reason)) =
                    self.step().await
            {
                tracing::debug!("the membership change is postponed: {reason}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn step(&self) -> Result<(), MemberChangeError> {
        let current = self.current();
        if current.is_joint {
            raftlet_platform::reached("members.joint-resumed");
            // A previous leader failed during joint consensus. Complete its change.
            return self.commit(&current, ChangeMembers::AddVoterIds(BTreeSet::new())).await;
        }
        let votes = |id: &NodeId| current.voters.contains(id);
        let superseded = current.superseded();
        let may_vote = |id: &NodeId| votes(id) || current.caught_up.contains(id) && !superseded.contains_key(id);
        let wants = |(id, member): &(&NodeId, &Member)| member.role == Role::Voter && may_vote(id);
        let mut voters: BTreeSet<NodeId> = current.nodes.iter().filter(wants).map(|(id, _)| *id).collect();
        // Add and remove in one change, so that the cluster never has one voter too many or too few.
        let replaced: Vec<NodeId> =
            voters.difference(&current.voters).filter_map(|id| current.nodes[id].replaces).collect();
        let gone: BTreeMap<NodeId, Member> = replaced
            .into_iter()
            .filter_map(|old| Some((old, Member { role: Role::Gone, ..current.nodes.get(&old)?.clone() })))
            .collect();
        voters.retain(|id| !gone.contains_key(id));
        if voters != current.voters {
            self.check_quorum(&voters).await?;
            if !voters.contains(self.raft.node_id()) {
                self.leadership.transfer_leadership().await;
                return Err(MemberChangeError::Transient(
                    "this node is the leader, and leadership has not been transferred yet".into(),
                ));
            }
            let changes = vec![ChangeMembers::SetNodes(gone), ChangeMembers::ReplaceAllVoters(voters.clone())];
            self.commit(&current, ChangeMembers::Batch(changes)).await?;
            tracing::info!("the voters are now nodes {}", list(&voters));
            return Ok(());
        }
        if !superseded.is_empty() {
            tracing::info!(
                "removing nodes {}: another node has already replaced the voter that they were invited to replace",
                list(&superseded.keys().copied().collect())
            );
            return self.commit(&current, ChangeMembers::SetNodes(superseded)).await;
        }
        let gone: BTreeSet<NodeId> =
            current.nodes.iter().filter(|(_, member)| member.role == Role::Gone).map(|(id, _)| *id).collect();
        if !gone.is_empty() {
            for id in &gone {
                self.revoke(current.nodes[id].invitation).await?;
            }
            self.commit(&current, ChangeMembers::RemoveNodes(gone.clone())).await?;
            tracing::info!("removed nodes {} from the cluster", list(&gone));
        }
        Ok(())
    }

    /// Revokes the invitation of a node that is about to be removed, because only its membership records that it was used.
    async fn revoke(&self, invitation: u64) -> Result<(), MemberChangeError> {
        if invitation == 0 || self.view.borrow().revoked.contains_key(&invitation) {
            return Ok(());
        }
        let revocation = TokenChange::RevokeInvitation(invitation, u64::MAX).to_bytes();
        let proposed = self.proposals.submit(self.proposals.new_id(), Kind::ChangeTokens, revocation, None).await;
        // If apply is suspended, it is enough that the entry precedes the removal in the log.
        match timeout(LIVENESS_TIMEOUT, proposed.map_err(transient)?).await {
            Ok(Resolution::Lost) => {
                Err(MemberChangeError::Transient("the node's invitation is not revoked yet".into()))
            }
            _ => Ok(()),
        }
    }
}

/// Saves the members' addresses in the data directory whenever they change, so that the node can restart without
/// `--peers`. Runs until Raft stops.
pub(crate) async fn save_members(raft: Raft, mut changes: watch::Receiver<()>, dir: PathBuf) {
    let metrics = raft.server_metrics();
    let mut known = BTreeMap::new();
    loop {
        let members: BTreeMap<NodeId, String> = {
            let m = metrics.borrow_watched();
            m.membership_config.membership().nodes().map(|(id, member)| (*id, member.address.clone())).collect()
        };
        // While a new node catches up, it sees old memberships that don't include it.
        if members.contains_key(raft.node_id()) && members != known {
            if let Err(e) = joining::save_members(&dir, &members) {
                tracing::warn!("can't save the members' addresses: {e}");
            }
            known = members;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

fn list(ids: &BTreeSet<NodeId>) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

fn transient(error: impl std::fmt::Display) -> MemberChangeError {
    MemberChangeError::Transient(error.to_string())
}
