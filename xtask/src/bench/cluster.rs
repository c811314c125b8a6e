//! Starts the clusters under test, on loopback and with their data on a real disk. Dropping a [`Cluster`] stops its processes.

use std::fs::{self, File};
use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;
use xshell::{Shell, cmd};

use super::delay;

const READY_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const NODES: u16 = 3;
pub const THREADS: &str = "RAFTLET_WORKER_THREADS";

/// What a cluster runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum System {
    /// With the flags that choose and configure the first module.
    Raftlet {
        nodes: u16,
        module: &'static [&'static str],
    },
    Etcd,
}

pub const THREE_NODES: System = System::Raftlet { nodes: NODES, module: &[] };
pub const ONE_NODE: System = System::Raftlet { nodes: 1, module: &[] };
pub const ETCD_MODULE: System = System::Raftlet { nodes: NODES, module: &["--module", "etcd"] };

/// A temporary directory on a real disk.
pub fn work_dir() -> Result<TempDir> {
    Ok(tempfile::Builder::new().prefix("raftlet-bench-").tempdir_in("/var/tmp")?)
}

/// Builds a package of the Go module in `tests/etcd`, and returns the path of the binary.
pub fn build_go(sh: &Shell, name: &str, package: &str) -> Result<PathBuf> {
    let binary = crate::build::target_dir(sh).join("etcd").join(name);
    let _directory = sh.push_dir("tests/etcd");
    cmd!(sh, "go build -o {binary} {package}").run().context("the comparison with etcd needs Go")?;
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
        self.signal(libc::SIGTERM);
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
    system: System,
    pub binary: PathBuf,
    /// HOST:PORT of the first node's admin API.
    pub admin: String,
    pub urls: Vec<String>,
    pub directory: TempDir,
}

impl Cluster {
    /// Starts the cluster and waits until all nodes are ready.
    pub fn start(binary: &Path, system: System) -> Result<Cluster> {
        Cluster::start_apart(binary, system, Duration::ZERO)
    }

    /// The same with this round-trip time between any two nodes.
    pub fn start_apart(binary: &Path, system: System, round_trip: Duration) -> Result<Cluster> {
        let nodes = if let System::Raftlet { nodes, .. } = system { nodes } else { NODES };
        let (directory, port) = (work_dir()?, free_ports(3 * NODES)?);
        let address = |port: u16| format!("127.0.0.1:{port}");
        let proxy = |port| if round_trip.is_zero() { Ok(port) } else { delay::start(port, round_trip / 2) };
        let peers: Vec<_> = (0..nodes).map(|node| proxy(port + NODES + node).map(address)).collect::<Result<_, _>>()?;
        let members =
            |scheme| Vec::from_iter(peers.iter().zip(1..).map(|(peer, id)| format!("{id}={scheme}{peer}"))).join(",");
        let mut commands = Vec::new();
        for (node, advertised) in (0..).zip(&peers) {
            let [client, peer, admin] = [0, 1, 2].map(|kind| address(port + kind * NODES + node));
            let id = node + 1;
            let line = match system {
                System::Raftlet { module, .. } => format!(
                    "node start --id {id} --listen {client} --peer-listen {peer} --admin-listen {admin} --peers {} {} --dir",
                    members(""),
                    if node == 0 { format!("--bootstrap {}", module.join(" ")) } else { String::new() }
                ),
                // The largest load would reach the default quota. For the notifications, see `costs.rs`.
                System::Etcd => format!(
                    "--name {id} --listen-client-urls http://{client} --advertise-client-urls http://{client} \
                     --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{advertised} --initial-cluster {} \
                     --log-level warn --quota-backend-bytes 8589934592 --watch-progress-notify-interval 5s --data-dir",
                    members("http://")
                ),
            };
            let (command, data) = (commands.push_mut(Command::new(binary)), directory.path().join(id.to_string()));
            // As `raftlet cluster start` does, divide the cores among the nodes.
            let threads = (std::thread::available_parallelism()?.get() / usize::from(nodes)).max(1);
            command.env(THREADS, std::env::var(THREADS).unwrap_or_else(|_| threads.to_string()));
            log_to(command.args(line.split_whitespace()).arg(&data), &data.with_extension("log"))?;
        }
        let urls = (0..nodes).map(|node| format!("http://{}", address(port + node))).collect();
        let (binary, admin) = (binary.into(), address(port + 2 * NODES));
        let mut cluster = Cluster { commands, processes: Vec::new(), system, binary, admin, urls, directory };
        cluster.resume()?;
        Ok(cluster)
    }

    pub fn is_etcd(&self) -> bool {
        self.system == System::Etcd
    }

    pub fn stop(&mut self) {
        self.processes.clear();
    }

    /// Starts the stopped nodes with the data that they have, and waits until all are ready.
    pub fn resume(&mut self) -> Result<()> {
        self.processes = self.commands.iter_mut().map(Process::start).collect::<Result<_>>()?;
        for (node, url) in self.urls.iter().enumerate() {
            let page = format!("{url}{}", if self.is_etcd() { "/health" } else { "/_/ready" });
            let is_ready = || {
                let ready = Command::new("curl").args(["-fsS", "-m", "1", &page]).output();
                ready.is_ok_and(|ready| ready.status.success())
            };
            let mut has_exited = || !matches!(self.processes[node].0.try_wait(), Ok(None));
            wait_until(&format!("{url} is ready"), || has_exited() || is_ready())?;
            let log = self.directory.path().join(format!("{}.log", node + 1));
            ensure!(!has_exited(), "a node has exited: {}", fs::read_to_string(log)?);
        }
        Ok(())
    }

    /// HOST:PORT of each node.
    pub fn addresses(&self) -> impl Iterator<Item = &str> {
        self.urls.iter().map(|url| url.trim_start_matches("http://"))
    }

    pub fn deploy(&self, sh: &Shell, module: &Path, path: &str) -> Result<()> {
        let (raftlet, admin) = (&self.binary, &self.admin);
        Ok(cmd!(sh, "{raftlet} module deploy {module} --at {path} --admin {admin}").read().map(drop)?)
    }

    /// Deploys etcd modules with the host names `etcd-0.localhost`, `etcd-1.localhost` and so on.
    pub fn deploy_etcd_modules(&self, sh: &Shell, numbers: Range<u32>) -> Result<()> {
        let (raftlet, admin) = (&self.binary, &self.admin);
        for name in numbers.map(|number| format!("etcd-{number}")) {
            let deploy = cmd!(sh, "{raftlet} module deploy etcd --at /{name} --host {name}.localhost --admin {admin}");
            // Each deployment warns that the module has no quota.
            let done = deploy.ignore_status().output()?;
            ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        }
        Ok(())
    }

    pub fn memory_bytes(&self) -> u64 {
        self.processes.iter().map(|process| process.0.id()).map(|pid| memory_bytes(pid, "VmRSS:")).sum()
    }

    /// The most memory that each node has had since it started, summed.
    pub fn peak_bytes(&self) -> u64 {
        self.processes.iter().map(|process| process.0.id()).map(|pid| memory_bytes(pid, "VmHWM:")).sum()
    }

    /// HOST:PORT of the leader.
    pub fn leader(&self) -> Result<&str> {
        let path = if self.is_etcd() { "/metrics" } else { "/_/metrics" };
        let is_leader = |address: &&str| {
            let metrics = Command::new("curl").args(["-fsS", &format!("http://{address}{path}")]).output();
            metrics.is_ok_and(|metrics| String::from_utf8_lossy(&metrics.stdout).contains("_is_leader 1\n"))
        };
        self.addresses().find(is_leader).context("the cluster has no leader")
    }

    /// CPU time that all nodes have used together.
    pub fn cpu_time(&self) -> Duration {
        self.processes.iter().map(|process| process.0.id()).map(cpu_time).sum()
    }

    /// Disk space that all nodes use together.
    pub fn disk_bytes(&self, sh: &Shell) -> Result<u64> {
        let directory = self.directory.path();
        let usage = cmd!(sh, "du --summarize --block-size=1 {directory}").quiet().read()?;
        usage.split_whitespace().next().unwrap_or_default().parse().context("can't parse the output of du")
    }
}
