//! Starts the clusters under test, on loopback and with their data on a real disk. Dropping a [`Cluster`] stops its processes.

use std::fs::{self, File};
use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use xshell::{Shell, cmd};

use super::scenarios::System;

const READY_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const NODES: u16 = 3;

/// The binaries under test.
pub struct Binaries {
    pub raftlet: PathBuf,
    pub etcd: Option<PathBuf>,
    /// None with `--ratios`, which doesn't use it.
    pub baseline: Option<PathBuf>,
}

/// Builds the version of etcd that `tests/etcd` pins. Returns None if Go is not installed.
pub fn build_etcd(sh: &Shell) -> Result<Option<PathBuf>> {
    if cmd!(sh, "go version").quiet().ignore_stdout().ignore_stderr().run().is_err() {
        return Ok(None);
    }
    build_go(sh, "etcd", "go.etcd.io/etcd/server/v3").map(Some)
}

/// Builds a package of the Go module in `tests/etcd`, and returns the path of the binary.
pub fn build_go(sh: &Shell, name: &str, package: &str) -> Result<PathBuf> {
    let binary = crate::build::target_dir(sh).join("etcd").join(name);
    let _directory = sh.push_dir("tests/etcd");
    cmd!(sh, "go build -o {binary} {package}").run()?;
    Ok(binary)
}

/// The file of a module that is built for tests.
pub fn module_file(name: &str) -> Result<PathBuf> {
    let file = Path::new(crate::guests::OUT_DIR).join(name).with_extension("wasm");
    ensure!(file.exists(), "{} is missing: run `cargo xtask guests` and `cargo xtask javascript`", file.display());
    Ok(file)
}

/// A child process that is stopped on drop.
pub struct Process(Child);

impl Process {
    pub fn start(command: &mut Command) -> Result<Process> {
        Ok(Process(command.spawn().with_context(|| format!("{command:?}"))?))
    }

    /// Sends the signal, unless the process has exited.
    pub fn signal(&self, signal: libc::c_int) {
        // SAFETY: the call takes only integers.
        unsafe { libc::kill(self.0.id().cast_signed(), signal) };
    }

    /// The ID of the process or, for `raftlet cluster start`, those of the nodes that it has started.
    fn nodes(&self) -> Vec<u32> {
        let pid = self.0.id();
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        let children: Vec<u32> = children.split_whitespace().filter_map(|pid| pid.parse().ok()).collect();
        if children.is_empty() { vec![pid] } else { children }
    }
}

/// Sends the command's output to this file.
pub fn log_to<'a>(command: &'a mut Command, file: &Path) -> Result<&'a mut Command> {
    let log = File::create(file)?;
    Ok(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log))
}

/// User and system time.
fn cpu_time(pid: u32) -> Duration {
    const TICK: Duration = Duration::from_millis(10);
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let after_name = stat.rsplit(") ").next().unwrap_or_default();
    TICK * after_name.split(' ').skip(11).take(2).filter_map(|ticks| ticks.parse::<u32>().ok()).sum::<u32>()
}

fn memory_bytes(pid: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}

impl Drop for Process {
    fn drop(&mut self) {
        // SIGTERM, so that `raftlet cluster start` stops its nodes too.
        self.signal(libc::SIGTERM);
        self.signal(libc::SIGCONT);
        let started = Instant::now();
        while matches!(self.0.try_wait(), Ok(None)) {
            if started.elapsed() > STOP_TIMEOUT {
                drop(self.0.kill());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Returns the first of `count` consecutive ports that are currently free.
pub fn free_ports(count: u16) -> Result<u16> {
    let free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let first = (20_000..30_000).step_by(100).find(|first| (*first..first + count).all(free));
    first.context("no ports are free between 20000 and 30000")
}

pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
    let started = Instant::now();
    while !condition() {
        if started.elapsed() > READY_TIMEOUT {
            bail!("{what}: not within {READY_TIMEOUT:?}");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

pub struct Cluster {
    commands: Vec<Command>,
    processes: Vec<Process>,
    ready_path: &'static str,
    pub directory: PathBuf,
    pub urls: Vec<String>,
}

impl Cluster {
    /// Starts the cluster and waits until all nodes are ready. Returns None if its binary was not built.
    pub fn start(binaries: &Binaries, system: System, work_dir: &Path) -> Result<Option<Cluster>> {
        let directory = tempfile::Builder::new().prefix("cluster-").tempdir_in(work_dir)?.keep();
        let (mut commands, port, nodes, ready_path) = match system {
            System::Raftlet { nodes, settings } => {
                // `cluster start` derives the peer and admin ports from the client ports.
                let port = free_ports(nodes)?;
                let mut command = Command::new(&binaries.raftlet);
                command.args(["cluster", "start", "--nodes", &nodes.to_string(), "--port", &port.to_string(), "--dir"]);
                command.arg(&directory).args(settings);
                (vec![command], port, nodes, "/_/ready")
            }
            System::Etcd => {
                let Some(etcd) = &binaries.etcd else { return Ok(None) };
                let port = free_ports(2 * NODES)?;
                ((0..NODES).map(|node| etcd_node(etcd, &directory, port, node)).collect(), port, NODES, "/health")
            }
            System::Baseline => {
                let Some(baseline) = &binaries.baseline else { return Ok(None) };
                let port = free_ports(NODES)?;
                let node = |node: u16| {
                    let mut command = Command::new(baseline);
                    command.arg(format!("127.0.0.1:{}", port + node)).arg(directory.join(node.to_string()));
                    command
                };
                ((0..NODES).map(node).collect(), port, NODES, "/")
            }
        };
        for (node, command) in (0..).zip(&mut commands) {
            log_to(command, &work_dir.join(format!("{}.log", port + node)))?;
        }
        let urls = (0..nodes).map(|node| format!("http://127.0.0.1:{}", port + node)).collect();
        let mut cluster = Cluster { commands, processes: Vec::new(), ready_path, directory, urls };
        cluster.resume()?;
        Ok(Some(cluster))
    }

    pub fn stop(&mut self) {
        self.processes.clear();
    }

    /// Starts the stopped nodes with the data that they have, and waits until all are ready.
    pub fn resume(&mut self) -> Result<()> {
        self.processes = self.commands.iter_mut().map(Process::start).collect::<Result<_>>()?;
        for url in &self.urls {
            let page = format!("{url}{}", self.ready_path);
            let is_ready = || {
                let ready = Command::new("curl").args(["-fsS", "-m", "1", &page]).output();
                ready.is_ok_and(|ready| ready.status.success())
            };
            wait_until(&format!("{url} is ready"), is_ready)?;
        }
        Ok(())
    }

    /// HOST:PORT of each node.
    pub fn addresses(&self) -> impl Iterator<Item = &str> {
        self.urls.iter().map(|url| url.trim_start_matches("http://"))
    }

    pub fn deploy(&self, sh: &Shell, binaries: &Binaries, module: &Path, path: &str) -> Result<()> {
        let (raftlet, directory) = (&binaries.raftlet, &self.directory);
        Ok(cmd!(sh, "{raftlet} module deploy {module} --at {path} --dir {directory}").read().map(drop)?)
    }

    /// Deploys etcd modules with the host names `etcd-0.localhost`, `etcd-1.localhost` and so on.
    pub fn deploy_etcd_modules(&self, sh: &Shell, binaries: &Binaries, numbers: Range<u32>) -> Result<()> {
        let (raftlet, directory) = (&binaries.raftlet, &self.directory);
        for name in numbers.map(|number| format!("etcd-{number}")) {
            let deploy =
                cmd!(sh, "{raftlet} module deploy etcd --at /{name} --host {name}.localhost --dir {directory}");
            // Each deployment warns that the module has no quota.
            let done = deploy.ignore_status().output()?;
            ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        }
        Ok(())
    }

    pub fn memory_bytes(&self) -> u64 {
        self.processes.iter().flat_map(Process::nodes).map(|pid| memory_bytes(pid, "VmRSS:")).sum()
    }

    /// The most memory that each node has had since it started, summed.
    pub fn peak_bytes(&self) -> u64 {
        self.processes.iter().flat_map(Process::nodes).map(|pid| memory_bytes(pid, "VmHWM:")).sum()
    }

    /// HOST:PORT of Raftlet's leader.
    pub fn leader(&self) -> Result<&str> {
        let is_leader = |address: &&str| {
            let metrics = Command::new("curl").args(["-fsS", &format!("http://{address}/_/metrics")]).output();
            metrics.is_ok_and(|metrics| String::from_utf8_lossy(&metrics.stdout).contains("\nraftlet_is_leader 1"))
        };
        self.addresses().find(is_leader).context("the cluster has no leader")
    }

    /// CPU time that all nodes have used together.
    pub fn cpu_time(&self) -> Duration {
        self.processes.iter().flat_map(Process::nodes).map(cpu_time).sum()
    }

    /// Disk space that all nodes use together.
    pub fn disk_bytes(&self, sh: &Shell) -> Result<u64> {
        let directory = &self.directory;
        let usage = cmd!(sh, "du --summarize --block-size=1 {directory}").quiet().read()?;
        usage.split_whitespace().next().unwrap_or_default().parse().context("can't parse the output of du")
    }
}

fn etcd_node(binary: &Path, directory: &Path, port: u16, node: u16) -> Command {
    let peer = |node: u16| format!("http://127.0.0.1:{}", port + NODES + node);
    let client = |node: u16| format!("http://127.0.0.1:{}", port + node);
    let members: Vec<String> = (0..NODES).map(|node| format!("n{node}={}", peer(node))).collect();
    let mut command = Command::new(binary);
    command.args(["--name", &format!("n{node}"), "--initial-cluster", &members.join(",")]);
    command.args(["--initial-cluster-state", "new", "--log-level", "warn", "--data-dir"]);
    command.arg(directory.join(format!("n{node}")));
    command.args(["--listen-peer-urls", &peer(node), "--initial-advertise-peer-urls", &peer(node)]);
    command.args(["--listen-client-urls", &client(node), "--advertise-client-urls", &client(node)]);
    // The largest scenario would reach the default quota of 2 GiB.
    command.args(["--quota-backend-bytes", "8589934592"]);
    // Affects only watches that ask for progress notifications: see `costs.rs`.
    command.args(["--watch-progress-notify-interval", "5s"]);
    command
}
