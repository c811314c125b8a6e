//! One task per connection. Whenever it is idle, it sends the queued requests as one batch. It also decides what is
//! retried.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::{Cluster, Target, backoff};
use crate::error::{Error, Problem, Refusal};
use crate::exchange::{Exchange, Outcome};
use crate::http::Connection;
use crate::queue::{InFlightBatch, Item, Kind, Payload, Queue};
use crate::reply::Received;
use crate::session::{Keys, blank_key, record_rejection};

/// After this long without a response, the worker checks whether another node has become the leader.
const LEADER_CHECK_AFTER: Duration = Duration::from_secs(1);

/// What all workers of a client share.
pub(crate) struct Shared {
    pub(crate) queue: Arc<Queue>,
    pub(crate) cluster: Cluster,
    pub(crate) keys: Keys,
    /// Whether commands without an idempotency key get one.
    pub(crate) generates_keys: bool,
    /// Send single requests as plain HTTP requests instead of batches.
    pub(crate) plain: bool,
    /// Whether retries are enabled.
    pub(crate) retries: bool,
    pub(crate) connect_timeout: Duration,
    pub(crate) response_timeout: Duration,
    pub(crate) counters: Counters,
}

/// The counters behind `Stats`.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) http_requests: AtomicU64,
    pub(crate) requests: AtomicU64,
    pub(crate) retries: AtomicU64,
}

/// Which requests a worker takes, and where it sends them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkerRole {
    /// Commands and linearizable queries, to the leader.
    Leader { queries_first: bool },
    /// Stale queries, to this node.
    Stale { node: usize },
}

pub(crate) struct Worker {
    shared: Arc<Shared>,
    role: WorkerRole,
    open: Option<Open>,
    items: Vec<Item>,
    results: Vec<(Item, Result<Received, Error>)>,
    wakers: Vec<Waker>,
    exchange: Exchange,
    /// The last batch, until the next one is taken.
    flight: Option<InFlightBatch>,
    /// Failures in a row.
    failures: u32,
    /// One timer task for each group of requests that is waiting for its retry.
    retry_timers: JoinSet<()>,
}

struct Open {
    connection: Connection,
    node: usize,
    /// None for a worker whose node never changes.
    target: Option<Target>,
}

impl WorkerRole {
    fn kinds(self) -> &'static [Kind] {
        match self {
            WorkerRole::Leader { queries_first: false } => &[Kind::Command, Kind::Query],
            WorkerRole::Leader { queries_first: true } => &[Kind::Query, Kind::Command],
            WorkerRole::Stale { .. } => &[Kind::Stale],
        }
    }
}

impl Worker {
    pub(crate) fn new(shared: Arc<Shared>, role: WorkerRole) -> Worker {
        let exchange = Exchange::new(shared.plain);
        let (items, results, wakers) = Default::default();
        Worker {
            shared,
            role,
            open: None,
            items,
            results,
            wakers,
            exchange,
            flight: None,
            failures: 0,
            retry_timers: JoinSet::new(),
        }
    }

    /// Ends only when its task is aborted.
    pub(crate) async fn run(mut self) {
        loop {
            let previous = self.flight.take();
            if let Some(open) = &mut self.open {
                tokio::select! {
                    () = self.shared.queue.due(self.role.kinds(), previous) => {}
                    () = open.connection.closed() => {}
                }
            }
            if !self.is_on_target() {
                self.open = None;
                self.shared.queue.wait(self.role.kinds()).await;
                self.connect().await;
            } else if let Some((kind, flight)) = self.shared.queue.take(self.role.kinds(), &mut self.items) {
                self.flight = Some(flight);
                if let WorkerRole::Leader { queries_first } = &mut self.role {
                    // Alternate between commands and queries, so that neither starves.
                    *queries_first = kind == Kind::Command;
                }
                self.serve(kind).await;
            }
        }
    }

    /// Whether the connection is open and leads to the current target.
    fn is_on_target(&self) -> bool {
        let Some(open) = &self.open else { return false };
        open.connection.is_open() && (open.target.is_none() || open.target == self.shared.cluster.known())
    }

    async fn connect(&mut self) {
        let shared = self.shared.clone();
        let (node, target) = match self.role {
            WorkerRole::Stale { node } => (node, None),
            WorkerRole::Leader { .. } => match shared.cluster.target().await {
                Some(target) => (target.node, Some(target)),
                None => return self.backoff().await,
            },
        };
        match Connection::connect(shared.cluster.node(node), shared.connect_timeout).await {
            Ok(connection) => self.open = Some(Open { connection, node, target }),
            Err(_) => {
                target.into_iter().for_each(|target| shared.cluster.invalidate(target));
                self.backoff().await;
            }
        }
    }

    /// Sends the taken items, and delivers or retries them.
    async fn serve(&mut self, kind: Kind) {
        let shared = self.shared.clone();
        let counters = &shared.counters;
        counters.http_requests.fetch_add(1, Ordering::Relaxed);
        counters.requests.fetch_add(self.items.len() as u64, Ordering::Relaxed);
        if kind == Kind::Command && shared.generates_keys {
            shared.keys.assign(&shared.cluster, &mut self.items).await;
        }
        match self.send(kind).await {
            Outcome::Responded(received) => self.handle_response(&received).await,
            Outcome::ErrorResponse(problem) if !problem.unknown => self.handle_rejection(problem).await,
            Outcome::ErrorResponse(Problem { failure, wait, .. }) => {
                self.handle_no_response(kind, true, &failure, wait);
                self.backoff().await;
            }
            Outcome::Broken { sent, failure } => {
                self.handle_no_response(kind, sent, &failure, None);
                // Close the connection: a late response could be mistaken for that of the next request.
                if let Some(Open { target: Some(target), .. }) = self.open.take() {
                    shared.cluster.invalidate(target);
                }
                self.backoff().await;
            }
        }
    }

    async fn send(&mut self, kind: Kind) -> Outcome {
        let Some(Open { connection, node, target }) = &mut self.open else { unreachable!("the worker is connected") };
        let cluster = &self.shared.cluster;
        let until = Instant::now() + self.shared.response_timeout;
        let exchange = self.exchange.run(connection, kind, &self.items);
        tokio::pin!(exchange);
        loop {
            let check_at = (Instant::now() + LEADER_CHECK_AFTER).min(until);
            if let Ok(outcome) = tokio::time::timeout_at(check_at, &mut exchange).await {
                return outcome;
            }
            let broken = |detail: String| {
                let failure = Refusal::local("broken", format!("{}: {detail}", cluster.node(*node)));
                Outcome::Broken { sent: true, failure }
            };
            if check_at == until {
                return broken(format!("no response within {:?}", self.shared.response_timeout));
            }
            // An unresponsive node reports nothing, but the others know if it has lost leadership.
            if target.is_some() {
                tokio::select! {
                    biased;
                    outcome = &mut exchange => return outcome,
                    has_failed_over = cluster.has_failed_over(*node) => if has_failed_over {
                        return broken("the node is unresponsive, and another node is the leader".to_owned());
                    },
                }
            }
        }
    }

    /// Delivers the responses, and retries requests that were rejected individually.
    async fn handle_response(&mut self, received: &Received) {
        let mut first = 0;
        // Index 0 holds definite rejections, and index 1 unknown outcomes.
        let mut rejected: [Option<(Problem, Vec<Item>)>; 2] = [None, None];
        let (mut expired, mut expiry) = (Vec::new(), None);
        for mut item in self.items.drain(..) {
            let count = item.payload.requests().len();
            let part = received.part(first, count);
            first += count;
            if let Some((lease, _)) = item.lease.as_ref().filter(|_| part.expired() > 0) {
                lease.end_session();
                // No attempt was applied, so the commands can move to a new session.
                if !item.in_doubt && part.expired() == count {
                    item.lease = None;
                    item.payload.requests_mut().iter_mut().for_each(|command| _ = blank_key(command));
                    expiry = part.problem(0);
                    expired.push(item);
                    continue;
                }
            }
            if self.shared.retries && matches!(item.payload, Payload::One(_)) && part.has_retryable_status() {
                let problem = part.problem(0).filter(|problem| problem.is_retryable(item.repeatable));
                if let Some(problem) = problem.filter(|problem| record_rejection(&mut item, &problem.failure)) {
                    let group = &mut rejected[usize::from(problem.unknown)];
                    group.get_or_insert_with(|| (problem, Vec::new())).1.push(item);
                    continue;
                }
            }
            self.results.push((item, Ok(part)));
        }
        self.shared.queue.finish(self.results.drain(..), &mut self.wakers);
        if let Some(Open { target: Some(target), .. }) = &self.open {
            self.shared.cluster.observe_term(received.term(), *target);
        }
        if let Some(Problem { failure, .. }) = &expiry {
            self.count_retries(expired.len());
            self.shared.queue.requeue(self.shared.queue.park(expired.into_iter(), failure, false));
        } else if rejected.iter().all(Option::is_none) {
            self.failures = 0;
            return;
        }
        for (problem, items) in rejected.into_iter().flatten() {
            self.schedule_retry(items, &problem.failure, problem.unknown, problem.wait);
        }
        self.backoff().await;
    }

    /// Handles a definite rejection of the whole batch.
    async fn handle_rejection(&mut self, Problem { failure, wait, .. }: Problem) {
        let is_retryable = failure.is_retryable() && self.items.iter_mut().all(|item| record_rejection(item, &failure));
        let count = self.items.len();
        if failure.may_be_caused_by_one_request() && count > 1 {
            // Bisect the batch to isolate the request that caused the rejection.
            self.items.iter_mut().for_each(|item| item.batch_max = count.div_ceil(2));
            self.count_retries(count);
            let queue = &self.shared.queue;
            return queue.requeue(queue.park(self.items.drain(..), &failure, false));
        }
        if !(is_retryable && self.shared.retries) {
            let handle_rejection = |item| (item, Err(Error::Rejected(failure.clone())));
            return self.shared.queue.finish(self.items.drain(..).map(handle_rejection), &mut self.wakers);
        }
        if failure.warrants_failover()
            && let Some(Open { target: Some(target), .. }) = &self.open
        {
            self.shared.cluster.invalidate(*target);
        }
        let items = std::mem::take(&mut self.items);
        self.schedule_retry(items, &failure, false, wait);
        self.backoff().await;
    }

    /// Handles a missing response. If the batch was `sent`, it may have been applied.
    fn handle_no_response(&mut self, kind: Kind, sent: bool, failure: &Refusal, wait: Option<Duration>) {
        let retries = self.shared.retries;
        let (retryable, failed): (Vec<_>, Vec<_>) =
            self.items.drain(..).partition(|item| retries && (!sent || item.repeatable));
        let error = if sent && kind == Kind::Command { Error::Unknown } else { Error::Rejected };
        let failed = failed.into_iter().map(|item| (item, Err(error(failure.clone()))));
        self.shared.queue.finish(failed, &mut self.wakers);
        if !retryable.is_empty() {
            self.schedule_retry(retryable, failure, sent, wait);
        }
    }

    /// Schedules a retry after `wait` (`Retry-After`), or sooner if another node becomes the leader.
    fn schedule_retry(&mut self, mut items: Vec<Item>, failure: &Refusal, maybe_applied: bool, wait: Option<Duration>) {
        self.count_retries(items.len());
        let attempts = items.iter().map(|item| item.attempts).max().unwrap_or(0);
        items.iter_mut().for_each(|item| item.attempts += 1);
        let shared = self.shared.clone();
        let parked = shared.queue.park(items.into_iter(), failure, maybe_applied);
        let mut wait = wait.unwrap_or_else(|| backoff(attempts));
        let node = match self.role {
            WorkerRole::Leader { .. } => self.open.as_ref().map(|open| open.node),
            WorkerRole::Stale { .. } => {
                // Any node may be next.
                wait /= shared.cluster.len() as u32;
                None
            }
        };
        let warrants_failover = failure.warrants_failover();
        while self.retry_timers.try_join_next().is_some() {}
        self.retry_timers.spawn(async move {
            let failover = async {
                match node {
                    Some(node) => shared.cluster.wait_for_failover(node, warrants_failover, attempts).await,
                    None => std::future::pending().await,
                }
            };
            // Whichever comes first.
            let _ = tokio::time::timeout(wait, failover).await;
            shared.queue.requeue(parked);
        });
    }

    fn count_retries(&self, items: usize) {
        self.shared.counters.retries.fetch_add(items as u64, Ordering::Relaxed);
    }

    async fn backoff(&mut self) {
        self.flight = None;
        self.failures += 1;
        tokio::time::sleep(backoff(self.failures - 1)).await;
    }
}
