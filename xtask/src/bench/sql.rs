//! The two tables of the section "SQL" of the benchmarks page.
//!
//! The module `tests/guests/tpcb` runs pgbench's statements on pgbench's tables. All clients connect to the leader, as pgbench
//! connects to the primary.

use std::fmt::Write;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use xshell::{Shell, cmd};

use super::cluster::{self, Cluster, ONE_NODE, System, THREE_NODES, work_dir};
use super::postgres::Postgres;
use super::report::{format_number, median, median_and_range};
use super::{Suite, http};

const CLIENTS: usize = 50;
/// pgbench's scale is the number of branches.
const ACCOUNTS_PER_BRANCH: u32 = 100_000;
const TELLERS_PER_BRANCH: u32 = 10;

const TABLES: &str = "
    CREATE TABLE branches (bid INTEGER PRIMARY KEY, bbalance INTEGER, filler TEXT);
    CREATE TABLE tellers (tid INTEGER PRIMARY KEY, bid INTEGER, tbalance INTEGER, filler TEXT);
    CREATE TABLE accounts (aid INTEGER PRIMARY KEY, bid INTEGER, abalance INTEGER, filler TEXT);
    CREATE TABLE history (tid INTEGER, bid INTEGER, aid INTEGER, delta INTEGER, mtime TEXT, filler TEXT)";

pub fn run(suite: &Suite<'_>) -> Result<String> {
    let mut text = String::new();
    [1, 10].into_iter().try_for_each(|scale| compare(suite, scale, &mut text))?;
    text += "\n| SQLite file, MB | Memory after inserting | After a restart | Export, s | Import, s | Peak memory |\n";
    text += "|---|---|---|---|---|---|\n";
    let scales: &[u32] = if suite.is_quick() { &[1] } else { &[10, 100] };
    scales.iter().try_for_each(|scale| measure_size(suite, *scale, &mut text))?;
    Ok(text)
}

fn compare(suite: &Suite<'_>, scale: u32, text: &mut String) -> Result<()> {
    let duration = Duration::from_secs(if suite.is_quick() { 1 } else { 3 });
    let postgres_dir = work_dir()?;
    let postgres = Postgres::start(postgres_dir.path(), scale)?;
    let mut bank = Bank::start(suite, THREE_NODES, scale)?;
    if scale == 1 {
        let version = postgres.version()?;
        writeln!(text, "| Load | Scale | Speed-up | Raftlet | PostgreSQL {version} |\n|---|---|---|---|---|")?;
    }
    for (load, writes) in [("TPC-B-like transactions", true), ("Point reads", false)] {
        let rates: [_; 2] = suite.interleave(|system| match (system, writes) {
            (0, true) => bank.transactions_per_second(duration),
            (0, false) => bank.reads_per_second(duration),
            (_, true) => postgres.transactions_per_second(CLIENTS, duration),
            (_, false) => postgres.reads_per_second(CLIENTS, duration),
        })?;
        let ratio = median(&rates[0], |rate| *rate) / median(&rates[1], |rate| *rate);
        let [of_raftlet, of_postgres] = rates.each_ref().map(|rates| median_and_range(rates, "/s"));
        writeln!(text, "| {load} | {scale} | {ratio:.2}× | {of_raftlet} | {of_postgres} |")?;
    }
    bank.check_balances()
}

/// On one node. The peak includes the import, during which the node has two databases.
fn measure_size(suite: &Suite<'_>, scale: u32, text: &mut String) -> Result<()> {
    let mut bank = Bank::start(suite, ONE_NODE, scale)?;
    let inserted = bank.cluster.memory_bytes();
    bank.cluster.stop();
    bank.cluster.resume()?;
    bank.sql(&["SELECT count(*) FROM branches"])?;
    let restarted = bank.cluster.memory_bytes();
    let file = bank.cluster.directory.path().join("bank.db");
    let seconds = |action| {
        let started = Instant::now();
        bank.sql(&[action, &file.to_string_lossy()]).map(|_| started.elapsed().as_secs_f64())
    };
    let (export, import) = (seconds("export")?, seconds("import")?);
    let [file, inserted, restarted, peak] = [file.metadata()?.len(), inserted, restarted, bank.cluster.peak_bytes()]
        .map(|bytes| format_number(bytes as f64 / 1e6));
    writeln!(text, "| {file} | {inserted} | {restarted} | {export:.1} | {import:.1} | {peak} |")?;
    bank.check_balances()
}

struct Bank<'a> {
    sh: &'a Shell,
    cluster: Cluster,
    scale: u32,
    acknowledged: u64,
}

impl<'a> Bank<'a> {
    fn start(suite: &Suite<'a>, system: System, scale: u32) -> Result<Bank<'a>> {
        let (sh, cluster) = (suite.sh, Cluster::start(&suite.raftlet, system)?);
        cluster.deploy(sh, &cluster::module_file("tpcb")?, "/bank")?;
        let bank = Bank { sh, cluster, scale, acknowledged: 0 };
        bank.sql(&["--write", TABLES])?;
        for branch in 0..scale {
            let insert = |table: &str, count: u32, filler: &str| {
                let Range { start, end } = branch * count..(branch + 1) * count;
                format!(
                    "WITH ids(id) AS (SELECT {start} UNION ALL SELECT id + 1 FROM ids WHERE id + 1 < {end})
                     INSERT INTO {table} SELECT id, {branch}, 0, {filler} FROM ids;"
                )
            };
            let tellers = insert("tellers", TELLERS_PER_BRANCH, "NULL");
            let accounts = insert("accounts", ACCOUNTS_PER_BRANCH, &format!("'{:84}'", ""));
            bank.sql(&["--write", &format!("{tellers} {accounts} INSERT INTO branches VALUES ({branch}, 0, NULL)")])?;
        }
        Ok(bank)
    }

    fn sql(&self, arguments: &[&str]) -> Result<String> {
        let (raftlet, admin) = (&self.cluster.binary, &self.cluster.admin);
        let done = cmd!(self.sh, "{raftlet} sql {arguments...} --at /bank --admin {admin}").ignore_status().output()?;
        ensure!(done.status.success(), "raftlet sql {arguments:?}: {}", String::from_utf8_lossy(&done.stderr));
        Ok(String::from_utf8(done.stdout)?)
    }

    fn transactions_per_second(&mut self, duration: Duration) -> Result<f64> {
        let request = |_| {
            let [account, teller, branch] =
                [ACCOUNTS_PER_BRANCH, TELLERS_PER_BRANCH, 1].map(|count| fastrand::u32(..count * self.scale));
            http::request("POST", &format!("/bank/{account}/{teller}/{branch}/{}", fastrand::i32(-5_000..=5_000)), "")
        };
        let completed = http::load(self.cluster.leader()?, CLIENTS, duration, request)?;
        self.acknowledged += completed.count;
        Ok(completed.per_second)
    }

    fn reads_per_second(&self, duration: Duration) -> Result<f64> {
        let accounts = ACCOUNTS_PER_BRANCH * self.scale;
        let request = |_| http::request("GET", &format!("/bank/{}", fastrand::u32(..accounts)), "");
        Ok(http::load(self.cluster.leader()?, CLIENTS, duration, request)?.per_second)
    }

    /// TPC-B's consistency condition: each acknowledged transaction has changed each table once.
    fn check_balances(&self) -> Result<()> {
        let sums = "SELECT count(*), total(delta) = (SELECT total(tbalance) FROM tellers)
                    AND total(delta) = (SELECT total(bbalance) FROM branches)
                    AND total(delta) = (SELECT total(abalance) FROM accounts WHERE aid IN (SELECT aid FROM history))
                    FROM history";
        let found = self.sql(&["--format=csv", sums])?;
        let expected = format!("{},1", self.acknowledged);
        ensure!(found.lines().last() == Some(&expected), "the balances don't add up: expected {expected}, got {found}");
        Ok(())
    }
}
