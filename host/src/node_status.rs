//! Requests the status and readiness of a node.

use std::time::Duration;

use anyhow::{Context as _, bail};

use raftlet_admin::Status;
use raftlet_client::{Url, http};

/// Requests `/_/status`.
pub async fn status(url: &Url, timeout: Duration) -> anyhow::Result<Status> {
    request(url, "/_/status", timeout).await
}

/// Like [`status`], without the modules.
pub async fn brief_status(url: &Url, timeout: Duration) -> anyhow::Result<Status> {
    request(url, "/_/status?modules=false", timeout).await
}

async fn request(url: &Url, target: &str, timeout: Duration) -> anyhow::Result<Status> {
    let response = http::get(url, target, timeout).await.map_err(anyhow::Error::msg)?;
    if response.status != 200 {
        let hint = match response.status {
            401 | 403 => "check --token",
            _ => "--url must be a node's client URL; for an admin address use --admin",
        };
        bail!("{url}/_/status returned status {}; {hint}", response.status);
    }
    serde_json::from_slice(&response.body).with_context(|| {
        format!(
            "{url}/_/status returned an unexpected response; check that --url is a Raftlet node of a compatible version"
        )
    })
}

/// Whether `/_/ready` returns 200.
pub async fn is_ready(url: &Url, timeout: Duration) -> bool {
    http::get(url, "/_/ready", timeout).await.is_ok_and(|response| response.status == 200)
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use raftlet_admin::{Member, MemberRole, ModuleStatus};

    /// A sample status of node `id` in a three-node cluster.
    pub fn status(id: u64, leader: Option<u64>, term: u64) -> Status {
        let member = |id: u64| Member {
            id,
            peer_address: format!("127.0.0.1:{}", 9079 + id),
            client_url: None,
            role: MemberRole::Voter,
            version: None,
        };
        let (path, name, version, digest) = ("/".into(), "kv".into(), "0.1.0".into(), "ab".repeat(32));
        let module = ModuleStatus { path, name, version, digest, ..ModuleStatus::default() };
        Status {
            node_id: id,
            role: if leader == Some(id) { "leader".into() } else { "follower".into() },
            leader_id: leader,
            term,
            last_log_index: Some(12),
            applied_index: Some(11),
            modules: vec![module],
            state_digest: "cd".repeat(16),
            members: (1..=3).map(member).collect(),
            ..Status::default()
        }
    }
}
