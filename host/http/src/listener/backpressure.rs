//! Backpressure for responses that clients haven't read yet.
//!
//! A response's size isn't known in advance, and a client can request a large value on many HTTP/2 streams without
//! opening their windows. So all unread responses share a memory budget, and each must make progress. Over the budget,
//! stalled responses are aborted first, and then those of the connection that holds the most.

use std::collections::HashMap;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use hyper::Response;
use hyper::body::{Body, Frame, SizeHint};
use hyper::rt::Executor;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::sleep;

use raftlet_metrics::HttpMetrics;
use raftlet_platform::task::when_woken;

/// Smaller replies go out in one piece, and only the number of streams bounds them.
pub(crate) const SMALL_BYTES: usize = 1 << 10;
/// Large responses are passed to the connection in chunks of this size.
const CHUNK_BYTES: usize = 16 << 10;
/// A response that has made progress within this time is aborted only after all stalled ones.
const STALLED_AFTER: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The sender of this task's reply: an HTTP/1 connection or an HTTP/2 stream.
    static SENDER: Arc<Sender>;
}

/// An HTTP/1 connection or HTTP/2 stream, which sends one response at a time and can be aborted.
pub(crate) struct Sender {
    /// All streams of a connection have the same number.
    connection: u64,
    aborted: Notify,
    /// The part of a large response that hasn't been sent. `None` once the sender has been aborted.
    remaining: Mutex<Option<Bytes>>,
    /// The response is a stream that has had an earlier message.
    is_feed: AtomicBool,
    /// Part of a large response is waiting to be sent.
    is_pending: AtomicBool,
    /// The time of the last progress, in milliseconds after `started`.
    progress_ms: AtomicU64,
    started: Instant,
    /// See [`DisconnectGuard`].
    disconnect_guard: AtomicBool,
}

/// While this guard exists, an HTTP/1 client that closes its sending side counts as disconnected.
pub(crate) struct DisconnectGuard(Arc<Sender>);

/// Must be called by the task that sends the response.
pub(crate) fn disconnect_guard() -> DisconnectGuard {
    let sender = SENDER.with(Arc::clone);
    sender.disconnect_guard.store(true, Relaxed);
    DisconnectGuard(sender)
}

/// Whether this task's connection has a [`DisconnectGuard`] guard.
pub(crate) fn has_disconnect_guard() -> bool {
    SENDER.try_with(|sender| sender.disconnect_guard.load(Relaxed)).unwrap_or(false)
}

impl Drop for DisconnectGuard {
    fn drop(&mut self) {
        self.0.disconnect_guard.store(false, Relaxed);
    }
}

impl Sender {
    fn new(connection: u64) -> Arc<Sender> {
        let (is_pending, progress_ms) = (AtomicBool::new(false), AtomicU64::new(0));
        let (aborted, is_feed, disconnect_guard) = Default::default();
        let remaining = Mutex::new(Some(Bytes::new()));
        Arc::new(Sender {
            connection,
            aborted,
            remaining,
            is_feed,
            is_pending,
            progress_ms,
            started: Instant::now(),
            disconnect_guard,
        })
    }

    fn remaining(&self) -> MutexGuard<'_, Option<Bytes>> {
        self.remaining.lock()
    }

    fn record_progress(&self, is_pending: bool) {
        self.is_pending.store(is_pending, Relaxed);
        self.progress_ms.store(self.started.elapsed().as_millis() as u64, Relaxed);
    }

    fn stalled_for(&self) -> Duration {
        self.started.elapsed().saturating_sub(Duration::from_millis(self.progress_ms.load(Relaxed)))
    }

    /// Resolves when the sender is aborted to free memory.
    async fn wait_for_abort(&self) {
        self.aborted.notified().await;
    }

    /// Like [`Sender::wait_for_abort`], but a feed gets some time to fail by itself. HTTP/2 then resets it with `INTERNAL_ERROR`,
    /// after which etcd's clients resume a watch. A dropped stream is reset with `CANCEL`, after which they give up.
    async fn reset(&self) {
        self.wait_for_abort().await;
        if self.is_feed.load(Relaxed) {
            sleep(STALLED_AFTER).await;
        }
    }

    /// Resolves when a pending response has made no progress for `timeout`.
    async fn stalls(&self, stall_timeout: Duration) {
        let mut wait = stall_timeout;
        loop {
            sleep(wait).await;
            let stalled = if self.is_pending.load(Relaxed) { self.stalled_for() } else { Duration::ZERO };
            if stalled >= stall_timeout {
                return;
            }
            wait = stall_timeout - stalled;
        }
    }
}

/// Runs an HTTP/1 connection until it ends or is aborted.
pub(crate) async fn connection<F: Future>(number: u64, serve: F) {
    let sender = Sender::new(number);
    SENDER
        .scope(sender.clone(), async {
            let aborted = pin!(sender.wait_for_abort());
            tokio::select! { biased; () = when_woken(aborted) => {}, _ = serve => {} }
        })
        .await;
}

/// Runs the streams of one HTTP/2 connection. A dropped stream is reset.
#[derive(Clone)]
pub(crate) struct Streams {
    pub(crate) connection: u64,
    /// How long a client may read nothing of a stream.
    pub(crate) stall_timeout: Duration,
    /// The number of open streams.
    pub(crate) running: Arc<AtomicU64>,
}

/// Counts a stream while it is open.
struct Running(Arc<AtomicU64>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl<F: Future + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let (sender, stall_timeout) = (Sender::new(self.connection), self.stall_timeout);
        self.running.fetch_add(1, Relaxed);
        let running = Running(self.running.clone());
        // Boxed, so that it isn't copied with each future that contains it.
        let stream = Box::pin(stream);
        tokio::spawn(SENDER.scope(sender.clone(), async move {
            let _running = running;
            tokio::select! { biased; _ = stream => {}, () = sender.reset() => {}, () = sender.stalls(stall_timeout) => {} }
        }));
    }
}

/// All unread responses of one port.
pub(crate) struct UnreadResponses {
    limit: usize,
    metrics: HttpMetrics,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    replies: HashMap<u64, (Arc<Sender>, usize)>,
    /// The total size of `replies`.
    bytes: usize,
    next: u64,
}

impl UnreadResponses {
    pub(crate) fn new(limit: usize, metrics: HttpMetrics) -> Arc<UnreadResponses> {
        Arc::new(UnreadResponses { limit, metrics, waiting: Mutex::default() })
    }

    /// Charges a response to the budget until it is read. Must be called by the task that sends it.
    pub(crate) fn send(self: &Arc<Self>, reply: Response<Bytes>) -> Response<ResponseBody> {
        reply.map(|bytes| ResponseBody { part: self.part(bytes), more: None, has_begun: false })
    }

    /// Like [`UnreadResponses::send`], for a streamed response. Each part is charged until it is read.
    pub(crate) fn send_stream(self: &Arc<Self>, reply: Response<BodyStream>) -> Response<ResponseBody> {
        reply.map(|more| ResponseBody {
            part: Part::Small(Bytes::new()),
            more: Some((more, self.clone())),
            has_begun: false,
        })
    }

    fn part(self: &Arc<Self>, bytes: Bytes) -> Part {
        let Some(slot) = self.slot(&bytes) else { return Part::Small(bytes) };
        let length = bytes.len();
        if let Some(remaining) = slot.sender.remaining().as_mut() {
            *remaining = bytes;
        }
        Part::Large(slot, length)
    }

    /// Charges `bytes` until the slot is dropped, unless they are few. Must be called by the task that sends them.
    pub(crate) fn slot(self: &Arc<Self>, bytes: &Bytes) -> Option<Slot> {
        (bytes.len() > SMALL_BYTES).then(|| self.take(bytes.len(), SENDER.with(Arc::clone)))
    }

    fn take(self: &Arc<Self>, bytes: usize, sender: Arc<Sender>) -> Slot {
        sender.record_progress(true);
        self.metrics.unread_replies_bytes.inc_by(bytes as u64);
        let mut waiting = self.waiting.lock();
        if waiting.bytes + bytes > self.limit {
            self.evict(&mut waiting, bytes);
        }
        let number = waiting.next;
        waiting.next += 1;
        waiting.bytes += bytes;
        waiting.replies.insert(number, (sender.clone(), bytes));
        Slot { unread: self.clone(), number, bytes, sender }
    }

    /// Aborts responses until `bytes` fit and an eighth of the budget is free. The margin keeps this scan rare.
    fn evict(&self, waiting: &mut Waiting, bytes: usize) {
        let mut connection_bytes: HashMap<u64, usize> = HashMap::new();
        for (sender, bytes) in waiting.replies.values() {
            *connection_bytes.entry(sender.connection).or_default() += bytes;
        }
        let priority = |sender: &Sender| (sender.stalled_for() >= STALLED_AFTER, connection_bytes[&sender.connection]);
        let mut worst: Vec<_> =
            waiting.replies.iter().map(|(number, (sender, _))| (priority(sender), *number)).collect();
        worst.sort_unstable_by(|a, b| b.cmp(a));
        let mut aborted = 0;
        for (_, number) in worst {
            if waiting.bytes + bytes <= self.limit / 8 * 7 {
                break;
            }
            if let Some(sender) = waiting.remove(number) {
                *sender.remaining() = None;
                sender.aborted.notify_one();
                aborted += 1;
            }
        }
        self.metrics.replies_cut_off.inc_by(aborted);
        tracing::warn!(
            "unread responses reached --replies-bytes-max ({} bytes); aborted {aborted}, slowest clients first",
            self.limit
        );
    }
}

impl Waiting {
    fn remove(&mut self, number: u64) -> Option<Arc<Sender>> {
        let (sender, bytes) = self.replies.remove(&number)?;
        self.bytes -= bytes;
        Some(sender)
    }
}

/// The body of a streamed response.
pub(crate) type BodyStream = BoxStream<'static, Frame<Bytes>>;

/// A response's share of the budget.
pub(crate) struct Slot {
    unread: Arc<UnreadResponses>,
    number: u64,
    bytes: usize,
    sender: Arc<Sender>,
}

impl Slot {
    /// Records that the client has read part of the response.
    pub(crate) fn record_progress(&self) {
        self.sender.record_progress(true);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.sender.record_progress(false);
        self.sender.remaining().iter_mut().for_each(|remaining| *remaining = Bytes::new());
        self.unread.waiting.lock().remove(self.number);
        self.unread.metrics.unread_replies_bytes.dec_by(self.bytes as u64);
    }
}

/// A response body. A large one is sent in copied chunks, so that a buffer with the last chunk doesn't keep all of it
/// alive.
pub(crate) struct ResponseBody {
    part: Part,
    more: Option<(BodyStream, Arc<UnreadResponses>)>,
    /// `more` has yielded a part.
    has_begun: bool,
}

/// What is being sent.
enum Part {
    Small(Bytes),
    /// With its length. The bytes are in [`Sender::remaining`], where an abort can free them.
    Large(Slot, usize),
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = &'static str;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let ResponseBody { part, more, has_begun } = self.get_mut();
        loop {
            match part {
                Part::Small(bytes) if !bytes.is_empty() => {
                    return Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes)))));
                }
                Part::Small(_) => {}
                Part::Large(slot, length) => {
                    let chunk = slot
                        .sender
                        .remaining()
                        .as_mut()
                        .map(|remaining| remaining.split_to(remaining.len().min(CHUNK_BYTES)));
                    let Some(chunk) = chunk else { return Poll::Ready(Some(Err("over --replies-bytes-max"))) };
                    if !chunk.is_empty() {
                        *length -= chunk.len();
                        slot.record_progress();
                        return Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(&chunk)))));
                    }
                }
            }
            *part = Part::Small(Bytes::new());
            let Some((parts, unread)) = more else { return Poll::Ready(None) };
            match ready!(parts.poll_next_unpin(cx)).map(Frame::into_data) {
                None => *more = None,
                Some(Ok(bytes)) => {
                    *part = unread.part(bytes);
                    if let Part::Large(slot, _) = part {
                        slot.sender.is_feed.store(*has_begun, Relaxed);
                    }
                    *has_begun = true;
                }
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
    }

    /// A large response ends only with one more poll. HTTP/2 makes that poll when the window opens, which shows that
    /// the client has read the last chunk.
    fn is_end_stream(&self) -> bool {
        matches!(&self.part, Part::Small(bytes) if bytes.is_empty()) && self.more.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match &self.part {
            _ if self.more.is_some() => SizeHint::default(),
            Part::Small(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Part::Large(_, length) => SizeHint::with_exact(*length as u64),
        }
    }
}
