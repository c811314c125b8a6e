//! Admission control for one of several modules. Whatever is logged must be applied by every node, and snapshots
//! wait for it. So a node limits how many of a module's batches are proposed and not yet applied. The
//! rest waits here, where it can still be rejected.
//!
//! The cost of a batch is unknown before it has run. So the window holds one batch, plus as many as the module has
//! just completed: a slow or previously idle module gets one, and a fast one soon gets enough to hide the commit latency.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raftlet_platform::limit;
use tokio::sync::Notify;
use tokio::time::Instant;

const BATCHES_MIN: usize = 1;
const BATCHES_MAX: usize = 64;
/// A completed batch widens the window for this long, which is therefore the length of a fast module's queue.
const RECENT: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Window {
    state: Mutex<State>,
    freed: Notify,
}

#[derive(Default)]
struct State {
    in_flight: usize,
    /// When the most recent batches were applied.
    completed: VecDeque<Instant>,
    latency: Option<Duration>,
}

impl Window {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn is_open(&self) -> bool {
        let (mut state, now) = (self.lock(), Instant::now());
        while state.completed.pop_front_if(|completed| now - *completed > RECENT).is_some() {}
        state.in_flight < BATCHES_MIN + state.completed.len()
    }

    pub(super) fn enter(&self) {
        self.lock().in_flight += 1;
    }

    /// `latency` is the time from the batch's last proposal until it was applied; None if it failed.
    pub(super) fn leave(&self, latency: Option<Duration>) {
        let mut state = self.lock();
        state.in_flight -= 1;
        // After a failure, only a module that is known to be slow is blamed for the delay of further requests.
        state.latency = latency.or(state.latency.filter(|last| *last > RECENT));
        if latency.is_some() {
            if state.completed.len() == limit!(BATCHES_MAX, 2) - BATCHES_MIN {
                state.completed.pop_front();
            }
            state.completed.push_back(Instant::now());
        }
        self.freed.notify_one();
    }

    /// The latency of the last applied batch, if the module is the likely cause of any delay.
    pub(super) fn latency(&self) -> Option<Duration> {
        self.lock().latency
    }

    /// Resolves after a batch has left. It may also resolve early.
    pub(super) async fn freed(&self) {
        self.freed.notified().await;
    }
}
