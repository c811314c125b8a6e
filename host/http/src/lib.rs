//! The HTTP servers of a node: the client port, the admin port and the metrics port.
//!
//! This crate owns every client socket and every status code. It checks a request against the limits, authenticates and
//! authorizes it, and turns it into a command (write), a query (read) or a call of a built-in endpoint under `/_/`. It
//! never executes a request or waits for consensus itself: the node does that, behind [`Api`] and [`Admin`].
//!
//! Start with `server.rs` (connections), then `route.rs` (one request), `bulk.rs` (batch requests), `problem.rs`
//! (errors) and `admin.rs` (the admin port). A write continues in the crate `raftlet-batcher`.

mod admin;
mod api;
mod app;
mod authentication;
mod authority;
mod authorization;
mod bidi_stream;
mod body;
mod browser;
mod bulk;
mod client_ca;
mod client_certificate;
mod connections;
mod credentials;
mod feed_parts;
mod grpc;
mod head;
mod host_name;
mod live;
pub mod module_client;
mod module_metrics;
mod openapi;
mod page;
mod probes;
mod problem;
mod reply;
mod request;
mod route;
mod route_pattern;
mod server;
mod shared_subscription;
mod socket;
mod status;
mod stream;
mod subscription;
pub mod text;
mod tls;
mod unread;
mod websocket;

#[cfg(test)]
mod tests;

pub use admin::{
    Admin, Backup, BackupFile, DataError, DataRequest, DataResponse, ModuleChange, ModuleLines, ModuleSpec, NodeChange,
    ScheduleRequest, TokenRequest,
};
pub use api::{Admission, Api, Client, Consistency, Signer};
pub use authentication::{Authenticator, TOKEN_PREFIX};
pub use client_ca::ClientCa;
pub use client_certificate::{CertificateMatch, ClientCertificates};
pub use probes::Probes;
pub use server::{LAST_REQUEST_TIMEOUT, Server};
pub use status::{
    DiskStatus, HoldStatus, IdempotencyStatus, MaintenanceStatus, Member, MemberRole, MigrationStatus, ModuleStatus,
    QuarantineStatus, Status, UnreadyStatus,
};
pub use tls::{CertificateAuthority, Certificates, RENEW_AFTER, certificate_expiry};
