//! `raftlet cluster upgrade` is rejected while a rollback may still be needed. Afterwards, the old binary is rejected
//! everywhere, with a helpful message.

use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::node::Node;
use raftlet_tests::process::{Finished, run, run_binary};
use raftlet_tests::{Cluster, released, wait};
use serde_json::Value;

use super::Release;

const TIMEOUT: Duration = raftlet_tests::wait::LONG;

/// The version and the feature level that a binary reports.
fn version(release: Release) -> (String, String) {
    let output = run_binary(&release.binary(), &["--version"], TIMEOUT).stdout;
    let after =
        |name| output.split_whitespace().skip_while(|word| *word != name).nth(1).expect("it says that").to_owned();
    (after("raftlet"), after("level"))
}

/// Whether both binaries are available and have different feature levels. If not, reports the test as skipped.
fn feature_levels_differ() -> bool {
    if !released::can_run() {
        return false;
    }
    let (old, new) = (version(Release::Old), version(Release::New));
    if old.1 == new.1 {
        raftlet_tests::prerequisites::skip(&format!(
            "raftlet {} and {} have the same feature level, {}",
            old.0, new.0, new.1
        ));
    }
    old.1 != new.1
}

fn options(binary: Release) -> Options {
    let args = ["--admin-listen", "127.0.0.1:0"].map(Into::into).into();
    Options { args, binary: Some(binary.binary()), ..Options::default() }
}

fn raftlet(cluster: &Cluster, via: u64, command: &[&str]) -> Finished {
    let status: Value = cluster.client(via).get("/_/status").expect("a status").json();
    let admin = status["admin_address"].as_str().expect("an admin listener").to_owned();
    run(&[command, &["--admin", &admin]].concat(), TIMEOUT)
}

/// The upgrade is rejected with these words, and changes nothing.
#[track_caller]
fn assert_upgrade_rejected(cluster: &Cluster, expected: &str) {
    let rejection = raftlet(cluster, 1, &["cluster", "upgrade"]);
    assert!(!rejection.status.success() && rejection.stderr.contains(expected), "no {expected:?} in {rejection:?}");
    assert!(rejection.stderr.contains("nothing has changed"), "{}", rejection.stderr);
}

fn replace(cluster: &mut Cluster, id: u64, release: Release) {
    assert!(cluster.terminate(id).success());
    cluster.set_binary(id, &release.binary());
    cluster.restart(id);
    cluster.wait_ready(id);
}

/// A node with the old binary exits with this message.
#[track_caller]
fn assert_old_binary_exits(cluster: &mut Cluster, id: u64, expected: &str) {
    let log_len = cluster.log(id).len();
    cluster.set_binary(id, &Release::Old.binary());
    cluster.restart(id);
    assert!(!cluster.wait_exit(id).success());
    cluster.wait_for_log(id, log_len, expected);
    cluster.set_binary(id, &Release::New.binary());
}

#[test]
fn an_upgrade_needs_all_members_and_prevents_a_downgrade() {
    if !feature_levels_differ() {
        return;
    }
    let ((before, _), (_, level)) = (version(Release::Old), version(Release::New));
    let mut cluster = Cluster::start_with(3, options(Release::Old));
    replace(&mut cluster, 1, Release::New);
    replace(&mut cluster, 2, Release::New);
    assert_upgrade_rejected(&cluster, &format!("node 3 runs raftlet {before}"));
    replace(&mut cluster, 3, Release::New);
    cluster.kill(2);
    assert_upgrade_rejected(&cluster, "node 2 is unreachable");
    // Until here, every node can be downgraded, including one that was down.
    cluster.set_binary(2, &Release::Old.binary());
    cluster.restart(2);
    cluster.wait_ready(2);
    replace(&mut cluster, 2, Release::New);
    let upgraded = raftlet(&cluster, 1, &["cluster", "upgrade"]);
    assert!(upgraded.status.success(), "{}", upgraded.stderr);
    assert!(cluster.client(2).put("/kv/a", b"1").expect("an answer").is_success());

    // On its own directory.
    cluster.wait_converged();
    for id in cluster.ids() {
        cluster.kill(id);
        assert_old_binary_exits(&mut cluster, id, &format!("its cluster was upgraded to feature level {level}"));
        cluster.restart(id);
        cluster.wait_ready(id);
    }
    // With an invitation.
    let printed = raftlet(&cluster, 3, &["node", "invite"]).stdout;
    let invitation = printed.split_whitespace().last().expect("an invitation");
    let mut old = Node::join_with(&Release::Old.binary(), cluster.directory(), "old", invitation);
    assert!(!old.process().wait(TIMEOUT).success());
    let stderr = old.process().stderr();
    let reason = format!("it runs raftlet {before}, but this cluster was upgraded to feature level {level}");
    assert!(stderr.contains(&reason), "{stderr}");
    // It hasn't used the invitation up.
    let mut new = Node::join(&cluster, "new", invitation);
    new.wait_ready();
    new.assert_same(cluster.address(1));
}

/// The nodes start on empty directories, with `--peers`.
#[test]
fn a_new_cluster_waits_for_a_node_with_the_old_binary() {
    if !feature_levels_differ() {
        return;
    }
    let mut cluster = Cluster::prepare(3, options(Release::New));
    cluster.set_binary(3, &Release::Old.binary());
    cluster.ids().for_each(|id| cluster.restart(id));
    let old = format!("raftlet {}", version(Release::Old).0);
    wait::until("the founder says what it waits for", TIMEOUT, || {
        let ready = cluster.client(1).get("/_/ready").ok()?;
        String::from_utf8_lossy(&ready.body).contains(&old).then_some(())
    });
    cluster.kill(3);
    cluster.set_binary(3, &Release::New.binary());
    cluster.restart_all();
    assert!(cluster.client(3).put("/kv/a", b"1").expect("an answer").is_success());
}

#[test]
fn new_commands_keep_an_old_cluster_usable() {
    if !feature_levels_differ() {
        return;
    }
    let mut cluster = Cluster::start_with(3, options(Release::Old));
    assert!(cluster.client(1).put("/kv/a", b"1").expect("an answer").is_success());
    let file = cluster.directory().join("kv.snapshot").display().to_string();
    assert!(raftlet(&cluster, 1, &["snapshot", "save", &file, "--at=/"]).status.success());
    let restored = raftlet(&cluster, 1, &["module", "restore", &file]);
    assert!(restored.status.success(), "{restored:?}");

    replace(&mut cluster, 1, Release::New);
    assert!(raftlet(&cluster, 1, &["module", "restore", &file, "--at=/copy"]).status.success());
    cluster.ids().for_each(|id| cluster.kill(id));
    let recovered =
        run(&["node", "recover", "--accept-loss", "--dir", &cluster.data(1).display().to_string()], TIMEOUT);
    assert!(recovered.status.success(), "{recovered:?}");
    cluster.set_binary(1, &Release::Old.binary());
    cluster.restart(1);
    cluster.wait_ready(1);
    assert_eq!(cluster.client(1).get("/copy/kv/a").expect("an answer").body, b"1");
}
