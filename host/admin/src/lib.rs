//! The admin API, for both its server (`host/http/src/admin.rs`) and the CLI.
//!
//! A request is an [`Operation`]. `routes.rs` parses it, `encode.rs` does the reverse, and [`Client`] sends it. The doc comments of
//! responses are written for API users: they become the descriptions in `/_/openapi.json`.

mod client;
mod encode;
mod errors;
mod operation;
mod responses;
pub mod routes;
mod status;

pub use client::Client;
pub use errors::{ClientError, InvalidRequest, ProblemDocument};
pub use operation::{DataRequest, ModuleSpec, NodeChange, Operation, ScheduleRequest};
pub use responses::*;
pub use status::*;

/// The largest module, and the largest part of an import. Each is held in memory.
pub const BODY_BYTES_MAX: usize = 64 << 20;
