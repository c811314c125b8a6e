//! Repairs before Raft starts: a node that can't start from its own data directory downloads a peer's snapshot, and
//! meanwhile reports its progress on the client port.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use async_trait::async_trait;
use bytes::Bytes;
use raftlet_contract::Request;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;

use raftlet_config::NodeConfig;

use raftlet_admin::Status;
use raftlet_group::Storage;
use raftlet_http::{Api, Authenticator, Client, Consistency, Server};
use raftlet_log::SledLog;
use raftlet_metrics::HttpMetrics;
use raftlet_platform::net::Listener;
use raftlet_program::Rejection;
use raftlet_program::{BatchResponse, ModuleResponse, RequestError, Scope, SubscriptionResponse};
use raftlet_raft::identity::Identity;
use raftlet_raft::reconcile;
use raftlet_raft::reload::{self, Reload};

use crate::VERSION;
use crate::authentication::certificates;

/// How long the temporary server may drain before the real one takes over.
const DRAIN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// Brings the log and the snapshots into a consistent state from which Raft can start.
pub async fn make_startable(
    config: &NodeConfig,
    commit: &'static str,
    identity: Identity,
    Storage { log, snapshots }: &mut Storage,
    clients: Option<&TcpListener>,
    peers: &Listener,
) -> anyhow::Result<()> {
    if let Some(reason) = Reload::reason(&config.dir, log, snapshots).await? {
        let (progress, progress_rx) = watch::channel("starting".to_string());
        let serve = |clients| {
            // Duplicate the socket, so that the real server can take it over later.
            let listener = rustix::io::fcntl_dupfd_cloexec(clients, 0)?;
            let listener = TcpListener::from_std(listener.into())?;
            let authenticator =
                Authenticator::new(certificates(config, config.listen, |_| Vec::new())?, false, |_| None);
            anyhow::Ok(Server::start(
                listener,
                Arc::new(authenticator),
                Arc::new(Starting { node: config.id, commit, identity, progress_rx }),
                config.settings.limits.clone(),
                HttpMetrics::default(),
            ))
        };
        let server = clients.map(serve).transpose()?;
        let reload = Reload {
            dir: config.dir.clone(),
            identity,
            addresses: config.peers.clone(),
            snapshots: snapshots.clone(),
            progress,
        };
        let reloaded = reload.run(&reason, log, peers).await;
        if let Some((server, clients)) = server.zip(clients) {
            server.release_listener(DRAIN_TIMEOUT, clients).await;
        }
        reloaded?;
    }
    let newest = snapshots.retained().first().and_then(|file| file.meta.last_log_id);
    reload::raise_vote(log, newest, identity.node).await?;
    reconcile(log, newest).await.context("the log is inconsistent with the snapshots")
}

/// Durably marks a stopped node to download a peer's snapshot at its next start. Returns the node's ID.
pub fn mark_for_rejoin(dir: &Path) -> anyhow::Result<u64> {
    let identity = Identity::read(dir)?;
    if identity.cluster.is_none() {
        anyhow::bail!(
            "{} has not joined a cluster, so it has no state to replace; start the node normally",
            dir.display()
        );
    }
    // A running node holds the same lock.
    let _lock = SledLog::lock_dir(&dir.join(raftlet_group::LOG_DIR))?;
    reload::mark(dir).with_context(|| format!("can't mark {} for resynchronization", dir.display()))?;
    Ok(identity.node)
}

/// The temporary client API during a download. It rejects every request with the current progress.
struct Starting {
    commit: &'static str,
    node: u64,
    identity: Identity,
    progress_rx: watch::Receiver<String>,
}

#[async_trait]
impl Api for Starting {
    async fn command(&self, _: &Client, _: Request, _: u64) -> Result<ModuleResponse, RequestError> {
        Err(RequestError::Held(self.progress_rx.borrow().clone()))
    }

    async fn query(&self, _: &Client, _: Request, _: Consistency) -> Result<ModuleResponse, RequestError> {
        Err(RequestError::Held(self.progress_rx.borrow().clone()))
    }

    async fn follow(
        &self,
        _: &Client,
        _: Request,
        _: Consistency,
        _: bool,
    ) -> Result<SubscriptionResponse, RequestError> {
        Err(RequestError::Held(self.progress_rx.borrow().clone()))
    }

    async fn subscription_error(&self) -> String {
        self.progress_rx.borrow().clone()
    }

    async fn command_batch(&self, _: &Client, _: Bytes, _: usize, _: u64) -> Result<BatchResponse, RequestError> {
        Err(RequestError::Held(self.progress_rx.borrow().clone()))
    }

    async fn query_batch(&self, _: Bytes, _: usize, _: Consistency) -> Result<BatchResponse, RequestError> {
        Err(RequestError::Held(self.progress_rx.borrow().clone()))
    }

    fn request_headers(&self, _: Option<&str>) -> Option<Arc<[String]>> {
        Some(Arc::default())
    }

    fn is_read_only_post(&self, _: &str) -> bool {
        false
    }

    fn methods(&self, _: &str) -> BTreeSet<String> {
        BTreeSet::new()
    }

    async fn overview(&self, _: Option<&Scope>) -> Vec<u8> {
        json!({ "status": self.status(None), "nodes": [] }).to_string().into_bytes()
    }

    fn status(&self, _: Option<&Scope>) -> Status {
        Status {
            node_id: self.node,
            role: "starting".into(),
            version: VERSION.into(),
            commit: self.commit.into(),
            cluster_id: self.identity.cluster.map_or_else(String::new, |c| format!("{c:016x}")),
            ..Status::default()
        }
    }

    fn ready(&self) -> Result<(), Rejection> {
        Err(self.progress_rx.borrow().clone().into())
    }

    fn metrics(&self, _: Option<&Scope>) -> String {
        super::probes::NOT_READY.into()
    }
}
