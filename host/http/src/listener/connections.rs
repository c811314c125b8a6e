//! Tracks the open connections: which are idle and can be evicted, and which continue with another protocol after an
//! upgrade.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Notify, watch};

/// The open connections, by number.
#[derive(Default)]
pub(crate) struct Connections(Mutex<HashMap<u64, Arc<ConnectionState>>>);

struct ConnectionState {
    /// The number of requests in flight.
    requests: AtomicU64,
    /// The number of responses and upgraded sessions that are still open, such as subscriptions.
    streams: AtomicU64,
    /// When the last request completed.
    idle_since: Mutex<Instant>,
    end: Notify,
    /// Changes when the server stops. The next response then closes the connection.
    stopped: watch::Receiver<()>,
    upgrade: Mutex<Option<UpgradeSession>>,
}

/// A response extension: the session, such as a WebSocket, that takes over the connection after a protocol upgrade.
#[derive(Clone)]
pub(crate) struct UpgradeSession(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl UpgradeSession {
    pub(crate) fn new(session: impl Future<Output = ()> + Send + 'static) -> Self {
        UpgradeSession(Arc::new(Mutex::new(Some(Box::pin(session)))))
    }
}

/// One connection's entry in [`Connections`], removed on drop.
pub(crate) struct ConnectionGuard {
    pub(crate) number: u64,
    state: Arc<ConnectionState>,
    open: Arc<Connections>,
}

/// Marks a connection as busy while a request is in flight.
pub(crate) struct RequestGuard(Arc<ConnectionState>);

/// Counts a response or an upgraded session while it is open.
pub(crate) struct StreamGuard(Arc<ConnectionState>);

impl StreamGuard {
    fn new(state: &Arc<ConnectionState>) -> StreamGuard {
        state.streams.fetch_add(1, Relaxed);
        StreamGuard(state.clone())
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Relaxed);
    }
}

impl Connections {
    pub(crate) fn begin(self: &Arc<Self>, number: u64, stopped: &watch::Receiver<()>) -> ConnectionGuard {
        let state = Arc::new(ConnectionState {
            requests: AtomicU64::new(0),
            streams: AtomicU64::new(0),
            idle_since: Mutex::new(Instant::now()),
            end: Notify::new(),
            stopped: stopped.clone(),
            upgrade: Mutex::default(),
        });
        self.lock().insert(number, state.clone());
        ConnectionGuard { number, state, open: self.clone() }
    }

    /// Closes the connection that has been idle the longest, other than `newest`. One with an open stream is the last
    /// choice, but it is one: otherwise subscribers could lock out all other clients. Returns whether it had a stream.
    pub(crate) fn evict_idlest(&self, newest: u64) -> bool {
        let mut open = self.lock();
        let has_stream = |state: &ConnectionState| state.streams.load(Relaxed) > 0;
        let idle = open.iter().filter(|(number, state)| **number != newest && state.requests.load(Relaxed) == 0);
        let idlest = idle.min_by_key(|(_, state)| (has_stream(state), *state.idle_since.lock()));
        let Some(state) = idlest.map(|(number, _)| *number).and_then(|number| open.remove(&number)) else {
            return false;
        };
        state.end.notify_one();
        has_stream(&state)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Arc<ConnectionState>>> {
        self.0.lock()
    }
}

impl ConnectionGuard {
    pub(crate) fn busy(&self) -> RequestGuard {
        self.state.requests.fetch_add(1, Relaxed);
        RequestGuard(self.state.clone())
    }

    pub(crate) async fn ended(&self) {
        self.state.end.notified().await;
    }

    pub(crate) async fn run_upgrade(&self) {
        let next = self.state.upgrade.lock().take();
        let next = next.and_then(|UpgradeSession(session)| session.lock().take());
        if let Some(session) = next {
            let _open = StreamGuard::new(&self.state);
            tokio::select! { () = session => {}, () = self.ended() => {} }
        }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.open.lock().remove(&self.number);
    }
}

impl RequestGuard {
    /// Whether the connection must close after this response.
    pub(crate) fn is_last(&self) -> bool {
        self.0.stopped.has_changed().unwrap_or(true)
    }

    /// Ends the request. The result must live as long as the response's body.
    pub(crate) fn respond(self) -> StreamGuard {
        StreamGuard::new(&self.0)
    }

    /// Sets the session that takes over the connection after this response.
    pub(crate) fn set_upgrade(&self, next: UpgradeSession) {
        *self.0.upgrade.lock() = Some(next);
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        *self.0.idle_since.lock() = Instant::now();
        self.0.requests.fetch_sub(1, Relaxed);
    }
}

/// Increments a gauge until it is dropped.
pub(crate) struct GaugeGuard<'a>(&'a Gauge<u64, AtomicU64>);

impl<'a> GaugeGuard<'a> {
    pub(crate) fn count(gauge: &'a Gauge<u64, AtomicU64>) -> Self {
        gauge.inc();
        GaugeGuard(gauge)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}
