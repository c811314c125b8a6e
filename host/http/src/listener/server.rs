//! Accepts connections, serves HTTP on them, and shuts them down, for both the client port and the admin port. Routing
//! is in `requests/route.rs` and `admin.rs`.

use std::convert::Infallible;
use std::error::Error;
use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use raftlet_config::HttpLimits;
use raftlet_metrics::HttpMetrics;
use raftlet_platform::task::when_woken;
#[cfg(target_os = "linux")]
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either as Stream;

use crate::api::Api;
use crate::app::App;
use crate::auth::authentication::{Authenticator, Peer};
use crate::listener::authority_rewrite::AuthorityRewriter;
use crate::listener::backpressure::{self, Streams};
use crate::listener::connections::{ConnectionGuard, Connections, GaugeGuard, UpgradeSession};
use crate::listener::socket::Socket;
use crate::requests::reply::HttpResponse;
use crate::requests::route;

/// How long to pause accepting when the system is out of file descriptors or memory. Clients wait in the backlog, and a
/// busy loop would take the CPU time that is needed to close connections.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long a client may take for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Streams that an HTTP/2 connection may have beyond the limit on long-lived ones. Without this margin, a client with
/// many subscriptions would block on its next request instead of getting an error.
const EXTRA_STREAMS: usize = 128;
/// HTTP/2 flow control windows.
const STREAM_WINDOW_BYTES: u32 = 64 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 20;
const SEND_BUFFER_BYTES: usize = 16 << 10;
/// HTTP/2 keep-alive: a dead peer is detected after the sum of both.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// During shutdown, a connection stays open this long for one last request, which still gets a response.
pub const LAST_REQUEST_TIMEOUT: Duration = Duration::from_millis(300);
/// During shutdown, how long to wait for TCP handshakes that have already started.
const LAST_CONNECTION_TIMEOUT: Duration = Duration::from_millis(20);
/// How long an idle HTTP/2 connection may take to finish its last responses after GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(600);

/// A running server. Dropping it aborts all connections; [`Server::shutdown`] stops it gracefully.
pub struct Server {
    stop: watch::Sender<()>,
    /// Returns the connections that are open when it stops.
    accepting: JoinHandle<JoinSet<()>>,
}

/// Why the server ends a connection.
enum End {
    Shutdown,
    Evicted,
    Idle,
}

/// What the connections of a listener share.
pub(crate) struct Listener<F> {
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) http1_only: bool,
    pub(crate) limits: HttpLimits,
    pub(crate) metrics: HttpMetrics,
    /// See [`Api::connections_max`].
    pub(crate) connections_max: Box<dyn Fn() -> usize + Send + Sync>,
    /// Handles one request.
    pub(crate) handler: F,
}

impl Server {
    /// Serves clients on `listener` until [`Server::shutdown`]. Must be called on a tokio runtime.
    ///
    /// # Panics
    /// If `limits.header_bytes_max` is under 8192.
    pub fn start(
        listener: TcpListener,
        authenticator: Arc<Authenticator>,
        api: Arc<dyn Api>,
        limits: HttpLimits,
        metrics: HttpMetrics,
    ) -> Server {
        let (stop, stopped) = watch::channel(());
        let app = Arc::new(App::new(api.clone(), authenticator.clone(), limits.clone(), metrics.clone(), stopped));
        let handler = move |request, peer| {
            let app = app.clone();
            async move {
                match route::handler(&app, request, peer).await {
                    HttpResponse::Reply(reply) => app.unread.send(reply),
                    HttpResponse::Stream(stream) => app.unread.send_stream(stream),
                }
            }
        };
        let connections_max = Box::new(move || api.connections_max());
        Listener { authenticator, http1_only: false, limits, metrics, connections_max, handler }.serve(listener, stop)
    }

    /// Stops accepting, and closes each connection after the response to its current request, or to one that arrives
    /// within [`LAST_REQUEST_TIMEOUT`]. After `deadline`, aborts the remaining connections and returns their number.
    pub async fn shutdown(self, deadline: Duration) -> usize {
        self.stop.send_replace(());
        // The accept task fails only if the runtime is shutting down.
        let Ok(mut connections) = self.accepting.await else { return 0 };
        let _ = timeout(deadline, async { while connections.join_next().await.is_some() {} }).await;
        let aborted = connections.len();
        connections.shutdown().await;
        aborted
    }

    /// Like [`Server::shutdown`], but leaves `socket` ready for another server to accept on.
    pub async fn release_listener(self, deadline: Duration, socket: &TcpListener) {
        self.shutdown(deadline).await;
        unblock_new_connections(socket);
    }
}

/// Configures HTTP/1 and HTTP/2. `running` counts the connection's open HTTP/2 streams.
fn http(limits: &HttpLimits, connection: u64, running: Arc<AtomicU64>) -> auto::Builder<Streams> {
    let mut http = auto::Builder::new(Streams { connection, stall_timeout: limits.write_timeout, running });
    // `pipeline_flush` stays off: it holds a finished reply back while a part of the next request is in the buffer.
    http.http1()
        .timer(TokioTimer::new())
        // A client may close its sending side after its last request (`nc -N`).
        .half_close(true)
        .header_read_timeout(limits.idle_timeout)
        .max_buf_size(limits.header_bytes_max)
        .max_headers(limits.headers_max);
    http.http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(u32::try_from(limits.connections_max + EXTRA_STREAMS).unwrap_or(u32::MAX))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(u32::try_from(limits.header_bytes_max).unwrap_or(u32::MAX))
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    http
}

impl<F, R, B> Listener<F>
where
    F: Fn(Request<Incoming>, Peer) -> R + Send + Sync + 'static,
    R: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    pub(crate) fn serve(self, listener: TcpListener, stop: watch::Sender<()>) -> Server {
        let stopped = stop.subscribe();
        Server { stop, accepting: tokio::spawn(Arc::new(self).accept_all(listener, stopped)) }
    }

    async fn accept_all(self: Arc<Self>, listener: TcpListener, mut stopped: watch::Receiver<()>) -> JoinSet<()> {
        let mut connections = JoinSet::new();
        let (mut errors, mut count, mut evicted) = (0u64, 0, 0u64);
        let open = Arc::new(Connections::default());
        // A separate receiver for the connections, so that they still see the signal after this task has consumed it.
        let stops = stopped.clone();
        let connections_max = || self.limits.connections_max.min((self.connections_max)());
        let mut begin = |connections: &mut JoinSet<()>, socket, address| {
            self.metrics.connections_accepted.inc();
            count += 1;
            let serve = self.clone().serve_connection(open.begin(count, &stops), socket, address, stops.clone());
            connections.spawn(backpressure::connection(count, Box::pin(serve)));
            if connections.len() > connections_max() && open.evict_idlest(count) {
                evicted += 1;
                if evicted.is_power_of_two() {
                    tracing::warn!(
                        "closed a subscriber's connection to accept another one ({evicted} so far); raise --connections-max"
                    );
                }
            }
        };
        loop {
            let excess = connections.len().saturating_sub(connections_max());
            tokio::select! {
                _ = stopped.changed() => break,
                Some(_) = connections.join_next() => {}
                // Accept one connection over the limit; an idle one is then closed to make up for it.
                accepted = listener.accept(), if excess == 0 => match accepted {
                    Ok((socket, address)) => begin(&mut connections, socket, address),
                    Err(error) => accept_failed(&mut errors, error).await,
                },
                // New modules have lowered the limit.
                () = sleep(ACCEPT_PAUSE), if excess > 1 => (1..excess).for_each(|_| _ = open.evict_idlest(0)),
            }
        }
        // Clients in the backlog may already have sent a request. Serve them, or they wouldn't learn its outcome.
        let Ok(listener) = listener.into_std() else { return connections };
        let is_closing = block_new_connections(&listener);
        for rest in [LAST_CONNECTION_TIMEOUT, Duration::ZERO] {
            while let Ok((socket, address)) = listener.accept() {
                if let Ok(socket) = socket.set_nonblocking(true).and_then(|()| TcpStream::from_std(socket)) {
                    begin(&mut connections, socket, address);
                }
            }
            if is_closing {
                sleep(rest).await;
            }
        }
        connections
    }

    async fn serve_connection(
        self: Arc<Self>,
        guard: ConnectionGuard,
        socket: TcpStream,
        address: SocketAddr,
        mut stopped: watch::Receiver<()>,
    ) {
        let _open = GaugeGuard::count(&self.metrics.connections_open);
        // Replies are written whole; waiting to fill a segment would only delay them.
        let _ = socket.set_nodelay(true);
        // Otherwise TCP keeps retransmitting to a vanished client for about 15 minutes.
        #[cfg(target_os = "linux")]
        let _ = SockRef::from(&socket).set_tcp_user_timeout(Some(2 * self.limits.write_timeout));
        // Boxed, like every short-lived future here, to keep the memory per idle connection small.
        let handshake = timeout(HANDSHAKE_TIMEOUT, Box::pin(self.handshake(socket, address, stopped.clone())));
        let handshake = tokio::select! {
            // Polled first, so that a connection without TLS, which is ready at once, is served even during shutdown.
            biased;
            handshake = handshake => handshake,
            _ = stopped.changed() => return,
            () = guard.ended() => return,
        };
        let Ok(Some((socket, peer))) = handshake else { return };
        let (is_http1, is_used) = (AtomicBool::new(false), AtomicBool::new(false));
        let service = service_fn(|request: Request<Incoming>| {
            let is_http2 = request.version() == Version::HTTP_2;
            is_http1.store(!is_http2, Relaxed);
            is_used.store(true, Relaxed);
            // Boxed, because the enclosing futures would otherwise reserve its size several times, even while idle.
            let (reply, busy) = (Box::pin((self.handler)(request, peer.clone())), guard.busy());
            async move {
                let mut reply = reply.await;
                if !is_http2 && busy.is_last() {
                    reply.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
                }
                if let Some(next) = reply.extensions_mut().remove::<UpgradeSession>() {
                    busy.set_upgrade(next);
                }
                let open = busy.respond();
                let holding = move |error| {
                    let _open = &open;
                    error
                };
                Ok::<_, Infallible>(reply.map(|body| body.map_err(holding)))
            }
        });
        let streams = Arc::<AtomicU64>::default();
        let http = http(&self.limits, guard.number, streams.clone());
        let http = if self.http1_only { http.http1_only() } else { http };
        let mut connection =
            pin!(http.serve_connection_with_upgrades(TokioIo::new(AuthorityRewriter::new(socket)), service));
        let idle = async {
            sleep(self.limits.idle_timeout).await;
            // hyper closes idle HTTP/1 connections itself, but not HTTP/2 connections, or those that haven't sent
            // enough to tell the protocol.
            while is_http1.load(Relaxed) || is_used.swap(false, Relaxed) || streams.load(Relaxed) > 0 {
                sleep(self.limits.idle_timeout).await;
            }
        };
        let end = pin!(async {
            tokio::select! { biased; _ = stopped.changed() => End::Shutdown, () = guard.ended() => End::Evicted, () = idle => End::Idle }
        });
        let end = tokio::select! {
            biased;
            _ = after_ready_streams(connection.as_mut(), &streams) => return guard.run_upgrade().await,
            end = when_woken(end) => end,
        };
        match end {
            End::Evicted => return,
            // A request may be in flight. If the connection closed now, the client wouldn't learn its outcome.
            End::Shutdown if timeout(LAST_REQUEST_TIMEOUT, connection.as_mut()).await.is_ok() => {
                return guard.run_upgrade().await;
            }
            End::Shutdown | End::Idle => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = timeout(GOAWAY_TIMEOUT, connection).await;
    }

    /// Performs the TLS handshake, if the port uses TLS. Returns `None` if it fails.
    async fn handshake(
        &self,
        mut socket: TcpStream,
        address: SocketAddr,
        stopped: watch::Receiver<()>,
    ) -> Option<(Stream<Socket, Box<TlsStream<Socket>>>, Peer)> {
        let stall_timeout = self.limits.write_timeout;
        let Some(certificates) = &self.authenticator.certificates else {
            return Some((Stream::Left(Socket::new(socket, stall_timeout, stopped)), Peer::new(address, None)));
        };
        let accepted = async {
            if !certificates.is_tls(&mut socket).await? {
                return Ok(None);
            }
            let local_ip = socket.local_addr()?.ip();
            certificates.accept(Socket::new(socket, stall_timeout, stopped), local_ip).await.map(Some)
        };
        match accepted.await {
            Ok(accepted) => {
                accepted.map(|(stream, certificate)| (Stream::Right(Box::new(stream)), Peer::new(address, certificate)))
            }
            Err(error) => {
                let error: io::Error = error;
                tracing::debug!("TLS handshake with {address} failed: {error}");
                None
            }
        }
    }
}

/// Runs a connection, but lets the other ready tasks go first while it has several HTTP/2 streams. The runtime would run it
/// right after the first stream that has something to send, and each message would get a system call of its own.
async fn after_ready_streams<F: Future>(mut connection: Pin<&mut F>, streams: &AtomicU64) -> F::Output {
    let mut has_yielded = false;
    poll_fn(|cx| {
        has_yielded = !has_yielded && streams.load(Relaxed) > 1;
        if has_yielded {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        connection.as_mut().poll(cx)
    })
    .await
}

/// Drops incoming SYN packets with a socket filter, so that the backlog can be drained. Closing a listener resets the
/// connections in its backlog, and without the filter there could always be one more. New clients retransmit a second
/// later, and their connection is refused then. Returns false if the system doesn't support this.
#[cfg(target_os = "linux")]
fn block_new_connections(listener: &std::net::TcpListener) -> bool {
    // A BPF program that drops a packet if its TCP flags have SYN but not ACK.
    let filter = [(0x30, 0, 0, 13), (0x54, 0, 0, 0x12), (0x15, 0, 1, 0x02), (0x06, 0, 0, 0), (0x06, 0, 0, u32::MAX)];
    let filter = filter.map(|(code, jump, other, number)| socket2::SockFilter::new(code, jump, other, number));
    SockRef::from(listener).attach_filter(&filter).is_ok()
}

#[cfg(not(target_os = "linux"))]
fn block_new_connections(_: &std::net::TcpListener) -> bool {
    false
}

/// Undoes [`block_new_connections`].
fn unblock_new_connections(listener: &TcpListener) {
    // Fails only if there was no filter.
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(listener).detach_filter();
    let _ = listener;
}

async fn accept_failed(errors: &mut u64, error: io::Error) {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
    // These errors concern only one client.
    if matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted) {
        return;
    }
    *errors += 1;
    // Logging each failure would write ten lines per second.
    if *errors % 100 == 1 {
        tracing::error!(%error, errors, "failed to accept a connection; if the node is out of file descriptors, raise ulimit -n");
    }
    sleep(ACCEPT_PAUSE).await;
}
