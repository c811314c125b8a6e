//! Runs batches of queries on a published state. They have their own thread pool, so they run concurrently with apply.

mod fair_queue;
pub(crate) mod subscribers;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::module::split;
use crate::query::fair_queue::FairQueue;
use crate::{Mount, State};
use raftlet_platform::thread::{self, Condvar};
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
    done: oneshot::Sender<Result<QueryResults, String>>,
}

/// The responses and, for a subscription, the read set of each query.
pub type QueryResults = (BatchReplies, Vec<ReadSet>);

/// Threads per CPU. There are several, so that slow modules don't block the queries of others.
const THREADS: usize = 4;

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

    /// The main loop of a query thread.
    fn work(&self) {
        let mut queue = self.queue();
        while !self.is_stopped.load(Relaxed) {
            let Some((module, job)) = queue.take() else {
                self.changed.wait(&mut queue);
                continue;
            };
            drop(queue);
            let result = catch_unwind(AssertUnwindSafe(|| run(&job.state, &job.batch, &job.run)));
            let _ = job.done.send(result.unwrap_or_else(|_| Err("a query thread panicked".into())));
            queue = self.queue();
            queue.done(module);
        }
    }
}

impl Queries {
    /// Starts a pool for this many CPUs.
    pub fn start(processors: usize) -> io::Result<Queries> {
        let (queue, changed) = (Mutex::new(FairQueue::new(processors)), Condvar::default());
        let jobs = Arc::new(Jobs { queue, changed, is_stopped: AtomicBool::new(false) });
        for i in 0..processors * THREADS {
            let jobs = jobs.clone();
            thread::spawn_with_stack(&format!("query-{i}"), STACK_BYTES + HOST_STACK_BYTES, move || jobs.work())?;
        }
        Ok(Queries { _shutdown: Arc::new(ShutdownGuard(jobs.clone())), jobs })
    }

    /// Runs the selected queries of an archived batch on `state`. An error is a local fault, not a failure of the
    /// queries.
    pub async fn run(&self, state: Arc<State>, batch: Bytes, run: Run) -> Result<QueryResults, String> {
        let (done, result) = oneshot::channel();
        let module = state.queue_key_of_batch(&batch);
        self.jobs.queue().push(module, Job { state, batch, run, done });
        self.jobs.changed.notify_one();
        result.await.map_err(|_| "the query threads have stopped".to_string())?
    }
}

fn run(state: &State, bytes: &[u8], run: &Run) -> Result<QueryResults, String> {
    let text = |fault: LocalFault| fault.to_string();
    // The batch was validated on arrival, so an error here is a local fault.
    let batch = ValidBatch::new(bytes).map_err(|error| format!("a batch of queries is {error}"))?;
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
        replies.map(|replies| (replies, recorded)).map_err(|e| e.to_string())
    };
    let read_set = |mount: usize, recorded: &RecordedReads, position: u32| ReadSet {
        module: state.mounts[mount].path().into(),
        ..recorded.take(position)
    };
    if let Some((at, local)) = state.single_owner(batch) {
        let local = if let Some(local) = &local { split::valid(ValidBatch::new(local)).map_err(text)? } else { batch };
        let (replies, recorded) = run_on_module(at, local, &run.positions.clone().collect::<Vec<u32>>())?;
        let read_sets = run.positions.clone().filter(|_| run.is_followed);
        return Ok((replies, read_sets.map(|position| read_set(at, &recorded, position)).collect()));
    }
    let mut replies = vec![CommandReply::Failed(Failure::NoModule); run.positions.len()];
    let mut read_sets = vec![ReadSet::default(); if run.is_followed { replies.len() } else { 0 }];
    for part in state.split(batch.get(), run.positions.clone()) {
        let local = split::valid(ValidBatch::part(&part.batch, &part.positions)).map_err(text)?;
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
