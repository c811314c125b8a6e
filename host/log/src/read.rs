//! Reads entries from the in-memory tail or from sled, and handles concurrent truncations and purges. Streams read a
//! limited amount at a time, so a long one never holds much memory.

use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::atomic::Ordering::Relaxed;

use futures_util::stream::{self, Stream};
use openraft::errors::LeaderChanged;
use openraft::storage::LeaderBoundedStreamError;

use super::record::Damage;
use super::walk::{self, Walk};
use super::{Shared, SledLog};
use raftlet_entry::{Entry, TypeConfig, Vote};
use raftlet_platform::thread;

type LeaderId = openraft::alias::LeaderIdOf<TypeConfig>;

/// Where the rest of a read comes from.
enum Source {
    /// Nothing is left to read.
    Done,
    /// This range is older than the tail, and must be read from sled.
    Disk(Range<u64>),
}

impl SledLog {
    /// Returns consecutive entries of [start, end), as many as fit into `bytes_max` but at least one. The result is
    /// consistent: a concurrent truncation or purge restarts the read.
    pub(super) async fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        'again: loop {
            let (epoch, range) = {
                let view = self.shared.view.lock();
                (view.epoch, view.clamp(start, end))
            };
            let (mut out, mut used) = (Vec::new(), 0);
            loop {
                let next = range.start + out.len() as u64;
                let source = {
                    let view = self.shared.view.lock();
                    if view.epoch != epoch {
                        continue 'again;
                    }
                    if next >= range.end || (!out.is_empty() && used >= bytes_max) {
                        Source::Done
                    } else if next < view.tail.first() {
                        Source::Disk(next..range.end.min(view.tail.first()))
                    } else {
                        view.tail.read(next, range.end, bytes_max, &mut used, &mut out);
                        Source::Done
                    }
                };
                let Source::Disk(below) = source else { return Ok(out) };
                match self.read_disk(below, bytes_max.saturating_sub(used)).await {
                    Ok((entries, bytes)) if out.is_empty() || used + bytes <= bytes_max => {
                        out.extend(entries);
                        used += bytes;
                    }
                    Ok(_) => return Ok(out),
                    // The entries were deleted or overwritten during the read, which is not damage.
                    Err(_) if self.shared.view.lock().epoch != epoch => continue 'again,
                    Err(e) => return Err(e),
                }
            }
        }
    }

    /// Reads up to `read_bytes_max` from sled, on a blocking thread because it may wait for the disk.
    async fn read_disk(&self, range: Range<u64>, bytes_max: usize) -> io::Result<(Vec<Entry>, usize)> {
        let shared = self.shared.clone();
        let bytes_max = bytes_max.min(shared.options.read_bytes_max);
        let read = thread::spawn_blocking(move || shared.read_disk(range, bytes_max));
        read.await.map_err(io::Error::other)?
    }

    /// Streams the entries of [start, end) that the log contains at the time of the call.
    pub(super) fn stream(&self, start: u64, end: u64) -> impl Stream<Item = io::Result<Entry>> + Send + use<> {
        let range = self.shared.view.lock().clamp(start, end);
        let state = Cursor { log: self.clone(), next: range.start, end: range.end, buffered: Vec::new().into_iter() };
        stream::try_unfold(state, |mut cursor| async move { Ok(cursor.next().await?.map(|entry| (entry, cursor))) })
    }

    /// Like [`SledLog::stream`], but fails as soon as the vote is no longer the given leader's committed vote.
    pub(super) fn stream_of_leader(
        &self,
        leader: LeaderId,
        start: u64,
        end: u64,
    ) -> impl Stream<Item = Result<Entry, LeaderBoundedStreamError<TypeConfig>>> + Send + use<> {
        let range = self.shared.view.lock().clamp(start, end);
        let cursor = Cursor { log: self.clone(), next: range.start, end: range.end, buffered: Vec::new().into_iter() };
        stream::try_unfold((cursor, leader), |(mut cursor, leader)| async move {
            cursor.check_leader(leader)?;
            let next = cursor.next().await?;
            // The vote changes before any truncation, so an entry that was read under an unchanged vote is the
            // leader's.
            cursor.check_leader(leader)?;
            Ok(next.map(|entry| (entry, (cursor, leader))))
        })
    }
}

impl Shared {
    fn read_disk(&self, range: Range<u64>, bytes_max: usize) -> io::Result<(Vec<Entry>, usize)> {
        #[cfg(debug_assertions)]
        if let Some(storage) = self.simulated.get() {
            return super::simulated::read(&**storage, range, bytes_max);
        }
        let tree = &*self.backlog.tree()?;
        let damage = |damage: Damage| io::Error::new(io::ErrorKind::InvalidData, damage);
        let (mut walk, mut touch) = (Walk::new(range.start), walk::Touch::default());
        let (mut out, mut used, mut full) = (Vec::new(), 0, false);
        let keys = walk::range(tree, range.start, range.end).map_err(io::Error::other)?;
        for item in tree.range(keys) {
            let (key, value) = item.map_err(io::Error::other)?;
            touch.read(tree, &key, value.len()).map_err(io::Error::other)?;
            let on_entry = |entry: Entry, bytes| {
                full |= !out.is_empty() && used + bytes > bytes_max;
                if !full && entry.log_id.index < range.end {
                    out.push(entry);
                    used += bytes;
                }
            };
            walk.step(&key, &value, on_entry).map_err(damage)?;
            if full {
                break;
            }
        }
        if !full {
            walk.finish(range.end).map_err(damage)?;
        }
        self.metrics.entries_read_from_disk.fetch_add(out.len() as u64, Relaxed);
        Ok((out, used))
    }
}

/// The position of a stream.
struct Cursor {
    log: SledLog,
    next: u64,
    end: u64,
    buffered: std::vec::IntoIter<Entry>,
}

impl Cursor {
    async fn next(&mut self) -> io::Result<Option<Entry>> {
        if self.buffered.len() == 0 && self.next < self.end {
            let bytes_max = self.log.shared.options.read_bytes_max;
            self.buffered = self.log.read(self.next, self.end, bytes_max).await?.into_iter();
        }
        let Some(entry) = self.buffered.next() else {
            // All entries up to `end` existed when the stream began.
            return if self.next < self.end { Err(self.hole()) } else { Ok(None) };
        };
        if entry.log_id.index != self.next {
            return Err(self.hole());
        }
        self.next += 1;
        Ok(Some(entry))
    }

    fn hole(&self) -> io::Error {
        let reason = format!("entry {} was truncated or purged before it could be read", self.next);
        io::Error::new(io::ErrorKind::NotFound, reason)
    }

    fn check_leader(&self, leader: LeaderId) -> Result<(), LeaderBoundedStreamError<TypeConfig>> {
        let vote: Option<Vote> = self.log.shared.view.lock().vote;
        match vote {
            Some(vote) if vote.committed && vote.leader_id == leader => Ok(()),
            vote => Err(LeaderChanged::new(leader, vote).into()),
        }
    }
}

/// Converts a range to an inclusive start and an exclusive end.
pub(super) fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}
