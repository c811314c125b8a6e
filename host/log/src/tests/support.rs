//! Test helpers: entries, a log in a temporary directory, and openraft's calls with their callbacks.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::RaftLogReader;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use crate::{LogOptions, OpenError, SledLog};
use raftlet_entry::{Entry, TypeConfig};

pub(crate) use raftlet_entry::testing::{entries, entry};

/// Small sizes, so that a few entries already fill segments and many chunks.
pub(crate) fn options() -> LogOptions {
    LogOptions { segment_bytes: 128 << 10, chunk_bytes: 1 << 10, ..LogOptions::default() }
}

pub(crate) fn open(dir: &Path) -> SledLog {
    open_with(dir, options()).unwrap()
}

/// Retries briefly if the log is locked: between fork and exec, another test's child process holds copies of this
/// process's file descriptors, and so of locks that were just released.
pub(crate) fn open_with(dir: &Path, options: LogOptions) -> Result<SledLog, OpenError> {
    let deadline = std::time::Instant::now() + Duration::from_secs(1);
    loop {
        match SledLog::open(dir, options.clone()) {
            Err(OpenError::Locked(_)) if std::time::Instant::now() < deadline => std::thread::yield_now(),
            opened => return opened,
        }
    }
}

/// Queues an append; the receiver gets its callback's result.
pub(crate) async fn queue(log: &SledLog, entries: Vec<Entry>) -> oneshot::Receiver<io::Result<()>> {
    let (tx, rx) = TypeConfig::oneshot();
    log.clone().append(entries, IOFlushed::<TypeConfig>::signal(tx)).await.unwrap();
    rx
}

/// Appends and waits until it is durable.
pub(crate) async fn append(log: &SledLog, entries: Vec<Entry>) {
    queue(log, entries).await.await.unwrap().unwrap();
}

pub(crate) async fn read(log: &SledLog, range: std::ops::Range<u64>) -> Vec<Entry> {
    log.clone().try_get_log_entries(range).await.unwrap()
}

pub(crate) async fn read_indices(log: &SledLog) -> Vec<u64> {
    read(log, 0..u64::MAX).await.iter().map(|e| e.log_id.index).collect()
}

/// Checks that sled's `blobs` directory is empty, because nothing syncs it.
pub(crate) fn assert_no_blobs(dir: &Path) {
    assert_eq!(std::fs::read_dir(dir.join("sled/blobs")).unwrap().count(), 0, "blob files appeared");
}

/// Waits until sled has what was acknowledged.
pub(crate) fn wait_until_written(log: &SledLog) {
    let deadline = std::time::Instant::now() + Duration::from_secs(10);
    let is_written = || {
        let view = log.shared.view.lock();
        view.written == view.op_number
    };
    while !is_written() {
        assert!(std::time::Instant::now() < deadline, "the writer has not come to an end");
        std::thread::yield_now();
    }
}

/// Empties the journal of a closed log, so that replaying it can't repair damage in sled.
pub(crate) fn clear_journal(dir: &Path) {
    let path = dir.join("journal");
    let bytes = std::fs::metadata(&path).unwrap().len();
    std::fs::write(&path, vec![0; bytes as usize]).unwrap();
}

/// Changes the tree of a closed log behind its back.
pub(crate) fn tamper(dir: &Path, change: impl FnOnce(&sled::Db)) {
    let config = sled::Config::new().path(dir.join("sled")).segment_size(128 << 10).flush_every_ms(None);
    let deadline = std::time::Instant::now() + Duration::from_secs(10);
    let db = loop {
        match config.open() {
            Ok(db) => break db,
            Err(e) if std::time::Instant::now() > deadline => panic!("{e}"),
            Err(_) => std::thread::yield_now(),
        }
    };
    change(&db);
    db.flush().unwrap();
    clear_journal(dir);
}

/// Intercepts each fdatasync, and lets it pass, blocks it, or makes it fail.
#[derive(Clone, Default)]
pub(crate) struct Gate(Arc<(Mutex<GateState>, Condvar)>);

#[derive(Default)]
struct GateState {
    held: bool,
    waiting: u32,
    passed: u32,
    fail: bool,
}

impl Gate {
    pub(crate) fn options(&self) -> LogOptions {
        let gate = self.clone();
        LogOptions { before_sync: Some(Arc::new(move || gate.pass())), ..options() }
    }

    pub(crate) fn pass(&self) -> io::Result<()> {
        let (state, changed) = &*self.0;
        let mut state = state.lock();
        state.waiting += 1;
        changed.notify_all();
        changed.wait_while(&mut state, |state| state.held);
        state.waiting -= 1;
        state.passed += 1;
        if state.fail { Err(io::Error::other("injected")) } else { Ok(()) }
    }

    fn set(&self, change: impl FnOnce(&mut GateState)) {
        change(&mut self.0.0.lock());
        self.0.1.notify_all();
    }

    pub(crate) fn hold(&self) {
        self.set(|state| state.held = true);
    }

    pub(crate) fn release(&self) {
        self.set(|state| state.held = false);
    }

    pub(crate) fn fail(&self) {
        self.set(|state| (state.fail, state.held) = (true, false));
    }

    pub(crate) fn passed(&self) -> u32 {
        self.0.0.lock().passed
    }

    /// Until the writer stands before the gate.
    pub(crate) fn wait_until_held(&self) {
        let (state, changed) = &*self.0;
        let timeout = changed.wait_while_for(&mut state.lock(), |state| state.waiting == 0, Duration::from_secs(20));
        assert!(!timeout.timed_out(), "the writer never came to a sync");
    }
}
