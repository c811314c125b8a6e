//! Turns one module's queued commands into batches, and proposes each until it is applied or its deadline has passed.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use raftlet_config::{Batching, BatchingConfig};
use raftlet_contract::Batch;
use raftlet_metrics::{Metrics, SealReason};
use raftlet_program::RequestError;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::Instrument;

use super::pending::Waiters;
use super::pipe::Pipe;
use super::window::Window;
use super::{Arrivals, PendingBatches, Propose, Submitted, Waiting, WaitingBatch};

/// Delay before a lost batch is proposed again. A leader without a quorum rejects it immediately.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);

const REJECTION_TIME: Duration = Duration::from_millis(50);

/// The task that seals one queue's batches.
pub(super) struct Sealer<P> {
    pub config: BatchingConfig,
    /// Every command gets a response or an error within this time.
    pub deadline: Duration,
    pub port: Arc<P>,
    pub pending: Arc<PendingBatches>,
    pub pipe: Arc<Pipe>,
    pub metrics: Arc<Metrics>,
    pub is_closed: watch::Receiver<bool>,
    pub waiting: mpsc::UnboundedReceiver<Submitted>,
    pub queue: VecDeque<Waiting>,
    /// Bytes of the requests in `queue`.
    pub bytes: usize,
    /// If set, sealing waits for more commands at most until this time.
    pub gather: Option<Instant>,
    pub arrivals: Arrivals,
    /// Clients' own batches that haven't been proposed yet.
    pub batches: VecDeque<WaitingBatch>,
    /// None if the module is the only one, and so can't delay others.
    pub window: Option<Arc<Window>>,
}

impl<P: Propose> Sealer<P> {
    pub async fn run(mut self) {
        // Reused, because starting a short timer costs a system call, and extending one doesn't.
        let mut timer = pin!(tokio::time::sleep_until(Instant::now()));
        loop {
            self.take_ready();
            if *self.is_closed.borrow() {
                self.waiting.close();
                self.take_ready();
                std::mem::take(&mut self.batches).into_iter().for_each(|batch| self.send_batch(batch));
                while !self.queue.is_empty() {
                    self.seal(SealReason::Shutdown);
                }
                return;
            }
            if let Some(window) = self.window.clone() {
                window.latency().into_iter().for_each(|latency| self.shed_overdue(latency));
                if !window.is_open() {
                    tokio::select! {
                        () = window.freed() => {}
                        _ = self.is_closed.changed() => {}
                    }
                    continue;
                }
            }
            // The oldest goes first, so that neither kind starves the other of the window.
            let due = self.due();
            let commands_since = due.as_ref().and(self.queue.front()).map(|oldest| oldest.since);
            if let Some(batch) =
                self.batches.pop_front_if(|batch| commands_since.is_none_or(|since| batch.since <= since))
            {
                self.send_batch(batch);
                continue;
            }
            if let Some(reason) = due {
                self.seal(reason);
                continue;
            }
            let delay = self.queue.front().map(|w| w.since + self.config.max_delay);
            let alarm = [delay, self.gather].into_iter().flatten().min();
            alarm.into_iter().for_each(|alarm| timer.as_mut().reset(alarm));
            tokio::select! {
                biased;
                more = self.waiting.recv() => match more {
                    Some(more) => self.take(more),
                    None => return,
                },
                () = self.pipe.has_room(self.queue.len()), if self.waits_for_pipe() => {}
                () = timer.as_mut(), if alarm.is_some() => {}
                _ = self.is_closed.changed() => {}
            }
            if !self.queue.is_empty() && self.arrivals.are_bursty() {
                after_ready_tasks().await;
            }
        }
    }

    /// Whether the queued commands are waiting for an in-flight batch to complete.
    fn waits_for_pipe(&self) -> bool {
        self.config.mode == Batching::Adaptive
            && !self.queue.is_empty()
            && (self.gather.is_none() || !self.pipe.is_idle())
    }

    /// When many modules saturate a node together, the commands of each still arrive alone.
    fn is_lightly_loaded(&self) -> bool {
        !self.arrivals.are_bursty() && self.pipe.queueing_delay() < self.config.max_delay
    }

    fn take_ready(&mut self) {
        while let Ok(more) = self.waiting.try_recv() {
            self.take(more);
        }
    }

    fn take(&mut self, submitted: Submitted) {
        match submitted {
            Submitted::Command(waiting) => {
                self.arrivals.record(waiting.since, 1);
                self.bytes += waiting.bytes;
                self.queue.push_back(waiting);
            }
            Submitted::Batch(batch) => self.batches.push_back(batch),
        }
    }

    fn send_batch(&self, WaitingBatch { archive, waiter, since }: WaitingBatch) {
        // If the client has disconnected, the batch has had no effect yet and is dropped.
        if !waiter.respond.is_closed() {
            self.metrics.sealed(SealReason::Bulk, waiter.commands);
            self.send(archive, Waiters::Whole(waiter), since);
        }
    }

    /// Rejects the requests that have waited so long that they would probably time out after being logged. Their outcome
    /// would then be unknown, and under overload that would happen to every request.
    fn shed_overdue(&mut self, latency: Duration) {
        let wait_max = self.deadline - (4 * latency).min(self.deadline / 2);
        let is_overdue = |since: Instant| since.elapsed() > wait_max;
        while let Some(command) = self.queue.pop_front_if(|command| is_overdue(command.since)) {
            self.bytes -= command.bytes;
            command.waiter.respond(Err(RequestError::ModuleBusy));
        }
        while let Some(batch) = self.batches.pop_front_if(|batch| is_overdue(batch.since)) {
            batch.waiter.respond(Err(RequestError::ModuleBusy));
        }
    }

    /// Returns the reason to seal a batch now, if there is one.
    fn due(&mut self) -> Option<SealReason> {
        // Drop the commands of disconnected clients. They have had no effect yet.
        while let Some(w) = self.queue.pop_front_if(|w| w.waiter.is_cancelled()) {
            self.bytes -= w.bytes;
        }
        self.gather = None;
        let oldest = self.queue.front()?.since;
        if self.config.mode == Batching::Off {
            Some(SealReason::Single)
        } else if self.queue.len() >= self.config.max_ops {
            Some(SealReason::Ops)
        } else if self.bytes >= self.config.max_bytes {
            Some(SealReason::Bytes)
        } else if oldest.elapsed() >= self.config.max_delay {
            Some(SealReason::Delay)
        } else if self.config.mode == Batching::Adaptive && self.is_lightly_loaded() {
            self.gather = self.pipe.congested_until().filter(|_| !self.pipe.may_overlap(self.queue.len()));
            self.gather.is_none().then_some(SealReason::Idle)
        } else if self.config.mode == Batching::Adaptive && self.pipe.is_idle() {
            self.gather = self.pipe.gather_until(self.queue.len());
            self.gather.is_none().then_some(SealReason::Idle)
        } else if self.config.mode == Batching::Adaptive && self.pipe.may_overlap(self.queue.len()) {
            Some(SealReason::Overlap)
        } else {
            None
        }
    }

    /// Serializes the next batch from the queue and proposes it.
    fn seal(&mut self, reason: SealReason) {
        let max_ops = if self.config.mode == Batching::Off { 1 } else { self.config.max_ops };
        let mut commands = Vec::with_capacity(self.queue.len().min(max_ops));
        let mut waiters = Vec::with_capacity(commands.capacity());
        let mut bytes = 0;
        let now = Instant::now();
        let mut oldest = now;
        while commands.len() < max_ops && bytes < self.config.max_bytes {
            let Some(Waiting { request, waiter, bytes: weight, since }) = self.queue.pop_front() else { break };
            self.bytes -= weight;
            if waiter.is_cancelled() {
                continue;
            }
            bytes += weight;
            oldest = oldest.min(since);
            self.metrics.queue_seconds.observe((now - since).as_secs_f64());
            commands.push(request);
            waiters.push(waiter);
        }
        if commands.is_empty() {
            return;
        }
        self.metrics.sealed(reason, commands.len());
        self.send(Batch { commands }.to_bytes().into(), Waiters::Each(waiters), oldest);
    }

    /// Registers a batch as pending and spawns the task that proposes it. `start` is when its oldest command arrived.
    fn send(&self, archive: Bytes, waiters: Waiters, start: Instant) {
        let basis = waiters.basis();
        let (sequence, closed) = self.pending.register(waiters, archive.clone(), &self.pipe);
        let deadline = start + self.deadline;
        let span = self.pending.id(sequence).span();
        span.in_scope(|| tracing::debug!(bytes = archive.len(), "sealed"));
        let (port, pending, window) = (self.port.clone(), self.pending.clone(), self.window.clone());
        window.iter().for_each(|window| window.enter());
        let task = async move {
            let mut proposed_at = None;
            let proposing = drive_to_completion(&*port, sequence, archive, basis, start..deadline, &mut proposed_at);
            let is_applied = tokio::select! {
                biased;
                _ = closed => true,
                rejection = proposing => {
                    pending.reject(sequence, &rejection);
                    false
                }
            };
            if let Some(window) = window {
                window.leave(proposed_at.filter(|_| is_applied).map(|proposed_at| proposed_at.elapsed()));
            }
        };
        tokio::spawn(task.instrument(span));
    }
}

/// Lets the connections that are ready queue their commands first. Tokio would run the sealer after each of them, and its
/// `yield_now` costs a system call.
async fn after_ready_tasks() {
    poll_fn(|context| Poll::Ready(context.waker().clone())).await.wake();
    let mut has_yielded = false;
    poll_fn(|_| if std::mem::replace(&mut has_yielded, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// Proposes a batch, and proposes it again whenever it is certainly lost, until the deadline. Returns the error for its
/// clients. If the batch is applied, the caller drops this future instead.
async fn drive_to_completion<P: Propose>(
    port: &P,
    sequence: u64,
    archive: Bytes,
    basis: u64,
    Range { start, end: deadline }: Range<Instant>,
    proposed_at: &mut Option<Instant>,
) -> RequestError {
    let waited_ms = || start.elapsed().as_millis() as u64;
    let no_leader = || port.rejection(&archive).unwrap_or(RequestError::NoLeader { waited_ms: waited_ms() });
    loop {
        let lost = match tokio::time::timeout_at(deadline, port.propose(sequence, archive.clone(), basis)).await {
            // This attempt was never submitted, and all earlier ones are certainly lost.
            Err(_) => return no_leader(),
            Ok(Err(rejection)) => return rejection,
            Ok(Ok(lost)) => lost,
        };
        *proposed_at = Some(Instant::now());
        match tokio::time::timeout_at(deadline, lost).await {
            Err(_) => return RequestError::Timeout { waited_ms: waited_ms() },
            Ok(Err(unknown)) => return unknown,
            Ok(Ok(())) => {}
        }
        // The rejection of the last attempt needs time too, or the outcome would be unknown.
        if Instant::now() + RETRY_PAUSE + REJECTION_TIME >= deadline {
            return no_leader();
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
