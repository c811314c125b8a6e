//! An asynchronous client for Raftlet clusters, built on Tokio.
//!
//! A *command* is a write request, and a *query* is a read request.
//!
//! - **Failover.** The client finds the leader, and finds it again when a node fails.
//! - **Batching.** Concurrent requests are sent together as one batch request. A lone request is sent immediately.
//! - **Retries.** Requests that a node rejects temporarily are retried until the deadline. A request that may already
//!   have been executed is retried only if that is safe: if it is a query, or a command with an idempotency key.
//! - **Outcomes.** An error says whether the command certainly had no effect ([`Error::Rejected`]) or may have been
//!   applied ([`Error::Unknown`]).
//!
//! ```no_run
//! # async fn example() -> Result<(), raftlet_client::Error> {
//! use raftlet_client::Client;
//!
//! let client = Client::new(["http://127.0.0.1:8080", "http://127.0.0.1:8081", "http://127.0.0.1:8082"])?;
//! let written = client.put("/kv/greeting", "hello").await?;
//! assert!(written.is_success());
//! assert_eq!(client.get("/kv/greeting").await?.body(), "hello");
//! # Ok(())
//! # }
//! ```
//!
//! [`Builder`] has all options. [`Client::subscribe`] streams the changes to a query's result, and [`Client::work`]
//! executes a module's tasks.

mod access;
mod client;
mod cluster;
mod encode;
mod error;
mod exchange;
pub mod http;
mod options;
mod queue;
mod reply;
mod request;
mod session;
mod subscription;
mod url;
mod work;
mod worker;

pub use access::Access;
pub use client::{Client, Consistency, Figures, Stats};
pub use error::{Error, Refusal};
pub use options::Builder;
pub use raftlet_contract::{Header, Method, Request};
pub use reply::{Replies, Reply};
/// The former name of [`with_idempotency_key`].
pub use request::with_idempotency_key as keyed;
pub use request::{request, with_idempotency_key};
pub use url::Url;
pub use work::Task;
