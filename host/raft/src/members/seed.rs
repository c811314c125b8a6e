//! The protocol of `--seeds`. A node with an empty data directory has no ID and runs no Raft. On its peer port it says that it
//! is empty, and accepts an invitation, with which it joins like any other node (`joining.rs`).
//!
//! The connection is encrypted, but an empty node has no credentials: whoever listens at its address gets the invitation.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::HOST;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::members::invitation::Invitation;
use crate::members::joining::BODY_BYTES_MAX;
use crate::network::tls::{Tls, server_name};
use raftlet_platform::net::{self, Listener, Stream};

/// After this time, a seed gives up its invitation, so that it can get another one.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
const PATH: &str = "/seed";
const EMPTY: &str = "empty";
/// Timeout for a whole connection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Whether the node at this peer address is empty and waits for an invitation.
///
/// # Errors
/// No node responds there.
pub async fn is_empty(address: &str) -> anyhow::Result<bool> {
    Ok(send_request(address, Method::GET, "").await? == (StatusCode::OK, EMPTY.into()))
}

/// Gives an invitation to the empty node at this peer address.
///
/// # Errors
/// It is unreachable, or rejects the invitation.
pub async fn send(address: &str, invitation: &str) -> anyhow::Result<()> {
    let (status, reason) = send_request(address, Method::POST, invitation).await?;
    ensure!(status == StatusCode::ACCEPTED, "the node at {address} rejects the invitation: {reason}");
    Ok(())
}

async fn send_request(address: &str, method: Method, body: &str) -> anyhow::Result<(StatusCode, String)> {
    let exchange = async {
        let stream = net::connect(address).await?;
        let stream = TlsConnector::from(Tls::of_non_member().unauthenticated_client())
            .connect(server_name(None), stream)
            .await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        let request = Request::builder().method(method).uri(PATH).header(HOST, address);
        let response = sender.send_request(request.body(Full::<Bytes>::from(body.to_owned()))?).await?;
        anyhow::Ok((response.status(), text(response.into_body()).await?))
    };
    let Ok(response) = timeout(RESPONSE_TIMEOUT, exchange).await else {
        bail!("no response within {RESPONSE_TIMEOUT:?}")
    };
    response
}

async fn text(body: Incoming) -> anyhow::Result<String> {
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(anyhow::Error::from_boxed)?;
    Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
}

/// Serves the peer port of an empty node, until it gets an invitation to a cluster that has one of the `seeds`.
pub async fn wait_for_invitation(listener: Listener, seeds: &[String]) -> String {
    let (acceptor, mut connections) = (TlsAcceptor::from(Tls::of_non_member().server), JoinSet::new());
    loop {
        tokio::select! {
            Some(ended) = connections.join_next() => {
                if let Ok(Ok(Some(invitation))) = ended {
                    return invitation;
                }
            }
            accepted = listener.accept() => match accepted {
                Ok(stream) => _ = connections.spawn(timeout(RESPONSE_TIMEOUT, serve(acceptor.clone(), stream, seeds.to_vec()))),
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
}

/// Responds to one request. Returns the invitation that it has accepted, if any.
async fn serve(acceptor: TlsAcceptor, stream: Stream, seeds: Vec<String>) -> Option<String> {
    let stream = acceptor.accept(stream).await.ok()?;
    let (accepted, mut invitations) = mpsc::channel(1);
    let service = service_fn(move |request: Request<Incoming>| {
        let (seeds, accepted) = (seeds.clone(), accepted.clone());
        async move {
            let (head, body) = request.into_parts();
            let (status, text) = match (head.method, head.uri.path()) {
                (Method::GET, PATH) => (StatusCode::OK, EMPTY.into()),
                (Method::POST, PATH) => {
                    let text = text(body).await.unwrap_or_default();
                    match Invitation::read(&text).map(|read| read.members.iter().any(|member| seeds.contains(member))) {
                        Ok(true) if accepted.try_send(text).is_ok() => (StatusCode::ACCEPTED, String::new()),
                        Ok(_) => (StatusCode::FORBIDDEN, "no member of that cluster is in its --seeds".into()),
                        Err(reason) => (StatusCode::BAD_REQUEST, reason.message),
                    }
                }
                _ => (StatusCode::SERVICE_UNAVAILABLE, "its data directory is empty".into()),
            };
            let mut response = Response::new(Full::<Bytes>::from(text));
            *response.status_mut() = status;
            Ok::<_, Infallible>(response)
        }
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    drop(http.keep_alive(false).serve_connection(TokioIo::new(stream), service).await);
    invitations.try_recv().ok()
}
