//! Membership commands: `raftlet node invite`, `list`, `replace`, `remove`, `promote`, `demote` and `rekey`.

use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use hyper::{HeaderMap, Method};
use raftlet_raft::Listed;
use serde_json::Value;

use super::hints::Name;
use super::local::AdminArgs;
use super::on_this_thread;
use super::out::{complain, say, say_lines, table};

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
    #[arg(long, value_name = "INVITATION", conflicts_with_all = ["learner", "expires_in"])]
    pub revoke: Option<String>,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// Create an invitation for a node that replaces a failed voter, and print the command to start it
///
/// The failed node remains a voter until the new one has caught up. Then one membership change swaps them.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet node replace 3")]
pub struct ReplaceArgs {
    /// ID of the node to replace
    pub id: u64,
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
pub struct OneArgs {
    /// ID of the node, as shown by `raftlet node list`
    pub id: u64,
    #[command(flatten)]
    pub node: AdminArgs,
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
        on_this_thread(self.node.ask(Method::POST, "/_/nodes/rekey", HeaderMap::new(), Vec::new()))?;
        say("the cluster key has been rotated; the old key is no longer accepted");
        Ok(())
    }
}

impl InviteArgs {
    pub fn run(self) -> anyhow::Result<()> {
        if let Some(invitation) = &self.revoke {
            let target = format!("/_/nodes/invite/{invitation}");
            on_this_thread(self.node.ask(Method::DELETE, &target, HeaderMap::new(), Vec::new()))?;
            say("the invitation has been revoked");
            return Ok(());
        }
        let learner = if self.learner { "&learner=true" } else { "" };
        on_this_thread(invite(&self.node, self.expires_in, learner))
    }
}

impl ReplaceArgs {
    pub fn run(self) -> anyhow::Result<()> {
        on_this_thread(async {
            let invited = invite(&self.node, self.expires_in, &format!("&replace={}", self.id)).await;
            self.node.with_valid_names(Name::Node(self.id), invited).await
        })
    }
}

async fn invite(node: &AdminArgs, expires_in: Duration, more: &str) -> anyhow::Result<()> {
    let target = format!("/_/nodes/invite?expires_in={}{more}", expires_in.as_secs());
    let said = node.ask(Method::POST, &target, HeaderMap::new(), Vec::new()).await?;
    let invitation = said["invitation"].as_str().context("the response contains no invitation")?;
    say(format_args!("Run this on the new machine within {}:", humantime::format_duration(expires_in)));
    say(format_args!(
        "  raftlet node start --dir DIR --listen IP:8080 --peer-listen IP:9080 --admin-listen 127.0.0.1:7080 --join \
         {invitation}"
    ));
    Ok(())
}

impl ListArgs {
    pub fn run(self) -> anyhow::Result<()> {
        let nodes = on_this_thread(self.node.ask(Method::GET, "/_/nodes", HeaderMap::new(), Vec::new()))?;
        if self.json {
            say(nodes);
            return Ok(());
        }
        show(nodes)
    }
}

impl OneArgs {
    pub fn run(self, method: Method, what: &str) -> anyhow::Result<()> {
        let target = format!("/_/nodes/{}{what}", self.id);
        show(on_this_thread(self.node.ask_about(Name::Node(self.id), method, &target))?)
    }
}

fn show(nodes: Value) -> anyhow::Result<()> {
    let nodes: Vec<Listed> = serde_json::from_value(nodes)?;
    let row = |node: &Listed| {
        let state = match (node.replaces, node.answers) {
            (_, Some(false)) => format!("{}, unreachable", node.state),
            (Some(old), _) => format!("{}, replacing node {old}", node.state),
            _ => node.state.to_string(),
        };
        let behind = node.behind.map_or_else(|| "-".into(), |entries| entries.to_string());
        [node.id.to_string(), node.address.clone(), state, behind]
    };
    say_lines(table(["node", "peer address", "state", "entries behind"], nodes.iter().map(row)));
    // Only the leader knows how far the members are.
    if nodes.iter().all(|node| node.behind.is_none()) {
        complain("warning: no leader responded, so this list may be outdated; run `raftlet cluster status`");
    }
    Ok(())
}
