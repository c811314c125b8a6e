//! Maps each error to a problem document (`application/problem+json`, RFC 9457), whose `outcome` field tells the client
//! whether a write may have been applied. The problem types and their statuses are listed in `wit/contract/src/problems.rs`, and
//! `requests/reply.rs` turns a problem into a response.
//!
//! hyper itself rejects a request head that is malformed or too large, with 400, 414 or 431 and no body.

use hyper::StatusCode;

use raftlet_admin::{InvalidRequest, ProblemDocument};
use raftlet_contract::problems::{PROBLEMS, ProblemType};
use raftlet_program::RejectionCause;
use raftlet_program::{ChangeError, Failure, Outcome, RequestError, RequestId};

/// An error response from the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) status: StatusCode,
    pub(crate) kind: ProblemType,
    pub(crate) detail: String,
    pub(crate) outcome: Outcome,
    cause: RejectionCause,
    /// The request can be retried unchanged. Adds `Retry-After`.
    pub(crate) retry: bool,
    pub(crate) allow: Option<String>,
    /// The rest of the request won't be read, so the connection must be closed.
    pub(crate) close: bool,
    /// The request ID under which the nodes have logged the details.
    id: Option<String>,
}

// gRPC status codes.
pub(crate) const DEADLINE_EXCEEDED: u8 = 4;
pub(crate) const UNIMPLEMENTED: u8 = 12;
const UNAVAILABLE: u8 = 14;

impl From<InvalidRequest> for Problem {
    fn from(InvalidRequest { kind, detail, allow }: InvalidRequest) -> Self {
        Problem { allow, ..Problem::new(kind, detail) }
    }
}

impl Problem {
    pub(crate) fn new(kind: ProblemType, detail: impl Into<String>) -> Self {
        let status = StatusCode::from_u16(kind.status()).expect("the list has statuses of HTTP");
        let outcome = if kind.is_outcome_unknown() { Outcome::Unknown } else { Outcome::Rejected };
        let retry = status == StatusCode::SERVICE_UNAVAILABLE;
        Problem {
            status,
            kind,
            detail: detail.into(),
            outcome,
            retry,
            allow: None,
            close: false,
            id: None,
            cause: RejectionCause::Other,
        }
    }

    pub(crate) fn with_id(self, id: Option<RequestId>) -> Self {
        Problem { id: id.map(|id| id.to_string()), ..self }
    }

    /// The node could not execute a command, or doesn't know its outcome.
    pub(crate) fn from_command_error(error: &RequestError) -> Self {
        let kind = match error {
            RequestError::MemoryFull => ProblemType::StoreFull,
            RequestError::HookTooLarge { .. } => ProblemType::TooLarge,
            RequestError::Overloaded { .. } | RequestError::SubscriptionsFull => ProblemType::Overloaded,
            RequestError::NoLeader { .. } => ProblemType::NoLeader,
            RequestError::Bootstrapping => ProblemType::Founding,
            RequestError::NoModule => ProblemType::NoActiveModule,
            RequestError::ModuleBusy => ProblemType::ModuleBusy,
            RequestError::Outdated => ProblemType::ModuleChanged,
            RequestError::Starting => ProblemType::Starting,
            RequestError::ShuttingDown => ProblemType::ShuttingDown,
            RequestError::Lagging { .. } => ProblemType::Lagging,
            RequestError::LocalFault(_) => ProblemType::LocalFault,
            RequestError::DiskFull(_) => ProblemType::DiskFull,
            RequestError::Quarantined(_) => ProblemType::Quarantined,
            RequestError::Held(_) => ProblemType::Held,
            RequestError::Replaced => ProblemType::Replaced,
            RequestError::InDoubt => ProblemType::InDoubt,
            RequestError::Timeout { .. } => ProblemType::Timeout,
        };
        Problem { outcome: error.outcome(), ..Problem::new(kind, error.to_string()) }
    }

    /// Adds the request's position in its batch.
    pub(crate) fn with_batch_position(self, at: usize) -> Self {
        Problem { detail: format!("request {at}: {}", self.detail), ..self }
    }

    pub(crate) fn stream_ended(reason: &str) -> Self {
        Problem::new(ProblemType::StreamEnded, reason)
    }

    /// For an error that occurs after the command was applied, while the client waits for a streamed result. The client
    /// must not conclude that nothing happened.
    pub(crate) fn after_command(self) -> Self {
        Problem { status: StatusCode::GATEWAY_TIMEOUT, outcome: Outcome::Unknown, retry: false, ..self }
    }

    /// The node could not execute a query. Queries change nothing, so the outcome is always `rejected`.
    pub(crate) fn from_query_error(error: &RequestError) -> Self {
        let problem = Problem { outcome: Outcome::Rejected, ..Problem::from_command_error(error) };
        match error {
            RequestError::Timeout { waited_ms } => Problem {
                detail: format!("the read did not complete within {waited_ms} ms; it is safe to retry"),
                ..problem
            },
            _ => problem,
        }
    }

    /// A command or query failed without a response from its module. Any writes were rolled back.
    pub(crate) fn failed(failure: &Failure) -> Self {
        let kind = match failure {
            Failure::Trap(_) => ProblemType::ModuleTrap,
            Failure::OutOfFuel => ProblemType::OutOfFuel,
            Failure::OutOfMemory => ProblemType::OutOfMemory,
            Failure::InvalidReply(_) => ProblemType::InvalidReply,
            Failure::QueryTimeout => ProblemType::QueryTimeout,
            Failure::NoModule => ProblemType::NoModule,
            Failure::KeyReused => ProblemType::IdempotencyKeyReused,
            Failure::KeyUnverifiable => ProblemType::IdempotencyKeyUnverifiable,
            Failure::SessionExpired => ProblemType::ClientSessionExpired,
            Failure::NoRoute => ProblemType::NoRoute,
            Failure::KeysFull => ProblemType::IdempotencyKeysFull,
            Failure::StoreFull | Failure::MemoryFull => ProblemType::StoreFull,
            Failure::IndexNotReady(_) => ProblemType::IndexNotReady,
            Failure::Skipped => ProblemType::Skipped,
            // A 504, because the client must do the same as after a timeout: retry with the same key.
            Failure::ReplayBudget => ProblemType::ReplayBudget,
            Failure::BatchBudget => ProblemType::BatchBudget,
        };
        Problem::new(kind, failure.to_string())
    }

    /// The module returned a status outside 200 to 599. Its writes are kept.
    pub(crate) fn bad_module_status(status: u16) -> Self {
        let detail = format!("the module returned status {status}; it must be between 200 and 599");
        Problem::new(ProblemType::InvalidStatus, detail)
    }

    /// A response doesn't fit into the response to its batch. A command has already been applied.
    pub(crate) fn replies_too_large(is_query: bool) -> Self {
        if is_query {
            let detail = "the batch's responses have reached their size limit; send this read in another batch";
            return Problem::new(ProblemType::BatchBudget, detail);
        }
        let detail = "the write was applied, but the batch's responses have reached their size limit; if it has an \
                      idempotency key, send it again on its own to get the response";
        Problem::new(ProblemType::RepliesTooLarge, detail)
    }

    /// A batch contains an invalid request. None of its requests was executed.
    pub(crate) fn bad_batch(detail: impl Into<String>) -> Self {
        Problem::new(ProblemType::BadBatch, detail)
    }

    /// A batch exceeds a limit. None of its requests was executed.
    pub(crate) fn batch_too_large(detail: impl Into<String>) -> Self {
        Problem::new(ProblemType::TooLarge, detail)
    }

    pub(crate) fn bad_key(reason: impl Into<String>) -> Self {
        Problem::new(ProblemType::BadIdempotencyKey, reason)
    }

    pub(crate) fn unsupported_media_type(detail: impl Into<String>) -> Self {
        Problem::new(ProblemType::UnsupportedMediaType, detail)
    }

    /// Whether a retry may succeed soon.
    pub(crate) fn is_retryable(&self) -> bool {
        self.retry
    }

    /// The request has a `Content-Range`, and the module would mistake the part for the whole body.
    pub(crate) fn partial_body(detail: String) -> Self {
        Problem::new(ProblemType::PartialBody, detail)
    }

    pub(crate) fn body_too_large(limit_bytes: usize) -> Self {
        let detail = format!("the body exceeds the limit of {limit_bytes} bytes");
        Problem { close: true, ..Problem::new(ProblemType::TooLarge, detail) }
    }

    pub(crate) fn too_many_bodies() -> Self {
        let detail = "the node is receiving too many request bodies at once, in total or for this module; retry later";
        Problem { close: true, ..Problem::new(ProblemType::Overloaded, detail) }
    }

    pub(crate) fn too_many_streams(limit: usize) -> Self {
        let detail = format!("{limit} long-lived HTTP/2 streams are already open (--connections-max); retry later");
        Problem::new(ProblemType::Overloaded, detail)
    }

    pub(crate) fn body_too_slow() -> Self {
        Problem {
            close: true,
            ..Problem::new(ProblemType::SlowBody, "the request body arrived too slowly; retry on a new connection")
        }
    }

    pub(crate) fn body_broken(reason: &str) -> Self {
        let detail = format!("the request body can't be read: {reason}");
        Problem { close: true, ..Problem::new(ProblemType::BadBody, detail) }
    }

    /// A WebSocket text message is not UTF-8.
    pub(crate) fn invalid_text() -> Self {
        Problem::new(ProblemType::BadText, "the text message is not valid UTF-8; send binary data in a binary message")
    }

    pub(crate) fn too_many_headers(limit: usize) -> Self {
        Problem::new(ProblemType::TooManyHeaders, format!("the request exceeds the limit of {limit} headers"))
    }

    pub(crate) fn method_not_allowed(method: &str, allow: impl Into<String>) -> Self {
        InvalidRequest::method_not_allowed(method, allow.into()).into()
    }

    pub(crate) fn no_module(path: &str) -> Self {
        let detail = format!("no module serves {path}; `raftlet module list` shows the path of each module");
        Problem { close: true, ..Problem::new(ProblemType::NoModule, detail) }
    }

    pub(crate) fn not_found(path: &str) -> Self {
        InvalidRequest::not_found(path).into()
    }

    pub(crate) fn not_implemented(detail: &str) -> Self {
        Problem::new(ProblemType::NotImplemented, detail)
    }

    /// Authentication failed.
    pub(crate) fn unauthorized(detail: impl Into<String>) -> Self {
        Problem::new(ProblemType::UnknownCaller, detail)
    }

    /// The caller is authenticated, but not authorized.
    pub(crate) fn not_allowed(reason: impl Into<String>) -> Self {
        Problem::new(ProblemType::NotAllowed, reason)
    }

    pub(crate) fn by_host_only(path: &str) -> Self {
        let detail =
            format!("{path} belongs to a module that is only served at its own host name; see `raftlet module list`");
        Problem::new(ProblemType::ByHostOnly, detail)
    }

    /// A change to a module failed, and the current version stays active.
    pub(crate) fn not_deployed(reason: impl Into<String>) -> Self {
        Problem::new(ProblemType::NotDeployed, reason)
    }

    /// An administrative change was rejected.
    pub(crate) fn not_changed(reason: impl Into<String>) -> Self {
        Problem::new(ProblemType::NotChanged, reason)
    }

    /// An administrative change didn't succeed. `rejected` builds the problem if it had no effect.
    pub(crate) fn from_change_error(error: ChangeError, rejected: fn(String) -> Problem) -> Self {
        match error {
            ChangeError::Unknown(reason) => Problem::new(ProblemType::ChangeUnconfirmed, reason),
            ChangeError::Rejected(reason) => Problem { cause: reason.cause, ..rejected(reason.message) },
            ChangeError::Outdated => rejected(error.to_string()),
        }
    }

    pub(crate) fn not_ready(reason: impl Into<String>) -> Self {
        Problem::new(ProblemType::NotReady, reason)
    }

    /// A query that timed out gets `UNAVAILABLE` instead of `DEADLINE_EXCEEDED`, because gRPC clients such as etcd's
    /// retry only on that code.
    pub(crate) fn grpc_code(&self) -> u8 {
        match (self.status, self.outcome) {
            (StatusCode::GATEWAY_TIMEOUT, Outcome::Rejected) => UNAVAILABLE,
            (status, _) => code(status.as_u16()),
        }
    }

    pub(crate) fn to_json(&self) -> Vec<u8> {
        let document = ProblemDocument {
            cause: self.cause,
            r#type: format!("{PROBLEMS}{}", self.kind.name()),
            title: self.kind.title().into(),
            status: self.status.as_u16(),
            detail: self.detail.clone(),
            code: self.grpc_code(),
            message: self.detail.clone(),
            outcome: self.outcome,
            id: self.id.clone(),
        };
        serde_json::to_vec(&document).expect("strings and a number can always be written as JSON")
    }
}

/// The gRPC status code that corresponds to an HTTP status (`google/rpc/code.proto`).
pub(crate) fn code(status: u16) -> u8 {
    match status {
        400 | 415 | 422 => 3, // INVALID_ARGUMENT
        404 | 410 => 5,       // NOT_FOUND
        403 => 7,             // PERMISSION_DENIED
        413 | 429 | 507 => 8, // RESOURCE_EXHAUSTED
        409 | 412 => 9,       // FAILED_PRECONDITION
        405 | 501 => UNIMPLEMENTED,
        500 => 13,          // INTERNAL
        503 => UNAVAILABLE, // nothing has happened, and clients may try again
        401 => 16,          // UNAUTHENTICATED
        408 | 504 => DEADLINE_EXCEEDED,
        _ => 2, // UNKNOWN
    }
}
