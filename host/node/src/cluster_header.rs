//! Builds the [`CLUSTER`] header, which describes the cluster to queries of modules that request it. Commands never get
//! it, because it differs between nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlet_contract::{CLUSTER, Header};
use raftlet_entry::NodeId;
use raftlet_group::Group;
use serde::Serialize;
use serde_json::json;

/// How long the member list is cached.
const CACHE_TTL: Duration = Duration::from_millis(250);

/// Maximum number of cached member lists.
const CACHED_MAX: usize = 1000;

#[derive(Default)]
pub(super) struct Cluster {
    cached: Mutex<Option<Cache>>,
}

/// The slowly changing JSON fields, cached by the host name or path prefix through which the client reached the module.
struct Cache {
    since: Instant,
    by_host_or_path: HashMap<String, Arc<str>>,
}

#[derive(Serialize)]
struct Member<'a> {
    id: NodeId,
    /// Where clients reach it.
    address: Option<String>,
    peer_address: &'a str,
    learner: bool,
}

/// Whether the cluster has a leader, as far as this node knows.
pub(super) fn has_leader(group: &Group) -> bool {
    group.consensus.leader().0.is_some() && group.consensus.contact.outage().is_none()
}

impl Cluster {
    /// The header for a query of this path, if its module requests it. `host` is the module's host name, if the client
    /// used one.
    pub(super) fn header(&self, node: NodeId, group: &Group, path: &str, host: Option<&str>) -> Option<Header> {
        let state = group.view.borrow().clone();
        state.request_headers(Some(path)).filter(|requested| requested.iter().any(|name| name == CLUSTER))?;
        let (at, _) = state.route(path)?;
        let cached = self.cached(node, group, host.or_else(|| state.prefix(path)).unwrap_or_default());
        let (map, index) = (&state.mounts[at].map, state.applied_index());
        let (leader, term) = group.consensus.leader();
        let leader = leader.filter(|_| has_leader(group));
        let leader = leader.map_or_else(|| "null".into(), |leader| leader.to_string());
        let (bytes, keys) = (map.bytes(), map.len());
        let value = format!(
            r#"{{{cached},"leader":{leader},"term":{term},"index":{index},"store_bytes":{bytes},"store_keys":{keys}}}"#
        );
        Some(Header { name: CLUSTER.into(), value: value.into_bytes() })
    }

    /// `host_or_path` is a host name or the module's path; it is empty for the module at `/`.
    fn cached(&self, node: NodeId, group: &Group, host_or_path: &str) -> Arc<str> {
        let mut cached = self.cached.lock();
        let Cache { by_host_or_path, .. } = match &mut *cached {
            Some(known) if known.since.elapsed() < CACHE_TTL && known.by_host_or_path.len() < CACHED_MAX => known,
            old => old.insert(Cache { since: Instant::now(), by_host_or_path: HashMap::new() }),
        };
        if let Some(text) = by_host_or_path.get(host_or_path) {
            return text.clone();
        }
        let raft = group.consensus.status();
        let members = raft.members.iter().map(|(id, member, votes)| Member {
            id: *id,
            address: group.consensus.client_url_of(*id).map(|url| module_url(&url, host_or_path)),
            peer_address: &member.address,
            learner: !votes,
        });
        let cluster = raft.cluster.map_or_else(String::new, |cluster| format!("{cluster:016x}"));
        let document = json!({ "cluster": cluster, "node": node, "members": members.collect::<Vec<_>>() }).to_string();
        let text: Arc<str> = document.trim_start_matches('{').strip_suffix('}').expect("it is an object").into();
        by_host_or_path.insert(host_or_path.into(), text.clone());
        text
    }
}

/// The module's URL on the node at `url`, for a client that uses this host name or path. The bare node URL would lead
/// to another module.
fn module_url(url: &str, host_or_path: &str) -> String {
    match url.split_once("://") {
        Some((scheme, _)) if !host_or_path.is_empty() && !host_or_path.starts_with('/') => {
            format!("{scheme}://{host_or_path}")
        }
        _ => format!("{url}{host_or_path}"),
    }
}

#[cfg(test)]
mod tests {
    use super::module_url;

    #[test]
    fn module_url_uses_host_name_or_path() {
        for (host_or_path, url) in [
            ("", "https://10.0.0.1:8080"),
            ("/team-a", "https://10.0.0.1:8080/team-a"),
            ("team-a.example:8443", "https://team-a.example:8443"),
        ] {
            assert_eq!(module_url("https://10.0.0.1:8080", host_or_path), url);
        }
    }
}
