//! Log compaction: takes snapshots when they are due, purges the log, and reconciles log and snapshots at startup.
//! `raftlet-state` reads and writes the snapshot files.
//!
//! Snapshots are built outside openraft, because an error in its snapshot builder stops the node, and a full disk
//! should not. openraft is notified once the file is durable.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::snapshots::policy::{SnapshotHistory, SnapshotThreshold, Stagger};
use crate::snapshots::suspended::SuspendedApply;
use crate::{Log, Raft};
use raftlet_disk::{Growth, failpoint};
use raftlet_entry::{LogId, SnapshotFile};
use raftlet_metrics::Metrics;
use raftlet_state::snapshot::{SnapshotError, Snapshots};
use raftlet_state::{Gate, Loader, View};

/// How often the log's growth is checked. At full load it grows by tens of megabytes in this time.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shorter interval for a node with a disk quota, where writes may be waiting for the snapshot.
const POLL_INTERVAL_WITH_QUOTA: Duration = Duration::from_millis(20);
/// Delay after a failed snapshot, during which disk space may be freed.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The compaction task.
pub struct Compaction {
    pub raft: Raft,
    pub snapshots: Arc<Snapshots>,
    pub view: View,
    pub loader: Loader,
    pub gate: Arc<Gate>,
    pub log: Arc<Growth>,
    pub metrics: Arc<Metrics>,
    pub due: SnapshotThreshold,
    /// The last entry of the newest snapshot that this task has seen.
    pub newest: Option<LogId>,
    pub(crate) history: SnapshotHistory,
    pub(crate) suspended: SuspendedApply,
}

impl Compaction {
    /// Estimates how much the log has grown since the newest snapshot.
    pub async fn begin(mut self, mut log: impl Log) -> io::Result<Compaction> {
        let state = log.get_log_state().await?;
        let retained = self.snapshots.retained();
        self.newest = retained.first().and_then(|file| file.meta.last_log_id);
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let (purged, last) = (index(state.last_purged_log_id), index(state.last_log_id));
        let entries = last.saturating_sub(purged);
        let behind = last.saturating_sub(index(self.newest).max(purged));
        // Estimate from the number of entries, because their sizes aren't known without reading them again.
        let part = if entries == 0 { 0.0 } else { behind as f64 / entries as f64 };
        let total = self.log.total();
        let at_newest = total - (total as f64 * part) as u64;
        self.log.snapshot_at(at_newest);
        self.history.record(self.newest, at_newest, Duration::ZERO);
        if let Some(file) = retained.first() {
            self.metrics.snapshots.bytes.set(file.bytes);
            self.metrics.snapshots.index.set(index(self.newest));
        }
        Ok(self)
    }

    /// Runs until it is aborted.
    pub async fn run(mut self) {
        // A crash may have come between the last snapshot and its purge.
        self.purge().await;
        let mut ticker =
            interval(if self.due.max_bytes == u64::MAX { POLL_INTERVAL } else { POLL_INTERVAL_WITH_QUOTA });
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            let before = self.newest;
            let is_due = self.is_due();
            if self.newest != before {
                self.purge().await;
            }
            if !is_due {
                continue;
            }
            if self.suspended.is_prolonged(&self.gate) {
                if let Err(reason) = self.suspended.install_peer_snapshot(&self.snapshots).await {
                    tracing::warn!("apply is suspended on this node, and its log keeps growing: {reason}");
                    sleep(RETRY_DELAY).await;
                }
                continue;
            }
            if !self.may_build() {
                continue;
            }
            if let Err(e) = self.build().await
                && !matches!(e, SnapshotError::Obsolete { .. })
            {
                tracing::error!("can't take a snapshot, so the log keeps growing: {e}; retrying in {RETRY_DELAY:?}");
                self.metrics.snapshots.failed.inc();
                sleep(RETRY_DELAY).await;
            }
        }
    }

    fn is_due(&mut self) -> bool {
        let retained = self.snapshots.retained();
        let newest = retained.first().and_then(|file| file.meta.last_log_id);
        if newest != self.newest {
            // A snapshot from a peer counts like one that was taken here.
            let execution_time = self.view.borrow().execution_time();
            self.set_newest(newest, self.log.total(), execution_time);
        }
        let is_idle = self.history.is_idle(self.log.total());
        let state = self.view.borrow();
        let stagger = || Stagger::new(*self.raft.node_id(), state.membership.membership().voter_ids());
        let last = retained.first().map(|file| file.bytes).ok_or_else(stagger);
        self.log.since_snapshot() >= self.due.bytes(last)
            || self.history.is_replay_long(state.execution_time(), last.err(), is_idle)
    }

    fn may_build(&self) -> bool {
        // A snapshot of a possibly diverged state must not replace a correct one.
        self.gate.may_serve().is_ok() && self.view.borrow().applied > self.newest
    }

    fn set_newest(&mut self, newest: Option<LogId>, total: u64, spent: Duration) {
        self.newest = newest;
        self.history.record(newest, total, spent);
        self.log.snapshot_at(total);
    }

    async fn build(&mut self) -> Result<(), SnapshotError> {
        let (started, total) = (Instant::now(), self.log.total());
        let Ok(state) = self.loader.consistent_state().await else { return Ok(()) };
        let execution_time = state.execution_time();
        let file = self.snapshots.build_in_background(state).await?;
        let last = file.meta.last_log_id;
        self.set_newest(last, total, execution_time);
        self.history.cost = started.elapsed();
        let (seconds, index) = (started.elapsed().as_secs_f64(), last.map_or(0, |l| l.index));
        let metrics = &self.metrics.snapshots;
        metrics.built.inc();
        metrics.bytes.set(file.bytes);
        metrics.seconds.set(seconds);
        metrics.index.set(index);
        tracing::info!(index, bytes = file.bytes, seconds, "saved the snapshot {}", file.path.display());
        // This fails only if openraft has stopped, in which case the node is exiting.
        let _ = self.raft.trigger().snapshot().await;
        failpoint!("snapshot.before-purge");
        self.purge().await;
        Ok(())
    }

    /// Purges the log as far as is safe. Followers that need purged entries get a snapshot, and openraft doesn't purge
    /// entries that it is currently sending.
    async fn purge(&mut self) {
        let retained = self.snapshots.retained();
        let grown = self.due.bytes(Ok(retained.first().map_or(0, |file| file.bytes)));
        if let Some(upto) =
            purge_upto(&retained).and_then(|upto| self.history.purge_limit(upto, self.log.total(), grown))
        {
            let _ = self.raft.trigger().purge_log(upto).await;
        }
    }
}

/// The index up to which the log may be purged, given the snapshots from newest to oldest. It is that of the second
/// snapshot: if the newest turns out to be damaged, the older one and the log rebuild the state.
fn purge_upto(retained: &[SnapshotFile]) -> Option<u64> {
    retained.get(1).and_then(|file| file.meta.last_log_id).map(|last| last.index)
}

/// Truncates log entries that conflict with the newest snapshot. Must run before Raft starts.
///
/// Installing a snapshot drops the entries that it proves to be uncommitted. After a crash between storing and
/// installing it, they are still in the log, and openraft would refuse to start.
///
/// # Errors
/// The snapshot conflicts with a committed entry, or the log can't be written.
pub async fn reconcile(log: &mut impl Log, newest: Option<LogId>) -> io::Result<()> {
    let Some(newest) = newest else { return Ok(()) };
    let state = log.get_log_state().await?;
    let (purged, Some(last)) = (state.last_purged_log_id, state.last_log_id) else { return Ok(()) };
    if purged.is_some_and(|purged| newest.index <= purged.index) {
        return Ok(());
    }
    let differs = if last.index >= newest.index {
        let same = log.try_get_log_entries(newest.index..newest.index + 1).await?;
        same.first().is_some_and(|entry| entry.log_id != newest)
    } else {
        // The log is shorter but ends in a later term. That leader lacked the snapshot's last entry, so none of its
        // entries were committed.
        last > newest
    };
    if !differs {
        return Ok(());
    }
    let keep = log.read_committed().await?.max(purged);
    if keep.is_some_and(|keep| keep.index >= newest.index) {
        return Err(io::Error::other(format!(
            "the newest snapshot ends with entry {newest}, but the log has a different committed entry at that \
             index: they come from two clusters, or one of them is damaged"
        )));
    }
    tracing::warn!("discarding uncommitted log entries after {keep:?}: they conflict with the snapshot at {newest}");
    log.truncate_after(keep).await
}

#[cfg(test)]
mod tests {
    use openraft::storage::LogState;

    use super::*;
    use openraft::RaftLogReader;
    use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
    use raftlet_entry::SnapshotMeta;
    use raftlet_entry::codec::log_id;
    use raftlet_entry::testing::entries;
    use raftlet_log::{LogOptions, SledLog};

    struct Case {
        /// Terms and index ranges of what is in the log.
        log: &'static [(u64, std::ops::Range<u64>)],
        committed: Option<LogId>,
        purged: Option<LogId>,
        snapshot: LogId,
    }

    /// Returns the indices that remain after `reconcile`, and checks that openraft could start with them.
    async fn remaining(case: Case) -> Result<Vec<u64>, String> {
        let dir = tempfile::tempdir().unwrap();
        let mut log = SledLog::open(dir.path(), LogOptions::default()).unwrap();
        for (term, range) in case.log {
            log.blocking_append(entries(*term, range.clone(), 10)).await.unwrap();
        }
        log.save_committed(case.committed).await.unwrap();
        if let Some(purged) = case.purged {
            log.purge(purged).await.unwrap();
        }
        reconcile(&mut log, Some(case.snapshot)).await.map_err(|e| e.to_string())?;
        let remaining = log.try_get_log_entries(0..u64::MAX).await.unwrap().iter().map(|e| e.log_id.index).collect();
        let last = log.get_log_state().await.unwrap().last_log_id;
        if last < Some(case.snapshot) {
            let behind = last.is_none_or(|last| last.index < case.snapshot.index);
            assert!(behind, "openraft refuses to start: {last:?} is no prefix of {}", case.snapshot);
            log.purge(case.snapshot).await.unwrap();
            let state: LogState<_> = log.get_log_state().await.unwrap();
            assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(case.snapshot), Some(case.snapshot)));
        }
        Ok(remaining)
    }

    #[tokio::test]
    async fn log_matching_snapshot_is_unchanged() {
        let case = Case { log: &[(1, 1..6), (2, 6..20)], committed: None, purged: None, snapshot: log_id(2, 10) };
        assert_eq!(remaining(case).await.unwrap(), (1..20).collect::<Vec<_>>());
        let case = Case { log: &[(1, 1..9)], committed: None, purged: Some(log_id(1, 4)), snapshot: log_id(1, 4) };
        assert_eq!(remaining(case).await.unwrap(), (5..9).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn log_shorter_than_snapshot_is_unchanged() {
        let case = Case { log: &[(1, 1..6)], committed: None, purged: None, snapshot: log_id(2, 10) };
        assert_eq!(remaining(case).await.unwrap(), (1..6).collect::<Vec<_>>());
        let case = Case { log: &[], committed: None, purged: None, snapshot: log_id(2, 10) };
        assert_eq!(remaining(case).await.unwrap(), [0; 0]);
    }

    #[tokio::test]
    async fn entries_conflicting_with_snapshot_are_truncated() {
        // As long as the snapshot or longer, of an older term.
        let committed = Some(log_id(1, 3));
        let case = Case { log: &[(1, 1..20)], committed, purged: None, snapshot: log_id(2, 10) };
        assert_eq!(remaining(case).await.unwrap(), [1, 2, 3]);
        let case = Case { log: &[(1, 1..11)], committed, purged: Some(log_id(1, 5)), snapshot: log_id(2, 10) };
        assert_eq!(remaining(case).await.unwrap(), [0; 0]);
        // Shorter, but of a later term.
        let case = Case { log: &[(1, 1..4), (3, 4..8)], committed, purged: None, snapshot: log_id(2, 10) };
        assert_eq!(remaining(case).await.unwrap(), [1, 2, 3]);
    }

    #[test]
    fn log_is_purged_up_to_second_newest_snapshot() {
        let file = |index| SnapshotFile {
            meta: SnapshotMeta { last_log_id: Some(log_id(1, index)), ..SnapshotMeta::default() },
            path: "none".into(),
            file: Arc::new(std::fs::File::open("/dev/null").unwrap()),
            bytes: 0,
        };
        assert_eq!(purge_upto(&[]), None);
        assert_eq!(purge_upto(&[file(9)]), None, "if it is damaged, the whole log is needed");
        assert_eq!(purge_upto(&[file(9), file(5)]), Some(5));
    }

    #[tokio::test]
    async fn conflicting_committed_entry_is_rejected() {
        let committed = Some(log_id(1, 15));
        let case = Case { log: &[(1, 1..20)], committed, purged: None, snapshot: log_id(2, 10) };
        let error = remaining(case).await.unwrap_err();
        assert!(error.contains("two clusters"), "{error}");
    }
}
