//! Subscriptions. Each has its own connection, on which it long-polls for the next change (`Prefer: wait`, RFC 7240).
//! If a node rejects the request or disconnects, it moves to the next node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::unfold;
use raftlet_contract::{FOLLOW, Header, Request};
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Error, Refusal};
use crate::exchange::{Outcome, send_request};
use crate::http::Connection;
use crate::reply::Reply;
use crate::request::check;
use crate::worker::Shared;

/// The duration of one long poll.
const LONG_POLL_DURATION: Duration = Duration::from_secs(10);
/// The delay before the next node is tried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

struct Subscription {
    shared: Arc<Shared>,
    /// How long the stream retries before it yields an error. Time spent in a long poll doesn't count.
    deadline: Duration,
    query: Request,
    /// The `ETag` of the last response.
    known: Option<Vec<u8>>,
    node: usize,
    connection: Option<Connection>,
}

pub(crate) fn follow(
    shared: Arc<Shared>,
    query: Request,
    deadline: Duration,
) -> impl Stream<Item = Result<Reply, Error>> + Send {
    let node = shared.cluster.known().map_or(0, |target| target.node);
    let subscription = Subscription { shared, deadline, query, known: None, node, connection: None };
    unfold(subscription, |mut subscription| async move { Some((subscription.next().await, subscription)) })
}

impl Subscription {
    async fn next(&mut self) -> Result<Reply, Error> {
        let mut until = Instant::now() + self.deadline;
        loop {
            let started = Instant::now();
            let outcome = self.send_request().await;
            if matches!(outcome, Outcome::Broken { sent: true, .. }) {
                until += started.elapsed();
            }
            let (failure, wait) = match outcome {
                Outcome::Responded(received) => {
                    let reply = received.into_reply()?;
                    if reply.status() != 304 {
                        self.resume_from(&reply);
                        return Ok(reply);
                    }
                    until = Instant::now() + self.deadline;
                    continue;
                }
                Outcome::ErrorResponse(problem) => (problem.failure, problem.wait),
                Outcome::Broken { failure, .. } => (failure, None),
            };
            self.connection = None;
            let nodes = self.shared.cluster.len();
            self.node = (self.node + 1) % nodes;
            // Spread `Retry-After` over one round of all nodes.
            sleep(wait.unwrap_or_default().div_f64(nodes as f64).clamp(RETRY_DELAY, self.deadline.max(RETRY_DELAY)))
                .await;
            let is_client_error = failure.status.is_some_and(|status| (400..500).contains(&status));
            if is_client_error || Instant::now() > until {
                return Err(Error::Rejected(failure));
            }
        }
    }

    fn resume_from(&mut self, reply: &Reply) {
        let text = |name| reply.header(name).and_then(|value| String::from_utf8(value.to_vec()).ok());
        match text(FOLLOW) {
            Some(query) if check(&Request { query: query.clone(), ..self.query.clone() }).is_ok() => {
                (self.query.query, self.known) = (query, None);
            }
            _ => self.known = reply.header("etag").map(<[u8]>::to_vec),
        }
    }

    async fn send_request(&mut self) -> Outcome {
        let connect_timeout = self.shared.connect_timeout;
        let url = self.shared.cluster.node(self.node);
        let failed = |reason: String| Outcome::Broken { sent: false, failure: Refusal::local("unreachable", reason) };
        if self.connection.is_none() {
            match Connection::connect(url, connect_timeout).await {
                Ok(connection) => self.connection = Some(connection),
                Err(reason) => return failed(reason),
            }
        }
        let connection = self.connection.as_mut().expect("it was just opened");
        let mut query = self.query.clone();
        let header = |name: &str, value: Vec<u8>| Header { name: name.into(), value };
        query.headers.push(header("prefer", format!("wait={}", LONG_POLL_DURATION.as_secs()).into()));
        query.headers.extend(self.known.iter().map(|known| header("if-none-match", known.clone())));
        let outcome = timeout(LONG_POLL_DURATION + connect_timeout, send_request(connection, &query)).await;
        outcome
            .unwrap_or_else(|_| failed(format!("{url}: no response within {:?}", LONG_POLL_DURATION + connect_timeout)))
    }
}
