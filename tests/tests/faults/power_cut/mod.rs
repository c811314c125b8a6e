//! Simulated power cuts. Real nodes run under varied loads while their file operations are recorded. For a point in the
//! recording, the test builds the directories that the disks could hold after a power cut, and starts nodes on them.
//! Every write acknowledged before the cut must be present, or superseded by a later write to the same key.
//!
//! `RAFTLET_CUTS`: the total number of cuts, 20 by default. `RAFTLET_RECORD_IGNORE_SYNC=1` ignores every fdatasync, as
//! if the log relied on sled's own flush; these tests must then fail.

mod cuts;
mod journal;
mod recorded;
mod sample;

use std::time::Duration;

use fastrand::Rng;
use raftlet_tests::{process, seed};

use cuts::CutResults;
use journal::Profile;
use recorded::RecordedCluster;

const CUTS_DEFAULT: usize = 20;
/// What the shares below are parts of.
const SHARES: usize = 60;
const SMALL: Profile = Profile { clients: 1, keys: 20, writes: 200, value_bytes_max: 200, deletes: 5 };

/// Cuts a load's power, its share of all cuts.
#[track_caller]
fn assert_survives_cuts(test: &str, share: usize, rng: &mut Rng, mut recorded: RecordedCluster) {
    recorded.end();
    let ignores_syncs = std::env::var_os("RAFTLET_RECORD_IGNORE_SYNC").is_some();
    if ignores_syncs {
        recorded.recordings = recorded.recordings.into_iter().map(|r| r.ignoring_data_syncs()).collect();
    }
    let all: usize =
        std::env::var("RAFTLET_CUTS").map_or(CUTS_DEFAULT, |n| n.parse().expect("RAFTLET_CUTS is a number"));
    let CutResults { cuts, refused_starts, failures } = cuts::cut(&recorded, (all * share).div_ceil(SHARES), true, rng);
    let records: Vec<usize> = recorded.recordings.iter().map(|r| r.records.len()).collect();
    let acknowledged = recorded.journal.acknowledged_before(u64::MAX);
    println!(
        "{test}: {cuts} cuts in records of {records:?} operations with {acknowledged} acknowledged writes: {} failed, \
         {refused_starts} refused to start before anything was acknowledged",
        failures.len()
    );
    if !failures.is_empty() {
        let records = recorded.records.keep();
        panic!(
            "{} of {cuts} cuts failed; the records are in {}:\n{}",
            failures.len(),
            records.display(),
            failures.join("\n")
        );
    }
    assert!(acknowledged > 0, "nothing was acknowledged: the load proves nothing");
}

#[test]
fn bootstrap_of_one_node() {
    let mut rng = seed::rng("bootstrap_of_one_node");
    let mut recorded = RecordedCluster::start(1, &[]);
    recorded.load(Profile { writes: 5, ..SMALL }, "founding", &mut rng);
    assert_survives_cuts("bootstrap_of_one_node", 6, &mut rng, recorded);
}

/// As at the very first start, when nobody made a directory.
#[test]
fn bootstrap_in_a_directory_that_the_node_creates() {
    let mut rng = seed::rng("bootstrap_in_a_directory_that_the_node_creates");
    let mut recorded = RecordedCluster::start_without_directories(1);
    recorded.load(Profile { writes: 50, ..SMALL }, "founding", &mut rng);
    assert_survives_cuts("bootstrap_in_a_directory_that_the_node_creates", 4, &mut rng, recorded);
}

#[test]
fn bootstrap_of_three_nodes() {
    let mut rng = seed::rng("bootstrap_of_three_nodes");
    let mut recorded = RecordedCluster::start_without_directories(3);
    recorded.load(Profile { writes: 5, ..SMALL }, "founding", &mut rng);
    assert_survives_cuts("bootstrap_of_three_nodes", 5, &mut rng, recorded);
}

#[test]
fn one_client() {
    let mut rng = seed::rng("one_client");
    let mut recorded = RecordedCluster::start(1, &[]);
    recorded.load(SMALL, "one", &mut rng);
    assert_survives_cuts("one_client", 5, &mut rng, recorded);
}

#[test]
fn eight_clients() {
    let mut rng = seed::rng("eight_clients");
    let mut recorded = RecordedCluster::start(1, &[]);
    recorded.load(Profile { clients: 8, keys: 10, writes: 60, ..SMALL }, "eight", &mut rng);
    assert_survives_cuts("eight_clients", 7, &mut rng, recorded);
}

#[test]
fn fifty_clients() {
    let mut rng = seed::rng("fifty_clients");
    let mut recorded = RecordedCluster::start(1, &[]);
    recorded.load(Profile { clients: 50, keys: 4, writes: 20, value_bytes_max: 4_000, deletes: 5 }, "fifty", &mut rng);
    assert_survives_cuts("fifty_clients", 7, &mut rng, recorded);
}

/// Commits that are small enough for the log's journal, and so many bytes of them that its halves change some times.
#[test]
fn journal_wraparound() {
    let mut rng = seed::rng("journal_wraparound");
    let mut recorded = RecordedCluster::start(1, &[]);
    let profile = Profile { clients: 8, keys: 10, writes: 60, value_bytes_max: 40_000, deletes: 5 };
    recorded.load(profile, "journal", &mut rng);
    assert_survives_cuts("journal_wraparound", 10, &mut rng, recorded);
}

#[test]
fn large_values() {
    let mut rng = seed::rng("large_values");
    let mut recorded = RecordedCluster::start(1, &[]);
    let profile = Profile { clients: 4, keys: 3, writes: 20, value_bytes_max: 1_000_000, deletes: 10 };
    recorded.load(profile, "large", &mut rng);
    assert_survives_cuts("large_values", 7, &mut rng, recorded);
}

/// Commits for which sled writes several segments: it doesn't see a hole in an older one of what it has unsynced.
#[test]
fn segment_sized_values() {
    let mut rng = seed::rng("segment_sized_values");
    let mut recorded = RecordedCluster::start(1, &["--body-bytes-max", "8MiB", "--snapshot-log-bytes", "16MiB"]);
    let profile = Profile { clients: 3, keys: 2, writes: 10, value_bytes_max: 8_000_000, deletes: 10 };
    recorded.load(profile, "segment", &mut rng);
    assert_survives_cuts("segment_sized_values", 7, &mut rng, recorded);
}

/// Tests the simulation: it must detect that sled's own flush doesn't survive a power cut.
#[test]
fn missing_fdatasync_is_detected() {
    const CUTS: usize = 12;
    let mut rng = seed::rng("a_log_without_its_fdatasync");
    let mut recorded = RecordedCluster::start(1, &[]);
    recorded.load(Profile { clients: 8, keys: 10, writes: 20, ..SMALL }, "planted", &mut rng);
    recorded.end();
    recorded.recordings = recorded.recordings.into_iter().map(|r| r.ignoring_data_syncs()).collect();
    let outcome = cuts::cut(&recorded, CUTS, false, &mut rng);
    println!("without fdatasync {} of {} cuts lost acknowledged writes", outcome.failures.len(), outcome.cuts);
    assert!(!outcome.failures.is_empty());
}

/// Power is also cut during recovery, and the next recovery starts from the result.
#[test]
fn many_restarts() {
    let mut rng = seed::rng("many_restarts");
    let mut recorded = RecordedCluster::start(1, &[]);
    for round in 0..6 {
        let profile = Profile { clients: 4, keys: 4, writes: 15, value_bytes_max: 40_000, deletes: 30 };
        if round % 3 == 2 {
            recorded.load(profile, &format!("restart-{round}"), &mut rng);
            recorded.terminate(1);
        } else {
            let pause = Duration::from_millis(rng.u64(20..120));
            recorded.load_while(profile, &format!("restart-{round}"), &mut rng, |recorded| {
                std::thread::sleep(pause);
                recorded.kill(1);
                recorded.run(1);
            });
            recorded.cluster.wait_ready(1);
            recorded.kill(1);
        }
        recorded.restart(1);
    }
    assert_survives_cuts("many_restarts", 9, &mut rng, recorded);
}

#[test]
fn log_compaction() {
    let mut rng = seed::rng("log_compaction");
    let mut recorded = RecordedCluster::start(1, &[]);
    for round in 0..2 {
        let profile = Profile { clients: 4, keys: 5, writes: 15, value_bytes_max: 40_000, deletes: 20 };
        recorded.load(profile, &format!("compact-{round}"), &mut rng);
        recorded.kill(1);
        recorded.compact(1);
        recorded.restart(1);
    }
    assert_survives_cuts("log_compaction", 10, &mut rng, recorded);
}

#[test]
fn three_nodes_and_changing_leaders() {
    let mut rng = seed::rng("three_nodes");
    let mut recorded = RecordedCluster::start(3, &[]);
    let profile = Profile { clients: 6, keys: 6, writes: 60, value_bytes_max: 20_000, deletes: 10 };
    for round in 0..3 {
        let pause = Duration::from_millis(rng.u64(100..400));
        recorded.load_while(profile, &format!("three-{round}"), &mut rng, |recorded| {
            std::thread::sleep(pause);
            let leader = recorded.cluster.leader();
            recorded.kill(leader);
            recorded.cluster.leader();
            recorded.run(leader);
        });
    }
    assert_survives_cuts("three_nodes", 10, &mut rng, recorded);
}

/// Only a binary that makes snapshots has the flag.
#[test]
fn snapshots_and_purges() {
    let help = process::run(&["node", "start", "--help"], raftlet_tests::wait::LONG).stdout;
    if !help.contains("--snapshot-log-bytes") {
        println!("this binary makes no snapshots");
        return;
    }
    let mut rng = seed::rng("snapshots_and_purges");
    let mut recorded = RecordedCluster::start(1, &["--snapshot-log-bytes", "1MiB"]);
    for round in 0..3 {
        let profile = Profile { clients: 6, keys: 10, writes: 60, value_bytes_max: 60_000, deletes: 20 };
        recorded.load(profile, &format!("snapshots-{round}"), &mut rng);
        if round == 1 {
            recorded.terminate(1)
        } else {
            recorded.kill(1)
        }
        recorded.restart(1);
    }
    assert_survives_cuts("snapshots_and_purges", 12, &mut rng, recorded);
}
