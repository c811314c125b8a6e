//! Idempotency records are replicated state: snapshots, transfers to followers and backups all include them.

use std::net::SocketAddr;

use raftlet_tests::idempotency::{REPLAYED, replayed_parts, retry_request};
use raftlet_tests::snapshots::{purged, write_until_purged};
use raftlet_tests::{Client, Launcher, Response};

use super::{admin, assert_succeeds, start, text};

#[track_caller]
fn assert_replayed(nodes: &[SocketAddr], first: &Response, when: &str) {
    for node in 0..nodes.len() {
        let again = retry_request(nodes, node, "PUT", "/kv/once", "the-key", b"first");
        assert_eq!(replayed_parts(&again), replayed_parts(first), "{when}: {again}");
        assert_eq!(again.header(REPLAYED), Some("true"), "{when}: {again}");
        let read = Client::new(nodes[node]).get("/kv/once").expect("an answer");
        assert_eq!(read.body, b"second", "{when}: the repetition had an effect");
    }
}

#[test]
fn idempotency_keys_survive_snapshots_transfers_and_restores() {
    let mut cluster = start(&[]);
    let nodes = cluster.addresses();
    let first = retry_request(&nodes, 0, "PUT", "/kv/once", "the-key", b"first");
    assert_eq!((first.status, first.header(REPLAYED)), (201, None), "{first}");
    retry_request(&nodes, 1, "PUT", "/kv/once", "another-key", b"second");
    cluster.wait_converged();
    let (up, down) = cluster.leader_and_follower();
    cluster.kill(down);
    write_until_purged(&cluster, down, up, 0);
    // Now the key exists only in snapshots.
    let entry = first.number("raftlet-index");
    for id in cluster.ids().filter(|id| *id != down) {
        assert!(purged(&cluster, id) >= entry, "node {id} has the entry in its log");
    }
    let from = cluster.log(down).len();
    cluster.restart(down);
    cluster.wait_ready(down);
    cluster.wait_for_log(down, from, "is installed");
    assert_replayed(&nodes[down as usize - 1..][..1], &first, "on the node that was sent the state");
    cluster.wait_converged();
    cluster.kill_all();
    cluster.restart_all();
    assert_replayed(&nodes, &first, "after a restart of all");
    cluster.wait_converged();

    let directory = tempfile::tempdir().expect("a directory");
    let file = text(&directory.path().join("all.snapshot"));
    assert_succeeds(&["snapshot", "save", &file, "--admin", &admin(&cluster, down)]);
    // It has the slot that the launcher takes.
    drop(cluster);
    let mut launcher = Launcher::new(3);
    launcher.start(&["--restore", &file]);
    let restored: Vec<SocketAddr> = launcher.ids().map(|id| launcher.client(id).address()).collect();
    assert_replayed(&restored, &first, "in a new cluster");
}
