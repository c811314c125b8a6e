//! `raftlet node health`: a liveness check for containers. Contacts only the local node.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
use clap::Args;

use super::admin_client;
use super::cluster::start::DIR;
use super::node_status::status;
use super::output::print_line;
use raftlet_admin::Status;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Check the health of a node on this machine, for use as a container health check
///
/// Exits with status 1 if the node doesn't respond, has no module yet, is quarantined, or has suspended applying
/// entries. A node that has only lost its quorum counts as healthy, because a restart wouldn't help.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet node health --dir /var/lib/raftlet")]
pub struct HealthArgs {
    /// Data directory of the node
    #[arg(long, env = "RAFTLET_DIR", value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
}

impl HealthArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let node = admin_client::any(&self.dir, None).await?;
        print_line(check_health(&status(&node, TIMEOUT).await?)?);
        Ok(())
    }
}

fn check_health(status: &Status) -> anyhow::Result<String> {
    let Some(unready) = &status.unready else { return Ok("the node is ready".into()) };
    let reason = &unready.reason;
    // The node has never served requests, or must not serve them.
    if status.modules.is_empty() || status.quarantine.is_some() || status.hold.is_some() {
        bail!("the node isn't ready: {reason}");
    }
    Ok(format!("the node is healthy, but isn't ready: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_status::tests;
    use raftlet_admin::{HoldStatus, UnreadyStatus};

    #[test]
    fn node_without_quorum_is_healthy() {
        let ready = tests::status(1, Some(1), 7);
        let unready = Some(UnreadyStatus { reason: "no leader is known".into(), since_ms: 1 });
        let alone = Status { unready, ..ready.clone() };
        assert!(check_health(&ready).is_ok() && check_health(&alone).unwrap().contains("no leader"));
        let hold = Some(HoldStatus { reason: "entry".into(), index: 1, skip: None, detail: String::new() });
        for unhealthy in [Status { modules: Vec::new(), ..alone.clone() }, Status { hold, ..alone.clone() }] {
            assert!(check_health(&unhealthy).unwrap_err().to_string().contains("no leader"));
        }
    }
}
