//! The metrics port (`--metrics-listen`): probes and metrics over plain HTTP, without credentials. It serves nothing else.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use raftlet_config::HttpLimits;
use raftlet_metrics::HttpMetrics;
use raftlet_program::Rejection;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::listener::server::{Listener, Server};
use crate::requests::reply::OPENMETRICS;

/// Beyond this, idle connections are closed.
const CONNECTIONS_MAX: usize = 16;
const TEXT: &str = "text/plain; charset=utf-8";

/// The node, as the metrics port sees it.
pub trait Probes: Send + Sync + 'static {
    /// The error says why this node can't serve requests now.
    fn ready(&self) -> Result<(), Rejection>;
    /// OpenMetrics text about the node and all its modules.
    fn metrics(&self) -> String;
}

impl Server {
    /// Serves probes and metrics on `listener`. Must be called on a tokio runtime.
    pub fn start_probes(listener: TcpListener, node: Arc<dyn Probes>) -> Server {
        Listener {
            authenticator: Arc::default(),
            http1_only: true,
            limits: HttpLimits { connections_max: CONNECTIONS_MAX, ..HttpLimits::default() },
            metrics: HttpMetrics::default(),
            connections_max: Box::new(|| usize::MAX),
            handler: move |request, _| std::future::ready(handler(&*node, &request)),
        }
        .serve(listener, watch::Sender::default())
    }
}

/// Each path has the client port's name and etcd's.
fn handler(node: &dyn Probes, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let (status, content_type, text) = match request.uri().path() {
        _ if !matches!(*request.method(), Method::GET | Method::HEAD) => {
            (StatusCode::METHOD_NOT_ALLOWED, TEXT, "use GET\n".into())
        }
        "/_/health" | "/livez" => (StatusCode::OK, TEXT, "ok\n".into()),
        "/_/ready" | "/readyz" | "/health" => match node.ready() {
            Ok(()) => (StatusCode::OK, TEXT, "ready\n".into()),
            Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, TEXT, reason.message + "\n"),
        },
        "/_/metrics" | "/metrics" => (StatusCode::OK, OPENMETRICS, node.metrics()),
        _ => (StatusCode::NOT_FOUND, TEXT, "this port serves only /_/health, /_/ready and /_/metrics\n".into()),
    };
    let mut response = Response::new(text.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
    response
}
