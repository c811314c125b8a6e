//! The comparisons of speed with etcd: on loopback, with network delay, and by the number of clients.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use serde::Deserialize;
use xshell::{Shell, cmd};

use super::cluster::{self, Cluster, ETCD_MODULE, System, THREE_NODES};
use super::report::{self, format_number, median, median_and_range};
use super::{PAGE, Suite, charts};

const CHART: &str = "benchmarks.svg";

/// How the load reaches Raftlet. It always reaches etcd over gRPC.
#[derive(Clone, Copy, PartialEq)]
enum Client {
    /// `tests/etcd/load`, spread over this many etcd modules. With 0, the cluster has only one.
    Go {
        modules: u32,
    },
    /// These use `raftlet bench`.
    Grpc,
    Http,
    Rust,
    RustExactlyOnce,
}

struct Row {
    load: String,
    client: Client,
    /// The flags of the load generator that are the same for both systems.
    flags: String,
}

/// A load generator's output.
#[derive(Deserialize)]
struct Measurement {
    ops_per_second: f64,
    latency_us: Option<Latency>,
}

#[derive(Deserialize, Clone, Copy)]
struct Latency {
    p50: f64,
    p99: f64,
}

fn rows(suite: &Suite<'_>) -> Vec<Row> {
    use Client::{Go, Grpc, Http, Rust, RustExactlyOnce};

    let (clients, modules, watches) = (suite.scaled(50), suite.scaled(100), suite.scaled(50) * 20);
    let number = |count: u32| format_number(count.into());
    let writers = |client| Row { load: format!("{clients} writers"), client, flags: format!("--clients {clients}") };
    let one_writer = |client| Row { load: "One writer".into(), client, flags: "--clients 1".into() };
    let readers = |client| Row {
        load: format!("{clients} readers"),
        client,
        flags: format!("--clients {clients} --read-percent 100"),
    };
    let go = |load, modules, flags| Row { load, client: Go { modules }, flags };
    let spread = |used| {
        go(format!("{modules} writers, {used} modules"), used, format!("-writers {modules} -connections {modules}"))
    };
    let fan_out = |detail: String, flags: String| {
        go(
            format!("Fan-out to {} watches, {detail}", number(watches)),
            0,
            format!("-watches {watches} -connections 20 {flags}"),
        )
    };
    let large = format!("-writers {clients} -value-bytes-min 4000 -value-bytes-max 8000 -writes-max {}", clients * 160);
    vec![
        writers(Grpc),
        one_writer(Grpc),
        readers(Grpc),
        go(format!("{clients} writers, 4–8 kB"), 0, large),
        spread(modules / 10),
        spread(modules),
        fan_out("20 streams".into(), "-streams 20".into()),
        fan_out(format!("{} streams", number(watches)), format!("-streams {watches}")),
        fan_out(
            format!("among {} others", number(10 * watches)),
            format!("-streams 20 -other-watches {}", 10 * watches),
        ),
        writers(Http),
        one_writer(Http),
        readers(Http),
        writers(Rust),
        writers(RustExactlyOnce),
    ]
}

pub fn loopback(suite: &Suite<'_>) -> Result<String> {
    let bench = Bench::new(suite)?;
    let mut table = format!(
        "| Load | Client | Speed-up | Raftlet, per second | {} | p50, ms | p99, ms |\n|---|---|---|---|---|---|---|\n",
        report::version(suite.sh, &bench.rival)?
    );
    for Row { load, client, flags } in rows(suite) {
        eprintln!("{load}, {}", client.name());
        let clusters = bench.start(client, Duration::ZERO)?;
        let samples = suite.interleave(|system| bench.measure(&clusters[system], client, &flags, false))?;
        writeln!(table, "| {load} | {} | {} |", client.name(), compare_rates(&samples))?;
    }
    Ok(table)
}

pub fn network(suite: &Suite<'_>) -> Result<String> {
    let (bench, client) = (Bench::new(suite)?, Client::Go { modules: 0 });
    let mut table =
        "| Round trip, ms | Writes per second | Nodes | Speed-up | p50, ms | p99, ms |\n|---|---|---|---|---|---|\n"
            .to_owned();
    for round_trip in [1, 10] {
        let clusters = bench.start(client, Duration::from_millis(round_trip))?;
        for (rate, nodes) in [(100, "leader"), (100, "all"), (1_000, "leader"), (1_000, "all")] {
            let row = format!("| {round_trip} | {} | {nodes} |", format_number(rate.into()));
            eprintln!("{row}");
            let measure =
                |system: usize| bench.measure(&clusters[system], client, &format!("-rate {rate}"), nodes == "leader");
            writeln!(table, "{row} {} |", compare_latencies(&suite.interleave(measure)?))?;
        }
    }
    Ok(table)
}

pub fn by_clients(suite: &Suite<'_>) -> Result<String> {
    let bench = Bench::new(suite)?;
    let ([module, rival], key_value) =
        (bench.start(Client::Grpc, Duration::ZERO)?, Cluster::start(&suite.raftlet, THREE_NODES)?);
    let systems =
        [(&key_value, Client::Rust), (&key_value, Client::Http), (&module, Client::Grpc), (&rival, Client::Grpc)];
    let mut lines = systems.map(|(_, client)| (format!("Raftlet, {} client", client.name()), Vec::new()));
    lines[3].0 = report::version(suite.sh, &bench.rival)?;
    for clients in [1, 10, 100, 1_000] {
        let flags = format!("--clients {clients} --keys 100000");
        let samples: [_; 4] = suite.interleave(|at| bench.measure(systems[at].0, systems[at].1, &flags, false))?;
        for ((name, points), rounds) in lines.iter_mut().zip(samples) {
            let (_, rate) = points.push_mut((clients.into(), median(&rounds, |round| round.ops_per_second)));
            println!("{name}, {clients} writers: {}/s", format_number(*rate));
        }
    }
    if suite.writes_page {
        let path = suite.sh.current_dir().join(PAGE).with_file_name(CHART);
        charts::draw(&path, "Writes to 100,000 keys", "clients", "writes per second", &lines)?;
    }
    Ok(format!("![Writes per second by number of clients]({CHART})\n"))
}

/// Runs each load for the etcd module once, to record a profile.
pub fn exercise_etcd_module(sh: &Shell, raftlet: &Path) -> Result<()> {
    let suite =
        Suite { sh, raftlet: raftlet.into(), against: Some(raftlet.into()), rounds: 1, scale: 1.0, writes_page: false };
    let (bench, cluster) = (Bench::new(&suite)?, Cluster::start(raftlet, ETCD_MODULE)?);
    let mut rows = rows(&suite).into_iter().filter(|row| row.client.system() == ETCD_MODULE);
    rows.try_for_each(|row| bench.measure(&cluster, row.client, &row.flags, false).map(drop))
}

struct Bench<'a> {
    suite: &'a Suite<'a>,
    rival: PathBuf,
    /// The binary of `tests/etcd/load`.
    load: PathBuf,
}

impl<'a> Bench<'a> {
    fn new(suite: &'a Suite<'a>) -> Result<Self> {
        Ok(Bench { suite, rival: suite.rival()?, load: cluster::build_go(suite.sh, "load", "./load")? })
    }

    /// Raftlet's cluster, and its rival's.
    fn start(&self, client: Client, round_trip: Duration) -> Result<[Cluster; 2]> {
        let start = |binary, system| {
            let cluster = Cluster::start_apart(binary, system, round_trip)?;
            cluster.deploy_etcd_modules(self.suite.sh, 0..client.modules(&cluster)).map(|()| cluster)
        };
        let rival = if self.suite.against.is_some() { client.system() } else { System::Etcd };
        Ok([start(&self.suite.raftlet, client.system())?, start(&self.rival, rival)?])
    }

    /// Runs a load once. Both generators exit with status 1 if a request fails, which ends the benchmark.
    fn measure(&self, cluster: &Cluster, client: Client, flags: &str, leader_only: bool) -> Result<Measurement> {
        let (Suite { sh, raftlet, .. }, load) = (self.suite, &self.load);
        let flags = flags.split(' ').chain([if self.suite.is_quick() { "--duration=400ms" } else { "--duration=3s" }]);
        let addresses = if leader_only { vec![cluster.leader()?] } else { cluster.addresses().collect() };
        let command = if let Client::Go { .. } = client {
            let modules = client.modules(cluster).to_string();
            cmd!(sh, "{load} {flags...} -modules {modules} {addresses...}")
        } else {
            let mode = match client {
                Client::Http if !cluster.is_etcd() => "--client=direct",
                Client::Rust if !cluster.is_etcd() => "--client=batched",
                Client::RustExactlyOnce if !cluster.is_etcd() => "--exactly-once",
                _ => "--target=etcd",
            };
            let urls = addresses.iter().map(|address| format!("--url=http://{address}"));
            cmd!(sh, "{raftlet} bench --json {flags...} {mode} {urls...}")
        };
        Ok(serde_json::from_str(&command.read()?)?)
    }
}

impl Client {
    fn name(self) -> &'static str {
        match self {
            Client::Go { .. } | Client::Grpc => "gRPC",
            Client::Http => "HTTP",
            Client::Rust => "Rust",
            Client::RustExactlyOnce => "Rust, exactly-once",
        }
    }

    fn system(self) -> System {
        if matches!(self, Client::Grpc | Client::Go { modules: 0 }) { ETCD_MODULE } else { THREE_NODES }
    }

    fn modules(self, cluster: &Cluster) -> u32 {
        match self {
            Client::Go { modules } if !cluster.is_etcd() => modules,
            _ => 0,
        }
    }
}

/// The rounds of Raftlet, and those of its rival.
type Samples = [Vec<Measurement>; 2];

fn compare_rates(samples: &Samples) -> String {
    let rates = samples.each_ref().map(|rounds| Vec::from_iter(rounds.iter().map(|round| round.ops_per_second)));
    let ratio = median(&rates[0], |rate| *rate) / median(&rates[1], |rate| *rate);
    format!(
        "{ratio:.2}× | {} | {} | {}",
        median_and_range(&rates[0], ""),
        median_and_range(&rates[1], ""),
        percentiles(samples)
    )
}

fn compare_latencies(samples: &Samples) -> String {
    let [raftlet, rival] = milliseconds(samples, |latency| latency.p50);
    format!("{:.2}× | {}", rival / raftlet, percentiles(samples))
}

fn percentiles(samples: &Samples) -> String {
    let cell = |[raftlet, rival]: [f64; 2]| match rival {
        0.0 => "-".into(),
        ..3.0 => format!("{raftlet:.2}/{rival:.2}"),
        _ => format!("{raftlet:.1}/{rival:.1}"),
    };
    [milliseconds(samples, |latency| latency.p50), milliseconds(samples, |latency| latency.p99)].map(cell).join(" | ")
}

/// 0 if the load has no latency.
fn milliseconds(samples: &Samples, percentile: fn(Latency) -> f64) -> [f64; 2] {
    samples.each_ref().map(|rounds| median(rounds, |round| round.latency_us.map_or(0.0, percentile) / 1e3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_speed_up_compares_medians_and_is_above_one_if_raftlet_is_faster() {
        let round = |rate: f64| Measurement {
            ops_per_second: rate,
            latency_us: Some(Latency { p50: 1e6 / rate, p99: 8e6 / rate }),
        };
        let samples = [[9_000.0, 2_000.0, 1_000.0], [1_000.0, 500.0, 1_100.0]].map(|rates| rates.map(round).into());
        assert_eq!(compare_rates(&samples), "2.00× | 2,000 (1,000–9,000) | 1,000 (500–1,100) | 0.50/1.00 | 4.0/8.0");
        assert_eq!(compare_latencies(&samples), "2.00× | 0.50/1.00 | 4.0/8.0");
    }
}
