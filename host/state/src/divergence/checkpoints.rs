//! Computes content digests at checkpoints. A background thread hashes a clone of the state, so apply continues. The
//! last few digests are kept for `raft/src/audit/mod.rs` to compare.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::ConsistentState;
use crate::digest;
use crate::divergence::ring::{ShortDigest, short};
use raftlet_platform::limit;
use raftlet_platform::thread;

/// Digests that are kept.
const RETAINED_DIGESTS: usize = 8;

#[derive(Default)]
pub struct Checkpoints {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    known: VecDeque<(u64, ShortDigest)>,
    last: Option<u64>,
    /// Whether the background thread is running.
    busy: bool,
    /// The next state to hash. A newer one replaces it, because only the last checkpoint matters when the log is
    /// replayed.
    next: Option<ConsistentState>,
}

impl Checkpoints {
    /// Starts hashing the state at a checkpoint, in the background.
    pub fn take(self: &Arc<Self>, state: ConsistentState) {
        let mut inner = self.lock();
        inner.last = Some(state.applied_index());
        inner.next = Some(state);
        if inner.busy {
            return;
        }
        let this = self.clone();
        let started = thread::spawn("checkpoint", move || this.run());
        match started {
            Ok(_) => inner.busy = true,
            Err(e) => {
                inner.next = None;
                tracing::warn!("skipping this checkpoint's full-state hash: can't start a thread: {e}");
            }
        }
    }

    fn run(&self) {
        loop {
            let state = {
                let mut inner = self.lock();
                let Some(state) = inner.next.take() else {
                    inner.busy = false;
                    return;
                };
                state
            };
            raftlet_disk::failpoint!("checkpoint.before-digest");
            let digest = short(&digest::content(&state));
            let mut inner = self.lock();
            if inner.known.len() == limit!(RETAINED_DIGESTS) {
                inner.known.pop_front();
            }
            inner.known.push_back((state.applied_index(), digest));
        }
    }

    /// Oldest first.
    pub fn known(&self) -> Vec<(u64, ShortDigest)> {
        self.lock().known.iter().copied().collect()
    }

    pub fn last(&self) -> Option<u64> {
        self.lock().last
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no code panics under this lock")
    }
}
