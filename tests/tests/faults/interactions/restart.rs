//! Restarts of all nodes during a snapshot transfer, and with unusable snapshots.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use raftlet_tests::snapshots::{PROGRESS_TIMEOUT, assert_values, files, flip_byte, partial_bytes, write_until_purged};
use raftlet_tests::snapshots::{purged, usable_snapshots, write};
use raftlet_tests::{Cluster, WriteOutcome, wait};

use super::{DETECTION_TIMEOUT, start};

/// Bytes per second. A transfer in these tests takes a few seconds.
const SLOW: &str = "512KiB";
/// The chunk size of a transfer (`raft/src/snapshots/serving.rs`).
const CHUNK_BYTES: u64 = 256 << 10;

#[test]
fn all_nodes_restart_during_snapshot_transfer() {
    let mut cluster = start(&["--snapshot-bandwidth", SLOW]);
    let (up, down) = cluster.leader_and_follower();
    cluster.kill(down);
    let count = write_until_purged(&cluster, down, up, 0);
    cluster.restart(down);
    wait::until("a part of the snapshot is there", PROGRESS_TIMEOUT, || {
        partial_bytes(&cluster.data(down)).filter(|bytes| *bytes >= CHUNK_BYTES)
    });
    let from = cluster.log(down).len();
    cluster.kill_all();
    cluster.restart_all();
    cluster.wait_converged();
    cluster.wait_for_log(down, from, "is installed");
    for id in cluster.ids() {
        assert_values(&mut cluster.client(id), count);
    }
}

/// Damages all snapshots of all nodes, whose logs were purged; how many keys there were.
fn without_any_snapshot(cluster: &mut Cluster) -> (usize, Vec<PathBuf>) {
    let leader = cluster.leader();
    let mut count = 0;
    wait::until("all have purged their logs", PROGRESS_TIMEOUT, || {
        write(cluster, leader, count..count + 20);
        count += 20;
        cluster.ids().all(|id| purged(cluster, id) > 0).then_some(())
    });
    cluster.wait_converged();
    cluster.kill_all();
    let damaged: Vec<PathBuf> = cluster.ids().flat_map(|id| usable_snapshots(&cluster.data(id))).collect();
    damaged.iter().for_each(|path| flip_byte(path));
    (count, damaged)
}

#[test]
fn cluster_without_usable_snapshot_serves_nothing_until_one_is_repaired() {
    let mut cluster = start(&[]);
    let (count, damaged) = without_any_snapshot(&mut cluster);
    assert!(damaged.len() >= 3);
    cluster.ids().for_each(|id| cluster.restart(id));
    for id in cluster.ids() {
        cluster.wait_for_log(id, 0, "there is no usable snapshot in");
        // If no node has a usable snapshot, the message must name the remedy.
        cluster.wait_for_log(id, 0, "raftlet snapshot restore");
        for path in damaged.iter().filter(|path| path.starts_with(cluster.data(id))) {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            cluster.wait_for_log(id, 0, &format!("damaged-{name}"));
        }
    }
    wait::never("a node serves", Duration::from_secs(5), || {
        cluster.ids().find_map(|id| {
            let mut client = cluster.client(id).response_timeout(Duration::from_secs(5));
            let responses = [client.get("/kv/k0"), client.get("/kv/k0?consistency=stale"), client.put("/kv/new", b"x")];
            assert!(client.get("/_/health").is_ok_and(|a| a.status == 200), "node {id} is alive");
            responses
                .iter()
                .find(|a| WriteOutcome::of(a) != WriteOutcome::Rejected)
                .map(|a| format!("node {id}: {a:?}"))
        })
    });

    // One repaired file is enough for all.
    cluster.kill_all();
    let set_aside = files(&cluster.data(1), |name| name.starts_with("damaged-"));
    let name = set_aside[0].file_name().and_then(|n| n.to_str()?.strip_prefix("damaged-")).expect("a name").to_owned();
    let repaired = set_aside[0].with_file_name(name);
    fs::rename(&set_aside[0], &repaired).expect("it can be renamed");
    flip_byte(&repaired);
    cluster.restart_all();
    cluster.wait_converged();
    for id in cluster.ids() {
        assert_values(&mut cluster.client(id), count);
    }
}

#[test]
fn a_node_that_was_down_for_several_purges_and_elections_comes_back() {
    let mut cluster = start(&[]);
    let down = cluster.follower();
    write(&cluster, down, 0..5);
    cluster.kill(down);
    let mut count = 5;
    for _ in 0..2 {
        let leader = cluster.leader();
        count = write_until_purged(&cluster, down, leader, count);
        // Another term, so that its log and theirs end in different ones.
        cluster.terminate(leader);
        cluster.restart(leader);
        cluster.wait_ready(leader);
    }
    let from = cluster.log(down).len();
    cluster.restart(down);
    wait::until("it is ready", DETECTION_TIMEOUT, || {
        cluster.client(down).get("/_/ready").is_ok_and(|a| a.status == 200).then_some(())
    });
    cluster.wait_for_log(down, from, "is installed");
    cluster.wait_converged();
    assert_values(&mut cluster.client(down), count);
}
