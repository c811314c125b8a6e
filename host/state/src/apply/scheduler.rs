//! Decides which module runs next, and what is reported in which order. It has no threads, locks, clocks or I/O: events
//! come in as method calls, and [`Scheduler::actions`] returns what has to be done about them.
//!
//! Each module has its own queue, and at most one job. A job never waits for another module's, with one exception: a
//! new module waits for modules that were removed without a [`NumberBound`](crate::NumberBound).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use raftlet_entry::{BatchId, Entry, LogId};
use raftlet_platform::limit;
use raftlet_program::LocalFault;

use super::AppliedBatch;
use super::job::{Completed, Job, QueuedTask};
use super::reorder::{Finished, ReorderBuffer};
use super::router::{Routed, route};
use crate::divergence::gate::GateDecision;
use crate::module::task::{Effects, Outcome, Task};
use crate::query::subscribers::Written;
use crate::{ChangeResult, ConsistentState, Lag, ModuleDigest, Mount, State, TaskContext, TaskId};

/// The maximum number of tasks in a job.
const JOB_TASKS_MAX: usize = 64;

/// What the caller must do, in this order.
pub(super) enum Action {
    /// A snapshot replaces the state, so the outcome of all proposals in flight is unknown.
    Replaced,
    /// This entry and all earlier ones are finished, and this is the digest chain.
    Settled(LogId, [u8; 32]),
    /// These are the digests of modules after their tasks, which may not be settled yet.
    TasksFinished(Vec<(TaskId, ModuleDigest)>),
    /// Make this state readable, and wake the subscribers of these writes; of all keys if there is no list.
    Publish(Arc<State>, Option<Vec<Written>>),
    Respond(AppliedBatch),
    Changed(ChangeResult),
    /// See [`crate::ApplyObserver::term_began`].
    TermBegan(u64, Vec<BatchId>),
    BarrierReached(OnBarrier, Box<ConsistentState>),
    /// Free these modules' data, which may take long.
    Discard(Vec<Arc<Mount>>),
}

/// Receives the state at a barrier. It must return quickly.
pub(super) type OnBarrier = Box<dyn FnOnce(ConsistentState) + Send>;

/// Memory budgets, in bytes.
#[derive(Clone, Copy)]
pub(super) struct Budgets {
    /// For the batches in one module's queue, and in all queues. Further batches are read from the log again when it is
    /// their turn.
    pub module_batches: usize,
    pub all_batches: usize,
    /// For entries that aren't settled. Further entries stay in the log: see [`Scheduler::is_full`].
    pub unsettled: usize,
}

impl Default for Budgets {
    fn default() -> Self {
        const MODULE_BATCH_BYTES: usize = 16 << 20;
        const ALL_BATCH_BYTES: usize = 64 << 20;
        const UNSETTLED_BYTES: usize = 256 << 20;
        Budgets {
            module_batches: limit!(MODULE_BATCH_BYTES, 100),
            all_batches: limit!(ALL_BATCH_BYTES, 200),
            unsettled: limit!(UNSETTLED_BYTES, 1024),
        }
    }
}

pub(super) struct Scheduler {
    task_context: TaskContext,
    budgets: Budgets,
    /// The cluster's state after the last routed entry. Its modules are updated from `queues` when it is published.
    state: State,
    /// One for each of `state.mounts`, in the same order, followed by those of removed modules that still have tasks.
    queues: Vec<Queue>,
    /// The positions of the queues that have tasks and no job, by their turn.
    waiting: BTreeMap<u64, usize>,
    /// The positions of the queues that have tasks or a job.
    busy: BTreeSet<usize>,
    /// The positions of the queues that have changed since the state was last published.
    unpublished: BTreeSet<usize>,
    /// The sum of [`Queue::bytes`].
    queued_bytes: usize,
    /// The source of queue ids and turns.
    tickets: u64,
    buffer: ReorderBuffer,
    barriers: VecDeque<Barrier>,
    /// Removed modules whose last command number isn't known yet.
    removals: Vec<PendingRemoval>,
    /// How much such removals have raised `state.first_command`.
    removal_excess: u64,
    announced_term: u64,
    output: Output,
}

struct Queue {
    id: u64,
    /// The module's state after its last job.
    mount: Arc<Mount>,
    tasks: VecDeque<QueuedTask>,
    /// The size of the batches in `tasks` and in the running job.
    bytes: usize,
    /// Set while a job runs: the lag when it began, counting only its own tasks.
    running: Option<Lag>,
    /// The ready queue with the lowest turn runs first.
    turn: u64,
    was_slow: bool,
    /// The index of the last tick that was queued.
    last_tick: u64,
    /// [`Scheduler::base_number`] when the module was created.
    base_number: u64,
}

/// A copy of the state that is complete once its last entry has settled. No job runs across that entry.
struct Barrier {
    state: State,
    /// The queue of each of `state.mounts`.
    queues: Vec<u64>,
    /// [`Scheduler::base_number`] at its entry.
    base_number: u64,
    on_reached: OnBarrier,
}

struct PendingRemoval {
    queue: u64,
    index: u64,
    /// [`Scheduler::base_number`] at its entry.
    base_number: u64,
}

/// What has happened since the last call of [`Scheduler::actions`].
#[derive(Default)]
struct Output {
    is_replaced: bool,
    is_changed: bool,
    written: Vec<Written>,
    /// More may have changed than `written` lists.
    wakes_all: bool,
    digests: Vec<(TaskId, ModuleDigest)>,
    responses: Vec<AppliedBatch>,
    changes: Vec<ChangeResult>,
    discarded: Vec<Arc<Mount>>,
}

impl Queue {
    fn lag(&self) -> Option<Lag> {
        let waiting = || self.tasks.front().map(|next| (next.before, next.routed_at, 0));
        let (applied, since, running) = self.running.map(|lag| (lag.applied, lag.since, lag.tasks)).or_else(waiting)?;
        Some(Lag { applied, since, tasks: running + self.tasks.len(), has_tick: self.last_tick > applied.log_id.index })
    }

    fn is_waiting(&self) -> bool {
        self.running.is_none() && !self.tasks.is_empty()
    }

    fn is_idle(&self) -> bool {
        self.running.is_none() && self.tasks.is_empty()
    }
}

impl Scheduler {
    /// Starts with an empty state.
    pub fn new(task_context: TaskContext, budgets: Budgets) -> Scheduler {
        Scheduler {
            task_context,
            budgets,
            state: State::default(),
            queues: Vec::new(),
            waiting: BTreeMap::new(),
            busy: BTreeSet::new(),
            unpublished: BTreeSet::new(),
            queued_bytes: 0,
            tickets: 0,
            buffer: ReorderBuffer::new(None, [0; 32]),
            barriers: VecDeque::new(),
            removals: Vec::new(),
            removal_excess: 0,
            announced_term: 0,
            output: Output::default(),
        }
    }

    /// Event: the next entry is committed.
    ///
    /// # Errors
    /// This node can't apply the entry, and must stop.
    pub fn commit(&mut self, entry: &Entry, decision: GateDecision, routed_at: Instant) -> Result<(), LocalFault> {
        let before = self.state.context();
        let Routed { now, id, links, outcome, created, mut tasks, is_tick } =
            route(&mut self.state.cluster, &self.state.mounts, &*self.task_context.compiler, entry, decision)?;
        self.output.is_changed = true;
        self.output.wakes_all |= created.is_some() || matches!(outcome, Some(Outcome::Change(_)));
        if let Some((at, mount)) = created {
            let queue = self.new_queue(Arc::new(mount));
            self.state.mounts.insert(at, queue.mount.clone());
            self.queues.insert(at, queue);
            self.index_queues();
        }
        if is_tick {
            tasks.extend(self.may_be_due(now.time_ms).map(|at| (at, Task::Tick)));
        }
        self.buffer.push(now.log_id, id, 1 + tasks.len());
        let finished = self.buffer.complete(now.log_id.index, None, links, outcome);
        self.report(finished);
        for (position, task) in tasks {
            self.enqueue(QueuedTask { task, now, before, routed_at, position, id });
        }
        Ok(())
    }

    /// The positions of the modules that have a due request, or could have one after their pending tasks. Most ticks concern
    /// few modules, and shouldn't wake a thread for the others.
    fn may_be_due(&self, now_ms: u64) -> impl Iterator<Item = usize> {
        let candidates: BTreeSet<usize> =
            self.state.mounts.due(now_ms).chain(self.unpublished.union(&self.busy).copied()).collect();
        let current = candidates.into_iter().take_while(|at| *at < self.state.mounts.len());
        current.filter(move |at| !self.queues[*at].is_idle() || self.queues[*at].mount.is_due(now_ms))
    }

    fn new_queue(&mut self, mount: Arc<Mount>) -> Queue {
        let (id, tasks, base_number) = (self.next_ticket(), VecDeque::new(), self.base_number());
        Queue { id, mount, tasks, bytes: 0, running: None, turn: 0, was_slow: false, last_tick: 0, base_number }
    }

    /// Must follow every change of the queues' positions.
    fn index_queues(&mut self) {
        let waiting = self.queues.iter().enumerate().filter(|(_, queue)| queue.is_waiting());
        self.waiting = waiting.map(|(at, queue)| (queue.turn, at)).collect();
        self.busy = (0..self.queues.len()).filter(|at| !self.queues[*at].is_idle()).collect();
        self.queued_bytes = self.queues.iter().map(|queue| queue.bytes).sum();
        self.unpublished = (0..self.state.mounts.len()).collect();
    }

    fn enqueue(&mut self, mut queued: QueuedTask) {
        let (at, index, turn) = (queued.position, queued.now.log_id.index, self.next_ticket());
        let module_bytes = self.queues[at].bytes;
        let is_over_budget = module_bytes > 0
            && (module_bytes >= self.budgets.module_batches || self.queued_bytes() >= self.budgets.all_batches);
        let removal = match &mut queued.task {
            Task::Run(batch, _) if is_over_budget => {
                *batch = None;
                None
            }
            Task::Remove { reports_number } => Some(*reports_number),
            _ => None,
        };
        let queue = &mut self.queues[at];
        if queue.is_idle() {
            queue.turn = turn;
            self.waiting.insert(turn, at);
            self.busy.insert(at);
        }
        if matches!(queued.task, Task::Tick) {
            queue.last_tick = index;
        }
        queue.bytes += queued.task.bytes();
        self.queued_bytes += queued.task.bytes();
        queue.tasks.push_back(queued);
        self.unpublished.insert(at);
        if let Some(reports_number) = removal {
            // The module still runs its earlier tasks, but nobody sees it any more.
            self.state.mounts.remove(at);
            let queue = self.queues.remove(at);
            let removal = PendingRemoval { queue: queue.id, index, base_number: self.base_number() };
            self.removals.extend(reports_number.then_some(removal));
            self.queues.push(queue);
            self.index_queues();
            self.output.wakes_all = true;
        }
    }

    /// The position of the queue that runs next. Modules whose last job was slow count only if `may_be_slow`.
    fn next_ready(&self, may_be_slow: bool) -> Option<usize> {
        let is_ready = |queue: &Queue| {
            let has_its_number = self.removals.iter().all(|removal| removal.index > queue.mount.since);
            has_its_number && (may_be_slow || !queue.was_slow)
        };
        self.waiting.values().copied().find(|at| is_ready(&self.queues[*at]))
    }

    pub fn has_job(&self, may_be_slow: bool) -> bool {
        self.next_ready(may_be_slow).is_some()
    }

    /// Event: a thread is free. The job must be returned to [`Scheduler::job_done`].
    pub fn start_job(&mut self, may_be_slow: bool, lists_writes: bool) -> Option<Job> {
        let at = self.next_ready(may_be_slow)?;
        let queue = &mut self.queues[at];
        self.waiting.remove(&queue.turn);
        let first = queue.tasks[0].now.log_id.index;
        let mut barriers = self.barriers.iter().map(|barrier| barrier.state.applied_index());
        let last = barriers.find(|index| *index >= first).unwrap_or(u64::MAX);
        let count =
            queue.tasks.iter().take(limit!(JOB_TASKS_MAX)).take_while(|task| task.now.log_id.index <= last).count();
        queue.running = queue.lag().map(|lag| Lag { tasks: count, ..lag });
        let tasks: VecDeque<QueuedTask> = queue.tasks.drain(..count).collect();
        let bytes = tasks.iter().map(|queued| queued.task.bytes()).sum();
        let (mount, effects) = (Mount::clone(&queue.mount), Effects::new(lists_writes));
        Some(Job { queue: queue.id, position: at, mount, tasks, bytes, completed: Vec::with_capacity(count), effects })
    }

    /// Event: a job has run some of its tasks.
    pub fn job_done(&mut self, job: Job, was_slow: bool) {
        let Job { queue: id, position, mount, tasks, bytes, completed, effects } = job;
        let (mount, turn, has_several_modules) = (Arc::new(mount), self.next_ticket(), self.has_several_modules());
        let unmoved = self.queues.get(position).filter(|queue| queue.id == id).map(|_| position);
        let Some(at) = unmoved.or_else(|| self.queues.iter().position(|queue| queue.id == id)) else {
            // A snapshot has replaced the state since the job began.
            return self.output.discarded.push(mount);
        };
        let queue = &mut self.queues[at];
        (queue.running, queue.turn, queue.was_slow) = (None, turn, was_slow);
        self.unpublished.insert(at);
        let old = std::mem::replace(&mut queue.mount, mount.clone());
        self.output.discarded.extend((old.restored != mount.restored).then_some(old));
        let left: usize = tasks.iter().map(|queued| queued.task.bytes()).sum();
        (queue.bytes, self.queued_bytes) = (queue.bytes - bytes + left, self.queued_bytes - bytes + left);
        tasks.into_iter().rev().for_each(|queued| queue.tasks.push_front(queued));
        self.waiting.extend(queue.is_waiting().then_some((turn, at)));
        if queue.is_idle() {
            self.busy.remove(&at);
        }
        let Some(last) = completed.last().map(|completed| completed.index) else { return };
        for barrier in self.barriers.iter_mut().filter(|barrier| barrier.state.applied_index() >= last) {
            if let Some(at) = barrier.queues.iter().position(|queue| *queue == id) {
                barrier.state.mounts.set(at, mount.clone());
            }
        }
        // A module that is alone can't get ahead of the cluster's chain.
        if has_several_modules {
            let digest = |done: &Completed| Some((TaskId::new(done.index, mount.path()), done.digest?));
            self.output.digests.extend(completed.iter().filter_map(digest));
        }
        if at >= self.state.mounts.len() && queue.tasks.is_empty() {
            self.queues.remove(at);
            self.index_queues();
            self.number_after(id, mount.first_command);
            self.output.discarded.push(mount);
        }
        for Completed { index, position, links, outcome, .. } in completed {
            let finished = self.buffer.complete(index, Some(position), links, outcome);
            self.report(finished);
        }
        self.output.is_changed = true;
        self.output.wakes_all |= effects.written.is_none();
        self.output.written.extend(effects.written.into_iter().flatten());
    }

    /// A removed module has finished, and `number` would have been its next command's. Command numbers only grow, so
    /// everything after its removal must count on from there.
    fn number_after(&mut self, queue: u64, number: u64) {
        let Some(at) = self.removals.iter().position(|removal| removal.queue == queue) else { return };
        let PendingRemoval { index, base_number, .. } = self.removals.remove(at);
        let excess = number.saturating_sub(base_number);
        let raise = |number: &mut u64, base_number: u64| *number = (base_number + excess).max(*number);
        for queue in self.queues.iter_mut().filter(|queue| queue.mount.since > index) {
            raise(&mut Arc::make_mut(&mut queue.mount).first_command, queue.base_number);
        }
        for barrier in self.barriers.iter_mut().filter(|barrier| barrier.state.applied_index() >= index) {
            raise(&mut barrier.state.cluster.first_command, barrier.base_number);
        }
        let base_number = self.base_number();
        raise(&mut self.state.cluster.first_command, base_number);
        self.removal_excess = self.removal_excess.max(excess);
    }

    /// The cluster's command number without the increases by [`Scheduler::number_after`], whose timing varies.
    fn base_number(&self) -> u64 {
        self.state.first_command - self.removal_excess
    }

    fn report(&mut self, finished: Option<Finished>) {
        match finished {
            Some((id, log_id, Outcome::Responses(replies))) => {
                self.output.responses.push(AppliedBatch { id, log_id, replies });
            }
            Some((id, log_id, Outcome::Change(result))) => {
                self.output.changes.push(
                    ChangeResult { id, index: log_id.index, result }.logged(self.task_context.last_index_at_start),
                );
                self.output.wakes_all = true;
            }
            Some((.., Outcome::SomeResponses(..))) => unreachable!("they are merged into the batch's responses"),
            None => {}
        }
    }

    /// Event: somebody needs the state of all modules at the last routed entry. `on_reached` is dropped if a snapshot
    /// replaces the state first.
    pub fn request_barrier(&mut self, on_reached: OnBarrier) {
        let current = &self.queues[..self.state.mounts.len()];
        let queues = current.iter().map(|queue| queue.id).collect();
        let mounts = current.iter().map(|queue| queue.mount.clone()).collect();
        let state = State { mounts, ..self.state.clone() };
        self.barriers.push_back(Barrier { state, queues, base_number: self.base_number(), on_reached });
    }

    /// Event: a snapshot was loaded. It replaces the state and all queues, unless its entries were routed already.
    pub fn install(&mut self, ConsistentState { state, digest }: ConsistentState) {
        if state.applied_index() < self.state.next_index() {
            return;
        }
        self.buffer = ReorderBuffer::new(state.applied, digest);
        self.state = state;
        self.barriers.clear();
        self.removals.clear();
        self.removal_excess = 0;
        let queues = self.state.mounts.clone().iter().map(|mount| self.new_queue(mount.clone())).collect();
        self.output.discarded.extend(std::mem::replace(&mut self.queues, queues).into_iter().map(|queue| queue.mount));
        self.index_queues();
        (self.output.is_replaced, self.output.is_changed, self.output.wakes_all) = (true, true, true);
    }

    /// Returns what must be done about the events since the last call. The order is part of the guarantees:
    ///
    /// - A digest mismatch is known before any result that it affects is visible.
    /// - A write is readable before it is acknowledged, even by a stale read.
    /// - When a term is announced, every earlier entry has had its result reported, is listed as unfinished, or was
    ///   replaced by a snapshot. The term rule depends on this (`host/raft/src/entries/in_flight.rs`).
    pub fn actions(&mut self) -> Vec<Action> {
        let Output { is_replaced, is_changed, written, wakes_all, digests, responses, changes, discarded } =
            std::mem::take(&mut self.output);
        let (mut actions, mut reached) = (Vec::new(), Vec::new());
        if is_replaced {
            actions.push(Action::Replaced);
            actions.extend(self.buffer.settled.map(|log_id| Action::Settled(log_id, self.buffer.digest)));
        }
        loop {
            let (settled, digest) = (self.buffer.settled, self.buffer.digest);
            while let Some(Barrier { state, on_reached, .. }) =
                self.barriers.pop_front_if(|barrier| barrier.state.applied == settled)
            {
                reached.push(Action::BarrierReached(on_reached, Box::new(ConsistentState { state, digest })));
            }
            let Some(log_id) = self.buffer.settle() else { break };
            actions.push(Action::Settled(log_id, self.buffer.digest));
        }
        if !digests.is_empty() {
            actions.push(Action::TasksFinished(digests));
        }
        if is_changed {
            actions.push(Action::Publish(self.readable_state(), (!wakes_all).then_some(written)));
        }
        actions.extend(responses.into_iter().map(Action::Respond));
        actions.extend(changes.into_iter().map(Action::Changed));
        let term = self.state.applied.map_or(0, |applied| applied.leader_id.term);
        if term > self.announced_term {
            self.announced_term = term;
            actions.push(Action::TermBegan(term, self.buffer.unfinished()));
        }
        actions.append(&mut reached);
        if !discarded.is_empty() {
            actions.push(Action::Discard(discarded));
        }
        actions
    }

    fn readable_state(&mut self) -> Arc<State> {
        for &at in std::mem::take(&mut self.unpublished).range(..self.state.mounts.len()) {
            let queue = &self.queues[at];
            let mount = match queue.lag() {
                None => queue.mount.clone(),
                lag => Arc::new(Mount { lag, ..Mount::clone(&queue.mount) }),
            };
            self.state.mounts.set(at, mount);
        }
        self.state.settled_digest = (self.buffer.settled == self.state.applied).then_some(self.buffer.digest);
        Arc::new(self.state.clone())
    }

    /// The index of the entry that [`Scheduler::commit`] expects.
    pub fn next_index(&self) -> u64 {
        self.state.next_index()
    }

    /// Whether no further entry may be committed until the slowest module has advanced. The batcher's admission control
    /// keeps queues short, so this happens only on a node that is hundreds of thousands of entries behind the others.
    pub fn is_full(&self) -> bool {
        self.buffer.bytes() >= self.budgets.unsettled
    }

    pub fn is_idle(&self) -> bool {
        self.busy.is_empty()
    }

    /// Whether a job could have to wait if another one occupied the only thread.
    pub fn has_several_modules(&self) -> bool {
        self.queues.len() > 1
    }

    /// Whether a queued task has left its batch in the log.
    pub fn has_batches_in_log(&self) -> bool {
        self.queues.iter().flat_map(|queue| &queue.tasks).any(|queued| matches!(queued.task, Task::Run(None, _)))
    }

    /// The size of the batches in all queues.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    fn next_ticket(&mut self) -> u64 {
        self.tickets += 1;
        self.tickets
    }
}
