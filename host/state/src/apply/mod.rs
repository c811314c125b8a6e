//! The path of a committed entry to its module (steps 6 to 8 of 8).
//!
//! ```text
//! state_machine.rs   openraft delivers committed entries
//!   feed.rs          to the thread `apply`, or leaves them in the log while apply is suspended
//!   pool.rs          owns all threads and the only lock; feeds events to the scheduler and performs its actions
//!     scheduler.rs   decides what runs when and what is reported in which order; no threads, clocks or I/O
//!       router.rs    applies an entry to the cluster's state, and splits the rest into one task per module
//!       reorder.rs   puts finished tasks back into log order, for the digest chain
//!     job.rs         runs some of one module's tasks (module/task.rs), outside the lock
//! ```
//!
//! A task's result depends only on its module's state and its entry. So modules can run in any interleaving, with the
//! result of sequential execution. `replica.rs` is that sequential execution, and `tests/simulation.rs` compares the
//! two.

#[cfg(debug_assertions)]
pub(crate) mod faults;
pub(crate) mod feed;
mod job;
mod pool;
mod reorder;
pub(crate) mod replica;
mod router;
mod scheduler;
pub(crate) mod state_machine;
#[cfg(test)]
mod tests;

use raftlet_entry::{BatchId, LogId};
use raftlet_program::BatchReplies;

use crate::ChangeResult;

/// Receives the results of apply. The calls never overlap, and the state that they refer to is already readable.
pub trait ApplyObserver: Send + Sync + 'static {
    /// A batch was applied. `replies` are in the order of its commands.
    fn applied(&self, id: BatchId, log_id: LogId, replies: BatchReplies);
    /// An operator's change was applied.
    fn changed(&self, result: ChangeResult);
    /// An entry of this term was committed. A proposal for an earlier term will never be applied, unless it has been
    /// reported already or is in `unfinished`: those are committed and wait for their modules.
    fn term_began(&self, term: u64, unfinished: &[BatchId]);
    /// An entry was applied, but this node may have diverged, so its result must not be sent.
    fn withheld(&self, id: BatchId);
    /// A snapshot is about to replace the state. This node won't learn the outcome of any proposal in flight.
    fn replaced(&self);
}

/// The responses to one batch.
pub struct AppliedBatch {
    pub id: BatchId,
    pub log_id: LogId,
    pub replies: BatchReplies,
}
