//! Tracks one module's in-flight batches, which determine when its next batch is sealed. Each module has its own
//! [`Pipe`], so a slow module doesn't delay the batches of others.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::Submitted;
use raftlet_platform::limit;

/// The wait for returning clients lasts at most this many mean commit times. `max_delay` also limits it.
const GATHER_COMMITS: u32 = 2;

/// The minimum size of a second batch in flight. Smaller ones are better sent one after the other, because the cost of
/// a commit hardly depends on its size.
const OVERLAP_MIN: usize = 16;
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

pub(super) struct Pipe {
    /// For requeueing commands that weren't run.
    pub(super) queue: mpsc::WeakUnboundedSender<Submitted>,
    flow: Mutex<Flow>,
    closed: Notify,
}

/// Statistics of the batches that this node assembled. Clients' own batches don't affect sealing and aren't counted.
#[derive(Default)]
struct Flow {
    batches: usize,
    /// The number of commands in flight.
    commands: usize,
    /// Commands completed since the last batch was sealed. Closed-loop clients send as many again immediately.
    completed: usize,
    /// When the last batch completed.
    closed: Option<Instant>,
    /// The moving average of the time from sealing to the response.
    commit: Duration,
    /// The shortest such time. It rises by a millisecond per second, because the leader or the network can change.
    fastest: Option<Duration>,
    /// When the last batch was sealed.
    opened: Option<Instant>,
}

impl Flow {
    fn queueing_delay(&self) -> Duration {
        self.commit.saturating_sub(self.fastest.unwrap_or_default())
    }

    fn may_overlap(&self, waiting: usize) -> bool {
        self.batches == 1 && waiting >= self.commands.max(limit!(OVERLAP_MIN))
    }
}

impl Pipe {
    pub(super) fn new(queue: mpsc::WeakUnboundedSender<Submitted>) -> Pipe {
        Pipe { queue, flow: Mutex::default(), closed: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Flow> {
        self.flow.lock()
    }

    /// Records that a batch is in flight.
    pub(super) fn open(&self, commands: usize) {
        let mut flow = self.lock();
        flow.batches += 1;
        flow.commands += commands;
        flow.completed = 0;
        flow.opened = Some(Instant::now());
    }

    /// Records that a batch has completed.
    pub(super) fn close(&self, commands: usize, took: Duration) {
        {
            let mut flow = self.lock();
            flow.batches -= 1;
            flow.commands -= commands;
            flow.completed += commands;
            let now = Instant::now();
            let rise = (now - flow.closed.replace(now).unwrap_or(now)) / 1_000;
            flow.fastest = Some(flow.fastest.map_or(took, |fastest| took.min(fastest + rise)));
            flow.commit = (flow.commit * 7 + took) / 8;
        }
        self.closed.notify_waiters();
    }

    /// Whether no batch is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.lock().batches == 0
    }

    /// With no batch in flight and `waiting` commands queued, returns until when to wait for the other clients that
    /// have just received responses, or `None` to seal now. Without this wait, the first client to return would get a
    /// batch of its own, and all others would wait for its commit. A single client never waits, because no other is
    /// expected.
    pub(super) fn gather_until(&self, waiting: usize) -> Option<Instant> {
        let flow = self.lock();
        let until = flow.closed? + GATHER_COMMITS * flow.commit;
        (waiting < flow.completed && Instant::now() < until).then_some(until)
    }

    /// How much longer commits take than they can.
    pub(super) fn queueing_delay(&self) -> Duration {
        self.lock().queueing_delay()
    }

    /// Under light load: returns until when to wait for more, or `None` to seal now. If commits take longer than
    /// they can, batches are queueing for a CPU or a disk, and fewer of them are faster. They are then half of that delay apart.
    pub(super) fn congested_until(&self) -> Option<Instant> {
        let flow = self.lock();
        let interval = flow.queueing_delay() / 2;
        let until = flow.opened? + interval;
        (flow.batches > 0 && interval >= TIMER_RESOLUTION && Instant::now() < until).then_some(until)
    }

    /// Whether to seal a second batch while one is in flight. That is the case when the waiting commands are at least
    /// half of all. The node then serves one half of the clients while the other half's batch commits, instead of
    /// leaving the CPUs idle during each commit.
    pub(super) fn may_overlap(&self, waiting: usize) -> bool {
        self.lock().may_overlap(waiting)
    }

    /// Waits until no batch is in flight, or until `waiting` commands may overlap with the one that is.
    pub(super) async fn has_room(&self, waiting: usize) {
        loop {
            // Create this before the check, so that no notification is missed.
            let closed = self.closed.notified();
            let has_room = {
                let flow = self.lock();
                flow.batches == 0 || flow.may_overlap(waiting)
            };
            if has_room {
                return;
            }
            closed.await;
        }
    }
}
