//! The leader advances schema migrations and index maintenance, one entry per step. Every module has its own step in flight, so a slow or
//! endless migration delays no other. It also ends the write tracking of deployments that were abandoned.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raftlet_entry::Kind;
use raftlet_state::{State, Step, TrackWritesPayload};
use tokio::time::{Instant, sleep, timeout};

use super::Deployer;

/// A step that hasn't been applied after this long is proposed again. A duplicate is ignored when it is applied.
const RETRY: Duration = Duration::from_secs(10);
/// Minimum delay between two checks while no migration is running.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The path and the next step of each module that has one. They pause during the memory alarm.
fn running(state: &State) -> impl Iterator<Item = (&str, u64)> {
    state
        .mounts
        .iter()
        .filter(|_| state.memory_alarm.since.is_none())
        .filter_map(|mount| Some((mount.path(), mount.next_step()?)))
}

impl Deployer {
    async fn end_abandoned_tracking(&self, state: &State) {
        let now_ms =
            SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_millis() as u64).max(state.time_ms);
        for mount in state.mounts.iter().filter(|mount| mount.tracked_until_ms().is_some_and(|until| until < now_ms)) {
            let payload = TrackWritesPayload { path: mount.path().into(), for_ms: 0 };
            drop(self.propose(self.new_id(), Kind::TrackWrites, payload.to_bytes()).await);
        }
    }

    /// Background task: runs until the node shuts down.
    pub(super) async fn migrate(self: Arc<Self>) {
        let mut view = self.view.clone();
        // By path: the step that was proposed last, with the term and the time.
        let mut proposed: BTreeMap<String, (u64, u64, Instant)> = BTreeMap::new();
        let mut swept = Instant::now();
        while let Some(term) = self.leader_term().await {
            let state = view.borrow_and_update().clone();
            if swept.elapsed() >= RETRY {
                swept = Instant::now();
                self.end_abandoned_tracking(&state).await;
            }
            proposed.retain(|path, (steps, of_term, since)| {
                *of_term == term && since.elapsed() < RETRY && running(&state).any(|step| step == (path, *steps))
            });
            for (path, steps) in running(&state) {
                if !proposed.contains_key(path) {
                    proposed.insert(path.into(), (steps, term, Instant::now()));
                    let step = Step { path: path.into(), steps };
                    drop(self.propose(self.new_id(), Kind::MigrateModule, step.to_bytes()).await);
                }
            }
            drop(state);
            if let Ok(Err(_)) = timeout(RETRY, view.changed()).await {
                return;
            }
            if proposed.is_empty() {
                // Don't wake up for every applied entry.
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}
