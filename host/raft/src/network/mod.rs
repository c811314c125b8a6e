//! The peer protocol. Each connection begins with TLS and an HTTP upgrade, so that versions, identities and rejections
//! are plain HTTP (`handshake.rs`). After that it carries frames (`frame.rs`, `message.rs`).

mod addresses;
mod builds;
mod client;
mod election;
mod frame;
#[cfg(test)]
mod golden;
mod handshake;
pub mod message;
mod notices;
pub mod rpc;
mod server;
mod session;
pub mod tls;

pub use builds::Build;
pub use client::Links;
pub use frame::{FrameReader, FrameWriter, Outgoing};
pub use handshake::{Caller, DialError, Peers, REMOVED, REPLACED};
pub use notices::Followers;
pub use server::{learn_addresses, serve};
pub use session::ServerContext;
