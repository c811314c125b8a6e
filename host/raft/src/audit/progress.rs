//! Remembers how far a quorum had applied the log at which time. Every audit round tells each node, because the highest
//! index that it asks about is the majority's, and `modules.rs` adds the modules that are further. A node compares itself
//! with that to decide whether it is ready.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raftlet_state::TaskId;
use tokio::time::Instant;

#[derive(Default)]
pub struct QuorumProgress {
    all: Timeline,
    /// The modules that a quorum has taken further than this node's digest chain.
    modules: BTreeMap<[u8; 8], Timeline>,
}

/// Indices that a quorum had applied; 0 if none is known.
pub struct AppliedByQuorum {
    /// All modules had applied this one.
    pub all: u64,
    modules: BTreeMap<[u8; 8], u64>,
}

/// Increasing indices, each with the time at which this node learned of it.
#[derive(Default)]
struct Timeline(VecDeque<(Instant, u64)>);

impl QuorumProgress {
    pub fn record(&mut self, index: u64) {
        self.all.record(index);
    }

    /// Records tasks that a quorum has finished, and forgets those up to the index `settled`.
    pub fn record_modules(&mut self, finished: &[TaskId], settled: u64) {
        finished.iter().for_each(|task| self.modules.entry(task.module).or_default().record(task.index));
        self.modules.retain(|_, timeline| timeline.0.back().is_some_and(|(_, last)| *last > settled));
    }

    /// How far a quorum was at least `ago` before now. Forgets older indices.
    pub fn applied(&mut self, ago: Duration) -> AppliedByQuorum {
        let modules = self.modules.iter_mut().map(|(module, timeline)| (*module, timeline.applied(ago))).collect();
        AppliedByQuorum { all: self.all.applied(ago), modules }
    }
}

impl AppliedByQuorum {
    pub fn of_module(&self, path: &str) -> u64 {
        self.modules.get(&TaskId::new(0, path).module).map_or(self.all, |index| self.all.max(*index))
    }
}

impl Timeline {
    fn record(&mut self, index: u64) {
        if self.0.back().is_none_or(|(_, last)| *last < index) {
            self.0.push_back((Instant::now(), index));
        }
    }

    fn applied(&mut self, ago: Duration) -> u64 {
        let old = self.0.iter().take_while(|(time, _)| time.elapsed() >= ago).count();
        let Some(newest) = old.checked_sub(1) else { return 0 };
        self.0.drain(..newest);
        self.0[0].1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn index_age_counts_from_first_report() {
        let (mut progress, ago) = (Timeline::default(), Duration::from_secs(2));
        let mut applied = Vec::new();
        for index in [10, 20, 20, 5, 30, 30, 30] {
            progress.record(index);
            applied.push(progress.applied(ago));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!((applied, progress.0.len()), (vec![0, 0, 10, 20, 20, 20, 30], 1));
    }
}
