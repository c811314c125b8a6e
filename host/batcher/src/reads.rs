//! Batches queries. All queries that wait for a module share one ReadIndex round and one module instance.
//!
//! A query joins only a round that starts after it arrived, so it sees every write that was acknowledged before
//! (Ongaro's thesis, §6.4). Queries are scheduled fairly, so a client that sends many delays only itself
//! (`reads/fair_queue.rs`). A query has no effects, so it can always be rejected safely. `reads/batches.rs` handles
//! batches that clients have assembled.

mod batches;
mod fair_queue;
mod gathering;
mod large;
mod read_index;
mod sources;

use std::collections::HashMap;
use std::future::Future;
use std::hash::{Hash, Hasher};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use raftlet_contract::{Batch, Request};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use self::batches::WaitingBatch;
use self::gathering::Gathering;
use self::large::LargeQueries;
use self::read_index::ReadIndexes;
use self::sources::{Sources, source};
use super::{BatchWaiter, Budget, ModuleQueues, REQUEST_OVERHEAD_BYTES, Waiter, request_bytes};
use crate::budget::reserve;
use raftlet_budget::owner_of;
use raftlet_metrics::Metrics;
use raftlet_platform::limit;
use raftlet_program::{
    BatchReplies, BatchResponse, CommandReply, Failure, ModuleResponse, ReadSet, ReadSets, RequestError, RequestId, Run,
};

/// The maximum number of concurrent rounds. Of single queries, only one round at a time waits for its read index, and those
/// that arrive meanwhile share the next.
const ROUNDS_MAX: usize = 4;
/// Limits on the rounds that update subscriptions. A write can wake thousands of subscribers, and further writes must not wait
/// until all of them have been served. Subscribers that wait get those writes in the same update.
const UPDATE_ROUNDS_MAX: usize = 2;
const ROUND_UPDATES_MAX: usize = 32;
/// If the queries of a round run one by one, the rest go into the next round once the responses have this size.
const ROUND_REPLY_BYTES_MAX: usize = 16 << 20;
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
    fn run(&self, batch: Bytes, run: Run) -> impl Future<Output = Result<QueryResults, RequestError>> + Send;
}

/// The results of running queries.
pub struct QueryResults {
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
    large: LargeQueries,
}

impl<P> ReadMode<P> {
    fn are_updates(&self) -> bool {
        self.is_followed && self.read_indexes.is_none()
    }

    /// Subscribers don't come back at once, and hooks are too slow to gain from larger rounds.
    fn gathers(&self) -> bool {
        !self.is_followed && !self.are_hooks
    }

    fn round_max(&self) -> usize {
        match (self.are_hooks, self.are_updates()) {
            (true, _) => ROUND_HOOKS_MAX,
            (_, true) => limit!(ROUND_UPDATES_MAX),
            _ => limit!(ROUND_QUERIES_MAX),
        }
    }
}

struct Waiting {
    client: SocketAddr,
    request: Request,
    /// See [`Reads::follow`].
    is_repeat: bool,
    waiter: Waiter,
    since: Instant,
}

/// The handle for submitting queries. Cheap to clone.
#[derive(Clone)]
pub struct Reads {
    queues: Arc<ModuleQueues<Queues>>,
    module: Arc<QueueKeyFn>,
    budget: Arc<Budget>,
    hook_shares: Arc<Budget>,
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
type QueueKeyFn = dyn Fn(&str) -> Option<u64> + Send + Sync;

impl Reads {
    /// `queue_bytes_max` limits the memory of queries that have no response yet. Further queries are rejected.
    pub fn start<P: ReadPort>(
        port: Arc<P>,
        queue_bytes_max: usize,
        deadline: Duration,
        metrics: Arc<Metrics>,
    ) -> Reads {
        let read_indexes = ReadIndexes::new(port.clone());
        let (of_port, large) = (port.clone(), Budget::new(large::TURNS));
        let queues = ModuleQueues::new(move |module| {
            // A module runs one client batch at a time, so that it doesn't occupy all query threads.
            let turn = Arc::new(Semaphore::new(1));
            let large = LargeQueries { turns: large.clone(), module: owner_of(module) };
            let mode = |is_confirmed: bool, is_followed| {
                let read_indexes = is_confirmed.then(|| read_indexes.clone());
                ReadMode { is_followed, are_hooks: false, read_indexes, deadline, large: large.clone() }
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
        let (budget, hook_shares) =
            (Budget::new(queue_bytes_max), Budget::with_share_max(usize::MAX, queue_bytes_max / HOOK_SHARES));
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
    pub async fn query(
        &self,
        client: SocketAddr,
        request: Request,
        stale: bool,
    ) -> Result<ModuleResponse, RequestError> {
        let module = (self.module)(&request.path);
        self.enqueue(client, (request, false), module, &self.queues.get(module).single[usize::from(stale)]).await
    }

    /// Runs a `before` hook, as a linearizable query.
    pub async fn hook(&self, client: SocketAddr, request: Request) -> Result<ModuleResponse, RequestError> {
        let _share = self.hook_shares.try_take(owner_of(source(client)), request_bytes(&request))?;
        let module = (self.module)(&request.path);
        self.enqueue(client, (request, false), module, &self.queues.get(module).hooks).await
    }

    /// Runs a query for a subscription. The response includes the read set, which tells when it may have changed.
    ///
    /// `is_repeat` says that the subscriber has had a response before. Equal queries of that kind run once per round. The
    /// request includes the caller, so only subscribers that the module can't tell apart share a response. A first
    /// response is never shared, because it may contain something random, such as a token.
    pub async fn follow(
        &self,
        client: SocketAddr,
        request: Request,
        stale: bool,
        is_repeat: bool,
    ) -> Result<ModuleResponse, RequestError> {
        let module = (self.module)(&request.path);
        self.enqueue(client, (request, is_repeat), module, &self.queues.get(module).followed[usize::from(stale)]).await
    }

    async fn enqueue(
        &self,
        client: SocketAddr,
        (request, is_repeat): (Request, bool),
        module: Option<u64>,
        queue: &Queue,
    ) -> Result<ModuleResponse, RequestError> {
        let reservation = reserve(&self.budget, request_bytes(&request), module)?;
        let (respond, response) = oneshot::channel();
        let since = Instant::now();
        let waiter = Waiter { respond, since, basis: 0, _reservation: reservation };
        let waiting = Waiting { client, request, is_repeat, waiter, since };
        queue.send(waiting).map_err(|_| RequestError::ShuttingDown)?;
        response.await.unwrap_or(Err(RequestError::ShuttingDown))
    }

    /// Runs a client's batch unchanged. `archive` must be a validated batch of `queries` queries.
    pub async fn query_batch(
        &self,
        archive: Bytes,
        queries: usize,
        stale: bool,
    ) -> Result<BatchResponse, RequestError> {
        let first = Batch::access(&archive).ok().and_then(|batch| batch.commands.first());
        let module = first.and_then(|query| (self.module)(&query.path));
        let reservation = reserve(&self.budget, REQUEST_OVERHEAD_BYTES + archive.len(), module)?;
        let (respond, response) = oneshot::channel();
        let since = Instant::now();
        let waiter = BatchWaiter { respond, since, commands: queries, basis: 0, _reservation: reservation };
        let waiting = WaitingBatch { archive, waiter, since };
        self.queues.get(module).batches[usize::from(stale)].send(waiting).map_err(|_| RequestError::ShuttingDown)?;
        response.await.unwrap_or(Err(RequestError::ShuttingDown))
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
    let slots = Arc::new(Semaphore::new(if mode.are_updates() { UPDATE_ROUNDS_MAX } else { limit!(ROUNDS_MAX) }));
    let confirming = Arc::new(Semaphore::new(1));
    let size = Arc::new(AtomicUsize::new(if mode.are_hooks { 1 } else { FIRST_ROUND_QUERIES.min(mode.round_max()) }));
    let (mut turns, gathering) = (Sources::default(), Arc::<Gathering>::default());
    loop {
        let slot = slots.clone().acquire_owned().await.expect("never closed");
        let turn = confirming.clone().acquire_owned().await.expect("never closed");
        let mut arrived = Vec::new();
        if turns.is_empty() && waiting.recv_many(&mut arrived, ROUND_QUERIES_MAX).await == 0 {
            return;
        }
        arrived.extend(std::iter::from_fn(|| waiting.try_recv().ok()));
        if mode.gathers()
            && turns.is_empty()
            && let Some((expected, until)) = gathering.goal(arrived.len())
        {
            let fill = async {
                while arrived.len() < expected && waiting.recv_many(&mut arrived, ROUND_QUERIES_MAX).await > 0 {}
            };
            let _ = tokio::time::timeout_at(until, fill).await;
        }
        for query in arrived {
            turns.push(if mode.are_hooks { source(query.client) } else { Ipv4Addr::UNSPECIFIED.into() }, query);
        }
        let round = turns.take(size.load(Relaxed));
        metrics.read_rounds.inc();
        gathering.begin(round.len());
        let (port, size, queue, mode, gathering) =
            (port.clone(), size.clone(), queue.clone(), mode.clone(), gathering.clone());
        tokio::spawn(async move {
            let (began, count) = (Instant::now(), round.len());
            let left = run_round(&port, (round, turn), &mode, &size).await;
            gathering.end(count, began.elapsed());
            for query in left {
                if let Some(queue) = queue.upgrade() {
                    drop(queue.send(query));
                }
            }
            drop(slot);
        });
    }
}

/// Runs one round and adapts the round size. Returns the queries that weren't run. `turn` is held until the read index is known.
async fn run_round<P: ReadPort>(
    port: &Arc<P>,
    (mut round, turn): (Vec<Waiting>, OwnedSemaphorePermit),
    mode: &ReadMode<P>,
    size: &AtomicUsize,
) -> Vec<Waiting> {
    let (deadline, mut turn) = (mode.deadline, Some(turn));
    round.retain(|w| !w.waiter.is_cancelled());
    round = reject_expired(round, deadline, |waited_ms| RequestError::Timeout { waited_ms });
    while let Some(read_indexes) = &mode.read_indexes
        && let Some(oldest) = round.iter().map(|w| w.since).min()
        && let paths = round.iter().map(|w| &*w.request.path).collect::<Vec<&str>>()
        && let Err(rejection) = confirm(&**port, (read_indexes, turn.take()), &paths, oldest, deadline).await
    {
        round = reject_expired(round, deadline, |_| rejection.clone());
    }
    drop(turn);
    if round.is_empty() {
        return round;
    }
    let (began, count) = (Instant::now(), round.len());
    let memory_bytes_max = (!mode.are_hooks).then_some(large::MEMORY_BYTES);
    let [left, large] = run_once(&**port, round, mode.is_followed, memory_bytes_max).await;
    large
        .into_iter()
        .for_each(|query| drop(tokio::spawn(mode.large.clone().run(port.clone(), query, mode.is_followed))));
    if began.elapsed() > ROUND_TIME {
        // Drop to a single hook, because cheap hooks can be followed by many that take 100 ms each.
        size.store(if mode.are_hooks { 1 } else { (count / 2).max(1) }, Relaxed);
    } else if count >= size.load(Relaxed) {
        size.store((2 * count).min(mode.round_max()), Relaxed);
    }
    left
}

/// Rejects the queries whose deadline has passed, and returns the rest. `rejection` gets the waiting time in
/// milliseconds.
fn reject_expired(round: Vec<Waiting>, deadline: Duration, rejection: impl Fn(u64) -> RequestError) -> Vec<Waiting> {
    let (late, left) = round.into_iter().partition(|w| w.since.elapsed() >= deadline);
    for Waiting { waiter, since, .. } in late {
        waiter.respond(Err(rejection(since.elapsed().as_millis() as u64)));
    }
    left
}

/// Runs the queries on the current state. Returns those that must be run again: because they exceeded the batch's budget,
/// and because they exceeded `memory_bytes_max`.
async fn run_once<P: ReadPort>(
    port: &P,
    round: Vec<Waiting>,
    is_followed: bool,
    memory_bytes_max: Option<u64>,
) -> [Vec<Waiting>; 2] {
    let positions = distinct(&round);
    let (mut requests, mut waiters) = (Vec::new(), Vec::with_capacity(round.len()));
    for (Waiting { client, request, is_repeat, waiter, since }, position) in round.into_iter().zip(positions) {
        if position == requests.len() {
            requests.push(request);
        }
        waiters.push((position, waiter, (client, is_repeat, since)));
    }
    let count = requests.len();
    let id = RequestId::of_queries();
    let run =
        Run { id, positions: 0..count as u32, reply_bytes_max: ROUND_REPLY_BYTES_MAX, memory_bytes_max, is_followed };
    let archive = Bytes::from(Batch { commands: requests }.to_bytes());
    let QueryResults { index, term, replies, read_sets } = match port.run(archive.clone(), run).await {
        Ok(ran) => ran,
        Err(rejection) => {
            waiters.into_iter().for_each(|(_, waiter, _)| waiter.respond(Err(rejection.clone())));
            return Default::default();
        }
    };
    assert_eq!(replies.len(), count, "the guest answers every query");
    let replies = replies.into_each();
    let read_sets: Vec<_> =
        read_sets.iter().zip(&replies).map(|(recorded, reply)| Arc::new(ReadSets::of(recorded, reply))).collect();
    let mut left = [Vec::new(), Vec::new()];
    for (position, waiter, (client, is_repeat, since)) in waiters {
        let (reply, read_set) = (replies[position].clone(), read_sets.get(position).cloned());
        let is_large = memory_bytes_max.is_some() && matches!(reply, CommandReply::Failed(Failure::OutOfMemory));
        if is_large || matches!(reply, CommandReply::Failed(Failure::BatchBudget)) {
            let request = Batch::access(&archive).expect("it was archived here").commands[position].to_request();
            left[usize::from(is_large)].push(Waiting { client, request, is_repeat, waiter, since });
        } else {
            waiter.respond(Ok(ModuleResponse { index, term, id: id.at(position), reply, read_set }));
        }
    }
    left
}

/// Numbers the queries in order. Repeats with equal requests get the same number.
fn distinct(round: &[Waiting]) -> Vec<usize> {
    let (mut known, mut count) = (HashMap::new(), 0);
    let mut positions = Vec::with_capacity(round.len());
    for Waiting { request, is_repeat, .. } in round {
        let position = if *is_repeat { *known.entry(RequestKey(request)).or_insert(count) } else { count };
        count += usize::from(position == count);
        positions.push(position);
    }
    positions
}

#[derive(PartialEq, Eq)]
struct RequestKey<'a>(&'a Request);

impl Hash for RequestKey<'_> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Request { path, query, headers, body, .. } = self.0;
        (path, query, body).hash(hasher);
        headers.iter().for_each(|header| header.value.hash(hasher));
    }
}

/// Waits until the modules that serve these paths have applied every write acknowledged before the call. `since` is
/// when the oldest query arrived.
async fn confirm<P: ReadPort>(
    port: &P,
    (read_indexes, turn): (&ReadIndexes<P>, Option<OwnedSemaphorePermit>),
    paths: &[&str],
    since: Instant,
    deadline: Duration,
) -> Result<(), RequestError> {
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
    let index = index.await.map_err(|_| RequestError::NoLeader { waited_ms: waited_ms() })?;
    drop(turn);
    let applied = tokio::time::timeout_at(until, port.applied(index, paths)).await;
    applied.map_err(|_| RequestError::Lagging { waited_ms: waited_ms() })
}

#[cfg(test)]
#[path = "reads_tests.rs"]
mod tests;
