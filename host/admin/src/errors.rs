//! Errors: of the parser, on the wire, and of the client.

use std::io;

use raftlet_contract::problems::{PROBLEMS, ProblemType};
use raftlet_program::{Outcome, RejectionCause};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A request that matches no route, has an invalid parameter, or isn't allowed.
#[derive(Debug, thiserror::Error)]
#[error("{detail}")]
pub struct InvalidRequest {
    pub kind: ProblemType,
    pub detail: String,
    /// For the header `Allow`.
    pub allow: Option<String>,
}

impl InvalidRequest {
    pub(crate) fn new(kind: ProblemType, detail: impl Into<String>) -> Self {
        InvalidRequest { kind, detail: detail.into(), allow: None }
    }

    pub fn not_found(path: &str) -> Self {
        Self::new(ProblemType::NotFound, format!("{path} is not a built-in endpoint; /_/openapi.json lists them"))
    }

    pub fn method_not_allowed(method: &str, allow: String) -> Self {
        let detail = format!("{method} is not among the allowed methods: {allow}");
        InvalidRequest { kind: ProblemType::MethodNotAllowed, detail, allow: Some(allow) }
    }

    pub(crate) fn repeated_parameter(name: &str) -> Self {
        Self::new(ProblemType::RepeatedParameter, format!("the parameter {name:?} is given more than once"))
    }

    pub(crate) fn not_deployed(detail: String) -> Self {
        Self::new(ProblemType::NotDeployed, detail)
    }

    pub(crate) fn not_changed(detail: impl Into<String>) -> Self {
        Self::new(ProblemType::NotChanged, detail)
    }
}

/// An error of the host (RFC 9457).
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub struct ProblemDocument {
    /// Identifies the error: `/_/problems/` followed by its name.
    pub r#type: String,
    /// A short summary of this type of error.
    pub title: String,
    /// The HTTP status code.
    pub status: u16,
    /// The cause of this occurrence.
    pub detail: String,
    /// The gRPC status code.
    #[serde(default)]
    pub code: u8,
    /// The same as `detail`, for clients of a gRPC gateway.
    #[serde(default)]
    pub message: String,
    pub outcome: Outcome,
    /// The request ID under which the nodes have logged the details.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(default, skip_serializing_if = "RejectionCause::is_other")]
    pub cause: RejectionCause,
}

impl ProblemDocument {
    pub fn is(&self, kind: ProblemType) -> bool {
        self.r#type.strip_prefix(PROBLEMS) == Some(kind.name())
    }
}

/// Why a call of the [`Client`](crate::Client) failed. Only after `Unknown` may it have had an effect.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("names, paths and numbers can't contain spaces or special characters: {0:?}")]
    InvalidName(String),
    /// There was no complete response of an admin port.
    #[error("{0}")]
    Unreachable(String),
    /// An error without a problem document, from a proxy or another server.
    #[error("unexpected response with status {status}: {text}")]
    Unexpected { status: u16, text: String },
    #[error("{detail}")]
    Rejected { status: u16, cause: RejectionCause, detail: String },
    #[error("{reason}\nthe outcome is unknown: the change may have been applied, or may still be applied\n{check}")]
    Unknown { reason: String, check: &'static str },
    /// The caller can't store a download.
    #[error("can't write the output: {0}")]
    Output(io::Error),
}
