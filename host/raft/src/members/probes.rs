//! Background probes for nodes that no leader contacts. A node that hasn't joined a cluster asks its peers why, in
//! order to report the reason; it never joins on its own. A member without a leader checks whether it was removed.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::sleep;

use crate::network::{DialError, Peers};
use crate::{Contact, Raft};
use raftlet_entry::{Member, NodeId};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the reason why this node hasn't joined a cluster up to date. Returns once it has joined.
pub(crate) async fn report_why_not_joined(peers: Arc<Peers>) {
    while peers.identity().cluster.is_none() {
        let reason = reason(&peers).await;
        let changed =
            peers.join_status.send_if_modified(|join_status| std::mem::replace(join_status, reason.clone()) != reason);
        if changed {
            tracing::info!("this node has not joined a cluster yet: {reason}");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Dials the members while this node has no leader. A learner never connects to anyone otherwise, so it wouldn't find
/// out that it was removed. Runs forever.
pub(crate) async fn probe_members(peers: Arc<Peers>, contact: Arc<Contact>, raft: Raft) {
    let members = raft.server_metrics();
    loop {
        sleep(POLL_INTERVAL).await;
        if contact.outage().is_none() {
            continue;
        }
        let known: Vec<(NodeId, Member)> = {
            let m = members.borrow_watched();
            let all = m.membership_config.membership().nodes();
            all.filter(|(id, _)| **id != m.id).map(|(id, member)| (*id, member.clone())).collect()
        };
        for (id, member) in &known {
            // `dial` stops the node if a peer reports that it was removed.
            drop(peers.dial(*id, Some(member)).await);
        }
        if known.is_empty() {
            // This node may have been admitted and then removed before it received any entry.
            for id in peers.others() {
                drop(peers.dial(id, None).await);
            }
        }
    }
}

async fn reason(peers: &Peers) -> String {
    let me = peers.identity().node;
    let (mut bootstrapped, mut others, mut unreachable) = (Vec::new(), Vec::new(), Vec::new());
    for (&id, address) in peers.addresses.iter().filter(|(id, _)| **id != me) {
        match peers.dial_non_member(None, id, address).await {
            Err(DialError::Rejected { reason, .. }) if reason.contains(crate::network::REPLACED) => {
                return format!("its peers reject it: {reason}");
            }
            Err(DialError::Rejected { .. }) if peers.cluster_of(id).is_some() => bootstrapped.push(id),
            Err(DialError::Io { .. } | DialError::Timeout(_)) => unreachable.push(id),
            Ok(_) | Err(_) => others.push(id),
        }
    }
    let nodes = |ids: &[NodeId]| ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    if !bootstrapped.is_empty() {
        return format!(
            "it is waiting to be added by node {}, which already belongs to a cluster",
            nodes(&bootstrapped)
        );
    }
    let mut text = "no reachable node has bootstrapped a cluster; start one of --peers with --bootstrap".to_owned();
    if !unreachable.is_empty() {
        text += &format!(" (unreachable: {})", nodes(&unreachable));
    }
    text
}
