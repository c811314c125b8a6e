//! Limits the memory that large responses take while they are computed, which is several times their size.
//!
//! The size isn't known in advance. So a query first runs with little memory. If that isn't enough, it waits for its turn here,
//! without holding up smaller queries. `host/http/src/listener/backpressure.rs` limits the responses that are then being sent.

use std::sync::Arc;
use std::time::Duration;

use raftlet_budget::{Budget, Owner};
use raftlet_program::RequestError;
use tokio::time::timeout_at;

use super::{ReadPort, Waiting, run_once};

/// The memory of an ordinary query.
pub(super) const MEMORY_BYTES: u64 = 48 << 20;
/// How many large queries run at a time. One module gets half of the turns.
pub(super) const TURNS: usize = 2;
/// Longer than the request timeout, because each of a burst of large queries can take a second.
const WAIT_MAX: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct LargeQueries {
    pub turns: Arc<Budget>,
    pub module: Owner,
}

impl LargeQueries {
    /// Runs a query with the module's own memory limit. The state is at least as new as in its first run.
    pub(super) async fn run<P: ReadPort>(self, port: Arc<P>, query: Waiting, is_followed: bool) {
        let turn = self.turns.take(self.module, 1);
        let left = match timeout_at(query.since + WAIT_MAX, turn).await {
            Ok(_) if query.waiter.is_cancelled() => return,
            Ok(_turn) => run_once(&*port, vec![query], is_followed, None).await.into_iter().flatten().next(),
            Err(_) => Some(query),
        };
        if let Some(Waiting { waiter, since, .. }) = left {
            waiter.respond(Err(RequestError::Timeout { waited_ms: since.elapsed().as_millis() as u64 }));
        }
    }
}
