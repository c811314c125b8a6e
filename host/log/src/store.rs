//! Step 4 of 8: implements openraft's log traits. Each operation updates the view, where readers see it immediately,
//! and is queued for the writer (`writer/mod.rs`) in the same order. Votes, truncations and purges wait until they are
//! durable. Appends wait only for queue memory.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;

use futures_util::stream::Stream;
use openraft::alias::LeaderIdOf;
use openraft::storage::{IOFlushed, LeaderBoundedStreamResult, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use super::queue::{Ack, Op};
use super::read::half_open;
use super::view::View;
use super::{QUEUE_UNIT_BYTES, SledLog};
use raftlet_entry::codec::HEADER_BYTES;
use raftlet_entry::{Entry, Kind, LogId, TypeConfig, Upgrade, Vote};

/// The assumed size of a membership entry, whose real size isn't known until the writer encodes it.
const MEMBERSHIP_BYTES: usize = 1024;

impl SledLog {
    /// Applies an operation to the view, queues it, and waits until it is durable.
    async fn durably(&self, op: Op, change: impl FnOnce(&mut View)) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        {
            let call = self.shared.calls.lock();
            let mut view = self.shared.view.lock();
            self.check_writable(&view)?;
            change(&mut view);
            self.send(call, view, op, Ack::Done(tx))?;
        }
        rx.await.unwrap_or_else(|_| Err(self.closed_error()))
    }

    /// Reserves queue memory. This can't deadlock, because the writer frees memory without depending on any caller.
    async fn reserve_queue_memory(&self, bytes: usize) -> io::Result<tokio::sync::OwnedSemaphorePermit> {
        let all = self.shared.options.queue_bytes_max / QUEUE_UNIT_BYTES;
        // An append that is larger than the whole budget waits until the queue is empty.
        let units = bytes.div_ceil(QUEUE_UNIT_BYTES).min(all) as u32;
        self.queue_budget.clone().acquire_many_owned(units).await.map_err(|_| self.closed_error())
    }
}

impl RaftLogStorage<TypeConfig> for SledLog {
    type LogReader = SledLog;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let bounds = self.shared.view.lock().bounds;
        Ok(LogState { last_purged_log_id: bounds.purged, last_log_id: bounds.last })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.durably(Op::Vote(*vote), |view| view.vote = Some(*vote)).await
    }

    /// Doesn't wait for the disk. The writer saves the value with its next commit, or when it is idle.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let call = self.shared.calls.lock();
        let mut view = self.shared.view.lock();
        self.check_writable(&view)?;
        view.committed = committed;
        if view.writer_sleeps {
            self.send(call, view, Op::SaveCommitted, Ack::None)?;
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.shared.view.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<(Entry, usize)> = entries.into_iter().map(sized).collect();
        // Raise the marker before the upgrade entry is written, or an older binary would report the entry as damage.
        if let Some(level) = entries.iter().filter_map(|(entry, _)| raises_to(entry)).max() {
            self.raise(level).await?;
        }
        let bytes = entries.iter().map(|(_, bytes)| bytes).sum();
        let permit = self.reserve_queue_memory(bytes).await?;
        let call = self.shared.calls.lock();
        let mut view = self.shared.view.lock();
        self.check_writable(&view)?;
        // `send` assigns this number to the operation.
        let op_number = view.op_number + 1;
        view.append(&entries, op_number).map_err(|gap| io::Error::new(io::ErrorKind::InvalidInput, gap))?;
        let entries = entries.into_iter().map(|(entry, _)| entry).collect();
        self.send(call, view, Op::Append { entries, bytes, permit }, Ack::Flushed(callback))
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.durably(Op::Truncate(last_log_id), |view| view.truncate(last_log_id)).await
    }

    /// Returns once the new first index is durable. The entries are deleted later, a few at a time.
    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.durably(Op::Purge(log_id), |view| view.purge(log_id)).await
    }
}

impl RaftLogReader<TypeConfig> for SledLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = half_open(&range);
        self.read(start, end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, self.shared.options.read_bytes_max).await
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = half_open(&range);
        Box::pin(self.stream(start, end))
    }

    async fn leader_bounded_stream<RB>(
        &mut self,
        leader: LeaderIdOf<TypeConfig>,
        range: RB,
    ) -> impl Stream<Item = LeaderBoundedStreamResult<TypeConfig>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = half_open(&range);
        Box::pin(self.stream_of_leader(leader, start, end))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.shared.view.lock().vote)
    }
}

fn raises_to(entry: &Entry) -> Option<u32> {
    let EntryPayload::Normal(proposal) = &entry.payload else { return None };
    (proposal.header.kind == Kind::Upgrade).then(|| Upgrade::read(&proposal.bytes))?.map(|upgrade| upgrade.level)
}

fn sized(entry: Entry) -> (Entry, usize) {
    let bytes = record_bytes(&entry);
    (entry, bytes)
}

/// The encoded size of an entry. For a membership entry it is an estimate.
pub(super) fn record_bytes(entry: &Entry) -> usize {
    let payload_bytes = match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(proposal) => proposal.bytes.len(),
        EntryPayload::Membership(_) => MEMBERSHIP_BYTES,
    };
    HEADER_BYTES + payload_bytes
}
