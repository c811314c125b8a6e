//! The HTTP servers of a node: the client port, the admin port and the metrics port.
//!
//! This crate owns every client socket and every status code. It checks a request against the limits, authenticates and
//! authorizes it, and turns it into a command (write), a query (read) or a call of a built-in endpoint under `/_/`. It
//! never executes a request or waits for consensus itself: the node does that, behind [`Api`] and [`Admin`].
//!
//! Start with `listener/server.rs` (connections), then `requests/route.rs` (one request), `requests/bulk.rs` (batch requests), `problem.rs`
//! (errors) and `admin.rs` (the admin port). A write continues in the crate `raftlet-batcher`.

mod admin;
mod api;
mod app;
mod auth;
mod endpoints;
mod listener;
mod problem;
mod requests;
mod streaming;
pub mod text;

#[cfg(test)]
mod tests;

pub use admin::{Admin, Backup, BackupFile, Chunks, DataError, DataResponse, ModuleChange, ModuleLines, TokenRequest};
pub use api::{Admission, Api, Client, Consistency, Signer};
pub use auth::authentication::{Authenticator, TOKEN_PREFIX};
pub use auth::client_ca::ClientCa;
pub use auth::client_certificate::{CertificateMatch, ClientCertificates};
pub use endpoints::module_client;
pub use endpoints::probes::Probes;
pub use listener::server::{LAST_REQUEST_TIMEOUT, Server};
pub use listener::tls::{CertificateAuthority, Certificates, RENEW_AFTER, certificate_expiry};
