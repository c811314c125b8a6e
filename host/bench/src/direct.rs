//! Plain HTTP/1.1: one connection per client and one request per operation, as an application without the client
//! library would send.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use bytes::{Bytes, BytesMut};
use http_body_util::Full;
use hyper::{Method, StatusCode};
use raftlet_client::Url;
use raftlet_client::http::{Connection, Response};

use super::clients::{RequestError, Retry};
use super::tally::Tally;
use super::workload::Workload;

/// A response that takes longer counts as an error. Longer than a node's default request timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a request is sent to the next node, so that a dead one isn't hammered.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

pub struct Direct {
    /// All nodes, this client's first. The one in front is the one in use.
    urls: VecDeque<Url>,
    retry: Option<Retry>,
    workload: Workload,
    connection: Option<Connection>,
    path: String,
    value: BytesMut,
    response: Bytes,
}

impl Direct {
    pub async fn connect(urls: VecDeque<Url>, workload: Workload, retry: Option<Retry>) -> anyhow::Result<Direct> {
        let connection = Some(connect(&urls[0]).await?);
        let (path, value, response) = Default::default();
        Ok(Direct { urls, retry, workload, connection, path, value, response })
    }

    pub async fn write(&mut self, op: u64, tally: &Tally) -> Result<(), RequestError> {
        self.workload.path(op, &mut self.path);
        let value = self.workload.value(op, &mut self.value);
        let key = self.retry.map(|retry| retry.key(op));
        let status = self.send_with_retries(Method::PUT, key.as_deref(), value, tally).await?;
        if !status.is_success() {
            return Err(anyhow!("PUT {}{}: {}", self.urls[0], self.path, self.describe_status(status)).into());
        }
        Ok(())
    }

    pub async fn read(&mut self, op: u64, tally: &Tally) -> Result<(), RequestError> {
        self.workload.path(op, &mut self.path);
        let status = self.send_with_retries(Method::GET, None, Bytes::new(), tally).await?;
        if status != StatusCode::OK {
            return Err(anyhow!("GET {}{}: {}", self.urls[0], self.path, self.describe_status(status)).into());
        }
        if self.workload.value(op, &mut self.value) != self.response {
            return Err(anyhow!("GET {}{}: not the value that was written", self.urls[0], self.path).into());
        }
        Ok(())
    }

    /// Sends a request. With `--retry`, fails over to the next node after a 503, a 504 or a connection error. That is
    /// safe because writes carry an idempotency key.
    async fn send_with_retries(
        &mut self,
        method: Method,
        key: Option<&str>,
        body: Bytes,
        tally: &Tally,
    ) -> anyhow::Result<StatusCode> {
        let until = Instant::now() + Retry::TIMEOUT;
        loop {
            let error = match self.exchange(method.clone(), key, body.clone()).await {
                Ok(status) => return Ok(status),
                Err(error) => error,
            };
            if self.retry.is_none() || Instant::now() >= until {
                return Err(error);
            }
            tally.retried();
            self.connection = None;
            self.urls.rotate_left(1);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends one request, reconnecting if necessary. An error means that it was rejected or that its outcome is
    /// unknown.
    async fn exchange(&mut self, method: Method, key: Option<&str>, body: Bytes) -> anyhow::Result<StatusCode> {
        // Taken out, so that an error or a timeout leaves none behind.
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => connect(&self.urls[0]).await?,
        };
        let mut request = hyper::Request::builder().method(method.clone()).uri(&self.path);
        if let Some(key) = key {
            request = request.header("idempotency-key", format!("\"{key}\""));
        }
        let sent = connection.exchange(request.body(Full::new(body))?);
        let failed = |reason: String| anyhow!("{method} {}{}: {reason}", self.urls[0], self.path);
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, sent).await;
        let response = response.map_err(|_| failed(format!("no response within {RESPONSE_TIMEOUT:?}")))?;
        let Response { status, body, .. } = response.map_err(|error| failed(error.detail))?;
        let status = StatusCode::from_u16(status)?;
        self.response = body;
        self.connection = Some(connection);
        if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT) {
            bail!("{method} {}{}: {}", self.urls[0], self.path, self.describe_status(status));
        }
        Ok(status)
    }

    fn describe_status(&self, status: StatusCode) -> String {
        let text = String::from_utf8_lossy(&self.response);
        format!("{status} {}", text.chars().take(200).collect::<String>())
    }
}

/// Also used to check that a node is reachable.
pub async fn connect(url: &Url) -> anyhow::Result<Connection> {
    Connection::connect(url, CONNECT_TIMEOUT).await.map_err(|reason| anyhow!(reason))
}
