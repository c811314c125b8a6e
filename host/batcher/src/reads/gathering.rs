//! Delays a round of queries for clients that are about to send theirs. A round costs a read index and a module instance,
//! however few queries it has. Without the delay, the clients of a busy node would split into many small rounds.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// With fewer concurrent queries than this, the node isn't busy, and none is delayed.
const EXPECTED_MIN: usize = 4;
/// A round of this size starts at once, so that the node serves other clients while it waits for the read index.
const EXPECTED_MAX: usize = 32;
const DELAY_MAX: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct Gathering(Mutex<Rounds>);

#[derive(Default)]
struct Rounds {
    /// The queries of the rounds that are in progress.
    running: usize,
    /// The size of the newest round.
    newest: usize,
    /// Until when the clients of the last finished round are expected back.
    returning_until: Option<Instant>,
}

impl Gathering {
    fn lock(&self) -> MutexGuard<'_, Rounds> {
        self.0.lock()
    }

    /// How many queries the next round should wait for, and until when.
    pub(super) fn goal(&self, waiting: usize) -> Option<(usize, Instant)> {
        let (rounds, now) = (self.lock(), Instant::now());
        let expected = rounds.newest.max(rounds.running + waiting).min(EXPECTED_MAX);
        let until = if rounds.running > 0 { now + DELAY_MAX } else { rounds.returning_until?.min(now + DELAY_MAX) };
        (expected >= EXPECTED_MIN && until > now).then_some((expected, until))
    }

    pub(super) fn begin(&self, queries: usize) {
        let mut rounds = self.lock();
        rounds.running += queries;
        rounds.newest = queries;
    }

    pub(super) fn end(&self, queries: usize, took: Duration) {
        let mut rounds = self.lock();
        rounds.running -= queries;
        rounds.returning_until = Some(Instant::now() + 2 * took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_micros(500);

    fn after_round_of(queries: usize) -> Gathering {
        let gathering = Gathering::default();
        gathering.begin(queries);
        gathering.end(queries, ROUND);
        gathering
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_node_delays_a_query() {
        assert_eq!(Gathering::default().goal(10), None);
        assert_eq!(after_round_of(EXPECTED_MIN - 1).goal(1), None);
        assert_eq!(after_round_of(1000).goal(1), Some((EXPECTED_MAX, Instant::now() + 2 * ROUND)));
        let idle = after_round_of(10);
        tokio::time::advance(2 * ROUND).await;
        assert_eq!(idle.goal(1), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_round_delays_the_next_only_briefly() {
        let gathering = Gathering::default();
        gathering.begin(10);
        assert_eq!(gathering.goal(1), Some((11, Instant::now() + DELAY_MAX)));
        gathering.end(10, Duration::from_secs(2));
        assert_eq!(gathering.goal(1), Some((10, Instant::now() + DELAY_MAX)));
    }
}
