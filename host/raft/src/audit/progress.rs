//! Remembers how far a quorum had applied the log at which time. Every audit round tells each node, because the highest
//! index that it asks about is the majority's. A node compares itself with that to decide whether it is ready.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Increasing indices, each with the time at which this node learned of it.
#[derive(Default)]
pub struct QuorumProgress(VecDeque<(Instant, u64)>);

impl QuorumProgress {
    pub fn record(&mut self, index: u64) {
        if self.0.back().is_none_or(|(_, last)| *last < index) {
            self.0.push_back((Instant::now(), index));
        }
    }

    /// An index that all modules of a quorum had applied at least `ago` before now, or 0. Forgets older ones.
    pub fn applied(&mut self, ago: Duration) -> u64 {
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
    async fn an_index_counts_from_when_it_was_first_reported() {
        let (mut progress, ago) = (QuorumProgress::default(), Duration::from_secs(2));
        let mut applied = Vec::new();
        for index in [10, 20, 20, 5, 30, 30, 30] {
            progress.record(index);
            applied.push(progress.applied(ago));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!((applied, progress.0.len()), (vec![0, 0, 10, 20, 20, 20, 30], 1));
    }
}
