//! Existing clients get the same responses: a node of the last release and a current node receive every request that
//! the last release documented, in the same order.

use std::collections::BTreeSet;
use std::fs;

use raftlet_tests::cluster::{Options, START_TIMEOUT};
use raftlet_tests::{Client, Cluster, Response, paths, released, wait};
use serde_json::Value;

/// `METHOD PATH`, headers after `; `, and after ` < ` a body; `@NAME` is the module of this name.
const CLIENT_REQUESTS: [&str; 40] = [
    "PUT /kv/a < one",
    "PUT /kv/a; If-Match: \"1\" < two",
    "PUT /kv/a; If-Match: \"1\" < three",
    "PUT /kv/a; If-None-Match: * < three",
    "PUT /kv/a; If-Match: two < three",
    "GET /kv/a",
    "GET /kv/a; If-None-Match: \"2\"",
    "HEAD /kv/a",
    "GET /kv/a?consistency=stale",
    "GET /kv/a?consistency=none",
    "GET /kv/nothing",
    "GET /kv/",
    "PUT /kv/b%2Fc?ttl=1d < for a day",
    "PUT /kv/b?ttl=soon < never",
    "GET /kv",
    "GET /kv?limit=1",
    "GET /kv?prefix=b&after=a&limit=10",
    "GET /kv?changes",
    "GET /kv?changes&prefix=a&after=1&limit=1",
    "GET /kv/a; Prefer: wait=1; If-None-Match: \"1\"",
    "DELETE /kv/a",
    "DELETE /kv/a",
    "PATCH /kv/a < x",
    "OPTIONS /kv/a",
    "PROPFIND /kv/a",
    "GET /elsewhere",
    "PUT /kv/once; Idempotency-Key: one < x",
    "PUT /kv/once; Idempotency-Key: one < x",
    "PUT /kv/once; Idempotency-Key: one < y",
    "PUT /kv/once; Idempotency-Key: \"one < y",
    "GET /_/",
    "GET /_/overview",
    "GET /_/health",
    "GET /_/ready",
    "GET /_/status",
    "GET /_/metrics",
    "GET /_/nothing",
    "POST /_/batch; Content-Type: application/x-ndjson < {\"method\":\"PUT\",\"path\":\"/kv/d\",\"body\":\"x\"}",
    "POST /_/batch; Content-Type: application/x-ndjson < {\"method\":\"GET\",\"path\":\"/kv/d\",\"body_base64\":\"\"}",
    "POST /_/batch; Content-Type: text/plain < {}",
];
const ADMIN_REQUESTS: [&str; 38] = [
    "GET /_/modules",
    "POST /_/modules?at=/counters&dry_run=true < @counter",
    "POST /_/modules?at=/counters&fuel_per_command=40000000; Raftlet-Settings: {\"COLOUR\":\"green\"} < @counter",
    "POST /_/modules?at=/counters < @counter2",
    "POST /_/modules/rollback?at=/counters",
    "POST /_/modules/rollback?at=/nowhere",
    "POST /_/modules?at=/wrong < no module",
    "GET /_/modules/logs",
    "GET /_/store?at=/&prefix=",
    "GET /_/store?at=/counters",
    "DELETE /_/modules?at=/counters",
    "DELETE /_/modules?at=/counters",
    "GET /_/nodes",
    "POST /_/nodes/invite?expires_in=60&learner=true",
    "POST /_/nodes/invite?replace=9",
    "DELETE /_/nodes/invite/nonsense",
    "POST /_/nodes/rekey",
    "POST /_/nodes/9/promote",
    "POST /_/nodes/9/demote",
    "DELETE /_/nodes/9",
    "POST /_/tokens?name=ci&role=read&path=/kv/",
    "POST /_/tokens?name=ci&role=read",
    "POST /_/tokens?name=other&role=nobody",
    "GET /_/tokens",
    "DELETE /_/tokens/ci",
    "DELETE /_/tokens/ci",
    "GET /_/schedule",
    "POST /_/schedule/1-0?at=/",
    "DELETE /_/schedule/1-0?at=/",
    "POST /_/schedule/resume",
    "POST /_/snapshot",
    "GET /_/snapshot",
    "GET /_/",
    "GET /_/metrics",
    "GET /_/status",
    "GET /_/nothing",
    "PUT /_/modules < x",
    "GET /kv/a",
];
/// A slow response is still the same response.
const ARGS: [&str; 2] = ["--admin-listen=127.0.0.1:0", "--request-timeout=5min"];
/// The fields of the host's errors that clients rely on.
const STABLE_ERROR_FIELDS: [&str; 3] = ["type", "status", "outcome"];
/// Headers that describe only the connection or the time.
const VOLATILE_HEADERS: [&str; 4] = ["date", "raftlet-index", "raftlet-term", "content-length"];

#[test]
fn requests_get_the_same_responses_as_from_the_last_release() {
    if !released::can_run() {
        return;
    }
    let options = |binary| Options { binary, args: ARGS.map(Into::into).into(), ..Options::default() };
    let old = Cluster::start_with(1, options(Some(released::binary())));
    let new = Cluster::start_with(1, options(None));
    let operators = |cluster: &Cluster| {
        let status = cluster.client(1).get("/_/status").expect("an answer").json();
        status["admin_address"].as_str().and_then(|address| address.parse().ok()).expect("an admin listener")
    };
    let mut differences = Vec::new();
    let mut compare = |old: std::net::SocketAddr, new: std::net::SocketAddr, requests: &[&str]| {
        for request in requests {
            let (old, new) = (send(old, request), send(new, request));
            if let Some(reason) = difference(request, &old, &new) {
                differences.push(format!("{request}: {reason}\nbefore {old}\nnow    {new}"));
            }
        }
    };
    compare(old.address(1), new.address(1), &CLIENT_REQUESTS);
    compare(operators(&old), operators(&new), &ADMIN_REQUESTS);
    assert!(differences.is_empty(), "{} answers differ:\n{}", differences.len(), differences.join("\n\n"));
}

fn send(address: std::net::SocketAddr, request: &str) -> Response {
    let (head, body) = request.split_once(" < ").unwrap_or((request, ""));
    let mut parts = head.split("; ");
    let (method, path) = parts.next().and_then(|line| line.split_once(' ')).expect("a method and a path");
    let headers: Vec<(&str, &str)> = parts.filter_map(|header| header.split_once(": ")).collect();
    let body = match body.strip_prefix('@') {
        Some(module) => fs::read(paths::guest(module)).expect("the module can be read"),
        None => body.into(),
    };
    // On a busy machine a node's disk may stall. Requests that it rejects meanwhile have no effect.
    wait::until(&format!("{request} is answered"), START_TIMEOUT, || {
        // The admin listener takes one request for each connection.
        let response = Client::new(address).response_timeout(START_TIMEOUT).request(method, path, &headers, &body);
        Some(response.unwrap_or_else(|e| panic!("{request}: {e:?}"))).filter(|response| response.status != 503)
    })
}

/// Describes a difference that could break a client of the old release.
fn difference(request: &str, old: &Response, new: &Response) -> Option<String> {
    if old.status != new.status {
        return Some("another status".into());
    }
    for (name, value) in old.headers.iter().filter(|(name, _)| !VOLATILE_HEADERS.contains(&&**name)) {
        match new.header(name) {
            None => return Some(format!("no header {name}")),
            Some(now) if name == "content-type" && now != value => return Some(format!("{name} is another one")),
            _ => {}
        }
    }
    if request.contains("/_/metrics") {
        let missing = names(old).difference(&names(new)).cloned().collect::<Vec<_>>();
        return (!missing.is_empty()).then(|| format!("no metrics {missing:?}"));
    }
    match (serde_json::from_slice::<Value>(&old.body), serde_json::from_slice::<Value>(&new.body)) {
        (Ok(old), Ok(new)) => json_incompatibility(&old, &new),
        // Pages for people, and backups.
        _ if request.contains(" /_/") => None,
        _ => (old.body != new.body).then(|| "another body".into()),
    }
}

/// The names of all metrics.
fn names(metrics: &Response) -> BTreeSet<String> {
    let text = String::from_utf8_lossy(&metrics.body);
    let lines = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    lines.map(str::to_owned).collect()
}

/// What a client of the old JSON would miss in the new one. Values such as times and digests may differ, but a
/// problem's type may not.
fn json_incompatibility(old: &Value, new: &Value) -> Option<String> {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => old.iter().find_map(|(name, old)| match new.get(name) {
            None => Some(format!("no member {name}")),
            Some(new) if STABLE_ERROR_FIELDS.contains(&&**name) && !old.is_object() && old != new => {
                Some(format!("another {name}"))
            }
            Some(new) => json_incompatibility(old, new).map(|reason| format!("{name}: {reason}")),
        }),
        (Value::Array(old), Value::Array(new)) => {
            old.iter().zip(new).find_map(|(old, new)| json_incompatibility(old, new))
        }
        // Nothing yet, or not any more.
        (Value::Null, _) | (_, Value::Null) => None,
        _ => (std::mem::discriminant(old) != std::mem::discriminant(new)).then(|| format!("{new} in place of {old}")),
    }
}
