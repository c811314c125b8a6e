//! Leases and time.

use std::time::Duration;

use super::*;

fn grant(host: &mut Host, id: i64, ttl: i64) {
    let _: pb::LeaseGrantResponse =
        call(host, "/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl, id }).unwrap();
}

fn keep_alive(host: &mut Host, id: i64) -> i64 {
    let reply: pb::LeaseKeepAliveResponse =
        call(host, "/etcdserverpb.Lease/LeaseKeepAlive", &pb::LeaseKeepAliveRequest { id }).unwrap();
    reply.ttl
}

#[test]
fn lease_expires_with_its_keys_unless_renewed() {
    let mut host = Host::default();
    for id in [1, 2] {
        grant(&mut host, id, 10);
        put(&mut host, &format!("key{id}"), "x", id);
    }
    host.advance(Duration::from_secs(8));
    assert_eq!(keep_alive(&mut host, 2), 10);
    host.advance(Duration::from_secs(8));
    assert_eq!((get(&mut host, "key1"), get(&mut host, "key2")), (None, Some("x".into())));
    assert_eq!((keep_alive(&mut host, 1), keep_alive(&mut host, 2)), (0, 10));
    host.advance(Duration::from_secs(11));
    assert_eq!(get(&mut host, "key2"), None);
}

#[test]
fn a_lease_with_very_many_keys_ends_in_steps() {
    let mut host = Host::default();
    grant(&mut host, 1, 10);
    for number in 0..10_001 {
        put(&mut host, &number.to_string(), "x", 1);
    }
    let _: pb::PlainResponse =
        call(&mut host, "/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: 1 }).unwrap();
    let count = |host: &Host| host.store().count(&raftlet_machine::guest::KeyRange::prefix(b"k"));
    assert_eq!(count(&host), 1);
    host.advance(Duration::ZERO);
    assert_eq!(count(&host), 0);
    grant(&mut host, 1, 10);
}

#[test]
fn election_restarts_lease_ttl() {
    let mut host = Host::default();
    grant(&mut host, 1, 10);
    put(&mut host, "key", "x", 1);
    host.advance(Duration::from_secs(9));
    host.context.leading_since_ms = host.context.time_ms;
    host.advance(Duration::from_secs(9));
    assert_eq!(get(&mut host, "key"), Some("x".into()));
    host.advance(Duration::from_secs(2));
    assert_eq!(get(&mut host, "key"), None);
}

/// Clients take less time than was granted for a sign that it passes.
#[test]
fn a_lease_has_less_time_left_than_it_was_granted() {
    let mut host = Host::default();
    grant(&mut host, 1, 90);
    let reply: pb::LeaseTimeToLiveResponse =
        call(&mut host, "/etcdserverpb.Lease/LeaseTimeToLive", &pb::LeaseTimeToLiveRequest { id: 1, keys: false })
            .unwrap();
    assert_eq!((reply.ttl, reply.granted_ttl), (89, 90));
}

#[test]
fn leases_are_listed_by_expiry() {
    let mut host = Host::default();
    for (id, ttl) in [(1, 30), (2, 10), (3, 20)] {
        grant(&mut host, id, ttl);
    }
    let reply: pb::LeaseLeasesResponse = call(&mut host, "/etcdserverpb.Lease/LeaseLeases", &pb::Empty {}).unwrap();
    assert_eq!(reply.leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), [2, 3, 1]);
}
