//! Lets the leader reject, without logging it, a proposal that was prepared before the latest change to its module (see
//! `state/src/cluster/changes.rs`). Only the leader knows all entries that precede a proposal: the node that prepared it may
//! lag, and a change may not be committed yet.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use raftlet_entry::Proposal;
use raftlet_state::{ROOT, changed_path, is_affected};

/// The index of a change that isn't committed yet.
const PENDING: u64 = u64::MAX;

/// The changes in the leader's log, in one term.
#[derive(Default)]
pub struct Fence {
    term: u64,
    changes: Vec<(String, Arc<AtomicU64>)>,
}

/// A change that was proposed and is not committed yet.
pub struct Pending(Arc<AtomicU64>);

impl Fence {
    /// Must be called before each proposal. In a new term, and after a restart, any entry up to `last_index` may be a change.
    pub fn enter_term(&mut self, term: u64, last_index: impl FnOnce() -> u64) {
        if term > self.term {
            *self = Fence { term, changes: vec![(ROOT.into(), Arc::new(last_index().into()))] };
        }
    }

    /// Whether a change after `basis` affects the proposal. The proposer has checked the changes up to that index.
    pub fn rejects(&self, Proposal { header, bytes }: &Proposal, basis: u64) -> bool {
        let later = self.changes.iter().filter(|(_, index)| index.load(Relaxed) > basis);
        is_affected(&later.map(|(path, _)| &**path).collect::<Vec<_>>(), header.kind, bytes)
    }

    /// Records a proposal that is about to be logged. Returns `None` if it is not a change.
    pub fn record(&mut self, Proposal { header, bytes }: &Proposal) -> Option<Pending> {
        let path = changed_path(header.kind, bytes)?;
        // Of the settled changes at a path, only the last one matters.
        let committed_index = |(other, index): &(String, Arc<AtomicU64>)| {
            Some(index.load(Relaxed)).filter(|index| *other == path && *index != PENDING)
        };
        let last = self.changes.iter().filter_map(committed_index).max().unwrap_or(0);
        self.changes.retain(|change| committed_index(change).is_none_or(|index| index >= last.max(1)));
        let index = Arc::new(AtomicU64::new(PENDING));
        self.changes.push((path, index.clone()));
        Some(Pending(index))
    }
}

impl Pending {
    /// `index` is where the change was committed, or `None` if it was rejected or the term has ended.
    pub fn resolve(self, index: Option<u64>) {
        self.0.store(index.unwrap_or(0), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use raftlet_contract::{Batch, Method, Request};
    use raftlet_entry::{BatchId, EntryHeader, Kind};

    use super::*;

    fn proposal(kind: Kind, bytes: Vec<u8>) -> Proposal {
        let id = BatchId { node: 1, boot: 1, sequence: 1 };
        Proposal { header: EntryHeader { kind, id, time_ms: 0, digest_index: 0, digest: [0; 16] }, bytes: bytes.into() }
    }

    /// The model is the log itself: a write is refused exactly if a change above its path is pending, or is logged after its basis.
    #[test]
    fn write_is_rejected_iff_module_changed_after_basis() {
        const PATHS: [&str; 4] = ["/", "/a", "/a/b", "/c"];
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (mut fence, mut term, mut last) = (Fence::default(), 0, 0);
            let (mut logged, mut pending) = (Vec::new(), Vec::<(&str, Pending)>::new());
            for _ in 0..100 {
                last += 1;
                let path = PATHS[random.usize(..PATHS.len())];
                match random.u8(..20) {
                    choice if choice == 0 || term == 0 => {
                        term += 1;
                        pending.clear();
                        logged.push(("/", last));
                        fence.enter_term(term, || last);
                    }
                    1..5 => pending.push((path, fence.record(&proposal(Kind::RemoveModule, path.into())).unwrap())),
                    5..12 if !pending.is_empty() => {
                        let ((path, change), index) = (pending.remove(0), (random.u8(..4) > 0).then_some(last));
                        logged.extend(index.map(|index| (path, index)));
                        change.resolve(index);
                    }
                    _ => fence.enter_term(random.u64(..=term), || unreachable!()),
                }
                let (target, basis) = (format!("{}/x", path.trim_end_matches('/')), last - random.u64(..last.min(15)));
                let is_above = |changed: &str| target.starts_with(&format!("{}/", changed.trim_end_matches('/')));
                let expected = pending.iter().any(|(changed, _)| is_above(changed))
                    || logged.iter().any(|(changed, index)| *index > basis && is_above(changed));
                let (query, headers, body) = Default::default();
                let commands = vec![Request { method: Method::Put, path: target.clone(), query, headers, body }];
                let batch = proposal(Kind::Batch, Batch { commands }.to_bytes());
                assert_eq!(fence.rejects(&batch, basis), expected, "seed {seed}: {target} at {basis}");
                assert!(fence.record(&batch).is_none() && fence.changes.len() < 40, "seed {seed}");
            }
        }
    }
}
