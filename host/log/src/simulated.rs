//! Connects the log to the cluster simulation's [`Storage`], in place of the writer, the journal and sled. The view, the queue and
//! openraft's traits are the real ones. Release builds don't contain this file.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use raftlet_entry::{Entry, LEVEL, LogId, Vote};
use raftlet_platform::mpsc::Receiver;
use raftlet_platform::{limit, thread};

use crate::files::Marker;
use crate::queue::{Op, Queued};
use crate::store::record_bytes;
use crate::view::{Bounds, View};
use crate::{Commit, LogOptions, OpenError, QUEUE_UNIT_BYTES, Shared, SledLog};

/// Opens the running node's storage. Returns `None` if there is none, and it may not be created.
pub type Open = fn(create: bool) -> Option<Arc<dyn Storage>>;

/// If set, [`SledLog::open`] uses this instead of files.
pub static OPEN: OnceLock<Open> = OnceLock::new();

/// What is durable.
#[derive(Debug, Clone, Default)]
pub struct Contents {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    pub entries: Vec<Entry>,
}

impl Contents {
    pub fn last(&self) -> Option<LogId> {
        self.entries.last().map(|entry| entry.log_id).or(self.purged)
    }
}

#[derive(Debug)]
pub enum Change {
    Vote(Vote),
    Append(Entry),
    TruncateAfter(Option<LogId>),
    Purge(LogId),
    Committed(Option<LogId>),
}

pub trait Storage: Send + Sync {
    fn contents(&self) -> Contents;

    fn entry(&self, index: u64) -> Option<Entry>;

    /// Blocks until the changes are durable. After a crash, any prefix of them may be.
    fn commit(&self, changes: Vec<Change>);
}

pub(super) fn start(storage: Arc<dyn Storage>, dir: &Path, options: LogOptions) -> Result<SledLog, OpenError> {
    let failed = |error| OpenError::Io { dir: dir.into(), error };
    raftlet_disk::create_durably(dir).map_err(failed)?;
    let LogOptions { tail_bytes_max, queue_bytes_max, read_bytes_max, segment_bytes, chunk_bytes, .. } = options;
    let options = LogOptions {
        queue_bytes_max: limit!(queue_bytes_max, QUEUE_UNIT_BYTES),
        read_bytes_max: limit!(read_bytes_max, 200),
        ..options
    };
    let Contents { vote, committed, purged, entries } = storage.contents();
    let bounds = purged
        .into_iter()
        .fold(Bounds::EMPTY, Bounds::purged)
        .appended(&entries)
        .map_err(|gap| failed(io::Error::other(gap)))?;
    let view = View::new(bounds, vote, committed, limit!(tail_bytes_max, 200));
    let marker = Marker { format: 0, identity: String::new(), segment_bytes, chunk_bytes, level: LEVEL };
    let (log, queue) = SledLog::new(dir, options, marker, view, entries.iter().map(record_bytes).sum::<usize>() as u64);
    let shared = log.shared.clone();
    shared.simulated.get_or_init(|| storage.clone());
    thread::spawn("log-writer", move || write(&shared, &*storage, &queue)).map_err(failed)?;
    Ok(log)
}

fn write(shared: &Shared, storage: &dyn Storage, queue: &Receiver<Queued>) {
    while let Ok(first) = queue.recv() {
        let mut queued = vec![first];
        queued.extend(std::iter::from_fn(|| queue.try_recv().ok()));
        let (mut changes, mut commit) = (Vec::new(), Commit { entries: 0, bytes: 0, apply_us: 0, fsync_us: 0 });
        for Queued { op, .. } in &queued {
            match op {
                Op::Vote(vote) => changes.push(Change::Vote(*vote)),
                Op::Append { entries, bytes, .. } => {
                    commit.entries += entries.len() as u64;
                    commit.bytes += *bytes as u64;
                    changes.extend(entries.iter().cloned().map(Change::Append));
                }
                Op::Truncate(after) => changes.push(Change::TruncateAfter(*after)),
                Op::Purge(upto) => changes.push(Change::Purge(*upto)),
                Op::SaveCommitted | Op::Close => {}
            }
        }
        changes.push(Change::Committed(shared.view.lock().committed));
        storage.commit(changes);
        shared.metrics.committed(&commit, 0);
        for Queued { op_number, ack, .. } in queued.into_iter().rev() {
            shared.view.lock().tail.evict(op_number);
            ack.complete(Ok(()));
        }
    }
}

pub(super) fn read(storage: &dyn Storage, range: Range<u64>, bytes_max: usize) -> io::Result<(Vec<Entry>, usize)> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    for index in range {
        let entry = storage.entry(index).ok_or_else(|| io::Error::other(format!("entry {index} is not stored")))?;
        if !entries.is_empty() && bytes + record_bytes(&entry) > bytes_max {
            break;
        }
        bytes += record_bytes(&entry);
        entries.push(entry);
    }
    Ok((entries, bytes))
}
