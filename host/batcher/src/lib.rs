//! Step 2 of 8: group commit. Collects commands into batches, and returns each response to the client that waits for
//! it.
//!
//! Each module has its own queue. Under light load (`arrivals.rs`), a batch is *sealed* (closed and serialized) at once.
//! Otherwise it is sealed when no other batch of the module is in flight from this node, when one is and at least as many commands
//! are waiting, or at `max_ops`, `max_bytes` or `max_delay`. So batches grow with the load. A batch that a client has
//! assembled is proposed immediately and unchanged. With several modules, `window.rs` and `mixed.rs` also limit the
//! batches in flight.
//!
//! A sealed batch goes to `raft/src/entries/proposals.rs`, and its responses come back through `pending.rs` (step 8).
//! `reads.rs` batches queries. This crate never inspects a module's response and doesn't know the log.

mod arrivals;
mod budget;
mod mixed;
mod pending;
mod pipe;
mod queues;
mod reads;
mod sealer;
mod window;

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftlet_contract::Request;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use raftlet_config::BatchingConfig;
use raftlet_metrics::Metrics;
use raftlet_program::{BatchResponse, ModuleResponse, RequestError};

pub use arrivals::Arrivals;
pub use mixed::MixedWindows;
pub use pending::PendingBatches;
pub use reads::{QueryResults, ReadPort, Reads};

use pipe::Pipe;
use queues::ModuleQueues;
use raftlet_budget::{Budget, Permit};
use sealer::Sealer;

/// The estimated memory that a queued request takes in addition to its contents.
const REQUEST_OVERHEAD_BYTES: usize = 256;

/// The batcher's interface to consensus. `group/src/port.rs` implements it with `raft/src/entries/proposals.rs`.
pub trait Propose: Send + Sync + 'static {
    /// Resolves when the batch can certainly never be applied, or with an error when this node won't learn its outcome.
    type Lost: Future<Output = Result<(), RequestError>> + Send;

    /// Submits a serialized batch to the leader, waiting as long as there is none. `basis` is the log index of the
    /// oldest state on which one of its commands was prepared. An error means that the batch was not submitted.
    fn propose(
        &self,
        sequence: u64,
        batch: Bytes,
        basis: u64,
    ) -> impl Future<Output = Result<Self::Lost, RequestError>> + Send;

    /// Why the batch can't be logged now, other than for lack of a leader: for example, the disk is full.
    fn rejection(&self, _batch: &[u8]) -> Option<RequestError> {
        None
    }
}

/// The handle for submitting commands. Cheap to clone.
#[derive(Clone)]
pub struct Batcher {
    /// Each module has its own queue, because one may be slower than the others.
    queues: Arc<ModuleQueues<Queue>>,
    budget: Arc<Budget>,
    is_closed: tokio::sync::watch::Sender<bool>,
    pending: Arc<PendingBatches>,
    metrics: Arc<Metrics>,
}

type Queue = mpsc::UnboundedSender<Submitted>;

/// A client that is waiting for the response to one request.
pub struct Waiter {
    respond: oneshot::Sender<Result<ModuleResponse, RequestError>>,
    /// When the request arrived.
    since: Instant,
    /// See [`Propose::propose`]; 0 for a query.
    basis: u64,
    _reservation: Permit,
}

/// A client that is waiting for the responses to its own batch.
pub(crate) struct BatchWaiter {
    respond: oneshot::Sender<Result<BatchResponse, RequestError>>,
    since: Instant,
    commands: usize,
    basis: u64,
    _reservation: Permit,
}

enum Submitted {
    Command(Waiting),
    Batch(WaitingBatch),
}

struct Waiting {
    request: Request,
    waiter: Waiter,
    bytes: usize,
    /// When it was last queued. A command that ran out of batch fuel is queued again.
    since: Instant,
}

/// A batch that a client has assembled.
struct WaitingBatch {
    archive: Bytes,
    waiter: BatchWaiter,
    since: Instant,
}

impl Batcher {
    /// `pending` must be the same instance that the state machine reports to.
    pub fn start<P: Propose>(
        config: BatchingConfig,
        queue_bytes_max: usize,
        deadline: Duration,
        port: Arc<P>,
        pending: Arc<PendingBatches>,
        metrics: Arc<Metrics>,
    ) -> Batcher {
        // Leave half of the deadline for the last attempt.
        pending.enable_requeue(deadline / 2);
        let (budget, is_closed) = (Budget::new(queue_bytes_max), tokio::sync::watch::Sender::new(false));
        let (of_pending, closed, of_commands) = (pending.clone(), is_closed.clone(), metrics.clone());
        let queues = ModuleQueues::new(move |is_one_of_several| {
            let (queue, waiting) = mpsc::unbounded_channel();
            let sealer = Sealer {
                config: config.clone(),
                deadline,
                port: port.clone(),
                pending: of_pending.clone(),
                pipe: Arc::new(Pipe::new(queue.downgrade())),
                metrics: metrics.clone(),
                is_closed: closed.subscribe(),
                waiting,
                queue: VecDeque::new(),
                bytes: 0,
                gather: None,
                arrivals: Arrivals::default(),
                batches: VecDeque::new(),
                window: is_one_of_several.then(Arc::default),
            };
            tokio::spawn(sealer.run());
            queue
        });
        Batcher { queues: Arc::new(queues), budget, is_closed, pending, metrics: of_commands }
    }

    /// Takes a part of the queue's memory, for the module with this queue key.
    pub fn reserve(&self, bytes: usize, module: Option<u64>) -> Result<Permit, RequestError> {
        if *self.is_closed.borrow() {
            Err(RequestError::ShuttingDown)
        } else {
            budget::reserve(&self.budget, bytes, module)
        }
    }

    /// The keys of all modules that have a queue.
    pub fn queue_keys(&self) -> Vec<u64> {
        self.queues.keys()
    }

    /// Frees the queue of a module that was removed. All its requests must have completed.
    pub fn free_queue(&self, module: u64) {
        self.queues.remove(module);
    }

    /// Submits a command and waits for its response. Dropping the future cancels the command if its batch isn't sealed
    /// yet. `module` is the module's queue key if there are several.
    pub async fn submit(
        &self,
        request: Request,
        module: Option<u64>,
        basis: u64,
    ) -> Result<ModuleResponse, RequestError> {
        let response = self.submit_command(request, module, basis).await;
        self.metrics.commands_failed.inc_by(response.is_err().into());
        response
    }

    async fn submit_command(
        &self,
        request: Request,
        module: Option<u64>,
        basis: u64,
    ) -> Result<ModuleResponse, RequestError> {
        let bytes = request_bytes(&request);
        let reservation = self.reserve(bytes, module)?;
        let (respond, response) = oneshot::channel();
        let since = Instant::now();
        let waiter = Waiter { respond, since, basis, _reservation: reservation };
        let waiting = Waiting { request, waiter, bytes, since };
        self.queues.get(module).send(Submitted::Command(waiting)).map_err(|_| RequestError::ShuttingDown)?;
        // The waiter was dropped, and the command may have been logged, so its outcome is unknown.
        response.await.unwrap_or_else(|_| Err(RequestError::Timeout { waited_ms: since.elapsed().as_millis() as u64 }))
    }

    /// Submits a client's batch unchanged, regardless of the batching configuration. `archive` must be a validated
    /// batch of `commands` commands. Dropping the future cancels it if it isn't in flight yet.
    pub async fn submit_batch(
        &self,
        archive: Bytes,
        commands: usize,
        module: Option<u64>,
        basis: u64,
    ) -> Result<BatchResponse, RequestError> {
        let response = self.submit_client_batch(archive, commands, module, basis).await;
        self.metrics.commands_failed.inc_by(if response.is_err() { commands as u64 } else { 0 });
        response
    }

    async fn submit_client_batch(
        &self,
        archive: Bytes,
        commands: usize,
        module: Option<u64>,
        basis: u64,
    ) -> Result<BatchResponse, RequestError> {
        let reservation = self.reserve(REQUEST_OVERHEAD_BYTES + archive.len(), module)?;
        let (respond, response) = oneshot::channel();
        let since = Instant::now();
        let waiter = BatchWaiter { respond, since, commands, basis, _reservation: reservation };
        let waiting = WaitingBatch { archive, waiter, since };
        self.queues.get(module).send(Submitted::Batch(waiting)).map_err(|_| RequestError::ShuttingDown)?;
        response.await.unwrap_or_else(|_| Err(RequestError::Timeout { waited_ms: since.elapsed().as_millis() as u64 }))
    }

    /// The random id of this run of the node, which is part of every batch id.
    pub fn boot(&self) -> u64 {
        self.pending.id(0).boot
    }

    /// The memory used by commands that have no response yet.
    pub fn queue_bytes(&self) -> usize {
        self.budget.used()
    }

    /// Stops accepting commands, seals the queued ones, and waits for all responses for at most `timeout`. The
    /// remaining clients are told that their outcome is unknown.
    pub async fn drain(&self, timeout: Duration) {
        self.is_closed.send_replace(true);
        let _ = tokio::time::timeout(timeout, async {
            for queue in self.queues.all() {
                queue.closed().await;
            }
            self.pending.all_closed().await;
        })
        .await;
        self.pending.time_out_all();
    }
}

impl Waiter {
    /// Whether the client has stopped waiting.
    fn is_cancelled(&self) -> bool {
        self.respond.is_closed()
    }

    pub fn respond(self, response: Result<ModuleResponse, RequestError>) {
        let _ = self.respond.send(response);
    }
}

impl BatchWaiter {
    fn respond(self, response: Result<BatchResponse, RequestError>) {
        let _ = self.respond.send(response);
    }
}

fn request_bytes(request: &Request) -> usize {
    let headers: usize = request.headers.iter().map(|h| h.name.len() + h.value.len()).sum();
    REQUEST_OVERHEAD_BYTES + request.path.len() + request.query.len() + headers + request.body.len()
}

#[cfg(test)]
mod tests;
