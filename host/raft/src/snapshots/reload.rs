//! Fetches the state from a peer before Raft starts. This is needed if the log was purged beyond the newest usable
//! snapshot, or after `raftlet node rejoin`.
//!
//! The vote and the log are kept, because they record what this node has promised and acknowledged. Afterwards the node
//! runs `reconcile` (`compaction.rs`) and `Consensus::start`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::Log;
use crate::audit::quarantine;
use crate::members::identity::Identity;
use crate::members::joining;
use crate::network::{Peers, learn_addresses};
use crate::snapshots::fetch::{FetchError, Source, percent};
use raftlet_disk::{remove_durably, write_durably};
use raftlet_entry::{LogId, NodeId, SnapshotFile, Vote};
use raftlet_platform::net::Listener;
use raftlet_state::crash_marker;
use raftlet_state::snapshot::Snapshots;

/// If this file is in the data directory, the next start replaces the local state with a peer's.
const MARKER: &str = "rejoin";
/// Delay after all peers have been tried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// For this long, only a snapshot that includes the entry at which this node failed is accepted. After that an older
/// one will do, because the peers may need this node's vote to get that far.
const RECENT_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// Why the state must be fetched from a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// An operator ran `raftlet node rejoin`.
    Rejoin,
    /// Some entries are neither in the log nor in a snapshot. The text says which.
    Gap(String),
}

/// Durably marks a stopped node's data directory, so that its next start fetches the state from a peer.
pub fn mark(dir: &Path) -> io::Result<()> {
    raftlet_disk::failpoint!("rejoin.before-mark", io);
    write_durably(dir, MARKER, b"The next start takes the state from a peer (raftlet node rejoin).\n")
}

pub fn is_marked(dir: &Path) -> bool {
    dir.join(MARKER).exists()
}

/// Fetches a peer's state for a node that can't start with its own.
pub struct Reload {
    pub dir: PathBuf,
    pub identity: Identity,
    pub addresses: BTreeMap<NodeId, String>,
    pub snapshots: Arc<Snapshots>,
    /// Receives progress messages for status requests.
    pub progress: watch::Sender<String>,
}

impl Reload {
    /// Returns why the state must be fetched from a peer, or `None` if the local state is usable.
    pub async fn reason(dir: &Path, log: &mut impl Log, snapshots: &Snapshots) -> anyhow::Result<Option<Reason>> {
        if is_marked(dir) {
            return Ok(Some(Reason::Rejoin));
        }
        let purged = log.get_log_state().await?.last_purged_log_id.map(|l| l.index);
        Ok(snapshots.gap(purged).map(|gap| Reason::Gap(gap.to_string())))
    }

    /// Tries all peers repeatedly, and returns once a peer's snapshot is stored durably. `listener` is the peer port.
    pub async fn run(self, reason: &Reason, log: &mut impl Log, listener: &Listener) -> anyhow::Result<()> {
        let purged = log.get_log_state().await?.last_purged_log_id;
        let cause = match reason {
            Reason::Rejoin => "this data directory was marked by `raftlet node rejoin`",
            Reason::Gap(text) => text,
        };
        let peers = Arc::new(Peers::new(self.dir.clone(), self.identity, self.addresses.clone())?);
        // `--peers` may lack the members that have joined or moved. A damaged file must not prevent the repair.
        for (node, address) in joining::members(&self.dir).unwrap_or_default() {
            peers.learned.reported(node, &address, true);
        }
        if peers.others().is_empty() {
            let advice = match reason {
                Reason::Rejoin => {
                    format!("remove {} to continue with the local state", self.dir.join(MARKER).display())
                }
                Reason::Gap(_) => {
                    "restore the data directory exactly as it was when the node stopped, or create a new cluster \
                     from a backup with `raftlet snapshot restore`"
                        .into()
                }
            };
            bail!("{cause}; but --peers lists no other node to fetch the state from: {advice}");
        }
        tracing::warn!("{cause}; fetching the state from a peer; the vote and the log are kept");
        self.progress.send_replace("reloading the state: looking for a peer".into());
        if *reason == Reason::Rejoin {
            for file in self.snapshots.retained() {
                self.snapshots.mark_damaged(&file, "`raftlet node rejoin` replaces it with a peer's state")?;
            }
        }
        let file = tokio::select! {
            file = self.search(reason, &peers, purged) => file?,
            never = learn_addresses(listener, peers.clone()) => match never {},
        };
        self.finish(&file)
    }

    async fn search(&self, reason: &Reason, peers: &Arc<Peers>, purged: Option<LogId>) -> anyhow::Result<SnapshotFile> {
        let min_index = if *reason == Reason::Rejoin { self.failed_index()? } else { 0 };
        let (started, mut last_logged) = (Instant::now(), String::new());
        loop {
            let min_index = if started.elapsed() < RECENT_SNAPSHOT_TIMEOUT { min_index } else { 0 };
            let mut errors = Vec::new();
            for node in peers.others() {
                let source = Source { peers: peers.clone(), node };
                match self.fetch_from(&source, purged, min_index).await {
                    Ok(file) => return Ok(file),
                    Err(e) => errors.push(e.to_string()),
                }
            }
            if let Some(text) = peers.exit_reason.borrow().clone() {
                bail!("{text}");
            }
            let mut text = errors.join("; ");
            if matches!(reason, Reason::Gap(_)) {
                text += "; if no node has a usable state, create a new cluster from a backup with `raftlet snapshot \
                     restore`";
            }
            if last_logged != text {
                tracing::warn!("no peer has provided a snapshot yet: {text}");
            }
            self.progress.send_replace(format!("reloading the state: {text}"));
            last_logged = text;
            sleep(RETRY_DELAY).await;
        }
    }

    /// The index at which this node diverged or crashed, or 0. Starting from an older state, it would apply that entry
    /// again.
    fn failed_index(&self) -> io::Result<u64> {
        let quarantined = quarantine::read(&self.dir)?.map(|quarantine| quarantine.index);
        Ok(quarantined.max(crash_marker::held(&self.dir)?).unwrap_or(0))
    }

    /// Fetches a snapshot from one peer. It must connect to the local log and include the entry `min_index`.
    async fn fetch_from(
        &self,
        source: &Source,
        purged: Option<LogId>,
        min_index: u64,
    ) -> Result<SnapshotFile, FetchError> {
        let begin = purged.map_or(0, |p| p.index);
        let offer = source.offer(begin.max(min_index)).await?;
        let is_contiguous = offer.meta.last_log_id.is_some_and(|last| last.index > begin || Some(last) == purged);
        if !is_contiguous && purged.is_some() {
            let cause =
                format!("its snapshot ends at {:?}, but the local log begins after {purged:?}", offer.meta.last_log_id);
            return Err(FetchError::Refused(source.node, cause));
        }
        let (node, bytes) = (source.node, offer.bytes);
        let (progress, mut have) = watch::channel(0);
        let fetch = source.fetch(&self.snapshots, &offer, &progress);
        let report_progress = async {
            while have.changed().await.is_ok() {
                let percent_done = percent(*have.borrow_and_update(), bytes);
                self.progress.send_replace(format!("reloading the state from node {node}: {percent_done} %"));
            }
            std::future::pending().await
        };
        tokio::select! { fetched = fetch => fetched, never = report_progress => never }
    }

    /// Ends the quarantine and removes the marker. This must wait until the new state is durable.
    fn finish(&self, file: &SnapshotFile) -> anyhow::Result<()> {
        tracing::info!("received the state up to entry {:?} from a peer", file.meta.last_log_id.map(|l| l.index));
        if is_marked(&self.dir) {
            raftlet_disk::failpoint!("rejoin.before-unmark");
            remove_durably(&self.dir, quarantine::FILE)?;
            remove_durably(&self.dir, MARKER)?;
        }
        Ok(())
    }
}

/// Raises the vote's term to the snapshot's, so that this node never follows a leader of an earlier term. Runs at every
/// start, because a crash can occur between storing a snapshot and this step.
pub async fn raise_vote(log: &mut impl Log, newest: Option<LogId>, me: NodeId) -> anyhow::Result<()> {
    let Some(term) = newest.map(|l| l.leader_id.term) else { return Ok(()) };
    let vote = log.read_vote().await?;
    if vote.is_none_or(|v| v.leader_id.term < term) {
        // Vote for itself, like an unsuccessful candidate, so that it grants no other vote in that term.
        log.save_vote(&Vote::new(term, me)).await?;
    }
    Ok(())
}
