//! Runs batches of queries on a published state. They have their own thread pool, so they run concurrently with apply.

mod fair_queue;
pub(crate) mod subscribers;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::module::split;
use crate::query::fair_queue::FairQueue;
use crate::{Mount, State};
use raftlet_platform::thread::{self, Condvar};
use raftlet_program::MIXED_QUEUES;
use raftlet_program::{
    BatchReplies, CommandReply, Failure, LocalFault, QueryBounds, ReadSet, ReadStore, RecordedReads, RecordingStore,
    Run, STACK_BYTES, ValidBatch,
};

/// Unlike a command, a query can have a time limit, because its result is not replicated.
const QUERY_TIME_MAX: Duration = Duration::from_secs(2);
const HOST_STACK_BYTES: usize = 4 << 20;

struct Job {
    state: Arc<State>,
    batch: Bytes,
    run: Run,
    done: oneshot::Sender<Result<QueryResults, LocalFault>>,
}

/// The responses and, for a subscription, the read set of each query.
pub type QueryResults = (BatchReplies, Vec<ReadSet>);

/// A longer run counts as slow.
const QUICK: Duration = Duration::from_millis(100);

/// The query thread pool. Cloning is cheap, and the threads exit when the last clone is dropped.
#[derive(Clone)]
pub struct Queries {
    jobs: Arc<Jobs>,
    _shutdown: Arc<ShutdownGuard>,
}

struct Jobs {
    queue: Mutex<FairQueue<Job>>,
    changed: Condvar,
    is_stopped: AtomicBool,
    /// Changed only under the lock.
    threads: AtomicUsize,
}

/// Stops the threads when it is dropped.
struct ShutdownGuard(Arc<Jobs>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Relaxed);
        let _queue = self.0.queue();
        self.0.changed.notify_all();
    }
}

impl Jobs {
    fn queue(&self) -> MutexGuard<'_, FairQueue<Job>> {
        self.queue.lock()
    }

    fn spawn(self: &Arc<Self>) -> io::Result<()> {
        let (jobs, number) = (self.clone(), self.threads.load(Relaxed));
        thread::spawn_with_stack(&format!("query-{number}"), STACK_BYTES + HOST_STACK_BYTES, move || jobs.work())?;
        self.threads.store(number + 1, Relaxed);
        Ok(())
    }

    /// Finds a thread for the next job. If none can be started, the job waits for a busy one.
    fn wake(self: &Arc<Self>, queue: MutexGuard<'_, FairQueue<Job>>) {
        if queue.needs_more_than(self.threads.load(Relaxed)) {
            drop(self.spawn());
        } else if queue.has_next() {
            drop(queue);
            self.changed.notify_one();
        }
    }

    /// The main loop of a query thread.
    fn work(self: &Arc<Self>) {
        let mut queue = self.queue();
        while !self.is_stopped.load(Relaxed) {
            let Some((module, job)) = queue.take() else {
                self.changed.wait(&mut queue);
                continue;
            };
            self.wake(queue);
            let began = Instant::now();
            let result = catch_unwind(AssertUnwindSafe(|| run(&job.state, &job.batch, &job.run)));
            let _ = job.done.send(result.unwrap_or_else(|_| Err(LocalFault("a query thread panicked".into()))));
            queue = self.queue();
            queue.done(module, began.elapsed() > QUICK);
        }
    }
}

impl Queries {
    /// Starts a pool for this many CPUs.
    pub fn start(processors: usize) -> io::Result<Queries> {
        let (queue, changed) = (Mutex::new(FairQueue::new(processors)), Condvar::default());
        let jobs = Arc::new(Jobs { queue, changed, is_stopped: AtomicBool::new(false), threads: AtomicUsize::new(0) });
        jobs.spawn()?;
        Ok(Queries { _shutdown: Arc::new(ShutdownGuard(jobs.clone())), jobs })
    }

    /// Runs the selected queries of an archived batch on `state`. An error is a local fault, not a failure of the
    /// queries.
    pub async fn run(&self, state: Arc<State>, batch: Bytes, run: Run) -> Result<QueryResults, LocalFault> {
        let (done, result) = oneshot::channel();
        let module = state.queue_key_of_batch(&batch).map(|key| key.max(MIXED_QUEUES));
        {
            let mut queue = self.jobs.queue();
            queue.push(module, Job { state, batch, run, done });
            self.jobs.wake(queue);
        }
        result.await.map_err(|_| LocalFault("the query threads have stopped".into()))?
    }
}

fn run(state: &State, bytes: &[u8], run: &Run) -> Result<QueryResults, LocalFault> {
    // The batch was validated on arrival, so an error here is a local fault.
    let batch = ValidBatch::new(bytes).map_err(|error| LocalFault(format!("a batch of queries is {error}")))?;
    let bounds = QueryBounds {
        id: run.id,
        timeout: QUERY_TIME_MAX,
        reply_bytes_max: run.reply_bytes_max,
        memory_bytes_max: run.memory_bytes_max,
    };
    let run_on_module = |mount: usize, batch: ValidBatch<'_>, positions: &[u32]| {
        let context = state.context_of(mount).guest_context(&state.mounts[mount]);
        let _span = state.mounts[mount].span().entered();
        let Mount { module, map, .. } = &*state.mounts[mount];
        let (store, recorded): (Box<dyn ReadStore>, _) = if run.is_followed {
            let (store, recorded) = RecordingStore::new(map.clone());
            (Box::new(store), recorded)
        } else {
            (Box::new(map.clone()), RecordedReads::default())
        };
        let replies = module.compiled.query(&context, batch, positions, store, bounds);
        replies.map(|replies| (replies, recorded))
    };
    let read_set = |mount: usize, recorded: &RecordedReads, position: u32| ReadSet {
        module: state.mounts[mount].path().into(),
        ..recorded.take(position)
    };
    if let Some((at, local)) = state.single_owner(batch) {
        let local = if let Some(local) = &local { split::valid(ValidBatch::new(local))? } else { batch };
        let (replies, recorded) = run_on_module(at, local, &run.positions.clone().collect::<Vec<u32>>())?;
        let read_sets = run.positions.clone().filter(|_| run.is_followed);
        return Ok((replies, read_sets.map(|position| read_set(at, &recorded, position)).collect()));
    }
    let mut replies = vec![CommandReply::Failed(Failure::NoModule); run.positions.len()];
    let mut read_sets = vec![ReadSet::default(); if run.is_followed { replies.len() } else { 0 }];
    for part in state.split(batch.get(), run.positions.clone()) {
        let local = split::valid(ValidBatch::part(&part.batch, &part.positions))?;
        let (results, recorded) = run_on_module(part.mount, local, &[])?;
        for (local, (position, reply)) in (0..).zip(part.positions.iter().zip(results.into_each())) {
            replies[*position] = reply;
            if run.is_followed {
                read_sets[*position] = read_set(part.mount, &recorded, local);
            }
        }
    }
    Ok((BatchReplies::Each(replies), read_sets))
}
