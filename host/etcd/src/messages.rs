//! The protobuf messages of a migration: a subset of etcd's public protocol, and the module's import messages, which
//! `examples/etcd/etcd.proto` also defines. Messages that are only passed through are kept as bytes.

#[derive(Clone, PartialEq, prost::Message)]
pub struct KeyValue {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(int64, tag = "2")]
    pub create_revision: i64,
    #[prost(int64, tag = "3")]
    pub mod_revision: i64,
    #[prost(int64, tag = "4")]
    pub version: i64,
    #[prost(bytes = "vec", tag = "5")]
    pub value: Vec<u8>,
    #[prost(int64, tag = "6")]
    pub lease: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Header {
    #[prost(uint64, tag = "1")]
    pub cluster_id: u64,
    #[prost(int64, tag = "3")]
    pub revision: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub limit: i64,
    #[prost(int64, tag = "4")]
    pub revision: i64,
    #[prost(bool, tag = "8")]
    pub keys_only: bool,
    #[prost(bool, tag = "9")]
    pub count_only: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct RangeResponse {
    #[prost(message, optional, tag = "1")]
    pub header: Option<Header>,
    #[prost(message, repeated, tag = "2")]
    pub kvs: Vec<KeyValue>,
    #[prost(bool, tag = "3")]
    pub more: bool,
    #[prost(int64, tag = "4")]
    pub count: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    pub create: Option<WatchCreate>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct WatchCreate {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub start_revision: i64,
    #[prost(bool, tag = "6")]
    pub prev_kv: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct WatchResponse {
    #[prost(message, optional, tag = "1")]
    pub header: Option<Header>,
    #[prost(bool, tag = "4")]
    pub canceled: bool,
    #[prost(int64, tag = "5")]
    pub compact_revision: i64,
    #[prost(string, tag = "6")]
    pub cancel_reason: String,
    #[prost(message, repeated, tag = "11")]
    pub events: Vec<Event>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Event {
    /// 1: it was deleted.
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(message, optional, tag = "2")]
    pub kv: Option<KeyValue>,
    #[prost(message, optional, tag = "3")]
    pub prev_kv: Option<KeyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseId {
    #[prost(int64, tag = "1")]
    pub id: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Leases {
    #[prost(message, repeated, tag = "2")]
    pub leases: Vec<LeaseId>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseTime {
    #[prost(int64, tag = "3")]
    pub left: i64,
    #[prost(int64, tag = "4")]
    pub granted: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct AuthStatus {
    #[prost(bool, tag = "2")]
    pub enabled: bool,
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

/// The response of `UserList` or `RoleList`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Names {
    #[prost(string, repeated, tag = "2")]
    pub names: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Status {
    #[prost(message, optional, tag = "1")]
    pub header: Option<Header>,
    #[prost(string, tag = "2")]
    pub version: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Alarm {
    #[prost(uint64, tag = "1")]
    pub member: u64,
    #[prost(int32, tag = "2")]
    pub kind: i32,
}

impl Alarm {
    pub const NOSPACE: i32 = 1;
    pub const CORRUPT: i32 = 2;
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Login {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub password: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Token {
    #[prost(string, tag = "2")]
    pub token: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotPart {
    #[prost(uint64, tag = "2")]
    pub remaining_bytes: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub blob: bytes::Bytes,
}

/// One request of an import. Changes arrive in revision order.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Import {
    #[prost(enumeration = "Step", tag = "1")]
    pub step: i32,
    #[prost(message, repeated, tag = "2")]
    pub changes: Vec<Change>,
    #[prost(message, repeated, tag = "3")]
    pub leases: Vec<Lease>,
    /// The source's latest revision, which may have no change left after a compaction.
    #[prost(int64, tag = "4")]
    pub revision: i64,
    #[prost(int64, tag = "5")]
    pub compacted: i64,
    #[prost(message, optional, tag = "6")]
    pub auth: Option<Auth>,
    #[prost(message, repeated, tag = "7")]
    pub alarms: Vec<Alarm>,
    /// The source's cluster ID, or 0 if it is unknown.
    #[prost(uint64, tag = "8")]
    pub source: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Step {
    Take = 0,
    /// Empties the module and closes it to clients.
    Begin = 1,
    /// Opens the module to clients.
    Open = 2,
    /// Empties the module and opens it to clients.
    GiveUp = 3,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Change {
    #[prost(message, required, tag = "1")]
    pub kv: KeyValue,
    #[prost(bool, tag = "2")]
    pub deleted: bool,
    /// The change's position within its revision.
    #[prost(int64, tag = "3")]
    pub sub: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The TTL in seconds. 0 deletes the lease.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
}

/// Users and roles as etcd keeps them.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Auth {
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub users: Vec<Vec<u8>>,
    #[prost(bytes = "vec", repeated, tag = "4")]
    pub roles: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Taken {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    #[prost(bool, tag = "2")]
    pub importing: bool,
    /// The step had too much to delete and is unfinished: send it again.
    #[prost(bool, tag = "3")]
    pub again: bool,
    /// See [`Import::source`]. A module from before 0.4.0 sends neither this field nor the next.
    #[prost(uint64, tag = "4")]
    pub source: u64,
    /// The revision at which an import has ended, or 0.
    #[prost(int64, tag = "5")]
    pub opened: i64,
}

impl Import {
    /// A request that only performs this step.
    pub fn of(step: Step) -> Import {
        Import { step: step.into(), ..Import::default() }
    }
}
