//! Node configuration: each setting's flag, environment variable, default and valid range. The `///` comments on fields
//! are the `--help` texts, and the `//` comments above them explain the defaults. `host/src/config_sources.rs` merges in
//! the configuration file.

mod values;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

pub use values::{ConfigError, HostNames, Origins, Seeds, SkipEntry, check_peer_address, size};
use values::{as_u64, client_url, count, or_zero, peers, seeds, time};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
/// The queue must be able to hold a request body up to this size. It is the default body limit of 0.2.0, so that
/// configurations written for that release remain valid.
const QUEUEABLE_BODY_BYTES: usize = MIB;

/// The configuration of one node. Call [`NodeConfig::validate`] before using it.
#[derive(Args, Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// ID of this node. It is stored in the data directory and can't be changed [default: the stored ID; 1 with
    /// --bootstrap]
    #[arg(long, env = "RAFTLET_ID", value_name = "N", default_value = "0", hide_default_value = true)]
    pub id: u64,
    /// Data directory of this node
    #[arg(long, env = "RAFTLET_DIR", value_name = "DIR")]
    pub dir: PathBuf,
    // Loopback by default, so that exposing a node is an explicit decision.
    /// Address to listen on for client requests. Port 0 selects a free port
    #[arg(long, env = "RAFTLET_LISTEN", value_name = "IP:PORT", default_value = "127.0.0.1:8080")]
    #[arg(value_parser = listen_address)]
    pub listen: SocketAddr,
    /// Address to listen on for Raft traffic from the other nodes. Port 0 selects a free port
    #[arg(long, env = "RAFTLET_PEER_LISTEN", value_name = "IP:PORT", default_value = "127.0.0.1:9080")]
    #[arg(value_parser = listen_address)]
    pub peer_listen: SocketAddr,
    /// Address to listen on for the admin API, which most CLI commands use [default: the admin API is disabled]
    #[arg(long, env = "RAFTLET_ADMIN_LISTEN", value_name = "IP:PORT")]
    #[arg(value_parser = listen_address)]
    pub admin_listen: Option<SocketAddr>,
    /// Address to serve health checks and the metrics of all modules on, over plain HTTP and without authentication
    /// [default: disabled]
    #[arg(long, env = "RAFTLET_METRICS_LISTEN", value_name = "IP:PORT")]
    #[arg(value_parser = listen_address)]
    pub metrics_listen: Option<SocketAddr>,
    /// Peer addresses of all nodes, for deployments in which they have the same command line. The first one creates a
    /// cluster if all have empty data directories. Otherwise an empty node waits for `raftlet node replace --send`
    #[arg(long, env = "RAFTLET_SEEDS", value_name = "HOST:PORT,...", value_parser = seeds, default_value = "",
        hide_default_value = true)]
    pub seeds: Seeds,
    /// IDs and peer addresses of all nodes, including this one [default: the stored membership; with --bootstrap, only
    /// this node]
    #[arg(long, env = "RAFTLET_PEERS", value_name = "1=HOST:PORT,2=...", value_parser = peers, default_value = "",
        hide_default_value = true)]
    pub peers: BTreeMap<u64, String>,
    /// Join an existing cluster with this invitation from `raftlet node invite`. Ignored if the node is already a
    /// member
    #[arg(long, env = "RAFTLET_JOIN", value_name = "TOKEN", hide_env_values = true)]
    pub join: Option<String>,
    /// Address at which the other nodes reach this node. If it changes, the node notifies them [default: --peer-listen,
    /// unless --peers is given]
    #[arg(long, env = "RAFTLET_ADVERTISE", value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// URL at which clients reach this node, as reported in `cluster status` and to modules [default: derived from
    /// --listen]
    #[arg(long, env = "RAFTLET_CLIENT_URL", value_name = "URL", value_parser = client_url)]
    pub client_url: Option<String>,
    /// Create a new cluster that consists of this node, or of all --peers. Ignored if the node is already a member
    #[arg(long, env = "RAFTLET_BOOTSTRAP")]
    pub bootstrap: bool,
    /// Module to deploy at / with --bootstrap: a WebAssembly file, or the built-in `kv` or `etcd` [default: kv]
    #[arg(long, env = "RAFTLET_MODULE", value_name = "FILE")]
    pub module: Option<PathBuf>,
    /// Filled in by `host/src/module/settings.rs`, and only when the node bootstraps a cluster.
    #[arg(skip)]
    pub bootstrap_options: BootstrapOptions,
    /// Cache directory for compiled modules. Nodes on one machine can share it [default: `compiled` in --dir]
    #[arg(long, env = "RAFTLET_CODE_DIR", value_name = "DIR")]
    pub code_dir: Option<PathBuf>,
    /// Skip a log entry that crashes the nodes: its commands fail and have no effect. Use it only if no node has
    /// applied the entry, and then on every node. The node remembers it across restarts. Can be repeated
    #[arg(long = "skip-entry", value_name = "INDEX:CHECKSUM")]
    pub skip: Vec<SkipEntry>,
    #[command(flatten)]
    pub security: Security,
    #[command(flatten)]
    pub settings: Settings,
}

/// The initial configuration of a new cluster's module, in effect from its first request.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct BootstrapOptions {
    /// Values may be secrets, so `Debug` prints only the names.
    pub settings: BTreeMap<String, String>,
    /// Whether the module accepts unauthenticated requests. `None` keeps the value from the backup, or means false.
    pub is_public: Option<bool>,
}

impl fmt::Debug for BootstrapOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&String> = self.settings.keys().collect();
        f.debug_struct("BootstrapOptions").field("settings", &names).field("is_public", &self.is_public).finish()
    }
}

/// TLS and authentication on the client and admin listeners.
#[derive(Args, Debug, Clone, Default, PartialEq, Eq)]
#[command(next_help_heading = "Security")]
pub struct Security {
    /// Enable TLS on loopback addresses too, with certificates from the cluster's own CA. Other addresses use TLS by
    /// default
    #[arg(long, env = "RAFTLET_TLS")]
    pub tls: bool,
    /// Enable TLS with this certificate chain (PEM) instead of one from the cluster's own CA. Reloaded when the file
    /// changes
    #[arg(long, env = "RAFTLET_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,
    /// Private key (PEM) for --tls-cert
    #[arg(long, env = "RAFTLET_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// CA certificates (PEM) for verifying client certificates (mTLS). Grant access with `raftlet token create
    /// --certificate-name`
    #[arg(long, env = "RAFTLET_CLIENT_CA", value_name = "FILE")]
    pub client_ca: Option<PathBuf>,
    /// Require authentication on loopback addresses too (see `raftlet token create`). Other addresses require it by
    /// default
    #[arg(long, env = "RAFTLET_TOKENS")]
    pub tokens: bool,
    /// Disable the default TLS and authentication on non-loopback addresses. Anyone who can reach the ports has full
    /// access
    #[arg(long, env = "RAFTLET_INSECURE", conflicts_with = "tls")]
    pub insecure: bool,
}

fn listen_address(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse().map_err(|_| "expected an IP address and a port, such as 127.0.0.1:8080, 0.0.0.0:8080 or [::]:8080")
}

impl Security {
    /// Whether a listener on this address uses TLS.
    pub fn has_tls(&self, address: SocketAddr) -> bool {
        self.tls || self.tls_cert.is_some() || !(self.insecure || address.ip().is_loopback())
    }

    /// Whether a listener on this address requires authentication.
    pub fn requires_token(&self, address: SocketAddr) -> bool {
        self.tokens || !(self.insecure || address.ip().is_loopback())
    }
}

/// The settings that `cluster start` and `bench` pass on to every node.
#[derive(Args, Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// TOML configuration file. Its keys are the flag names, for example `batch-max-ops = 512`
    #[arg(long, env = "RAFTLET_CONFIG", value_name = "FILE", help_heading = None::<&str>)]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub batching: BatchingConfig,
    #[command(flatten)]
    pub limits: HttpLimits,
    #[command(flatten)]
    pub raft: RaftTiming,
    #[command(flatten)]
    pub snapshots: SnapshotConfig,
    #[command(flatten)]
    pub checks: ChecksConfig,
    #[command(flatten)]
    pub disk: DiskConfig,
    /// Number of threads for clients. With more than one, Raft has an additional thread. 0 means one per CPU core,
    /// divided among the nodes of `cluster start` and `bench`
    #[arg(long, env = "RAFTLET_WORKER_THREADS", value_name = "N", default_value = "0", help_heading = "Process")]
    pub worker_threads: usize,
    /// Memory that the node may use. At 80% of it, the cluster rejects writes that add data. 0 means the cgroup's limit, or
    /// else the machine's RAM
    #[arg(long = "memory-limit", env = "RAFTLET_MEMORY_LIMIT", value_name = "SIZE", default_value = "0", help_heading = "Process",
        value_parser = or_zero(as_u64(size(128 * MIB..=usize::MAX))))]
    pub memory_limit_bytes: u64,
    /// How much each module may write to the node's log per minute. Further lines are dropped
    #[arg(long, env = "RAFTLET_MODULE_LOG_BYTES_MAX", value_name = "SIZE", default_value = "8MiB", help_heading = "Process",
        value_parser = size(KIB..=usize::MAX))]
    pub module_log_bytes_max: usize,
}

/// Controls how commands are grouped into batches. Each batch becomes one log entry.
#[derive(Args, Debug, Clone, PartialEq, Eq)]
#[command(next_help_heading = "Batching")]
pub struct BatchingConfig {
    /// Policy for grouping commands (write requests) into batches, each of which is one log entry
    #[arg(id = "batching", long, env = "RAFTLET_BATCHING", value_name = "MODE", default_value = "on", value_enum)]
    pub mode: Batching,
    // At this size the cost of a commit is well amortized. A larger batch would only delay the requests behind it.
    /// Maximum number of commands in a batch
    #[arg(long = "batch-max-ops", env = "RAFTLET_BATCH_MAX_OPS", value_name = "N", default_value = "1024",
        value_parser = count(1..=raftlet_contract::limits::BATCH_COMMANDS_MAX))]
    pub max_ops: usize,
    // Small commands never add up to a large log entry, which every peer has to hold in memory.
    /// Maximum size of a batch. Only its last command may exceed the limit
    #[arg(long = "batch-max-bytes", env = "RAFTLET_BATCH_MAX_BYTES", value_name = "SIZE", default_value = "1MiB",
        value_parser = size(KIB..=16 * MIB))]
    pub max_bytes: usize,
    // Longer than a commit takes on a busy machine, so that normally the previous commit triggers the next batch and
    // this only bounds the wait when commits are slow. An idle node proposes immediately.
    /// Maximum time that a command waits for its batch to fill
    #[arg(long = "batch-max-delay", env = "RAFTLET_BATCH_MAX_DELAY", value_name = "TIME", default_value = "4ms",
        value_parser = time(0..=1_000))]
    pub max_delay: Duration,
}

/// When a batch is closed and proposed.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Batching {
    /// Propose a batch at once under light load. Otherwise, when it reaches a limit, when no batch is in flight, or when it
    /// has as many commands as the one in flight
    #[value(name = "on", alias = "true")]
    Adaptive,
    /// Propose a batch only when it reaches a size or delay limit
    Fixed,
    /// Propose each command as its own log entry
    #[value(alias = "false")]
    Off,
}

/// Limits of the client listener, enforced by `raftlet-http` and `raftlet-batcher`.
#[derive(Args, Debug, Clone, PartialEq, Eq)]
#[command(next_help_heading = "Limits")]
pub struct HttpLimits {
    // Raftlet is meant for small records: every body is copied into the log of every replica.
    /// Maximum size of a request body. Larger requests get status 413
    #[arg(long, env = "RAFTLET_BODY_BYTES_MAX", value_name = "SIZE", default_value = "2MiB",
        value_parser = size(1..=raftlet_contract::limits::REQUEST_BODY_BYTES_MAX))]
    pub body_bytes_max: usize,
    // Tens of thousands of small commands; it is one log entry, which every node holds in memory.
    /// Maximum size of a batch request's body (`POST /_/batch`). Larger requests get status 413
    #[arg(long, env = "RAFTLET_BULK_BYTES_MAX", value_name = "SIZE", default_value = "8MiB",
        value_parser = size(KIB..=16 * MIB))]
    pub bulk_bytes_max: usize,
    // Two seconds of a slow disk's throughput, and a bound on the memory that waiting clients can cost.
    /// Maximum total size of pending commands, and separately of pending queries. Further requests get status 503. Must
    /// be large enough for the largest request
    #[arg(long, env = "RAFTLET_QUEUE_BYTES_MAX", value_name = "SIZE", default_value = "64MiB",
        value_parser = size(1..=usize::MAX))]
    pub queue_bytes_max: usize,
    // Four times the largest response, so clients that read at normal speed are unaffected. The newest response is
    // never dropped, so one gets through under any limit.
    /// Maximum total size of responses that clients have not read yet. Above it, the slowest clients are disconnected
    #[arg(long, env = "RAFTLET_REPLIES_BYTES_MAX", value_name = "SIZE", default_value = "256MiB",
        value_parser = size(MIB..=usize::MAX))]
    pub replies_bytes_max: usize,
    /// Maximum total size of what subscriptions remember: their cursors, and the keys that they wait for. Above it, they
    /// wait for coarser ranges, and then get status 503
    #[arg(long, env = "RAFTLET_SUBSCRIPTION_BYTES_MAX", value_name = "SIZE", default_value = "256MiB",
        value_parser = size(MIB..=usize::MAX))]
    pub subscription_bytes_max: usize,
    // Protects against DNS rebinding, where a web page points its own host name at the visitor's machine.
    /// Host names that clients may use in addition to localhost and IP addresses, or `*` for any. Other names get
    /// status 403
    #[arg(long, env = "RAFTLET_ALLOWED_HOSTS", value_name = "NAME,...", default_value = "", hide_default_value = true)]
    pub allowed_hosts: HostNames,
    /// Web origins that may send cross-origin requests (CORS), for example `https://app.example.com`
    #[arg(
        long,
        env = "RAFTLET_ALLOWED_ORIGINS",
        value_name = "ORIGIN,...",
        default_value = "",
        hide_default_value = true
    )]
    pub allowed_origins: Origins,
    /// Maximum total size of request bodies that are still being received; further requests get status 503. The first
    /// 16 KiB on an HTTP/1 connection are not counted, because the connection limit bounds them.
    // Enough for sixteen concurrent uploads of the largest body.
    #[arg(skip = 128 * MIB)]
    pub bodies_bytes_max: usize,
    // Room for cookies and tokens; four times what common web servers allow for one line. The HTTP server's own buffer can't
    // be smaller than 8 KiB.
    /// Maximum size of the request line and headers. Larger requests get status 431
    #[arg(long, env = "RAFTLET_HEADER_BYTES_MAX", value_name = "SIZE", default_value = "32KiB",
        value_parser = size(8 * KIB..=MIB))]
    pub header_bytes_max: usize,
    /// Maximum number of headers in a request. Requests with more get status 431.
    // As the HTTP library's own default.
    #[arg(skip = 100usize)]
    pub headers_max: usize,
    // About 20 KiB of buffers each: 200 MiB in the worst case.
    /// Maximum number of concurrent client connections. A further one replaces an idle connection or else a subscriber's,
    /// and waits if all have a request in flight
    #[arg(long, env = "RAFTLET_CONNECTIONS_MAX", value_name = "N", default_value = "10000",
        value_parser = count(1..=u32::MAX as usize))]
    pub connections_max: usize,
    // Long enough for several elections: a request that waits longer has met a cluster without a quorum.
    /// Maximum time that a request waits for the cluster before it fails
    #[arg(long, env = "RAFTLET_REQUEST_TIMEOUT", value_name = "TIME", default_value = "10s",
        value_parser = time(100..=u64::MAX))]
    pub request_timeout: Duration,
    /// A client must send 16 KiB of its body, or the remainder, in each such period. Otherwise it gets status 408.
    // About 550 bytes a second, slower than any usual network.
    #[arg(skip = Duration::from_secs(30))]
    pub body_read_timeout: Duration,
    // Longer than the usual pause between two requests on a pooled connection.
    /// Close a client connection that sends no complete request headers for this long
    #[arg(long, env = "RAFTLET_IDLE_TIMEOUT", value_name = "TIME", default_value = "75s",
        value_parser = time(100..=u64::MAX))]
    pub idle_timeout: Duration,
    /// A connection is reset if the client reads nothing of its response for this long.
    #[arg(skip = Duration::from_secs(30))]
    pub write_timeout: Duration,
}

/// Raft's clocks.
#[derive(Args, Debug, Clone, PartialEq, Eq)]
#[command(next_help_heading = "Raft")]
pub struct RaftTiming {
    // Also the timeout for a heartbeat's acknowledgement, which waits for the follower's fsync. With a slower disk the
    // leader can't confirm its quorum and rejects writes.
    /// Interval between the leader's heartbeats to its followers
    #[arg(long, env = "RAFTLET_HEARTBEAT", value_name = "TIME", default_value = "200ms",
        value_parser = time(10..=u64::MAX))]
    pub heartbeat: Duration,
    // Three heartbeats, so that a slow fsync or a busy core doesn't trigger an election.
    /// Minimum election timeout. Must be at least three times --heartbeat
    #[arg(long, env = "RAFTLET_ELECTION_MIN", value_name = "TIME", default_value = "600ms",
        value_parser = time(10..=u64::MAX))]
    pub election_min: Duration,
    // Twice the minimum, so that split votes are rare.
    /// Maximum election timeout. A follower that stops hearing from the leader waits this long, then for a random time
    /// between --election-min and --election-max, and then starts an election (after 1.8 to 2.4 s with the defaults)
    #[arg(long, env = "RAFTLET_ELECTION_MAX", value_name = "TIME", default_value = "1200ms",
        value_parser = time(10..=u64::MAX))]
    pub election_max: Duration,
}

/// When snapshots are taken and how fast they are sent.
#[derive(Args, Debug, Clone, PartialEq, Eq)]
#[command(next_help_heading = "Storage")]
pub struct SnapshotConfig {
    // The log keeps two such intervals, so this bounds its size and the replay at a restart (a second or two).
    /// Take a snapshot when the log has grown by this much, or by the size of the last snapshot if that is larger
    #[arg(long = "snapshot-log-bytes", env = "RAFTLET_SNAPSHOT_LOG_BYTES", value_name = "SIZE",
        default_value = "128MiB", value_parser = size(64 * KIB..=usize::MAX))]
    pub log_bytes: usize,
    // A gigabyte in 16 seconds: half of a 1 Gbit/s network, which leaves bandwidth for commits. A transfer slower than
    // the minimum would look stalled.
    /// Maximum bytes per second for all snapshots that this node sends. 0 means unlimited
    #[arg(long = "snapshot-bandwidth", env = "RAFTLET_SNAPSHOT_BANDWIDTH", value_name = "SIZE",
        default_value = "64MiB", value_parser = or_zero(size(64 * KIB..=usize::MAX)))]
    pub bandwidth: usize,
}

/// Divergence checks, which compare the state of the nodes.
#[derive(Args, Debug, Clone, PartialEq, Eq)]
#[command(next_help_heading = "Checks")]
pub struct ChecksConfig {
    // A diverged node can serve reads unnoticed for this long. A check costs one small message to each node.
    /// Interval between divergence checks, in which the leader compares the state digests of all nodes. Skipped while
    /// the cluster is idle. This is not an audit log
    #[arg(long, env = "RAFTLET_AUDIT_INTERVAL", value_name = "TIME", default_value = "1s",
        value_parser = time(10..=u64::MAX))]
    pub audit_interval: Duration,
    // Hashing reads the whole state: about a second of CPU time per gigabyte.
    /// Interval between full-state checks, in which every node hashes all its data. Skipped while the cluster is idle.
    /// 0s disables them
    #[arg(long, env = "RAFTLET_CHECKPOINT_INTERVAL", value_name = "TIME", default_value = "10min",
        value_parser = or_zero(time(100..=u64::MAX)))]
    pub checkpoint_interval: Duration,
}

/// Disk limits. While one is exceeded, the node rejects commands.
#[derive(Args, Debug, Clone, PartialEq, Eq)]
#[command(next_help_heading = "Disk")]
pub struct DiskConfig {
    // Five times what a fast disk can write between two checks, and enough for many days of votes.
    /// Minimum free disk space. Below it, writes get status 503
    #[arg(long = "disk-free-min", env = "RAFTLET_DISK_FREE_MIN", value_name = "SIZE", default_value = "256MiB",
        value_parser = as_u64(size(0..=usize::MAX)))]
    pub free_min_bytes: u64,
    // A new log takes up to three segments of 8 MiB before its first entry.
    /// Maximum size of the data directory. Above it, writes get status 503. 0 means unlimited
    #[arg(long = "disk-quota", env = "RAFTLET_DISK_QUOTA", value_name = "SIZE", default_value = "0",
        value_parser = or_zero(as_u64(size(32 * MIB..=usize::MAX))))]
    pub quota_bytes: u64,
}

impl DiskConfig {
    /// How far the log may grow after the newest snapshot before commands are rejected; `None` without a quota.
    ///
    /// The log keeps two snapshot intervals and its file can be three times as large as its entries, so an eighth of
    /// the quota uses up to three quarters of it. The file shrinks only at startup, so without this limit a burst of
    /// writes could exhaust the quota.
    pub fn growth_max(&self) -> Option<u64> {
        (self.quota_bytes > 0).then_some(self.quota_bytes / 8)
    }

    /// The log growth at which a snapshot is due regardless of `--snapshot-log-bytes`.
    pub fn growth_due(&self) -> u64 {
        self.growth_max().map_or(u64::MAX, |max| max / 2)
    }
}

impl HttpLimits {
    /// Lowers the body limit, if necessary, so that the largest request fits in the queue.
    pub fn with_body_in_queue(mut self) -> HttpLimits {
        self.body_bytes_max = self.body_bytes_max.min(self.queue_bytes_max.saturating_sub(self.header_bytes_max));
        self
    }
}

/// The default values of a group of flags, ignoring the environment.
fn defaults<T: Args>() -> T {
    let command = T::augment_args(clap::Command::new("defaults").no_binary_name(true));
    let matches = command.mut_args(|arg| arg.env(None)).get_matches_from([""; 0]);
    T::from_arg_matches(&matches).expect("each setting has a default")
}

macro_rules! impl_default {
    ($($group:ty)*) => { $(impl Default for $group {
        fn default() -> Self {
            defaults()
        }
    })* };
}

impl_default!(Settings BatchingConfig HttpLimits RaftTiming SnapshotConfig ChecksConfig DiskConfig);

/// Returns the error `text` unless `condition` holds.
fn require(condition: bool, text: impl FnOnce() -> String) -> Result<(), ConfigError> {
    if condition { Ok(()) } else { Err(ConfigError(text())) }
}

impl NodeConfig {
    /// Checks the constraints between settings. Individual values are checked when they are parsed.
    ///
    /// # Errors
    /// Names the conflicting settings and the remedy.
    pub fn validate(&self) -> Result<(), ConfigError> {
        require(self.id > 0, || {
            "--id must be 1 or higher; with --peers, set it to this node's ID in that list".into()
        })?;
        require(self.peers.contains_key(&self.id), || {
            let ids: Vec<_> = self.peers.keys().map(u64::to_string).collect();
            format!(
                "--peers must include this node, but node {} is not among them ({}); add it, or correct --id",
                self.id,
                ids.join(", ")
            )
        })?;
        let listeners = [Some(self.listen), Some(self.peer_listen), self.admin_listen, self.metrics_listen];
        let mut fixed: Vec<_> = listeners.into_iter().flatten().filter(|a| a.port() != 0).collect();
        fixed.sort_unstable();
        if let Some([twice, _]) = fixed.array_windows().find(|[a, b]| a == b) {
            return Err(ConfigError(format!(
                "{twice} is given twice; --listen, --peer-listen, --admin-listen and --metrics-listen need different ports"
            )));
        }
        self.settings.validate()
    }

    /// Like [`NodeConfig::validate`], for `peers` that the user gave. Stored members may share an address, while one of
    /// them replaces the other.
    ///
    /// # Errors
    /// Names the conflicting settings and the remedy.
    pub fn validate_input(&self) -> Result<(), ConfigError> {
        let mut owner_of = BTreeMap::new();
        for (id, address) in &self.peers {
            if let Some(other) = owner_of.insert(address, id) {
                return Err(ConfigError(format!("--peers gives nodes {other} and {id} the same address {address}")));
            }
        }
        // Otherwise the ID and peers come from the data directory or the cluster, and are validated later.
        if self.id > 0 && !self.peers.is_empty() { self.validate() } else { Ok(()) }
    }
}

impl Settings {
    /// Checks the constraints between settings. Individual values are checked when they are parsed.
    ///
    /// # Errors
    /// Names the conflicting settings and the remedy.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let HttpLimits { queue_bytes_max: queue, bulk_bytes_max, body_bytes_max, header_bytes_max, .. } = self.limits;
        // A batch is accounted with a little overhead.
        let largest = (bulk_bytes_max + KIB).max(body_bytes_max.min(QUEUEABLE_BODY_BYTES) + header_bytes_max);
        require(queue >= largest, || {
            format!(
                "--queue-bytes-max ({queue}) can't hold the largest request of {largest} bytes; raise it, or lower \
                 --bulk-bytes-max or --body-bytes-max"
            )
        })?;
        let text = humantime::format_duration;
        let RaftTiming { heartbeat, election_min, election_max } = self.raft;
        // Two heartbeats may be lost or late without causing an election.
        require(election_min >= heartbeat.saturating_mul(3), || {
            let (given, minimum) = (text(election_min), text(heartbeat.saturating_mul(3)));
            format!(
                "--election-min ({given}) is less than three heartbeats; raise it to at least {minimum}, or lower \
                 --heartbeat"
            )
        })?;
        require(election_max > election_min, || {
            let (max, min) = (text(election_max), text(election_min));
            format!(
                "--election-max ({max}) must be longer than --election-min ({min}), or elections end in split votes"
            )
        })
    }
}

#[cfg(test)]
mod tests;
