//! Log compaction for a node whose apply is suspended.
//!
//! Such a node takes no snapshots, so its log would grow until the disk is full, and then it could neither log nor
//! vote. It installs a healthy peer's snapshot instead, once it has committed the entries in it. The apply gate stays
//! closed, unless the snapshot includes the poison entry that closed it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::Raft;
use crate::network::Peers;
use crate::snapshots::fetch::Source;
use raftlet_entry::SnapshotFile;
use raftlet_state::snapshot::Snapshots;
use raftlet_state::{Gate, Loader};

/// Most doubts are resolved within this time.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How long to wait for this node to commit the entries that a peer's snapshot includes.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct SuspendedApply {
    raft: Raft,
    peers: Arc<Peers>,
    loader: Loader,
    since: Option<Instant>,
}

impl SuspendedApply {
    pub fn new(raft: Raft, peers: Arc<Peers>, loader: Loader) -> Self {
        SuspendedApply { raft, peers, loader, since: None }
    }

    /// Whether the apply gate has been closed for a while. Must be polled regularly.
    pub fn is_prolonged(&mut self, gate: &Gate) -> bool {
        self.since = (!gate.is_open()).then(|| self.since.unwrap_or_else(Instant::now));
        self.since.is_some_and(|since| since.elapsed() >= GRACE_PERIOD)
    }

    /// Replaces this node's state with a newer snapshot from a peer, and keeps the file.
    ///
    /// # Errors
    /// No peer provided one. The text has each peer's reason.
    pub(crate) async fn install_peer_snapshot(&self, snapshots: &Arc<Snapshots>) -> Result<(), String> {
        let newest = snapshots.retained().first().and_then(|file| file.meta.last_log_id).map_or(0, |last| last.index);
        let members = self.raft.server_metrics().borrow_watched().membership_config.membership().clone();
        let mut errors = Vec::new();
        for (id, _) in members.nodes().filter(|(id, _)| *id != self.raft.node_id()) {
            let source = Source { peers: self.peers.clone(), node: *id };
            match self.install_from(&source, snapshots, newest + 1).await {
                Ok(()) => return Ok(()),
                Err(reason) => errors.push(reason),
            }
        }
        Err(format!("no peer provided a snapshot: {}", errors.join("; ")))
    }

    async fn install_from(&self, source: &Source, snapshots: &Arc<Snapshots>, at_least: u64) -> Result<(), String> {
        let offer = source.offer(at_least).await.map_err(|e| e.to_string())?;
        let index = offer.meta.last_log_id.map_or(0, |last| last.index);
        if index < at_least {
            return Err(format!("the snapshot of node {} is too old: it ends at entry {index}", source.node));
        }
        // The state must never be ahead of the index that openraft considers applied.
        let committed = async {
            while self.raft.metrics().borrow_watched().last_applied.is_none_or(|applied| applied.index < index) {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(COMMIT_TIMEOUT, committed)
            .await
            .map_err(|_| format!("entry {index} isn't committed on this node yet"))?;
        let file: SnapshotFile =
            source.fetch(snapshots, &offer, &watch::Sender::new(0)).await.map_err(|e| e.to_string())?;
        self.loader.install(file).await.map_err(|e| e.to_string())?;
        // The snapshot is ignored if its entries are routed already. A module may then still need them from the log.
        self.loader.consistent_state().await.map_err(|e| e.to_string())?;
        // openraft purges only entries that it knows to be in a snapshot. This fails only if it has stopped.
        let _ = self.raft.trigger().snapshot().await;
        tracing::info!(
            index,
            "apply is suspended on this node; installed a snapshot from node {} so that the log can be purged",
            source.node
        );
        Ok(())
    }
}
