//! Subscriptions, and the protocols that carry them: server-sent events, long polling, WebSocket and gRPC. Start with
//! `subscription.rs`.

pub mod bidi_stream;
pub mod feed_parts;
pub mod grpc;
pub mod post_stream;
pub mod server_sent_events;
pub mod shared_subscription;
pub mod subscription;
pub mod websocket;
