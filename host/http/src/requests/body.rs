//! Receives a request body, and enforces its maximum size, its minimum transfer rate, and the memory budget that all
//! bodies share.

use std::future::poll_fn;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::Version;
use hyper::body::{Body, Frame, Incoming};
use tokio::time::{Instant, Sleep, sleep, timeout};

use raftlet_config::HttpLimits;

/// What a slow client must send in each period.
pub(crate) const PROGRESS_BYTES_MIN: u64 = 16 << 10;
/// This much of an HTTP/1 body isn't charged to the budget, because `connections_max` already bounds it.
const UNCOUNTED_BYTES_MAX: usize = 16 << 10;

/// The approximate memory of an HTTP/2 request without its body. It is charged, because one connection can open many.
const REQUEST_BYTES: usize = 8 << 10;

/// Limits on draining the body of a rejected request.
const DRAIN_BYTES_MAX: usize = 64 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a body wasn't received.
#[derive(Debug)]
pub(crate) enum BodyError {
    TooLarge,
    TooSlow,
    /// The shared budget is exhausted.
    BudgetExhausted,
    /// The client went away, or its framing is broken.
    Broken(hyper::Error),
}

/// The bytes held by all bodies that are being received.
#[derive(Debug, Default)]
pub(crate) struct BodyBudget {
    used_bytes: AtomicUsize,
}

/// One body's share of the budget, released on drop. Keep it until another budget accounts for the bytes.
pub(crate) struct Charge<B: Deref<Target = BodyBudget>> {
    budget: B,
    bytes: usize,
    uncounted: usize,
}

impl<B: Deref<Target = BodyBudget>> Charge<B> {
    /// The first `uncounted` bytes aren't charged.
    pub(crate) fn new(budget: B, uncounted: usize) -> Self {
        Charge { budget, bytes: 0, uncounted }
    }

    /// Charges bytes as they arrive. Charging `Content-Length` would let a client exhaust the budget without sending
    /// anything.
    pub(crate) fn grow(&mut self, body_bytes: usize, limit_bytes: usize) -> Result<(), BodyError> {
        let more = body_bytes.saturating_sub(self.uncounted).saturating_sub(self.bytes);
        if more == 0 {
            return Ok(());
        }
        let before = self.budget.used_bytes.fetch_add(more, Relaxed);
        self.bytes += more;
        if before + more > limit_bytes { Err(BodyError::BudgetExhausted) } else { Ok(()) }
    }
}

impl<B: Deref<Target = BodyBudget>> Drop for Charge<B> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.used_bytes.fetch_sub(self.bytes, Relaxed);
        }
    }
}

/// Reads a whole body of at most `bytes_max` bytes, and copies it once.
pub(crate) async fn collect<'a>(
    body: &mut Incoming,
    bytes_max: usize,
    limits: &HttpLimits,
    budget: &'a BodyBudget,
    version: Version,
) -> Result<(Vec<u8>, Charge<&'a BodyBudget>), BodyError> {
    let (uncounted, overhead) = if version == Version::HTTP_2 { (0, REQUEST_BYTES) } else { (UNCOUNTED_BYTES_MAX, 0) };
    let mut charge = Charge::new(budget, uncounted);
    if body.is_end_stream() {
        return Ok((Vec::new(), charge));
    }
    charge.grow(overhead, limits.bodies_bytes_max)?;
    // Exact if there is a Content-Length, else 0.
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > bytes_max {
        return Err(BodyError::TooLarge);
    }
    let mut bytes = Vec::with_capacity(announced);
    let mut rate = MinimumRate::new(limits.body_read_timeout);
    while let Some(chunk) = rate.next(body).await? {
        if chunk.len() > bytes_max - bytes.len() {
            return Err(BodyError::TooLarge);
        }
        charge.grow(overhead + bytes.len() + chunk.len(), limits.bodies_bytes_max)?;
        bytes.extend_from_slice(&chunk);
    }
    Ok((bytes, charge))
}

/// Drains the body of a rejected request, if it is small and arrives soon. Over HTTP/2, some clients (curl 7.88) report
/// an error and discard the response if it arrives before they have finished sending.
pub(crate) async fn drain(body: &mut Incoming) {
    let read = async {
        let mut left = DRAIN_BYTES_MAX;
        while let Some(Ok(frame)) = body.frame().await {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            if bytes > left {
                return;
            }
            left -= bytes;
        }
    };
    let _ = timeout(DRAIN_TIMEOUT, read).await;
}

/// Enforces the minimum transfer rate. No timer is created for a body that has already arrived.
pub(crate) struct MinimumRate {
    timeout: Duration,
    period_bytes: u64,
    timer: Option<Pin<Box<Sleep>>>,
}

impl MinimumRate {
    pub(crate) fn new(timeout: Duration) -> MinimumRate {
        MinimumRate { timeout, period_bytes: 0, timer: None }
    }

    pub(crate) async fn next(&mut self, body: &mut Incoming) -> Result<Option<Bytes>, BodyError> {
        loop {
            match poll_fn(|cx| self.poll_frame(body, cx)).await? {
                None => return Ok(None),
                // Trailers are ignored.
                Some(frame) => {
                    if let Ok(data) = frame.into_data() {
                        self.period_bytes += data.len() as u64;
                        return Ok(Some(data));
                    }
                }
            }
        }
    }

    fn poll_frame(
        &mut self,
        body: &mut Incoming,
        cx: &mut std::task::Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, BodyError>> {
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) {
            return Poll::Ready(frame.transpose().map_err(BodyError::Broken));
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(self.timeout)));
        loop {
            ready!(timer.as_mut().poll(cx));
            if self.period_bytes < PROGRESS_BYTES_MIN {
                return Poll::Ready(Err(BodyError::TooSlow));
            }
            self.period_bytes = 0;
            timer.as_mut().reset(Instant::now() + self.timeout);
        }
    }
}
