//! `cargo xtask bench --exactly-once`: compares exactly-once writes with plain writes over a long time.
//!
//! One client makes all exactly-once writes, so that its sessions age and are replaced as in production. It and the plain
//! client take turns: the one whose turn is over is suspended with SIGSTOP.

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use xshell::{Shell, cmd};

use super::cluster::{Binaries, Cluster, Process, log_to};
use super::report::{format_number, median, median_and_range};
use super::scenarios::THREE_NODES;

/// The number of rounds, and the length of each client's turn in seconds: exactly-once, then plain. The plain turn must be
/// shorter than the request timeout, and the other shorter than the time after which a node closes an idle connection.
const FULL: (u32, [u64; 2]) = (45, [20, 3]);
const QUICK: (u32, [u64; 2]) = (3, [2, 2]);

pub fn run(sh: &Shell, binaries: &Binaries, is_quick: bool) -> Result<()> {
    let (rounds, turns) = if is_quick { QUICK } else { FULL };
    let work_dir = tempfile::Builder::new().prefix("raftlet-bench-").tempdir_in("/var/tmp")?;
    let cluster = Cluster::start(binaries, THREE_NODES, work_dir.path())?.context("Raftlet was not started")?;
    let start = |name: &str, flags: &[&str]| {
        let mut command = Command::new(&binaries.raftlet);
        command.args(["bench", "--keys=100000", "--duration=1d"]).args(flags);
        command.args(cluster.urls.iter().map(|url| format!("--url={url}")));
        Process::start(log_to(&mut command, &work_dir.path().join(name))?)
            .inspect(|client| client.signal(libc::SIGSTOP))
    };
    let clients = [start("exactly-once.log", &["--exactly-once"])?, start("plain.log", &[])?];
    let mut rates = [Vec::new(), Vec::new()];
    println!("| Round | Exactly-once writes per second | Plain | Memory of all nodes | Idempotency records |");
    println!("|---|---|---|---|---|");
    for round in 1..=rounds {
        for ((client, seconds), rates) in clients.iter().zip(turns).zip(&mut rates) {
            let (before, started) = (writes(sh, &cluster)?, Instant::now());
            client.signal(libc::SIGCONT);
            sleep(Duration::from_secs(seconds));
            client.signal(libc::SIGSTOP);
            let elapsed = started.elapsed();
            rates.push((writes(sh, &cluster)? - before) / elapsed.as_secs_f64());
        }
        let [once, plain] = rates.each_ref().map(|rates| format_number(rates[rates.len() - 1]));
        let records = metric(sh, &cluster.urls[0], "raftlet_idempotency_keys")?;
        println!("| {round} | {once} | {plain} | {} MB | {records} |", cluster.memory_bytes() / 1_000_000);
    }
    let [once, plain] = &rates;
    let ratio = median(once, |rate| *rate) / median(plain, |rate| *rate);
    println!(
        "\nExactly-once: {}. Plain: {}. Ratio: {ratio:.2}.",
        median_and_range(once, "/s"),
        median_and_range(plain, "/s")
    );
    Ok(())
}

/// The writes that all nodes have replicated.
fn writes(sh: &Shell, cluster: &Cluster) -> Result<f64> {
    let of_node = |url: &String| {
        Ok(metric(sh, url, "raftlet_batch_commands_total")? - metric(sh, url, "raftlet_commands_failed_total")?)
    };
    cluster.urls.iter().map(of_node).sum()
}

fn metric(sh: &Shell, url: &str, name: &str) -> Result<f64> {
    let text = cmd!(sh, "curl -fsS {url}/_/metrics").quiet().read()?;
    let value = text.lines().find(|line| line.starts_with(name)).and_then(|line| line.rsplit(' ').next());
    Ok(value.with_context(|| format!("{url} has no metric {name}"))?.parse()?)
}
