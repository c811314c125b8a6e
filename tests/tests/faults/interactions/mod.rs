//! Interactions between features: idempotency keys in snapshots, quarantine and resynchronization from a peer,
//! snapshots on a full disk, and restarts during transfers. Each feature also has its own test file in the parent
//! directory.

mod disk;
mod idempotency;
#[cfg(debug_assertions)]
mod recovery;
mod restart;

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::process::{Finished, run};
use raftlet_tests::{Cluster, wait};
use serde_json::Value;

/// How long a command of the command line may take.
const COMMAND_TIMEOUT: Duration = wait::LONG;
/// How long a node may take to find or do something by itself.
const DETECTION_TIMEOUT: Duration = wait::LONG;

/// Frequent snapshots and audits, and an admin listener.
fn options(more: &[&str]) -> Options {
    let always =
        ["--snapshot-log-bytes", "256KiB", "--admin-listen", "127.0.0.1:0", "--audit-interval", "200ms"].iter();
    Options { args: always.chain(more).map(Into::into).collect(), ..Options::default() }
}

fn start(more: &[&str]) -> Cluster {
    Cluster::start_with(3, options(more))
}

fn text(path: &Path) -> String {
    path.to_str().expect("a test's path is text").to_owned()
}

#[track_caller]
fn status(cluster: &Cluster, id: u64) -> Value {
    wait::until(&format!("node {id} gives its status"), DETECTION_TIMEOUT, || {
        Some(cluster.client(id).response_timeout(Duration::from_secs(5)).get("/_/status").ok()?.json())
    })
}

/// Where operators connect.
#[track_caller]
fn admin(cluster: &Cluster, id: u64) -> String {
    status(cluster, id)["admin_address"].as_str().expect("an admin listener").to_owned()
}

#[track_caller]
fn assert_succeeds<A: Into<OsString> + Clone>(args: &[A]) -> Finished {
    let finished = run(args, COMMAND_TIMEOUT);
    assert!(finished.status.success(), "{} {}", finished.status, finished.stderr);
    finished
}
