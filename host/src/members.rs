//! Membership commands: `raftlet node invite`, `list`, `replace`, `remove`, `promote`, `demote`,
//! `transfer-leadership` and `rekey`.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use raftlet_admin::{Node, NodeChange};
use raftlet_raft::seed;
use serde_json::json;

use super::admin_client::AdminArgs;
use super::block_on;
use super::hints::{Name, Rejected};
use super::output::{eprint_line, print_line, print_lines, table};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Create an invitation (a single-use join token) and print the command that adds a node with it
///
/// The new node gets an ID, receives the state as a learner, and becomes a voter when it has caught up.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet node invite --expires-in 10m")]
pub struct InviteArgs {
    /// Keep the new node a learner (a non-voting member)
    #[arg(long)]
    pub learner: bool,
    /// Time until the invitation expires
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    pub expires_in: Duration,
    /// Revoke this invitation instead of creating one
    #[arg(long, value_name = "INVITATION", conflicts_with_all = ["learner", "expires_in", "send"])]
    pub revoke: Option<String>,
    /// Send the invitation to the empty node that waits at this peer address (see --seeds), and wait until it has joined
    #[arg(long, value_name = "HOST:PORT")]
    pub send: Option<String>,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// Create an invitation for a node that replaces a failed voter, and print the command to start it
///
/// The failed node remains a voter until the new one has caught up. Then one membership change swaps them.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet node replace 3\n  raftlet node replace raftlet-3 --send")]
pub struct ReplaceArgs {
    /// ID of the node to replace, or its peer address, or the host name in that, with or without its domain
    pub id: String,
    /// Send the invitation to the empty node that waits at the failed node's address (see --seeds), and wait until it has
    /// taken over
    #[arg(long)]
    pub send: bool,
    /// Time until the invitation expires
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    pub expires_in: Duration,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// List the members of a cluster
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet node list --dir /var/lib/raftlet")]
pub struct ListArgs {
    /// Print the members as a JSON array
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub node: AdminArgs,
}

#[derive(Args, Debug)]
pub struct NodeIdArgs {
    /// ID of the node, as shown by `raftlet node list`
    pub id: u64,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// Transfer leadership to another voter, for example before maintenance
///
/// Writes pause for a moment, and none fails. A leader that is stopped with SIGTERM does this by itself.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet node transfer-leadership 2")]
pub struct TransferArgs {
    /// ID of the new leader [default: the most up-to-date other voter]
    pub id: Option<u64>,
    #[command(flatten)]
    pub node: AdminArgs,
}

impl TransferArgs {
    pub fn run(self) -> anyhow::Result<()> {
        match change(&self.node, NodeChange::TransferLeadership(self.id)) {
            Err(error) if matches!(error.downcast_ref(), Some(Rejected { status: 405, .. })) => bail!(
                "this node runs a release before 0.4.0, which lacks this command; a leader also hands over when it is \
                 stopped with SIGTERM"
            ),
            members => show(members?),
        }
    }
}

/// Rotate the cluster key, for example after a node's data directory may have been exposed
///
/// All members must be running. Existing invitations become invalid. The cluster's CA changes too, so clients need the
/// new `ca.pem` unless the nodes use --tls-cert.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet node remove 3 && raftlet node rekey")]
pub struct RekeyArgs {
    #[command(flatten)]
    pub node: AdminArgs,
}

impl RekeyArgs {
    pub fn run(self) -> anyhow::Result<()> {
        change(&self.node, NodeChange::Rekey)?;
        print_line("the cluster key has been rotated; the old key is no longer accepted");
        Ok(())
    }
}

impl InviteArgs {
    pub fn run(self) -> anyhow::Result<()> {
        if let Some(invitation) = &self.revoke {
            change(&self.node, NodeChange::Uninvite(invitation.clone()))?;
            print_line("the invitation has been revoked");
            return Ok(());
        }

        block_on(async {
            let Some(address) = &self.send else {
                return invite(&self.node, self.expires_in, (self.learner, None))
                    .await
                    .map(|text| explain(&text, self.expires_in));
            };
            if let Some(Node { id, .. }) = members(&self.node).await?.iter().find(|member| member.address == *address) {
                bail!(
                    "node {id} has the address {address}; if it has lost its data, run `raftlet node replace {id} --send`"
                );
            }
            send(&self.node, address, self.expires_in, (self.learner, None)).await
        })
    }
}

impl ReplaceArgs {
    pub fn run(self) -> anyhow::Result<()> {
        block_on(async {
            if self.send {
                let old = find(members(&self.node).await?, &self.id)?;
                return send(&self.node, &old.address, self.expires_in, (false, Some(old.id))).await;
            }
            let id = match self.id.parse() {
                Ok(id) => id,
                Err(_) => find(members(&self.node).await?, &self.id)?.id,
            };
            let invited = invite(&self.node, self.expires_in, (false, Some(id))).await;
            self.node.with_valid_names(Name::Node(id), invited).await.map(|text| explain(&text, self.expires_in))
        })
    }
}

async fn members(node: &AdminArgs) -> anyhow::Result<Vec<Node>> {
    node.call(async |admin| admin.nodes().await).await
}

fn change(node: &AdminArgs, change: NodeChange) -> anyhow::Result<Vec<Node>> {
    block_on(node.call(async |admin| admin.change_nodes(change).await))
}

/// Whether a new node stays a learner, and which voter it replaces.
type Role = (bool, Option<u64>);

/// The member with this ID, peer address or host name. Of several at one address, the first is the one to replace.
fn find(members: Vec<Node>, name: &str) -> anyhow::Result<Node> {
    let is_named = |member: &&Node| match name.parse::<u64>() {
        Ok(id) => member.id == id,
        Err(_) => member.address.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', ':'])),
    };
    match &members.iter().filter(is_named).collect::<Vec<_>>()[..] {
        [first, rest @ ..] if rest.iter().all(|other| other.address == first.address) => Ok(Node::clone(first)),
        _ => {
            let all: Vec<String> = members.iter().map(|member| format!("{} ({})", member.id, member.address)).collect();
            bail!("{name} doesn't name exactly one member of this cluster\nmembers: {}", all.join(", "))
        }
    }
}

/// Invites the empty node at this peer address, and waits until it has its role.
async fn send(node: &AdminArgs, address: &str, expires_in: Duration, role: Role) -> anyhow::Result<()> {
    let is_empty = seed::is_empty(address).await;
    ensure!(
        is_empty.with_context(|| format!(
            "no node responds at {address}; start it with --seeds and an empty data directory"
        ))?,
        "the node at {address} is not an empty node that waits for an invitation; nothing has changed"
    );
    // The leader may be the node that has just lost its data.
    let has_leader = |members: &[Node]| members.iter().any(|member| member.behind.is_some());
    let before = wait_for(node, ELECTION_TIMEOUT, has_leader).await.context(
        "the cluster has no leader, so it can't admit a node; nothing has changed\n\
         start the nodes that are down, or, if most have lost their data, use `raftlet node recover`",
    )?;
    seed::send(address, &invite(node, expires_in, role).await?).await?;
    print_line(format_args!("The node at {address} has the invitation. Waiting until it has caught up."));
    let is_new = |member: &Node| member.address == address && before.iter().all(|old| old.id != member.id);
    let is_done = |members: &[Node]| {
        let has_role = |member: &Node| member.replaces.is_none() && (member.is_voter() || member.state == "learner");
        // A new member that has crashed during an earlier attempt keeps its ID.
        let at_address = || members.iter().filter(|member| member.address == address);
        at_address().count() == 1
            && at_address().all(|member| has_role(member) && (is_new(member) || was_joining(&before, member.id)))
    };
    let after = wait_for(node, expires_in, is_done).await;
    show(after.with_context(|| format!("the node at {address} hasn't joined in time; see its log"))?)
}

fn was_joining(members: &[Node], id: u64) -> bool {
    members.iter().any(|member| member.id == id && !member.is_voter())
}

/// Polls the members until they meet a condition. Returns None after the timeout.
async fn wait_for(node: &AdminArgs, timeout: Duration, condition: impl Fn(&[Node]) -> bool) -> Option<Vec<Node>> {
    let poll = async {
        loop {
            match members(node).await {
                Ok(members) if condition(&members) => return members,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    tokio::time::timeout(timeout, poll).await.ok()
}

async fn invite(node: &AdminArgs, expires_in: Duration, (is_learner, replaces): Role) -> anyhow::Result<String> {
    Ok(node.call(async |admin| admin.invite(expires_in, is_learner, replaces).await).await?.invitation)
}

fn explain(invitation: &str, expires_in: Duration) {
    print_line(format_args!("Run this on the new machine within {}:", humantime::format_duration(expires_in)));
    print_line(format_args!(
        "  raftlet node start --dir DIR --listen IP:8080 --peer-listen IP:9080 --admin-listen 127.0.0.1:7080 --join \
         {invitation}"
    ));
}

impl ListArgs {
    pub fn run(self) -> anyhow::Result<()> {
        let nodes = block_on(members(&self.node))?;
        if self.json {
            print_line(json!(nodes));
            return Ok(());
        }
        show(nodes)
    }
}

impl NodeIdArgs {
    pub fn run(self, change: fn(u64) -> NodeChange) -> anyhow::Result<()> {
        show(block_on(self.node.call_on(Name::Node(self.id), async |admin| admin.change_nodes(change(self.id)).await))?)
    }
}

fn show(nodes: Vec<Node>) -> anyhow::Result<()> {
    let row = |node: &Node| {
        let state = match (node.replaces, node.answers) {
            (_, Some(false)) => format!("{}, unreachable", node.state),
            (Some(old), _) => format!("{}, replacing node {old}", node.state),
            _ => node.state.to_string(),
        };
        let behind = node.behind.map_or_else(|| "-".into(), |entries| entries.to_string());
        [node.id.to_string(), node.address.clone(), state, behind]
    };
    print_lines(table(["node", "peer address", "state", "entries behind"], nodes.iter().map(row)));
    // Only the leader knows how far the members are.
    if nodes.iter().all(|node| node.behind.is_none()) {
        eprint_line("warning: no leader responded, so this list may be outdated; run `raftlet cluster status`");
    }
    Ok(())
}
