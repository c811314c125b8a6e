//! A job: a copy of one module's state, and the next tasks from its queue. It shares nothing with the scheduler, so it
//! runs without a lock. Whoever runs it may stop after any task, and returns it to the scheduler.

use std::collections::VecDeque;
use std::time::Instant;

use raftlet_entry::{BatchId, LogId};
use raftlet_program::LocalFault;

use super::feed::read_batch;
use crate::digest::Link;
use crate::module::task::{Effects, Outcome, Task};
use crate::{Backlog, EntryContext, Feature, ModuleDigest, Mount, TaskContext};

pub(super) struct Job {
    /// Identifies the module's queue. Ids are never reused.
    pub queue: u64,
    /// The queue's position when the job began.
    pub position: usize,
    pub mount: Mount,
    /// The tasks that haven't run yet.
    pub tasks: VecDeque<QueuedTask>,
    /// The size of the batches that it got from the queue.
    pub bytes: usize,
    pub completed: Vec<Completed>,
    pub effects: Effects,
}

pub(super) struct QueuedTask {
    pub task: Task,
    pub now: EntryContext,
    /// The context of the previous entry. Until the task has run, the module's state is that of this entry.
    pub before: EntryContext,
    pub routed_at: Instant,
    /// The module's position when the entry was routed.
    pub position: usize,
    pub id: Option<BatchId>,
}

pub(super) struct Completed {
    pub index: u64,
    pub position: usize,
    pub links: Vec<Link>,
    pub outcome: Option<Outcome>,
    /// The module's digest after the task, if the task has extended it.
    pub digest: Option<ModuleDigest>,
}

impl Job {
    /// The entry of the next task.
    pub fn next_entry(&self) -> Option<LogId> {
        self.tasks.front().map(|queued| queued.now.log_id)
    }

    /// Runs the next task. Returns false if its batch can't be read from the log. That happens when a snapshot is about
    /// to replace the state.
    ///
    /// # Errors
    /// This machine failed; the node must stop.
    pub fn step(&mut self, task_context: &TaskContext, backlog: &dyn Backlog) -> Result<bool, LocalFault> {
        let QueuedTask { task, now, position, id, .. } = self.tasks.front_mut().expect("a task is left");
        let index = now.log_id.index;
        if let Task::Run(batch @ None, _) = task {
            match read_batch(backlog, index) {
                Ok(read) => *batch = Some(read),
                Err(e) => {
                    tracing::debug!(index, "the log can't be read: {e}");
                    return Ok(false);
                }
            }
        }
        let _span = id.map(|id| id.span().entered());
        #[cfg(debug_assertions)]
        let fault = super::faults::before(task, index);
        let outcome = self.mount.execute(now, task, task_context, &mut self.effects)?;
        #[cfg(debug_assertions)]
        fault.after(&mut self.mount, &mut self.effects);
        tracing::debug!(index, "applied");
        let links = std::mem::take(&mut self.effects.links);
        let digest = (now.has(Feature::ModuleDigests) && !links.is_empty()).then_some(self.mount.digest);
        self.completed.push(Completed { index, position: *position, links, outcome, digest });
        self.tasks.pop_front();
        Ok(true)
    }
}
