//! Creates invitations, and admits the nodes that present one. `joining.rs` is the new node's side.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::ChangeMembers;

use crate::entries::clock::now_ms;
use crate::members::change::transient;
use crate::members::replacement::MembershipView;
use crate::network::tls::authority_of;
use crate::{Invitation, MemberChange, MemberChangeError, Members, secret};
use raftlet_entry::{Member, NodeId, Role};
use raftlet_program::Rejection;

const REVOKED: &str = "this invitation has been revoked, or was used by a node that has been removed; create a new one with `raftlet node invite`";

impl Members {
    /// Creates an invitation for one new node, valid for the duration `ttl`.
    ///
    /// # Errors
    /// `replaces` is not a voter or is the only one, this node knows no members yet, or the cluster key can't be read.
    pub fn invite(&self, ttl: Duration, is_learner: bool, replaces: Option<NodeId>) -> Result<String, Rejection> {
        let current = self.current();
        if let Some(id) = replaces
            && !current.voters.contains(&id)
        {
            return Err(format!("node {id} is not a voter in this cluster").into());
        }
        // It would have to hand over its leadership first, and no other node can take that.
        if let Some(id) = replaces.filter(|_| current.voters.len() == 1) {
            return Err(format!(
                "node {id} is the only voter, so it can't be replaced in one step; add the new node with `raftlet node invite`, \
                 and then run `raftlet node remove {id}`"
            ).into());
        }
        // Not from the state, which is empty on a node that has just joined.
        let cluster = self.peers.identity().cluster.filter(|_| !current.nodes.is_empty());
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
    pub fn verify_invitation(&self, token: &str) -> Result<(u64, u64), Rejection> {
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
        let invitation =
            Invitation::open(token, &key, now_ms()).map_err(|error| MemberChangeError::Permanent(error.message))?;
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

    pub(super) async fn add_member(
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
}
