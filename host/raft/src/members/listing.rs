//! The list of members that operators see.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::network::message::{Call, PeerResponse};
use crate::{Leader, Members};
use raftlet_entry::{Member, NodeId, Role};

/// Timeout for each request that is made to list the members.
const LIST_TIMEOUT: Duration = Duration::from_millis(200);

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

impl Members {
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

    pub(super) async fn answers(&self, id: NodeId) -> bool {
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
}
