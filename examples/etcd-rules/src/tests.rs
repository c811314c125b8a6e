use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use etcd::Etcd;
use raftlet_machine::guest::TestHost;
use raftlet_machine::{Method, Request};

use super::*;

/// Returns the JSON gateway's response.
fn post(host: &mut TestHost<Etcd<CustomRules>>, path: &str, body: &str) -> (u16, String) {
    let reply = host.send(Request::new(Method::Post, path).with_body(body));
    (reply.status, String::from_utf8(reply.body).unwrap())
}

fn put(host: &mut TestHost<Etcd<CustomRules>>, key: &str, value: &str) -> (u16, String) {
    let (key, value) = (BASE64.encode(key), BASE64.encode(value));
    post(host, "/v3/kv/put", &format!(r#"{{"key":"{key}","value":"{value}"}}"#))
}

#[test]
fn rule_violation_is_an_etcd_error() {
    let mut host = TestHost::default();
    assert_eq!(put(&mut host, "/config/web", r#"{"image":"web:1","replicas":2}"#).0, 200);
    let (status, text) = put(&mut host, "/config/web", r#"{"image":"web:2"}"#);
    let expected = r#"{"code":9,"message":"/config/web is not a valid configuration: missing field `replicas` at line 1 column 17"}"#;
    assert_eq!((status, &*text), (400, expected));
    let (_, stored) = post(&mut host, "/v3/kv/range", &format!(r#"{{"key":"{}"}}"#, BASE64.encode("/config/web")));
    assert!(stored.contains(r#""revision":"2""#) && stored.contains(r#""version":"1""#), "{stored}");
}

#[test]
fn a_team_has_its_quota_of_keys() {
    let mut host = TestHost::default();
    for number in 0..KEYS_PER_TEAM_MAX {
        assert_eq!(put(&mut host, &format!("/teams/red/{number}"), "").0, 200);
    }
    assert!(put(&mut host, "/teams/red/more", "").1.contains("team red has 100 keys"));
    assert_eq!(put(&mut host, "/teams/red/7", "again").0, 200);
    assert_eq!(put(&mut host, "/teams/blue/1", "").0, 200);
}

#[test]
fn add_increments_atomically() {
    let mut host = TestHost::default();
    assert_eq!(post(&mut host, "/add/visits", "2"), (200, "2".into()));
    assert_eq!(post(&mut host, "/add/visits", "40"), (200, "42".into()));
    assert_eq!(post(&mut host, "/add/visits", "x").0, 400);
    let (_, stored) = post(&mut host, "/v3/kv/range", &format!(r#"{{"key":"{}"}}"#, BASE64.encode("visits")));
    assert!(stored.contains(r#""create_revision":"2","mod_revision":"3","version":"2""#), "{stored}");
    assert_eq!(post(&mut host, "/add/config/web", "1").0, 200);
}
