//! Nodes that have diverged or hold an entry recover from the snapshot of a peer that is past that point. The faults
//! are injected with failpoints, which need a debug build.

use std::fs;
use std::time::Duration;

use raftlet_tests::Cluster;
use raftlet_tests::process::run;
use raftlet_tests::snapshots::{assert_values, index_of, usable_snapshots, write, write_until_purged};
use raftlet_tests::wait;
use serde_json::Value;

use super::{COMMAND_TIMEOUT, DETECTION_TIMEOUT, admin, assert_succeeds, options, status, text};

const CORRUPT: &str = "apply.corrupt-write=return";
const POISON: &str = "apply.poison=return";
/// openraft gives entries to the state machine through a channel of this length.
const CHANNEL: usize = 1024;

/// Three ready nodes, the third with a fault that a command can trigger.
fn with_fault(fault: &str) -> Cluster {
    let mut cluster = Cluster::prepare(3, options(&[]));
    cluster.set_env(3, "FAILPOINTS", fault);
    cluster.restart_all();
    cluster
}

/// Sends a command that triggers the fault. Ignores the response, because the node may crash.
fn trigger_fault(cluster: &Cluster, fault: &str) {
    let client = cluster.client(1).response_timeout(Duration::from_secs(5));
    let _ = { client }.put(&format!("/kv/fault/{fault}"), format!("failpoint:{fault}").as_bytes());
}

#[track_caller]
fn wait_for_status_field(cluster: &Cluster, id: u64, field: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait::until(&format!("the status of node {id} shows its {field}"), DETECTION_TIMEOUT, || {
        Some(status(cluster, id)).filter(|s| condition(&s[field]))
    })
}

#[test]
fn a_quarantined_node_serves_no_snapshot_and_recovers_by_rejoining() {
    let mut cluster = with_fault(CORRUPT);
    write(&cluster, 1, 0..30);
    trigger_fault(&cluster, "corrupt-write");
    let quarantined = wait_for_status_field(&cluster, 3, "quarantine", Value::is_object);
    let stopped_at = quarantined["applied_index"].as_u64().expect("an index");
    let leader = wait::until("a sound node leads", DETECTION_TIMEOUT, || Some(cluster.leader()).filter(|id| *id != 3));
    let count = write_until_purged(&cluster, 3, leader, 30);

    // While the others have made snapshots and purged, it has made none, and gives out none. If this takes long, it has
    // fetched one.
    let snapshots = usable_snapshots(&cluster.data(3));
    for path in snapshots.iter().filter(|path| index_of(path) > stopped_at) {
        let name = path.file_name().unwrap_or_default().display();
        cluster.wait_for_log(3, 0, &format!("the snapshot {name} from node"));
    }
    let file = text(&cluster.directory().join("wrong.snapshot"));
    let rejected = run(&["snapshot", "save", &file, "--admin", &admin(&cluster, 3)], COMMAND_TIMEOUT);
    assert!(!rejected.status.success() && rejected.stderr.contains("quarantine"), "{}", rejected.stderr);

    assert!(cluster.terminate(3).success());
    assert!(cluster.data(3).join("quarantine.json").exists());
    assert_succeeds(&["node", "rejoin", "--dir", &text(&cluster.data(3))]);
    cluster.restart(3);
    cluster.wait_ready(3);
    cluster.wait_converged();
    assert!(status(&cluster, 3)["quarantine"].is_null() && !cluster.data(3).join("quarantine.json").exists());
    assert_values(&mut cluster.client(3), count);
    write(&cluster, 3, count..count + 5);
    // And so it stays, from its own directory.
    cluster.kill(3);
    cluster.restart(3);
    cluster.wait_ready(3);
    cluster.wait_converged();
    assert_values(&mut cluster.client(3), count + 5);
}

#[test]
fn installed_snapshot_does_not_end_quarantine() {
    let mut cluster = with_fault(CORRUPT);
    write(&cluster, 1, 0..30);
    trigger_fault(&cluster, "corrupt-write");
    wait_for_status_field(&cluster, 3, "quarantine", Value::is_object);
    assert!(cluster.terminate(3).success());
    let leader = cluster.leader();
    let count = write_until_purged(&cluster, 3, leader, 30);
    // It receives the leader's correct state, but stays in quarantine.
    let from = cluster.log(3).len();
    cluster.restart(3);
    cluster.wait_for_log(3, from, "is installed");
    for target in ["/kv/k1", "/kv/k1?consistency=stale"] {
        let response = cluster.client(3).get(target).expect("an answer");
        assert_eq!((response.status, &response.json()["type"]), (503, &"/_/problems/quarantined".into()), "{response}");
    }
    assert!(cluster.terminate(3).success());
    assert_succeeds(&["node", "rejoin", "--dir", &text(&cluster.data(3))]);
    cluster.restart(3);
    cluster.wait_ready(3);
    cluster.wait_converged();
    assert_values(&mut cluster.client(3), count);
}

/// A node that holds an entry which the others have applied; `count` keys are written.
fn held(count: usize) -> Cluster {
    let mut cluster = with_fault(POISON);
    write(&cluster, 1, 0..count);
    trigger_fault(&cluster, "poison");
    let held = wait::until("node 3 holds the entry", DETECTION_TIMEOUT, || {
        if cluster.exited(3).is_some() {
            cluster.wait_exit(3);
            cluster.set_env(3, "FAILPOINTS", POISON);
            cluster.restart(3);
        }
        let client = cluster.client(3).response_timeout(Duration::from_secs(2));
        let status = { client }.get("/_/status").ok()?.json();
        status["hold"].is_object().then_some(status)
    });
    assert_eq!(held["hold"]["reason"], "entry", "{held}");
    cluster
}

#[test]
fn a_node_catches_up_from_the_log_after_a_long_hold() {
    let mut cluster = held(5);
    let held_at = status(&cluster, 3)["applied_index"].clone();
    let leader = wait::until("a sound node leads", DETECTION_TIMEOUT, || Some(cluster.leader()).filter(|id| *id != 3));
    let mut client = cluster.client(leader);
    for number in 0..CHANNEL + 200 {
        let written = client.put("/kv/small", number.to_string().as_bytes()).expect("an answer");
        assert!(written.is_success(), "{written}");
    }
    let last = cluster.status(leader).and_then(|s| s.last_log_index);
    wait::until("the held node has the log", DETECTION_TIMEOUT, || {
        (cluster.status(3)?.last_log_index >= last).then_some(())
    });
    assert_eq!(status(&cluster, 3)["applied_index"], held_at);
    assert!(cluster.terminate(3).success());
    // As its message says: to try it again.
    fs::remove_file(cluster.data(3).join("applying")).expect("the note is there");
    cluster.restart(3);
    cluster.wait_ready(3);
    cluster.wait_converged();
    assert_eq!(cluster.client(3).get("/kv/small").expect("an answer").body, (CHANNEL + 199).to_string().as_bytes());
}

#[test]
fn a_snapshot_that_is_past_a_held_entry_ends_the_hold() {
    let mut cluster = held(5);
    assert!(cluster.terminate(3).success());
    let leader = cluster.leader();
    let count = write_until_purged(&cluster, 3, leader, 5);
    let from = cluster.log(3).len();
    // With the fault, so that applying the entry would crash the node.
    cluster.set_env(3, "FAILPOINTS", POISON);
    cluster.restart(3);
    cluster.wait_ready(3);
    cluster.wait_for_log(3, from, "is installed");
    cluster.wait_converged();
    assert!(status(&cluster, 3)["hold"].is_null());
    assert_values(&mut cluster.client(3), count);
}

#[test]
fn held_node_rejoins_with_snapshot_past_held_entry() {
    // Snapshots of the peers that are older than the entry must not do.
    let mut cluster = held(40);
    write(&cluster, cluster.leader(), 40..42);
    assert!(cluster.terminate(3).success());
    assert_succeeds(&["node", "rejoin", "--dir", &text(&cluster.data(3))]);
    cluster.set_env(3, "FAILPOINTS", POISON);
    cluster.restart(3);
    cluster.wait_ready(3);
    cluster.wait_converged();
    assert!(status(&cluster, 3)["hold"].is_null());
    assert_values(&mut cluster.client(3), 42);
}
