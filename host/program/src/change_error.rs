//! The errors of operators' requests.

use raftlet_budget::Canceled;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::LocalFault;

/// Why an input or a change was rejected. The message is for people, and code looks only at the cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Rejection {
    pub cause: RejectionCause,
    pub message: String,
}

/// The causes that a caller can react to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RejectionCause {
    /// The data at the path belongs to a module with another name.
    OtherModule,
    /// The module's function `migrate` has failed.
    Migration,
    /// A SQL migration has failed, or differs from the one that was applied.
    SqlMigration,
    /// Lines of an import are invalid. The message has a line for each.
    BadLines,
    /// The module was changed concurrently.
    Outdated,
    #[default]
    #[serde(other)]
    Other,
}

impl RejectionCause {
    pub fn with(self, message: impl Into<String>) -> Rejection {
        Rejection { cause: self, message: message.into() }
    }

    pub fn is_other(&self) -> bool {
        *self == RejectionCause::Other
    }
}

macro_rules! rejections {
    ($($error:ty),*) => {$(
        impl From<$error> for Rejection {
            fn from(error: $error) -> Self {
                RejectionCause::Other.with(error.to_string())
            }
        }
    )*};
}

rejections!(String, &str, Canceled, LocalFault);

impl From<Rejection> for String {
    fn from(rejection: Rejection) -> String {
        rejection.message
    }
}

/// Why an operator's change didn't succeed. Each variant has one [`crate::Outcome`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("the module was changed concurrently; this change was not applied and is safe to retry")]
    Outdated,
    /// The change had no effect and never will.
    #[error("{0}")]
    Rejected(Rejection),
    /// The change may have taken effect or may still do so, completely or in part.
    #[error("{0}")]
    Unknown(String),
}

impl ChangeError {
    /// Rewrites the message, and keeps the outcome.
    #[must_use]
    pub fn map_message(self, message: impl FnOnce(String) -> String) -> Self {
        match self {
            ChangeError::Outdated => self,
            ChangeError::Rejected(reason) => ChangeError::Rejected(reason.cause.with(message(reason.message))),
            ChangeError::Unknown(reason) => ChangeError::Unknown(message(reason)),
        }
    }

    /// The error of an operation whose earlier step has taken effect, as `done` says. It is never a rejection.
    #[must_use]
    pub fn after(self, done: &str) -> Self {
        ChangeError::Unknown(format!("{done}, but the next step didn't complete: {self}"))
    }
}

/// For checks that run before anything is proposed.
impl<E: Into<Rejection>> From<E> for ChangeError {
    fn from(error: E) -> Self {
        match error.into() {
            Rejection { cause: RejectionCause::Outdated, .. } => ChangeError::Outdated,
            rejection => ChangeError::Rejected(rejection),
        }
    }
}
