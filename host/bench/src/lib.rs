//! The load generator of `raftlet bench`, for Raftlet and etcd. `workload.rs` generates the operations, `clients.rs`
//! drives them, `batched.rs`, `direct.rs` and `etcd.rs` send them, and `report.rs` formats the results. The CLI starts
//! the temporary cluster.

use std::io::{IsTerminal as _, Write as _};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::{Args, ValueEnum};
use futures_util::future::join_all;
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use raftlet_client::{Url, http};
use tokio::task::LocalSet;

use self::clients::{Client, Retry, Transport};
use self::report::{BatchCounts, Failures, Report, Setup, counted};
use self::tally::Tally;
use self::workload::Workload;

mod batched;
mod clients;
mod direct;
mod etcd;
mod report;
mod tally;
mod workload;

const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The system under test.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    Raftlet,
    Etcd,
}

/// How requests are sent to Raftlet.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// All clients share the Rust client library, which batches concurrent requests
    Batched,
    /// Each client has its own HTTP/1.1 connection and sends one request per operation
    Direct,
}

/// The workload's flags.
#[derive(Args, Debug)]
pub struct LoadArgs {
    /// System to measure. `etcd` requires --url and uses gRPC (Put and linearizable Range)
    #[arg(long, value_enum, default_value_t = Target::Raftlet)]
    target: Target,
    /// How requests are sent to Raftlet [default: batched]
    #[arg(long, value_enum)]
    client: Option<Mode>,
    /// Number of shared connections per node. Not available with `--client direct` [default: 4, or 2 for etcd]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    connections: Option<u16>,
    /// Client URL of a node to measure instead of a temporary cluster. Can be repeated
    #[arg(long, value_name = "URL")]
    pub url: Vec<Url>,
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Total number of operations
    #[arg(long, value_name = "N", default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1..))]
    ops: u64,
    /// Run for this long instead of a fixed number of operations
    #[arg(long, value_name = "TIME", conflicts_with = "ops")]
    duration: Option<humantime::Duration>,
    /// Number of writes per request, or per transaction for etcd (at most 128)
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    bulk: u64,
    /// Send N requests per second without waiting for responses (open loop). Latency is measured from the scheduled
    /// send time. Requests that get status 503, or aren't sent because 100,000 are in flight, count as refused, not as
    /// errors
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: Option<u64>,
    /// Size of each value
    #[arg(long, value_name = "SIZE", default_value_t = 100, value_parser = raftlet_config::size(0..=usize::MAX))]
    pub value_bytes: usize,
    /// Cycle through N keys, so that the state doesn't grow [default: a new key for each write]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    keys: Option<u64>,
    /// Percentage of operations that are reads. Each reads a key that the same client has written
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100))]
    read_percent: u8,
    /// Make writes exactly-once, and retry requests for up to a minute after status 503, status 504 or a connection
    /// error. Batched clients use a client session from feature level 4; otherwise each write has its own idempotency key
    #[arg(long, visible_alias = "exactly-once")]
    retry: bool,
    /// Read every key back afterwards and compare its value
    #[arg(long)]
    verify: bool,
    /// Print the results as a JSON object. `ops` counts reads and writes; latencies are per request
    #[arg(long)]
    json: bool,
    /// Random seed, to repeat the keys and values of an earlier run [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
}

impl LoadArgs {
    /// Rejects incompatible flags that clap can't express, so that none is silently ignored.
    pub fn check(&self) -> anyhow::Result<()> {
        let is_direct = self.client == Some(Mode::Direct);
        if self.target == Target::Etcd {
            if self.url.is_empty() {
                bail!(
                    "--target etcd needs --url with etcd's client URL; only Raftlet clusters are started automatically"
                );
            }
            if self.client.is_some() || self.retry {
                bail!(
                    "--client and --retry can't be used with --target etcd, which uses gRPC and has no idempotency keys"
                );
            }
            if self.bulk > etcd::TXN_OPS_MAX {
                bail!("etcd allows {} operations per transaction by default; lower --bulk", etcd::TXN_OPS_MAX);
            }
        }
        if is_direct && (self.bulk > 1 || self.rate.is_some() || self.connections.is_some()) {
            bail!(
                "--bulk, --rate and --connections can't be used with --client direct, where each client has one \
                 connection and one request in flight"
            );
        }
        if self.read_percent > 0 && (self.bulk > 1 || self.rate.is_some()) {
            bail!("--bulk and --rate send only writes; remove --read-percent");
        }
        if self.keys.is_some() && (self.read_percent > 0 || self.verify) {
            bail!("--keys overwrites values, so they can't be checked; remove --read-percent and --verify");
        }
        if self.rate.is_some() && (self.verify || self.retry) {
            bail!("--rate can't be used with --verify or --retry, because its requests may be refused");
        }
        Ok(())
    }

    fn transport(&self) -> Transport {
        let connections = |default| usize::from(self.connections.unwrap_or(default));
        match (self.target, self.client) {
            // Connections are multiplexed. With 1, 2 and 4 of them, 1,000 clients made 24,400, 24,500 and 22,800 writes
            // per second.
            (Target::Etcd, _) => Transport::Etcd { connections: connections(2) },
            (Target::Raftlet, Some(Mode::Direct)) => Transport::Direct,
            // The library's own default.
            (Target::Raftlet, Some(Mode::Batched) | None) => Transport::Batched { connections: connections(4) },
        }
    }

    fn setup(&self) -> Setup {
        let (target, client, connections) = match self.transport() {
            Transport::Direct => ("raftlet", "direct", None),
            Transport::Batched { connections } => ("raftlet", "batched", Some(connections)),
            Transport::Etcd { connections } => ("etcd", "grpc", Some(connections)),
        };
        let LoadArgs { clients, value_bytes, read_percent, bulk, rate, keys, .. } = *self;
        Setup { target, client, clients, connections, value_bytes, read_percent, bulk, rate, keys }
    }
}

/// Measures the nodes at `urls` and prints the results.
///
/// # Errors
/// The nodes can't be reached, an operation failed, or a value was not as written.
pub async fn measure(args: &LoadArgs, urls: &[Url]) -> anyhow::Result<()> {
    let seed = args.seed.unwrap_or_else(random_seed);
    let LoadArgs { value_bytes, read_percent, keys, .. } = *args;
    let workload = Workload { seed, value_bytes, read_percent, keys };
    if !args.json {
        let Setup { target, client, clients, value_bytes, read_percent, .. } = args.setup();
        let work = match args.duration {
            Some(duration) => format!("{duration} of operations"),
            None => counted(args.ops, "operation"),
        };
        let clients = counted(clients as u64, &format!("{client} client"));
        print_line(format_args!(
            "{target}: {work} ({read_percent} % reads) from {clients}, {value_bytes}-byte values, \
             seed {seed}"
        ));
    }
    LocalSet::new().run_until(run_phases(args, urls, workload)).await
}

async fn run_phases(args: &LoadArgs, urls: &[Url], workload: Workload) -> anyhow::Result<()> {
    let retry = args.retry.then(|| Retry { run: random_seed() });
    let clients = Client::connect_all(urls, args.clients as usize, args.transport(), workload, retry).await?;
    let is_raftlet = args.target == Target::Raftlet;
    let before = if is_raftlet { batch_counts(urls).await } else { Vec::new() };

    let total = if args.duration.is_some() { u64::MAX } else { args.ops };
    let tally = Tally::new(total, args.duration.map(Into::into), args.bulk);
    let progress = Progress::show(args, "operations", total, &tally);
    let started = Instant::now();
    let clients = match args.rate {
        Some(rate) => clients::run_open_loop(clients, rate, &tally).await?,
        None => clients::run_closed_loop(clients, &tally).await?,
    };
    let seconds = started.elapsed().as_secs_f64();
    drop(progress);

    let failures = Failures { errors: tally.errors(), refused: tally.rejections() };
    let mut report = Report::new(args.setup(), tally.done(), failures, seconds, &tally.read_us(), &tally.write_us());
    if is_raftlet {
        report.mean_batch = BatchCounts::mean_batch(&before, &batch_counts(urls).await);
    }
    report.retries = args.retry.then(|| tally.retries() + clients::shared_retries(&clients));
    let mut mismatches = 0;
    let mut error_samples = tally.error_samples();
    if args.verify {
        let keys = clients::written(&clients);
        let tally = Tally::new(keys, None, 1);
        let progress = Progress::show(args, "keys read back", keys, &tally);
        clients::verify_all(clients, &tally).await?;
        drop(progress);
        mismatches = tally.errors();
        report.verified = Some(keys - mismatches);
        error_samples.extend(tally.error_samples());
    }
    print_line(if args.json { serde_json::to_string(&report)? } else { report.to_table() });
    error_samples.iter().for_each(|error| eprintln!("  {error}"));
    if report.errors > 0 || mismatches > 0 {
        bail!("{} of {} operations failed, and {mismatches} keys failed verification", report.errors, report.ops);
    }
    Ok(())
}

/// Prints a line, ignoring a closed pipe (`raftlet bench | head`).
fn print_line(line: impl std::fmt::Display) {
    drop(writeln!(std::io::stdout(), "{line}"));
}

fn random_seed() -> u64 {
    use std::hash::{BuildHasher as _, RandomState};
    RandomState::new().hash_one(std::process::id())
}

async fn batch_counts(urls: &[Url]) -> Vec<Option<BatchCounts>> {
    let all = urls.iter().map(|url| async move {
        let response = http::get(url, "/_/metrics", METRICS_TIMEOUT).await.ok()?;
        BatchCounts::parse(std::str::from_utf8(&response.body).ok()?)
    });
    join_all(all).await
}

/// A progress bar that is shown until this is dropped. It polls the tally, so that clients spend no time drawing.
struct Progress {
    bar: ProgressBar,
    watcher: tokio::task::JoinHandle<()>,
}

impl Progress {
    fn show(args: &LoadArgs, what: &'static str, total: u64, tally: &Rc<Tally>) -> Option<Progress> {
        if args.json || !std::io::stderr().is_terminal() {
            return None;
        }
        // Without a total there is nothing to draw a bar of.
        let endless = total == u64::MAX;
        let template =
            if endless { "{human_pos} {msg}, {rate}" } else { "{wide_bar} {human_pos}/{human_len} {msg}, {rate}" };
        let style = ProgressStyle::with_template(template);
        let rate = |state: &ProgressState, out: &mut dyn std::fmt::Write| {
            let _ = write!(out, "{:.0}/s", state.per_sec());
        };
        let style = style.expect("a constant template").with_key("rate", rate);
        let bar = ProgressBar::new(total).with_message(what).with_style(style);
        let (watched, tally) = (bar.clone(), tally.clone());
        let watcher = tokio::task::spawn_local(async move {
            loop {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
                watched.set_position(tally.done());
            }
        });
        Some(Progress { bar, watcher })
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.watcher.abort();
        self.bar.finish_and_clear();
    }
}
