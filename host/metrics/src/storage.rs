//! The metrics of the Raft log and of snapshots.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

/// The metrics of the Raft log, copied from its own counters on each scrape.
#[derive(Default)]
pub struct LogMetrics {
    pub entries: Gauge<u64, AtomicU64>,
    pub bytes: Gauge<u64, AtomicU64>,
    pub fsyncs: Gauge<u64, AtomicU64>,
    pub fsync_seconds: Gauge<f64, AtomicU64>,
    pub tail_bytes: Gauge<u64, AtomicU64>,
}

impl LogMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        let gauges = [
            ("log_entries", "Raft log entries written to disk since the node started", &self.entries),
            ("log_bytes", "Bytes of Raft log entries written to disk since the node started", &self.bytes),
            ("log_fsyncs", "Number of times that the Raft log was synced to disk since the node started", &self.fsyncs),
            ("log_tail_bytes", "Bytes of recent Raft log entries that are cached in memory", &self.tail_bytes),
        ];
        for (name, help, gauge) in gauges {
            registry.register(name, help, gauge.clone());
        }
        registry.register(
            "log_fsync_seconds",
            "Total time spent making the Raft log durable since the node started, in seconds",
            self.fsync_seconds.clone(),
        );
    }
}

/// The metrics of the snapshots that this node writes.
#[derive(Default)]
pub struct SnapshotMetrics {
    pub built: Counter,
    pub failed: Counter,
    /// `bytes`, `seconds` and `index` describe the latest snapshot.
    pub bytes: Gauge<u64, AtomicU64>,
    pub seconds: Gauge<f64, AtomicU64>,
    pub index: Gauge<u64, AtomicU64>,
    pub purged_index: Gauge<u64, AtomicU64>,
}

impl SnapshotMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register("snapshots_built", "Snapshots that this node has written", self.built.clone());
        registry.register("snapshots_failed", "Snapshots that this node failed to write", self.failed.clone());
        registry.register("snapshot_bytes", "File size of this node's latest snapshot, in bytes", self.bytes.clone());
        registry.register_with_unit(
            "snapshot",
            "Time that this node took to write its latest snapshot",
            Unit::Seconds,
            self.seconds.clone(),
        );
        registry.register(
            "log_purged_index",
            "Highest log index that compaction has removed from this node's Raft log",
            self.purged_index.clone(),
        );
        registry.register(
            "snapshot_index",
            "Index of the last log entry that this node's latest snapshot includes",
            self.index.clone(),
        );
    }
}
