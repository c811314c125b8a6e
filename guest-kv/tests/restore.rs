//! The key-value store after a restore.

use guest_kv::KeyValue;
use raftlet_machine::guest::TestHost;
use raftlet_machine::{Method, Request};

fn put(key: &str) -> Request {
    Request::new(Method::Put, &format!("/kv/{key}")).with_body("value")
}

#[test]
fn subscribers_read_the_keys_again_and_no_revision_is_reused() {
    let mut host = TestHost::<KeyValue>::default();
    host.send(put("a"));
    let backup = host.backup();
    let lost = host.context.first_command;
    host.send(put("a"));
    host.context.time_ms = 1_000_000;
    host.restore(&backup);
    for _ in 0..1_000 {
        assert_eq!(host.send(Request::new(Method::Get, &format!("/kv?changes&after={lost}"))).status, 410);
        host.send(put("b"));
    }
    let changes = String::from_utf8(host.send(Request::new(Method::Get, "/kv?changes")).body).unwrap();
    assert!(changes.starts_with("{\"changes\":[{\"revision\":1000000000,"), "{changes}");
    assert!(changes.contains("\"kept\":{\"after\":999999999,"), "{changes}");
    assert_eq!(host.send(put("a").with_header("if-match", format!("\"{lost}\""))).status, 412);
}
