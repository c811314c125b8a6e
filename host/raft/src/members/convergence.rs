//! Background tasks that bring the membership in line with what is desired: the voters with the members' roles, and this node's
//! recorded address with its real one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::members::change::{LIVENESS_TIMEOUT, list, transient};
use crate::members::replacement::MembershipView;
use crate::network::message::{Call, PeerResponse};
use crate::{MemberChange, MemberChangeError, Members, Raft, Resolution, joining};
use raftlet_entry::{Kind, Member, NodeId, Role};
use raftlet_platform::thread;
use raftlet_state::TokenChange;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Members {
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
                    self.peers.learned.reported(member.id, &member.address, true);
                    self.answers(member.id).await;
                }
            }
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
        self.role_changes.lock().enter_term(&current);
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
            let (dir, saved) = (dir.clone(), members.clone());
            if let Ok(Err(e)) = thread::spawn_blocking(move || joining::save_members(&dir, &saved)).await {
                tracing::warn!("can't save the members' addresses: {e}");
            }
            known = members;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}
