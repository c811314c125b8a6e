//! The built-in routes of both ports. The authorization matrix, the resource matrix and the canary test all go through this list, and
//! [`check`] compares it with the node's routing tables.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde_json::Value;

use self::Rule::*;
use crate::transports::{Call, Transport};

/// The callers that are authorized for a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    Public,
    /// Any valid token. The response shows only the modules in its scope.
    AnyToken,
    /// Any operator. The response shows only the modules in their scope.
    AnyOperator,
    /// An operator whose scope has the module that `at` names.
    ModuleOperator,
    ClusterOperator,
}

pub const CLIENT_PORT: &[(&str, Rule)] = &[
    ("GET /_/", AnyToken),
    ("GET /_/health", Public),
    ("GET /_/metrics", AnyToken),
    ("GET /_/openapi.json", AnyToken),
    ("GET /_/overview", AnyToken),
    ("GET /_/ready", Public),
    ("GET /_/status", AnyToken),
    ("POST /_/batch", AnyToken),
];

pub const ADMIN_PORT: &[(&str, Rule)] = &[
    ("GET /_/", ClusterOperator),
    ("DELETE /_/data", ModuleOperator),
    ("GET /_/data", ModuleOperator),
    ("POST /_/data", ModuleOperator),
    ("GET /_/data/export", ModuleOperator),
    ("GET /_/metrics", ClusterOperator),
    ("DELETE /_/modules", ClusterOperator),
    ("GET /_/modules", AnyOperator),
    ("POST /_/modules", ModuleOperator),
    ("POST /_/modules/ask/{path}", ModuleOperator),
    ("GET /_/modules/logs", AnyOperator),
    ("POST /_/modules/restore", ModuleOperator),
    ("POST /_/modules/rollback", ModuleOperator),
    ("GET /_/nodes", ClusterOperator),
    ("POST /_/nodes/invite", ClusterOperator),
    ("DELETE /_/nodes/invite/{invitation}", ClusterOperator),
    ("POST /_/nodes/rekey", ClusterOperator),
    ("POST /_/nodes/transfer-leadership", ClusterOperator),
    ("DELETE /_/nodes/{id}", ClusterOperator),
    ("POST /_/nodes/{id}/demote", ClusterOperator),
    ("POST /_/nodes/{id}/promote", ClusterOperator),
    ("GET /_/openapi.json", AnyOperator),
    ("GET /_/overview", ClusterOperator),
    ("GET /_/schedule", ClusterOperator),
    ("POST /_/schedule/resume", ClusterOperator),
    ("DELETE /_/schedule/{id}", ClusterOperator),
    ("POST /_/schedule/{id}", ClusterOperator),
    ("GET /_/snapshot", ModuleOperator),
    ("POST /_/snapshot", ClusterOperator),
    ("POST /_/sql", ModuleOperator),
    ("GET /_/sql/database", ModuleOperator),
    ("PUT /_/sql/database", ModuleOperator),
    ("GET /_/store", ModuleOperator),
    ("GET /_/tokens", ClusterOperator),
    ("POST /_/tokens", ClusterOperator),
    ("DELETE /_/tokens/{name}", ClusterOperator),
    ("POST /_/upgrade", ClusterOperator),
];

/// Fails unless the rows are exactly the port's routes.
pub fn check(port: SocketAddr, token: &str, rows: &[(&str, Rule)]) {
    let document = Transport::Http1.send(port, &Call::new("GET /_/openapi.json", "").with_token(Some(token))).json();
    let paths = document["paths"].as_object().expect("paths").iter().filter(|(path, _)| path.starts_with("/_/"));
    let methods = |(path, item): (&String, &Value)| -> Vec<String> {
        item.as_object().expect("methods").keys().map(|method| format!("{} {path}", method.to_uppercase())).collect()
    };
    let routes: BTreeSet<String> = paths.flat_map(methods).collect();
    assert_eq!(routes, rows.iter().map(|(route, _)| route.to_string()).collect(), "each route needs a row");
}

/// The method, path and query of a valid request to this route, for the module `at`. The node or token that it names doesn't exist.
pub fn example<'r>(route: &'r str, at: &str) -> (&'r str, String, String) {
    let (method, pattern) = route.split_once(' ').expect("a method and a path");
    let path = pattern.replace("{id}", "99").replace("{path}", "kv/secret").replace(['{', '}'], "");
    let query = match route {
        "POST /_/nodes/invite" => String::new(),
        "POST /_/nodes/transfer-leadership" => "to=99".into(),
        "POST /_/tokens" => "name=mine".into(),
        "DELETE /_/data" => format!("at={at}&key=secret"),
        _ => format!("at={at}"),
    };
    (method, path, query)
}
