//! What Raftlet's host and its modules must agree on: the types of requests and responses, header names, limits, error
//! types, the keys of records, SQL's values, and cryptography.
//!
//! The host and the client depend on this crate, and never on an SDK. Modules use `raftlet-machine`, which re-exports it.

#[cfg(feature = "crypto")]
pub mod crypto;
mod feed_part;
mod headers;
pub mod limits;
pub mod percent_encoding;
pub mod problems;
#[doc(hidden)]
pub mod record_keys;
mod reply;
mod request;
mod routes;
pub mod sql;
mod types;

pub use feed_part::FeedPart;
pub use headers::*;
pub use routes::{evades, matches_route};
pub use types::*;
