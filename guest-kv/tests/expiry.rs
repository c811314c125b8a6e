//! Keys that are gone after a time.

use std::time::Duration;

use raftlet_machine::guest::{KeyRange, TestHost};
use raftlet_machine::{Method, Reply, Request};

use guest_kv::KeyValue;

fn send(host: &mut TestHost<KeyValue>, method: Method, target: &str) -> Reply {
    host.send(Request::new(method, target).with_body(if method == Method::Get { "" } else { "x" }))
}

#[test]
fn key_expires_after_its_ttl() {
    let mut host = TestHost::<KeyValue>::default();
    assert_eq!(send(&mut host, Method::Put, "/kv/a?ttl=30s").status, 201);
    assert_eq!(send(&mut host, Method::Put, "/kv/b?ttl=1m").status, 201);
    assert_eq!(send(&mut host, Method::Put, "/kv/c?ttl=soon").status, 400);
    host.advance(Duration::from_millis(29_999));
    assert_eq!(send(&mut host, Method::Get, "/kv/a").body, b"x");
    // Written anew, it stays.
    assert_eq!(send(&mut host, Method::Put, "/kv/b").status, 204);
    // Answers look at the clock, whether the key was deleted already or not.
    host.context.time_ms += 1;
    assert_eq!(send(&mut host, Method::Get, "/kv/a").status, 404);
    let list = String::from_utf8(send(&mut host, Method::Get, "/kv").body).unwrap();
    assert!(list.contains("\"b\"") && !list.contains("\"a\""), "{list}");
    let only_new = Request::new(Method::Put, "/kv/a").with_header("if-none-match", "*").with_body("y");
    assert_eq!(host.send(only_new).status, 201, "it was gone");
    assert_eq!(send(&mut host, Method::Put, "/kv/a?ttl=30s").status, 204);
    host.advance(Duration::from_secs(60));
    assert_eq!(host.store().scan(&KeyRange::prefix(b"k"), 10, 1_000).len(), 1, "only b is kept");
    assert_eq!(send(&mut host, Method::Get, "/kv/b").status, 200);
}
