//! The `log-flusher` thread, which passes the backlog to sled and syncs it so that the older half of the journal can be reused. A
//! sync is sled's flush, which only passes pages to the kernel, followed by fdatasync. `writer/mod.rs` requests the
//! syncs and waits for them when necessary.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::{Condvar, Mutex};

use super::backlog::Backlog;
use super::sled_error;
use raftlet_disk::failpoint;

/// The handle of the thread. Dropping it stops the thread.
pub(super) struct Flusher {
    state: Arc<(Mutex<State>, Condvar)>,
    thread: Option<JoinHandle<()>>,
}

/// Events that a test can observe or block on.
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlushEvent {
    /// The thread is about to sync sled.
    Started,
    /// The writer is blocked until the sync is done.
    WriterBlocked,
}

#[cfg(test)]
pub type Observer = Arc<dyn Fn(FlushEvent) + Send + Sync>;

struct State {
    /// The newest commit for which a sync was requested, and the newest that is synced.
    requested: u64,
    done: u64,
    stopping: bool,
    /// The error of a failed sync, which is permanent.
    failed: Option<Arc<str>>,
    #[cfg(test)]
    observer: Option<Observer>,
}

impl Flusher {
    /// `done` is the newest commit that is durable in sled.
    pub(super) fn start(backlog: Arc<Backlog>, db: sled::Db, db_file: File, done: u64) -> io::Result<Self> {
        let state = State {
            requested: done,
            done,
            stopping: false,
            failed: None,
            #[cfg(test)]
            observer: None,
        };
        let state = Arc::new((Mutex::new(state), Condvar::new()));
        let shared = state.clone();
        let thread = std::thread::Builder::new().name("log-flusher".into());
        let thread = thread.spawn(move || work(&backlog, &db, &db_file, &shared))?;
        Ok(Flusher { state, thread: Some(thread) })
    }

    #[cfg(test)]
    pub(super) fn observe(&self, observer: Option<Observer>) {
        self.state.0.lock().observer = observer;
    }

    /// Requests a sync of all commits up to `upto`, which must be in the backlog already.
    pub(super) fn request(&self, upto: u64) {
        {
            let mut state = self.state.0.lock();
            state.requested = state.requested.max(upto);
        }
        // Notify after unlocking, because the woken thread needs the lock.
        self.state.1.notify_all();
    }

    /// Records that the writer has synced sled itself.
    pub(super) fn done(&self, upto: u64) {
        let mut state = self.state.0.lock();
        state.done = state.done.max(upto);
        state.requested = state.requested.max(upto);
    }

    /// The newest commit up to which sled is durable.
    pub(super) fn synced(&self) -> u64 {
        self.state.0.lock().done
    }

    /// Waits until sled is durable up to this commit. The sync must have been requested.
    ///
    /// # Errors
    /// This sync or an earlier one failed.
    pub(super) fn wait(&self, upto: u64) -> io::Result<()> {
        let mut state = self.state.0.lock();
        loop {
            if let Some(reason) = &state.failed {
                return Err(io::Error::other(format!("sled could not be synced: {reason}")));
            }
            if state.done >= upto {
                return Ok(());
            }
            #[cfg(test)]
            state.observer.iter().for_each(|observe| observe(FlushEvent::WriterBlocked));
            self.state.1.wait(&mut state);
        }
    }

    /// # Errors
    /// A sync failed.
    pub(super) fn check(&self) -> io::Result<()> {
        self.wait(0)
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.state.0.lock().stopping = true;
        self.state.1.notify_all();
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

fn work(backlog: &Backlog, db: &sled::Db, db_file: &File, shared: &(Mutex<State>, Condvar)) {
    let (state, changed) = shared;
    loop {
        let upto = {
            let mut state = state.lock();
            while !state.stopping && state.requested <= state.done {
                changed.wait(&mut state);
            }
            if state.stopping {
                return;
            }
            state.requested
        };
        #[cfg(test)]
        {
            let observer = state.lock().observer.clone();
            observer.iter().for_each(|observe| observe(FlushEvent::Started));
        }
        let synced = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            backlog.tree().map(drop).and_then(|()| sync(db, db_file))
        }));
        let synced = synced.unwrap_or_else(|_| Err(io::Error::other("sled panicked")));
        let has_failed = {
            let mut state = state.lock();
            match synced {
                Ok(()) => state.done = state.done.max(upto),
                Err(e) => state.failed = Some(e.to_string().into()),
            }
            state.failed.is_some()
        };
        changed.notify_all();
        if has_failed {
            return;
        }
    }
}

/// Makes everything that sled has in memory durable.
pub(super) fn sync(db: &sled::Db, db_file: &File) -> io::Result<()> {
    failpoint!("log.before-flush", io);
    db.flush().map_err(sled_error)?;
    failpoint!("log.before-db-sync", io);
    db_file.sync_data()
}
