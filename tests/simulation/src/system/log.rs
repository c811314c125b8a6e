//! The storage of a node's Raft log, in memory. A commit takes time, and a crash keeps any prefix of it.

use std::sync::Arc;

use raftlet_entry::Entry;
use raftlet_log::simulated::{Change, Contents, Storage};

use super::{node, threads};
use crate::check::committed;
use crate::plan::PLAN;
use crate::trace::cover;

struct Log;

pub fn open(create: bool) -> Option<Arc<dyn Storage>> {
    let has_log = &node::running().has_log;
    has_log.set(has_log.get() || create);
    has_log.get().then(|| Arc::new(Log) as _)
}

pub fn entry_at(log: &Contents, index: u64) -> Option<&Entry> {
    log.entries.get(index.checked_sub(log.entries.first()?.log_id.index)? as usize)
}

impl Storage for Log {
    fn contents(&self) -> Contents {
        node::running().log.borrow().clone()
    }

    fn entry(&self, index: u64) -> Option<Entry> {
        entry_at(&node::running().log.borrow(), index).cloned()
    }

    fn commit(&self, changes: Vec<Change>) {
        let node = node::running();
        threads::delay(PLAN.disk_ms + node.slow_disk_ms.get());
        for change in changes {
            let (before, after) = match &change {
                Change::Vote(_) => ("log.before-vote", "log.vote"),
                Change::Append(entry) if committed::membership_in(entry).is_some() => {
                    ("log.before-membership", "log.membership")
                }
                Change::Append(_) | Change::Committed(_) => ("log.append", "log.append"),
                Change::TruncateAfter(_) => ("log.before-truncate", "log.truncate"),
                Change::Purge(_) => ("log.before-purge", "log.purge"),
            };
            node.reached(before);
            if !node.is_alive() {
                cover("log.unsynced-lost");
                threads::block_on(std::pin::pin!(std::future::pending()));
            }
            store(&mut node.log.borrow_mut(), change);
            node.reached(after);
        }
    }
}

fn store(log: &mut Contents, change: Change) {
    match change {
        Change::Vote(vote) => {
            assert!(log.vote <= Some(vote), "the stored vote {:?} was replaced by {vote}", log.vote);
            tracing::info!("stored the vote {vote}");
            log.vote = Some(vote);
        }
        Change::Append(entry) => {
            committed::logged(log.last(), &entry);
            log.entries.push(entry);
        }
        Change::TruncateAfter(after) => {
            log.entries.retain(|entry| Some(entry.log_id.index) <= after.map(|id| id.index))
        }
        Change::Purge(upto) => {
            log.entries.retain(|entry| entry.log_id.index > upto.index);
            log.purged = log.purged.max(Some(upto));
        }
        Change::Committed(committed) if committed <= log.last() => log.committed = log.committed.max(committed),
        Change::Committed(_) => {}
    }
}
