//! A node's metrics, as served at `/_/metrics`. All of them are registered here, so that other crates can record values
//! without depending on the HTTP server. A test generates `docs/reference/metrics.md` from their descriptions.
//!
//! This file has the metrics of writes, reads and the node's state. `http.rs`, `grpc.rs`, `peers.rs` and `storage.rs`
//! have the others.
//!
//! A write's latency is `queue_seconds` plus `commit_seconds`. The latter includes the log's fsync, on this node and on
//! a quorum, and the apply.

pub mod exposition;
mod grpc;
mod histogram;
mod http;
mod peers;
#[cfg(test)]
mod reference_page;
mod storage;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
pub use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use raftlet_budget::memory;

pub use grpc::{GrpcMethod, GrpcMetrics, MethodMetrics};
pub use histogram::{ExponentialHistogram, Latency, Size};
pub use http::HttpMetrics;
pub use peers::PeerMetrics;
pub use storage::{LogMetrics, SnapshotMetrics};

/// Why a batch was sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum SealReason {
    /// No batch of this node was in flight.
    Idle,
    /// One batch was in flight, and it had no more commands than this one.
    Overlap,
    Ops,
    Bytes,
    Delay,
    /// Batching is off.
    Single,
    Shutdown,
    /// A client sent it as one batch.
    Bulk,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SealedLabels {
    reason: SealReason,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ModuleLabel {
    module: String,
}

#[derive(Default)]
pub struct Metrics {
    pub registry: Registry,
    pub http: HttpMetrics,
    pub peers: PeerMetrics,
    sealed: Family<SealedLabels, Counter>,
    batch_commands: Counter,
    bulk_commands: Counter,
    batch_size: Size,
    pub commit_seconds: Latency,
    pub fsync_seconds: Latency,
    pub queue_seconds: Latency,
    pub guest_seconds: Latency,
    pub apply_seconds: Latency,
    pub reads: Counter,
    pub read_seconds: Latency,
    pub read_rounds: Counter,
    pub applied_index: Gauge<u64, AtomicU64>,
    pub term: Gauge<u64, AtomicU64>,
    pub is_leader: Gauge<u64, AtomicU64>,
    pub ready: Gauge<u64, AtomicU64>,
    pub schedule_paused: Gauge<u64, AtomicU64>,
    pub tls_certificate_expiry: Gauge<u64, AtomicU64>,
    memory_bytes: Gauge<u64, AtomicU64>,
    memory_used_bytes: Gauge<u64, AtomicU64>,
    memory_limit_bytes: Gauge<u64, AtomicU64>,
    pub memory_alarm: Gauge<u64, AtomicU64>,
    pub queue_bytes: Gauge<u64, AtomicU64>,
    pub commands_failed: Counter,
    pub replays: Counter,
    pub quarantined: Gauge<u64, AtomicU64>,
    pub held: Gauge<u64, AtomicU64>,
    pub audits: Counter,
    pub audited_index: Gauge<u64, AtomicU64>,
    pub disk_free_bytes: Gauge<u64, AtomicU64>,
    pub disk_used_bytes: Gauge<u64, AtomicU64>,
    pub log_lines_dropped: Gauge<u64, AtomicU64>,
    pub disk_low: Gauge<u64, AtomicU64>,
    pub log: LogMetrics,
    pub snapshots: SnapshotMetrics,
}

impl Metrics {
    /// Creates and registers all metrics. `Metrics::default()` registers none.
    pub fn new() -> Metrics {
        let mut registry = Registry::with_prefix("raftlet");
        let metrics = Metrics::default();
        let m = &metrics;
        use SealReason::{Bulk, Bytes, Delay, Idle, Ops, Overlap, Shutdown, Single};
        for reason in [Idle, Overlap, Ops, Bytes, Delay, Single, Shutdown, Bulk] {
            // Export each series from the start, so that zero can be told from missing data.
            let _ = m.sealed.get_or_create(&SealedLabels { reason });
        }
        m.http.register(&mut registry);
        registry.register(
            "batches_sealed",
            "Write batches that this node sealed for replication, by the reason for sealing",
            m.sealed.clone(),
        );
        registry.register(
            "batch_commands",
            "Writes in all batches that this node sealed for replication",
            m.batch_commands.clone(),
        );
        registry.register(
            "batch_size",
            "Number of writes per batch that this node sealed for replication",
            Histogram::clone(&m.batch_size),
        );
        registry.register(
            "bulk_commands",
            "Writes that this node received in batch requests (POST /_/batch) and sealed for replication",
            m.bulk_commands.clone(),
        );
        registry.register(
            "replays",
            "Retried writes that got the recorded response for their idempotency key instead of being executed again",
            m.replays.clone(),
        );
        let failed = m.commands_failed.clone();
        registry.register("commands_failed", "Writes that this node could not queue or replicate, or whose outcome it did not learn. Error responses from modules are not counted", failed);
        m.peers.register(&mut registry);
        registry.register(
            "reads",
            "Reads that modules served on this node, including those in batch requests. Subscriptions are not counted",
            m.reads.clone(),
        );
        registry.register(
            "read_rounds",
            "Rounds of reads executed on this node. Concurrent reads share a round",
            m.read_rounds.clone(),
        );
        registry.register(
            "audits",
            "Divergence checks, which compare the state digests of all nodes, that this node ran as leader",
            m.audits.clone(),
        );
        let histograms = [
            (
                "queue",
                "Time that a write waited on this node before its batch was sealed for replication",
                &m.queue_seconds,
            ),
            (
                "read",
                "Time to serve a read or a batch of reads on this node, including the wait for the leader's read index",
                &m.read_seconds,
            ),
            (
                "commit",
                "Time from sealing a write batch on this node until it was replicated, committed and applied here",
                &m.commit_seconds,
            ),
            ("fsync", "Time to make one group of Raft log writes durable on this node's disk", &m.fsync_seconds),
            ("guest", "Time that a module took to execute one batch of writes", &m.guest_seconds),
            ("apply", "Time to apply one group of committed log entries, including module execution", &m.apply_seconds),
        ];
        for (name, help, histogram) in histograms {
            registry.register_with_unit(name, help, Unit::Seconds, Histogram::clone(histogram));
        }
        let gauges = [
            ("applied_index", "Index of the last Raft log entry that this node has applied", &m.applied_index),
            ("term", "Current Raft term on this node", &m.term),
            (
                "is_leader",
                "1 if this node considers itself the Raft leader, even if it has lost its quorum, otherwise 0",
                &m.is_leader,
            ),
            ("ready", "1 if this node can serve requests (/_/ready returns 200), otherwise 0", &m.ready),
            (
                "schedule_paused",
                "1 while scheduled requests are paused after a restore, otherwise 0",
                &m.schedule_paused,
            ),
            (
                "tls_certificate_expiry_timestamp_seconds",
                "Unix time at which the first certificate in --tls-cert expires, or 0 without that file",
                &m.tls_certificate_expiry,
            ),
            (
                "memory_bytes",
                "Resident memory of the node's process in bytes, which includes all modules' data",
                &m.memory_bytes,
            ),
            (
                "memory_limit_bytes",
                "Memory available to the node's process in bytes: the lowest of the machine's RAM, the cgroup's limit and --memory-limit",
                &m.memory_limit_bytes,
            ),
            (
                "memory_used_bytes",
                "Memory that counts toward that limit, in bytes. It excludes the page cache",
                &m.memory_used_bytes,
            ),
            (
                "memory_alarm",
                "1 if writes that add data are rejected because a node is low on memory, otherwise 0",
                &m.memory_alarm,
            ),
            (
                "queue_bytes",
                "Bytes of writes that are queued or in flight on this node, limited by --queue-bytes-max",
                &m.queue_bytes,
            ),
            (
                "unread_replies_bytes",
                "Bytes of responses that clients have not read yet, limited by --replies-bytes-max",
                &m.http.unread_replies_bytes,
            ),
            (
                "quarantined",
                "1 if this node is quarantined because its state differs from that of the majority, otherwise 0",
                &m.quarantined,
            ),
            (
                "held",
                "1 if this node has suspended applying log entries, after an entry crashed it or during an unresolved state mismatch, otherwise 0",
                &m.held,
            ),
            (
                "audited_index",
                "Log index of the last divergence check in which this node, as leader, found that a majority had the same state",
                &m.audited_index,
            ),
            ("disk_free_bytes", "Free space for the node's data directory, in bytes", &m.disk_free_bytes),
            ("disk_used_bytes", "Total size of the files in the node's data directory, in bytes", &m.disk_used_bytes),
            (
                "log_lines_dropped",
                "Diagnostic log lines dropped since the node started, because its standard error was read too slowly",
                &m.log_lines_dropped,
            ),
            ("disk_low", "1 if this node rejects writes because it is low on disk space, otherwise 0", &m.disk_low),
        ];
        for (name, help, gauge) in gauges {
            registry.register(name, help, gauge.clone());
        }
        m.log.register(&mut registry);
        m.snapshots.register(&mut registry);
        Metrics { registry, ..metrics }
    }
}

/// The name and description of each per-module gauge.
const MODULE_GAUGES: [(&str, &str); 7] = [
    ("store_keys", "Number of keys in each module's store"),
    ("store_bytes", "Bytes of keys and values in each module's store"),
    ("store_quota_bytes", "Each module's store quota (store_bytes_max) in bytes, or 0 if it has none"),
    ("idempotency_keys", "Number of idempotency keys stored for each module"),
    ("idempotency_bytes", "Bytes of idempotency keys and recorded responses stored for each module"),
    (
        "module_lag_entries",
        "Number of committed log entries after the last one that each module has applied on this node",
    ),
    ("module_queued_tasks", "Number of batches and other tasks that each module has yet to finish on this node"),
];

impl Metrics {
    /// Encodes all metrics as OpenMetrics text. `modules` has the path of each module that the caller may see, and its
    /// values in the order of `MODULE_GAUGES`.
    pub fn encode<'a>(&self, modules: impl Iterator<Item = (&'a str, [u64; 7])>) -> String {
        self.memory_bytes.set(memory::resident_bytes());
        self.memory_used_bytes.set(memory::latest().used_bytes);
        self.memory_limit_bytes.set(memory::latest().limit_bytes);
        let families: [Family<ModuleLabel, Gauge<u64, AtomicU64>>; 7] = Default::default();
        let mut paths = BTreeSet::new();
        for (path, values) in modules {
            paths.insert(path);
            let label = ModuleLabel { module: path.into() };
            for (family, value) in families.iter().zip(values) {
                family.get_or_create(&label).set(value);
            }
        }
        // A new registry for each scrape, so that a removed module leaves no series behind.
        let mut registry = Registry::with_prefix("raftlet");
        for ((name, help), family) in MODULE_GAUGES.into_iter().zip(families) {
            registry.register(name, help, family);
        }
        // The name that Prometheus client libraries use.
        let mut process = Registry::with_prefix("process");
        process.register(
            "resident_memory_bytes",
            "Resident memory of the node's process in bytes. The conventional name of raftlet_memory_bytes",
            self.memory_bytes.clone(),
        );
        let mut text = String::new();
        let encoded = [&self.registry, &registry, &process].into_iter().try_for_each(|r| encode_registry(&mut text, r));
        let encoded = encoded.and_then(|()| self.http.grpc.encode(&mut text, &paths));
        encoded.and_then(|()| encode_eof(&mut text)).expect("a String takes everything");
        text
    }

    /// Records a sealed batch.
    pub fn sealed(&self, reason: SealReason, commands: usize) {
        self.sealed.get_or_create(&SealedLabels { reason }).inc();
        self.batch_commands.inc_by(commands as u64);
        self.batch_size.observe(commands as f64);
        if reason == SealReason::Bulk {
            self.bulk_commands.inc_by(commands as u64);
        }
    }
}
