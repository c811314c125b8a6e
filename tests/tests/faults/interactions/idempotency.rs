//! Idempotency records are replicated state: snapshots, transfers to followers and backups all include them.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::http::Outcome;
use raftlet_tests::idempotency::{REPLAYED, replayed_parts, retry_request};
use raftlet_tests::snapshots::{PROGRESS_TIMEOUT, purged, write_until_purged};
use raftlet_tests::{Client, Cluster, Launcher, Response, paths, wait};

use super::{DETECTION_TIMEOUT, admin, assert_succeeds, options, start, text};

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

/// The responses that one client got while it repeatedly incremented its own counter.
#[derive(Default)]
struct Outcomes {
    done: u64,
    unknown: u64,
    replaced: u64,
}

fn add(client: &mut Client, path: &str, outcomes: &mut Outcomes) {
    match client.request("POST", path, &[], b"1") {
        Ok(response) if response.is_success() => {
            outcomes.done += 1;
            let total: u64 = String::from_utf8_lossy(&response.body).trim().parse().expect("a number");
            let most = outcomes.done + outcomes.unknown;
            assert!((outcomes.done..=most).contains(&total), "{path} is {total}, not from {} to {most}", outcomes.done);
        }
        Ok(rejected) => match rejected.problem_outcome().expect("a problem with an outcome") {
            Outcome::Rejected => std::thread::sleep(Duration::from_millis(20)),
            Outcome::Unknown => {
                assert_eq!(rejected.status, 504, "{rejected}");
                outcomes.unknown += 1;
                outcomes.replaced += u64::from(rejected.json()["type"] == "/_/problems/replaced");
            }
        },
        Err(e) => panic!("a node that is only paused answers in the end: {e:?}"),
    }
}

#[test]
fn clients_get_a_correct_outcome_while_their_follower_installs_a_snapshot() {
    const CLIENTS: usize = 6;
    // The pause must not use up what a request may take.
    let args = options(&["--request-timeout", "5m"]).args;
    let mut cluster =
        Cluster::start_with(3, Options { module: Some(paths::guest("counter")), args, ..Options::default() });
    let (leader, slow) = cluster.leader_and_follower();
    let (stop, added) = (AtomicBool::new(false), AtomicU64::new(0));
    let address = cluster.address(slow);
    let more = |writes| {
        let goal = added.load(Ordering::Acquire) + writes;
        wait::until("more is added", PROGRESS_TIMEOUT, || (added.load(Ordering::Acquire) >= goal).then_some(()));
    };
    let outcomes: Vec<Outcomes> = std::thread::scope(|scope| {
        let one = |number| {
            let mut client = Client::new(address).response_timeout(DETECTION_TIMEOUT);
            let mut outcomes = Outcomes::default();
            while !stop.load(Ordering::Acquire) {
                let before = outcomes.done;
                add(&mut client, &format!("/counter/{number}"), &mut outcomes);
                added.fetch_add(outcomes.done - before, Ordering::AcqRel);
            }
            outcomes
        };
        let clients: Vec<_> = (0..CLIENTS).map(|number| scope.spawn(move || one(number))).collect();
        // However the rest ends, the clients do.
        let _stops = wait::Stop(&stop);
        more(30);
        replace_state(&mut cluster, leader, slow);
        more(30);
        stop.store(true, Ordering::Release);
        clients.into_iter().map(|c| c.join().expect("a client did not panic")).collect()
    });
    cluster.wait_converged();
    let replaced: u64 = outcomes.iter().map(|t| t.replaced).sum();
    println!("{replaced} were told that the state was replaced");
    for (number, Outcomes { done, unknown, .. }) in outcomes.iter().enumerate() {
        for id in cluster.ids() {
            let read = cluster.client(id).get(&format!("/counter/{number}")).expect("an answer");
            let total: u64 = String::from_utf8_lossy(&read.body).trim().parse().expect("a number");
            let most = done + unknown;
            assert!((*done..=most).contains(&total), "node {id}: counter {number} is {total}, not {done} to {most}");
        }
    }
    assert!(replaced > 0, "nobody waited when the state was replaced: this proves nothing");
}

/// Pauses the node until the others have purged what it needs, so that it must take a snapshot.
fn replace_state(cluster: &mut Cluster, leader: u64, slow: u64) {
    /// Spaces around the number: the log grows, the state doesn't.
    const PADDING: usize = 60_000;
    let from = cluster.log(slow).len();
    cluster.pause(slow);
    let last_index = cluster.status(leader).and_then(|s| s.last_log_index).expect("the leader has a log");
    let body = format!("1{}", " ".repeat(PADDING));
    let mut client = cluster.client(leader);
    wait::until("the others have purged their logs", PROGRESS_TIMEOUT, || {
        let response = client.request("POST", "/counter/filler", &[], body.as_bytes());
        assert!(response.is_ok(), "{response:?}");
        cluster.ids().filter(|id| *id != slow).all(|id| purged(cluster, id) > last_index).then_some(())
    });
    cluster.resume(slow);
    cluster.wait_for_log(slow, from, "is installed");
}
