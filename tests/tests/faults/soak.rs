//! Soak test: full load on all nodes during rolling restarts, every third one by SIGKILL. It samples each node's
//! resource usage and the write latency every second. At the end, no write may be lost and resource usage must be flat.
//!
//! It lasts `RAFTLET_SOAK_SECONDS` (600), and restarts a node every minute, except in its last third.
//! `RAFTLET_SOAK_OUT`: the directory for `soak.csv` and `summary.txt`, by default
//! `target/tmp/soak`.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlet_tests::cluster::Options;
use raftlet_tests::resource_usage::{self, Sample};
use raftlet_tests::steady_load::{FailedRequest, SteadyLoad};
use raftlet_tests::{Cluster, seed, settings};

const NODES: u64 = 3;
const CLIENTS: usize = 32;
const VALUE_BYTES: usize = 256;
const LENGTH_MIN: Duration = Duration::from_secs(600);
const RESTART_PERIOD: Duration = Duration::from_secs(60);
/// After a node is ready again its clients' last requests to it, and one election, may still fail.
const GRACE: Duration = Duration::from_secs(3);
const TICK: Duration = Duration::from_secs(1);

/// One second.
struct Row {
    second: u64,
    writes: usize,
    /// The latencies of the acknowledged writes; zero where there were none.
    p50: Duration,
    p99: Duration,
    max: Duration,
    failures: usize,
    /// A node was being restarted.
    restarting: bool,
    nodes: Vec<Option<Node>>,
}

#[derive(Clone, Copy)]
struct Node {
    sample: Sample,
    disk_bytes: u64,
}

/// What the sampler must know of the cluster that the restarts change.
struct Shared {
    pids: Mutex<Vec<Option<u32>>>,
    directories: Vec<PathBuf>,
    /// Begin and end of each restart; the end is missing while it lasts.
    windows: Mutex<Vec<(Instant, Option<Instant>)>>,
    over: AtomicBool,
}

#[test]
fn restarts_under_full_load_lose_nothing_and_nothing_grows() {
    let length = Duration::from_secs(settings::number("RAFTLET_SOAK_SECONDS", LENGTH_MIN.as_secs()));
    assert!(length >= LENGTH_MIN, "a trend shows only after {LENGTH_MIN:?}");
    let mut rng = seed::rng("soak");
    let mut args = settings::frequent_snapshots("64MiB");
    // Slow responses on a busy machine are not failures.
    args.push("--request-timeout=5m".into());
    let mut cluster = Cluster::start_with(NODES, Options { args, ..Options::default() });
    let shared = Shared {
        pids: Mutex::new(cluster.ids().map(|id| Some(cluster.pid(id))).collect()),
        directories: cluster.ids().map(|id| cluster.data(id)).collect(),
        windows: Mutex::default(),
        over: AtomicBool::new(false),
    };
    let load = SteadyLoad::start(&cluster, CLIENTS, VALUE_BYTES, &mut rng);
    let (rows, failures) = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| shared.watch(&load));
        // However this ends, the sampler must: the scope waits for it.
        let over = StopOnDrop(&shared);
        restarts(&mut cluster, &shared, length);
        drop(over);
        sampler.join().expect("the sampler did not panic")
    });
    let expected = load.stop();
    cluster.wait_converged();
    expected.verify(&cluster);
    cluster.wait_converged();

    let summary = report(&rows, &failures);
    let outside: Vec<&FailedRequest> = failures.iter().filter(|t| !shared.allows(t)).collect();
    assert!(
        outside.is_empty(),
        "{} requests failed while no node was being restarted: {:#?}",
        outside.len(),
        &outside[..outside.len().min(10)]
    );
    assert!(rows.iter().any(|r| r.writes > 0), "nothing was written");
    assert_resources_flat(&rows, &summary);
}

struct StopOnDrop<'a>(&'a Shared);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.over.store(true, Ordering::Release);
    }
}

/// A restart of the next node every [`RESTART_PERIOD`].
fn restarts(cluster: &mut Cluster, shared: &Shared, length: Duration) {
    let started = Instant::now();
    for turn in 1.. {
        let due = RESTART_PERIOD * turn;
        // A slow leak would never show in processes that live for only minutes.
        let last = length * 2 / 3;
        if due > last {
            break;
        }
        std::thread::sleep(due.saturating_sub(started.elapsed()));
        // One further in each round of three, so that the third, which is killed, is another node each time.
        let id = 1 + u64::from(turn - 1 + (turn - 1) / 3) % NODES;
        let killed = turn % 3 == 0;
        let ended = cluster.exited(id);
        assert!(ended.is_none(), "node {id} had ended by itself: {ended:?}");
        shared.windows.lock().push((Instant::now(), None));
        shared.pids.lock()[id as usize - 1] = None;
        if killed {
            cluster.kill(id);
        } else {
            let status = cluster.terminate(id);
            assert!(status.success(), "SIGTERM ended node {id} with {status}");
        }
        cluster.restart(id);
        shared.pids.lock()[id as usize - 1] = Some(cluster.pid(id));
        cluster.wait_ready(id);
        if let Some(window) = shared.windows.lock().last_mut() {
            window.1 = Some(Instant::now());
        }
    }
    std::thread::sleep(length.saturating_sub(started.elapsed()));
}

impl Shared {
    /// One row each second until the end, and all that went wrong.
    fn watch(&self, load: &SteadyLoad) -> (Vec<Row>, Vec<FailedRequest>) {
        let started = Instant::now();
        let (mut rows, mut failures) = (Vec::new(), Vec::new());
        while !self.over.load(Ordering::Acquire) {
            let second = rows.len() as u64 + 1;
            std::thread::sleep((TICK * second as u32).saturating_sub(started.elapsed()));
            let mut stats = load.take();
            stats.latencies.sort_unstable();
            let at = |share: f64| {
                let last = stats.latencies.len().saturating_sub(1);
                stats.latencies.get((last as f64 * share).round() as usize).copied().unwrap_or_default()
            };
            let pids = self.pids.lock().clone();
            let node = |(pid, directory): (Option<u32>, &PathBuf)| {
                Some(Node { sample: resource_usage::process(pid?)?, disk_bytes: resource_usage::disk_bytes(directory) })
            };
            let now = Instant::now();
            rows.push(Row {
                second,
                writes: stats.latencies.len(),
                p50: at(0.5),
                p99: at(0.99),
                max: at(1.0),
                failures: stats.failures.len(),
                restarting: self.is_window(now.checked_sub(TICK).unwrap_or(now), now),
                nodes: pids.into_iter().zip(&self.directories).map(node).collect(),
            });
            failures.append(&mut stats.failures);
        }
        (rows, failures)
    }

    /// Something may fail if any part of it falls into a restart or a little after it.
    fn allows(&self, failure: &FailedRequest) -> bool {
        self.is_window(failure.started, failure.ended)
    }

    fn is_window(&self, from: Instant, to: Instant) -> bool {
        let overlaps =
            |(begin, end): &(Instant, Option<Instant>)| *begin <= to && end.is_none_or(|e| from <= e + GRACE);
        self.windows.lock().iter().any(overlaps)
    }
}

/// Writes the table and returns the summary, which it also prints.
fn report(rows: &[Row], failures: &[FailedRequest]) -> String {
    let directory = std::env::var_os("RAFTLET_SOAK_OUT")
        .map_or_else(|| PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("soak"), PathBuf::from);
    fs::create_dir_all(&directory).expect("the directory can be made");
    let mut csv = String::from("second,writes,p50_us,p99_us,max_us,troubles,restarting");
    for id in 1..=NODES {
        let _ = write!(csv, ",rss_bytes_{id},descriptors_{id},threads_{id},disk_bytes_{id}");
    }
    for row in rows {
        let Row { second, writes, p50, p99, max, failures, restarting, nodes } = row;
        let (p50, p99, max) = (p50.as_micros(), p99.as_micros(), max.as_micros());
        let _ = write!(csv, "\n{second},{writes},{p50},{p99},{max},{failures},{}", u8::from(*restarting));
        for node in nodes {
            let _ = match node {
                Some(Node { sample: s, disk_bytes }) => {
                    write!(csv, ",{},{},{},{disk_bytes}", s.resident_bytes, s.descriptors, s.threads)
                }
                None => write!(csv, ",,,,"),
            };
        }
    }
    csv.push('\n');
    let summary = summary(rows, failures);
    println!("{summary}");
    fs::write(directory.join("soak.csv"), csv).expect("the table can be written");
    fs::write(directory.join("summary.txt"), &summary).expect("the summary can be written");
    println!("{}", directory.display());
    summary
}

fn summary(rows: &[Row], failures: &[FailedRequest]) -> String {
    let writes: usize = rows.iter().map(|r| r.writes).sum();
    let mut text = format!(
        "{} s, {writes} writes acknowledged ({} a second), {} requests refused or broken\n",
        rows.len(),
        writes / rows.len().max(1),
        failures.len()
    );
    let us = |pick: fn(&Row) -> Duration| move |row: &Row| Some(pick(row).as_micros() as u64);
    let mut line = |name: String, (early, late): (u64, u64)| {
        let _ = writeln!(text, "{name}: median {early} in the second quarter, {late} in the last");
    };
    line("p50 of a second, us".into(), quarters(rows, us(|r| r.p50)));
    line("p99 of a second, us".into(), quarters(rows, us(|r| r.p99)));
    for id in 0..NODES as usize {
        for (name, pick) in FIGURES {
            line(format!("node {}: {name}", id + 1), quarters(rows, |row| row.nodes[id].as_ref().map(pick)));
        }
    }
    text
}

type Figure = fn(&Node) -> u64;
const FIGURES: [(&str, Figure); 4] = [
    ("resident bytes", |n| n.sample.resident_bytes),
    ("descriptors", |n| n.sample.descriptors),
    ("threads", |n| n.sample.threads),
    ("disk bytes", |n| n.disk_bytes),
];

/// The medians of the second and of the last quarter of those seconds in which no node was being restarted.
fn quarters(rows: &[Row], pick: impl Fn(&Row) -> Option<u64>) -> (u64, u64) {
    let figures: Vec<u64> = rows.iter().filter(|row| !row.restarting).filter_map(pick).collect();
    let median = |quarter: usize| {
        let mut part = figures[figures.len() * quarter / 4..(figures.len() * (quarter + 1)).div_ceil(4)].to_vec();
        part.sort_unstable();
        part.get(part.len() / 2).copied().unwrap_or(0)
    };
    (median(1), median(3))
}

fn assert_resources_flat(rows: &[Row], summary: &str) {
    let flat = |what: &str, (early, late): (u64, u64), percent: u64, more: u64| {
        assert!(late <= early + early * percent / 100 + more, "{what} grew from {early} to {late}\n{summary}");
    };
    for id in 0..NODES as usize {
        let figure = |at: usize| quarters(rows, |row| row.nodes[id].as_ref().map(FIGURES[at].1));
        flat(&format!("node {}: descriptors", id + 1), figure(1), 10, CLIENTS as u64);
        flat(&format!("node {}: threads", id + 1), figure(2), 10, 8);
        flat(&format!("node {}: memory", id + 1), figure(0), 25, 64 << 20);
        flat(&format!("node {}: disk", id + 1), figure(3), 50, 256 << 20);
    }
    flat("the median latency", quarters(rows, |r| Some(r.p50.as_micros() as u64)), 50, 5_000);
}
