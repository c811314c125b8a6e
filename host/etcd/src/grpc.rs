//! A minimal gRPC client on hyper's HTTP/2, for unary and server-streaming calls with pre-encoded messages. tonic would
//! add a dozen crates and use more CPU time, which would disadvantage etcd in benchmarks.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue, TE};
use hyper::{Method, Response, StatusCode, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use raftlet_client::Url;

/// Flow-control windows, large enough that responses never wait for them.
const WINDOW_BYTES: u32 = 4 << 20;
/// Before each message: whether it is compressed, and its length.
const HEAD_BYTES: usize = 5;

/// One multiplexed connection. It closes when the channel and all its calls are dropped.
pub struct Channel {
    sender: http2::SendRequest<Full<Bytes>>,
    url: Url,
    /// The token from etcd's `Authenticate`.
    token: Option<HeaderValue>,
}

/// Builds a TLS connector that trusts this CA (PEM), or else the system's. `identity` is a client certificate and its key.
pub fn tls(authority: Option<&[u8]>, identity: Option<(&[u8], &[u8])>) -> anyhow::Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    match authority {
        Some(pem) => CertificateDer::pem_slice_iter(pem).try_for_each(|one| anyhow::Ok(roots.add(one?)?))?,
        None => drop(roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs)),
    }
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions()?.with_root_certificates(roots);
    let mut config = match identity {
        Some((chain, key)) => {
            let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>()?;
            config.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(key)?)?
        }
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}

/// A failed call.
#[derive(Debug)]
pub struct Rejection {
    /// The gRPC status code, or `None` for a transport or protocol error.
    pub code: Option<u16>,
    pub detail: String,
}

impl std::fmt::Display for Rejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.detail)
    }
}

impl std::error::Error for Rejection {}

impl Channel {
    /// `tls` is required for an https URL.
    pub async fn connect(url: &Url, tls: Option<&TlsConnector>, timeout: Duration) -> anyhow::Result<Channel> {
        let connecting = async {
            let stream = TcpStream::connect(url.authority()).await?;
            stream.set_nodelay(true)?;
            let Some(tls) = tls else { return handshake(stream).await };
            let host = url.authority().rsplit_once(':').map_or(url.authority(), |(host, _)| host);
            let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
            handshake(tls.connect(name, stream).await?).await
        };
        let connected = tokio::time::timeout(timeout, connecting).await;
        let connected = connected.unwrap_or_else(|_| Err(anyhow!("no connection within {timeout:?}")));
        let sender = connected.with_context(|| format!("can't connect to {url}"))?;
        Ok(Channel { sender, url: url.clone(), token: None })
    }

    pub fn with_token(self, token: &str) -> anyhow::Result<Channel> {
        Ok(Channel { token: Some(token.parse()?), ..self })
    }

    /// Makes a unary call to `/package.Service/Method`, without a timeout.
    pub async fn call(&self, method: &'static str, message: &[u8]) -> Result<Bytes, Rejection> {
        let (head, body) = self.send(method, message).await?.into_parts();
        let body = body.collect().await.map_err(transport_error)?;
        // Where there is no message, the trailers may come as the only headers.
        check_status(body.trailers().unwrap_or(&head.headers))?;
        unframed(body.to_bytes()).ok_or_else(|| transport_error("the response is not exactly one message"))
    }

    /// Makes a server-streaming call.
    pub async fn stream(&self, method: &'static str, message: &[u8]) -> Result<Messages, Rejection> {
        let response = self.send(method, message).await?;
        if status(response.headers()).is_some() {
            check_status(response.headers())?;
        }
        Ok(Messages { body: response.into_body(), buffer: BytesMut::new() })
    }

    async fn send(&self, method: &'static str, message: &[u8]) -> Result<Response<Incoming>, Rejection> {
        let mut body = BytesMut::with_capacity(HEAD_BYTES + message.len());
        body.put_u8(0);
        body.put_u32(u32::try_from(message.len()).map_err(transport_error)?);
        body.put_slice(message);
        let mut request = hyper::Request::new(Full::new(body.freeze()));
        *request.method_mut() = Method::POST;
        let scheme = if self.url.is_tls() { "https" } else { "http" };
        let uri = Uri::builder().scheme(scheme).authority(self.url.authority()).path_and_query(method).build();
        *request.uri_mut() = uri.map_err(transport_error)?;
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        if let Some(token) = &self.token {
            headers.insert("token", token.clone());
        }
        let mut sender = self.sender.clone();
        sender.ready().await.map_err(transport_error)?;
        let response = sender.send_request(request).await.map_err(transport_error)?;
        if response.status() != StatusCode::OK {
            return Err(transport_error(format!("HTTP status {}", response.status())));
        }
        Ok(response)
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> anyhow::Result<http2::SendRequest<Full<Bytes>>> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
    let (sender, driver) = builder.handshake(TokioIo::new(stream)).await?;
    // Its error reaches the calls.
    tokio::spawn(async { drop(driver.await) });
    Ok(sender)
}

/// The messages of a streaming response.
pub struct Messages {
    body: Incoming,
    buffer: BytesMut,
}

impl Messages {
    /// Returns `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Rejection> {
        loop {
            if let Some(head) = self.buffer.get(..HEAD_BYTES) {
                let length = u32::from_be_bytes(head[1..].try_into().expect("four bytes")) as usize;
                if head[0] != 0 {
                    return Err(transport_error("the response is compressed, which isn't supported"));
                }
                if self.buffer.len() >= HEAD_BYTES + length {
                    self.buffer.advance(HEAD_BYTES);
                    return Ok(Some(self.buffer.split_to(length).freeze()));
                }
            }
            let Some(frame) = self.body.frame().await else {
                return Err(transport_error("the response ended without trailers"));
            };
            match frame.map_err(transport_error)?.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => {
                    return check_status(frame.trailers_ref().unwrap_or(&HeaderMap::new())).map(|()| None);
                }
            }
        }
    }
}

fn transport_error(error: impl std::fmt::Display) -> Rejection {
    Rejection { code: None, detail: error.to_string() }
}

/// Converts the `grpc-status` trailer to a result.
fn check_status(trailers: &HeaderMap) -> Result<(), Rejection> {
    match status(trailers) {
        Some(0) => Ok(()),
        Some(code) => Err(Rejection { code: Some(code), detail: detail(trailers) }),
        None => Err(transport_error("the response ended without a status")),
    }
}

fn status(trailers: &HeaderMap) -> Option<u16> {
    trailers.get("grpc-status")?.to_str().ok()?.parse().ok()
}

fn detail(trailers: &HeaderMap) -> String {
    let text = trailers.get("grpc-message").map_or(&b""[..], HeaderValue::as_bytes);
    percent_encoding::percent_decode(text).decode_utf8_lossy().into_owned()
}

/// One message, not compressed: a byte 0, its length, itself.
fn unframed(body: Bytes) -> Option<Bytes> {
    let (head, message) = body.split_at_checked(HEAD_BYTES)?;
    let length = u32::from_be_bytes(head[1..].try_into().expect("four bytes"));
    (head[0] == 0 && message.len() == length as usize).then(|| body.slice(HEAD_BYTES..))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_extracted_from_frame() {
        assert_eq!(unframed(Bytes::from_static(b"\0\0\0\0\x02hi")), Some(Bytes::from_static(b"hi")));
        assert_eq!(unframed(Bytes::from_static(b"\0\0\0\0\0")), Some(Bytes::new()));
        for wrong in [&b""[..], b"\0\0\0\0", b"\x01\0\0\0\x02hi", b"\0\0\0\0\x03hi", b"\0\0\0\0\x01hi"] {
            assert_eq!(unframed(Bytes::from_static(wrong)), None, "{wrong:?}");
        }
    }

    #[test]
    fn status_and_message_are_parsed_from_trailers() {
        let mut trailers = HeaderMap::new();
        assert_eq!(status(&trailers), None);
        trailers.insert("grpc-status", HeaderValue::from_static("8"));
        trailers.insert("grpc-message", HeaderValue::from_static("too%20many"));
        assert_eq!((status(&trailers), detail(&trailers).as_str()), (Some(8), "too many"));
    }
}
