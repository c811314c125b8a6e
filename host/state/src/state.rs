//! The state as readers see it, where each module is as far as it has got, and consistent copies of it, where all
//! modules are at the same entry.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use raftlet_contract::Batch;
use raftlet_program::{MIXED_QUEUES, Route};
use tokio::sync::watch;

use crate::{ClusterState, EntryContext, Mount, Mounts, ROOT};

/// See [`State::may_have`].
const FEW_MODULES: usize = 16;

/// The latest state of this node. It also signals when there is a newer one.
pub type View = watch::Receiver<Arc<State>>;

/// The cluster's state, and the latest state of each module. A module may lag behind the cluster ([`Mount::lag`]).
/// Cloning is cheap.
#[derive(Clone, Default)]
pub struct State {
    pub cluster: ClusterState,
    pub mounts: Mounts,
    /// For the node's status: the digest chain, if no module lags.
    pub settled_digest: Option<[u8; 32]>,
}

/// A state in which every module has applied exactly the entries that the cluster has. Only such a state can be written
/// to a snapshot, or compared with another node's.
#[derive(Clone, Default)]
pub struct ConsistentState {
    pub state: State,
    /// The digest chain over all entries so far.
    pub digest: [u8; 32],
}

impl Deref for State {
    type Target = ClusterState;

    fn deref(&self) -> &ClusterState {
        &self.cluster
    }
}

impl Deref for ConsistentState {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

/// How far each module is.
impl State {
    /// The last entry that the module at this position has applied.
    pub fn context_of(&self, at: usize) -> EntryContext {
        self.mounts[at].lag.map_or_else(|| self.context(), |lag| lag.applied)
    }

    /// Like [`State::context_of`], for the module with exactly this path.
    pub fn find_context(&self, path: &str) -> Option<EntryContext> {
        self.find(path).ok().map(|at| self.context_of(at))
    }

    /// The oldest [`State::context_of`] among the modules that serve a batch.
    pub fn context_of_batch(&self, batch: &[u8]) -> EntryContext {
        let lags = self.affected(batch, |mount| mount.lag.is_some()).filter_map(|mount| mount.lag);
        lags.map(|lag| lag.applied).min_by_key(|applied| applied.log_id.index).unwrap_or_else(|| self.context())
    }

    /// Whether the modules that serve these paths have applied this entry. Without paths, whether all modules have.
    pub fn covers(&self, paths: &[&str], index: u64) -> bool {
        let is_behind = |mount: &Arc<Mount>| mount.lag.is_some_and(|lag| lag.applied.log_id.index < index);
        let is_affected = |path: &&str| self.route(path).is_some_and(|(at, _)| is_behind(&self.mounts[at]));
        self.applied.is_some_and(|applied| applied.index >= index)
            && match paths {
                [] => !self.mounts.iter().any(is_behind),
                _ => !self.may_have(is_behind) || !paths.iter().any(is_affected),
            }
    }

    /// False only if no module meets a condition. A few modules are checked sooner than the requests of a batch.
    fn may_have(&self, condition: impl Fn(&Arc<Mount>) -> bool) -> bool {
        self.mounts.len() > FEW_MODULES || self.mounts.iter().any(condition)
    }

    /// Whether a module that serves a request of this batch meets a condition.
    pub fn any_module_of(&self, batch: &[u8], condition: impl Fn(&Mount) -> bool) -> bool {
        self.affected(batch, condition).next().is_some()
    }

    fn affected<'a>(&'a self, batch: &'a [u8], condition: impl Fn(&Mount) -> bool) -> impl Iterator<Item = &'a Mount> {
        let batch = self.may_have(|mount| condition(mount)).then(|| Batch::access(batch).ok()).flatten();
        let requests = batch.into_iter().flat_map(|batch| batch.commands.iter());
        let mounts = requests.filter_map(|request| Some(&*self.mounts[self.route(&request.path)?.0]));
        mounts.filter(move |mount| condition(mount))
    }
}

/// Looking up modules.
impl State {
    pub fn mount(&self, path: &str) -> Option<&Mount> {
        self.find(path).ok().map(|at| &*self.mounts[at])
    }

    /// The index of the module with exactly this path, or else its insertion point.
    pub fn find(&self, path: &str) -> Result<usize, usize> {
        self.mounts.find(path)
    }

    /// Returns the index of the module that serves a path, and the path relative to that module.
    pub fn route<'p>(&self, path: &'p str) -> Option<(usize, &'p str)> {
        self.mounts.serving(path)
    }

    /// If there are several modules, the key of the request queues of the one that serves `path`.
    pub fn queue_key(&self, path: &str) -> Option<u64> {
        if self.mounts.len() < 2 {
            return None;
        }
        Some(queue_key(&self.mounts[self.route(path)?.0]))
    }

    /// The [`State::queue_key`] of a batch. A batch for several modules waits for the slowest of them, so it uses none
    /// of their queues, but one of [`MIXED_QUEUES`] others.
    pub fn queue_key_of_batch(&self, batch: &[u8]) -> Option<u64> {
        let modules = self.queue_keys_of_batch(batch);
        let key = modules.iter().copied().reduce(u64::wrapping_add)?;
        Some(if modules.len() == 1 { key } else { key % MIXED_QUEUES })
    }

    /// The [`State::queue_key`] of each module that serves a request of this batch.
    pub fn queue_keys_of_batch(&self, batch: &[u8]) -> BTreeSet<u64> {
        let batch = (self.mounts.len() > 1).then(|| Batch::access(batch).ok()).flatten();
        let requests = batch.into_iter().flat_map(|batch| batch.commands.iter());
        let positions: BTreeSet<usize> = requests.filter_map(|request| Some(self.route(&request.path)?.0)).collect();
        positions.into_iter().map(|at| queue_key(&self.mounts[at])).collect()
    }

    /// The queue keys of all modules.
    pub fn queue_keys(&self) -> BTreeSet<u64> {
        self.mounts.iter().map(|mount| queue_key(mount)).collect()
    }

    /// The path of the module that serves `path`, unless that is `/`.
    pub fn prefix(&self, path: &str) -> Option<&str> {
        let (at, _) = self.route(path)?;
        Some(self.mounts[at].path()).filter(|prefix| *prefix != ROOT)
    }

    /// The lowercase names of the extra request headers that the module at `path` needs, or None if no module serves
    /// it. Without a path, returns those of all modules.
    pub fn request_headers(&self, path: Option<&str>) -> Option<Arc<[String]>> {
        let requested = |mount: &Arc<Mount>| mount.module.compiled.description().request_headers.clone();
        match (path, self.mounts.only()) {
            (_, Some(only)) if only.path() == ROOT => Some(requested(only)),
            (Some(path), _) => self.route(path).map(|(at, _)| requested(&self.mounts[at])),
            (None, _) => Some(self.mounts.request_headers()),
        }
    }

    /// The error and metric name mapping of the module that serves a path.
    pub fn words(&self, path: &str) -> Arc<[(String, String)]> {
        let module = self.route(path).map(|(at, _)| &self.mounts[at].module);
        module.map(|module| module.compiled.description().words.clone()).unwrap_or_default()
    }

    /// Whether the module declares a POST to this path as read-only.
    pub fn reads(&self, path: &str) -> bool {
        let Some((at, path)) = self.route(path) else { return false };
        let routes = &self.mounts[at].module.compiled.description().routes;
        routes.matching(path).any(|route| route.reads)
    }

    /// The methods that the module declares for this path. Empty if it declares no matching route.
    pub fn methods(&self, path: &str) -> BTreeSet<String> {
        let Some((at, path)) = self.route(path) else { return BTreeSet::new() };
        let routes = &self.mounts[at].module.compiled.description().routes;
        let method = |route: &Route| route.method.clone();
        let exactly: BTreeSet<String> = routes.matching(path).map(method).collect();
        if !exactly.is_empty() {
            return exactly;
        }
        // The key-value module's keys may have slashes.
        let matches_with_slashes = |route: &&Route| {
            let open = route.pattern().rsplit_once('/').filter(|(_, last)| last.starts_with('{'));
            open.is_some_and(|(before, _)| raftlet_contract::matches_route(&format!("{before}/{{*}}"), path))
        };
        routes.iter().filter(matches_with_slashes).map(method).collect()
    }

    /// The total execution time of the current modules on this node.
    pub fn execution_time(&self) -> Duration {
        self.mounts.iter().map(|mount| mount.execution_time).sum()
    }

    /// Keys in all stores.
    pub fn keys(&self) -> u64 {
        self.mounts.iter().map(|mount| mount.map.len()).sum()
    }

    /// Bytes of keys and values in all stores.
    pub fn bytes(&self) -> u64 {
        self.mounts.iter().map(|mount| mount.map.bytes()).sum()
    }
}

/// A later module at the same path gets another key, so it inherits no backlog.
fn queue_key(mount: &Mount) -> u64 {
    let mut hasher = DefaultHasher::new();
    (mount.path(), mount.since).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use raftlet_contract::{Batch, Method, Request};

    use crate::testing::with_modules;

    #[test]
    fn routing_picks_longest_matching_path() {
        let state = with_modules(&["/", "/a", "/a-b", "/a/b", "/c"]);
        let route = |path| state.route(path).map(|(at, rest)| (state.mounts[at].path(), rest));
        for (path, module, relative_path) in [
            ("/", "/", "/"),
            ("/x/a", "/", "/x/a"),
            ("/a", "/a", "/"),
            ("/a/", "/a", "/"),
            ("/a/x", "/a", "/x"),
            ("/ab", "/", "/ab"),
            ("/a-b/x", "/a-b", "/x"),
            ("/a/b", "/a/b", "/"),
            ("/a/bc", "/a", "/bc"),
            ("/a/b/c", "/a/b", "/c"),
            ("/c/c", "/c", "/c"),
        ] {
            assert_eq!(route(path), Some((module, relative_path)), "{path}");
        }
        assert_eq!(with_modules(&["/a"]).route("/b"), None);
    }

    #[test]
    fn mixed_batch_uses_separate_queue() {
        let state = with_modules(&["/a", "/b", "/c"]);
        let key = |paths: &[&str]| {
            let request = |path: &&str| {
                let (query, headers, body) = Default::default();
                Request { method: Method::Put, path: (*path).into(), query, headers, body }
            };
            state.queue_key_of_batch(&Batch { commands: paths.iter().map(request).collect() }.to_bytes()).unwrap()
        };
        assert_eq!((Some(key(&["/a/1", "/a/2"])), key(&["/a", "/b"])), (state.queue_key("/a"), key(&["/b", "/a"])));
        assert!(!state.queue_keys().contains(&key(&["/a", "/b"])) && key(&["/a", "/b"]) != key(&["/a", "/c"]));
        assert!(key(&["/a", "/b", "/c"]) < super::MIXED_QUEUES);
    }
}
