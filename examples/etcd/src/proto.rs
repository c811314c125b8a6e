//! Code generated from `etcd.proto`: the messages, and the method and field tables for the JSON gateway.

/// The messages. Their fields are the protocol's.
#[allow(missing_docs, dead_code, clippy::all, clippy::pedantic)]
pub mod pb {
    include!(concat!(env!("OUT_DIR"), "/messages.rs"));

    pub use self::alarm_request::AlarmAction;
    pub use self::compare::{CompareResult, CompareTarget, Expected};
    pub use self::event::EventType;
    pub use self::permission::PermissionType;
    pub use self::range_request::{SortOrder, SortTarget};
    pub use self::request_op::Op;
    pub use self::response_op::Done;
    pub use self::watch_create_request::FilterType;
    pub use self::watch_request::WatchOp;
}

#[allow(dead_code, non_upper_case_globals, clippy::all, clippy::pedantic)]
mod tables {
    use super::{Field, Kind, Message, Method};
    include!(concat!(env!("OUT_DIR"), "/tables.rs"));
}

pub use tables::METHODS;

pub struct Method {
    /// The path for gRPC.
    pub path: &'static str,
    /// The paths for JSON.
    pub gateway: &'static [&'static str],
    /// A query, no command.
    pub reads: bool,
    /// The method may answer more than once.
    pub streams: bool,
    pub request: &'static Message,
    pub reply: &'static Message,
}

pub struct Message {
    pub fields: &'static [Field],
}

pub struct Field {
    pub number: u32,
    pub name: &'static str,
    pub kind: Kind,
    pub repeated: bool,
}

pub enum Kind {
    Bytes,
    String,
    Bool,
    Int64,
    Uint64,
    Uint32,
    /// Names and numbers.
    Enum(&'static [(&'static str, i32)]),
    Message(&'static Message),
}
