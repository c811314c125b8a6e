//! Tells the operator when a change may or may not have taken effect, and how to find out. `admin_client.rs` does that for each
//! admin request. The etcd migration instead retries its requests, which are idempotent.

use std::fmt::Display;

use hyper::Method;
use raftlet_http::text::one_line;
use serde_json::Value;

/// The beginnings of the admin API's paths, and how to check the result of a change there. The first match applies.
const CHECKS: [(&str, &str); 12] = [
    ("/_/modules/restore", "check the module's data; restoring again would discard the writes since"),
    ("/_/module", "check with `raftlet module list` before you run the command again"),
    ("/_/sql/database", "check the data with `raftlet sql`; importing again would discard the writes since"),
    ("/_/sql", "check the data with a query before you run the statements again"),
    (
        "/_/data",
        "check with `raftlet data list`; importing the same file again is safe if no client has changed its keys",
    ),
    (
        "/_/tokens",
        "check with `raftlet token list`; the secret of a new token is lost, so revoke it and create it again",
    ),
    ("/_/schedule", "check with `raftlet schedule list`"),
    ("/_/upgrade", "check the feature level with `raftlet cluster status`, or run the command again"),
    ("/_/nodes/rekey", "it is safe to run the command again"),
    ("/_/nodes/invite", "it is safe to run the command again"),
    ("/_/nodes", "check with `raftlet node list`"),
    ("/", "check with `raftlet cluster status`"),
];

/// The error of a command that makes several changes, after some of them were applied. `done` says which.
pub fn partial(error: &anyhow::Error, done: impl Display) -> anyhow::Error {
    anyhow::anyhow!("{error:#}\nthe command was partly applied: {done}")
}

/// An admin request, as far as its outcome is concerned.
#[derive(Clone, Copy)]
pub struct Change {
    /// None if the request changes nothing.
    check: Option<&'static str>,
}

impl Change {
    pub fn of(method: &Method, target: &str) -> Change {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let has = |parameter: &str| query.split('&').any(|given| given == parameter);
        let is_read = method == Method::GET
            || has("dry_run=true")
            || path == "/_/sql" && !has("write=true")
            || path == "/_/nodes/invite";
        Change { check: CHECKS.iter().find(|(start, _)| !is_read && path.starts_with(start)).map(|(_, check)| *check) }
    }

    /// The error for a request that was sent, and whose result is not known for this reason.
    pub fn unknown(self, reason: impl Display) -> anyhow::Error {
        match self.check {
            Some(check) => anyhow::anyhow!(
                "{reason}\nthe outcome is unknown: the change may have been applied, or may still be applied\n\
                 {check}"
            ),
            None => anyhow::anyhow!("{reason}"),
        }
    }

    /// Fails if a response leaves the outcome unknown. A server error without a problem document comes from a proxy.
    pub fn check_response(self, status: u16, body: &[u8]) -> anyhow::Result<()> {
        if self.check.is_none() || status < 500 {
            return Ok(());
        }
        let problem = serde_json::from_slice::<Value>(body).unwrap_or_default();
        match (problem["outcome"].as_str(), problem["detail"].as_str()) {
            (Some("rejected"), _) => Ok(()),
            (_, Some(detail)) => Err(self.unknown(one_line(detail.replace('\n', "; ")))),
            (_, None) => Err(self.unknown(format_args!("unexpected response with status {status}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_without_a_rejection_has_an_unknown_outcome() {
        let is_unknown = |method, target, status, body: &str| {
            let result = Change::of(&method, target).check_response(status, body.as_bytes());
            result.is_err_and(|error| error.to_string().contains("the outcome is unknown"))
        };
        let (unknown, rejected) = (r#"{"outcome":"unknown","detail":"x"}"#, r#"{"outcome":"rejected","detail":"x"}"#);
        for (status, body, expected) in
            [(504, unknown, true), (502, "<html>", true), (503, rejected, false), (404, "", false)]
        {
            assert_eq!(is_unknown(Method::POST, "/_/sql?at=/&write=true", status, body), expected, "{status}");
            for target in ["/_/sql?at=/&write=false", "/_/modules?at=/&dry_run=true", "/_/nodes/invite?expires_in=5"] {
                assert!(!is_unknown(Method::POST, target, status, body), "{target}");
            }
            assert!(!is_unknown(Method::GET, "/_/modules", status, body));
        }
    }
}
