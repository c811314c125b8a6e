//! The operator who changes the members, as the manual says: mostly one procedure at a time, repeated while its outcome is unknown. Disks
//! are lost here too, because that is safe only while the other voters are a quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use raftlet_admin::NodeChange;
use raftlet_entry::{Member, NodeId, Role};
use raftlet_raft::{Bootstrap, joining, reload};

use super::{any_node, clients, operators, until};
use crate::check::committed::membership;
use crate::check::history::{self, Outcome, Request};
use crate::plan::{PLAN, one_in, pick, sleep_ms};
use crate::system::files::Loss;
use crate::system::network::{self, HOSTS};
use crate::system::node::{self, Node};
use crate::trace::cover;

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Join,
    Remove,
    ChangeRole,
    /// Of a node that has lost its disk, or of one that still runs.
    Replace,
    Move,
    /// A node fetches its state from a peer.
    Rejoin,
}

use Kind::*;
pub const KINDS: [Kind; 6] = [Join, Remove, ChangeRole, Replace, Move, Rejoin];
const NODES_MAX: usize = 5;

pub fn is_bootstrapped() -> bool {
    let first = &node::all().next().unwrap().dir;
    membership().voter_ids().count() > 0
        && Bootstrap::pending(first).unwrap().is_none()
        && !Bootstrap::invites_seeds(first)
}

/// Returns when the faults have ended, and the nodes are exactly the members.
pub async fn run() {
    until(is_bootstrapped).await;
    // From now on, a node needs no flags.
    node::all()
        .filter(|node| one_in(3) && !joining::members(&node.dir).unwrap().is_empty())
        .for_each(|node| drop(node.flags.take()));
    while let Some(kind) = PLAN.member_changes.next().await {
        let (nodes, voters) = (node::active(), Vec::from_iter(membership().voter_ids()));
        let node = pick(&nodes);
        let (id, is_voter) = (node.id.get(), voters.contains(&node.id.get()));
        let is_dispensable = !is_voter || voters.len() > 2;
        let is_possible = match kind {
            Join => nodes.len() < NODES_MAX,
            Remove | ChangeRole => is_dispensable || one_in(5),
            Rejoin => is_dispensable,
            Replace => is_voter,
            Move => node.is_alive(),
        };
        if !is_possible {
            continue;
        }
        tracing::info!("members: {kind:?} {node}");
        match kind {
            Join => {
                let hosts = free_hosts().into_iter().take(pick(&[1, 2]).min(NODES_MAX - nodes.len()));
                join_all(hosts.map(|host| join(host, None))).await;
            }
            Remove | ChangeRole => {
                let role = if matches!(kind, Remove) {
                    Role::Gone
                } else if is_voter {
                    Role::Learner
                } else {
                    Role::Voter
                };
                let other_operator = async {
                    if one_in(3) {
                        sleep_ms(fastrand::u64(..pick(&[30, 1_000]))).await;
                        set_role(pick(&[id, pick(&voters)]), pick(&[Role::Voter, Role::Learner, Role::Gone])).await;
                    }
                };
                tokio::join!(set_role(id, role), other_operator);
                // This decides the attempts whose outcome is unknown.
                while !matches!(clients::write(any_node().await, clients::REGISTERS[0]).await, Outcome::Value { .. }) {
                    sleep_ms(100).await;
                }
            }
            Replace => replace(node, is_dispensable && !one_in(4)).await,
            Move => move_node(node).await,
            Rejoin => {
                while_stopped(node, || reload::mark(&node.dir).unwrap()).await;
                until(|| node.services().is_some()).await;
            }
        }
        settle().await;
        cover(&format!("members.{kind:?}"));
    }
    settle().await;
}

fn is_node_of(node: &Node, id: NodeId, member: &Member) -> bool {
    node.identity().is_some_and(|own| (own.node, own.identity) == (id, member.identity))
}

/// Waits until each member has its role. Removes those whose join was abandoned, and stops the nodes that were removed.
async fn settle() {
    loop {
        let members = membership();
        let has_role = |(id, member): (&NodeId, &Member)| {
            member.role == if members.voter_ids().any(|voter| voter == *id) { Role::Voter } else { Role::Learner }
        };
        let is_abandoned = |(id, member): &(&NodeId, &Member)| {
            member.role != Role::Gone && !node::all().any(|node| is_node_of(node, **id, member))
        };
        if let Some((id, _)) = members.nodes().find(is_abandoned) {
            set_role(*id, Role::Gone).await;
        } else if members.get_joint_config().len() == 1 && members.nodes().all(has_role) {
            break;
        }
        sleep_ms(100).await;
    }
    for node in
        node::active().into_iter().filter(|node| membership().get_node(&node.identity().unwrap().node).is_none())
    {
        sleep_ms(pick(&[0, 3_000])).await;
        node.retire();
        until(|| !node.has_process()).await;
    }
}

fn free_hosts() -> Vec<usize> {
    let mut hosts =
        Vec::from_iter((0..HOSTS).filter(|host| node::active().iter().all(|node| node.host.get() != *host)));
    fastrand::shuffle(&mut hosts);
    hosts
}

async fn set_role(member: NodeId, role: Role) {
    let change = match role {
        Role::Voter => NodeChange::Promote(member),
        Role::Learner => NodeChange::Demote(member),
        Role::Gone => NodeChange::Remove(member),
    };
    loop {
        let node = any_node().await;
        let end = history::begin(node, "", Request::SetRole { member, role });
        if !matches!(end(operators::change_nodes(node, change.clone()).await), Outcome::Unknown(_)) {
            return;
        }
        sleep_ms(200).await;
    }
}

/// Starts a new node, again if its invitation is rejected.
async fn join(host: usize, replaces: Option<NodeId>) {
    loop {
        let is_learner = replaces.is_none() && one_in(4);
        let invite = NodeChange::Invite { expires_in: Duration::from_hours(1), is_learner, replaces };
        let invited = any_node().await.call(async |services| services.admin.change_nodes(invite).await).await;
        if matches!(invited, Some(Err(_))) && membership().voter_ids().count() == 1 {
            // The only voter can't be replaced.
            return;
        } else if let Some(Ok(raftlet_admin::NodesChanged::Invited(invited))) = invited {
            let node = Node::create(host, format!("--join {}", invited.invitation));
            // It keeps trying if all members in its invitation have moved or left.
            _ = tokio::time::timeout(Duration::from_secs(10), until(|| node.id.get() > 0 || node.is_retired.get()))
                .await;
            if let Some(own) = node.identity() {
                let is_member = membership().get_node(&own.node).is_some_and(|member| member.identity == own.identity);
                return assert!(is_member, "{node} was admitted as node {}, but is not that member", own.node);
            }
            node.retire();
        }
        sleep_ms(100).await;
    }
}

async fn replace(old: &'static Node, loses_disk: bool) {
    let mut host = free_hosts()[0];
    if loses_disk {
        cover("disk.lost");
        old.retire();
        until(|| !old.has_process()).await;
        // Its machine starts it again, and it must not take part.
        let flags = old.flags.borrow().replace("--bootstrap", "");
        if !flags.is_empty() && PLAN.nodes > 1 && fastrand::bool() {
            let wiped = Node::create(old.host.get(), flags);
            sleep_ms(fastrand::u64(..3_000)).await;
            assert!(
                wiped.identity().is_none() && wiped.log.borrow().vote.is_none_or(|vote| vote.leader_id.term == 0),
                "{wiped} takes part after it has lost its disk"
            );
            wiped.retire();
            until(|| !wiped.has_process()).await;
        }
        host = pick(&[host, old.host.get(), old.host.get()]);
    }
    join(host, Some(old.id.get())).await;
}

async fn while_stopped(node: &Node, action: impl FnOnce()) {
    until(|| node.is_alive()).await;
    node.crash(Loss::Nothing, 50);
    while node.has_process() {
        sleep_ms(1).await;
    }
    action();
}

async fn move_node(node: &'static Node) {
    // It must know where the others are, because they won't find it.
    let addresses = || BTreeMap::from_iter(membership().nodes().map(|(id, member)| (*id, member.address.clone())));
    until(|| joining::members(&node.dir).unwrap() == addresses()).await;
    let host = free_hosts()[0];
    while_stopped(node, || drop((node.host.replace(host), node.flags.take()))).await;
    until(|| addresses()[&node.id.get()] == network::address(host).to_string()).await;
}
