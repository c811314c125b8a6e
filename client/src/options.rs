//! The client's options, with their defaults and validation.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use raftlet_contract::limits::BATCH_COMMANDS_MAX;

use crate::access::Access;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::error::Error;
use crate::queue::{BatchLimits, Queue};
use crate::session::Keys;
use crate::url::Url;
use crate::worker::{Counters, Shared, Worker, WorkerRole};

/// Configures a [`Client`]. Create one with [`Client::builder`].
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = raftlet_client::Client::builder(["https://n1.example:8080", "https://n2.example:8080"])
///     .token(std::env::var("RAFTLET_TOKEN")?)
///     .ca_certificates(std::fs::read("ca.pem")?)
///     .idempotency_keys(true)
///     .build()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct Builder {
    urls: Vec<String>,
    token: Option<Redacted>,
    authorities: Option<Vec<u8>>,
    access: Option<Access>,
    connections: usize,
    batch_requests_max: usize,
    batch_bytes_max: usize,
    batching: bool,
    retries: bool,
    idempotency_keys: bool,
    deadline: Duration,
    connect_timeout: Duration,
    response_timeout: Duration,
    waiting_bytes_max: usize,
}

/// A secret that `Debug` doesn't print.
#[derive(Clone)]
struct Redacted(String);

impl fmt::Debug for Redacted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("...")
    }
}

impl Builder {
    pub(crate) fn new<U: Into<String>>(urls: impl IntoIterator<Item = U>) -> Builder {
        Builder {
            urls: urls.into_iter().map(Into::into).collect(),
            token: None,
            authorities: None,
            access: None,
            connections: 4,
            batch_requests_max: 4096,
            batch_bytes_max: 1 << 20,
            batching: true,
            retries: true,
            idempotency_keys: false,
            deadline: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            response_timeout: Duration::from_secs(12),
            waiting_bytes_max: 64 << 20,
        }
    }

    /// Sets the access token, as printed by `raftlet token create`.
    pub fn token(self, token: impl Into<String>) -> Builder {
        Builder { token: Some(Redacted(token.into())), ..self }
    }

    /// Sets the CA certificates (PEM) that verify nodes with `https://` URLs, such as `ca.pem` from a node's data
    /// directory. The default is the system's trust store.
    pub fn ca_certificates(self, pem: impl Into<Vec<u8>>) -> Builder {
        Builder { authorities: Some(pem.into()), ..self }
    }

    /// The former name of [`Builder::ca_certificates`].
    pub fn authorities(self, pem: impl Into<Vec<u8>>) -> Builder {
        self.ca_certificates(pem)
    }

    /// Uses prepared credentials instead of [`Builder::token`] and [`Builder::ca_certificates`].
    pub fn access(self, access: Access) -> Builder {
        Builder { access: Some(access), ..self }
    }

    /// Sets the maximum number of connections to the leader, and to each node for stale queries: 1 to 1,024, default 4.
    /// They are opened on demand.
    ///
    /// With batching, most applications keep only one or two busy, but each explicit batch occupies one. Without
    /// batching, this is the maximum number of requests in flight, so raise it.
    pub fn connections(self, connections: usize) -> Builder {
        Builder { connections, ..self }
    }

    /// Sets whether concurrent requests are batched (default: true). Without batching, each is a plain HTTP request,
    /// and a proxy must pass the response header `Raftlet-Index` through.
    pub fn batching(self, batching: bool) -> Builder {
        Builder { batching, ..self }
    }

    /// Limits an automatic batch to `requests` requests (1 to 65,536, default 4,096) and `bytes` bytes (default 1 MiB).
    /// A larger request is sent alone. Nodes have their own limit, 8 MiB by default.
    pub fn batch_limits(self, requests: usize, bytes: usize) -> Builder {
        Builder { batch_requests_max: requests, batch_bytes_max: bytes, ..self }
    }

    /// The former name of [`Builder::batch_limits`].
    pub fn bulk(self, requests: usize, bytes: usize) -> Builder {
        self.batch_limits(requests, bytes)
    }

    /// Sets whether requests are retried until the deadline (default: true). This covers temporary rejections (503),
    /// and missing responses to queries and to commands with an idempotency key.
    pub fn retries(self, retries: bool) -> Builder {
        Builder { retries, ..self }
    }

    /// Sets whether commands without an idempotency key get one, which makes every command safe to retry
    /// (default: false).
    ///
    /// From feature level 4, the keys belong to a client session, and the cluster keeps only the responses that are in
    /// flight. Below it, each key is kept for ten minutes, which limits a module to 1,667 such commands per second.
    pub fn idempotency_keys(self, idempotency_keys: bool) -> Builder {
        Builder { idempotency_keys, ..self }
    }

    /// Sets the maximum duration of a call, including retries (default: 10 s). Keep it shorter than the time for which
    /// the cluster remembers idempotency keys.
    pub fn deadline(self, deadline: Duration) -> Builder {
        Builder { deadline, ..self }
    }

    /// Sets the timeout for connecting to a node and for fetching its status (default: 2 s).
    pub fn connect_timeout(self, connect_timeout: Duration) -> Builder {
        Builder { connect_timeout, ..self }
    }

    /// Sets the timeout for one response, after which the connection is closed. The default is 12 s, a little more than
    /// a node's default request timeout.
    pub fn response_timeout(self, response_timeout: Duration) -> Builder {
        Builder { response_timeout, ..self }
    }

    /// The former name of [`Builder::response_timeout`].
    pub fn answer_timeout(self, timeout: Duration) -> Builder {
        self.response_timeout(timeout)
    }

    /// Limits the total size of pending requests, whether queued or in flight (default: 64 MiB). Beyond it, calls fail
    /// immediately with [`Error::Rejected`] and the kind `client-full`.
    pub fn waiting_bytes_max(self, waiting_bytes_max: usize) -> Builder {
        Builder { waiting_bytes_max, ..self }
    }

    /// Creates the client. It connects on first use, and runs on the current Tokio runtime.
    ///
    /// # Errors
    /// [`Error::Invalid`] if an option or a URL is invalid, or if there is no Tokio runtime.
    pub fn build(self) -> Result<Client, Error> {
        let invalid = |reason: &str| Err(Error::Invalid(reason.to_owned()));
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return invalid("a client must be created inside a Tokio runtime");
        };
        if !(1..=1024).contains(&self.urls.len()) {
            return invalid("a client needs 1 to 1,024 node URLs");
        }
        if !(1..=1024).contains(&self.connections) {
            return invalid("connections must be 1 to 1,024");
        }
        if !(1..=BATCH_COMMANDS_MAX).contains(&self.batch_requests_max) || self.batch_bytes_max == 0 {
            return invalid("the batch limits must be 1 to 65,536 requests and at least 1 byte");
        }
        if self.deadline.is_zero() || self.connect_timeout.is_zero() || self.response_timeout.is_zero() {
            return invalid("the deadline and the timeouts must be greater than zero");
        }
        let mut nodes = self.urls.iter().map(|url| url.parse()).collect::<Result<Vec<Url>, Error>>()?;
        let access = match &self.access {
            Some(access) => access.clone(),
            None => {
                let token = self
                    .token
                    .as_ref()
                    .map_or(Ok(Access::default()), |Redacted(token)| Access::default().token(token))?;
                let is_tls = nodes.iter().any(Url::is_tls);
                if is_tls { token.ca_certificates(self.authorities.as_deref())? } else { token }
            }
        };
        nodes = nodes.into_iter().map(|node| node.with_access(&access)).collect();
        let requests = if self.batching { self.batch_requests_max } else { 1 };
        let shared = Arc::new(Shared {
            queue: Arc::new(Queue::new(self.waiting_bytes_max, BatchLimits { requests, bytes: self.batch_bytes_max })),
            cluster: Cluster::new(nodes, self.connect_timeout),
            keys: Keys::new()?,
            generates_keys: self.idempotency_keys,
            plain: !self.batching,
            retries: self.retries,
            connect_timeout: self.connect_timeout,
            response_timeout: self.response_timeout,
            counters: Counters::default(),
        });
        let leader = (0..self.connections).map(|worker| WorkerRole::Leader { queries_first: worker % 2 == 1 });
        let stale = (0..shared.cluster.len()).map(|node| WorkerRole::Stale { node });
        let stale = stale.flat_map(|role| std::iter::repeat_n(role, self.connections));
        let workers =
            leader.chain(stale).map(|role| runtime.spawn(Worker::new(shared.clone(), role).run()).abort_handle());
        let workers = workers.collect();
        Ok(Client::from_parts(shared, workers, self.deadline))
    }
}
