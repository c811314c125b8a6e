//! Checks that client histories are linearizable, with real nodes on a faulty network. Each run prints its seed, faults
//! and statistics. The runs share `RAFTLET_LIN_SECONDS` (30); a run of 300 s or more must include every kind of fault.
//! `RAFTLET_LIN_OUT` is a directory for the histories; a violation is always saved, there or in the temporary
//! directory. `RAFTLET_OTHER_BIN` selects the last node's binary, for example one for another CPU architecture.
//! `RAFTLET_LIN_HISTORY` is a saved history to check instead of a cluster.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use raftlet_tests::bank::Bank;
use raftlet_tests::nemesis::{BASIC, Fault, Nemesis};
use raftlet_tests::report::{Report, violation};
use raftlet_tests::wait::{self, LONG};
use raftlet_tests::workload::{Workload, WorkloadConfig, keys};
use raftlet_tests::{Cluster, cluster, history, seed, settings};

const CLIENTS: u32 = 8;
/// Fewer, and the run has shown nothing.
const COMPLETED_PER_SECOND_MIN: f64 = 5.0;
const SECONDS_PER_FAULT_MAX: f64 = 20.0;
/// A run of this length or more must have had each kind of fault.
const LONG_RUN: Duration = Duration::from_secs(300);
const FIRST_OPERATIONS: u64 = 50;
const PROGRESS_TIMEOUT: Duration = LONG;
/// Small, so that a run of seconds makes several.
const SNAPSHOT_LOG_BYTES: &str = "64KiB";

/// A bank on SQL runs alongside.
#[test]
fn three_nodes_under_faults() {
    check_linearizability("three_nodes_under_faults", seconds() * 2 / 3, &kinds());
}

#[test]
fn membership_changes_under_faults() {
    use Fault::{Cut, KillLeader, Member, PauseLeader};
    check_linearizability(
        "members_that_change",
        seconds() / 3,
        &[Member, KillLeader, Member, Cut, Member, PauseLeader],
    );
}

fn seconds() -> Duration {
    Duration::from_secs(settings::number("RAFTLET_LIN_SECONDS", 30))
}

fn check_linearizability(name: &str, during: Duration, kinds: &[Fault]) {
    if let Some(path) = std::env::var_os("RAFTLET_LIN_HISTORY") {
        let text = fs::read_to_string(path).expect("the history can be read");
        return check_saved(&text).unwrap_or_else(|violation| panic!("{violation}"));
    }
    let mut rng = seed::rng(name);
    let mut cluster = start(3);
    let bank = (name == "three_nodes_under_faults").then(|| Bank::start(&cluster, &mut rng));
    let config = WorkloadConfig { clients: CLIENTS, retries: true, stale: false };
    println!("{name}: {config:?}, {} kinds of faults", kinds.len());
    let load = Workload::start(&cluster, config, &mut rng);
    load.wait_for_more(FIRST_OPERATIONS, PROGRESS_TIMEOUT);
    let mut nemesis = Nemesis::new(rng.fork(), kinds);
    let started = Instant::now();
    nemesis.run(&mut cluster, &load, during);
    // A busy machine takes longer for a run that shows something.
    let is_long = during >= LONG_RUN;
    // A follower was away for two snapshots, so one had to be installed.
    let has_lagged_past_purge = |nemesis: &Nemesis| !kinds.contains(&Fault::Lag) || nemesis.lagged_past_purge > 0;
    let has_enough_coverage = |nemesis: &Nemesis| {
        load.definite() as f64 >= during.as_secs_f64() * COMPLETED_PER_SECOND_MIN
            && f64::from(nemesis.total()) >= during.as_secs_f64() / SECONDS_PER_FAULT_MAX
            && (!is_long
                || kinds.iter().all(|kind| nemesis.injected.contains_key(kind)) && has_lagged_past_purge(nemesis))
    };
    while !has_enough_coverage(&nemesis) {
        nemesis.round(&mut cluster, &load);
    }
    let elapsed = started.elapsed();
    // All faults are healed: every node must come back, converge and serve.
    cluster.restart_all();
    load.wait_for_more(FIRST_OPERATIONS, PROGRESS_TIMEOUT);
    let (history, generations) = load.stop();
    if let Some(bank) = bank {
        bank.audit(&cluster);
    }
    let digest = cluster.wait_converged();
    let report = Report { name, cluster: &cluster, nemesis: &nemesis, history: &history };
    report.print(elapsed, generations, &digest);
    let stats = report.assert_linearizable(generations);
    println!("{name}: linearizable; {stats:?}");

    if is_long {
        assert!(
            nemesis.lagged_past_purge == 0 || report.installed() > 0,
            "a follower was outrun and installed no snapshot"
        );
        assert!(report.replayed() > 0, "no write that was sent again had happened before");
    }
}

/// Tests the harness: stale reads that are recorded as linearizable must be reported as a violation.
#[test]
fn stale_reads_are_detected() {
    const ROUND: Duration = Duration::from_secs(3);
    let mut rng = seed::rng("stale_reads_are_detected");
    let mut cluster = start(3);
    let started = Instant::now();
    while started.elapsed() < wait::blocking() {
        let config = WorkloadConfig { clients: CLIENTS, retries: false, stale: true };
        let load = Workload::start(&cluster, config, &mut rng);
        let kinds = [Fault::IsolateLeader, Fault::Partition, Fault::Slow];
        let mut nemesis = Nemesis::new(rng.fork(), &kinds);
        nemesis.run(&mut cluster, &load, ROUND);
        let (history, generations) = load.stop();
        if let Some((_, violation)) = (0..generations).find_map(|g| violation(&history, g).err()) {
            println!("found after {:?}: {violation:?}", started.elapsed());
            let mut saved = Vec::new();
            history::write(&mut saved, &history).expect("memory can be written");
            assert!(
                check_saved(&String::from_utf8_lossy(&saved)).is_err(),
                "the violation is lost when the history is saved"
            );
            return;
        }
        // The next round uses new keys.
        clear(&cluster, generations);
    }
    panic!("stale reads under partitions passed as linearizable for {:?}", started.elapsed());
}

fn clear(cluster: &Cluster, generations: u64) {
    for key in (0..generations).flat_map(keys) {
        wait::until("the key is gone", LONG, || {
            let deleted = cluster.client(cluster.leader()).delete(&format!("/kv/{key}")).ok()?;
            matches!(deleted.status, 204 | 404).then_some(())
        });
    }
}

fn start(nodes: u64) -> Cluster {
    let mut args = settings::frequent_snapshots(SNAPSHOT_LOG_BYTES);
    args.extend(["--request-timeout", "3s", "--admin-listen", "127.0.0.1:0"].map(Into::into));
    let options = cluster::Options { args, proxied: true, clocks: true, ..Default::default() };
    let mut cluster = Cluster::start_with(nodes, options);
    if let Some(other) = std::env::var_os("RAFTLET_OTHER_BIN") {
        cluster.set_binary(nodes, Path::new(&other));
        cluster.terminate(nodes);
        cluster.restart(3);
        cluster.wait_ready(nodes);
    }
    cluster
}

fn kinds() -> Vec<Fault> {
    [&BASIC[..], &[Fault::ClockStep, Fault::Lag, Fault::Member]].concat()
}

/// Checks a saved history again, and returns the operations that can't be ordered.
fn check_saved(text: &str) -> Result<(), String> {
    let history = history::read(text).expect("lines of JSON");
    let generations: BTreeSet<u64> =
        history.iter().filter_map(|o| o.action.key().strip_prefix('g')?.split('.').next()?.parse().ok()).collect();
    generations.into_iter().try_for_each(|generation| {
        violation(&history, generation).map(drop).map_err(|(part, violation)| {
            format!("{violation:?}\n{:#?}", Vec::from_iter(violation.operations.iter().map(|at| &part[*at])))
        })
    })
}
