//! Unit tests on an in-memory store. `tests/etcd` compares responses with a real etcd; these tests cover what its
//! random requests don't: time, streams with several messages, and the cost of requests.

mod imports;
mod leases;
mod probes;
mod ranges;
mod restores;
mod retention;
mod settings;
mod snapshots;
mod streams;
mod users;

use prost::Message;
use raftlet_machine::guest::{Context, Machine, Route, Store, StoreView, TestHost};
use raftlet_machine::{AGAIN, ArchivedRequest, BEFORE, ELECTING, FOLLOW, Method, Reply, Request, WITHOUT_LEADER};

use crate::proto::pb;
use crate::{Etcd, Plain};

type Host = TestHost<Etcd<Plain>>;

fn request(method: &str, message: &impl Message) -> Request {
    Request::new(Method::Post, method).with_body(message.encode_to_vec())
}

/// The reply, or the error's text.
fn call<M: Message + Default>(host: &mut Host, method: &str, message: &impl Message) -> Result<M, String> {
    read(&host.send(request(method, message)))
}

fn read<M: Message + Default>(reply: &Reply) -> Result<M, String> {
    if reply.status >= 400 {
        return Err(String::from_utf8_lossy(&reply.body).into_owned());
    }
    Ok(M::decode(&*reply.body).expect("a reply can be read"))
}

fn put(host: &mut Host, key: &str, value: &str, lease: i64) -> i64 {
    let put = pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() };
    let reply: pb::PutResponse = call(host, "/etcdserverpb.KV/Put", &put).unwrap();
    reply.header.unwrap().revision
}

fn get(host: &mut Host, key: &str) -> Option<String> {
    let range = pb::RangeRequest { key: key.into(), ..Default::default() };
    let reply: pb::RangeResponse = call(host, "/etcdserverpb.KV/Range", &range).unwrap();
    reply.kvs.into_iter().next().map(|kv| String::from_utf8(kv.value).unwrap())
}

fn header<'a>(reply: &'a Reply, name: &str) -> Option<&'a str> {
    let header = reply.headers.iter().find(|header| header.name == name)?;
    std::str::from_utf8(&header.value).ok()
}

/// Writes the record `m` as earlier builds did, and nothing else.
struct OlderBuild;

impl Machine for OlderBuild {
    const NAME: &'static str = "etcd";
    const VERSION: &'static str = "0.2.0";

    fn routes() -> &'static [Route] {
        &[]
    }

    fn apply(_: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply {
        store.set(b"m", request.body());
        Reply::status(204)
    }

    fn query(_: &Context, _: &ArchivedRequest, _: &StoreView) -> Reply {
        Reply::status(204)
    }
}

/// A store that has these numbers in `m`.
fn host_from_older_build(meta: [i64; 5]) -> Host {
    let mut host = TestHost::<OlderBuild>::default();
    host.send(Request::new(Method::Post, "/").with_body(meta.map(i64::to_le_bytes).as_flattened()));
    host.upgrade().unwrap()
}

/// What a client hears on one stream, as the host lets it: its messages, and between them what it follows.
struct Stream {
    path: &'static str,
    body: Vec<u8>,
    last_cursor: Option<String>,
}

impl Stream {
    fn new(path: &'static str) -> Self {
        Stream { path, body: Vec::new(), last_cursor: None }
    }

    /// The answer to a message.
    fn send<M: Message + Default>(&mut self, host: &mut Host, message: &impl Message) -> Vec<M> {
        self.body = message.encode_to_vec();
        let mut request = request(self.path, message);
        if let Some(last_cursor) = &self.last_cursor {
            request = request.with_header(FOLLOW, last_cursor.as_str());
        }
        let reply = host.send(request);
        self.received(&reply)
    }

    /// All that has come since.
    fn poll<M: Message + Default>(&mut self, host: &mut Host) -> Vec<M> {
        let mut received = Vec::new();
        loop {
            let query = self.last_cursor.clone().expect("something is followed");
            let request = Request::new(Method::Post, &format!("{}?{query}", self.path)).with_body(&*self.body);
            let reply = host.send(request);
            received.extend(self.received(&reply));
            if self.last_cursor.as_ref() == Some(&query) {
                return received;
            }
        }
    }

    fn received<M: Message + Default>(&mut self, reply: &Reply) -> Vec<M> {
        assert!(reply.status < 400, "{}", String::from_utf8_lossy(&reply.body));
        self.last_cursor = header(reply, FOLLOW).map(str::to_owned);
        match (&*reply.content_type, reply.status) {
            (_, 204) => Vec::new(),
            ("application/grpc", _) => {
                let (mut frames, mut messages) = (&*reply.body, Vec::new());
                while let Some((head, rest)) = frames.split_first_chunk::<5>() {
                    let (message, rest) = rest.split_at(u32::from_be_bytes(head[1..].try_into().unwrap()) as usize);
                    messages.push(M::decode(message).unwrap());
                    frames = rest;
                }
                messages
            }
            _ => vec![M::decode(&*reply.body).unwrap()],
        }
    }
}

#[test]
fn an_overwrite_writes_two_records_and_keeps_each_value_once() {
    let mut host = Host::default();
    put(&mut host, "a", "a value of its own", 0);
    let entries = |host: &Host| host.store().scan(&raftlet_machine::guest::KeyRange::all(), 100, 1 << 20);
    let before = entries(&host).len();
    put(&mut host, "a", "another value", 0);
    let after = entries(&host);
    assert_eq!(after.len(), before + 1, "the history grows, the key's pointer is replaced");
    let has =
        |value: &[u8]| after.iter().filter(|entry| entry.value.windows(value.len()).any(|part| part == value)).count();
    assert_eq!((has(b"a value of its own"), has(b"another value")), (1, 1));
}

#[test]
fn compaction_removes_unreachable_versions() {
    let mut host = Host::default();
    for round in 0..3 {
        for key in ["a", "b", "c"] {
            put(&mut host, key, &round.to_string(), 0);
        }
    }
    let delete = pb::DeleteRangeRequest { key: "c".into(), ..Default::default() };
    let _: pb::DeleteRangeResponse = call(&mut host, "/etcdserverpb.KV/DeleteRange", &delete).unwrap();
    let revision = put(&mut host, "a", "last", 0);
    let compact = pb::CompactionRequest { revision, physical: true };
    let _: pb::PlainResponse = call(&mut host, "/etcdserverpb.KV/Compact", &compact).unwrap();
    host.advance(std::time::Duration::from_secs(6));
    let history = host.store().scan(&raftlet_machine::guest::KeyRange::prefix(b"h"), 100, 1 << 20);
    assert_eq!(history.len(), 2, "the newest versions of a and b");
    assert_eq!((get(&mut host, "a"), get(&mut host, "c")), (Some("last".into()), None));
    let past = pb::RangeRequest { key: "a".into(), revision: revision - 1, ..Default::default() };
    let error = call::<pb::RangeResponse>(&mut host, "/etcdserverpb.KV/Range", &past).unwrap_err();
    assert_eq!(error, "etcdserver: mvcc: required revision has been compacted");
}

/// The next one doesn't put off what the last one has to remove.
#[test]
fn frequent_compactions_reclaim_space() {
    let mut host = Host::default();
    for round in 0..20 {
        let revision = put(&mut host, "a", &round.to_string(), 0);
        let compact = pb::CompactionRequest { revision, physical: false };
        let _: pb::PlainResponse = call(&mut host, "/etcdserverpb.KV/Compact", &compact).unwrap();
        host.advance(std::time::Duration::from_secs(1));
    }
    let history = host.store().scan(&raftlet_machine::guest::KeyRange::prefix(b"h"), 100, 1 << 20);
    assert!(history.len() < 8, "{} versions", history.len());
}

/// The scheduled requests of earlier builds don't name a revision.
#[test]
fn compactions_scheduled_by_older_builds_continue() {
    let mut host = Host::default();
    put(&mut host, "a", "1", 0);
    let revision = put(&mut host, "a", "2", 0);
    let compact = pb::CompactionRequest { revision, physical: false };
    let _: pb::PlainResponse = call(&mut host, "/etcdserverpb.KV/Compact", &compact).unwrap();
    host.send(Request::new(Method::Post, "/compact").with_header(raftlet_machine::SCHEDULED, "1"));
    let history = host.store().scan(&raftlet_machine::guest::KeyRange::prefix(b"h"), 100, 1 << 20);
    assert_eq!(history.len(), 1);
}

#[test]
fn json_gateway_maps_to_grpc_calls() {
    let mut host = Host::default();
    let mut json = |path: &str, body: &str| {
        let reply = host.send(Request::new(Method::Post, path).with_body(body));
        (reply.status, String::from_utf8(reply.body).unwrap())
    };
    let (status, text) = json("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy","unknown":[1]}"#);
    assert!(status == 200 && text.contains(r#""revision":"2""#), "{text}");
    let txn = r#"{"compare":[{"target":"VERSION","key":"Zm9v","version":1}],
        "success":[{"requestRange":{"key":"Zm9v","limit":"2"}},{"request_put":{"key":"YQ"}}]}"#;
    let (_, text) = json("/v3/kv/txn", txn);
    assert!(text.ends_with(
        r#""succeeded":true,"responses":[{"response_range":{"header":{"revision":"2"},"kvs":[{"key":"Zm9v","create_revision":"2","mod_revision":"2","version":"1","value":"YmFy"}],"count":"1"}},{"response_put":{"header":{"revision":"3"}}}]}"#
    ), "{text}");
    assert_eq!(json("/v3/kv/put", "{}"), (400, r#"{"code":3,"message":"etcdserver: key is not provided"}"#.into()));
    assert_eq!(json("/v3/kv/put", r#"{"key":7}"#).0, 400);
    assert_eq!(json("/v3/kv/putt", "{}"), (404, r#"{"code":5,"message":"Not Found"}"#.into()));
    assert_eq!(json("/v3/maintenance/downgrade", "{}").0, 501);
}

#[test]
fn alarm_blocks_writes_until_disarmed() {
    let mut host = Host::default();
    let mut json = |path: &str, body: &str| {
        let reply = host.send(Request::new(Method::Post, path).with_body(body));
        (reply.status, String::from_utf8(reply.body).unwrap())
    };
    let raised = json("/v3/maintenance/alarm", r#"{"action":"ACTIVATE","memberID":2,"alarm":"NOSPACE"}"#).1;
    assert!(raised.ends_with(r#""alarms":[{"memberID":"2","alarm":"NOSPACE"}]}"#), "{raised}");
    assert_eq!(json("/v3/maintenance/alarm", "{}").1, raised);
    assert_eq!(json("/v3/kv/put", r#"{"key":"YQ=="}"#).0, 429);
    assert_eq!(json("/v3/kv/txn", r#"{"success":[{"request_put":{"key":"YQ=="}}]}"#).0, 429);
    for (path, body) in [("/v3/kv/range", r#"{"key":"YQ=="}"#), ("/v3/kv/deleterange", r#"{"key":"YQ=="}"#)] {
        assert_eq!(json(path, body).0, 200);
    }
    json("/v3/maintenance/alarm", r#"{"action":"DEACTIVATE","memberID":2,"alarm":"NOSPACE"}"#);
    assert_eq!(json("/v3/kv/put", r#"{"key":"YQ=="}"#).0, 200);
}

#[test]
fn grpc_health_check_reports_serving() {
    let mut host = Host::default();
    let mut check = |service: &str| {
        let request = pb::HealthCheckRequest { service: service.into() };
        call::<pb::HealthCheckResponse>(&mut host, "/grpc.health.v1.Health/Check", &request).map(|reply| reply.status())
    };
    assert_eq!(check(""), Ok(pb::ServingStatus::Serving));
    assert_eq!(check("etcd"), Err("unknown service".into()));
}
