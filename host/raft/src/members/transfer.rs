//! A transfer of leadership that an operator requests, through any node.

use std::time::Duration;

use raftlet_entry::NodeId;
use raftlet_program::ChangeError;
use tokio::time::timeout;

use super::change::{LAG_MAX, Members};
use super::listing::Listed;
use crate::network::message::Call;

const ATTEMPTS: u32 = 5;
/// How long one attempt waits for the election of the successor.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

impl Members {
    /// Makes the voter `to` the leader, or else the most up-to-date other one. Returns when this node knows the new leader.
    ///
    /// # Errors
    /// There is no leader or no suitable successor, or the successor wasn't elected.
    pub async fn transfer_leadership(&self, mut to: Option<NodeId>) -> Result<(), ChangeError> {
        let mut error = ChangeError::Rejected("no leader responds; run `raftlet cluster status`".into());
        for _ in 0..ATTEMPTS {
            let mut changes = self.leader.clone();
            drop(timeout(ELECTION_TIMEOUT, changes.wait_for(Option::is_some)).await);
            let (members, leader) = (self.list_from_leader().await, *self.leader.borrow());
            // Only the leader's list says how far the members are.
            let Some(leader) = leader.filter(|_| members.iter().any(|member| member.behind.is_some())) else {
                continue;
            };
            if to == Some(leader.node) {
                return Ok(());
            }
            let successor = successor(&members, leader.node, to.or_else(|| self.leadership.successor()));
            // An earlier attempt may still lead to an election.
            let successor = match (successor, &error) {
                (Err(_), ChangeError::Unknown(_)) => break,
                (successor, _) => successor?,
            };
            to = Some(successor);
            tracing::info!("an operator transfers leadership from node {} to node {successor}", leader.node);
            if leader.local {
                drop(self.raft.trigger().transfer_leader(successor).await);
            } else {
                drop(self.rpc.call(leader.node, Call::TransferLeadershipTo { node: successor }).await);
            }
            let elected = changes.wait_for(|leader| leader.is_some_and(|leader| leader.node == successor));
            if timeout(ELECTION_TIMEOUT, elected).await.is_ok() {
                return Ok(());
            }
            error = ChangeError::Unknown(format!(
                "node {successor} was not elected in time; check its log, and `raftlet cluster status`"
            ));
        }
        Err(error)
    }
}

/// A transfer to a node that can't take over would leave the cluster without a leader until the next election.
fn successor(members: &[Listed], leader: NodeId, wanted: Option<NodeId>) -> Result<NodeId, String> {
    let obstacle = |member: &Listed| match member {
        _ if !member.is_voter() => Some("is not a voter"),
        Listed { answers: Some(false), .. } => Some("is unreachable"),
        Listed { behind: None | Some(LAG_MAX..), .. } => Some("is too far behind"),
        _ => None,
    };
    let Some(id) = wanted else {
        let others = members.iter().filter(|member| member.id != leader && obstacle(member).is_none());
        let best = others.min_by_key(|member| member.behind).map(|member| member.id);
        return best
            .ok_or_else(|| format!("no other voter is reachable and up to date; node {leader} remains the leader"));
    };
    let member = members.iter().find(|member| member.id == id);
    match member.map_or(Some("is not a member of this cluster"), obstacle) {
        Some(obstacle) => Err(format!("node {id} {obstacle}; node {leader} remains the leader")),
        None => Ok(id),
    }
}
