//! The routes that a module declares. Every request is looked up here, and a gRPC service has a hundred of them.

use std::ops::Deref;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A route that the module declares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Route {
    pub method: String,
    pub path: String,
    pub summary: String,
    /// Whether this is a read-only POST, which the host runs as a query.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reads: bool,
}

impl Route {
    /// The path without its query parameters.
    pub fn pattern(&self) -> &str {
        self.path.split_once('?').map_or(&self.path, |(pattern, _)| pattern)
    }
}

/// A module's routes, in the order in which it declares them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Routes {
    all: Vec<Route>,
    /// The routes without path parameters: the hash of the pattern and the position, sorted.
    literal: Vec<(u32, usize)>,
    /// The positions of the other routes.
    parameterized: Vec<usize>,
}

impl Routes {
    /// The routes whose pattern matches a path, in no particular order.
    pub fn matching<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a Route> {
        let wanted = hash(path);
        let first = self.literal.partition_point(|(hash, _)| *hash < wanted);
        let literal = self.literal[first..].iter().take_while(move |(hash, _)| *hash == wanted).map(|(_, at)| at);
        let candidates = literal.chain(&self.parameterized).map(|at| &self.all[*at]);
        candidates.filter(move |route| raftlet_contract::matches_route(route.pattern(), path))
    }
}

/// FNV-1a. A collision only costs a comparison.
fn hash(path: &str) -> u32 {
    path.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

impl From<Vec<Route>> for Routes {
    fn from(all: Vec<Route>) -> Self {
        let (parameterized, literal): (_, Vec<_>) = (0..all.len()).partition(|at| all[*at].pattern().contains('{'));
        let mut literal: Vec<_> = literal.into_iter().map(|at| (hash(all[at].pattern()), at)).collect();
        literal.sort_unstable();
        Routes { all, literal, parameterized }
    }
}

impl Deref for Routes {
    type Target = [Route];

    fn deref(&self) -> &[Route] {
        &self.all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_index_matches_linear_scan() {
        let paths = |segments: &[&str]| -> Vec<String> {
            let pairs =
                segments.iter().flat_map(|first| segments.iter().map(move |second| format!("/{first}/{second}")));
            segments.iter().map(|only| format!("/{only}")).chain(pairs).collect()
        };
        let route = |path| Route { method: "POST".into(), path, summary: String::new(), reads: false };
        let patterns = paths(&["", "a", "b", "a", "{id}", "{*rest}", "a?x={x}", "a{"]);
        let routes = Routes::from(patterns.into_iter().map(route).collect::<Vec<_>>());
        for path in paths(&["", "a", "b", "c", "a/b", "{id}", "a{"]) {
            let mut found: Vec<_> = routes.matching(&path).map(std::ptr::from_ref).collect();
            found.sort();
            let scanned = routes.iter().filter(|route| raftlet_contract::matches_route(route.pattern(), &path));
            assert_eq!(found, scanned.map(std::ptr::from_ref).collect::<Vec<_>>(), "{path}");
        }
    }
}
