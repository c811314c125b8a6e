//! A minimal HTTP/1.1 connection, for a node's built-in endpoints or for requests that should bypass the client's
//! queue. The task that waits for a response also drives the socket, which saves a task switch per request.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, HOST, HeaderMap, HeaderValue};
use hyper_util::rt::TokioIo;
use raftlet_contract::limits::REPLIES_BYTES_MAX;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use crate::url::Url;

/// The maximum size of a response body: the largest batch of responses, plus space for the host's errors in it.
const BODY_BYTES_MAX: usize = REPLIES_BYTES_MAX + (64 << 20);

/// A request for [`Connection::exchange`], which sets `Host`, and `Authorization` if there is a token.
pub type Request = hyper::Request<Full<Bytes>>;
type Stream = Either<TcpStream, TlsStream<TcpStream>>;
type Driver = Pin<Box<http1::Connection<TokioIo<Stream>, Full<Bytes>>>>;

/// A keep-alive connection that handles one request at a time.
pub struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// `None` once the connection has closed.
    driver: Option<Driver>,
    host: HeaderValue,
    authorization: Option<HeaderValue>,
}

/// A response with its complete body.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// An exchange failed, and the connection is unusable.
#[derive(Debug)]
pub struct Broken {
    /// Whether the server may have received the request.
    pub sent: bool,
    /// A human-readable explanation.
    pub detail: String,
}

impl Connection {
    /// Connects to `url`, and gives up after `timeout`.
    ///
    /// # Errors
    /// A message with the URL and the cause.
    pub async fn connect(url: &Url, timeout: Duration) -> Result<Connection, String> {
        let connecting = async {
            let stream = TcpStream::connect(url.authority()).await.map_err(|error| error.to_string())?;
            stream.set_nodelay(true).map_err(|error| error.to_string())?;
            let stream = match url.is_tls() {
                true => Either::Right(url.access().encrypt(stream, url.host()).await?),
                false => Either::Left(stream),
            };
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())
        };
        let connected = tokio::time::timeout(timeout, connecting).await;
        let (sender, driver) = connected
            .unwrap_or_else(|_| Err(format!("no connection within {timeout:?}")))
            .map_err(|error| format!("can't connect to {url}: {error}"))?;
        let host = HeaderValue::from_str(url.host_header()).map_err(|error| format!("{url}: {error}"))?;
        let authorization = url.access().authorization.clone();
        Ok(Connection { sender, driver: Some(Box::pin(driver)), host, authorization })
    }

    /// Sends a request and reads the whole response, without a timeout. If the future is dropped early, the connection
    /// is unusable.
    pub async fn exchange(&mut self, request: Request) -> Result<Response, Broken> {
        self.exchange_with(request, read_response).await
    }

    /// Sends a request, and lets `read` consume the response as a stream.
    pub async fn exchange_with<T, F>(
        &mut self,
        mut request: Request,
        read: impl FnOnce(hyper::Response<Incoming>) -> F,
    ) -> Result<T, Broken>
    where
        F: Future<Output = Result<T, String>>,
    {
        request.headers_mut().insert(HOST, self.host.clone());
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        let Connection { sender, driver, .. } = self;
        let exchange = async {
            let broken = |sent| move |error: hyper::Error| Broken { sent, detail: error.to_string() };
            sender.ready().await.map_err(broken(false))?;
            let response = sender.try_send_request(request).await.map_err(|mut error| {
                // hyper returns the request if none of it was written.
                let sent = error.take_message().is_none();
                broken(sent)(error.into_error())
            })?;
            read(response).await.map_err(|detail| Broken { sent: true, detail })
        };
        let mut exchange = pin!(exchange);
        poll_fn(|cx| drive(driver, exchange.as_mut(), cx)).await
    }

    /// Completes when the server closes the connection. Call it only while no exchange is in progress.
    pub async fn closed(&mut self) {
        if let Some(driver) = &mut self.driver {
            // The connection is closed, with or without an error.
            let _ = driver.as_mut().await;
            self.driver = None;
        }
    }

    /// Returns whether the connection can still be used.
    pub fn is_open(&self) -> bool {
        self.driver.is_some() && !self.sender.is_closed()
    }
}

/// Sends one GET on a new connection. `timeout` limits the total time.
///
/// # Errors
/// A message with the URL and the cause.
pub async fn get(url: &Url, path: &str, timeout: Duration) -> Result<Response, String> {
    let exchange = async {
        let mut connection = Connection::connect(url, timeout).await?;
        let request = hyper::Request::get(path).body(Full::default()).map_err(|error| error.to_string())?;
        connection.exchange(request).await.map_err(|broken| format!("{url}{path}: {}", broken.detail))
    };
    let result = tokio::time::timeout(timeout, exchange).await;
    result.unwrap_or_else(|_| Err(format!("{url}{path}: no response within {timeout:?}")))
}

async fn read_response(response: hyper::Response<Incoming>) -> Result<Response, String> {
    let (head, mut incoming) = response.into_parts();
    let length = head.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<usize>().ok());
    let mut body = Bytes::new();
    let mut joined = BytesMut::new();
    while let Some(frame) = incoming.frame().await {
        let frame = frame.map_err(|error| error.to_string())?;
        let Ok(data) = frame.into_data() else { continue };
        if joined.len() + body.len() + data.len() > BODY_BYTES_MAX {
            return Err(format!("the response exceeds {BODY_BYTES_MAX} bytes"));
        }
        // A body that arrives in one chunk is not copied.
        if body.is_empty() && joined.is_empty() {
            body = data;
            continue;
        }
        if joined.is_empty() {
            joined.reserve(length.unwrap_or(0).clamp(body.len() + data.len(), BODY_BYTES_MAX));
            joined.extend_from_slice(&std::mem::take(&mut body));
        }
        joined.extend_from_slice(&data);
    }
    let body = if joined.is_empty() { body } else { joined.freeze() };
    Ok(Response { status: head.status.as_u16(), headers: head.headers, body })
}

/// Polls `exchange` and the socket until neither makes progress. They would wake each other through `cx`, but polling
/// directly saves a trip through the scheduler.
fn drive<T>(
    driver: &mut Option<Driver>,
    mut exchange: Pin<&mut impl Future<Output = T>>,
    cx: &mut Context<'_>,
) -> Poll<T> {
    if let Poll::Ready(done) = exchange.as_mut().poll(cx) {
        return Poll::Ready(done);
    }
    if driver.as_mut().is_some_and(|driver| driver.as_mut().poll(cx).is_ready()) {
        // A socket error has already reached the exchange, or does so when the driver is dropped.
        *driver = None;
    }
    exchange.poll(cx)
}
