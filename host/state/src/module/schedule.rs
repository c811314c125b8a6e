//! Runs scheduled requests. A [`Kind::Tick`] entry runs those that are due by the replicated clock, identically on all
//! nodes. The leader proposes these entries (`group/src/ticker.rs`), and `program/src/schedule.rs` stores the requests.
//!
//! [`Kind::Tick`]: raftlet_entry::Kind::Tick

use bytes::Bytes;
use raftlet_contract::{Batch, Header, SCHEDULED};
use raftlet_platform::limit;
use raftlet_program::Feature;
use raftlet_program::Rejection;
use raftlet_program::schedule::{self, Failed, ScheduleKey, ScheduledRequest};
use raftlet_program::{CommandStore, Failure, LocalFault, ReplyView, ValidBatch};
use serde::{Deserialize, Serialize};

use crate::module::task::{Effects, TaskContext};
use crate::overlay::Overlay;
use crate::{Change, EntryContext, Mount, State};

/// Maximum number of requests per module that one tick runs, so that client requests can run in between.
pub(crate) const REQUESTS_PER_TICK_MAX: usize = 256;
const BYTES_PER_TICK_MAX: usize = 16 << 20;
/// How many characters of an error response are stored with a failed request.
const REASON_CHARS_MAX: usize = 300;
/// A request that needs an index that is being built, or memory, is postponed by this much.
const RETRY_MS: u64 = 1_000;

/// The payload of [`raftlet_entry::Kind::ChangeSchedule`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleChange {
    /// Resumes scheduled requests, which are paused in a restored cluster.
    Resume,
    /// Retries a failed request of the module at this path.
    Run(String, ScheduleKey),
    /// Discards a failed request of the module at this path.
    Drop(String, ScheduleKey),
}

impl ScheduleChange {
    pub fn to_bytes(&self) -> Bytes {
        postcard::to_allocvec(self).expect("numbers and text can be encoded").into()
    }

    /// Returns None if the bytes are not a valid schedule change.
    pub(crate) fn read(bytes: &[u8]) -> Option<ScheduleChange> {
        postcard::from_bytes(bytes).ok()
    }
}

impl State {
    /// The earliest scheduled request. A module that has yet to run an earlier tick is excluded, so that it gets one at a
    /// time.
    pub fn next_due(&self) -> Option<ScheduleKey> {
        self.mounts.next_due(|mount| mount.lag.is_none_or(|lag| !lag.has_tick)).filter(|_| !self.is_paused)
    }
}

impl Mount {
    /// Whether one of the module's scheduled requests is due.
    pub(crate) fn is_due(&self, now_ms: u64) -> bool {
        schedule::next(&self.map).is_some_and(|next| next.time_ms <= now_ms)
    }

    /// Runs up to [`REQUESTS_PER_TICK_MAX`] requests that are due.
    pub(crate) fn tick(
        &mut self,
        now: &EntryContext,
        task_context: &TaskContext,
        effects: &mut Effects,
    ) -> Result<(), LocalFault> {
        if !self.is_due(now.time_ms) {
            return Ok(());
        }
        let bytes_max = if now.has(Feature::HostBounds) { BYTES_PER_TICK_MAX } else { usize::MAX };
        let due = self
            .alter(now, effects, |store| schedule::take(store, now.time_ms, limit!(REQUESTS_PER_TICK_MAX), bytes_max));
        let command = |(_, scheduled): &(ScheduleKey, ScheduledRequest)| {
            let mut request = scheduled.request();
            request.headers.push(Header { name: SCHEDULED.into(), value: scheduled.name.clone().into() });
            request
        };
        let bytes = Batch { commands: due.iter().map(command).collect() }.to_bytes();
        let batch = ValidBatch::new(&bytes).map_err(|e| LocalFault(format!("a batch of scheduled requests is {e}")))?;
        let replies = self.run(now, batch, task_context, effects)?;
        self.alter(now, effects, |store| {
            for ((schedule_key, scheduled), reply) in due.into_iter().zip(replies.iter()) {
                settle(store, now.time_ms, schedule_key, scheduled, reply);
            }
        });
        Ok(())
    }

    pub(super) fn alter<R>(
        &mut self,
        now: &EntryContext,
        effects: &mut Effects,
        change: impl FnOnce(&mut dyn CommandStore) -> R,
    ) -> R {
        let mut overlay = Overlay::at_level(self.map.clone(), now.level);
        let result = change(&mut overlay);
        let (map, writes) = overlay.finish();
        self.map = map;
        effects.wrote(now, self.path(), writes);
        result
    }

    pub(crate) fn reschedule(
        &mut self,
        now: &EntryContext,
        schedule_key: ScheduleKey,
        is_dropped: bool,
        effects: &mut Effects,
    ) -> Result<Change, Rejection> {
        let found = self.alter(now, effects, |store| {
            let scheduled = schedule::take_failed(store, schedule_key)?;
            if !is_dropped {
                schedule::put(store, now.time_ms, &scheduled);
            }
            Some(scheduled.name)
        });
        let name = found.ok_or("there is no such failed request; see `raftlet schedule list`")?;
        let message = if is_dropped { "is dropped" } else { "is due again" };
        Ok(Change { message: format!("{name} {message}"), ..Change::default() })
    }
}

/// Handles the response to a scheduled request. A failed request is stored, with the reason, as replicated state.
fn settle(
    store: &mut dyn CommandStore,
    now_ms: u64,
    schedule_key: ScheduleKey,
    scheduled: ScheduledRequest,
    reply: ReplyView<'_>,
) {
    let reason = match reply {
        ReplyView::Module(reply) if reply.status < 400 => return,
        ReplyView::Module(reply) => {
            let body: String = String::from_utf8_lossy(&reply.body).chars().take(REASON_CHARS_MAX).collect();
            format!("{} {body}", reply.status)
        }
        // The request didn't run, so it stays due.
        ReplyView::Failed(Failure::BatchBudget) => return schedule::put_at(store, schedule_key, &scheduled),
        ReplyView::Failed(Failure::IndexNotReady(_) | Failure::MemoryFull)
            if schedule::contains(store, &scheduled.name) =>
        {
            return;
        }
        ReplyView::Failed(Failure::IndexNotReady(_) | Failure::MemoryFull) => {
            return schedule::put(store, now_ms + RETRY_MS, &scheduled);
        }
        ReplyView::Failed(failure) => failure.to_string(),
        ReplyView::Replayed(_) => return,
    };
    tracing::warn!(target: "module", "the scheduled request {:?} has failed: {reason}", scheduled.name);
    schedule::fail(store, schedule_key, &Failed { scheduled, reason });
}
