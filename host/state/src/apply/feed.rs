//! Decides what the thread `apply` does next. While apply is suspended, entries are reported to openraft as applied
//! and left in the log. openraft's channel to the state machine is bounded, and if its core waited there, the node would
//! stop logging and voting. When apply resumes, those entries are read from the log.
//!
//! ```text
//!  the routed state           what openraft takes to be applied
//!           |                               |
//!  ...routed | held, and still in the log    | not delivered yet ...
//!             ^ next                          ^ delivered
//! ```
//!
//! So openraft's applied index may be ahead of the state. The true one is in [`State`](crate::State). The held entries
//! can't be purged, because the log is purged only up to a snapshot.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use raftlet_entry::Entry;
use raftlet_platform::limit;
use raftlet_platform::mpsc::{Receiver, RecvTimeoutError};
use raftlet_platform::thread;
use raftlet_program::OwnedBatch;
use tokio::sync::oneshot;

use super::scheduler::OnBarrier;
use crate::ConsistentState;

/// The maximum number of entries that are routed at once.
pub(super) const ENTRIES_MAX: usize = 64;
/// How often the feed checks whether apply may resume.
const POLL: Duration = Duration::from_millis(20);
/// Delay before a failed log read is retried.
const RETRY: Duration = Duration::from_secs(1);

/// Reads committed entries from the log.
pub trait Backlog: Send + Sync + 'static {
    /// Returns entries from `start` to before `end`: at least one, in order, and without a gap. Blocks.
    fn read(&self, start: u64, end: u64) -> io::Result<Vec<Entry>>;
}

pub(super) enum Work {
    /// Consecutive committed entries, at least one. The sender is notified when they are routed or held.
    Apply(Vec<Entry>, Option<oneshot::Sender<()>>),
    Install(Box<ConsistentState>, oneshot::Sender<()>),
    Barrier(OnBarrier),
}

/// Reads the batch in this entry.
pub(super) fn read_batch(backlog: &dyn Backlog, index: u64) -> io::Result<OwnedBatch> {
    raftlet_platform::reached("apply.batch-read-again");
    let entries = backlog.read(index, index + 1)?;
    let entry = entries.first().filter(|entry| entry.log_id.index == index);
    let Some(EntryPayload::Normal(proposal)) = entry.map(|entry| &entry.payload) else {
        return Err(io::Error::other(format!("the log has no batch at {index}")));
    };
    OwnedBatch::new(proposal.bytes.clone()).map_err(io::Error::other)
}

pub(super) struct Feed {
    backlog: Arc<dyn Backlog>,
    /// The index after the last entry that openraft has delivered.
    delivered: u64,
}

impl Feed {
    pub fn new(backlog: Arc<dyn Backlog>) -> Self {
        Feed { backlog, delivered: 0 }
    }

    /// Waits for entries that begin at `next`, or for other work. Held entries are returned only when `may_resume`.
    /// Returns None when openraft has stopped.
    pub fn next(&mut self, incoming: &Receiver<Work>, next: u64, may_resume: impl Fn() -> bool) -> Option<Work> {
        loop {
            let received = if self.delivered > next {
                incoming.recv_timeout(if may_resume() { Duration::ZERO } else { POLL })
            } else {
                incoming.recv().map_err(RecvTimeoutError::from)
            };
            match received {
                Ok(Work::Apply(entries, done)) => {
                    let first = entries[0].log_id.index;
                    assert_eq!(first, self.delivered.max(next), "openraft delivers each entry once, in order");
                    self.delivered = first + entries.len() as u64;
                    if first == next {
                        return Some(Work::Apply(entries, done));
                    }
                    let _ = done.map(|done| done.send(()));
                }
                Ok(work) => return Some(work),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) if !may_resume() => {}
                Err(RecvTimeoutError::Timeout) => match self.read(next) {
                    Ok(entries) => return Some(Work::Apply(entries, None)),
                    Err(e) => {
                        tracing::error!("can't read the suspended entries from the log, retrying: {e}");
                        thread::sleep(RETRY);
                    }
                },
            }
        }
    }

    fn read(&self, next: u64) -> io::Result<Vec<Entry>> {
        raftlet_platform::reached("apply.resumed");
        let end = self.delivered.min(next + limit!(ENTRIES_MAX) as u64);
        let entries = self.backlog.read(next, end)?;
        if !(next..).zip(&entries).all(|(index, entry)| entry.log_id.index == index) || entries.is_empty() {
            return Err(io::Error::other(format!("the log is missing entries between {next} and {end}")));
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::ops::Range;

    use raftlet_entry::codec::log_id;
    use raftlet_platform::mpsc::{Sender, channel};

    use super::*;

    struct Log;

    impl Backlog for Log {
        fn read(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
            // A log with large entries returns fewer than requested.
            Ok((start..end.min(start + 3)).map(entry).collect())
        }
    }

    fn entry(index: u64) -> Entry {
        Entry { log_id: log_id(1, index), payload: EntryPayload::Blank }
    }

    fn deliver(work: &Sender<Work>, indices: Range<u64>) -> oneshot::Receiver<()> {
        let (done, is_done) = oneshot::channel();
        work.send(Work::Apply(indices.map(entry).collect(), Some(done))).unwrap();
        is_done
    }

    fn indices(work: Option<Work>) -> Vec<u64> {
        let Some(Work::Apply(entries, _)) = work else { panic!("there are no entries") };
        entries.iter().map(|entry| entry.log_id.index).collect()
    }

    #[test]
    fn held_entries_are_acknowledged_and_later_read_from_the_log_in_order() {
        let (mut feed, (work, incoming)) = (Feed::new(Arc::new(Log)), channel());
        deliver(&work, 0..4);
        assert_eq!(indices(feed.next(&incoming, 0, || true)), [0, 1, 2, 3]);
        // Only two were routed. Apply resumes once openraft was told that the next ones are done.
        let held = RefCell::new(deliver(&work, 4..9));
        assert_eq!(indices(feed.next(&incoming, 2, || !held.borrow().is_empty())), [2, 3, 4]);
        let mut later = deliver(&work, 9..10);
        assert_eq!(indices(feed.next(&incoming, 5, || true)), [5, 6, 7]);
        assert_eq!(later.try_recv(), Ok(()));
        assert_eq!(indices(feed.next(&incoming, 8, || true)), [8, 9]);
        deliver(&work, 10..11);
        assert_eq!(indices(feed.next(&incoming, 10, || true)), [10]);
    }

    #[test]
    fn a_node_can_stop_while_apply_is_suspended() {
        let (mut feed, (work, incoming)) = (Feed::new(Arc::new(Log)), channel());
        deliver(&work, 0..5);
        drop(work);
        assert_eq!(indices(feed.next(&incoming, 0, || false)).len(), 5);
        assert!(feed.next(&incoming, 0, || false).is_none());
    }
}
