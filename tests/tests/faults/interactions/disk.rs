//! Snapshots on a nearly full disk: they never crash a node, and never prevent space from being reclaimed.

use std::fs;
use std::time::Duration;

use raftlet_tests::cluster::{LONG_TIMEOUTS, Options};
use raftlet_tests::snapshots::{assert_values, files, metric, write_until_purged};
use raftlet_tests::{Cluster, WriteOutcome, wait};

use super::{DETECTION_TIMEOUT, start, status};

const QUOTA: u64 = 96 << 20;
/// A write that has to wait until the disk has free space again.
const WRITE_TIMEOUT: Duration = wait::LONG;

#[track_caller]
fn wait_low(cluster: &Cluster, id: u64, low: bool) {
    wait::until(&format!("node {id} says low: {low}"), DETECTION_TIMEOUT, || {
        (status(cluster, id)["disk"]["low"] == low).then_some(())
    });
}

#[test]
fn a_quota_that_fits_the_state_is_never_exhausted() {
    const KEYS: usize = 4;
    const BYTES: usize = 900_000;
    let args = vec![format!("--disk-quota={QUOTA}").into()];
    let cluster = Cluster::start_with(1, Options { args, ..Options::default() });
    let mut rng = fastrand::Rng::with_seed(4);
    let value: Vec<u8> = std::iter::repeat_with(|| rng.u8(..)).take(BYTES).collect();
    let mut client = cluster.client(1);
    let mut most = 0;
    // Some times the quota, in a state of a few megabytes.
    for number in 0..6 * QUOTA as usize / BYTES {
        wait::until("a write is acknowledged", WRITE_TIMEOUT, || {
            let result = client.put(&format!("/kv/k{}", number % KEYS), &value);
            (WriteOutcome::of(&result) == WriteOutcome::Acknowledged).then_some(())
        });
        if number % 20 == 0 {
            most = most.max(metric(&cluster, 1, "raftlet_disk_used_bytes"));
        }
    }
    println!("{most} bytes of {QUOTA}");
    assert!(metric(&cluster, 1, "raftlet_snapshots_built_total") > 5);
}

#[test]
fn a_follower_fetches_no_snapshot_until_it_has_disk_space() {
    let quota = format!("--disk-quota={QUOTA}");
    let cluster = start(&[&LONG_TIMEOUTS[..], &[&quota]].concat());
    let (leader, full) = cluster.leader_and_follower();
    let ballast = cluster.data(full).join("ballast");
    fs::write(&ballast, vec![7; QUOTA as usize]).expect("there is room for it");
    wait_low(&cluster, full, true);
    let count = write_until_purged(&cluster, full, leader, 0);
    cluster.wait_for_log(leader, 0, &format!("node {full} did not install the snapshot: not enough disk space"));
    let log = cluster.log(leader);
    assert!(log.matches("did not install the snapshot").count() < 4, "each reason is told once");
    assert!(files(&cluster.data(full), |name| name.ends_with(".partial")).is_empty());
    // It still votes, and serves the requests that it can.
    assert_eq!(cluster.client(full).get("/_/health").expect("an answer").status, 200);
    fs::remove_file(ballast).expect("it is there");
    wait_low(&cluster, full, false);
    cluster.wait_for_log(full, 0, "is installed");
    cluster.wait_converged();
    assert_values(&mut cluster.client(full), count);
}
