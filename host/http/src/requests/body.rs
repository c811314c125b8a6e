//! Receives a request body, and enforces its maximum size, its minimum transfer rate, and the memory budget that all
//! bodies share.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::Version;
use hyper::body::{Body, Frame, Incoming};
use tokio::time::{Instant, Sleep, sleep, timeout};

use raftlet_budget::{Exhausted, Permit};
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

impl From<Exhausted> for BodyError {
    fn from(_: Exhausted) -> Self {
        BodyError::BudgetExhausted
    }
}

/// Reads a whole body of at most `bytes_max` bytes, and copies it once. `permit` is charged as the bytes arrive: charging
/// `Content-Length` would let a client exhaust the budget without sending anything.
pub(crate) async fn collect(
    body: &mut Incoming,
    bytes_max: usize,
    limits: &HttpLimits,
    permit: &mut Permit,
    version: Version,
) -> Result<Vec<u8>, BodyError> {
    let (uncounted, overhead) = if version == Version::HTTP_2 { (0, REQUEST_BYTES) } else { (UNCOUNTED_BYTES_MAX, 0) };
    if body.is_end_stream() {
        return Ok(Vec::new());
    }
    permit.resize(overhead)?;
    let mut reader = BodyReader::new(body, bytes_max as u64, limits)?;
    let mut bytes = Vec::with_capacity(body.size_hint().lower() as usize);
    while let Some(chunk) = reader.next(body).await? {
        permit.resize((overhead + bytes.len() + chunk.len()).saturating_sub(uncounted))?;
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Enforces a body's maximum size and minimum rate.
pub(crate) struct BodyReader {
    bytes_left: u64,
    rate: MinimumRate,
}

impl BodyReader {
    /// Rejects a `Content-Length` beyond the limit, before the client is asked to continue.
    pub(crate) fn new(body: &Incoming, bytes_max: u64, limits: &HttpLimits) -> Result<BodyReader, BodyError> {
        if body.size_hint().lower() > bytes_max {
            return Err(BodyError::TooLarge);
        }
        Ok(BodyReader { bytes_left: bytes_max, rate: MinimumRate::new(limits.body_read_timeout) })
    }

    pub(crate) async fn next(&mut self, body: &mut Incoming) -> Result<Option<Bytes>, BodyError> {
        let chunk = self.rate.next(body).await?;
        self.bytes_left =
            self.bytes_left.checked_sub(chunk.as_ref().map_or(0, Bytes::len) as u64).ok_or(BodyError::TooLarge)?;
        Ok(chunk)
    }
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
