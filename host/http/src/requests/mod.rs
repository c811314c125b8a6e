//! One request on the client port, from its head to its response. Start with `route.rs`.

pub mod body;
pub mod bulk;
pub mod module_request;
pub mod reply;
pub mod request;
pub mod route;
