//! The state that all requests on the client port share: the node, the limits and the memory budgets.

use std::sync::Arc;

use hyper::Version;
use raftlet_budget::Budget;
use raftlet_config::HttpLimits;
use raftlet_contract::FOLLOW_PARTS;
use raftlet_metrics::HttpMetrics;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::api::Api;
use crate::auth::authentication::Authenticator;
use crate::listener::backpressure::UnreadResponses;
use crate::problem::Problem;
use crate::streaming::feed_parts::FeedParts;
use crate::streaming::shared_subscription::WaitingSubscriptions;

pub(crate) struct App {
    pub(crate) api: Arc<dyn Api>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) limits: HttpLimits,
    pub(crate) metrics: HttpMetrics,
    pub(crate) bodies: Arc<Budget>,
    pub(crate) unread: Arc<UnreadResponses>,
    pub(crate) waiting: WaitingSubscriptions,
    /// Permits for long-lived HTTP/2 streams: `connections_max` in total, across all connections.
    open: Arc<Semaphore>,
    /// Changes when the server shuts down.
    pub(crate) shutdown: watch::Receiver<()>,
}

impl App {
    pub(crate) fn new(
        api: Arc<dyn Api>,
        authenticator: Arc<Authenticator>,
        limits: HttpLimits,
        metrics: HttpMetrics,
        shutdown: watch::Receiver<()>,
    ) -> Self {
        let unread = UnreadResponses::new(limits.replies_bytes_max, metrics.clone());
        let open = Arc::new(Semaphore::new(limits.connections_max.min(Semaphore::MAX_PERMITS)));
        let (bodies, waiting) = (Budget::new(limits.bodies_bytes_max), Default::default());
        App { api, authenticator, limits, metrics, bodies, unread, waiting, open, shutdown }
    }

    /// Whether the module at this path splits subscriptions into parts.
    pub(crate) fn requests_parts(&self, path: &str) -> bool {
        self.api.request_headers(Some(path)).is_some_and(|requested| requested.iter().any(|name| name == FOLLOW_PARTS))
    }

    /// Ends a stream whose parts the module would ignore, after a rollback.
    pub(crate) fn check_parts(&self, parts: Option<&FeedParts>, path: &str) -> Result<(), Problem> {
        if parts.is_none_or(FeedParts::is_empty) || self.requests_parts(path) {
            return Ok(());
        }
        Err(Problem::stream_ended(
            "the module was replaced by one that can't continue this stream; send the request again",
        ))
    }

    /// Takes a permit for a response that the client can keep open indefinitely. HTTP/1 needs none, because the
    /// connection limit already covers it.
    pub(crate) fn stream_permit(&self, version: Version) -> Result<Option<OwnedSemaphorePermit>, Problem> {
        if version != Version::HTTP_2 {
            return Ok(None);
        }
        self.open
            .clone()
            .try_acquire_owned()
            .map(Some)
            .map_err(|_| Problem::too_many_streams(self.limits.connections_max))
    }
}
