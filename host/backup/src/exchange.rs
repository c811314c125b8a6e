//! An HTTP request with a streamed response of any size. It has an idle timeout but no overall deadline.  Used for S3.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::{HeaderMap, Response, StatusCode};
use tokio::time::timeout;

use raftlet_client::Url;
use raftlet_client::http::{Connection, Request};

/// The idle timeout.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How much of an error response's body is read.
const ERROR_BYTES_MAX: usize = 64 << 10;

pub enum Failure {
    /// The response has a status other than 2xx.
    Rejected { status: StatusCode, headers: HeaderMap, body: Bytes },
    /// No complete response was received.
    Broken(String),
}

/// Passes the response headers to `on_head` and each chunk of the body to `on_chunk`. `head_timeout` is the timeout for the headers.
pub async fn exchange(
    url: &Url,
    request: Request,
    head_timeout: Duration,
    on_head: impl FnOnce(&Response<Incoming>),
    mut on_chunk: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), Failure> {
    let idle_error = |_| format!("no data received for {IDLE_TIMEOUT:?}");
    let mut connection = Connection::connect(url, IDLE_TIMEOUT).await.map_err(Failure::Broken)?;
    let (head_tx, head_rx) = tokio::sync::oneshot::channel();
    let read = async move |mut response: Response<Incoming>| {
        let _ = head_tx.send(());
        if !response.status().is_success() {
            let body = timeout(IDLE_TIMEOUT, Limited::new(response.body_mut(), ERROR_BYTES_MAX).collect()).await;
            let body = body.ok().and_then(Result::ok).map(|body| body.to_bytes()).unwrap_or_default();
            return Ok(Err(Failure::Rejected { status: response.status(), headers: response.headers().clone(), body }));
        }
        on_head(&response);
        while let Some(frame) = timeout(IDLE_TIMEOUT, response.frame()).await.map_err(idle_error)? {
            let frame = frame.map_err(|e| format!("the response was interrupted: {e}"))?;
            if let Some(data) = frame.data_ref() {
                on_chunk(data)?;
            }
        }
        Ok(Ok(()))
    };
    let timed_out = async {
        match timeout(head_timeout, head_rx).await {
            Ok(_) => std::future::pending().await,
            Err(_) => format!("no response within {head_timeout:?}"),
        }
    };
    tokio::select! {
        result = connection.exchange_with(request, read) => result.map_err(|broken| Failure::Broken(broken.detail))?,
        reason = timed_out => Err(Failure::Broken(reason)),
    }
}
