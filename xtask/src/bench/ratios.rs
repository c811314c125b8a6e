//! `cargo xtask bench --ratios`: measures the table "Compared with etcd" of the benchmarks page.
//!
//! Each row runs one load on Raftlet and on etcd back to back, so that both see the same conditions. The clusters are
//! started once, and even rounds reverse the order.

use std::path::Path;

use anyhow::{Context, Result};
use xshell::{Shell, cmd};

use super::cluster::{self, Binaries, Cluster};
use super::report::{Setup, format_number, median, median_and_range};
use super::scenarios::{ETCD_MODULE, System, THREE_NODES};

/// How the load reaches Raftlet. It always reaches etcd over gRPC.
#[derive(Clone, Copy, PartialEq)]
enum Protocol {
    /// gRPC, to a cluster with only the etcd module.
    Grpc,
    /// gRPC, to this many of the etcd modules of one cluster.
    GrpcModules(u32),
    PlainHttp,
    RustClient,
}

/// The load generator, and the figure that is read from its output.
#[derive(Clone, Copy, PartialEq)]
enum Measure {
    /// Operations per second, from `raftlet bench`.
    Rate,
    /// Median latency, from `raftlet bench`.
    Latency,
    /// Writes or events per second, from `tests/etcd/load`.
    LoadRate,
}

struct Row {
    load: String,
    protocol: Protocol,
    measure: Measure,
    /// The flags of the load generator that are the same for both systems.
    flags: String,
}

/// A row's results in each round: those of Raftlet, then those of etcd.
type Samples = [Vec<f64>; 2];

fn modules(scale: f64) -> u32 {
    (10.0 * scale).ceil() as u32 * 10
}

/// `scale` multiplies the numbers of clients, modules and watches.
fn rows(scale: f64) -> Vec<Row> {
    use Measure::{Latency, LoadRate, Rate};
    use Protocol::{Grpc, GrpcModules, PlainHttp, RustClient};

    let row =
        |load: &str, protocol, measure, flags: &str| Row { load: load.into(), protocol, measure, flags: flags.into() };
    let scaled = |size: f64| (size * scale).ceil() as u32;
    let (clients, modules, watches) = (scaled(50.0), modules(scale), scaled(50.0) * 20);
    let writers = |protocol| row(&format!("{clients} writers"), protocol, Rate, &format!("--clients {clients}"));
    let one_writer = |protocol| row("One writer, median latency", protocol, Latency, "--clients 1");
    let reads = format!("--clients {clients} --read-percent 100");
    let readers = |protocol| row(&format!("{clients} linearizable readers"), protocol, Rate, &reads);
    let spread = |used: u32| {
        let writers = format_number(modules.into());
        let load =
            format!("{writers} writers across {} etcd modules, against one etcd cluster", format_number(used.into()));
        row(&load, GrpcModules(used), LoadRate, &format!("-writers {modules} -connections {modules}"))
    };
    let fan_out = |streams: u32| {
        let load = format!(
            "Fan-out to {} watches on {} streams",
            format_number(watches.into()),
            format_number(streams.into())
        );
        row(&load, Grpc, LoadRate, &format!("-watches {watches} -streams {streams} -connections 20"))
    };
    let large = format!("-writers {clients} -value-bytes-min 4000 -value-bytes-max 8000 -writes-max {}", clients * 160);
    vec![
        writers(Grpc),
        row(&format!("{clients} writers, values of 4 to 8 kB"), Grpc, LoadRate, &large),
        one_writer(Grpc),
        readers(Grpc),
        spread(modules / 10),
        spread(modules),
        fan_out(20),
        fan_out(watches),
        writers(PlainHttp),
        one_writer(PlainHttp),
        readers(PlainHttp),
        writers(RustClient),
    ]
}

/// Measures all rows, and prints the table.
pub fn run(sh: &Shell, binaries: &Binaries, rounds: usize, scale: f64) -> Result<()> {
    let duration_ms = (4_000.0 * scale.min(1.0)) as u32;
    let work_dir = tempfile::Builder::new().prefix("raftlet-bench-").tempdir_in("/var/tmp")?;
    let start = |system| Cluster::start(binaries, system, work_dir.path())?.context("--ratios needs Go, to build etcd");
    let etcd = start(System::Etcd)?;
    let load = cluster::build_go(sh, "load", "./load")?;
    let (key_value, one_module, many_modules) = (start(THREE_NODES)?, start(ETCD_MODULE)?, start(THREE_NODES)?);
    many_modules.deploy_etcd_modules(sh, binaries, 0..modules(scale))?;

    let generators = Generators { sh, raftlet: &binaries.raftlet, load: &load, duration_ms };
    let mut table: Vec<(Row, Samples)> = rows(scale).into_iter().map(|row| (row, Samples::default())).collect();
    for round in 1..=rounds {
        for (row, [of_raftlet, of_etcd]) in &mut table {
            eprintln!("round {round} of {rounds}: {}, {}", row.load, row.protocol.name());
            let raftlet = match row.protocol {
                Protocol::Grpc => &one_module,
                Protocol::GrpcModules(_) => &many_modules,
                Protocol::PlainHttp | Protocol::RustClient => &key_value,
            };
            let mut systems = [(raftlet, row.protocol, of_raftlet), (&etcd, Protocol::Grpc, of_etcd)];
            if round.is_multiple_of(2) {
                systems.reverse();
            }
            for (cluster, protocol, samples) in systems {
                samples.push(generators.measure(row, protocol, cluster)?);
            }
        }
    }
    print!("\n{}- Rounds: {rounds}. Each cell has the median and the range.\n\n", Setup::detect(sh, binaries));
    println!("| Load | Protocol to Raftlet | Relative to etcd | Raftlet | etcd |\n|---|---|---|---|---|");
    table.iter().for_each(|(row, samples)| println!("{}", row.render(samples)));
    Ok(())
}

/// Runs each load for the etcd module once, to record a profile.
pub fn exercise_etcd_module(sh: &Shell, raftlet: &Path) -> Result<()> {
    let work_dir = tempfile::Builder::new().prefix("raftlet-bench-").tempdir_in("/var/tmp")?;
    let binaries = Binaries { raftlet: raftlet.into(), etcd: None, baseline: None };
    let cluster = Cluster::start(&binaries, ETCD_MODULE, work_dir.path())?.context("Raftlet was not started")?;
    let load = cluster::build_go(sh, "load", "./load")?;
    let generators = Generators { sh, raftlet, load: &load, duration_ms: 8_000 };
    let mut rows = rows(1.0).into_iter().filter(|row| row.protocol == Protocol::Grpc);
    rows.try_for_each(|row| generators.measure(&row, row.protocol, &cluster).map(drop))
}

struct Generators<'a> {
    sh: &'a Shell,
    raftlet: &'a Path,
    load: &'a Path,
    duration_ms: u32,
}

impl Generators<'_> {
    /// Runs a row's load once. Both generators exit with status 1 if a request fails, which ends the benchmark.
    fn measure(&self, row: &Row, protocol: Protocol, cluster: &Cluster) -> Result<f64> {
        let Generators { sh, raftlet, load, duration_ms } = self;
        let (flags, duration) = (row.flags.split(' '), format!("--duration={duration_ms}ms"));
        let command = if row.measure == Measure::LoadRate {
            let modules = if let Protocol::GrpcModules(count) = protocol { count } else { 0 }.to_string();
            let addresses = cluster.addresses();
            cmd!(sh, "{load} {duration} {flags...} -modules {modules} {addresses...}")
        } else {
            let client = match protocol {
                Protocol::Grpc | Protocol::GrpcModules(_) => "--target=etcd",
                Protocol::PlainHttp => "--client=direct",
                Protocol::RustClient => "--client=batched",
            };
            let urls = cluster.urls.iter().map(|url| format!("--url={url}"));
            cmd!(sh, "{raftlet} bench --json {duration} {flags...} {client} {urls...}")
        };
        let output: serde_json::Value = serde_json::from_str(&command.read()?)?;
        let field = if row.measure == Measure::Latency { "/latency_us/p50" } else { "/ops_per_second" };
        output.pointer(field).and_then(serde_json::Value::as_f64).with_context(|| format!("no {field} in {output}"))
    }
}

impl Protocol {
    fn name(self) -> &'static str {
        match self {
            Protocol::Grpc | Protocol::GrpcModules(_) => "etcd's gRPC API",
            Protocol::PlainHttp => "plain HTTP",
            Protocol::RustClient => "Rust client, which batches concurrent requests",
        }
    }
}

impl Row {
    /// One line of the table. A ratio above 1 always means that Raftlet is faster.
    fn render(&self, samples: &Samples) -> String {
        let [raftlet, etcd] = samples.each_ref().map(|rounds| median(rounds, |value| *value));
        let (ratio, unit) =
            if self.measure == Measure::Latency { (etcd / raftlet, " µs") } else { (raftlet / etcd, "/s") };
        let [raftlet, etcd] = samples.each_ref().map(|rounds| median_and_range(rounds, unit));
        format!("| {} | {} | {ratio:.1}× | {raftlet} | {etcd} |", self.load, self.protocol.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_compares_medians_and_is_above_one_if_raftlet_is_faster() {
        let samples = [vec![9_000.0, 2_000.0, 1_000.0], vec![1_000.0, 500.0, 1_100.0]];
        let line = |measure| rows(1.0).iter().find(|row| row.measure == measure).expect("a row").render(&samples);
        let rate = "| 50 writers | etcd's gRPC API | 2.0× | 2,000/s (1,000 to 9,000) | 1,000/s (500 to 1,100) |";
        assert_eq!(line(Measure::Rate), rate);
        assert!(line(Measure::Latency).contains("| 0.5× | 2,000 µs "), "{}", line(Measure::Latency));
    }

    #[test]
    fn the_benchmarks_page_has_exactly_the_measured_rows() {
        let page = include_str!("../../../docs/reference/benchmarks.md");
        let table = page.lines().skip_while(|line| !line.starts_with("| Load | Protocol to Raftlet |")).skip(2);
        let published = table.take_while(|line| !line.is_empty()).map(|line| line.split(" | ").take(2).collect());
        let measurement = rows(1.0).into_iter().map(|row| format!("| {}{}", row.load, row.protocol.name()));
        assert_eq!(published.collect::<Vec<String>>(), measurement.collect::<Vec<_>>());
    }
}
