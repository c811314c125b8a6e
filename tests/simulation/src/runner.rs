//! The tests. Each seed runs in a new process, so that nothing of another run can affect it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::Command;
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};
use std::{env, thread};

use crate::trace::COVERED;
use crate::work::{faults, members};
use crate::{plan, round_trips, scenario, system};

/// How many seeds the quick tier runs.
const SEEDS: u64 = 36;
/// The seed that stands for the scenario in `round_trips.rs`.
const ROUND_TRIPS: u64 = u64::MAX;
/// Makes the test binary run one seed, in its working directory.
const CHILD: &str = "RAFTLET_SIMULATION_CHILD";
/// A run that takes more CPU time is in an endless loop.
const CPU_SECONDS_MAX: u64 = 60;
const TRACE_LINES_SHOWN: usize = 60;

/// What some seed of every run must reach, besides each kind of fault and of membership change.
const COMMON: &str = "
    Write.Value Write.Replayed Write.Rejected Write.Unknown unknown-write.applied write.timeout write.replaced
    write.SessionExpired Read.Value StaleRead.Value subscription.updated scheduled.applied
    Deploy.Done Deploy.Rejected Deploy.Unknown unknown-change.applied Remove.Done Restore.Done Import.Done
    CreateToken.Done SetRole.Done Rekey.Done TransferLeadership.Done
    bootstrap.peers bootstrap.seeds disk.lost crash.at-point recovery.without-minority
    forward.record-evicted forward.missing proposal.fenced apply.batch-read-again apply.resumed
    notice.held round.waited log.truncate log.purge transfer.after-install checkpoint.before-digest";
/// What a run of at least 1,000 seeds must reach too.
const RARE: &str = "
    bootstrap.background change.replaced change.timed-out forward.never-sent log.unsynced-lost members.joint-resumed
    upload.evicted write.KeysFull Restore.Unknown SetRole.Unknown";

fn variable(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Returns the trace, which is an error if the run has failed.
fn run(seed: u64) -> Result<String, String> {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let path = dir.path().join("trace");
    let (file, mut child) = (File::create(&path).unwrap(), Command::new("/proc/self/exe"));
    child
        .args(["--exact", "runner::random_seeds", "--nocapture", "--quiet"])
        .env(CHILD, seed.to_string())
        .current_dir(&dir);
    let status = child.stderr(file.try_clone().unwrap()).stdout(file).status().unwrap();
    let trace = fs::read_to_string(path).unwrap();
    match status.code() {
        Some(0) if trace.contains(COVERED) => Ok(trace),
        Some(1) => Err(trace),
        _ => Err(format!("{trace}FAILED: {status}\n")),
    }
}

fn run_as_child(seed: u64) {
    let limit = |resource, value: u64| {
        let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: both calls get a valid structure.
        unsafe {
            libc::getrlimit(resource, &raw mut limit);
            limit.rlim_cur = value.min(limit.rlim_max);
            libc::setrlimit(resource, &raw const limit);
        }
    };
    limit(libc::RLIMIT_CPU, CPU_SECONDS_MAX);
    limit(libc::RLIMIT_NOFILE, u64::MAX);
    LazyLock::force(&system::node::DROPPED_LINES);
    let main = move || {
        if seed == ROUND_TRIPS {
            plan::EXACT_DELAY_MS.get_or_init(|| round_trips::DELAY_MS);
            system::run(seed, round_trips::run())
        }
        system::run(seed, scenario::run())
    };
    drop(thread::Builder::new().stack_size(16 << 20).spawn(main).unwrap().join());
}

/// Runs seeds on all cores, and fails if one does. Returns how many ran, and how many of them reached each point.
fn run_all(seeds: impl Iterator<Item = u64> + Send) -> (usize, BTreeMap<String, usize>) {
    let (seeds, results) = (Mutex::new(seeds), Mutex::new((0, BTreeMap::new(), Vec::new())));
    let failures_max = variable("RAFTLET_FAILURES").unwrap_or(1) as usize;
    let next = || seeds.lock().unwrap().next().filter(|_| results.lock().unwrap().2.len() < failures_max);
    let work = || {
        while let Some(seed) = next() {
            let result = run(seed);
            let (count, covered, failed) = &mut *results.lock().unwrap();
            *count += 1;
            match result {
                Ok(trace) => trace
                    .rsplit(COVERED)
                    .next()
                    .unwrap()
                    .split_whitespace()
                    .for_each(|point| *covered.entry(point.into()).or_default() += 1),
                Err(trace) => failed.push(report(seed, &trace)),
            }
        }
    };
    thread::scope(|scope| (0..thread::available_parallelism().unwrap().get()).for_each(|_| drop(scope.spawn(work))));
    let (count, covered, failed) = results.into_inner().unwrap();
    assert!(failed.is_empty(), "{} of {count} seeds have failed:\n{}", failed.len(), failed.join("\n"));
    (count, covered)
}

/// Prints the end of a failed run's trace, saves all of it, and returns a summary.
fn report(seed: u64, trace: &str) -> String {
    let (path, lines) = (env::temp_dir().join(format!("raftlet-simulation-{seed}.log")), Vec::from_iter(trace.lines()));
    fs::write(&path, trace).unwrap();
    println!("{}", lines[lines.len().saturating_sub(TRACE_LINES_SHOWN)..].join("\n"));
    println!("The whole trace is in {}. To repeat it: cargo xtask stress simulation --seed {seed}\n", path.display());
    format!("seed {seed}: {}", lines.last().unwrap())
}

/// By default the same seeds each time. `RAFTLET_SIMULATION_SECONDS` runs new ones for that long, and `RAFTLET_SEED` prints one.
#[test]
fn random_seeds() {
    if let Some(seed) = variable(CHILD) {
        return run_as_child(seed);
    }
    if let Some(seed) = variable("RAFTLET_SEED") {
        let result @ (Ok(trace) | Err(trace)) = &run(seed);
        println!("{trace}");
        return assert!(result.is_ok(), "seed {seed} has failed");
    }
    let (count, covered) =
        match variable("RAFTLET_SIMULATION_SECONDS").map(|seconds| Instant::now() + Duration::from_secs(seconds)) {
            Some(end) => run_all((fastrand::u64(..1 << 30)..).take_while(|_| Instant::now() < end)),
            None => run_all(0..variable("RAFTLET_SEEDS").unwrap_or(SEEDS)),
        };
    println!("{count} seeds have passed. This many of them reached each point:");
    covered.iter().for_each(|(point, seeds)| println!("{seeds:8} {point}"));
    let named = COMMON.split_whitespace().chain(RARE.split_whitespace().filter(|_| count >= 1_000)).map(String::from);
    let kinds = faults::KINDS
        .map(|kind| format!("fault.{kind:?}"))
        .into_iter()
        .chain(members::KINDS.map(|kind| format!("members.{kind:?}")));
    let missed = Vec::from_iter(named.chain(kinds).filter(|point| !covered.contains_key(point)));
    assert!(missed.is_empty(), "no seed has reached {missed:?}");
}

#[test]
fn requests_take_no_more_round_trips_or_messages_than_necessary() {
    run_all([ROUND_TRIPS].into_iter());
}

#[test]
fn a_seed_always_has_the_same_trace() {
    for seed in 0..variable("RAFTLET_SEEDS").unwrap_or(2) {
        let [Ok(first) | Err(first), Ok(second) | Err(second)] = [run(seed), run(seed)];
        assert!(first.lines().count() > 100, "seed {seed} has ended early:\n{first}");
        first.lines().zip(second.lines()).for_each(|(first, second)| assert_eq!(first, second, "with seed {seed}"));
    }
}
