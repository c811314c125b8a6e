//! Version compatibility between peers. Each node reports its release, highest feature level and CPU architecture in
//! the handshake. Adjacent releases can work together indefinitely. An incompatible peer is rejected before the first
//! frame, with a message that says what to do.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use futures_util::future::join_all;
use hyper::HeaderMap;
use parking_lot::Mutex;
use raftlet_entry::{FIRST_LEVEL, LEVEL, Member, NodeId};
use raftlet_program::Rejection;
use raftlet_state::Feature;

use crate::network::handshake::Peers;

/// Handshake headers, sent by both sides. Release 0.1.0 sends none of them.
const VERSION: &str = "raftlet-version";
const LEVEL_HEADER: &str = "raftlet-level";
const FIRST_RELEASE: &str = "0.1.0";
/// The CPU architecture. Releases before 0.3.0 don't send it, and were packaged only for x86_64.
const PROCESSOR: &str = "raftlet-processor";
const FIRST_PROCESSOR: &str = "x86_64";
/// From this feature level, modules compute the same results on all architectures.
const MIXED_ARCH_LEVEL: u32 = Feature::CountedStack.level();
/// The URL at which clients reach the node.
const CLIENT_URL: &str = "raftlet-client-url";

/// Describes the binary that a node runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Build {
    pub version: String,
    /// The highest feature level that it supports.
    pub level: u32,
    pub processor: String,
}

/// The builds that the peers reported in their last handshakes.
#[derive(Default)]
pub struct Builds {
    /// Returns the cluster's feature level. Set once Raft runs.
    pub level: OnceLock<Box<dyn Fn() -> u32 + Send + Sync>>,
    /// The URL at which clients reach this node. Set before Raft runs.
    pub client_url: OnceLock<String>,
    reported: Mutex<BTreeMap<NodeId, (Build, Option<String>)>>,
}

impl Build {
    pub fn local() -> Build {
        Build { version: env!("CARGO_PKG_VERSION").into(), level: LEVEL, processor: std::env::consts::ARCH.into() }
    }

    pub(crate) fn read(headers: &HeaderMap) -> Build {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let level = text(LEVEL_HEADER).and_then(|level| level.parse().ok()).unwrap_or(FIRST_LEVEL);
        let processor = text(PROCESSOR).unwrap_or(FIRST_PROCESSOR).into();
        Build { version: text(VERSION).unwrap_or(FIRST_RELEASE).into(), level, processor }
    }

    pub fn headers(&self) -> [(&'static str, String); 3] {
        [(VERSION, self.version.clone()), (LEVEL_HEADER, self.level.to_string()), (PROCESSOR, self.processor.clone())]
    }

    /// Whether both are the same release, regardless of the architecture.
    pub fn is_same(&self, other: &Build) -> bool {
        (&self.version, self.level) == (&other.version, other.level)
    }

    /// Returns why this build can't work with `other` in a cluster at the feature level `level`, if it can't.
    pub(crate) fn incompatibility(&self, level: u32, other: &Build) -> Option<String> {
        let (version, newer) = (&self.version, self.level.max(other.level));
        if self.level < level {
            let other = &other.version;
            return Some(format!(
                "it runs raftlet {version}, but this cluster was upgraded to feature level {level}, which that \
                 release doesn't support; start it with raftlet {other}"
            ));
        }
        let older = self.level.min(other.level);
        // A node that doesn't know the cluster's level yet assumes the first one, and leaves this check to the others.
        if self.processor != other.processor
            && (older < MIXED_ARCH_LEVEL || level < MIXED_ARCH_LEVEL && level > FIRST_LEVEL)
        {
            return Some(format!(
                "it runs on {}, but other nodes run on {}: mixing CPU architectures requires feature level {MIXED_ARCH_LEVEL}; \
                 run `raftlet cluster upgrade` on the cluster first",
                self.processor, other.processor
            ));
        }
        (newer > older + 1).then(|| {
            format!(
                "it runs raftlet {version}, but other nodes run {}: only adjacent releases are compatible; first \
                 upgrade all older nodes to the release that was skipped, and run `raftlet cluster upgrade`",
                other.version
            )
        })
    }
}

impl Builds {
    /// The headers that describe this node in a handshake.
    pub(crate) fn headers(&self) -> impl Iterator<Item = (&'static str, String)> {
        Build::local().headers().into_iter().chain(self.client_url.get().map(|url| (CLIENT_URL, url.clone())))
    }

    /// Records a peer's build from its handshake headers.
    ///
    /// # Errors
    /// The peer is incompatible.
    pub(crate) fn record(&self, node: NodeId, headers: &HeaderMap) -> Result<(), String> {
        let url = headers.get(CLIENT_URL).and_then(|url| url.to_str().ok()).map(str::to_owned);
        self.reported.lock().insert(node, (Build::read(headers), url));
        self.check(headers).map_err(|reason| format!("node {node} is incompatible: {reason}"))
    }

    /// # Errors
    /// The build that these headers describe is incompatible with this node or the cluster.
    pub(crate) fn check(&self, headers: &HeaderMap) -> Result<(), String> {
        let level = self.level.get().map_or(FIRST_LEVEL, |level| level());
        Build::read(headers).incompatibility(level, &Build::local()).map_or(Ok(()), Err)
    }

    /// The build that a node reported in its last handshake.
    pub fn of(&self, node: NodeId) -> Option<Build> {
        Some(self.reported.lock().get(&node)?.0.clone())
    }

    /// Whether that build supports this feature level.
    pub fn supports(&self, node: NodeId, level: u32) -> bool {
        self.reported.lock().get(&node).is_some_and(|(build, _)| build.level >= level)
    }

    /// The client URL that a node reported in its last handshake, if any.
    pub fn client_url_of(&self, node: NodeId) -> Option<String> {
        self.reported.lock().get(&node)?.1.clone()
    }
}

impl Peers {
    /// Connects to these members and returns their current builds, or why a member is unreachable.
    pub async fn builds_now(&self, members: &[(NodeId, Member)]) -> Vec<(NodeId, Result<Build, Rejection>)> {
        let fetch_build = async |(node, member): &(NodeId, Member)| {
            let connected = self.dial(*node, Some(member)).await;
            (
                *node,
                connected.map(|_| self.builds.of(*node).expect("it was just met")).map_err(|e| e.to_string().into()),
            )
        };
        join_all(members.iter().map(fetch_build)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_releases_are_compatible_until_level_is_raised() {
        let build = |level: u32| Build { version: format!("0.{level}.0"), level, processor: "x86_64".into() };
        let incompatibility = |remote, level, local| build(remote).incompatibility(level, &build(local));
        for (remote, local) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
            assert_eq!(incompatibility(remote, 1, local), None, "{remote} {local}");
        }
        assert!(incompatibility(1, 2, 2).unwrap().contains("start it with raftlet 0.2.0"));
        for (remote, local) in [(1, 3), (3, 1)] {
            assert!(incompatibility(remote, 1, local).unwrap().contains("skipped"), "{remote} {local}");
        }
    }

    #[test]
    fn mixed_architectures_require_feature_level_3() {
        let build = |level, processor: &str| Build { version: "0".into(), level, processor: processor.into() };
        let is_rejected = |level, other| {
            let incompatibility = build(3, "aarch64").incompatibility(level, &build(other, "x86_64"));
            incompatibility
                .is_some_and(|reason| reason.contains("runs on aarch64") && reason.contains("cluster upgrade"))
        };
        assert!(is_rejected(2, 3) && is_rejected(1, 2), "a member refuses it, or it sees that an older one can't know");
        assert!(!is_rejected(3, 3) && !is_rejected(1, 3), "it learns the level only when it has joined");
    }

    #[test]
    fn missing_headers_mean_first_release() {
        let headers_of = |build: &Build| {
            let pairs = build.headers().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            HeaderMap::from_iter(pairs)
        };
        assert_eq!(Build::read(&headers_of(&Build::local())), Build::local());
        assert_eq!(
            Build::read(&HeaderMap::new()),
            Build { version: "0.1.0".into(), level: 1, processor: "x86_64".into() }
        );
    }
}
