//! The client's errors, and the parsing of a node's problem documents (RFC 9457).

use std::fmt;
use std::time::Duration;

use raftlet_contract::problems::{PROBLEMS, ProblemType};
use serde::Deserialize;

/// The content type of problem documents.
pub(crate) const PROBLEM_JSON: &str = "application/problem+json";

/// Why a request got no response from the module, and whether it may have taken effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A definite failure: the request had no effect and never will, so it is safe to send again.
    #[error("rejected without effect: {0}")]
    Rejected(Refusal),
    /// An indefinite failure: the command may have been applied, or may still be. This happens if the command has no
    /// idempotency key, or if no retry settled the outcome before the deadline. Queries never fail this way.
    #[error("the outcome is unknown: {0}")]
    Unknown(Refusal),
    /// The request or an option is invalid. Nothing was sent.
    #[error("invalid: {0}")]
    Invalid(String),
}

/// The cause of an [`Error::Rejected`] or [`Error::Unknown`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The HTTP status, or `None` if no node responded.
    pub status: Option<u16>,
    /// The error code: the last segment of the problem's `type`, such as `overloaded`, `no-leader` or `module-trap`.
    /// `docs/reference/errors.md` lists them, and later releases may add more.
    ///
    /// The client's own codes are `client-full` (too many pending requests), `deadline`, `unreachable` and `broken`
    /// (the connection closed before the response, or the response is malformed).
    pub kind: String,
    /// A human-readable explanation.
    pub detail: String,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(status) = self.status {
            write!(f, "{status} ")?;
        }
        write!(f, "{}: {}", self.kind, self.detail)
    }
}

impl Refusal {
    /// Whether the failure is temporary: 503 (with `Retry-After`), or 504 for a request that timed out.
    pub(crate) fn is_retryable(&self) -> bool {
        matches!(self.status, Some(503 | 504))
    }

    /// Whether another node may do better. An overloaded node or module is no reason to fail over.
    pub(crate) fn warrants_failover(&self) -> bool {
        !matches!(ProblemType::named(&self.kind), Some(ProblemType::Overloaded | ProblemType::ModuleBusy))
    }

    /// Whether the module has no space for the idempotency key, which also shows that it has no record of it.
    pub(crate) fn is_keys_full(&self) -> bool {
        self.kind == ProblemType::IdempotencyKeysFull.name()
    }

    /// Whether one request of a batch may have caused the rejection.
    pub(crate) fn may_be_caused_by_one_request(&self) -> bool {
        matches!(self.status, Some(400 | 403 | 413 | 414 | 431))
    }

    /// Creates an error that originates in the client.
    pub(crate) fn local(kind: &str, detail: impl Into<String>) -> Refusal {
        Refusal { status: None, kind: kind.to_owned(), detail: detail.into() }
    }
}

/// A node's error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) failure: Refusal,
    /// The request may have been applied.
    pub(crate) unknown: bool,
    /// The delay that the node asks for (`Retry-After`, RFC 9110 §10.2.3).
    pub(crate) wait: Option<Duration>,
}

impl Problem {
    /// Returns `None` if the response is not a node's problem document, but the module's own.
    pub(crate) fn read(status: u16, content_type: &str, body: &[u8]) -> Option<Problem> {
        #[derive(Deserialize)]
        struct Document {
            r#type: String,
            #[serde(default)]
            detail: String,
            outcome: String,
        }
        if status < 400 || content_type != PROBLEM_JSON {
            return None;
        }
        let document: Document = serde_json::from_slice(body).ok()?;
        let kind = document.r#type.strip_prefix(PROBLEMS)?.to_owned();
        let failure = Refusal { status: Some(status), kind, detail: document.detail };
        // Only `rejected` guarantees that nothing happened.
        Some(Problem { failure, unknown: document.outcome != "rejected", wait: None })
    }

    /// Reads the delay from `Retry-After`. HTTP dates are ignored.
    pub(crate) fn with_wait(self, retry_after: Option<&[u8]>) -> Problem {
        // Other requests used up the batch's budget, so an immediate retry can succeed.
        let value = retry_after.filter(|_| ProblemType::named(&self.failure.kind) != Some(ProblemType::BatchBudget));
        let seconds = value.and_then(|value| str::from_utf8(value).ok()?.trim().parse().ok());
        Problem { wait: seconds.map(|seconds: u64| Duration::from_secs(seconds.min(3600))), ..self }
    }

    /// Whether a retry is both useful and safe. `repeatable` means that it is safe even if the request was applied.
    pub(crate) fn is_retryable(&self, repeatable: bool) -> bool {
        (repeatable || !self.unknown) && self.failure.is_retryable()
    }

    pub(crate) fn into_error(self) -> Error {
        if self.unknown { Error::Unknown(self.failure) } else { Error::Rejected(self.failure) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OVERLOADED: &str =
        r#"{"type":"/_/problems/overloaded","title":"t","status":503,"detail":"full","outcome":"rejected"}"#;

    #[test]
    fn problem_document_determines_outcome_and_retry() {
        let problem = Problem::read(503, PROBLEM_JSON, OVERLOADED.as_bytes()).unwrap();
        assert!(problem.is_retryable(false));
        let error = problem.into_error();
        assert_eq!(error.to_string(), "rejected without effect: 503 overloaded: full");
        let timeout = OVERLOADED.replace("rejected", "unknown").replace("overloaded", "timeout");
        let problem = Problem::read(504, PROBLEM_JSON, timeout.as_bytes()).unwrap();
        assert!(problem.is_retryable(true), "with a key it happens once");
        assert!(!problem.is_retryable(false) && matches!(problem.into_error(), Error::Unknown(_)));
        let trap = OVERLOADED.replace("overloaded", "module-trap");
        assert!(!Problem::read(500, PROBLEM_JSON, trap.as_bytes()).unwrap().is_retryable(true));
    }

    #[test]
    fn unrecognized_outcome_is_treated_as_unknown() {
        let odd = OVERLOADED.replace("rejected", "maybe");
        assert!(Problem::read(503, PROBLEM_JSON, odd.as_bytes()).unwrap().unknown);
    }

    #[test]
    fn module_response_is_not_parsed_as_node_problem() {
        let module_problem = OVERLOADED.replace("/_/problems/", "https://example.org/");
        for (status, content_type, body) in [
            (503, PROBLEM_JSON, module_problem.as_str()),
            (503, PROBLEM_JSON, "{}"),
            (503, PROBLEM_JSON, "oh"),
            (503, "application/json", OVERLOADED),
            (200, PROBLEM_JSON, OVERLOADED),
        ] {
            assert_eq!(Problem::read(status, content_type, body.as_bytes()), None, "{status} {content_type} {body}");
        }
    }
}
