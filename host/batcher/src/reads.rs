//! Batches queries. All queries that wait for a module share one ReadIndex round and one module instance.
//!
//! A query joins only a round that starts after it arrived, so it sees every write that was acknowledged before
//! (Ongaro's thesis, §6.4). Queries are scheduled fairly, so a client that sends many delays only itself
//! (`reads/fair_queue.rs`). A query has no effects, so it can always be rejected safely. `reads/batches.rs` handles
//! batches that clients have assembled.

mod batches;
mod fair_queue;
mod read_index;
mod sources;

use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use raftlet_machine::{Batch, Request};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use self::batches::WaitingBatch;
use self::read_index::ReadIndexes;
use self::sources::{Shares, Sources, source};
use super::{BatchWaiter, Budget, ModuleQueues, REQUEST_OVERHEAD_BYTES, Waiter, weight};
use raftlet_metrics::Metrics;
use raftlet_program::{Answer, BatchAnswer, BatchReplies, CommandReply, Failure, ReadSet, Refusal, RequestId, Run};

/// The maximum number of concurrent rounds. One can run while another waits for its read index.
const ROUNDS_MAX: usize = 4;
/// The maximum number of queries, or of client batches, in one round.
const ROUND_QUERIES_MAX: usize = 1024;
/// The target duration of a round of single queries. After a slower round, the size is halved.
const ROUND_TIME: Duration = Duration::from_millis(50);
const ROUND_HOOKS_MAX: usize = 16;
const FIRST_ROUND_QUERIES: usize = 64;
/// One network source may use this fraction of the queue's memory for hooks.
const HOOK_SHARES: usize = 8;
/// Delay before a read index is requested again.
const RETRY: Duration = Duration::from_millis(20);

/// The interface from reads to the rest of the node.
pub trait ReadPort: Send + Sync + 'static {
    /// Returns an index that covers every write acknowledged before the call, or `None` if no leader could confirm one.
    fn read_index(&self) -> impl Future<Output = Option<u64>> + Send;
    /// Waits until the modules that serve these paths have applied `index`. Without paths, waits for all modules.
    fn applied(&self, index: u64, paths: &[&str]) -> impl Future<Output = ()> + Send;
    /// The queue key of the module that serves this path, if there are several. Each module has its own queues.
    fn module(&self, _path: &str) -> Option<u64> {
        None
    }
    /// Runs queries of a serialized batch on the latest published state.
    fn run(&self, batch: Bytes, run: Run) -> impl Future<Output = Result<Ran, Refusal>> + Send;
}

/// The results of running queries.
pub struct Ran {
    /// The log index of the state that they read.
    pub index: u64,
    pub term: u64,
    pub replies: BatchReplies,
    /// Each query's read set, if they are subscriptions.
    pub read_sets: Vec<ReadSet>,
}

/// How the queries of one queue are run.
struct ReadMode<P> {
    is_followed: bool,
    /// The queries are pre-replication hooks (see `reads/sources.rs`).
    are_hooks: bool,
    /// The source of read indices for linearizable reads, or `None` for stale reads.
    read_indexes: Option<Arc<ReadIndexes<P>>>,
    deadline: Duration,
}

struct Waiting {
    client: SocketAddr,
    request: Request,
    waiter: Waiter,
    since: Instant,
}

/// The handle for submitting queries. Cheap to clone.
#[derive(Clone)]
pub struct Reads {
    queues: Arc<ModuleQueues<Queues>>,
    module: Arc<Numbers>,
    budget: Arc<Budget>,
    hook_shares: Arc<Shares>,
}

/// One module's queues. Each pair has the linearizable queue first, and the stale one second.
#[derive(Clone)]
struct Queues {
    single: [Queue; 2],
    /// Subscriptions, which also need the read set.
    followed: [Queue; 2],
    /// Hooks have their own queue, because they are slow and would delay other queries.
    hooks: Queue,
    batches: [mpsc::UnboundedSender<WaitingBatch>; 2],
}

type Queue = mpsc::UnboundedSender<Waiting>;

/// See [`ReadPort::module`].
type Numbers = dyn Fn(&str) -> Option<u64> + Send + Sync;

impl Reads {
    /// `queue_bytes_max` limits the memory of queries that have no response yet. Further queries are rejected.
    pub fn start<P: ReadPort>(
        port: Arc<P>,
        queue_bytes_max: usize,
        deadline: Duration,
        metrics: Arc<Metrics>,
    ) -> Reads {
        let read_indexes = ReadIndexes::new(port.clone());
        let of_port = port.clone();
        let queues = ModuleQueues::new(move |_| {
            // A module runs one client batch at a time, so that it doesn't occupy all query threads.
            let turn = Arc::new(Semaphore::new(1));
            let mode = |is_confirmed: bool, is_followed| {
                let read_indexes = is_confirmed.then(|| read_indexes.clone());
                ReadMode { is_followed, are_hooks: false, read_indexes, deadline }
            };
            let start_single = |mode| {
                let (single, waiting) = mpsc::unbounded_channel();
                let queue = (single.downgrade(), waiting);
                tokio::spawn(rounds(port.clone(), queue, mode, metrics.clone()));
                single
            };
            let start_batches = |is_confirmed| {
                let (batches, waiting) = mpsc::unbounded_channel();
                let mode = mode(is_confirmed, false);
                tokio::spawn(batches::rounds(port.clone(), waiting, mode, metrics.clone(), turn.clone()));
                batches
            };
            Queues {
                single: [true, false].map(|is_confirmed| start_single(mode(is_confirmed, false))),
                followed: [true, false].map(|is_confirmed| start_single(mode(is_confirmed, true))),
                hooks: start_single(ReadMode { are_hooks: true, ..mode(true, false) }),
                batches: [true, false].map(start_batches),
            }
        });
        let module = Arc::new(move |path: &str| of_port.module(path));
        let (budget, hook_shares) = (Budget::new(queue_bytes_max), Shares::new(queue_bytes_max / HOOK_SHARES));
        Reads { queues: Arc::new(queues), module, budget, hook_shares }
    }

    /// The keys of all modules that have queues.
    pub fn queue_keys(&self) -> Vec<u64> {
        self.queues.keys()
    }

    /// Frees the queues of a module that was removed.
    pub fn free_queues(&self, module: u64) {
        self.queues.remove(module);
    }

    /// Runs a query: linearizably or, if `stale`, on this node's current state. `client` is the key for fair
    /// scheduling.
    pub async fn query(&self, client: SocketAddr, request: Request, stale: bool) -> Result<Answer, Refusal> {
        let module = (self.module)(&request.path);
        self.ask(client, request, module, &self.queues.get(module).single[usize::from(stale)]).await
    }

    /// Runs a `before` hook, as a linearizable query.
    pub async fn hook(&self, client: SocketAddr, request: Request) -> Result<Answer, Refusal> {
        let _share = self.hook_shares.take(source(client), weight(&request))?;
        let module = (self.module)(&request.path);
        self.ask(client, request, module, &self.queues.get(module).hooks).await
    }

    /// Runs a query for a subscription. The response includes the read set, which tells when it may have changed.
    pub async fn follow(&self, client: SocketAddr, request: Request, stale: bool) -> Result<Answer, Refusal> {
        let module = (self.module)(&request.path);
        self.ask(client, request, module, &self.queues.get(module).followed[usize::from(stale)]).await
    }

    async fn ask(
        &self,
        client: SocketAddr,
        request: Request,
        module: Option<u64>,
        queue: &Queue,
    ) -> Result<Answer, Refusal> {
        let reservation = self.budget.take(weight(&request), module)?;
        let (answer, answered) = oneshot::channel();
        let since = Instant::now();
        let waiter = Waiter { answer, since, basis: 0, _reservation: reservation };
        let waiting = Waiting { client, request, waiter, since };
        queue.send(waiting).map_err(|_| Refusal::ShuttingDown)?;
        answered.await.unwrap_or(Err(Refusal::ShuttingDown))
    }

    /// Runs a client's batch unchanged. `archive` must be a validated batch of `queries` queries.
    pub async fn query_batch(&self, archive: Bytes, queries: usize, stale: bool) -> Result<BatchAnswer, Refusal> {
        let first = Batch::access(&archive).ok().and_then(|batch| batch.commands.first());
        let module = first.and_then(|query| (self.module)(&query.path));
        let reservation = self.budget.take(REQUEST_OVERHEAD_BYTES + archive.len(), module)?;
        let (answer, answered) = oneshot::channel();
        let since = Instant::now();
        let waiter = BatchWaiter { answer, since, commands: queries, basis: 0, _reservation: reservation };
        let waiting = WaitingBatch { archive, waiter, since };
        self.queues.get(module).batches[usize::from(stale)].send(waiting).map_err(|_| Refusal::ShuttingDown)?;
        answered.await.unwrap_or(Err(Refusal::ShuttingDown))
    }
}

/// Runs rounds until the queue is closed. Queries that a round didn't get to are queued again.
async fn rounds<P: ReadPort>(
    port: Arc<P>,
    (queue, mut waiting): (mpsc::WeakUnboundedSender<Waiting>, mpsc::UnboundedReceiver<Waiting>),
    mode: ReadMode<P>,
    metrics: Arc<Metrics>,
) {
    let mode = Arc::new(mode);
    let slots = Arc::new(Semaphore::new(ROUNDS_MAX));
    let size = Arc::new(AtomicUsize::new(if mode.are_hooks { 1 } else { FIRST_ROUND_QUERIES }));
    let mut turns = Sources::default();
    loop {
        let slot = slots.clone().acquire_owned().await.expect("never closed");
        let mut arrived = Vec::new();
        if turns.is_empty() && waiting.recv_many(&mut arrived, ROUND_QUERIES_MAX).await == 0 {
            return;
        }
        arrived.extend(std::iter::from_fn(|| waiting.try_recv().ok()));
        for query in arrived {
            turns.push(if mode.are_hooks { source(query.client) } else { Ipv4Addr::UNSPECIFIED.into() }, query);
        }
        let round = turns.take(size.load(Relaxed));
        metrics.read_rounds.inc();
        let (port, size, queue, mode) = (port.clone(), size.clone(), queue.clone(), mode.clone());
        tokio::spawn(async move {
            for query in run_round(&*port, round, &mode, &size).await {
                if let Some(queue) = queue.upgrade() {
                    drop(queue.send(query));
                }
            }
            drop(slot);
        });
    }
}

/// Runs one round and adapts the round size. Returns the queries that weren't run.
async fn run_round<P: ReadPort>(
    port: &P,
    mut round: Vec<Waiting>,
    mode: &ReadMode<P>,
    size: &AtomicUsize,
) -> Vec<Waiting> {
    let deadline = mode.deadline;
    round.retain(|w| !w.waiter.gone());
    round = reject_expired(round, deadline, |waited_ms| Refusal::Timeout { waited_ms });
    while let Some(read_indexes) = &mode.read_indexes
        && let Some(oldest) = round.iter().map(|w| w.since).min()
        && let paths = round.iter().map(|w| &*w.request.path).collect::<Vec<&str>>()
        && let Err(refusal) = confirm(port, read_indexes, &paths, oldest, deadline).await
    {
        round = reject_expired(round, deadline, |_| refusal.clone());
    }
    if round.is_empty() {
        return round;
    }
    let (began, count) = (Instant::now(), round.len());
    let left = run_once(port, round, mode.is_followed).await;
    if began.elapsed() > ROUND_TIME {
        // Drop to a single hook, because cheap hooks can be followed by many that take 100 ms each.
        size.store(if mode.are_hooks { 1 } else { (count / 2).max(1) }, Relaxed);
    } else if count >= size.load(Relaxed) {
        size.store((2 * count).min(if mode.are_hooks { ROUND_HOOKS_MAX } else { ROUND_QUERIES_MAX }), Relaxed);
    }
    left
}

/// Rejects the queries whose deadline has passed, and returns the rest. `refusal` gets the waiting time in
/// milliseconds.
fn reject_expired(round: Vec<Waiting>, deadline: Duration, refusal: impl Fn(u64) -> Refusal) -> Vec<Waiting> {
    let (late, left) = round.into_iter().partition(|w| w.since.elapsed() >= deadline);
    for Waiting { waiter, since, .. } in late {
        waiter.answer(Err(refusal(since.elapsed().as_millis() as u64)));
    }
    left
}

/// Runs the queries on the current state. Returns those that exceeded the batch's budget and must be run again.
async fn run_once<P: ReadPort>(port: &P, round: Vec<Waiting>, is_followed: bool) -> Vec<Waiting> {
    let (requests, waiters): (Vec<_>, Vec<_>) =
        round.into_iter().map(|w| (w.request, (w.client, w.waiter, w.since))).unzip();
    let count = requests.len();
    let id = RequestId::of_queries();
    let run = Run { id, positions: 0..count as u32, reply_bytes_max: usize::MAX, is_followed };
    let archive = Bytes::from(Batch { commands: requests }.to_bytes());
    let Ran { index, term, replies, read_sets } = match port.run(archive.clone(), run).await {
        Ok(ran) => ran,
        Err(refusal) => {
            waiters.into_iter().for_each(|(_, waiter, _)| waiter.answer(Err(refusal.clone())));
            return Vec::new();
        }
    };
    assert_eq!(replies.len(), count, "the guest answers every query");
    let mut read_sets = read_sets.into_iter().map(Box::new);
    let mut left = Vec::new();
    for (position, ((client, waiter, since), reply)) in waiters.into_iter().zip(replies.into_each()).enumerate() {
        let read_set = read_sets.next();
        if matches!(reply, CommandReply::Failed(Failure::BatchBudget)) {
            let batch = Batch::access(&archive).expect("it was archived here");
            left.push(Waiting { client, request: batch.commands[position].to_request(), waiter, since });
        } else {
            waiter.answer(Ok(Answer { index, term, id: id.at(position), reply, read_set }));
        }
    }
    left
}

/// Waits until the modules that serve these paths have applied every write acknowledged before the call. `since` is
/// when the oldest query arrived.
async fn confirm<P: ReadPort>(
    port: &P,
    read_indexes: &ReadIndexes<P>,
    paths: &[&str],
    since: Instant,
    deadline: Duration,
) -> Result<(), Refusal> {
    let until = since + deadline;
    let waited_ms = || since.elapsed().as_millis() as u64;
    let index = tokio::time::timeout_at(until, async {
        loop {
            match read_indexes.index().await {
                Some(index) => break index,
                None => tokio::time::sleep(RETRY).await,
            }
        }
    });
    let index = index.await.map_err(|_| Refusal::NoLeader { waited_ms: waited_ms() })?;
    let applied = tokio::time::timeout_at(until, port.applied(index, paths)).await;
    applied.map_err(|_| Refusal::Lagging { waited_ms: waited_ms() })
}

#[cfg(test)]
#[path = "reads_tests.rs"]
mod tests;
