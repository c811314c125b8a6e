//! Watches, and calls that wait.

use std::time::Duration;

use raftlet_machine::{CLUSTER, METRICS};

use super::*;
use crate::proto::pb::{WatchOp, WatchRequest, WatchResponse};

const WATCH: &str = "/etcdserverpb.Watch/Watch";

fn create(key: &str, more: pb::WatchCreateRequest) -> WatchRequest {
    WatchRequest { watch_op: Some(WatchOp::CreateRequest(pb::WatchCreateRequest { key: key.into(), ..more })) }
}

fn progress() -> WatchRequest {
    WatchRequest { watch_op: Some(WatchOp::ProgressRequest(pb::Empty {})) }
}

/// Watch, revision of the header, and the keys of its events.
fn summary(received: Vec<WatchResponse>) -> Vec<(i64, i64, Vec<String>)> {
    let key = |event: pb::Event| String::from_utf8(event.kv.unwrap().key).unwrap();
    let one = |response: WatchResponse| {
        (response.watch_id, response.header.unwrap().revision, response.events.into_iter().map(key).collect())
    };
    received.into_iter().map(one).collect()
}

#[test]
fn one_stream_has_many_watches() {
    let mut host = Host::default();
    let mut stream = Stream::new(WATCH);
    put(&mut host, "a", "1", 0);
    let past = pb::WatchCreateRequest { start_revision: 1, ..Default::default() };
    assert!(stream.send::<WatchResponse>(&mut host, &create("a", past.clone()))[0].created);
    assert_eq!(stream.send::<WatchResponse>(&mut host, &create("b", Default::default()))[0].watch_id, 1);
    put(&mut host, "b", "1", 0);
    put(&mut host, "c", "1", 0);
    let received = summary(stream.poll(&mut host));
    assert_eq!(received, [(0, 4, vec!["a".to_owned()]), (1, 4, vec!["b".to_owned()])]);
    assert!(stream.poll::<WatchResponse>(&mut host).is_empty());

    let cancel = WatchRequest { watch_op: Some(WatchOp::CancelRequest(pb::WatchCancelRequest { watch_id: 0 })) };
    assert!(stream.send::<WatchResponse>(&mut host, &cancel)[0].canceled);
    assert!(stream.send::<WatchResponse>(&mut host, &cancel).is_empty());
    put(&mut host, "a", "2", 0);
    put(&mut host, "b", "2", 0);
    assert_eq!(summary(stream.poll(&mut host)), [(1, 6, vec!["b".to_owned()])]);
}

#[test]
fn progress_notification_follows_pending_events() {
    let mut host = Host::default();
    let mut stream = Stream::new(WATCH);
    stream.send::<WatchResponse>(&mut host, &create("a", Default::default()));
    let revision = put(&mut host, "a", "1", 0);
    assert!(stream.send::<WatchResponse>(&mut host, &progress()).is_empty(), "an event was not sent yet");
    assert_eq!(summary(stream.poll(&mut host)), [(0, revision, vec!["a".to_owned()]), (-1, revision, vec![])]);
}

#[test]
fn idle_watch_gets_requested_progress_notifications() {
    let mut host = Host::default();
    let mut stream = Stream::new(WATCH);
    let wants = pb::WatchCreateRequest { progress_notify: true, ..Default::default() };
    stream.send::<WatchResponse>(&mut host, &create("a", wants.clone()));
    stream.send::<WatchResponse>(&mut host, &create("a", Default::default()));
    stream.send::<WatchResponse>(&mut host, &create("a", pb::WatchCreateRequest { start_revision: 100, ..wants }));
    let revision = put(&mut host, "b", "1", 0);
    assert!(stream.poll::<WatchResponse>(&mut host).is_empty());
    host.advance(Duration::from_secs(601));
    assert_eq!(summary(stream.poll(&mut host)), [(0, revision, vec![])]);
}

#[test]
fn only_its_own_keys_and_compactions_wake_a_watch() {
    let mut host = Host::default();
    let mut stream = Stream::new(WATCH);
    stream.send::<WatchResponse>(&mut host, &create("a", Default::default()));
    let query = stream.last_cursor.clone().unwrap();
    let reply = host.send(Request::new(Method::Post, &format!("{WATCH}?{query}")));
    assert_eq!(header(&reply, "raftlet-changes-with"), Some("6b61,63"));
}

/// Each answer of several names the newest revision, so that a client knows that it is behind.
#[test]
fn historical_watch_headers_have_current_revision() {
    let mut host = Host::default();
    let revision = (0..1_500).map(|number| put(&mut host, "a", &number.to_string(), 0)).last().unwrap();
    let mut stream = Stream::new(WATCH);
    stream.send::<WatchResponse>(
        &mut host,
        &create("a", pb::WatchCreateRequest { start_revision: 1, ..Default::default() }),
    );
    let received = summary(stream.poll(&mut host));
    assert_eq!(received.iter().map(|(_, _, keys)| keys.len()).sum::<usize>(), 1_500);
    assert!(received.len() > 1 && received.iter().all(|(_, summary, _)| *summary == revision));
}

/// The watch has slept through more than is looked at one by one, and through a compaction.
#[test]
fn idle_watch_misses_no_events() {
    let mut host = Host::default();
    let mut stream = Stream::new(WATCH);
    stream
        .send::<WatchResponse>(&mut host, &create("a", pb::WatchCreateRequest { prev_kv: true, ..Default::default() }));
    put(&mut host, "a", "1", 0);
    for number in 0..1_500 {
        put(&mut host, "b", &number.to_string(), 0);
    }
    let revision = put(&mut host, "a", "2", 0);
    let compact = pb::CompactionRequest { revision, physical: false };
    let _: pb::PlainResponse = call(&mut host, "/etcdserverpb.KV/Compact", &compact).unwrap();
    assert_eq!(summary(stream.poll(&mut host)), [(0, revision, vec!["a".to_owned(), "a".to_owned()])]);

    // A new one can't begin there any more.
    let past = pb::WatchCreateRequest { start_revision: 2, ..Default::default() };
    assert!(stream.send::<WatchResponse>(&mut host, &create("b", past))[0].created);
    let ended: Vec<WatchResponse> = stream.poll(&mut host);
    assert!(ended.len() == 1 && ended[0].canceled && ended[0].compact_revision == revision);
}

#[test]
fn compaction_keeps_prev_kv_for_existing_watches() {
    let mut host = Host::default();
    put(&mut host, "a", "1", 0);
    let create =
        |start_revision| create("a", pb::WatchCreateRequest { prev_kv: true, start_revision, ..Default::default() });
    let (mut before, mut after) = (Stream::new(WATCH), Stream::new(WATCH));
    before.send::<WatchResponse>(&mut host, &create(0));
    let revision = put(&mut host, "a", "2", 0);
    let compact = pb::CompactionRequest { revision, physical: true };
    let _: pb::PlainResponse = call(&mut host, "/etcdserverpb.KV/Compact", &compact).unwrap();
    after.send::<WatchResponse>(&mut host, &create(revision));
    let mut was = |stream: &mut Stream| {
        let received: Vec<WatchResponse> = stream.poll(&mut host);
        received[0].events[0].prev_kv.as_ref().map(|pair| pair.value.clone())
    };
    assert_eq!((was(&mut before), was(&mut after)), (Some(b"1".to_vec()), None));
}

#[test]
fn large_response_is_fragmented_if_allowed() {
    let mut host = Host::default();
    let mut stream = Stream::new(WATCH);
    let all = |fragment| pb::WatchCreateRequest { range_end: vec![0], fragment, ..Default::default() };
    stream.send::<WatchResponse>(&mut host, &create("a", all(true)));
    stream.send::<WatchResponse>(&mut host, &create("a", all(false)));
    let value = "x".repeat(700_000);
    let put = |key: &str| pb::PutRequest { key: key.into(), value: value.clone().into(), ..Default::default() };
    let op = |key: &str| pb::RequestOp { op: Some(pb::Op::RequestPut(put(key))) };
    for success in [vec![op("a"), op("b")], vec![op("c")]] {
        let txn = pb::TxnRequest { success, ..Default::default() };
        let _: pb::TxnResponse = call(&mut host, "/etcdserverpb.KV/Txn", &txn).unwrap();
    }
    let parts: Vec<WatchResponse> = stream.poll(&mut host);
    let shape: Vec<_> = parts.iter().map(|part| (part.watch_id, part.events.len(), part.fragment)).collect();
    assert_eq!(shape, [(0, 2, true), (0, 1, false), (1, 3, false)]);
}

#[test]
fn locks_are_granted_in_request_order() {
    let mut host = Host::default();
    let lock = pb::LockRequest { name: "door".into(), lease: 0 };
    let path = "/v3lockpb.Lock/Lock";
    let first: pb::LockResponse = call(&mut host, path, &lock).unwrap();
    let reply = host.send(request(path, &lock));
    assert_eq!(reply.status, 204, "it waits");
    let query = header(&reply, FOLLOW).unwrap().to_owned();
    let mut again = || host.send(Request::new(Method::Get, &format!("{path}?{query}")));
    assert_eq!(header(&again(), FOLLOW), Some(&*query), "nothing is new");
    let unlock = pb::UnlockRequest { key: first.key };
    let _: pb::PlainResponse = call(&mut host, "/v3lockpb.Lock/Unlock", &unlock).unwrap();
    let reply = host.send(Request::new(Method::Get, &format!("{path}?{query}")));
    assert_eq!(header(&reply, FOLLOW), Some(""), "this was the last answer");
    let second: pb::LockResponse = read(&reply).unwrap();
    assert!(second.key.starts_with(b"door/") && second.key != unlock.key);

    // Who waits longer than its lease has lost its place.
    host.advance(Duration::from_secs(61));
    let reply = host.send(Request::new(Method::Get, &format!("{path}?{query}")));
    assert_eq!(read::<pb::LockResponse>(&reply).unwrap_err(), "mutex: session is expired");
}

/// Any node tells what it has, also while none leads. The host asks for the rest again when one does.
#[test]
fn serializable_calls_are_served_without_leader() {
    let mut host = Host::default();
    put(&mut host, "a", "1", 0);
    let mut waits = |path: &str, json: &str| {
        let request = Request::new(Method::Post, path).with_body(json).with_header(WITHOUT_LEADER, "true");
        header(&host.send(request), WITHOUT_LEADER).is_some()
    };
    assert!(waits("/v3/kv/range", r#"{"key":"YQ=="}"#));
    assert!(!waits("/v3/kv/range", r#"{"key":"YQ==","serializable":true}"#));
    assert!(waits("/v3/cluster/member/list", r#"{"linearizable":true}"#));
    assert!(!waits("/v3/cluster/member/list", "{}"));
    assert!(!waits("/v3/maintenance/status", "{}"));
    let status = Request::new(Method::Post, "/v3/maintenance/status").with_header(WITHOUT_LEADER, "true");
    let error = host.send(status.with_header("hasleader", "true"));
    assert_eq!(String::from_utf8(error.body).unwrap(), r#"{"code":14,"message":"etcdserver: no leader"}"#);
    let electing = Request::new(Method::Post, "/v3/maintenance/status").with_header(WITHOUT_LEADER, ELECTING);
    let waits = host.send(electing.with_header("hasleader", "true"));
    assert!(header(&waits, WITHOUT_LEADER).is_some(), "an election is soon over");
    let health = Request::new(Method::Get, "/health").with_header(WITHOUT_LEADER, "true");
    assert_eq!(host.send(health).status, 503);
}

#[test]
fn metrics_have_etcds_names() {
    let mut host = Host::default();
    put(&mut host, "a", "1", 0);
    let info = r#"{"members":[],"node":1,"leader":1,"index":5,"store_bytes":9}"#;
    let reply = host.send(Request::new(Method::Get, "/metrics").with_header(CLUSTER, info));
    assert!(header(&reply, METRICS).is_some(), "the host adds its own");
    let text = String::from_utf8(reply.body).unwrap();
    for line in
        ["etcd_server_has_leader 1", "etcd_mvcc_db_total_size_in_bytes 9", "etcd_debugging_mvcc_current_revision 2"]
    {
        assert!(text.lines().any(|one| one == line), "no {line} in {text}");
    }
}

/// As etcd's gateway has it: calls that take a stream get all messages of a body, up to one that can't be read, and the others the first.
#[test]
fn a_body_of_json_may_have_several_messages() {
    let mut host = Host::default();
    let mut json = |path: &str, body: &str| {
        let reply = host.send(Request::new(Method::Post, path).with_body(body));
        (reply.status, String::from_utf8(reply.body).unwrap().lines().count())
    };
    json("/v3/lease/grant", r#"{"ID":7,"TTL":60}"#);
    for (path, body, expected) in [
        ("/v3/lease/keepalive", r#"{"ID":7}{"ID":8}"#, (200, 2)),
        ("/v3/lease/keepalive", "{\"ID\":7}\n{\"ID\":7}\nnonsense{\"ID\":7}", (200, 2)),
        ("/v3/lease/keepalive", "nonsense", (400, 1)),
        ("/v3/watch", r#"{"create_request":{"key":"YQ=="}} {"create_request":{"key":"Yg=="}}"#, (200, 2)),
        ("/v3/watch", r#"{"create_request":{"key":"YQ=="}}{"cancel_request":{}}{"progress_request":{}}"#, (200, 2)),
        ("/v3/kv/put", r#"{"key":"YQ=="}{"key":"Yg=="}"#, (200, 1)),
        ("/v3/kv/put", r#"{"key":"YQ=="} nonsense"#, (200, 1)),
    ] {
        assert_eq!(json(path, body), expected, "{path} {body}");
    }
    assert_eq!((get(&mut host, "a"), get(&mut host, "b")), (Some(String::new()), None));
}

#[test]
fn large_request_is_rejected_with_etcd_error() {
    let mut host = Host::default();
    let put = |host: &mut Host, bytes: usize| {
        let put = pb::PutRequest { key: "a".into(), value: vec![b'x'; bytes], ..Default::default() };
        call::<pb::PutResponse>(host, "/etcdserverpb.KV/Put", &put).map(|_| ())
    };
    assert_eq!(put(&mut host, 1_500_000), Ok(()));
    assert_eq!(put(&mut host, 1_600_000), Err("etcdserver: request is too large".into()));
    for (limit, is_accepted) in [("2000000", true), ("2MiB", true), ("1540KiB", false), ("1024", false), ("x", false)] {
        host.settings.insert("MAX_REQUEST_BYTES".into(), limit.into());
        assert_eq!(put(&mut host, 1_600_000).is_ok(), is_accepted, "{limit}");
        assert_eq!(put(&mut host, 2_000), Ok(()), "{limit}");
    }
}

#[test]
fn query_header_has_responding_member_id() {
    let mut host = Host::default();
    let mut member = |path: &str| {
        let info = r#"{"members":[{"id":1,"learner":false}],"node":3,"leader":1,"index":5,"store_bytes":9}"#;
        let request = Request::new(Method::Post, path).with_header(raftlet_machine::CLUSTER, info);
        let reply = host.send(request.with_body(r#"{"key":"YQ=="}"#));
        let reply: serde_json::Value = serde_json::from_slice(&reply.body).unwrap();
        reply["header"]["member_id"].as_str().map(str::to_owned)
    };
    assert_eq!(member("/v3/kv/range").as_deref(), Some("3"));
    assert_eq!(member("/v3/maintenance/status").as_deref(), Some("3"));
    assert_eq!(member("/v3/kv/put"), None, "all nodes answer alike");
}
