//! `cargo xtask bench`: measures the tables and the chart of `docs/reference/benchmarks.md`, and writes them into the page.
//!
//! `etcd.rs`, `costs.rs`, `sql.rs` and `parallel.rs` have the tables. `cluster.rs` starts the clusters, `delay.rs` separates their
//! nodes, and `report.rs` and `charts.rs` present the results.

mod charts;
mod cluster;
mod costs;
mod delay;
mod etcd;
mod http;
mod parallel;
mod postgres;
mod report;
mod sql;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::ValueEnum;
use xshell::Shell;

pub use self::etcd::exercise_etcd_module;

const PAGE: &str = "docs/reference/benchmarks.md";

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Table {
    /// Throughput and latency, compared with etcd
    Etcd,
    /// Latency with network delay and random arrivals, compared with etcd
    Network,
    /// The chart of writes by the number of clients
    Clients,
    /// CPU time, memory, disk space and restarts
    Costs,
    /// SQL, compared with PostgreSQL
    Sql,
    /// Rust and JavaScript handlers, in one module and in two
    Handlers,
}

#[derive(clap::Args)]
pub struct Options {
    /// The tables to measure [default: all]
    tables: Vec<Table>,
    /// Number of times to repeat each measurement
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Compare with this Raftlet binary instead of etcd, and only print the results
    #[arg(long, value_name = "FILE")]
    against: Option<PathBuf>,
    /// Multiply the numbers of clients, watches and modules by this, and only print the results
    #[arg(long, conflicts_with = "quick", value_parser = clap::value_parser!(u8).range(1..))]
    scale: Option<u8>,
    /// Run one small round to check the setup, and only print the results
    #[arg(long)]
    quick: bool,
}

/// What all tables of a run share.
struct Suite<'a> {
    sh: &'a Shell,
    raftlet: PathBuf,
    against: Option<PathBuf>,
    rounds: usize,
    scale: f64,
    writes_page: bool,
}

pub fn run(sh: &Shell, options: &Options) -> Result<()> {
    let suite = Suite {
        sh,
        raftlet: binary(sh)?,
        against: options.against.clone(),
        rounds: if options.quick { 1 } else { options.rounds.into() },
        scale: if options.quick { 0.1 } else { options.scale.unwrap_or(1).into() },
        writes_page: !options.quick
            && options.against.is_none()
            && options.scale.is_none()
            && ["RAFTLET_BIN", cluster::THREADS].iter().all(|name| std::env::var_os(name).is_none()),
    };
    for table in if options.tables.is_empty() { Table::value_variants() } else { &options.tables } {
        let text = match table {
            Table::Etcd => etcd::loopback(&suite),
            Table::Network => etcd::network(&suite),
            Table::Clients => etcd::by_clients(&suite),
            Table::Costs => costs::run(&suite),
            Table::Sql => sql::run(&suite),
            Table::Handlers => parallel::run(&suite),
        };
        let text = format!("{}\n{}\n", text.with_context(|| table.name())?, report::caption(&suite)?);
        println!("\n{text}");
        if suite.writes_page {
            sh.write_file(PAGE, report::replace(&sh.read_file(PAGE)?, &table.name(), &text)?)?;
            println!("updated {PAGE}; check its summary, and the results that README.md quotes");
        }
    }
    Ok(())
}

impl Table {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

impl Suite<'_> {
    /// Measures each of `N` systems once per round. Every other round reverses their order, because each run disturbs the next.
    fn interleave<T, const N: usize>(&self, mut measure: impl FnMut(usize) -> Result<T>) -> Result<[Vec<T>; N]> {
        let mut samples = [const { Vec::new() }; N];
        for round in 0..self.rounds {
            for turn in 0..N {
                let system = if round % 2 == 0 { turn } else { N - 1 - turn };
                samples[system].push(measure(system)?);
            }
        }
        Ok(samples)
    }

    fn scaled(&self, size: u32) -> u32 {
        (f64::from(size) * self.scale).ceil() as u32
    }

    fn is_quick(&self) -> bool {
        self.scale < 1.0
    }

    /// The binary to compare with: the version of etcd that `tests/etcd` pins, or another Raftlet.
    fn rival(&self) -> Result<PathBuf> {
        self.against.clone().map_or_else(|| cluster::build_go(self.sh, "etcd", "go.etcd.io/etcd/server/v3"), Ok)
    }
}

/// `RAFTLET_BIN` if it is set, otherwise the build that `cargo install` makes.
fn binary(sh: &Shell) -> Result<PathBuf> {
    if let Some(given) = std::env::var_os("RAFTLET_BIN") {
        return Ok(given.into());
    }
    let cargo = crate::build::cargo_path();
    xshell::cmd!(sh, "{cargo} build --locked --release --package raftlet").run()?;
    Ok(crate::build::target_dir(sh).join("release/raftlet"))
}
