//! Failpoints that need their own cluster: during bootstrap, on divergence, when an entry is skipped, and when a node
//! is reloaded. `failpoints.rs` has the others, and checks that the list is complete.

use std::fs;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use fastrand::Rng;
use raftlet_tests::cluster::{ELECTION_TIMEOUT, Options};
use raftlet_tests::failpoints::{self, FailAction, Failpoint, OnError, Trigger};
use raftlet_tests::process::{Process, Signal, tail};
use raftlet_tests::{Cluster, Load, poison, seed, settings, wait};

const WRITERS: usize = 8;
const PROGRESS_TIMEOUT: Duration = wait::LONG;
const FAILPOINT_TIMEOUT: Duration = wait::LONG;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// With the failpoint of this name, a node corrupts its state when a command contains this text.
const CORRUPT: &str = "apply.corrupt-write=return";
const CORRUPTING_COMMAND: &[u8] = b"failpoint:corrupt-write";

#[test]
fn faults_during_bootstrap() {
    let mut rng = seed::rng("faults_during_bootstrap");
    for failpoint in failpoints::selected(&[Trigger::Bootstraps, Trigger::Joins]) {
        for action in failpoint.actions(&mut rng) {
            let cluster = bootstrap(failpoint, action, &mut rng);
            check_all(&cluster, &mut rng);
        }
    }
}

#[test]
fn faults_during_divergence() {
    let mut rng = seed::rng("faults_during_divergence");
    for failpoint in failpoints::selected(&[Trigger::Diverges, Trigger::Audits]) {
        for action in failpoint.actions(&mut rng) {
            let cluster = diverge(failpoint, action, &mut rng);
            check_all(&cluster, &mut rng);
        }
    }
}

#[test]
fn faults_during_skip() {
    let mut rng = seed::rng("faults_during_skip");
    let failpoints = failpoints::selected(&[Trigger::Skips]);
    if failpoints.is_empty() {
        return;
    }
    let mut cluster = Cluster::prepare(3, Options::default());
    let skip = poison::hold_on_all_nodes(&mut cluster);
    let mut cases = Vec::new();
    for failpoint in failpoints {
        cases.extend(failpoint.actions(&mut rng).into_iter().map(|action| (failpoint, action)));
    }
    for (failpoint, action) in cases {
        let armed = rng.u64(1..=3);
        let setting = failpoint.setting(action, 0);
        println!("node {armed}: {setting}");
        cluster.kill(armed);
        // What an earlier case has left.
        let _ = fs::remove_file(cluster.data(armed).join("skip.json"));
        let log_from = cluster.log(armed).len();
        poison::start_skipping(&mut cluster, armed, &skip, &format!("{setting};{}", poison::FAILPOINT));
        wait_for_failpoint(&mut cluster, armed, failpoint, action, log_from);
        if cluster.is_running(armed) {
            // It couldn't remember the skip, so it still holds the entry.
            assert_eq!(cluster.client(armed).get("/_/ready").expect("an answer").status, 503);
            cluster.kill(armed);
        }
        poison::start_skipping(&mut cluster, armed, &skip, poison::FAILPOINT);
        wait::until("the skip is remembered", PROGRESS_TIMEOUT, || {
            cluster.data(armed).join("skip.json").exists().then_some(())
        });
    }
    for id in cluster.ids() {
        cluster.kill(id);
        poison::start_skipping(&mut cluster, id, &skip, poison::FAILPOINT);
    }
    cluster.restart_all();
    check_all(&cluster, &mut rng);
}

#[test]
fn faults_during_resync() {
    let mut rng = seed::rng("faults_during_resync");
    for failpoint in failpoints::selected(&[Trigger::MarksRejoin, Trigger::Compacts, Trigger::Rejoins]) {
        for action in failpoint.actions(&mut rng) {
            let cluster = reload(failpoint, action, &mut rng);
            check_all(&cluster, &mut rng);
        }
    }
}

/// A node of a new cluster dies during the bootstrap.
fn bootstrap(failpoint: &Failpoint, action: FailAction, rng: &mut Rng) -> Cluster {
    let mut cluster = Cluster::prepare(3, Options::default());
    let armed = if failpoint.trigger == Trigger::Bootstraps { 1 } else { rng.u64(2..=3) };
    let setting = failpoint.setting(action, rng.u32(0..=failpoint.passes_max));
    println!("node {armed}: {setting}");
    cluster.set_env(armed, "FAILPOINTS", &setting);
    let ids: Vec<u64> = cluster.ids().collect();
    ids.iter().for_each(|id| cluster.restart(*id));
    wait_for_failpoint(&mut cluster, armed, failpoint, action, 0);
    // As a service file would start it: a directory that has data ignores the flag.
    let args = cluster.arguments(armed, armed == 1);
    cluster.restart_with_args(armed, &args);
    cluster.restart_all();
    cluster
}

/// The leader's state changes, or, for one that must judge, another node's. The node with the failpoint dies of it.
fn diverge(failpoint: &Failpoint, action: FailAction, rng: &mut Rng) -> Cluster {
    let options = Options { args: ["--audit-interval", "200ms"].map(Into::into).into(), ..Options::default() };
    let mut cluster = Cluster::prepare(3, options);
    let setting = failpoint.setting(action, 0);
    // All have it: the leader is whoever it is.
    for id in 1..=3 {
        cluster.set_env(id, "FAILPOINTS", &setting);
    }
    // Node 1 bootstraps the cluster and is its first leader. Either it or another node diverges.
    let diverged = if failpoint.trigger == Trigger::Diverges { 1 } else { rng.u64(2..=3) };
    cluster.set_env(diverged, "FAILPOINTS", &format!("{setting};{CORRUPT}"));
    println!("{setting}, wrong: node {diverged}");
    cluster.restart_all();
    let _ = cluster.client(cluster.leader()).response_timeout(RESPONSE_TIMEOUT).put("/kv/call", CORRUPTING_COMMAND);
    let armed = wait::until("a node meets the failpoint", FAILPOINT_TIMEOUT, || {
        cluster.ids().find(|id| cluster.exited(*id).is_some() || cluster.log(*id).contains(action.log_message()))
    });
    wait_for_failpoint(&mut cluster, armed, failpoint, action, 0);
    heal(&mut cluster, diverged);
    cluster
}

/// Restarts the dead nodes without failpoints. A quarantined node is resynchronized first.
fn heal(cluster: &mut Cluster, diverged: u64) {
    for id in cluster.ids() {
        if cluster.is_running(id) {
            // It has failpoints too.
            cluster.kill(id);
        }
        cluster.restart(id);
    }
    let quarantined = wait::until("it is ready or in quarantine", PROGRESS_TIMEOUT, || {
        let mut client = cluster.client(diverged).response_timeout(RESPONSE_TIMEOUT);
        let ready = client.get("/_/ready").ok()?;
        let status = client.get("/_/status").ok()?.json();
        (ready.status == 200 || status["quarantine"].is_object()).then(|| status["quarantine"].is_object())
    });
    if quarantined {
        println!("node {diverged} is in quarantine and is reloaded");
        cluster.terminate(diverged);
        let (status, stderr) = run_offline_command("rejoin", &cluster.data(diverged), cluster.directory(), &[]);
        assert!(status.success(), "{stderr}");
        cluster.restart(diverged);
    }
    cluster.ids().for_each(|id| cluster.wait_ready(id));
}

/// A node is marked, or is reloaded after it was marked.
fn reload(failpoint: &Failpoint, action: FailAction, rng: &mut Rng) -> Cluster {
    let args = settings::frequent_snapshots("256KiB");
    let mut cluster = Cluster::start_with(3, Options { args, ..Options::default() });
    let armed = rng.u64(1..=3);
    let setting = failpoint.setting(action, 0);
    println!("node {armed}: {setting}");
    cluster.terminate(armed);
    let command = if failpoint.trigger == Trigger::Compacts { "compact" } else { "rejoin" };
    if failpoint.trigger != Trigger::Rejoins {
        let environment = [("FAILPOINTS".into(), setting)];
        let (status, stderr) = run_offline_command(command, &cluster.data(armed), cluster.directory(), &environment);
        action.assert_exit(status, &stderr);
    } else {
        let (status, stderr) = run_offline_command(command, &cluster.data(armed), cluster.directory(), &[]);
        assert!(status.success(), "{stderr}");
        cluster.set_env(armed, "FAILPOINTS", &setting);
        cluster.restart(armed);
        wait_for_failpoint(&mut cluster, armed, failpoint, action, 0);
    }
    cluster.restart_all();
    cluster
}

/// Runs `raftlet node` with this subcommand, and returns its exit status and output.
fn run_offline_command(
    command: &str,
    dir: &Path,
    directory: &Path,
    environment: &[(String, String)],
) -> (ExitStatus, String) {
    let args = ["node".into(), command.into(), "--dir".into(), dir.into()];
    let mut process = Process::start_in(command, directory, &args, environment, Signal::KILL);
    let status = process.wait(ELECTION_TIMEOUT);
    (status, process.stderr())
}

/// Waits until the failpoint has fired: the node is dead, or its log has the error after `log_from`.
fn wait_for_failpoint(cluster: &mut Cluster, armed: u64, failpoint: &Failpoint, action: FailAction, log_from: usize) {
    let log = |cluster: &Cluster| cluster.log(armed).split_off(log_from);
    if matches!(action, FailAction::Error(_, OnError::Continue)) {
        let what = format!("node {armed} tells of the error at {}", failpoint.name);
        return wait::until(&what, FAILPOINT_TIMEOUT, || log(cluster).contains(action.log_message()).then_some(()));
    }
    let status = wait::poll(FAILPOINT_TIMEOUT, || cluster.exited(armed));
    let log = log(cluster);
    let Some(status) = status else {
        panic!("{}: node {armed} was not reached\n{}", failpoint.name, tail(&log, 30));
    };
    cluster.wait_exit(armed);
    action.assert_exit(status, &log);
}

/// Writes arrive everywhere.
fn check_all(cluster: &Cluster, rng: &mut Rng) {
    let load = Load::start_small(cluster, WRITERS, rng);
    load.wait_for_more(50, PROGRESS_TIMEOUT);
    let ledger = load.stop();
    cluster.wait_converged();
    ledger.verify(cluster);
}
