//! `raftlet cluster upgrade` is rejected while a rollback may still be needed. Afterwards, the old binary is rejected
//! everywhere, with a helpful message.

use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::newcomer::Newcomer;
use raftlet_tests::process::{Finished, run, run_program};
use raftlet_tests::{Cluster, released, slots, wait};
use serde_json::Value;

use super::Release;

const WITHIN: Duration = raftlet_tests::wait::LONG;

/// The version and the feature level that a binary reports.
fn version(of: Release) -> (String, String) {
    let said = run_program(&of.program(), &["--version"], WITHIN).stdout;
    let after =
        |name| said.split_whitespace().skip_while(|word| *word != name).nth(1).expect("it says that").to_owned();
    (after("raftlet"), after("level"))
}

/// Whether both binaries are available and have different feature levels. If not, reports the test as skipped.
fn is_raised() -> bool {
    if !released::can_run() {
        return false;
    }
    let (old, new) = (version(Release::Old), version(Release::New));
    if old.1 == new.1 {
        raftlet_tests::needs::skip(&format!("raftlet {} and {} have the same feature level, {}", old.0, new.0, new.1));
    }
    old.1 != new.1
}

fn options(program: Release) -> Options {
    let args = ["--admin-listen", "127.0.0.1:0"].map(Into::into).into();
    Options { args, program: Some(program.program()), ..Options::default() }
}

fn raftlet(cluster: &Cluster, asked: u64, command: &[&str]) -> Finished {
    let status: Value = cluster.client(asked).get("/_/status").expect("a status").json();
    let admin = status["admin_address"].as_str().expect("an admin listener").to_owned();
    run(&[command, &["--admin", &admin]].concat(), WITHIN)
}

/// The upgrade is rejected with these words, and changes nothing.
#[track_caller]
fn refused(cluster: &Cluster, words: &str) {
    let refusal = raftlet(cluster, 1, &["cluster", "upgrade"]);
    assert!(!refusal.status.success() && refusal.stderr.contains(words), "no {words:?} in {refusal:?}");
    assert!(refusal.stderr.contains("nothing has changed"), "{}", refusal.stderr);
}

fn replace(cluster: &mut Cluster, id: u64, by: Release) {
    assert!(cluster.terminate(id).success());
    cluster.set_program(id, &by.program());
    cluster.restart(id);
    cluster.wait_ready(id);
}

/// A node with the old binary exits with this message.
#[track_caller]
fn ends(cluster: &mut Cluster, id: u64, words: &str) {
    let said = cluster.log(id).len();
    cluster.set_program(id, &Release::Old.program());
    cluster.restart(id);
    assert!(!cluster.wait_exit(id).success());
    cluster.wait_said(id, said, words);
    cluster.set_program(id, &Release::New.program());
}

#[test]
fn an_upgrade_needs_all_members_and_prevents_a_downgrade() {
    if !is_raised() {
        return;
    }
    let ((before, _), (_, level)) = (version(Release::Old), version(Release::New));
    let mut cluster = Cluster::start_with(3, options(Release::Old));
    replace(&mut cluster, 1, Release::New);
    replace(&mut cluster, 2, Release::New);
    refused(&cluster, &format!("node 3 runs raftlet {before}"));
    replace(&mut cluster, 3, Release::New);
    cluster.kill(2);
    refused(&cluster, "node 2 is unreachable");
    // Until here, every node can be downgraded, including one that was down.
    cluster.set_program(2, &Release::Old.program());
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
        ends(&mut cluster, id, &format!("its cluster was upgraded to feature level {level}"));
        cluster.restart(id);
        cluster.wait_ready(id);
    }
    // With an invitation.
    let printed = raftlet(&cluster, 3, &["node", "invite"]).stdout;
    let invitation = printed.split_whitespace().last().expect("an invitation");
    let mut old = Newcomer::start_program(&Release::Old.program(), cluster.directory(), "old", invitation);
    assert!(!old.process().wait(WITHIN).success());
    let why = old.process().stderr();
    let reason = format!("it runs raftlet {before}, but this cluster was upgraded to feature level {level}");
    assert!(why.contains(&reason), "{why}");
    // It hasn't used the invitation up.
    let mut new = Newcomer::start(&cluster, "new", invitation);
    new.wait_ready();
    new.assert_same(cluster.address(1));
}

/// The nodes start on empty directories, with `--peers`.
#[test]
fn a_new_cluster_waits_for_a_node_with_the_old_binary() {
    if !is_raised() {
        return;
    }
    let mut cluster = Cluster::prepare(3, options(Release::New), Some(slots::take()));
    cluster.set_program(3, &Release::Old.program());
    cluster.ids().for_each(|id| cluster.restart(id));
    let old = format!("raftlet {}", version(Release::Old).0);
    wait::until("the founder says what it waits for", WITHIN, || {
        let ready = cluster.client(1).get("/_/ready").ok()?;
        String::from_utf8_lossy(&ready.body).contains(&old).then_some(())
    });
    cluster.kill(3);
    cluster.set_program(3, &Release::New.program());
    cluster.restart_all();
    assert!(cluster.client(3).put("/kv/a", b"1").expect("an answer").is_success());
}

#[test]
fn new_commands_keep_an_old_cluster_usable() {
    if !is_raised() {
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
    let recovered = run(&["node", "recover", "--accept-loss", "--dir", &cluster.data(1).display().to_string()], WITHIN);
    assert!(recovered.status.success(), "{recovered:?}");
    cluster.set_program(1, &Release::Old.program());
    cluster.restart(1);
    cluster.wait_ready(1);
    assert_eq!(cluster.client(1).get("/copy/kv/a").expect("an answer").body, b"1");
}
