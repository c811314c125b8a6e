//! The queue of pending requests, in arrival order. Workers take requests in batches and deliver the responses, each
//! under one lock. Dropping a call removes its request. `Inner::ready_at` alone decides whether a request is sent now
//! or waits to be batched. This file does no I/O.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raftlet_contract::Request;
use slab::Slab;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::error::{Error, Refusal};
use crate::reply::Received;
use crate::request::archived_bytes;
use crate::session::Lease;

/// How long a batch in flight delays later requests, so that they form a larger batch. If the cluster takes longer to
/// respond, several batches are in flight.
const LINGER: Duration = Duration::from_millis(2);
/// After [`SMALL_BATCHES_MAX`] batches in a row with fewer requests, the delay isn't worth it, until there is a larger one.
const SMALL_BATCH: usize = 6;
const SMALL_BATCHES_MAX: u8 = 8;

/// Only requests of the same kind are batched together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Command,
    /// A linearizable query.
    Query,
    /// A query that any node serves from its local state.
    Stale,
}

/// What one caller sends.
#[derive(Debug)]
pub(crate) enum Payload {
    One(Request),
    /// An explicit batch, which is sent alone.
    Many(Vec<Request>),
}

/// A caller's payload, with its retry state.
#[derive(Debug)]
pub(crate) struct Item {
    ticket: Ticket,
    pub(crate) payload: Payload,
    /// The maximum size of a batch that contains this item. It is halved after a batch is rejected.
    pub(crate) batch_max: usize,
    /// The number of failed attempts.
    pub(crate) attempts: u32,
    /// Whether a retry is safe even if the outcome is unknown.
    pub(crate) repeatable: bool,
    /// An earlier attempt may have been applied.
    pub(crate) in_doubt: bool,
    /// The key may have been recorded, so its acknowledgement isn't updated: if the cluster has been restored to a level
    /// without sessions, the retry would have a different ordinary key.
    pub(crate) keeps_key: bool,
    /// If the commands are in a client session: their lease, and the sequence number of the first.
    pub(crate) lease: Option<(Arc<Lease>, u64)>,
}

/// A caller's slot. The sequence number distinguishes it from later users of the same slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ticket {
    slot: usize,
    sequence: u64,
}

#[derive(Debug)]
struct Caller {
    sequence: u64,
    bytes: usize,
    kind: Kind,
    waker: Option<Waker>,
    state: State,
    /// An earlier attempt may have been applied.
    maybe_applied: bool,
    /// The failure of the last attempt.
    failure: Option<Refusal>,
}

#[derive(Debug)]
enum State {
    Waiting(Item),
    /// Waiting for its backoff to pass.
    Parked(Item),
    Taken,
    Done(Result<Received, Error>),
}

/// A batch in flight. It delays other requests of its kind until it is dropped, or for [`LINGER`].
#[derive(Debug)]
pub(crate) struct InFlightBatch {
    queue: Arc<Queue>,
    kind: Kind,
    number: u64,
}

/// The limits of an automatic batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchLimits {
    pub(crate) requests: usize,
    /// The serialized size. A single request may exceed it.
    pub(crate) bytes: usize,
}

#[derive(Debug)]
pub(crate) struct Queue {
    inner: Mutex<Inner>,
    bytes_max: usize,
    limits: BatchLimits,
    /// Wakes workers that take commands and queries; `stale` wakes those that take stale queries.
    leader: Notify,
    stale: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    callers: Slab<Caller>,
    next_sequence: u64,
    fifos: [Fifo; 3],
    next_flight: u64,
    /// For each kind, the number and start time of the latest batch, while it is in flight.
    last: [Option<(u64, Instant)>; 3],
    /// For each kind, how many of the latest batches were small.
    small: [u8; 3],
    bytes: usize,
}

/// A FIFO of tickets. Those of dropped calls are removed lazily.
#[derive(Debug, Default)]
struct Fifo {
    tickets: VecDeque<Ticket>,
    cancelled: usize,
}

impl Payload {
    pub(crate) fn requests(&self) -> &[Request] {
        match self {
            Payload::One(request) => std::slice::from_ref(request),
            Payload::Many(requests) => requests,
        }
    }

    pub(crate) fn requests_mut(&mut self) -> &mut [Request] {
        match self {
            Payload::One(request) => std::slice::from_mut(request),
            Payload::Many(requests) => requests,
        }
    }

    fn bytes(&self) -> usize {
        self.requests().iter().map(archived_bytes).sum()
    }
}

impl Item {
    /// Whether the item must be sent alone.
    fn is_sent_alone(&self) -> bool {
        self.batch_max == 1 || matches!(self.payload, Payload::Many(_))
    }
}

impl Fifo {
    /// The number of tickets whose callers are still waiting.
    fn waiting(&self) -> usize {
        self.tickets.len() - self.cancelled
    }
}

impl Queue {
    /// `bytes_max` limits the total size of pending payloads, whether queued or in flight.
    pub(crate) fn new(bytes_max: usize, limits: BatchLimits) -> Queue {
        Queue { inner: Mutex::default(), bytes_max, limits, leader: Notify::new(), stale: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    fn notify(&self, kind: Kind) -> &Notify {
        if kind == Kind::Stale { &self.stale } else { &self.leader }
    }

    /// Queues a payload. The returned future yields its result.
    pub(crate) fn push(self: &Arc<Self>, payload: Payload, kind: Kind, repeatable: bool) -> Result<Waiting, Error> {
        let bytes = payload.bytes();
        let mut inner = self.lock();
        // An oversized payload is accepted if nothing else is pending.
        if inner.bytes > 0 && inner.bytes + bytes > self.bytes_max {
            let detail = format!(
                "pending requests already use {} of {} bytes; see Builder::waiting_bytes_max",
                inner.bytes, self.bytes_max
            );
            return Err(Error::Rejected(Refusal::local("client-full", detail)));
        }
        inner.bytes += bytes;
        inner.next_sequence += 1;
        let sequence = inner.next_sequence;
        let slot = inner.callers.vacant_key();
        let ticket = Ticket { slot, sequence };
        let (in_doubt, keeps_key) = (false, false);
        let item =
            Item { ticket, payload, batch_max: usize::MAX, attempts: 0, repeatable, in_doubt, keeps_key, lease: None };
        let is_sent_alone = item.is_sent_alone();
        let state = State::Waiting(item);
        inner.callers.insert(Caller { sequence, bytes, kind, waker: None, state, maybe_applied: false, failure: None });
        let fifo = &mut inner.fifos[kind as usize].tickets;
        fifo.push_back(ticket);
        // A worker was already woken for a non-empty line, and a worker that leaves requests behind wakes the next.
        let waiting = inner.fifos[kind as usize].waiting();
        let should_notify = is_sent_alone || waiting == 1 || waiting == self.limits.requests;
        drop(inner);
        if should_notify {
            self.notify(kind).notify_one();
        }
        Ok(Waiting { queue: self.clone(), ticket: Some(ticket) })
    }

    /// Waits until a batch is ready to be sent. `previous` is this worker's previous batch.
    pub(crate) async fn due(&self, kinds: &[Kind], previous: Option<InFlightBatch>) {
        // Let callers that just got a response queue their next request first.
        tokio::task::yield_now().await;
        drop(previous);
        loop {
            let now = Instant::now();
            let ready_at = self.lock().first_ready(kinds, self.limits, now);
            let notified = self.notify(kinds[0]).notified();
            match ready_at {
                Some((due, _)) if due <= now => return,
                Some((due, _)) => drop(tokio::time::timeout_at(due, notified).await),
                None => notified.await,
            }
        }
    }

    /// Takes a batch of the first of `kinds` that is ready.
    pub(crate) fn take(self: &Arc<Self>, kinds: &[Kind], into: &mut Vec<Item>) -> Option<(Kind, InFlightBatch)> {
        let now = Instant::now();
        let mut inner = self.lock();
        let (_, kind) = inner.first_ready(kinds, self.limits, now).filter(|(due, _)| *due <= now)?;
        inner.take(kind, self.limits, into);
        inner.next_flight += 1;
        let number = inner.next_flight;
        // An explicit batch doesn't delay other requests.
        if !into.iter().any(Item::is_sent_alone) {
            let small = if into.len() < SMALL_BATCH { inner.small[kind as usize].saturating_add(1) } else { 0 };
            inner.small[kind as usize] = small;
            inner.last[kind as usize] = (small < SMALL_BATCHES_MAX).then_some((number, now));
        }
        let more = inner.first_ready(kinds, self.limits, now).is_some();
        drop(inner);
        if more {
            self.notify(kind).notify_one();
        }
        Some((kind, InFlightBatch { queue: self.clone(), kind, number }))
    }

    /// Whether anything waits in these lines.
    fn has(&self, kinds: &[Kind]) -> bool {
        let mut inner = self.lock();
        kinds.iter().any(|kind| {
            inner.skip_cancelled(*kind);
            !inner.fifos[*kind as usize].tickets.is_empty()
        })
    }

    /// Waits until a request of these kinds is queued, without taking it.
    pub(crate) async fn wait(&self, kinds: &[Kind]) {
        while !self.has(kinds) {
            self.notify(kinds[0]).notified().await;
        }
        self.notify(kinds[0]).notify_one();
    }

    /// Delivers each item's result to its caller, unless the call was dropped.
    pub(crate) fn finish(&self, items: impl Iterator<Item = (Item, Result<Received, Error>)>, wakers: &mut Vec<Waker>) {
        let mut inner = self.lock();
        for (item, result) in items {
            let Some(caller) = inner.caller(item.ticket) else { continue };
            let maybe_applied = caller.maybe_applied;
            caller.state = State::Done(
                result.map(|received| received.in_doubt(maybe_applied)).map_err(|error| in_doubt(error, maybe_applied)),
            );
            wakers.extend(caller.waker.take());
        }
        drop(inner);
        wakers.drain(..).for_each(Waker::wake);
    }

    /// Parks items during their backoff. `maybe_applied` means that they may have been applied.
    pub(crate) fn park(
        &self,
        items: impl Iterator<Item = Item>,
        failure: &Refusal,
        maybe_applied: bool,
    ) -> Vec<Ticket> {
        let mut inner = self.lock();
        let mut parked = Vec::new();
        for mut item in items {
            let ticket = item.ticket;
            let Some(caller) = inner.caller(ticket) else { continue };
            caller.maybe_applied |= maybe_applied && caller.kind == Kind::Command;
            item.in_doubt = caller.maybe_applied;
            item.keeps_key |= maybe_applied;
            caller.failure = Some(failure.clone());
            caller.state = State::Parked(item);
            parked.push(ticket);
        }
        parked
    }

    /// Requeues parked items at the front of their line.
    pub(crate) fn requeue(&self, parked: Vec<Ticket>) {
        let mut inner = self.lock();
        let mut kind = None;
        for ticket in parked.into_iter().rev() {
            let Some(caller) = inner.caller(ticket) else { continue };
            let State::Parked(item) = std::mem::replace(&mut caller.state, State::Taken) else {
                unreachable!("only this function requeues a parked item")
            };
            caller.state = State::Waiting(item);
            let fifo = caller.kind;
            inner.fifos[fifo as usize].tickets.push_front(ticket);
            kind = Some(fifo);
        }
        drop(inner);
        if let Some(kind) = kind {
            self.notify(kind).notify_one();
        }
    }

    /// Returns the number of pending callers and the total size of their payloads.
    #[cfg(test)]
    pub(crate) fn depth(&self) -> (usize, usize) {
        let inner = self.lock();
        (inner.callers.len(), inner.bytes)
    }
}

impl Inner {
    fn caller(&mut self, ticket: Ticket) -> Option<&mut Caller> {
        self.callers.get_mut(ticket.slot).filter(|caller| caller.sequence == ticket.sequence)
    }

    fn remove(&mut self, ticket: Ticket) -> Caller {
        let caller = self.callers.remove(ticket.slot);
        assert_eq!(caller.sequence, ticket.sequence, "a slot is freed only once");
        self.bytes -= caller.bytes;
        caller
    }

    fn skip_cancelled(&mut self, kind: Kind) {
        while let Some(ticket) = self.fifos[kind as usize].tickets.front().copied() {
            if self.caller(ticket).is_some() {
                break;
            }
            let fifo = &mut self.fifos[kind as usize];
            fifo.tickets.pop_front();
            fifo.cancelled -= 1;
        }
    }

    /// Returns the kind that is ready first. Ties go to the earlier entry of `kinds`.
    fn first_ready(&mut self, kinds: &[Kind], limits: BatchLimits, now: Instant) -> Option<(Instant, Kind)> {
        let ready_times = kinds.iter().filter_map(|kind| Some((self.ready_at(*kind, limits, now)?, *kind)));
        ready_times.min_by_key(|(due, _)| *due)
    }

    /// Returns when the next batch of this kind may be sent, or `None` if nothing is queued.
    fn ready_at(&mut self, kind: Kind, limits: BatchLimits, now: Instant) -> Option<Instant> {
        self.skip_cancelled(kind);
        let fifo = &self.fifos[kind as usize];
        let first = fifo.tickets.front().copied()?;
        let is_full = fifo.waiting() >= limits.requests;
        let caller = self.caller(first).expect("the first ticket has a caller");
        // An item from a split batch has already waited long enough.
        let skips_linger =
            matches!(&caller.state, State::Waiting(item) if item.is_sent_alone() || item.batch_max < usize::MAX);
        let held = self.last[kind as usize].map(|(_, since)| since + LINGER);
        Some(held.filter(|until| !is_full && !skips_linger && *until > now).unwrap_or(now))
    }

    fn take(&mut self, kind: Kind, limits: BatchLimits, into: &mut Vec<Item>) {
        let (mut requests, mut bytes, mut requests_max) = (0, 0, limits.requests);
        while requests < requests_max {
            self.skip_cancelled(kind);
            let Some(ticket) = self.fifos[kind as usize].tickets.front().copied() else { break };
            let caller = self.caller(ticket).expect("the first ticket has a caller");
            let State::Waiting(item) = &caller.state else { unreachable!("a queued caller is waiting") };
            let is_sent_alone = item.is_sent_alone();
            if requests > 0 && (is_sent_alone || requests >= item.batch_max || bytes + caller.bytes > limits.bytes) {
                break;
            }
            requests_max = requests_max.min(item.batch_max);
            (requests, bytes) = (requests + 1, bytes + caller.bytes);
            let State::Waiting(item) = std::mem::replace(&mut caller.state, State::Taken) else { unreachable!() };
            into.push(item);
            self.fifos[kind as usize].tickets.pop_front();
            if is_sent_alone {
                break;
            }
        }
    }

    /// Records that a queued call was dropped, and compacts the line if there are many such tickets.
    fn record_cancelled(&mut self, kind: Kind) {
        const COMPACTION_THRESHOLD: usize = 64;
        let fifo = &mut self.fifos[kind as usize];
        fifo.cancelled += 1;
        if fifo.cancelled > COMPACTION_THRESHOLD && fifo.cancelled > fifo.tickets.len() / 2 {
            let callers = &self.callers;
            let is_pending = |t: &Ticket| callers.get(t.slot).is_some_and(|caller| caller.sequence == t.sequence);
            fifo.tickets.retain(is_pending);
            fifo.cancelled = 0;
        }
    }
}

/// A rejected retry doesn't settle the unknown outcome of an earlier attempt.
fn in_doubt(error: Error, maybe_applied: bool) -> Error {
    match error {
        Error::Rejected(failure) if maybe_applied => Error::Unknown(failure),
        error => error,
    }
}

impl Drop for InFlightBatch {
    fn drop(&mut self) {
        let last = &mut self.queue.lock().last[self.kind as usize];
        last.take_if(|(number, _)| *number == self.number);
    }
}

/// A pending call. Dropping it withdraws the request, if that has not been sent.
#[derive(Debug)]
pub(crate) struct Waiting {
    queue: Arc<Queue>,
    /// `None` once the result was taken.
    ticket: Option<Ticket>,
}

impl Waiting {
    /// Ends the call at its deadline, with whatever is known about the outcome.
    pub(crate) fn give_up(mut self, waited: Duration) -> Result<Received, Error> {
        let Some(caller) = self.withdraw() else { unreachable!("the result is taken only once") };
        let in_flight = match caller.state {
            State::Done(result) => return result,
            State::Waiting(_) | State::Parked(_) => false,
            State::Taken => true,
        };
        let last = caller.failure.map_or_else(String::new, |failure| format!("; last error: {failure}"));
        let failure = Refusal::local("deadline", format!("no response within {waited:?}{last}"));
        let maybe_applied = caller.maybe_applied || (in_flight && caller.kind == Kind::Command);
        Err(if maybe_applied { Error::Unknown(failure) } else { Error::Rejected(failure) })
    }

    fn withdraw(&mut self) -> Option<Caller> {
        let ticket = self.ticket.take()?;
        let mut inner = self.queue.lock();
        let caller = inner.remove(ticket);
        if matches!(caller.state, State::Waiting(_)) {
            inner.record_cancelled(caller.kind);
            // An explicit batch behind it may be ready now.
            self.queue.notify(caller.kind).notify_one();
        }
        Some(caller)
    }
}

impl Future for Waiting {
    type Output = Result<Received, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let ticket = self.ticket.expect("polled after its end");
        let mut inner = self.queue.lock();
        let caller = inner.caller(ticket).expect("a caller that waits is there");
        if !matches!(caller.state, State::Done(_)) {
            match &mut caller.waker {
                Some(waker) => waker.clone_from(cx.waker()),
                none => *none = Some(cx.waker().clone()),
            }
            return Poll::Pending;
        }
        let State::Done(result) = inner.remove(ticket).state else { unreachable!("it was done") };
        drop(inner);
        self.ticket = None;
        Poll::Ready(result)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        drop(self.withdraw());
    }
}

#[cfg(test)]
#[path = "queue_tests.rs"]
mod tests;
