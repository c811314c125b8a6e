//! `cargo xtask bench --costs`: measures the table "Resource costs" of the benchmarks page.
//!
//! Every measurement starts a new cluster, and even rounds reverse the order of the systems.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xshell::{Shell, cmd};

use super::cluster::{self, Binaries, Cluster};
use super::parallel::HONO;
use super::report::{Setup, format_number, median_and_range};
use super::scenarios::{ONE_NODE, System};

/// The interval that Kubernetes distributions configure. `cluster.rs` gives etcd the same one.
const WITH_PROGRESS: System =
    System::Raftlet { nodes: 3, settings: &["--module", "etcd", "--set", "WATCH_PROGRESS_NOTIFY_SECONDS=5"] };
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
    HonoRequest,
}

fn costs(scale: f64) -> [Cost; 5] {
    let scaled = |size: f64| (size * scale).ceil() as u32;
    [
        Cost::CreateWatches(scaled(1_000.0)),
        Cost::IdleWatches(scaled(30.0) * WATCHES_PER_IDLE_STREAM),
        Cost::ModuleMemory { modules: scaled(100.0) },
        Cost::Restart { modules: scaled(100.0) },
        Cost::HonoRequest,
    ]
}

fn restart_megabytes(modules: u32) -> u32 {
    RESTART_MEGABYTES_MAX.min(modules * RESTART_MEGABYTES_PER_MODULE)
}

/// Measures all costs, and prints the table. `other` is a second Raftlet binary to compare with.
pub fn run(sh: &Shell, binaries: &Binaries, other: Option<&Path>, rounds: usize, scale: f64) -> Result<()> {
    let load = cluster::build_go(sh, "load", "./load")?;
    let other = other.map(|raftlet| Binaries { raftlet: raftlet.into(), etcd: None, baseline: None });
    let mut systems = vec![("Raftlet".to_owned(), binaries, false)];
    if let Some(other @ Binaries { raftlet, .. }) = &other {
        let version = cmd!(sh, "{raftlet} --version").read()?;
        systems.push((version.lines().next().unwrap_or_default().into(), other, false));
    }
    systems.push(("etcd".into(), binaries, true));

    print!("{}- Rounds: {rounds}. Each cell has the median and the range.\n\n", Setup::detect(sh, binaries));
    let names: Vec<&str> = systems.iter().map(|(name, ..)| name.as_str()).collect();
    println!("| Cost | {} |\n|---|{}", names.join(" | "), "---|".repeat(names.len()));
    for cost in costs(scale) {
        let mut samples = vec![Vec::new(); systems.len()];
        for round in 1..=rounds {
            let mut turns: Vec<_> = systems.iter().zip(&mut samples).collect();
            if round.is_multiple_of(2) {
                turns.reverse();
            }
            for ((name, binaries, is_etcd), samples) in turns {
                let work_dir = tempfile::Builder::new().prefix("raftlet-bench-").tempdir_in("/var/tmp")?;
                let bench = Bench { sh, binaries, is_etcd: *is_etcd, load: &load, work_dir: work_dir.path() };
                samples.extend(bench.measure(cost).with_context(|| format!("{name}: {}", cost.name()))?);
            }
        }
        let cell = |samples: &Vec<f64>| if samples.is_empty() { "-".into() } else { median_and_range(samples, "") };
        println!("| {} | {} |", cost.name(), samples.iter().map(cell).collect::<Vec<_>>().join(" | "));
    }
    Ok(())
}

impl Cost {
    fn name(self) -> String {
        let number = |count: u32| format_number(count.into());
        match self {
            Cost::CreateWatches(count) => format!("Creating {} watches on one stream, CPU ms", number(count)),
            Cost::IdleWatches(count) => {
                format!("{} idle watches with progress notifications, CPU ms in {IDLE_TIME:?}", number(count))
            }
            Cost::ModuleMemory { modules } => format!("Memory of each of {} idle etcd modules, kB", number(modules)),
            Cost::Restart { modules } => {
                let megabytes = number(restart_megabytes(modules));
                format!("Restart with {megabytes} MB in {} etcd modules, ms", number(modules))
            }
            Cost::HonoRequest => "A Hono request, CPU µs".into(),
        }
    }
}

struct Bench<'a> {
    sh: &'a Shell,
    binaries: &'a Binaries,
    is_etcd: bool,
    /// The binary of `tests/etcd/load`.
    load: &'a Path,
    work_dir: &'a Path,
}

impl Bench<'_> {
    /// Returns None if the cost doesn't apply to this system.
    fn measure(&self, cost: Cost) -> Result<Option<f64>> {
        let measurement = match cost {
            Cost::CreateWatches(count) => self.create_watches(count),
            Cost::IdleWatches(count) => self.idle_watches(count),
            _ if self.is_etcd => return Ok(None),
            Cost::ModuleMemory { modules } => self.module_memory(modules),
            Cost::Restart { modules } => self.restart(modules),
            Cost::HonoRequest => self.hono_request(),
        };
        measurement.map(Some)
    }

    fn start(&self, raftlet: System) -> Result<Cluster> {
        let system = if self.is_etcd { System::Etcd } else { raftlet };
        Cluster::start(self.binaries, system, self.work_dir)?.context("--costs needs Go, to build etcd")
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
        cluster.deploy_etcd_modules(self.sh, self.binaries, 0..1)?;
        let before = cluster.memory_bytes();
        cluster.deploy_etcd_modules(self.sh, self.binaries, 1..modules + 1)?;
        Ok(cluster.memory_bytes().saturating_sub(before) as f64 / 1e3 / f64::from(modules))
    }

    /// The time from starting the stopped node until every module has answered a linearizable read.
    fn restart(&self, modules: u32) -> Result<f64> {
        let mut cluster = self.start(ONE_NODE)?;
        cluster.deploy_etcd_modules(self.sh, self.binaries, 0..modules)?;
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

    /// The CPU time of the whole node, including HTTP and the log.
    fn hono_request(&self) -> Result<f64> {
        let cluster = self.start(ONE_NODE)?;
        cluster.deploy(self.sh, self.binaries, &HONO.file()?, "/a")?;
        let (before, started) = (cluster.cpu_time(), Instant::now());
        let rate = HONO.rate(&cluster.urls[0], &["/a"], Duration::from_secs(3))?;
        Ok((cluster.cpu_time() - before).as_secs_f64() * 1e6 / (rate * started.elapsed().as_secs_f64()))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_benchmarks_page_has_exactly_the_measured_rows() {
        let page = include_str!("../../../docs/reference/benchmarks.md");
        let table = page.lines().skip_while(|line| !line.starts_with("| Cost |")).skip(2);
        let published: Vec<_> = table.map_while(|line| line.strip_prefix("| ")?.split(" | ").next()).collect();
        assert_eq!(published, costs(1.0).map(Cost::name));
    }
}
