//! Membership changes in a running cluster. Any node accepts a request and forwards it to the leader.
//!
//! The leader checks that the change would keep a quorum, and records the desired [`Role`] in the membership.
//! [`Members::converge`] then moves the actual voters towards the desired ones, one step at a time, so a new leader
//! continues where the old one stopped. A new member is a learner until it has caught up. Node ids are never reused.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::Precondition;
use openraft::{ChangeMembers, Instant as _};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::entries::read_index;
use crate::leadership::Leadership;
use crate::members::invitation::Invitation;
use crate::members::rekey::Rekeying;
use crate::members::replacement::MembershipView;
use crate::members::role_changes::RoleChanges;
use crate::network::Peers;
use crate::network::message::{Call, PeerResponse};
use crate::network::rpc::RpcClient;
use crate::{Leader, Proposals, Raft, secret};
use raftlet_entry::{Member, NodeId, Role};
use raftlet_platform::limit;
use raftlet_program::ChangeError;
use raftlet_state::View;

/// Timeout for finding a leader and committing a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A member that hasn't responded for this long (ten default heartbeats) is considered down.
pub(super) const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);
/// A learner can be promoted when it lags by fewer entries than this.
pub(super) const LAG_MAX: u64 = 1000;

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
    pub(super) proposals: Proposals,
    pub(super) peers: Arc<Peers>,
    rekeying: Rekeying,
    pub(super) role_changes: Mutex<RoleChanges>,
    pub(super) leadership: Leadership,
    pub(super) leader: watch::Receiver<Option<Leader>>,
    pub(super) view: View,
    pub(super) dir: PathBuf,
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
        let (rekeying, rpc) = (Rekeying::new(peers.clone()), RpcClient::new(peers.clone()));
        Arc::new(Members {
            raft,
            rpc,
            proposals,
            peers,
            rekeying,
            role_changes: Mutex::default(),
            leadership,
            leader,
            view,
            dir,
        })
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
            false => ChangeError::Rejected(reason.to_string().into()),
        })
    }

    /// Sets `may_have_begun` once a leader may have recorded the change. Any later leader would then complete it.
    async fn retry(&self, change: &MemberChange, may_have_begun: &mut bool) -> Result<NodeId, MemberChangeError> {
        let until = Instant::now() + limit!(CHANGE_TIMEOUT, LIVENESS_TIMEOUT);
        let basis = if change.role().is_some() { self.committed_index().await } else { 0 };
        loop {
            let leader = *self.leader.borrow();
            let call = |leader| match self.peers.builds.supports(leader, BASIS_LEVEL) {
                true => Call::MembersAt { change: change.clone(), basis },
                false => Call::Members(change.clone()),
            };
            let done = match leader {
                Some(Leader { local: true, .. }) => self.attempt(change, Some(basis)).await,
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

    /// An index that is committed: with a quorum, one that includes all acknowledged changes.
    async fn committed_index(&self) -> u64 {
        let confirmed = timeout(LIVENESS_TIMEOUT, self.proposals.read_index()).await.ok().flatten();
        confirmed.unwrap_or_else(|| self.raft.metrics().borrow_watched().local_committed.map_or(0, |last| last.index))
    }

    /// Handles a change that another node has forwarded to this leader.
    pub(crate) async fn reply(self: Arc<Self>, change: MemberChange, basis: Option<u64>) -> PeerResponse {
        // In a task of its own, because a key rotation closes the caller's connection before it ends.
        let attempt = tokio::spawn(async move { self.attempt(&change, basis).await });
        match attempt.await.map_err(transient).flatten() {
            Ok(id) => PeerResponse::Member(id),
            Err(MemberChangeError::Permanent(reason)) => PeerResponse::Refused(reason),
            Err(MemberChangeError::Transient(_)) => PeerResponse::Done,
        }
    }

    async fn attempt(&self, change: &MemberChange, basis: Option<u64>) -> Result<NodeId, MemberChangeError> {
        let applied = timeout(limit!(CHANGE_TIMEOUT, LIVENESS_TIMEOUT), self.apply_change(change, basis)).await;
        applied.unwrap_or_else(|_| Err(transient("no quorum has confirmed the change")))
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
            if !self.role_changes.lock().admit(&current, id, role, basis) {
                return Err(MemberChangeError::Permanent(format!(
                    "another command may have changed the role of node {id} meanwhile"
                )));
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

    async fn rotate_key(&self, current: &MembershipView, key: secret::Key) -> Result<NodeId, MemberChangeError> {
        // A rotation would invalidate the invitations that the bootstrap has sent.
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

    /// Fails if the membership has changed since `planned_on`, because the change could undo that.
    pub(super) async fn commit(
        &self,
        planned_on: &MembershipView,
        change: ChangeMembers<NodeId, Member>,
    ) -> Result<(), MemberChangeError> {
        let is_unchanged = Precondition::LastMembershipLogId { last_membership_log_id: planned_on.log_id };
        self.raft.change_membership_if(change, true, [is_unchanged]).await.map(drop).map_err(transient)
    }

    /// Reports a change of node `id` as complete if `seen`, which shows it, is the cluster's committed membership. It could also be
    /// an entry that the next leader will discard, or the outdated view of a deposed leader.
    pub(super) async fn confirm(&self, seen: &MembershipView, id: NodeId) -> Result<NodeId, MemberChangeError> {
        let is_confirmed = seen.is_committed
            && !seen.is_joint
            && read_index::confirm(&self.raft, None).await.is_some()
            && self.current().log_id == seen.log_id;
        if is_confirmed { Ok(id) } else { Err(transient("no quorum has confirmed the change")) }
    }

    /// Checks that a quorum of these voters is reachable. It contacts them, because a node that has just crashed still
    /// has a recent heartbeat.
    pub(super) async fn check_quorum(&self, voters: &BTreeSet<NodeId>) -> Result<(), MemberChangeError> {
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

    pub(super) fn current(&self) -> MembershipView {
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
            term: m.current_term,
            last_index: last,
            log_id,
            is_committed,
            nodes,
            voters: membership.voter_ids().collect(),
            alive,
            caught_up,
            is_joint,
        }
    }
}

pub(super) fn list(ids: &BTreeSet<NodeId>) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

pub(super) fn transient(error: impl std::fmt::Display) -> MemberChangeError {
    MemberChangeError::Transient(error.to_string())
}
