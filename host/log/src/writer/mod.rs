//! Step 5 of 8: the `log-writer` thread.
//!
//! It combines all queued operations into one journal write, calls fdatasync, and acknowledges them. Then it queues
//! the same write for sled, which receives and syncs it in the background. Once openraft has acknowledgements from a quorum, it
//! passes the entries to `raftlet-state`.
//!
//! Any error is fatal. A failed sync may have lost pages that a second sync would report as written, so nothing is
//! retried, and all later operations fail.

use std::fs::File;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use tokio::sync::OwnedSemaphorePermit;

use super::commit_meta::{CommitMeta, ReadError};
use super::files::Watermark;
use super::flusher::{self, Flusher};
use super::journal::{Journal, Written};
use super::metrics::Commit;
use super::parts::{Parts, SyncAction, Unsynced};
use super::pending::{Counts, Pending, Write};
use super::queue::{Ack, Op, Queued};
use super::view::Bounds;
use super::{Shared, failed_error, sled_error};
use raftlet_disk::failpoint;
use raftlet_entry::{BatchId, Entry, LogId, Vote};
use raftlet_platform::mpsc::{Receiver, RecvTimeoutError, TryRecvError};

mod deletions;
mod enlargement;

use deletions::COMMITS_PER_PURGE;

/// An idle writer saves a new `committed` after this time.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum interval between syncs of the watermark, which is a valid lower bound even if it is outdated.
const WATERMARK_SYNC_INTERVAL: Duration = Duration::from_secs(2);

/// The open files and the log's state on disk. `open.rs` creates this, and the writer keeps it up to date.
pub(super) struct DiskState {
    pub db: sled::Db,
    pub db_file: File,
    /// A second handle for `db_file`. Two threads sync the file, and the kernel reports a write error once per handle.
    pub flusher_file: File,
    /// Held until the writer drops it.
    pub _lock_file: File,
    pub watermark: Watermark,
    pub journal: Journal,
    pub segment_bytes: usize,
    pub bounds: Bounds,
    pub sequence: u64,
    pub committed: Option<LogId>,
    pub vote: Option<Vote>,
    /// No entry before this index is on disk.
    pub oldest: u64,
    /// Whether purged values may be waiting for deletion.
    pub backlog: bool,
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    queue: Receiver<Queued>,
    disk: DiskState,
    flusher: Flusher,
    pending: Pending,
    /// The acknowledgements for the operations in the current commit, in order.
    acks: Vec<Ack>,
    /// The last entry according to the newest commit metadata that was written.
    written: Option<LogId>,
    parts: Parts,
    commits_since_purge: u32,
    unsynced: Unsynced,
    /// Set if a larger one couldn't be created, for example on a full disk.
    keeps_small_journal: bool,
    watermark_synced: Instant,
    /// The batches to report in the debug log once they are durable, with their indices.
    traced: Vec<(BatchId, u64)>,
}

enum Wake {
    Op(Queued),
    /// The writer is idle, and there is a new `committed` to save.
    Committed,
    /// All handles were dropped.
    Disconnected,
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, queue: Receiver<Queued>, disk: DiskState) -> io::Result<Self> {
        let chunk_bytes = shared.marker.lock().chunk_bytes;
        let flusher =
            Flusher::start(shared.backlog.clone(), disk.db.clone(), disk.flusher_file.try_clone()?, disk.sequence)?;
        #[cfg(test)]
        flusher.observe(shared.options.on_flush.clone());
        Ok(Writer {
            shared,
            queue,
            flusher,
            pending: Pending::default(),
            acks: Vec::new(),
            written: disk.bounds.last,
            parts: Parts::new(disk.segment_bytes, chunk_bytes),
            disk,
            commits_since_purge: 0,
            unsynced: Unsynced::default(),
            keeps_small_journal: false,
            watermark_synced: Instant::now(),
            traced: Vec::new(),
        })
    }

    /// The thread's main function.
    pub(super) fn run(mut self) {
        let result = catch_unwind(AssertUnwindSafe(|| self.work())).unwrap_or_else(|panic| {
            let reason = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
            Err(io::Error::other(format!("the writer panicked: {}", reason.unwrap_or("no message"))))
        });
        let closed = match result {
            Ok(closed) => closed,
            Err(e) => self.fail(&e),
        };
        let Writer { shared, disk, flusher, .. } = self;
        // The flusher thread holds a handle to the database.
        drop(flusher);
        let failure = shared.view.lock().failure.clone();
        shared.backlog.set_tree(None);
        // sled flushes on drop, and panics if that fails.
        let dropped = catch_unwind(AssertUnwindSafe(|| drop(disk)));
        let result = match (failure, dropped) {
            (Some(failure), _) => Err(failed_error(&failure)),
            (None, Err(_)) => Err(io::Error::other("sled could not be closed")),
            (None, Ok(())) => Ok(()),
        };
        closed.complete(result);
    }

    /// Processes operations until the log is closed, and returns the acknowledgement for the close.
    fn work(&mut self) -> io::Result<Ack> {
        loop {
            let mut ops = Vec::new();
            let mut closed = None;
            match self.wait()? {
                Wake::Op(first) => closed = self.drain(first, &mut ops),
                Wake::Committed => {}
                Wake::Disconnected => closed = Some(Ack::None),
            }
            self.enlarge_journal_if_due()?;
            self.commit(ops)?;
            if let Some(closed) = closed {
                self.sync_sled()?;
                self.disk.watermark.sync()?;
                return Ok(closed);
            }
            self.purge_under_load()?;
        }
    }

    /// Waits for the next operation, and deletes purged values meanwhile.
    fn wait(&mut self) -> io::Result<Wake> {
        loop {
            match self.queue.try_recv() {
                Ok(first) => return Ok(Wake::Op(first)),
                Err(TryRecvError::Disconnected) => return Ok(Wake::Disconnected),
                Err(TryRecvError::Empty) if self.disk.backlog => self.purge_when_idle()?,
                Err(TryRecvError::Empty) => break,
            }
        }
        match self.queue.recv_timeout(IDLE_TIMEOUT) {
            Ok(first) => return Ok(Wake::Op(first)),
            Err(RecvTimeoutError::Disconnected) => return Ok(Wake::Disconnected),
            Err(RecvTimeoutError::Timeout) => {}
        }
        {
            let mut view = self.shared.view.lock();
            if self.newer_committed(view.committed).is_some() {
                return Ok(Wake::Committed);
            }
            view.writer_sleeps = true;
        }
        let next = self.queue.recv();
        self.shared.view.lock().writer_sleeps = false;
        Ok(next.map_or(Wake::Disconnected, Wake::Op))
    }

    /// Takes queued operations up to `batch_bytes_max`. If one closes the log, returns its acknowledgement.
    fn drain(&self, first: Queued, ops: &mut Vec<Queued>) -> Option<Ack> {
        let mut next = Some(first);
        let mut total = 0;
        while let Some(queued) = next {
            match queued.op {
                Op::Close => return Some(queued.ack),
                Op::Append { bytes, .. } => total += bytes,
                _ => {}
            }
            ops.push(queued);
            next = if total < self.shared.options.batch_bytes_max { self.queue.try_recv().ok() } else { None };
        }
        None
    }

    /// Makes the operations durable, and then acknowledges them.
    fn commit(&mut self, queued: Vec<Queued>) -> io::Result<()> {
        let started = Instant::now();
        let newest = queued.last().map(|queued| queued.op_number);
        // Store all acknowledgements first, so that every caller gets the error if something fails.
        let (ops, acks): (Vec<Op>, Vec<Ack>) = queued.into_iter().map(|queued| (queued.op, queued.ack)).unzip();
        self.acks = acks;
        self.shared.view.lock().writing = Some(started);
        // The queue's memory is released when the commit is complete.
        let mut permits = Vec::new();
        for op in ops {
            // A truncation is a separate write, so that deleted values and their replacements are never in the same
            // one.
            let is_truncation = matches!(op, Op::Truncate(_));
            if is_truncation {
                self.write(started, None)?;
            }
            self.stage(op, &mut permits)?;
            if is_truncation {
                self.write(started, None)?;
                self.delete_beyond()?;
            }
        }
        let committed = self.shared.view.lock().committed;
        if let Some(committed) = self.newer_committed(committed) {
            self.pending.mark_meta_changed();
            self.disk.committed = Some(committed);
        }
        self.write(started, newest)?;
        self.acknowledge();
        #[cfg(test)]
        newest.into_iter().for_each(|newest| self.shared.view.lock().written = newest);
        if self.watermark_synced.elapsed() >= WATERMARK_SYNC_INTERVAL {
            self.disk.watermark.sync()?;
            self.watermark_synced = Instant::now();
        }
        self.shared.view.lock().writing = None;
        Ok(())
    }

    /// Makes all pending changes durable, part by part. `newest` is the number of the last operation if this write
    /// completes the commit, which then may be acknowledged before it reaches sled.
    fn write(&mut self, mut started: Instant, newest: Option<u64>) -> io::Result<()> {
        while !self.pending.is_empty() {
            let (write, (entries, bytes)) = self.take();
            let newest = newest.filter(|_| self.pending.is_empty());
            if let Some(upto) = self.disk.journal.required_sync(&write) {
                self.flusher.wait(upto)?;
            }
            self.flusher.check()?;
            failpoint!("log.before-write", io);
            let encoded = Instant::now();
            let fsync_us = match self.disk.journal.write(self.disk.sequence, &write)? {
                Written::Journaled { filled } => {
                    self.sync(true)?;
                    let fsync_us = encoded.elapsed().as_micros() as u64;
                    if let Some(upto) = filled {
                        self.flusher.request(upto);
                    }
                    if newest.is_some() {
                        self.acknowledge();
                    }
                    self.apply(write)?;
                    fsync_us
                }
                Written::TooLarge => {
                    self.apply(write)?;
                    self.sync(false)?;
                    // A large write, so delete purged values right after it.
                    self.commits_since_purge += COMMITS_PER_PURGE;
                    encoded.elapsed().as_micros() as u64
                }
            };
            self.commits_since_purge += 1;
            let apply_us = (started.elapsed().as_micros() as u64).saturating_sub(fsync_us);
            self.durable(newest, &Commit { entries, bytes, apply_us, fsync_us });
            started = Instant::now();
        }
        Ok(())
    }

    /// Acknowledges all operations of the current commit.
    fn acknowledge(&mut self) {
        failpoint!("log.after-sync");
        for (batch, index) in self.traced.drain(..) {
            batch.span().in_scope(|| tracing::debug!(index, "durable"));
        }
        // A completion implies all earlier ones, so sending the newest first saves openraft a step for each.
        for ack in self.acks.drain(..).rev() {
            ack.complete(Ok(()));
        }
    }

    /// Adds an operation to the pending changes and updates the bounds.
    fn stage(&mut self, op: Op, permits: &mut Vec<OwnedSemaphorePermit>) -> io::Result<()> {
        let before = self.disk.bounds;
        match op {
            Op::Vote(vote) => {
                failpoint!("log.vote", io);
                self.disk.vote = Some(vote);
                self.pending.mark_meta_changed();
            }
            Op::Append { entries, permit, .. } => {
                self.disk.bounds = before.appended(&entries).map_err(io::Error::other)?;
                if tracing::enabled!(tracing::Level::DEBUG) {
                    let batch = |entry: &Entry| match &entry.payload {
                        EntryPayload::Normal(proposal) => Some((proposal.header.id, entry.log_id.index)),
                        _ => None,
                    };
                    self.traced.extend(entries.iter().filter_map(batch));
                }
                self.pending.append(entries);
                permits.push(permit);
            }
            Op::Truncate(after) => {
                failpoint!("log.truncate", io);
                self.disk.bounds = before.truncated(after);
                let next = self.disk.bounds.next();
                if next < before.next() {
                    let _guard = self.shared.backlog.tree()?;
                    self.pending.truncate(&self.disk.db, next).map_err(read_error)?;
                }
            }
            Op::Purge(upto) => {
                failpoint!("log.purge", io);
                self.disk.bounds = before.purged(upto);
                if self.disk.bounds != before {
                    self.pending.purge(self.disk.bounds.first);
                    self.disk.backlog = true;
                }
            }
            Op::SaveCommitted | Op::Close => {}
        }
        Ok(())
    }

    /// Takes the next part of the pending changes as one write, with a new sequence number and commit metadata.
    fn take(&mut self) -> (Write, Counts) {
        self.disk.sequence += 1;
        let DiskState { sequence, bounds, committed, vote, .. } = self.disk;
        let commit_meta = CommitMeta { sequence, bounds, committed, vote };
        let (write, counts, last) = self.pending.take(&commit_meta, self.written, &self.parts);
        self.written = last;
        if write.is_single_insert() {
            self.shared.metrics.single_writes.fetch_add(1, Relaxed);
        }
        (write, counts)
    }

    /// Queues a write for sled, after a sync if too much would be unsynced (`parts.rs`).
    fn apply(&mut self, write: Write) -> io::Result<()> {
        match self.unsynced.add(self.disk.sequence, &write, self.flusher.synced(), &self.parts) {
            SyncAction::Skip => {}
            SyncAction::Background(upto) => self.flusher.request(upto),
            SyncAction::Blocking(upto) => {
                self.flusher.request(upto);
                self.flusher.wait(upto)?;
            }
        }
        self.shared.backlog.push(write);
        Ok(())
    }

    /// Makes all commits durable in sled.
    fn sync_sled(&mut self) -> io::Result<()> {
        self.flusher.check()?;
        drop(self.shared.backlog.tree()?);
        flusher::sync(&self.disk.db, &self.disk.db_file)?;
        self.flusher.done(self.disk.sequence);
        Ok(())
    }

    /// Syncs the journal or sled, whichever has the latest write, and then raises the watermark.
    fn sync(&mut self, is_in_journal: bool) -> io::Result<()> {
        #[cfg(test)]
        if let Some(hook) = &self.shared.options.before_sync {
            hook()?;
        }
        failpoint!("log.before-sync", io);
        if is_in_journal {
            self.disk.journal.sync()?;
        } else {
            self.sync_sled()?;
        }
        failpoint!("log.before-watermark", io);
        let next = Bounds { last: self.written, ..self.disk.bounds }.next();
        self.disk.watermark.raise(self.disk.sequence, next)
    }

    fn durable(&mut self, newest: Option<u64>, commit: &Commit) {
        let tail_bytes = {
            let mut view = self.shared.view.lock();
            if let Some(newest) = newest {
                view.tail.evict(newest);
            }
            view.tail.bytes()
        };
        self.shared.metrics.committed(commit, tail_bytes);
        if let Some(observe) = &self.shared.options.on_commit {
            observe(commit);
        }
    }

    /// Returns `committed` if it should be saved: it is newer than the saved one, and not beyond the stored log.
    fn newer_committed(&self, committed: Option<LogId>) -> Option<LogId> {
        committed.filter(|c| Some(*c) > self.disk.committed && Some(*c) <= self.disk.bounds.last)
    }

    /// Fails all current and future operations with the error, until the log is closed.
    fn fail(&mut self, error: &io::Error) -> Ack {
        let failure: Arc<str> = error.to_string().into();
        tracing::error!(error = %failure, "the log can't be written any more; the node must stop");
        self.shared.view.lock().failure = Some(failure.clone());
        for ack in self.acks.drain(..) {
            ack.complete(Err(failed_error(&failure)));
        }
        self.shared.failed.send_replace(Some(failure.clone()));
        while let Ok(queued) = self.queue.recv() {
            if let Op::Close = queued.op {
                return queued.ack;
            }
            queued.ack.complete(Err(failed_error(&failure)));
        }
        Ack::None
    }
}

fn read_error(error: ReadError) -> io::Error {
    match error {
        ReadError::Damage(damage) => io::Error::new(io::ErrorKind::InvalidData, damage),
        ReadError::Sled(error) => sled_error(error),
    }
}
