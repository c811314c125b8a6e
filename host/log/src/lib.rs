//! The durable Raft log, which stores the entries and the vote (steps 4 and 5 of 8 of the write path in
//! ARCHITECTURE.md). This is the only crate that uses sled. It never looks inside a batch. docs/internals/storage.md
//! explains the design.
//!
//! In this crate, a *commit* is one atomic local write with its sync. Raft's commit index is called `committed`.
//!
//! ```text
//! append ──► view (readable at once) ──► queue ──► writer: journal → fdatasync ──► callbacks
//!                                                  flusher: sled → flush → fdatasync, in the background
//! read   ◄── tail, else sled (older than the tail, and so durable)
//! ```
//!
//! Reading order:
//!
//! - `store.rs` implements openraft's traits on top of `view.rs`, `tail.rs` and `queue.rs`.
//! - `writer/mod.rs` makes operations durable, with `pending.rs`, `journal.rs`, `backlog.rs`, `flusher.rs` and `parts.rs`.
//! - `keys.rs`, `commit_meta.rs`, `group.rs` and `record.rs` define the formats, and `walk.rs` reads them.
//! - `open.rs`, `files.rs` and `rewrite.rs` run at startup, and `inspect.rs` reads a stopped node's log.
//! - `simulated.rs` replaces the writer and its files in the cluster simulation.
//!
//! The failpoints (`raftlet_disk::failpoint`) follow. All but the last ten can also inject an I/O error.
//!
//! | Failpoint | Position |
//! |---|---|
//! | `log.vote` | a vote is being added to a commit |
//! | `log.truncate` | a truncation is being added to a commit |
//! | `log.purge` | a purge is being added to a commit |
//! | `log.before-write` | nothing of the commit has been written |
//! | `log.before-sync` | the commit is written but not synced |
//! | `log.before-watermark` | the commit is durable, but the watermark has not been raised |
//! | `log.before-flush` | before sled's flush |
//! | `log.before-db-sync` | between sled's flush and the fdatasync |
//! | `log.purge-values` | before purged values are deleted |
//! | `log.delete-beyond` | a truncation is durable, but the truncated values are not deleted yet |
//! | `log.after-sync` | the commit is durable but not acknowledged |
//! | `log.enlarge-before-rename` | the large journal is durable under a temporary name |
//! | `log.enlarge-after-rename` | its rename is not synced |
//! | `log.open` | before an existing log is opened |
//! | `log.replayed` | the journal has been replayed into sled, which is not synced yet |
//! | `log.rewritten` | compaction has moved the old data aside, but not renamed the copy |
//! | `log.create-begun` | only the temporary marker of a new log exists |
//! | `log.create-before-sync` | a new log's data is written but not synced |
//! | `log.create-before-rename` | a new log is durable, but its marker has not been renamed |
//! | `log.create-after-rename` | the marker's rename is not synced |

mod backlog;
mod commit_meta;
mod files;
mod flusher;
mod group;
mod inspect;
mod journal;
mod keys;
mod metrics;
mod offline_compaction;
mod open;
mod parts;
mod pending;
mod queue;
mod read;
mod record;
mod rewrite;
mod round_trip;
#[cfg(debug_assertions)]
pub mod simulated;
mod store;
mod tail;
#[cfg(test)]
pub(crate) mod tests;
mod view;
mod walk;
mod writer;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, oneshot, watch};

pub use inspect::{EntryLayout, LogItem, Report, inspect};
pub use metrics::{Commit, CommitObserver, LogMetrics};
pub use open::OpenError;
pub use record::Damage;
#[doc(hidden)]
pub use round_trip::round_trip;

use raftlet_disk::Growth;
use raftlet_platform::{mpsc, thread};

use files::Marker;
use queue::{Ack, Op, Queued};
use view::View;
use writer::Writer;

/// The most values that a leaf of sled's tree holds when it is rewritten as one message. A leaf is split above 16, and
/// a sibling with up to 3 may be merged into it first.
const LEAF_VALUES_MAX: usize = 20;
/// sled's overhead per value in a leaf: the key and lengths.
const VALUE_OVERHEAD_BYTES: usize = 64;
/// The granularity of the queue's memory budget.
const QUEUE_UNIT_BYTES: usize = 1024;

/// Options for [`SledLog::open`].
#[derive(Clone)]
pub struct LogOptions {
    /// Whether to create a missing log. A cluster member must pass `false`, because it would lose what it has
    /// acknowledged.
    pub create: bool,
    /// The size of sled's cache.
    pub cache_bytes: u64,
    /// How many bytes of recent entries to keep in memory for followers and the state machine. Entries that are not yet
    /// durable are kept regardless.
    pub tail_bytes_max: usize,
    /// How many bytes of entries may wait for the writer before `append` blocks.
    pub queue_bytes_max: usize,
    /// The writer stops adding operations to a commit once it has this many bytes of entries.
    pub batch_bytes_max: usize,
    /// The limit on one read. A read always returns at least one entry.
    pub read_bytes_max: usize,
    /// Opening compacts the file if that would free at least this much, and three quarters of it. 0 means always.
    pub freed_bytes_min: u64,
    /// sled's segment size: a power of two, at most 16 MiB. Applies only to a new log.
    pub segment_bytes: usize,
    /// The maximum size of a value in sled. 20 values must fit into a quarter of a segment. Applies only to a new log.
    pub chunk_bytes: usize,
    /// Called when an existing log has been locked against other processes, before it is verified.
    pub on_locked: Option<Arc<dyn Fn() + Send + Sync>>,
    /// Called after each commit.
    pub on_commit: Option<CommitObserver>,
    /// Runs before each fdatasync. It may block, and its error is treated as the fdatasync's.
    #[cfg(test)]
    pub before_sync: Option<Arc<dyn Fn() -> io::Result<()> + Send + Sync>>,
    /// Observes the flusher thread, and may block it.
    #[cfg(test)]
    pub on_flush: Option<flusher::Observer>,
}

impl Default for LogOptions {
    fn default() -> Self {
        LogOptions {
            create: true,
            cache_bytes: 8 << 20,
            tail_bytes_max: 8 << 20,
            queue_bytes_max: 32 << 20,
            batch_bytes_max: 8 << 20,
            read_bytes_max: 1 << 20,
            freed_bytes_min: 256 << 20,
            segment_bytes: 8 << 20,
            chunk_bytes: 16 << 10,
            on_locked: None,
            on_commit: None,
            #[cfg(test)]
            before_sync: None,
            #[cfg(test)]
            on_flush: None,
        }
    }
}

impl LogOptions {
    /// The options for a data directory with this quota, or without one if it is 0. sled's file takes about five segments
    /// even for a short log, so a small quota needs small segments.
    pub fn for_quota(quota_bytes: u64) -> LogOptions {
        let mut options = LogOptions::default();
        while options.segment_bytes > 2 << 20 && (1..32 * options.segment_bytes as u64).contains(&quota_bytes) {
            options.segment_bytes /= 2;
        }
        options
    }

    fn check(&self) -> Result<(), String> {
        check_sizes(self.segment_bytes, self.chunk_bytes)?;
        let units = self.queue_bytes_max / QUEUE_UNIT_BYTES;
        if units == 0 || units > Semaphore::MAX_PERMITS.min(u32::MAX as usize) {
            return Err(format!(
                "queue_bytes_max is {}, but must be at least {QUEUE_UNIT_BYTES}",
                self.queue_bytes_max
            ));
        }
        Ok(())
    }
}

/// Checks that no leaf can exceed a quarter of a segment. sled would store it in a separate file, which it never syncs.
fn check_sizes(segment_bytes: usize, chunk_bytes: usize) -> Result<(), String> {
    if !segment_bytes.is_power_of_two() || segment_bytes > 16 << 20 {
        return Err(format!("segment_bytes is {segment_bytes}, but must be a power of two and at most 16 MiB"));
    }
    if chunk_bytes <= record::CHUNK_HEADER_BYTES {
        return Err(format!("chunk_bytes is {chunk_bytes}, but must be greater than {}", record::CHUNK_HEADER_BYTES));
    }
    if LEAF_VALUES_MAX * (chunk_bytes + VALUE_OVERHEAD_BYTES) >= segment_bytes / 4 {
        return Err(format!(
            "{LEAF_VALUES_MAX} chunks of {chunk_bytes} bytes don't fit into a quarter of a segment of {segment_bytes}"
        ));
    }
    Ok(())
}

/// State shared by the handles and the writer thread.
struct Shared {
    /// Serializes calls that queue an operation, so that the view and the queue see the same order.
    calls: Mutex<()>,
    view: Mutex<View>,
    backlog: Arc<backlog::Backlog>,
    #[cfg(debug_assertions)]
    simulated: std::sync::OnceLock<Arc<dyn simulated::Storage>>,
    metrics: Arc<LogMetrics>,
    failed: watch::Sender<Option<Arc<str>>>,
    options: LogOptions,
    dir: PathBuf,
    /// The log's marker. Its sizes may differ from `options` if the log was created with other options.
    marker: Mutex<Marker>,
}

/// A handle to the log, which implements openraft's storage and reader traits. Clones are cheap and share the log.
#[derive(Clone)]
pub struct SledLog {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Queued>,
    queue_budget: Arc<Semaphore>,
}

impl SledLog {
    /// Opens the log in `dir` and verifies all of it. Blocks, for seconds if the log is large.
    pub fn open(dir: &Path, options: LogOptions) -> Result<SledLog, OpenError> {
        #[cfg(debug_assertions)]
        if let Some(open) = simulated::OPEN.get() {
            return simulated::start(open(options.create).ok_or_else(|| OpenError::Absent(dir.into()))?, dir, options);
        }
        let opened = open::open(dir, &options)?;
        let start = opened.start;
        let view = View::new(start.bounds, start.vote, start.committed, options.tail_bytes_max);
        let (log, queue) = SledLog::new(dir, options, opened.marker, view, opened.bytes);
        log.shared.backlog.set_tree(Some((*start.db).clone()));
        let failed = |error| OpenError::Io { dir: dir.to_owned(), error };
        let writer = Writer::new(log.shared.clone(), queue, start).map_err(failed)?;
        thread::spawn("log-writer", move || writer.run()).map_err(failed)?;
        Ok(log)
    }

    /// Returns the handle, and the queue for its writer. `bytes` is the size of the stored entries.
    fn new(
        dir: &Path,
        options: LogOptions,
        marker: Marker,
        view: View,
        bytes: u64,
    ) -> (SledLog, mpsc::Receiver<Queued>) {
        let (queue, receiver) = mpsc::channel();
        let queue_budget = Arc::new(Semaphore::new(options.queue_bytes_max / QUEUE_UNIT_BYTES));
        let shared = Arc::new(Shared {
            calls: Mutex::default(),
            view: Mutex::new(view),
            backlog: Arc::default(),
            #[cfg(debug_assertions)]
            simulated: Default::default(),
            metrics: Arc::new(LogMetrics { growth: Arc::new(Growth::new(bytes)), ..LogMetrics::default() }),
            failed: watch::Sender::new(None),
            options,
            dir: dir.to_owned(),
            marker: Mutex::new(marker),
        });
        (SledLog { shared, queue, queue_budget }, receiver)
    }

    /// The smallest disk quota that leaves this log's file enough space under any load.
    pub fn quota_bytes_min(&self) -> u64 {
        16 * self.shared.marker.lock().segment_bytes as u64
    }

    /// Compacts a stopped node's log file. Returns its size in bytes before and after.
    pub fn compact(dir: &Path) -> Result<(u64, u64), OpenError> {
        let file_bytes = || std::fs::metadata(files::Paths::new(dir).db).map_or(0, |file| file.len());
        let before = file_bytes();
        let options = LogOptions { create: false, freed_bytes_min: 0, ..LogOptions::default() };
        if !offline_compaction::rewrite(dir, &options)? {
            drop(open::open(dir, &options)?);
        }
        Ok((before, file_bytes()))
    }

    /// Locks a stopped node's log without opening it, so that the node can't start until the returned file is dropped.
    pub fn lock_dir(dir: &Path) -> Result<std::fs::File, OpenError> {
        let paths = files::Paths::new(dir);
        if !paths.dir.is_dir() {
            return Err(OpenError::Absent(paths.dir));
        }
        let lock = files::try_lock(&paths.lock).map_err(|error| OpenError::Io { dir: dir.to_owned(), error })?;
        lock.ok_or(OpenError::Locked(paths.dir))
    }

    /// Durably records that the log needs this feature level, so that older binaries refuse to open it.
    pub async fn raise(&self, level: u32) -> io::Result<()> {
        let shared = self.shared.clone();
        let raised = thread::spawn_blocking(move || shared.marker.lock().raise(&shared.dir, level));
        raised.await.map_err(io::Error::other)?
    }

    /// Makes all queued operations durable, stops the writer and unlocks the directory. Later writes on any handle
    /// fail.
    pub async fn close(&self) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        {
            let call = self.shared.calls.lock();
            let mut view = self.shared.view.lock();
            if view.closed {
                return Ok(());
            }
            view.closed = true;
            self.send(call, view, Op::Close, Ack::Done(tx))?;
        }
        rx.await.unwrap_or_else(|_| Err(self.closed_error()))
    }

    /// How long the current commit has been running, or zero if there is none.
    pub fn busy_for(&self) -> Duration {
        self.shared.view.lock().writing.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// The log's live counters.
    pub fn metrics(&self) -> Arc<LogMetrics> {
        self.shared.metrics.clone()
    }

    /// Resolves with the reason when a write or a sync has failed. The node must then exit.
    pub async fn failed(&self) -> Arc<str> {
        let mut failed = self.shared.failed.subscribe();
        loop {
            if let Some(failure) = failed.borrow_and_update().clone() {
                return failure;
            }
            if failed.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Queues an operation for the writer. Releases the view's lock first, because the writer needs it immediately.
    fn send(&self, call: MutexGuard<'_, ()>, mut view: MutexGuard<'_, View>, op: Op, ack: Ack) -> io::Result<()> {
        view.op_number += 1;
        view.writer_sleeps = false;
        let op_number = view.op_number;
        drop(view);
        let sent = self.queue.send(Queued { op_number, op, ack });
        drop(call);
        sent.map_err(|mpsc::SendError(queued)| {
            queued.ack.complete(Err(self.closed_error()));
            self.closed_error()
        })
    }

    /// Fails if the log is closed or a write has failed.
    fn check_writable(&self, view: &View) -> io::Result<()> {
        if view.closed || view.failure.is_some() { Err(self.closed_error_with(view)) } else { Ok(()) }
    }

    fn closed_error(&self) -> io::Error {
        let view = self.shared.view.lock();
        self.closed_error_with(&view)
    }

    fn closed_error_with(&self, view: &View) -> io::Error {
        match &view.failure {
            Some(failure) => failed_error(failure),
            None => io::Error::new(io::ErrorKind::BrokenPipe, "the log is closed"),
        }
    }
}

impl fmt::Debug for SledLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bounds = self.shared.view.lock().bounds;
        f.debug_struct("SledLog").field("purged", &bounds.purged).field("last", &bounds.last).finish()
    }
}

fn failed_error(failure: &str) -> io::Error {
    io::Error::other(format!("the log can't be written any more: {failure}"))
}

fn sled_error(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(e) => e,
        other => io::Error::other(other),
    }
}
