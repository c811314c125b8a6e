//! Limits the memory of requests that have been accepted and have no response yet.

use std::sync::Arc;

use raftlet_budget::{Budget, Permit};
use raftlet_program::{MIXED_QUEUES, RequestError};

/// Charges a request to the module with this queue key. All batches for several modules count as one module.
pub(super) fn reserve(budget: &Arc<Budget>, bytes: usize, module: Option<u64>) -> Result<Permit, RequestError> {
    Ok(budget.try_take(module.map(|key| key.max(MIXED_QUEUES)), bytes)?)
}
