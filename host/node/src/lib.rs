//! Assembles a running node: the listeners, the Wasm engine and the data directory, which belong to the [`Process`],
//! and the Raft group (`raftlet-group`). Shuts them down in reverse order.
//!
//! `service.rs` implements the client API and `admin.rs` the admin API. `restore.rs` and `recover.rs` prepare a data directory
//! before a node starts in it.

mod admin;
mod authentication;
mod cluster_header;
mod data;
mod deferred_writes;
mod deployments;
mod descriptors;
mod hooks;
mod joining;
mod listening;
mod log_buffer;
mod probes;
pub mod recover;
pub mod restore;
mod seeds;
mod service;
mod starting;
mod status;
mod status_types;

use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;
use raftlet_config::{HttpLimits, NodeConfig};
use raftlet_group::{Group, Storage};
use raftlet_guest::{Engine, Worker};
use raftlet_http::{Admin, Api, ClientCertificates, LAST_REQUEST_TIMEOUT, Server};
use raftlet_metrics::Metrics;
use raftlet_platform::net::{self, Listener};
use raftlet_program::Compiler;
use raftlet_raft::Bootstrap;
use raftlet_raft::identity::Identity;
use raftlet_state::ExitGuard;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing_appender::non_blocking::ErrorCounter;

use admin::AdminService;
use authentication::Callers;
use cluster_header::Cluster;
use service::Service;

pub use deployments::{limit_names, unknown_limit};
pub use joining::{bootstraps, prepare};
pub use listening::Listening;
pub use log_buffer::{Lines, Logs, is_line_of};
pub use probes::Health;
pub use starting::mark_for_rejoin;
pub use status::CLOCK_AHEAD_MAX;

/// The version of the node, which is that of the binary.
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Files that may be in a data directory before the node's first start. `cluster start` creates the first four.
const EARLY_FILES: [&str; 6] = ["log", "log.old", "pid", "pid.new", LOST_AND_FOUND, Bootstrap::INVITING];
/// Exists at the root of a new ext4 volume.
pub const LOST_AND_FOUND: &str = "lost+found";
/// The default code cache, in the data directory.
const CODE_CACHE_DIR: &str = "compiled";
/// How long in-flight requests may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Resources that belong to the process rather than to the Raft group.
pub struct Process {
    pub config: NodeConfig,
    pub engine: Arc<dyn Compiler>,
    pub metrics: Arc<Metrics>,
    pub started: Instant,
    /// The commit that the binary was built from; empty if it isn't known.
    pub commit: &'static str,
    /// The bound address of the admin listener.
    pub admin_address: Option<SocketAddr>,
    pub dropped: ErrorCounter,
}

/// A running node without its HTTP listeners. The cluster simulation runs this.
pub struct Services {
    pub group: Arc<Group>,
    pub admin: Arc<dyn Admin>,
    service: Arc<Service>,
    tasks: JoinSet<()>,
    exit: ExitGuard,
}

impl Services {
    /// Opens the data directory, recovers, and starts the Raft group. A long recovery reports its progress to `clients`.
    pub async fn start(
        process: Process,
        peers: Listener,
        clients: Option<&TcpListener>,
        logs: Logs,
        client_certificates: Arc<ClientCertificates>,
    ) -> anyhow::Result<Services> {
        let (config, engine, metrics) = (process.config.clone(), process.engine.clone(), process.metrics.clone());
        let identity = Identity::open(&config.dir, config.id, &EARLY_FILES)?;
        let mut stored = Storage::open(&config, identity.cluster.is_some(), &metrics).await?;
        starting::make_startable(&config, process.commit, identity, &mut stored, clients, &peers).await?;
        let (group, exit) = Group::start(config, engine, metrics, stored, identity, peers).await?;
        let group = Arc::new(group);
        let service = Arc::new(Service {
            process: Arc::new(Process { started: Instant::now(), ..process }),
            group: group.clone(),
            unready_since: Mutex::default(),
            deferred_writes: Arc::default(),
            subscription_error: watch::Sender::default(),
            cluster: Cluster::default(),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(service.clone().watch_readiness());
        let admin =
            Arc::new(AdminService { group: group.clone(), service: service.clone(), logs, client_certificates });
        Ok(Services { group, admin, service, tasks, exit })
    }

    /// The client API.
    pub fn api(&self) -> &dyn Api {
        &*self.service
    }
}

/// A running node.
pub struct Node {
    server: Server,
    admin: Option<Server>,
    group: Arc<Group>,
    /// Background tasks, aborted on drop.
    tasks: JoinSet<()>,
    exit: ExitGuard,
}

impl Node {
    /// Opens the data directory, recovers, and starts listening. `config` comes from [`prepare`]. The node may not be ready when this returns: it may
    /// still have to join its cluster or apply its log.
    pub async fn start(config: NodeConfig, commit: &'static str, logs: Logs, health: &Health) -> anyhow::Result<Node> {
        let executable = std::env::current_exe().context("can't find the raftlet executable")?;
        let code_dir = config.code_dir.clone().unwrap_or_else(|| config.dir.join(CODE_CACHE_DIR));
        let engine = Engine::with_worker(Worker { executable, cache: Some(code_dir) })?;
        // Bind first: a port in use is the most common mistake, and it should fail before a directory is created or a
        // long recovery starts.
        let clients = bind(config.listen, "--listen")?;
        let peers = bind_peers(&config)?;
        let address = clients.local_addr()?;
        let client_url = config.client_url.clone().or_else(|| client_url(&config, address));
        let mut config = NodeConfig { client_url, ..config };
        config.settings.limits = config.settings.limits.with_body_in_queue();
        // Clients will use the advertised host name, so allow it.
        if let Some(url) = &config.client_url {
            config.settings.limits.allowed_hosts.add_url_host(url);
        }
        let operators = match config.admin_listen {
            Some(address) => Some(bind(address, "--admin-listen")?),
            None => None,
        };
        let admin_address = operators.as_ref().map(TcpListener::local_addr).transpose()?;
        let client_certificates =
            authentication::client_certificates(&config, [address].into_iter().chain(admin_address))?;
        let process = Process {
            config,
            engine: Arc::new(engine),
            metrics: Arc::new(Metrics::new()),
            started: Instant::now(),
            commit,
            admin_address,
            dropped: logs.dropped.clone(),
        };
        let Services { group, service, admin: operator, mut tasks, exit } =
            Services::start(process, peers, Some(&clients), logs, client_certificates.clone()).await?;
        let process = &service.process;
        let limits = &process.config.settings.limits;
        let limits = HttpLimits { connections_max: descriptors::for_clients(limits.connections_max), ..limits.clone() };

        let callers = Callers::new(group.clone(), process.config.clone(), client_certificates);
        tasks.spawn(callers.clone().run_housekeeping());
        tasks.spawn(group.clone().watch_memory());
        let server = Server::start(
            clients,
            callers.authenticator(address)?,
            service.clone(),
            limits.clone(),
            process.metrics.http.clone(),
        );
        health.set_started(&service);
        let admin = match operators.zip(admin_address) {
            Some((listener, address)) => {
                Some(Server::start_admin(listener, callers.authenticator(address)?, operator, limits))
            }
            None => None,
        };
        if let Some(address) = admin_address {
            tracing::info!("admin API listening on {address}");
        }
        let security = &process.config.security;
        let tls =
            [Some(address), admin_address].map(|address| address.is_some_and(|address| security.has_tls(address)));
        let certificate = security.tls_cert.as_ref().and_then(|file| std::path::absolute(file).ok());
        let boot_id = format!("{:016x}", group.batcher.boot());
        let listening_record = Listening { address, tls, boot_id, certificate, shown: Vec::new() };
        tasks.spawn(listening_record.keep_updated(process.config.dir.clone()));
        tracing::info!("node {} serves clients on {address}", process.config.id);
        Ok(Node { server, admin, group, tasks, exit })
    }

    /// Resolves with the reason when the node hits a fatal error.
    pub fn failed(&self) -> impl Future<Output = String> + Send + 'static {
        self.group.failed()
    }

    /// Transfers leadership, finishes in-flight requests, and stops. Acknowledged writes are already on disk.
    pub async fn shutdown(self) {
        let Node { server, admin, group, tasks, exit: _exit } = self;
        drop((admin, tasks));
        group.consensus.transfer_leadership().await;
        let mut server = pin!(server.shutdown(DRAIN_TIMEOUT));
        // Let active connections send one more request, whose response closes them. The group's drain would reject
        // those requests, so it starts afterwards.
        let is_drained = timeout(LAST_REQUEST_TIMEOUT, server.as_mut()).await.is_ok();
        // The remaining requests may complete only through the drain.
        let rest = async { if is_drained { 0 } else { server.await } };
        // It ends early enough for the server to send the errors of those that don't.
        tokio::join!(rest, group.drain(DRAIN_TIMEOUT - 2 * LAST_REQUEST_TIMEOUT));
        group.stop().await;
    }
}

/// The default client URL for a listener. For a wildcard address, uses the host of the node's peer address.
fn client_url(config: &NodeConfig, mut address: SocketAddr) -> Option<String> {
    let scheme = if config.security.has_tls(address) { "https" } else { "http" };
    if address.ip().is_unspecified() {
        let (host, _) = config.peers.get(&config.id)?.rsplit_once(':')?;
        return Some(format!("{scheme}://{host}:{}", address.port()));
    }
    address.set_ip(address.ip().to_canonical());
    Some(format!("{scheme}://{address}"))
}

fn bind(address: SocketAddr, flag: &str) -> anyhow::Result<TcpListener> {
    net::bind_tcp(address).with_context(|| bind_error(address, flag))
}

/// Listens on the peer port.
pub fn bind_peers(config: &NodeConfig) -> anyhow::Result<Listener> {
    net::bind(config.peer_listen).with_context(|| bind_error(config.peer_listen, "--peer-listen"))
}

fn bind_error(address: SocketAddr, flag: &str) -> String {
    format!("can't listen on {address}; if another process uses the port, choose another {flag}")
}
