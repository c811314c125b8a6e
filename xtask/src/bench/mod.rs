//! `cargo xtask bench`: compares Raftlet with etcd on one machine, with three nodes each and the same load generator, in
//! several interleaved rounds. Writes the last part of `docs/reference/benchmarks.md` and its charts.
//!
//! `scenarios.rs` defines the loads, `cluster.rs` starts the clusters, and `report.rs` and `charts.rs` present the results.
//! `ratios.rs` and `costs.rs` measure the first tables of the page. `exactly_once.rs` and `parallel.rs` compare Raftlet with itself,
//! and `sql.rs` with PostgreSQL.

mod charts;
mod cluster;
mod costs;
mod exactly_once;
mod http;
mod parallel;
mod postgres;
mod ratios;
mod report;
mod scenarios;
mod sql;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use xshell::Shell;

use self::cluster::{Binaries, Cluster};
pub use self::ratios::exercise_etcd_module;
use self::scenarios::{Run, Scenario, System};

const PAGE: &str = "docs/reference/benchmarks.md";
const CHARTS: &str = "docs/reference/benchmarks";

#[derive(clap::Args)]
pub struct Options {
    /// Number of times to repeat each measurement
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// Run only these scenarios, and print the results instead of writing the benchmarks page
    #[arg(long, value_delimiter = ',', value_name = "NAME,NAME")]
    only: Vec<String>,
    /// Measure and print only the table "Compared with etcd" of the benchmarks page
    #[arg(long, group = "table", conflicts_with_all = ["only", "list"])]
    ratios: bool,
    /// Measure and print only the table "Resource costs" of the benchmarks page
    #[arg(long, group = "table", conflicts_with_all = ["only", "list"])]
    costs: bool,
    /// With --costs, measure this Raftlet binary too, for example the last release
    #[arg(long, value_name = "FILE", requires = "costs")]
    against: Option<PathBuf>,
    /// With --ratios or --costs, multiply the numbers of clients, watches and modules by this
    #[arg(long, default_value_t = 1, requires = "table", conflicts_with_all = ["quick", "exactly_once", "parallel_modules", "sql"],
        value_parser = clap::value_parser!(u8).range(1..))]
    scale: u8,
    /// Compare only exactly-once writes with plain writes, for 15 minutes
    #[arg(long, group = "table", conflicts_with_all = ["only", "list"])]
    exactly_once: bool,
    /// Compare only two CPU-bound modules with one
    #[arg(long, group = "table", conflicts_with_all = ["only", "list"])]
    parallel_modules: bool,
    /// Compare only SQL with PostgreSQL, and measure the memory of large databases
    #[arg(long, group = "table", conflicts_with_all = ["only", "list"])]
    sql: bool,
    /// Run one short round, and print the results instead of writing the benchmarks page
    #[arg(long)]
    quick: bool,
    /// List the scenarios
    #[arg(long)]
    list: bool,
}

/// One measurement, from `raftlet bench --json`.
#[derive(Debug, Clone, serde::Deserialize)]
pub(crate) struct Measurement {
    pub ops: u64,
    pub errors: u64,
    pub refused: Option<u64>,
    pub ops_per_second: f64,
    pub latency_us: Latency,
    /// Memory and disk use of all nodes together, at the end of the run.
    #[serde(skip)]
    pub memory_bytes: u64,
    #[serde(skip)]
    pub disk_bytes: u64,
}

#[derive(Debug, Clone, Copy, serde::Deserialize)]
pub(crate) struct Latency {
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p999: u64,
}

/// The measurements of all rounds, by scenario name and index of the run.
pub(crate) type Results = BTreeMap<(&'static str, usize), Vec<Measurement>>;

pub fn run(sh: &Shell, options: &Options) -> Result<()> {
    if options.list {
        for scenario in scenarios::all() {
            println!("{:12} {}", scenario.name, scenario.description);
        }
        return Ok(());
    }
    let rounds = if options.quick { 1 } else { options.rounds as usize };
    let mut binaries = Binaries { raftlet: binary(sh)?, etcd: None, baseline: None };
    if options.exactly_once {
        return exactly_once::run(sh, &binaries, options.quick);
    }
    if options.parallel_modules {
        return parallel::run(sh, &binaries, rounds, options.quick);
    }
    if options.sql {
        return sql::run(sh, &binaries, rounds, options.quick);
    }
    binaries.etcd = cluster::build_etcd(sh)?;
    let scale = if options.quick { 0.1 } else { options.scale.into() };
    if options.ratios {
        return ratios::run(sh, &binaries, rounds, scale);
    }
    if options.costs {
        return costs::run(sh, &binaries, options.against.as_deref(), rounds, scale);
    }
    binaries.baseline = Some(baseline(sh)?);
    if binaries.etcd.is_none() {
        println!("Go is not installed, so etcd can't be built; measuring only Raftlet");
    }
    let chosen = |scenario: &Scenario| options.only.is_empty() || options.only.iter().any(|name| name == scenario.name);
    let scenarios: Vec<Scenario> = scenarios::all().into_iter().filter(chosen).collect();
    if scenarios.len() < options.only.len() {
        bail!("unknown scenario in {:?}; `cargo xtask bench --list` shows the valid names", options.only);
    }
    // Before the measurements, so that a page without the marker doesn't waste them.
    let introduction = report::introduction(&sh.read_file(PAGE)?)?.to_owned();
    let mut results = Results::new();
    for round in 1..=rounds {
        for scenario in scenarios.iter().filter(|s| round <= s.rounds_max) {
            measure(sh, &binaries, scenario, options, round, &mut results)
                .with_context(|| format!("round {round}, {}", scenario.name))?;
        }
    }
    let text = report::render(&report::Setup::detect(sh, &binaries), &scenarios, &results, rounds)?;
    if options.quick || !options.only.is_empty() {
        println!("{text}");
        return Ok(());
    }
    let charts = sh.current_dir().join(CHARTS);
    sh.create_dir(&charts)?;
    charts::draw(&charts, &scenarios, &results)?;
    sh.write_file(PAGE, introduction + &text)?;
    println!("wrote {PAGE} and {CHARTS}/; update the figures that README.md quotes");
    Ok(())
}

/// Measures one round of a scenario on new clusters. Runs with the same configuration share a cluster.
///
/// Even rounds reverse the order of the runs, because each run is disturbed by the one before it. A scenario whose runs depend
/// on each other must therefore have only one round.
fn measure(
    sh: &Shell,
    binaries: &Binaries,
    scenario: &Scenario,
    options: &Options,
    round: usize,
    results: &mut Results,
) -> Result<()> {
    let work_dir = tempfile::Builder::new().prefix("raftlet-bench-").tempdir_in("/var/tmp")?;
    let mut clusters: Vec<(System, Cluster)> = Vec::new();
    let mut rate_before = 0.0;
    let mut runs: Vec<_> = scenario.runs.iter().enumerate().collect();
    if round.is_multiple_of(2) {
        runs.reverse();
    }
    let windows = |run: &Run| if options.quick { 1 } else { run.windows };
    for (number, run) in runs.into_iter().flat_map(|each| std::iter::repeat_n(each, windows(each.1))) {
        let cluster = match clusters.iter().position(|(system, _)| *system == run.system) {
            Some(at) => &clusters[at].1,
            None => {
                // Only one Raftlet cluster at a time: even an idle one uses CPU for heartbeats.
                clusters.retain(|(system, _)| !(system.is_raftlet() && run.system.is_raftlet()));
                let Some(cluster) = Cluster::start(binaries, run.system, work_dir.path())? else { continue };
                &clusters.push_mut((run.system, cluster)).1
            }
        };
        let mut measurement = bench(binaries, run, &cluster.urls, rate_before, options)?;
        (measurement.memory_bytes, measurement.disk_bytes) = (cluster.memory_bytes(), cluster.disk_bytes(sh)?);
        println!(
            "{:12} {:32} {:>9.0}/s  p50 {:>7} us  p99 {:>7} us  {} errors",
            scenario.name,
            run.label,
            measurement.ops_per_second,
            measurement.latency_us.p50,
            measurement.latency_us.p99,
            measurement.errors
        );
        if run.args.iter().all(|arg| arg != "TWICE") {
            rate_before = measurement.ops_per_second;
        }
        results.entry((scenario.name, number)).or_default().push(measurement);
    }
    Ok(())
}

/// Runs `raftlet bench` once.
fn bench(binaries: &Binaries, run: &Run, urls: &[String], rate_before: f64, options: &Options) -> Result<Measurement> {
    let mut command = std::process::Command::new(&binaries.raftlet);
    let twice = format!("{:.0}", 2.0 * rate_before);
    let args = run.args.iter().map(|arg| if arg == "TWICE" { &twice } else { arg });
    command.args(["bench", "--json"]).args(args);
    if run.is_grpc {
        command.args(["--target", "etcd"]);
    }
    for url in urls {
        command.args(["--url", url]);
    }
    if let Some(seconds) = run.seconds {
        let seconds = if options.quick { (seconds / 5).max(1) } else { seconds };
        command.args(["--duration", &format!("{seconds}s")]);
    }
    let done = command.output().context("can't run `raftlet bench`")?;
    let text = String::from_utf8_lossy(&done.stdout);
    serde_json::from_str(&text)
        .with_context(|| format!("{command:?}: {}\n{text}{}", done.status, String::from_utf8_lossy(&done.stderr)))
}

/// `RAFTLET_BIN` if it is set, otherwise the same build as in the packages.
fn binary(sh: &Shell) -> Result<PathBuf> {
    std::env::var_os("RAFTLET_BIN").map_or_else(|| crate::dist::build(sh), |given| Ok(given.into()))
}

/// Builds the server that only syncs each request to disk.
fn baseline(sh: &Shell) -> Result<PathBuf> {
    let cargo = crate::build::cargo_path();
    xshell::cmd!(sh, "{cargo} build --locked --release --package raftlet-bench --example floor").run()?;
    Ok(crate::build::target_dir(sh).join("release/examples/floor"))
}
