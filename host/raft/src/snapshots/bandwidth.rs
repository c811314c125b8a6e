//! A rate limiter that all outgoing snapshot transfers share, so that they don't starve heartbeats and commits of
//! network and disk bandwidth. `serving.rs` calls it before each chunk.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// A first-come, first-served limit in bytes per second.
pub struct Bandwidth {
    /// 0 means unlimited.
    bytes_per_second: u64,
    /// The time at which the bytes granted so far will have been sent at the limit.
    next_free: Mutex<Option<Instant>>,
}

impl Bandwidth {
    /// A rate of 0 means unlimited.
    pub fn new(bytes_per_second: u64) -> Self {
        Bandwidth { bytes_per_second, next_free: Mutex::new(None) }
    }

    /// Waits until `bytes` may be sent. A cancelled call still consumes its share.
    pub async fn acquire(&self, bytes: u64) {
        if self.bytes_per_second == 0 || bytes == 0 {
            return;
        }
        let duration = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let from = {
            let mut next_free = self.next_free.lock();
            let now = Instant::now();
            // Idle time doesn't accumulate, so there is no burst after a pause.
            let from = next_free.map_or(now, |p| p.max(now));
            *next_free = Some(from + duration);
            from
        };
        sleep_until(from).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_transfers_share_one_budget() {
        let limiter = Bandwidth::new(1000);
        let started = Instant::now();
        let one = async {
            for _ in 0..10 {
                limiter.acquire(500).await;
            }
        };
        tokio::join!(one, async {
            for _ in 0..10 {
                limiter.acquire(500).await;
            }
        });
        // 10,000 bytes; the last piece is sent when those before it are paid for.
        assert_eq!(started.elapsed().as_millis(), 9_500);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_time_allows_no_burst_and_unlimited_never_waits() {
        let limiter = Bandwidth::new(1000);
        limiter.acquire(1000).await;
        tokio::time::advance(Duration::from_secs(60)).await;
        let started = Instant::now();
        limiter.acquire(1000).await;
        limiter.acquire(1000).await;
        assert_eq!(started.elapsed().as_secs(), 1);
        let free = Bandwidth::new(0);
        let started = Instant::now();
        free.acquire(u64::MAX).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}
