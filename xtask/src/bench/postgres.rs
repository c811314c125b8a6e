//! PostgreSQL on three nodes, where a commit waits until two of them have synced it.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::cluster::{Process, free_ports, log_to, wait_until};

/// Where Debian installs each major version.
const INSTALLATIONS: &str = "/usr/lib/postgresql";
/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

/// The data fits into the buffers, and no checkpoint starts during a measurement.
const SETTINGS: &str = "
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
synchronous_commit = on
synchronous_standby_names = 'ANY 1 (*)'
shared_buffers = 1GB
max_wal_size = 8GB
checkpoint_timeout = 1h
";

/// The statements of pgbench's script `tpcb-like`, in one round trip.
const FUNCTION: &str = "
CREATE FUNCTION tpcb(account int, teller int, branch int, amount int) RETURNS int LANGUAGE plpgsql AS $$
DECLARE balance int;
BEGIN
    UPDATE pgbench_accounts SET abalance = abalance + amount WHERE aid = account;
    SELECT abalance INTO balance FROM pgbench_accounts WHERE aid = account;
    UPDATE pgbench_tellers SET tbalance = tbalance + amount WHERE tid = teller;
    UPDATE pgbench_branches SET bbalance = bbalance + amount WHERE bid = branch;
    INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (teller, branch, account, amount, current_timestamp);
    RETURN balance;
END $$";

const TRANSACTION: &str = r"\set aid random(1, 100000 * :scale)
\set tid random(1, 10 * :scale)
\set bid random(1, :scale)
\set delta random(-5000, 5000)
SELECT tpcb(:aid, :tid, :bid, :delta);
";

pub struct Postgres {
    bin_dir: PathBuf,
    work_dir: PathBuf,
    /// The primary's.
    port: u16,
    scale: u32,
    nodes: Vec<Process>,
}

impl Postgres {
    /// Starts the nodes in a new directory, with pgbench's tables at this scale.
    pub fn start(work_dir: &Path, scale: u32) -> Result<Postgres> {
        let versions = std::fs::read_dir(INSTALLATIONS).context("install Debian's package postgresql")?;
        let versions = versions.filter_map(|version| version.ok()?.file_name().to_str()?.parse::<u32>().ok());
        let bin_dir = format!("{INSTALLATIONS}/{}/bin", versions.max().context("PostgreSQL isn't installed")?).into();
        if is_root() {
            std::os::unix::fs::chown(work_dir, Some(NOBODY), Some(NOBODY))?;
        }
        let mut postgres =
            Postgres { bin_dir, work_dir: work_dir.into(), port: free_ports(3)?, scale, nodes: Vec::new() };
        postgres.run("initdb", &["--pgdata=0", "--auth=trust", "--username=postgres"])?;
        std::fs::write(work_dir.join("0/postgresql.auto.conf"), SETTINGS)?;
        std::fs::write(work_dir.join("tpcb.sql"), TRANSACTION)?;
        postgres.start_node(0)?;
        for node in 1..3 {
            let directory = format!("--pgdata={node}");
            postgres.run("pg_basebackup", &[&directory, "--write-recovery-conf", "--checkpoint=fast"])?;
            postgres.start_node(node)?;
        }
        postgres.wait_for_standbys()?;
        postgres.run("pgbench", &["--initialize", &format!("--scale={scale}")])?;
        postgres.query(FUNCTION)?;
        postgres.query("CHECKPOINT")?;
        postgres.wait_for_standbys()?;
        Ok(postgres)
    }

    pub fn version(&self) -> Result<String> {
        Ok(self.query("SHOW server_version")?.split(' ').next().unwrap_or_default().into())
    }

    pub fn transactions_per_second(&self, clients: usize, duration: Duration) -> Result<f64> {
        self.pgbench("--file=tpcb.sql", clients, duration)
    }

    pub fn reads_per_second(&self, clients: usize, duration: Duration) -> Result<f64> {
        self.pgbench("--select-only", clients, duration)
    }

    fn pgbench(&self, script: &str, clients: usize, duration: Duration) -> Result<f64> {
        let (scale, seconds) = (self.scale, duration.as_secs());
        let flags = format!("{script} --scale={scale} --client={clients} --time={seconds} --protocol=prepared -n");
        let report = self.run("pgbench", &flags.split(' ').collect::<Vec<_>>())?;
        self.wait_for_standbys()?;
        let rate = report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
        rate.with_context(|| format!("pgbench reports no rate: {report}"))
    }

    /// Until both take part in the quorum and have replayed everything.
    fn wait_for_standbys(&self) -> Result<()> {
        let current = "SELECT count(*) FROM pg_stat_replication \
                       WHERE sync_state = 'quorum' AND replay_lsn >= pg_current_wal_flush_lsn()";
        wait_until("both standbys are up to date", || self.query(current).is_ok_and(|count| count == "2"))
    }

    fn start_node(&mut self, node: u16) -> Result<()> {
        let (directory, port) = (node.to_string(), (self.port + node).to_string());
        let mut command = self.command("postgres");
        command.args(["-D", &directory, "-p", &port]);
        self.nodes.push(Process::start(log_to(&mut command, &self.work_dir.join(format!("{node}.log")))?)?);
        wait_until("PostgreSQL is ready", || self.run("pg_isready", &["--port", &port]).is_ok())
    }

    fn query(&self, sql: &str) -> Result<String> {
        self.run("psql", &["--no-psqlrc", "--tuples-only", "--no-align", "--command", sql])
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let done = self.command(program).args(arguments).output().with_context(|| format!("can't run {program}"))?;
        ensure!(done.status.success(), "{program} failed: {}", String::from_utf8_lossy(&done.stderr));
        Ok(String::from_utf8_lossy(&done.stdout).trim().into())
    }

    /// Without the caller's environment, which could name another server.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.bin_dir.join(program));
        command.current_dir(&self.work_dir).env_clear().env("PGPORT", self.port.to_string());
        command.envs([("PGHOST", "127.0.0.1"), ("PGUSER", "postgres"), ("PGDATABASE", "postgres")]);
        if is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

fn is_root() -> bool {
    // SAFETY: it has no preconditions.
    unsafe { libc::geteuid() == 0 }
}
