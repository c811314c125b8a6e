//! Tracks this node's in-flight batches and the clients that wait for them.
//!
//! Responses come from this node's own apply, on the leader and on followers alike, so a broken peer connection loses
//! none. Each pending batch completes exactly once: it is applied, or it fails with an error.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use raftlet_contract::Batch;
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::SendError;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use super::pipe::Pipe;
use super::{BatchWaiter, Submitted, Waiter, Waiting, WaitingBatch, request_bytes};
use raftlet_entry::{BatchId, LogId, NodeId};
use raftlet_metrics::Metrics;
use raftlet_program::{
    BatchReplies, BatchResponse, CommandReply, Failure, ModuleResponse, ReplyView, RequestError, RequestId,
};

/// Delay before commands that weren't run because their batch ran out of fuel are queued again.
const REQUEUE_PAUSE: Duration = Duration::from_millis(20);

/// This node's pending batches, by sequence number.
pub struct PendingBatches {
    node: NodeId,
    boot: u64,
    metrics: Arc<Metrics>,
    open: Mutex<Open>,
    closed: Notify,
    requeue: OnceLock<Requeue>,
}

/// The configuration for requeueing commands that weren't run.
struct Requeue {
    runtime: Handle,
    /// A client that has waited longer than this gets the error instead.
    wait_max: Duration,
}

/// The clients whose commands weren't run because their batch ran out of fuel.
#[derive(Default)]
struct OutOfFuel {
    /// Each client with its command's position in the batch.
    each: Vec<(usize, Waiter)>,
    /// A client's own batch, if none of its commands was run.
    client_batch: Option<BatchWaiter>,
}

/// The clients that wait for a batch's responses.
pub(super) enum Waiters {
    /// One client per command, for a batch that this node assembled.
    Each(Vec<Waiter>),
    /// One client for the whole batch, which it assembled.
    Whole(BatchWaiter),
}

impl Waiters {
    pub(super) fn basis(&self) -> u64 {
        match self {
            Waiters::Each(waiters) => waiters.iter().map(|waiter| waiter.basis).min().unwrap_or(0),
            Waiters::Whole(waiter) => waiter.basis,
        }
    }

    fn reject(self, rejection: &RequestError) {
        match self {
            Waiters::Each(waiters) => waiters.into_iter().for_each(|w| w.respond(Err(rejection.clone()))),
            Waiters::Whole(waiter) => waiter.respond(Err(rejection.clone())),
        }
    }

    /// Sends the responses. Clients whose commands ran out of batch fuel are returned for requeueing instead, if they
    /// arrived after `requeue_after`.
    fn respond(
        self,
        LogId { leader_id, index }: LogId,
        replies: BatchReplies,
        requeue_after: Option<Instant>,
    ) -> OutOfFuel {
        let (term, mut out_of_fuel) = (leader_id.term, OutOfFuel::default());
        let id = RequestId::of_commands(index);
        let may_requeue = |since| requeue_after.is_some_and(|requeue_after| since > requeue_after);
        match self {
            Waiters::Each(waiters) => {
                assert_eq!(waiters.len(), replies.len(), "an assembled batch has one waiter per command");
                for (position, (waiter, reply)) in waiters.into_iter().zip(replies.into_each()).enumerate() {
                    if matches!(reply, CommandReply::Failed(Failure::BatchBudget)) && may_requeue(waiter.since) {
                        out_of_fuel.each.push((position, waiter));
                    } else {
                        waiter.respond(Ok(ModuleResponse { index, term, id: id.at(position), reply, read_set: None }));
                    }
                }
            }
            Waiters::Whole(waiter) => {
                assert_eq!(waiter.commands, replies.len(), "every command is answered");
                let is_out_of_fuel = |reply| matches!(reply, ReplyView::Failed(Failure::BatchBudget));
                if may_requeue(waiter.since) && replies.iter().all(is_out_of_fuel) {
                    out_of_fuel.client_batch = Some(waiter);
                } else {
                    waiter.respond(Ok(BatchResponse { index, term, id, replies }));
                }
            }
        }
        out_of_fuel
    }
}

#[derive(Default)]
struct Open {
    pending: HashMap<u64, PendingBatch>,
    next_sequence: u64,
}

struct PendingBatch {
    waiters: Waiters,
    archive: Bytes,
    sealed_at: Instant,
    pipe: Arc<Pipe>,
    /// Dropped with the batch, which cancels the task that proposes it.
    _open: oneshot::Sender<Infallible>,
}

impl PendingBatches {
    /// `boot` is a random id of this run of the node.
    pub fn new(node: NodeId, boot: u64, metrics: Arc<Metrics>) -> Arc<PendingBatches> {
        Arc::new(PendingBatches {
            node,
            boot,
            metrics,
            open: Mutex::default(),
            closed: Notify::new(),
            requeue: OnceLock::new(),
        })
    }

    /// Enables requeueing for clients that have waited less than `wait_max`. Must be called inside a Tokio runtime.
    pub(super) fn enable_requeue(&self, wait_max: Duration) {
        drop(self.requeue.set(Requeue { runtime: Handle::current(), wait_max }));
    }

    /// The id of one of this node's batches.
    pub fn id(&self, sequence: u64) -> BatchId {
        BatchId { node: self.node, boot: self.boot, sequence }
    }

    /// Registers a sealed batch. Returns its sequence number, and a receiver that resolves when the batch completes.
    pub(super) fn register(
        &self,
        waiters: Waiters,
        archive: Bytes,
        pipe: &Arc<Pipe>,
    ) -> (u64, oneshot::Receiver<Infallible>) {
        if let Waiters::Each(each) = &waiters {
            pipe.open(each.len());
        }
        let mut open = self.lock();
        let sequence = open.next_sequence;
        open.next_sequence += 1;
        let (on_close, closed) = oneshot::channel();
        let (sealed_at, pipe) = (Instant::now(), pipe.clone());
        open.pending.insert(sequence, PendingBatch { waiters, archive, sealed_at, pipe, _open: on_close });
        (sequence, closed)
    }

    /// Fails a pending batch, and sends the error to all its clients.
    pub(super) fn reject(&self, sequence: u64, rejection: &RequestError) {
        if let Some(batch) = self.close(sequence) {
            batch.waiters.reject(rejection);
        }
    }

    pub(super) fn time_out_all(&self) {
        let ages =
            Vec::from_iter(self.lock().pending.iter().map(|(sequence, batch)| (*sequence, batch.sealed_at.elapsed())));
        for (sequence, age) in ages {
            self.reject(sequence, &RequestError::Timeout { waited_ms: age.as_millis() as u64 });
        }
    }

    /// Waits until no batch is pending.
    pub(super) async fn all_closed(&self) {
        loop {
            // Create this before the check, so that no notification is missed.
            let closed = self.closed.notified();
            if self.lock().pending.is_empty() {
                return;
            }
            closed.await;
        }
    }

    fn close(&self, sequence: u64) -> Option<PendingBatch> {
        let batch = self.lock().pending.remove(&sequence)?;
        if let Waiters::Each(waiters) = &batch.waiters {
            batch.pipe.close(waiters.len(), batch.sealed_at.elapsed());
        }
        self.closed.notify_waiters();
        Some(batch)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Open> {
        self.open.lock().expect("no code panics under this lock")
    }

    /// Reports that the state machine has applied a batch. Batches of other nodes are ignored.
    pub fn applied(&self, id: BatchId, log_id: LogId, replies: BatchReplies) {
        if (id.node, id.boot) != (self.node, self.boot) {
            return;
        }
        let Some(PendingBatch { waiters, archive, sealed_at, pipe, .. }) = self.close(id.sequence) else {
            // Its clients have already been told that the outcome is unknown.
            return;
        };
        self.metrics.commit_seconds.observe(sealed_at.elapsed().as_secs_f64());
        tracing::debug!(index = log_id.index, replies = replies.len(), "answered");
        let requeue_after = self.requeue.get().and_then(|requeue| Instant::now().checked_sub(requeue.wait_max));
        self.requeue(archive, waiters.respond(log_id, replies, requeue_after), &pipe);
    }

    /// Queues the commands again after a short delay.
    fn requeue(&self, archive: Bytes, OutOfFuel { each, client_batch }: OutOfFuel, pipe: &Pipe) {
        let Some(Requeue { runtime, .. }) = self.requeue.get().filter(|_| !each.is_empty() || client_batch.is_some())
        else {
            return;
        };
        let queue = pipe.queue.clone();
        runtime.spawn(async move {
            sleep(REQUEUE_PAUSE).await;
            let since = Instant::now();
            let batch = Batch::access(&archive).expect("it was archived here");
            let command = |(position, waiter): (usize, Waiter)| {
                let request = batch.commands[position].to_request();
                Submitted::Command(Waiting { bytes: request_bytes(&request), request, waiter, since })
            };
            let client_batch =
                client_batch.map(|waiter| Submitted::Batch(WaitingBatch { archive: archive.clone(), waiter, since }));
            for submitted in each.into_iter().map(command).chain(client_batch) {
                let rejected = match queue.upgrade() {
                    Some(queue) => queue.send(submitted).err().map(|SendError(submitted)| submitted),
                    None => Some(submitted),
                };
                match rejected {
                    Some(Submitted::Command(waiting)) => waiting.waiter.respond(Err(RequestError::ShuttingDown)),
                    Some(Submitted::Batch(waiting)) => waiting.waiter.respond(Err(RequestError::ShuttingDown)),
                    None => {}
                }
            }
        });
    }
}
