//! A digest chain for each module. The cluster's chain advances in log order, so it stops at the oldest entry that a
//! slow module hasn't finished. Until then, `raft/src/audit/modules.rs` compares the other modules by these chains.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::digest::Link;
use crate::divergence::ring::{INDICES_MAX, ShortDigest, short};
use raftlet_platform::limit;

/// A running hash of one module's writes and responses. It is zero until `Feature::ModuleDigests` is enabled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleDigest(pub ShortDigest);

impl ModuleDigest {
    /// Extends the chain with the links of one task. They are BLAKE3 hashes already, so a polynomial suffices to combine
    /// them: the multiplier is odd, which keeps chains that differ from becoming equal again.
    pub(crate) fn after(self, links: &[Link]) -> ModuleDigest {
        const MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        let extend = |chain: u128, link: &Link| match link {
            Link::Digest(digest) => chain.wrapping_mul(MULTIPLIER).wrapping_add(u128::from_le_bytes(short(digest))),
            Link::Whole(..) => unreachable!("only lower feature levels have such links"),
        };
        ModuleDigest(links.iter().fold(u128::from_le_bytes(self.0), extend).to_le_bytes())
    }
}

/// Identifies one module's task in one entry, on all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TaskId {
    pub index: u64,
    /// A hash of the module's path.
    pub module: [u8; 8],
}

impl TaskId {
    pub fn new(index: u64, path: &str) -> TaskId {
        TaskId { index, module: blake3::hash(path.as_bytes()).as_bytes()[..8].try_into().expect("8 bytes") }
    }
}

/// The modules' digests after their most recent tasks.
#[derive(Default)]
pub struct ModuleHistory {
    digests: BTreeMap<TaskId, ShortDigest>,
    /// The number of tasks that were recorded since the node started.
    pub recorded: u64,
}

impl ModuleHistory {
    pub fn record(&mut self, task: TaskId, digest: ModuleDigest) {
        self.recorded += 1;
        self.digests.insert(task, digest.0);
        if self.digests.len() > limit!(INDICES_MAX, 4) {
            self.digests.pop_first();
        }
    }

    /// Returns None if the task hasn't finished yet, or is too old.
    pub fn get(&self, task: TaskId) -> Option<ShortDigest> {
        self.digests.get(&task).copied()
    }

    /// The last task of each module that has finished one after this index.
    pub fn newest_after(&self, index: u64) -> Vec<TaskId> {
        let later = self.digests.range(TaskId { index: index + 1, module: [0; 8] }..);
        later.map(|(task, _)| (task.module, *task)).collect::<BTreeMap<_, _>>().into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chains_that_differ_stay_different() {
        let (mut rng, link) = (fastrand::Rng::with_seed(1), |byte| Link::Digest([byte; 32]));
        let [mut a, mut b] = [[1, 2], [2, 1]].map(|links| ModuleDigest::default().after(&links.map(link)));
        for _ in 0..1_000 {
            assert_ne!(a, b);
            let same = [link(rng.u8(..))];
            (a, b) = (a.after(&same), b.after(&same));
        }
    }

    #[test]
    fn history_retains_newest_tasks_and_finds_last_per_module() {
        let (mut history, last) = (ModuleHistory::default(), INDICES_MAX as u64 + 10);
        history.record(TaskId::new(last + 1, "/early"), ModuleDigest([1; 16]));
        (1..=last).for_each(|index| history.record(TaskId::new(index, "/busy"), ModuleDigest([2; 16])));
        assert_eq!([11, 12].map(|index| history.get(TaskId::new(index, "/busy"))), [None, Some([2; 16])]);
        let mut newest = history.newest_after(100);
        newest.sort();
        assert_eq!(newest, [TaskId::new(last, "/busy"), TaskId::new(last + 1, "/early")]);
        assert_eq!(history.newest_after(last), newest[1..]);
    }
}
