//! The sockets of all three ports: connections, TLS, and the limits on what a client may leave unread.

pub mod authority_rewrite;
pub mod backpressure;
pub mod connections;
pub mod server;
pub mod socket;
pub mod tls;
