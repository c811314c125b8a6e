//! Limits the memory that large responses take while they are computed, which is several times their size.
//!
//! The size isn't known in advance. So a query first runs with little memory. If that isn't enough, it waits for its turn here,
//! without holding up smaller queries. `host/http/src/listener/backpressure.rs` limits the responses that are then being sent.

use std::sync::Arc;
use std::time::Duration;

use raftlet_program::RequestError;
use tokio::sync::Semaphore;
use tokio::time::timeout_at;

use super::{ReadPort, Waiting, run_once};

/// The memory of an ordinary query.
pub(super) const MEMORY_BYTES: u64 = 48 << 20;
/// How many large queries run at a time. One module can't have all turns.
const NODE_TURNS: usize = 2;
const MODULE_TURNS: usize = 1;
/// Longer than the request timeout, because each of a burst of large queries can take a second.
const WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) struct LargeQueries {
    of_node: Arc<Semaphore>,
    of_module: Semaphore,
}

impl LargeQueries {
    pub(super) fn new() -> LargeQueries {
        LargeQueries { of_node: Arc::new(Semaphore::new(NODE_TURNS)), of_module: Semaphore::new(MODULE_TURNS) }
    }

    pub(super) fn for_module(&self) -> LargeQueries {
        LargeQueries { of_node: self.of_node.clone(), of_module: Semaphore::new(MODULE_TURNS) }
    }

    /// Runs a query with the module's own memory limit. The state is at least as new as in its first run.
    pub(super) async fn run<P: ReadPort>(self: Arc<Self>, port: Arc<P>, query: Waiting, is_followed: bool) {
        let turn = async { (self.of_module.acquire().await, self.of_node.acquire().await) };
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
