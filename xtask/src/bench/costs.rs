//! The table of resource costs. Every measurement starts a new cluster.

use std::fmt::Write;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xshell::{Shell, cmd};

use super::Suite;
use super::cluster::{self, Cluster, ETCD_MODULE, ONE_NODE, System};
use super::report::{self, format_number, median_and_range};

/// The interval that Kubernetes distributions configure. `cluster.rs` gives etcd the same one.
const WITH_PROGRESS: System =
    System::Raftlet { nodes: 3, module: &["--module", "etcd", "--set", "WATCH_PROGRESS_NOTIFY_SECONDS=5"] };
/// Two progress intervals.
const IDLE_TIME: Duration = Duration::from_secs(10);
const WATCHES_PER_IDLE_STREAM: u32 = 50;
const RESTART_VALUE_BYTES: u32 = 50_000;
const RESTART_MEGABYTES_PER_MODULE: u32 = 20;
/// So that the data of a scaled run still fits in memory.
const RESTART_MEGABYTES_MAX: u32 = 4_000;

#[derive(Clone, Copy)]
enum Cost {
    CreateWatches(u32),
    IdleWatches(u32),
    ModuleMemory { modules: u32 },
    Restart { modules: u32 },
    Keys(u32),
}

fn restart_megabytes(modules: u32) -> u32 {
    RESTART_MEGABYTES_MAX.min(modules * RESTART_MEGABYTES_PER_MODULE)
}

pub fn run(suite: &Suite<'_>) -> Result<String> {
    let (sh, binaries) = (suite.sh, [suite.raftlet.clone(), suite.rival()?]);
    let load = &cluster::build_go(sh, "load", "./load")?;
    let mut table = format!("| Cost | Raftlet | {} |\n|---|---|---|\n", report::version(sh, &binaries[1])?);
    for cost in [
        Cost::Keys(suite.scaled(1_000_000)),
        Cost::CreateWatches(suite.scaled(1_000)),
        Cost::IdleWatches(suite.scaled(30) * WATCHES_PER_IDLE_STREAM),
        Cost::ModuleMemory { modules: suite.scaled(100) },
        Cost::Restart { modules: suite.scaled(100) },
    ] {
        eprintln!("{}", cost.rows()[0]);
        let samples: [_; 2] = suite.interleave(|system| {
            let is_etcd = system == 1 && suite.against.is_none();
            Bench { sh, raftlet: &suite.raftlet, binary: &binaries[system], is_etcd, load }.measure(cost)
        })?;
        for (row, name) in cost.rows().iter().enumerate() {
            let values = samples
                .each_ref()
                .map(|rounds| Vec::from_iter(rounds.iter().filter_map(|round| round.get(row).copied())));
            let cells = values.map(|values| if values.is_empty() { "-".into() } else { median_and_range(&values, "") });
            writeln!(table, "| {name} | {} |", cells.join(" | "))?;
        }
    }
    Ok(table)
}

impl Cost {
    fn rows(self) -> Vec<String> {
        let number = |count: u32| format_number(count.into());
        vec![match self {
            Cost::CreateWatches(count) => format!("Creating {} watches on one stream, CPU ms", number(count)),
            Cost::IdleWatches(count) => {
                format!("{} idle watches with progress notifications, CPU ms in {IDLE_TIME:?}", number(count))
            }
            Cost::ModuleMemory { modules } => format!("Memory of each of {} idle etcd modules, kB", number(modules)),
            Cost::Restart { modules } => {
                let megabytes = number(restart_megabytes(modules));
                format!("Restart with {megabytes} MB in {} etcd modules, ms", number(modules))
            }
            Cost::Keys(count) => {
                return ["Memory", "Disk"]
                    .map(|what| format!("{what} per node with {} keys, MB", number(count)))
                    .into();
            }
        }]
    }
}

struct Bench<'a> {
    sh: &'a Shell,
    raftlet: &'a Path,
    /// The binary under test.
    binary: &'a Path,
    is_etcd: bool,
    /// The binary of `tests/etcd/load`.
    load: &'a Path,
}

impl Bench<'_> {
    /// Returns a value for each row, or none if the cost doesn't apply to this system.
    fn measure(&self, cost: Cost) -> Result<Vec<f64>> {
        let measurement = match cost {
            Cost::CreateWatches(count) => self.create_watches(count),
            Cost::IdleWatches(count) => self.idle_watches(count),
            Cost::Keys(count) => return self.keys(count),
            _ if self.is_etcd => return Ok(Vec::new()),
            Cost::ModuleMemory { modules } => self.module_memory(modules),
            Cost::Restart { modules } => self.restart(modules),
        };
        Ok(vec![measurement?])
    }

    fn start(&self, raftlet: System) -> Result<Cluster> {
        let system = if self.is_etcd { System::Etcd } else { raftlet };
        Cluster::start(self.binary, system)
    }

    fn load(&self, cluster: &Cluster, flags: &str) -> xshell::Cmd<'_> {
        let (load, flags, addresses) = (self.load, flags.split(' '), cluster.addresses());
        cmd!(self.sh, "{load} {flags...} {addresses...}").quiet()
    }

    fn create_watches(&self, count: u32) -> Result<f64> {
        let cluster = self.start(WITH_PROGRESS)?;
        let before = cluster.cpu_time();
        let _watches = Watches::open(self.load(&cluster, &format!("-idle -watches {count} -connections 1")).into())?;
        Ok((cluster.cpu_time() - before).as_secs_f64() * 1e3)
    }

    fn idle_watches(&self, count: u32) -> Result<f64> {
        let cluster = self.start(WITH_PROGRESS)?;
        let flags = format!("-idle -progress -watches {count} -streams {}", count / WATCHES_PER_IDLE_STREAM);
        let mut watches = Watches::open(self.load(&cluster, &flags).into())?;
        let before = cluster.cpu_time();
        std::thread::sleep(IDLE_TIME);
        ensure!(watches.0.try_wait()?.is_none(), "a watch stream has ended");
        Ok((cluster.cpu_time() - before).as_secs_f64() * 1e3)
    }

    /// The first module is left out, because it includes the code that all of them share.
    fn module_memory(&self, modules: u32) -> Result<f64> {
        let cluster = self.start(ONE_NODE)?;
        cluster.deploy_etcd_modules(self.sh, 0..1)?;
        let before = cluster.memory_bytes();
        cluster.deploy_etcd_modules(self.sh, 1..modules + 1)?;
        Ok(cluster.memory_bytes().saturating_sub(before) as f64 / 1e3 / f64::from(modules))
    }

    /// The time from starting the stopped node until every module has answered a linearizable read.
    fn restart(&self, modules: u32) -> Result<f64> {
        let mut cluster = self.start(ONE_NODE)?;
        cluster.deploy_etcd_modules(self.sh, 0..modules)?;
        let each_module = format!("-modules {modules} -connections {modules} -writers {modules} -duration 1h");
        let writes = restart_megabytes(modules) * (1_000_000 / RESTART_VALUE_BYTES);
        let values = format!("-value-bytes-min {RESTART_VALUE_BYTES} -value-bytes-max {RESTART_VALUE_BYTES}");
        self.load(&cluster, &format!("{each_module} {values} -writes-max {writes}")).read()?;
        cluster.stop();
        let started = Instant::now();
        cluster.resume()?;
        self.load(&cluster, &format!("{each_module} -writes-max 0")).read()?;
        Ok(started.elapsed().as_secs_f64() * 1e3)
    }

    /// The memory and the disk space of an average node, right after the last write.
    fn keys(&self, count: u32) -> Result<Vec<f64>> {
        let (cluster, raftlet, count) = (self.start(ETCD_MODULE)?, self.raftlet, count.to_string());
        let urls = cluster.urls.iter().map(|url| format!("--url={url}"));
        cmd!(self.sh, "{raftlet} bench --target etcd --clients 4 --bulk 100 --ops {count} {urls...}").read()?;
        Ok([cluster.memory_bytes(), cluster.disk_bytes(self.sh)?]
            .map(|bytes| bytes as f64 / 1e6 / cluster.urls.len() as f64)
            .into())
    }
}

/// A load generator that holds watches open until it is dropped.
struct Watches(Child);

impl Watches {
    /// Returns when all watches have been created.
    fn open(mut generator: Command) -> Result<Watches> {
        let mut watches = Watches(generator.stdout(Stdio::piped()).spawn()?);
        let mut line = String::new();
        BufReader::new(watches.0.stdout.as_mut().context("no output")?).read_line(&mut line)?;
        ensure!(line == "created\n", "the watches were not created");
        Ok(watches)
    }
}

impl Drop for Watches {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
