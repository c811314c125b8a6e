//! The threads that apply entries, and the only lock between them. A thread that has an event takes the lock, passes
//! the event to the scheduler, and performs the resulting actions, so actions never overtake each other. Jobs run
//! without the lock.
//!
//! With one module, the thread `apply` runs short jobs itself, which saves a context switch. With several, workers do:
//! one per CPU, and more while long jobs keep others waiting.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use raftlet_disk::failpoint;
use raftlet_entry::Entry;
use raftlet_platform::mpsc::Receiver;
use raftlet_platform::thread::{self, Condvar};
use raftlet_program::LocalFault;
use tokio::sync::watch;

use super::AppliedBatch;
use super::feed::{Feed, Work};
use super::job::Job;
use super::scheduler::{Action, Budgets, Scheduler};
use super::state_machine::THREAD_STACK_BYTES;
use crate::crash_marker::MARKERS;
use crate::divergence::gate::{APPLY_THREAD, GateDecision};
use crate::{ApplyObserver, Backlog, ChangeResult, Gate, Mount, State, Subscribers, TaskContext};

/// A job starts no further task after this long, so that its responses go out and another module gets its turn.
const TIME_SLICE: Duration = Duration::from_millis(5);
/// A job that takes this long is slow, and no longer counts as occupying a CPU: the kernel then shares that with others.
const SLOW: Duration = Duration::from_millis(10);
/// After this long, the thread `apply` leaves the only module's jobs to a worker, so that it can route another module's
/// deployment.
const INLINE_MAX: Duration = Duration::from_millis(200);
/// Workers that modules with slow jobs can't have.
const RESERVED_WORKERS: usize = 2;
/// Instances that workers must leave for others: precompilation, snapshot installation and dry runs.
const OTHER_INSTANCES: usize = 3;
/// An additional worker exits after it has been idle for this long.
const IDLE: Duration = Duration::from_secs(2);
/// The interval at which a failed log read is retried, and a discarded module is checked for readers.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PANICKED: &str = "an apply thread panicked";

/// Where the actions go, and where entries come from that weren't kept in memory.
pub(super) struct Ports {
    pub view: watch::Sender<Arc<State>>,
    pub sink: Arc<dyn ApplyObserver>,
    pub subscribers: Arc<Subscribers>,
    pub gate: Arc<Gate>,
    pub backlog: Arc<dyn Backlog>,
    /// Set when the node must stop.
    pub fault: watch::Sender<Option<String>>,
}

pub(super) struct Pool {
    ports: Ports,
    task_context: TaskContext,
    cpus: usize,
    workers_max: usize,
    shared: Mutex<Shared>,
    work_arrived: Condvar,
}

struct Shared {
    scheduler: Scheduler,
    /// No further entry is routed until all modules are idle.
    is_draining: bool,
    is_stopped: bool,
    /// A bit for each worker. Its position is the number of the worker's crash marker.
    workers: u32,
    /// The workers that are running a job, and since when. The oldest comes first.
    running: Vec<(usize, Instant)>,
    /// Whether an idle worker is waiting for [`Pool::until_cpu_is_free`].
    has_standby: bool,
}

type Locked<'a> = MutexGuard<'a, Shared>;

impl Shared {
    fn accepts_entries(&self) -> bool {
        !self.scheduler.is_full() && (!self.is_draining || self.scheduler.is_idle())
    }
}

impl Pool {
    /// Starts the thread `apply`. All threads end after their current job once `incoming` is closed.
    pub fn start(ports: Ports, task_context: TaskContext, incoming: Receiver<Work>) -> std::io::Result<()> {
        let workers_max = task_context.compiler.runs_max().saturating_sub(OTHER_INSTANCES).clamp(2, MARKERS - 1);
        let cpus = thread::cpus().clamp(2, workers_max);
        let shared = Mutex::new(Shared {
            scheduler: Scheduler::new(task_context.clone(), Budgets::default()),
            is_draining: false,
            is_stopped: false,
            workers: 0,
            running: Vec::new(),
            has_standby: false,
        });
        let pool = Arc::new(Pool { ports, task_context, cpus, workers_max, shared, work_arrived: Condvar::default() });
        pool.spawn("apply".into(), move |pool| pool.receive(&incoming))
    }

    /// Starts a thread that stops the node if it fails.
    fn spawn(
        self: &Arc<Self>,
        name: String,
        main: impl FnOnce(&Arc<Pool>) -> Result<(), LocalFault> + Send + 'static,
    ) -> std::io::Result<()> {
        let pool = self.clone();
        let run = move || match catch_unwind(AssertUnwindSafe(|| main(&pool))) {
            Ok(Ok(())) => {}
            Ok(Err(fault)) => pool.stop(Some(fault.to_string())),
            Err(_) => pool.stop(Some(PANICKED.into())),
        };
        thread::spawn_with_stack(&name, THREAD_STACK_BYTES, run)
    }

    /// Works on an entry. A failure is recorded at once, before any other thread can notice it and end the process.
    fn counting_failure<T>(&self, work: impl FnOnce() -> Result<T, LocalFault>) -> Result<T, LocalFault> {
        let result = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(LocalFault(PANICKED.into())));
        result.inspect_err(|_| self.ports.gate.failed())
    }

    fn stop(&self, fault: Option<String>) {
        self.lock().is_stopped = true;
        self.work_arrived.notify_all();
        if let Some(reason) = fault {
            tracing::error!("{reason}");
            self.ports.fault.send_replace(Some(reason));
        }
    }

    fn lock(&self) -> Locked<'_> {
        // After a panic, `is_stopped` keeps the other threads from going on.
        self.shared.lock()
    }

    /// The main loop of the thread `apply`.
    fn receive(self: &Arc<Self>, incoming: &Receiver<Work>) -> Result<(), LocalFault> {
        let mut feed = Feed::new(self.ports.backlog.clone());
        let accepts = || self.ports.gate.is_open() && self.lock().accepts_entries();
        let mut next_index = 0;
        while let Some(work) = feed.next(incoming, next_index, accepts) {
            let mut shared = self.lock();
            if shared.is_stopped {
                break;
            }
            let done = match work {
                Work::Apply(entries, done) => self.route(&mut shared, &entries).map(|()| done)?,
                Work::Install(state, done) => {
                    shared.scheduler.install(*state);
                    Some(done)
                }
                Work::Barrier(on_reached) => {
                    shared.scheduler.request_barrier(on_reached);
                    None
                }
            };
            let began = Instant::now();
            // Reading a batch from the log again can fail until this thread has installed a snapshot.
            while !shared.scheduler.has_several_modules()
                && !shared.scheduler.has_batches_in_log()
                && began.elapsed() < INLINE_MAX
                && let Some(job) = shared.scheduler.start_job(true, self.ports.subscribers.has_subscribers())
            {
                shared = self.run(shared, job, APPLY_THREAD)?;
            }
            self.perform(&mut shared);
            self.wake_worker(&mut shared);
            next_index = shared.scheduler.next_index();
            drop(shared);
            // The receiver may have stopped waiting.
            let _ = done.map(|done| done.send(()));
        }
        self.stop(None);
        Ok(())
    }

    /// Commits entries as far as they may pass. The rest stays in the log, where `feed.rs` finds it again.
    fn route(&self, shared: &mut Shared, entries: &[Entry]) -> Result<(), LocalFault> {
        let (gate, routed_at) = (&self.ports.gate, Instant::now());
        for entry in entries {
            let runs_alone = gate.must_run_alone(entry);
            shared.is_draining |= runs_alone;
            if !shared.accepts_entries() {
                break;
            }
            shared.is_draining = runs_alone;
            let decision = gate.admit(entry);
            if decision == GateDecision::Hold {
                break;
            }
            self.counting_failure(|| shared.scheduler.commit(entry, decision, routed_at))?;
            gate.end(APPLY_THREAD);
            if decision == GateDecision::Checkpoint {
                let gate = gate.clone();
                shared.scheduler.request_barrier(Box::new(move |state| gate.checkpoint(state)));
            }
        }
        Ok(())
    }

    /// Runs a job for one time slice, without the lock, and reports it.
    fn run<'a>(&'a self, shared: Locked<'a>, mut job: Job, thread: usize) -> Result<Locked<'a>, LocalFault> {
        drop(shared);
        let began = Instant::now();
        let took = loop {
            self.ports.gate.begin(thread, job.next_entry().expect("a task is left"));
            let has_run = self.counting_failure(|| job.step(&self.task_context, &*self.ports.backlog))?;
            self.ports.gate.end(thread);
            if !has_run {
                thread::sleep(POLL_INTERVAL);
            }
            let took = began.elapsed();
            if took >= TIME_SLICE || job.tasks.is_empty() {
                break took;
            }
        };
        self.task_context.metrics.apply_seconds.observe(took.as_secs_f64());
        let mut shared = self.lock();
        shared.scheduler.job_done(job, took >= SLOW);
        self.perform(&mut shared);
        Ok(shared)
    }

    fn perform(&self, shared: &mut Shared) {
        let Ports { view, sink, subscribers, gate, .. } = &self.ports;
        for action in shared.scheduler.actions() {
            match action {
                Action::Replaced => {
                    sink.replaced();
                    failpoint!("snapshot.before-swap");
                }
                Action::Settled(log_id, digest) => gate.settled(log_id, &digest),
                Action::TasksFinished(digests) => {
                    let mut history = gate.modules();
                    digests.into_iter().for_each(|(task, digest)| history.record(task, digest));
                }
                Action::Publish(state, written) => {
                    view.send_replace(state);
                    match written {
                        Some(written) => subscribers.notify(written),
                        None => subscribers.notify_all(),
                    }
                }
                Action::Respond(AppliedBatch { id, .. }) | Action::Changed(ChangeResult { id, .. })
                    if gate.may_serve().is_err() =>
                {
                    sink.withheld(id);
                }
                Action::Respond(AppliedBatch { id, log_id, replies }) => {
                    id.span().in_scope(|| sink.applied(id, log_id, replies));
                }
                Action::Changed(result) => sink.changed(result),
                Action::TermBegan(term, unfinished) => sink.term_began(term, &unfinished),
                Action::BarrierReached(on_reached, state) => on_reached(*state),
                Action::Discard(mounts) => free_in_background(mounts),
            }
        }
    }

    fn may_start_slow_job(&self, shared: &Shared) -> bool {
        shared.running.len() < self.workers_max.saturating_sub(RESERVED_WORKERS).max(self.cpus)
    }

    /// The time until fewer jobs than CPUs are running that aren't slow yet, unless one ends first.
    fn until_cpu_is_free(&self, shared: &Shared) -> Duration {
        let oldest_of_newest = shared.running.iter().rev().nth(self.cpus - 1);
        oldest_of_newest.map_or(Duration::ZERO, |(_, since)| SLOW.saturating_sub(since.elapsed()))
    }

    /// Makes sure that a worker will take the next job, if there is one.
    fn wake_worker(self: &Arc<Self>, shared: &mut Shared) {
        let is_awaited = shared.has_standby && !self.until_cpu_is_free(shared).is_zero();
        if is_awaited || !shared.scheduler.has_job(self.may_start_slow_job(shared)) {
            return;
        }
        let workers = shared.workers.count_ones() as usize;
        if workers > shared.running.len() {
            self.work_arrived.notify_one();
        } else if workers < self.workers_max {
            let thread = (1..MARKERS).find(|thread| shared.workers & 1 << thread == 0).expect("a marker is free");
            match self.spawn(format!("module-{thread}"), move |pool| pool.work(thread)) {
                Ok(()) => shared.workers |= 1 << thread,
                Err(e) => tracing::warn!("can't start another apply thread, so modules may delay each other: {e}"),
            }
        }
    }

    /// The main loop of a worker.
    fn work(self: &Arc<Self>, thread: usize) -> Result<(), LocalFault> {
        let (mut shared, mut idle_since) = (self.lock(), Instant::now());
        while !shared.is_stopped {
            let may_be_slow = self.may_start_slow_job(&shared);
            let has_job = shared.scheduler.has_job(may_be_slow);
            let delay = self.until_cpu_is_free(&shared);
            if has_job && delay.is_zero() {
                let job = shared.scheduler.start_job(may_be_slow, self.ports.subscribers.has_subscribers());
                shared.running.push((thread, Instant::now()));
                self.wake_worker(&mut shared);
                shared = self.run(shared, job.expect("it has one"), thread)?;
                shared.running.retain(|(worker, _)| *worker != thread);
                idle_since = Instant::now();
            } else if has_job && !shared.has_standby {
                shared.has_standby = true;
                self.work_arrived.wait_for(&mut shared, delay);
                shared.has_standby = false;
            } else if shared.workers.count_ones() as usize <= self.cpus {
                self.work_arrived.wait(&mut shared);
            } else if idle_since.elapsed() < IDLE {
                self.work_arrived.wait_for(&mut shared, IDLE);
            } else {
                break;
            }
        }
        shared.workers &= !(1 << thread);
        Ok(())
    }
}

/// Freeing a large store takes long, so another thread holds on to these modules until nobody else does.
fn free_in_background(mounts: Vec<Arc<Mount>>) {
    let free = move || {
        for mount in mounts {
            while Arc::strong_count(&mount) > 1 {
                thread::sleep(POLL_INTERVAL);
            }
        }
    };
    drop(thread::spawn("free", free));
}
