//! The leader's timestamps for entry headers.
//!
//! The replicated clock never goes back, so a leader whose clock is ahead would advance it permanently, and idempotency
//! keys would expire early. The timestamp is therefore at most one second after the median of the known node clocks.
//! Until the leader knows the clocks of a majority, it doesn't advance the replicated clock at all.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use raftlet_entry::NodeId;

/// How far a timestamp may be ahead of the median clock.
const AHEAD_MS_MAX: u64 = 1000;
/// A timestamp that doesn't advance the replicated clock.
pub(crate) const NO_TIMESTAMP: u64 = 0;

/// The peers' clocks, as last reported.
#[derive(Default)]
pub struct Clocks {
    /// Each peer's Unix time in milliseconds, and the monotonic time of the report. An offset from this node's wall
    /// clock wouldn't do: if that clock were stepped, all offsets would be wrong until the next reports.
    record: Mutex<BTreeMap<NodeId, (u64, Instant)>>,
}

impl Clocks {
    /// Records a peer's clock. Network delay makes it appear slightly behind.
    pub fn record(&self, peer: NodeId, time_ms: u64) {
        self.record.lock().expect("no code panics under this lock").insert(peer, (time_ms, Instant::now()));
    }

    /// The timestamp for a new entry, in milliseconds since the Unix epoch. `voters` includes this node.
    pub fn timestamp_ms(&self, voters: usize) -> u64 {
        let record = self.record.lock().expect("no code panics under this lock");
        let now = |(time_ms, at): &(u64, Instant)| time_ms.saturating_add(at.elapsed().as_millis() as u64);
        timestamp(now_ms(), record.values().map(now).collect(), voters)
    }
}

/// `clocks` are the other nodes' clocks.
fn timestamp(own_ms: u64, mut clocks: Vec<u64>, voters: usize) -> u64 {
    clocks.push(own_ms);
    // A newly elected leader: it will know a majority's clocks after its first commit.
    if clocks.len() <= voters / 2 {
        return NO_TIMESTAMP;
    }
    clocks.sort_unstable();
    // Of two middle values, the lower is the safe one.
    let median = clocks[(clocks.len() - 1) / 2];
    own_ms.min(median.saturating_add(AHEAD_MS_MAX))
}

/// This machine's wall clock in milliseconds since the Unix epoch, or 0 if it is set to before the epoch.
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_800_000_000_000;
    const HOUR: u64 = 3_600_000;

    #[test]
    fn fast_clock_is_capped_at_median_plus_one_second() {
        assert_eq!(timestamp(NOON, vec![], 1), NOON);
        assert_eq!(timestamp(NOON, vec![NOON - 20, NOON + 30], 3), NOON);
        // Both peers are an hour behind: it is this node that is ahead.
        assert_eq!(timestamp(NOON, vec![NOON - HOUR, NOON - HOUR], 3), NOON - HOUR + AHEAD_MS_MAX);
        // One peer alone is behind: the median is still here.
        assert_eq!(timestamp(NOON, vec![NOON - HOUR, NOON + 5], 3), NOON);
        // This node is behind, and its timestamp is not moved forward.
        assert_eq!(timestamp(NOON, vec![NOON + 9_000, NOON + 9_000], 3), NOON);
        assert_eq!(timestamp(NOON, vec![u64::MAX, u64::MAX], 3), NOON);
    }

    #[test]
    fn clock_does_not_advance_without_majority_of_clocks() {
        assert_eq!(timestamp(NOON, vec![], 3), NO_TIMESTAMP);
        assert_eq!(timestamp(NOON, vec![NOON], 5), NO_TIMESTAMP);
        assert_eq!(timestamp(NOON, vec![NOON, NOON], 5), NOON);
        assert_eq!(timestamp(NOON, vec![NOON - HOUR], 3), NOON - HOUR + AHEAD_MS_MAX, "of two the lower one");
    }

    #[test]
    fn local_clock_jump_is_detected_before_next_peer_report() {
        // As if the step came right after these were heard.
        let before = now_ms() - HOUR;
        let clocks = Clocks::default();
        clocks.record(2, before);
        clocks.record(3, before);
        std::thread::sleep(std::time::Duration::from_millis(5));
        let timestamp = clocks.timestamp_ms(3);
        assert!(timestamp >= before + AHEAD_MS_MAX + 5, "the peers' clocks go on");
        assert!(timestamp < before + AHEAD_MS_MAX + HOUR / 2, "{} ms beyond", timestamp - before);
    }
}
