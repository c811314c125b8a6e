//! One task per connection. Whenever it is idle, it sends the queued requests as one batch. It also decides what is
//! retried.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::{Cluster, Target, pause};
use crate::error::{Error, Problem, Refusal};
use crate::exchange::{Exchange, Outcome};
use crate::http::Connection;
use crate::queue::{Flight, Item, Kind, Payload, Queue};
use crate::reply::Received;
use crate::session::{Keys, blank_key, note_rejection};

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
    pub(crate) figures: Counters,
}

/// The counters behind `Stats`.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) exchanges: AtomicU64,
    pub(crate) requests: AtomicU64,
    pub(crate) again: AtomicU64,
}

/// Which requests a worker takes, and where it sends them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Duty {
    /// Commands and linearizable queries, to the leader.
    Led { queries_first: bool },
    /// Stale queries, to this node.
    Stale { node: usize },
}

pub(crate) struct Worker {
    shared: Arc<Shared>,
    duty: Duty,
    open: Option<Open>,
    items: Vec<Item>,
    results: Vec<(Item, Result<Received, Error>)>,
    wakers: Vec<Waker>,
    exchange: Exchange,
    /// The last batch, until the next one is taken.
    flight: Option<Flight>,
    /// Failures in a row.
    failures: u32,
    /// One timer task for each group of requests that is waiting for its retry.
    resting: JoinSet<()>,
}

struct Open {
    wire: Connection,
    node: usize,
    /// None for a worker whose node never changes.
    aim: Option<Target>,
}

impl Duty {
    fn kinds(self) -> &'static [Kind] {
        match self {
            Duty::Led { queries_first: false } => &[Kind::Command, Kind::Query],
            Duty::Led { queries_first: true } => &[Kind::Query, Kind::Command],
            Duty::Stale { .. } => &[Kind::Stale],
        }
    }
}

impl Worker {
    pub(crate) fn new(shared: Arc<Shared>, duty: Duty) -> Worker {
        let exchange = Exchange::new(shared.plain);
        let (items, results, wakers) = Default::default();
        Worker {
            shared,
            duty,
            open: None,
            items,
            results,
            wakers,
            exchange,
            flight: None,
            failures: 0,
            resting: JoinSet::new(),
        }
    }

    /// Ends only when its task is aborted.
    pub(crate) async fn run(mut self) {
        loop {
            let landed = self.flight.take();
            if let Some(open) = &mut self.open {
                tokio::select! {
                    () = self.shared.queue.due(self.duty.kinds(), landed) => {}
                    () = open.wire.closed() => {}
                }
            }
            if !self.is_on_target() {
                self.open = None;
                self.shared.queue.wait(self.duty.kinds()).await;
                self.connect().await;
            } else if let Some((kind, flight)) = self.shared.queue.take(self.duty.kinds(), &mut self.items) {
                self.flight = Some(flight);
                if let Duty::Led { queries_first } = &mut self.duty {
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
        open.wire.is_open() && (open.aim.is_none() || open.aim == self.shared.cluster.known())
    }

    async fn connect(&mut self) {
        let shared = self.shared.clone();
        let (node, aim) = match self.duty {
            Duty::Stale { node } => (node, None),
            Duty::Led { .. } => match shared.cluster.aim().await {
                Some(aim) => (aim.node, Some(aim)),
                None => return self.pause().await,
            },
        };
        match Connection::connect(shared.cluster.node(node), shared.connect_timeout).await {
            Ok(wire) => self.open = Some(Open { wire, node, aim }),
            Err(_) => {
                aim.into_iter().for_each(|aim| shared.cluster.lost(aim));
                self.pause().await;
            }
        }
    }

    /// Sends the taken items, and delivers or retries them.
    async fn serve(&mut self, kind: Kind) {
        let shared = self.shared.clone();
        let figures = &shared.figures;
        figures.exchanges.fetch_add(1, Ordering::Relaxed);
        figures.requests.fetch_add(self.items.len() as u64, Ordering::Relaxed);
        if kind == Kind::Command && shared.generates_keys {
            shared.keys.assign(&shared.cluster, &mut self.items).await;
        }
        match self.send(kind).await {
            Outcome::Answered(answer) => self.answered(&answer).await,
            Outcome::Refused(problem) if !problem.unknown => self.refused(problem).await,
            Outcome::Refused(Problem { refusal, wait, .. }) => {
                self.unanswered(kind, true, &refusal, wait);
                self.pause().await;
            }
            Outcome::Broken { sent, refusal } => {
                self.unanswered(kind, sent, &refusal, None);
                // Close the connection: a late response could be mistaken for that of the next request.
                if let Some(Open { aim: Some(aim), .. }) = self.open.take() {
                    shared.cluster.lost(aim);
                }
                self.pause().await;
            }
        }
    }

    async fn send(&mut self, kind: Kind) -> Outcome {
        let Some(Open { wire, node, aim }) = &mut self.open else { unreachable!("the worker is connected") };
        let cluster = &self.shared.cluster;
        let until = Instant::now() + self.shared.response_timeout;
        let exchange = self.exchange.run(wire, kind, &self.items);
        tokio::pin!(exchange);
        loop {
            let look = (Instant::now() + LEADER_CHECK_AFTER).min(until);
            if let Ok(outcome) = tokio::time::timeout_at(look, &mut exchange).await {
                return outcome;
            }
            let broken = |detail: String| {
                let refusal = Refusal::own("broken", format!("{}: {detail}", cluster.node(*node)));
                Outcome::Broken { sent: true, refusal }
            };
            if look == until {
                return broken(format!("no response within {:?}", self.shared.response_timeout));
            }
            // An unresponsive node reports nothing, but the others know if it has lost leadership.
            if aim.is_some() {
                tokio::select! {
                    biased;
                    outcome = &mut exchange => return outcome,
                    left = cluster.has_failed_over(*node) => if left {
                        return broken("the node is unresponsive, and another node is the leader".to_owned());
                    },
                }
            }
        }
    }

    /// Delivers the responses, and retries requests that were rejected individually.
    async fn answered(&mut self, answer: &Received) {
        let mut first = 0;
        // Index 0 holds definite rejections, and index 1 unknown outcomes.
        let mut refused: [Option<(Problem, Vec<Item>)>; 2] = [None, None];
        let (mut expired, mut expiry) = (Vec::new(), None);
        for mut item in self.items.drain(..) {
            let count = item.load.requests().len();
            let part = answer.part(first, count);
            first += count;
            if let Some((lease, _)) = item.lease.as_ref().filter(|_| part.expired() > 0) {
                lease.end_session();
                // No attempt was applied, so the commands can move to a new session.
                if !item.in_doubt && part.expired() == count {
                    item.lease = None;
                    item.load.requests_mut().iter_mut().for_each(|command| _ = blank_key(command));
                    expiry = part.problem(0);
                    expired.push(item);
                    continue;
                }
            }
            if self.shared.retries && matches!(item.load, Payload::One(_)) && part.is_refused() {
                let problem = part.problem(0).filter(|problem| problem.is_retryable(item.repeatable));
                if let Some(problem) = problem.filter(|problem| note_rejection(&mut item, &problem.refusal)) {
                    let alike = &mut refused[usize::from(problem.unknown)];
                    alike.get_or_insert_with(|| (problem, Vec::new())).1.push(item);
                    continue;
                }
            }
            self.results.push((item, Ok(part)));
        }
        self.shared.queue.finish(self.results.drain(..), &mut self.wakers);
        if let Some(Open { aim: Some(aim), .. }) = &self.open {
            self.shared.cluster.seen(answer.term(), *aim);
        }
        if let Some(Problem { refusal, .. }) = &expiry {
            self.count_again(expired.len());
            self.shared.queue.again(self.shared.queue.rest(expired.into_iter(), refusal, false));
        } else if refused.iter().all(Option::is_none) {
            self.failures = 0;
            return;
        }
        for (problem, items) in refused.into_iter().flatten() {
            self.wait_again(items, &problem.refusal, problem.unknown, problem.wait);
        }
        self.pause().await;
    }

    /// Handles a definite rejection of the whole batch.
    async fn refused(&mut self, Problem { refusal, wait, .. }: Problem) {
        let is_retryable = refusal.is_retryable() && self.items.iter_mut().all(|item| note_rejection(item, &refusal));
        let count = self.items.len();
        if refusal.may_be_caused_by_one_request() && count > 1 {
            // Bisect the batch to isolate the request that caused the rejection.
            self.items.iter_mut().for_each(|item| item.batch_max = count.div_ceil(2));
            self.count_again(count);
            let queue = &self.shared.queue;
            return queue.again(queue.rest(self.items.drain(..), &refusal, false));
        }
        if !(is_retryable && self.shared.retries) {
            let refused = |item| (item, Err(Error::Rejected(refusal.clone())));
            return self.shared.queue.finish(self.items.drain(..).map(refused), &mut self.wakers);
        }
        if refusal.warrants_failover()
            && let Some(Open { aim: Some(aim), .. }) = &self.open
        {
            self.shared.cluster.lost(*aim);
        }
        let items = std::mem::take(&mut self.items);
        self.wait_again(items, &refusal, false, wait);
        self.pause().await;
    }

    /// Handles a missing response. If the batch was `sent`, it may have been applied.
    fn unanswered(&mut self, kind: Kind, sent: bool, refusal: &Refusal, wait: Option<Duration>) {
        let retries = self.shared.retries;
        let (again, over): (Vec<_>, Vec<_>) =
            self.items.drain(..).partition(|item| retries && (!sent || item.repeatable));
        let error = if sent && kind == Kind::Command { Error::Unknown } else { Error::Rejected };
        let over = over.into_iter().map(|item| (item, Err(error(refusal.clone()))));
        self.shared.queue.finish(over, &mut self.wakers);
        if !again.is_empty() {
            self.wait_again(again, refusal, sent, wait);
        }
    }

    /// Schedules a retry after `wait` (`Retry-After`), or sooner if another node becomes the leader.
    fn wait_again(&mut self, mut items: Vec<Item>, refusal: &Refusal, doubt: bool, wait: Option<Duration>) {
        self.count_again(items.len());
        let tries = items.iter().map(|item| item.tries).max().unwrap_or(0);
        items.iter_mut().for_each(|item| item.tries += 1);
        let shared = self.shared.clone();
        let rested = shared.queue.rest(items.into_iter(), refusal, doubt);
        let mut wait = wait.unwrap_or_else(|| pause(tries));
        let node = match self.duty {
            Duty::Led { .. } => self.open.as_ref().map(|open| open.node),
            Duty::Stale { .. } => {
                // Any node may be next.
                wait /= shared.cluster.len() as u32;
                None
            }
        };
        let warrants_failover = refusal.warrants_failover();
        while self.resting.try_join_next().is_some() {}
        self.resting.spawn(async move {
            let moved = async {
                match node {
                    Some(node) => shared.cluster.leaves(node, warrants_failover, tries).await,
                    None => std::future::pending().await,
                }
            };
            // Whichever comes first.
            let _ = tokio::time::timeout(wait, moved).await;
            shared.queue.again(rested);
        });
    }

    fn count_again(&self, items: usize) {
        self.shared.figures.again.fetch_add(items as u64, Ordering::Relaxed);
    }

    async fn pause(&mut self) {
        self.flight = None;
        self.failures += 1;
        tokio::time::sleep(pause(self.failures - 1)).await;
    }
}
