//! The leader's timer: proposes a `Tick` entry whenever a scheduled request is due.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftlet_entry::Kind;
use tokio::time::{Instant, sleep, timeout};

use super::Deployer;

/// Minimum delay between two checks of the schedule, and so the timer's resolution.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long to wait for a tick to be applied before proposing another one.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

impl Deployer {
    /// Background task: runs until the node shuts down.
    pub(super) async fn tick(self: Arc<Self>) {
        let mut view = self.view.clone();
        while let Some(term) = self.leader_term().await {
            let (next, known) = {
                let state = view.borrow_and_update();
                (state.next_due(), if state.is_bootstrapped() { state.leadership.term } else { u64::MAX })
            };
            // The first tick of a term sets `leading_since_ms`.
            if term > known {
                drop(self.propose(self.new_id(), Kind::Tick, Bytes::new()).await);
                drop(timeout(APPLY_TIMEOUT, view.wait_for(|state| state.leadership.term > known)).await);
                continue;
            }
            let Some(next) = next else {
                if view.changed().await.is_err() {
                    return;
                }
                // Don't wake up for every applied entry.
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let wait = next.time_ms.saturating_sub(self.consensus.proposals.time_ms());
            if wait > 0 {
                // Finding the next request looks into every module, so don't do that for every applied entry.
                let changed = async {
                    sleep(POLL_INTERVAL).await;
                    view.changed().await
                };
                if let Ok(Err(_)) = timeout(Duration::from_millis(wait).max(POLL_INTERVAL), changed).await {
                    return;
                }
                continue;
            }
            let began = Instant::now();
            drop(self.propose(self.new_id(), Kind::Tick, Bytes::new()).await);
            // The tick removes the first due request. If the entry was lost, the next iteration proposes another one.
            drop(timeout(APPLY_TIMEOUT, view.wait_for(|state| state.next_due() != Some(next))).await);
            // When many requests are due at once, leave half of the time to clients.
            sleep(began.elapsed()).await;
        }
    }
}
