//! Helpers for poison entries, which crash every node until they are held and skipped. Requires a debug build of the
//! host.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::wait;

/// The text for `FAILPOINTS`: a node dies when it applies a command that names this failpoint.
pub const FAILPOINT: &str = "apply.poison=return";
const COMMAND: &[u8] = b"failpoint:poison";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long all nodes may take to die three times, and to elect a leader in between.
const HOLD_TIMEOUT: Duration = wait::LONG;

/// Starts all nodes, and lets a poison entry crash them until all hold it. Returns the value for `--skip-entry`.
/// Afterwards all nodes are running, with the failpoint.
#[track_caller]
pub fn hold_on_all_nodes(cluster: &mut Cluster) -> String {
    cluster.ids().for_each(|id| cluster.set_env(id, "FAILPOINTS", FAILPOINT));
    cluster.restart_all();
    let _ = cluster.client(cluster.leader()).response_timeout(RESPONSE_TIMEOUT).put("/kv/poison", COMMAND);
    wait::until("all nodes hold the entry", HOLD_TIMEOUT, || {
        for id in cluster.ids() {
            if cluster.exited(id).is_some() {
                cluster.wait_exit(id);
                cluster.set_env(id, "FAILPOINTS", FAILPOINT);
                cluster.restart(id);
            }
        }
        let skips: Vec<String> = cluster.ids().filter_map(|id| held(cluster, id)).collect();
        (skips.len() == cluster.ids().count()).then(|| skips[0].clone())
    })
}

fn held(cluster: &Cluster, id: u64) -> Option<String> {
    let status = cluster.client(id).response_timeout(RESPONSE_TIMEOUT).get("/_/status").ok()?.json();
    status["hold"]["skip"].as_str().map(str::to_owned)
}

/// Starts a node, with these `FAILPOINTS`, that is to skip the entry. Does not wait.
pub fn start_skipping(cluster: &mut Cluster, id: u64, skip: &str, failpoints: &str) {
    cluster.set_env(id, "FAILPOINTS", failpoints);
    let mut args = cluster.arguments(id, false);
    args.extend(["--skip-entry".into(), skip.into()]);
    cluster.restart_with_args(id, &args);
}
