//! The log's counters. The node exports them (`host/node/src/service.rs`), and builds histograms with a [`CommitObserver`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use raftlet_disk::Growth;

/// Statistics of one commit: one write and one fdatasync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Commit {
    /// The number of entries that it made durable. Zero if it had only a vote, a truncation or a purge.
    pub entries: u64,
    /// The encoded size of those entries.
    pub bytes: u64,
    /// Microseconds spent encoding the commit and waiting for sled.
    pub apply_us: u64,
    /// Microseconds spent writing and syncing it.
    pub fsync_us: u64,
}

/// Called on the writer thread after each commit. It must be fast and must not panic.
pub type CommitObserver = Arc<dyn Fn(&Commit) + Send + Sync>;

/// Totals since the log was opened, unless a field says otherwise.
#[derive(Debug, Default)]
pub struct LogMetrics {
    pub fsyncs: AtomicU64,
    pub fsync_us: AtomicU64,
    pub fsync_us_last: AtomicU64,
    pub apply_us: AtomicU64,
    pub entries: AtomicU64,
    pub bytes: AtomicU64,
    /// Writes that consisted of a single value, and so needed no `sled::Batch`.
    pub single_writes: AtomicU64,
    /// The number of entries in the latest commit that had any.
    pub entries_per_fsync_last: AtomicU64,
    /// Entries that were read from sled because they were no longer in memory.
    pub entries_read_from_disk: AtomicU64,
    /// Values of purged entries that were deleted.
    pub values_purged: AtomicU64,
    /// The current size of the entries in memory.
    pub tail_bytes: AtomicU64,
    pub growth: Arc<Growth>,
}

impl LogMetrics {
    pub(super) fn committed(&self, commit: &Commit, tail_bytes: usize) {
        self.fsyncs.fetch_add(1, Relaxed);
        self.fsync_us.fetch_add(commit.fsync_us, Relaxed);
        self.fsync_us_last.store(commit.fsync_us, Relaxed);
        self.apply_us.fetch_add(commit.apply_us, Relaxed);
        self.entries.fetch_add(commit.entries, Relaxed);
        self.bytes.fetch_add(commit.bytes, Relaxed);
        self.growth.add(commit.bytes);
        if commit.entries > 0 {
            self.entries_per_fsync_last.store(commit.entries, Relaxed);
        }
        self.tail_bytes.store(tail_bytes as u64, Relaxed);
    }
}
