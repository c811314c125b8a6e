//! Restarts of all nodes with unusable snapshots.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use raftlet_tests::snapshots::{PROGRESS_TIMEOUT, assert_values, files, flip_byte};
use raftlet_tests::snapshots::{purged, usable_snapshots, write};
use raftlet_tests::{Cluster, WriteOutcome, wait};

use super::start;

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
