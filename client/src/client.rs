//! The public API. A call validates its request, queues it, and waits for the response or the deadline. The connection
//! workers do the rest.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::Stream;
use raftlet_contract::limits::BATCH_COMMANDS_MAX;
use raftlet_contract::{Method, Request};
use tokio::task::AbortHandle;

use crate::error::Error;
use crate::options::Builder;
use crate::queue::{Kind, Payload};
use crate::reply::{Received, Replies, Reply};
use crate::request::{check, has_key, request};
use crate::session::with_blank_key;
use crate::subscription::follow;
use crate::worker::Shared;

/// The maximum size of an explicit batch. No node can be configured to accept more.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// A client for one cluster. Clones are cheap and share their connections. Use one client from many tasks, so that
/// their requests can be batched.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<Shared>,
    workers: Vec<AbortHandle>,
    deadline: Duration,
}

/// The consistency level of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// The query sees every write that was acknowledged before it was sent. Needs a quorum.
    #[default]
    Linearizable,
    /// Any node responds from its local state, which may be out of date. Needs no leader.
    Stale,
}

/// A client's counters, since it was built. Subscriptions are not counted. See [`Client::stats`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// HTTP requests sent to nodes. A batch request counts once.
    pub http_requests: u64,
    /// Commands, queries and explicit batches that those HTTP requests carried, including retries.
    pub requests: u64,
    /// How often a command, query or explicit batch was queued again after a rejection or a missing response.
    pub retries: u64,
}

/// The former form of [`Stats`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Figures {
    /// The same as [`Stats::http_requests`].
    pub exchanges: u64,
    /// The same as [`Stats::requests`].
    pub requests: u64,
    /// The same as [`Stats::retries`].
    pub again: u64,
}

impl Client {
    /// Creates a client with the default options. `urls` are `http://HOST:PORT` or `https://HOST:PORT`; list all nodes
    /// of the cluster for failover.
    ///
    /// # Errors
    /// As for [`Builder::build`].
    pub fn new<U: Into<String>>(urls: impl IntoIterator<Item = U>) -> Result<Client, Error> {
        Client::builder(urls).build()
    }

    /// Returns a builder for a client with other options.
    pub fn builder<U: Into<String>>(urls: impl IntoIterator<Item = U>) -> Builder {
        Builder::new(urls)
    }

    pub(crate) fn from_parts(shared: Arc<Shared>, workers: Vec<AbortHandle>, deadline: Duration) -> Client {
        Client { inner: Arc::new(Inner { shared, workers, deadline }) }
    }

    /// Sends a command: a request with any method except GET and HEAD. Each call takes effect at most once.
    ///
    /// If the future is dropped before the command is sent, it is never sent. After that, it may still be applied.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the command had no effect, [`Error::Unknown`] if it may have been applied, and
    /// [`Error::Invalid`] if it can't be sent. A response from the module is never an error, whatever its status is.
    pub async fn command(&self, command: Request) -> Result<Reply, Error> {
        if command.method.is_query() {
            return Err(Error::Invalid(format!("{:?} is a query, not a command", command.method)));
        }
        self.send_command(command).await?.into_reply()
    }

    pub(crate) async fn send_command(&self, command: Request) -> Result<Received, Error> {
        check(&command)?;
        let command = self.with_key(command);
        let repeatable = has_key(&command);
        self.submit(Payload::One(command), Kind::Command, repeatable).await
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.inner.shared
    }

    /// Sends a query: GET or HEAD.
    ///
    /// # Errors
    /// [`Error::Rejected`] or [`Error::Invalid`]. A query has no effect, so its outcome is never unknown.
    pub async fn query(&self, query: Request, consistency: Consistency) -> Result<Reply, Error> {
        if !query.method.is_query() {
            return Err(Error::Invalid(format!("{:?} is a command, not a query", query.method)));
        }
        check(&query)?;
        self.submit(Payload::One(query), consistency.into(), true).await?.into_reply()
    }

    /// Sends a `PUT`. `target` is a percent-encoded path with an optional query string, such as `/kv/key`.
    ///
    /// # Errors
    /// As [`Client::command`].
    pub async fn put(&self, target: &str, body: impl Into<Vec<u8>>) -> Result<Reply, Error> {
        self.command(request(Method::Put, target, body)).await
    }

    /// Sends a `DELETE`. `target` is a percent-encoded path with an optional query string.
    ///
    /// # Errors
    /// As [`Client::command`].
    pub async fn delete(&self, target: &str) -> Result<Reply, Error> {
        self.command(request(Method::Delete, target, Vec::new())).await
    }

    /// Sends a linearizable `GET`. `target` is a percent-encoded path with an optional query string.
    ///
    /// # Errors
    /// As [`Client::query`].
    pub async fn get(&self, target: &str) -> Result<Reply, Error> {
        self.query(request(Method::Get, target, Vec::new()), Consistency::Linearizable).await
    }

    /// Subscribes to a `GET`: the stream yields the current response, and then a new one whenever it changes.
    ///
    /// Responses never go back in time, but rapid changes may be coalesced. To receive every change, subscribe to a
    /// feed.
    ///
    /// The stream reconnects to another node when one fails. It yields an error if the request is rejected, or if no
    /// node has responded within the deadline. An error doesn't end the stream: poll it again to retry.
    ///
    /// # Errors
    /// [`Error::Invalid`] if `target` is invalid.
    pub fn subscribe(
        &self,
        target: &str,
    ) -> Result<impl Stream<Item = Result<Reply, Error>> + Send + Unpin + use<>, Error> {
        let query = request(Method::Get, target, Vec::new());
        check(&query)?;
        Ok(Box::pin(follow(self.inner.shared.clone(), query, self.inner.deadline)))
    }

    /// The former name of [`Client::subscribe`].
    ///
    /// # Errors
    /// As for [`Client::subscribe`].
    pub fn follow(
        &self,
        target: &str,
    ) -> Result<impl Stream<Item = Result<Reply, Error>> + Send + Unpin + use<>, Error> {
        self.subscribe(target)
    }

    /// Sends 1 to 65,536 commands as one batch request and one log entry. They are executed in order, but **a batch is
    /// not a transaction**: each command succeeds or fails on its own.
    ///
    /// A batch is retried only as a whole: if it was rejected, or if its outcome is unknown and every command has an
    /// idempotency key.
    ///
    /// # Errors
    /// As for [`Client::command`], if the whole batch fails. Errors of individual commands are in the [`Replies`].
    pub async fn command_batch(&self, commands: Vec<Request>) -> Result<Replies, Error> {
        if commands.iter().any(|command| command.method.is_query()) {
            return Err(Error::Invalid("a batch of commands contains a query".to_owned()));
        }
        self.batch(commands, Kind::Command).await
    }

    /// Sends 1 to 65,536 queries as one batch request.
    ///
    /// # Errors
    /// As for [`Client::query`], if the whole batch fails. Errors of individual queries are in the [`Replies`].
    pub async fn query_batch(&self, queries: Vec<Request>, consistency: Consistency) -> Result<Replies, Error> {
        if queries.iter().any(|query| !query.method.is_query()) {
            return Err(Error::Invalid("a batch of queries contains a command".to_owned()));
        }
        self.batch(queries, consistency.into()).await
    }

    async fn batch(&self, mut requests: Vec<Request>, kind: Kind) -> Result<Replies, Error> {
        if !(1..=BATCH_COMMANDS_MAX).contains(&requests.len()) {
            let count = requests.len();
            return Err(Error::Invalid(format!("a batch must have 1 to {BATCH_COMMANDS_MAX} requests, not {count}")));
        }
        requests.iter().try_for_each(check)?;
        let bytes: usize = requests.iter().map(|r| r.path.len() + r.query.len() + r.body.len()).sum();
        if bytes > BATCH_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "a batch of {bytes} bytes exceeds the limit of {BATCH_BYTES_MAX} bytes"
            )));
        }
        if kind == Kind::Command {
            requests = requests.into_iter().map(|command| self.with_key(command)).collect();
        }
        let repeatable = kind != Kind::Command || requests.iter().all(has_key);
        Ok(self.submit(Payload::Many(requests), kind, repeatable).await?.into_replies())
    }

    async fn submit(&self, payload: Payload, kind: Kind, repeatable: bool) -> Result<Received, Error> {
        let deadline = self.inner.deadline;
        let mut waiting = pin!(Some(self.inner.shared.queue.push(payload, kind, repeatable)?));
        let response = waiting.as_mut().as_pin_mut().expect("the call is pending");
        match tokio::time::timeout(deadline, response).await {
            Ok(result) => result,
            Err(_) => waiting.take().expect("the call is pending").give_up(deadline),
        }
    }

    fn with_key(&self, command: Request) -> Request {
        if self.inner.shared.generates_keys && !has_key(&command) { with_blank_key(command) } else { command }
    }

    /// Returns the client's request and retry counters.
    pub fn stats(&self) -> Stats {
        let counters = &self.inner.shared.counters;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            http_requests: read(&counters.http_requests),
            requests: read(&counters.requests),
            retries: read(&counters.retries),
        }
    }

    /// The former name of [`Client::stats`].
    pub fn figures(&self) -> Figures {
        let Stats { http_requests, requests, retries } = self.stats();
        Figures { exchanges: http_requests, requests, again: retries }
    }
}

impl From<Consistency> for Kind {
    fn from(consistency: Consistency) -> Kind {
        match consistency {
            Consistency::Linearizable => Kind::Query,
            Consistency::Stale => Kind::Stale,
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl Drop for Inner {
    /// No call can be pending, because calls borrow the client.
    fn drop(&mut self) {
        self.workers.iter().for_each(AbortHandle::abort);
    }
}
