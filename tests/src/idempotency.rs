//! Commands with an `Idempotency-Key`: retries them until they get a response, and defines what all responses must have
//! in common.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::http::{Client, Failure, Response};

pub const KEY: &str = "idempotency-key";
pub const REPLAYED: &str = "idempotent-replayed";
/// The timeout for a command, including retries during an election.
pub const RETRY_TIMEOUT: Duration = crate::wait::LONG;

/// Status, headers and body.
pub type ReplayedParts = (u16, Vec<(String, String)>, Vec<u8>);

/// The parts of a response that a retry must reproduce. The rest describes the log entry or the time.
pub fn replayed_parts(response: &Response) -> ReplayedParts {
    let volatile_headers = ["connection", "date", "raftlet-index", "raftlet-term", REPLAYED, "retry-after"];
    let headers = response.headers.iter().filter(|(name, _)| !volatile_headers.contains(&name.as_str()));
    let is_problem = response.header("content-type") == Some("application/problem+json");
    let mut headers: Vec<(String, String)> = headers.cloned().collect();
    if !is_problem {
        return (response.status, headers, response.body.clone());
    }
    // Only the first response has the id of its log line. Binaries of feature level 1 omit the other two fields.
    let mut document = response.json();
    document.as_object_mut().expect("a document").retain(|name, _| !["id", "code", "message"].contains(&name.as_str()));
    headers.retain(|(name, _)| name != "content-length");
    (response.status, headers, document.to_string().into_bytes())
}

/// Sends the same request to each node in turn until the outcome is known.
#[track_caller]
pub fn retry_request(
    nodes: &[SocketAddr],
    first: usize,
    method: &str,
    target: &str,
    key: &str,
    body: &[u8],
) -> Response {
    retry_with_headers(nodes, first, method, target, &[(KEY, key)], body)
}

/// Sends the same JSON to each node in turn until the outcome is known.
#[track_caller]
pub fn retry_json(nodes: &[SocketAddr], first: usize, method: &str, target: &str, key: &str, body: &Value) -> Response {
    let headers = [(KEY, key), ("content-type", "application/json")];
    retry_with_headers(nodes, first, method, target, &headers, body.to_string().as_bytes())
}

/// The same with these headers, of which one has the key.
#[track_caller]
pub fn retry_with_headers(
    nodes: &[SocketAddr],
    first: usize,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Response {
    let deadline = Instant::now() + crate::wait::blocking();
    for node in (0..nodes.len()).cycle().skip(first % nodes.len()) {
        let mut client = Client::new(nodes[node]).response_timeout(Duration::from_secs(12));
        let last = match client.request(method, target, headers, body) {
            Ok(response) if !matches!(response.status, 503 | 504) => return response,
            Ok(rejected) => rejected.to_string(),
            Err(Failure::NotSent(e) | Failure::Broken(e)) => e.to_string(),
        };
        assert!(Instant::now() < deadline, "{method} {target} was never answered; at last: {last}");
        std::thread::sleep(Duration::from_millis(20));
    }
    unreachable!("the cycle doesn't end");
}
