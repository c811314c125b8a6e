//! The reorder buffer. Modules finish their tasks in any order, but the digest chain is defined in log order. An entry
//! is *finished* when all its tasks are, and *settled* when all earlier entries are finished too.

use std::collections::VecDeque;

use raftlet_entry::{BatchId, LogId};

use crate::digest::Link;
use crate::module::task::Outcome;

pub(super) struct ReorderBuffer {
    /// The entries that are not settled, in log order and without gaps.
    slots: VecDeque<Slot>,
    /// The last settled entry, and the digest chain up to it.
    pub settled: Option<LogId>,
    pub digest: [u8; 32],
    /// The heap memory of all links in `slots`.
    link_bytes: usize,
}

struct Slot {
    log_id: LogId,
    id: Option<BatchId>,
    tasks_left: usize,
    /// With the position of the module that produced each; None for the router's, which come first.
    links: Vec<(Option<usize>, Link)>,
    outcome: Option<Outcome>,
}

/// The outcome of a finished entry, for its proposer.
pub(super) type Finished = (BatchId, LogId, Outcome);

impl ReorderBuffer {
    pub fn new(settled: Option<LogId>, digest: [u8; 32]) -> Self {
        ReorderBuffer { slots: VecDeque::new(), settled, digest, link_bytes: 0 }
    }

    /// Adds the next entry, which is finished after this many calls of [`ReorderBuffer::complete`].
    pub fn push(&mut self, log_id: LogId, id: Option<BatchId>, parts: usize) {
        self.slots.push_back(Slot { log_id, id, tasks_left: parts, links: Vec::new(), outcome: None });
    }

    /// Records the result of one part of an entry: the router's, or that of the module at `position`.
    pub fn complete(
        &mut self,
        index: u64,
        position: Option<usize>,
        links: Vec<Link>,
        outcome: Option<Outcome>,
    ) -> Option<Finished> {
        self.link_bytes += links.iter().map(Link::bytes).sum::<usize>();
        let first = self.slots.front().expect("an unfinished entry has a slot").log_id.index;
        let slot = &mut self.slots[(index - first) as usize];
        slot.links.extend(links.into_iter().map(|link| (position, link)));
        Outcome::merge(&mut slot.outcome, outcome);
        slot.tasks_left -= 1;
        if slot.tasks_left > 0 {
            return None;
        }
        Some((slot.id?, slot.log_id, slot.outcome.take()?))
    }

    /// Extends the digest chain with the oldest entry, if that is finished.
    pub fn settle(&mut self) -> Option<LogId> {
        let Slot { log_id, mut links, .. } = self.slots.pop_front_if(|slot| slot.tasks_left == 0)?;
        links.sort_by_key(|(position, _)| *position);
        for (_, link) in &links {
            self.digest = link.after(&self.digest, log_id.index);
            self.link_bytes -= link.bytes();
        }
        self.settled = Some(log_id);
        self.settled
    }

    /// The ids of the entries that still wait for a module.
    pub fn unfinished(&self) -> Vec<BatchId> {
        self.slots.iter().filter(|slot| slot.tasks_left > 0).filter_map(|slot| slot.id).collect()
    }

    /// An estimate of the memory that unsettled entries take, including their queued tasks but not their batches.
    pub fn bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 512;
        self.slots.len() * ENTRY_BYTES + self.link_bytes
    }
}
