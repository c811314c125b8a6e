//! Accepts peer connections, and serves their handshakes and join requests. `session.rs` serves the messages that follow.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsStream};

use crate::members::change::MemberChangeError;
use crate::members::joining;
use crate::network::handshake::Peers;
use crate::network::session::{self, ServerContext};
use raftlet_platform::net::{Listener, Stream};

/// Timeout for a caller that connects and sends nothing.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after an accept error, which usually means that there are no file descriptors left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts peer connections until it is dropped, which also closes all of them.
pub async fn serve(listener: Listener, context: Arc<ServerContext>) {
    let mut connections = JoinSet::new();
    for number in 0.. {
        match listener.accept().await {
            Ok(stream) => {
                let context = context.clone();
                connections.spawn(async move {
                    if let Err(e) = connection(number, stream, context).await {
                        tracing::debug!("a peer connection ended: {e}");
                    }
                });
            }
            Err(e) => {
                tracing::warn!("can't accept a peer connection: {e}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
        while connections.try_join_next().is_some() {}
    }
}

/// Stands in for [`serve`] while Raft can't start yet: rejects every caller, but learns the address that it announces.
pub async fn learn_addresses(listener: &Listener, peers: Arc<Peers>) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        let Ok(stream) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let peers = peers.clone();
        connections.spawn(timeout(HEADER_TIMEOUT, async move {
            let (stream, is_certified) = accept_tls(stream, &peers).await?;
            let service = service_fn(|request: Request<Incoming>| {
                let response = peers.admit(&request, is_certified).err().unwrap_or_else(|| {
                    respond(StatusCode::SERVICE_UNAVAILABLE, b"it is fetching its state from a peer".to_vec())
                });
                std::future::ready(Ok::<_, Infallible>(response))
            });
            let mut http = hyper::server::conn::http1::Builder::new();
            http.keep_alive(false).serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
        }));
        while connections.try_join_next().is_some() {}
    }
}

/// Also returns whether the caller has presented a certificate of this cluster.
async fn accept_tls(stream: Stream, peers: &Peers) -> io::Result<(TlsStream<Stream>, bool)> {
    let accepted = timeout(HEADER_TIMEOUT, TlsAcceptor::from(peers.tls().server.clone()).accept(stream)).await;
    let stream = accepted.map_err(|_| io::ErrorKind::TimedOut)??;
    let is_certified = stream.get_ref().1.peer_certificates().is_some();
    Ok((stream.into(), is_certified))
}

fn respond(status: StatusCode, body: Vec<u8>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    response
}

/// Serves one connection. Later connections have a higher `number`.
async fn connection(number: u64, stream: Stream, context: Arc<ServerContext>) -> io::Result<()> {
    // Subscribe before the TLS handshake, so that a key that is retired during it also ends the session.
    let mut key_retired = context.peers.key_retired.subscribe();
    let (stream, is_certified) = accept_tls(stream, &context.peers).await?;
    let (admitted, mut admission) = mpsc::channel(1);
    let shared = context.clone();
    let service = service_fn(move |mut request: Request<Incoming>| {
        let (shared, admitted) = (shared.clone(), admitted.clone());
        async move {
            if request.uri().path() == joining::PATH && request.method() == Method::POST {
                return Ok::<_, Infallible>(handle_join(request, &shared).await);
            }
            let response: Response<Full<Bytes>> = match shared.peers.admit(&request, is_certified) {
                Ok(caller) => {
                    // This can't fail, because a connection carries only one HTTP request.
                    let _ = admitted.try_send((caller, hyper::upgrade::on(&mut request)));
                    shared.peers.upgrade_response()
                }
                Err(rejection) => rejection,
            };
            Ok(response)
        }
    });
    hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await
        .map_err(io::Error::other)?;
    let Ok((caller, upgrade)) = admission.try_recv() else { return Ok(()) };
    let upgraded = upgrade.await.map_err(io::Error::other)?;
    let (reader, writer) = context.peers.split(upgraded, caller.node).map_err(io::Error::other)?;
    tokio::select! {
        biased;
        _ = key_retired.changed() => Ok(()),
        result = session::serve((number, caller), reader, writer, &context) => result,
    }
}

/// Handles a new node's join request.
async fn handle_join(request: Request<Incoming>, context: &ServerContext) -> Response<Full<Bytes>> {
    if let Err(reason) = context.peers.builds.check(request.headers()) {
        return respond(StatusCode::FORBIDDEN, format!("the new node is incompatible: {reason}").into_bytes());
    }
    let body = timeout(HEADER_TIMEOUT, Limited::new(request.into_body(), joining::BODY_BYTES_MAX).collect()).await;
    let join_request = body.ok().and_then(Result::ok).and_then(|body| serde_json::from_slice(&body.to_bytes()).ok());
    let Some(joining::JoinRequest { invitation, address, identity }) = join_request else {
        return respond(StatusCode::BAD_REQUEST, b"invalid join request".to_vec());
    };
    match context.members.admit(&invitation, address.clone(), identity).await {
        Ok((node, members, keys)) => {
            let join_response = serde_json::to_vec(&joining::JoinResponse { node, members, keys });
            respond(StatusCode::OK, join_response.expect("numbers and text can be written as JSON"))
        }
        Err(reason) => {
            tracing::warn!("did not admit the node at {address}: {reason}");
            // The new node gives up on 403, and retries on any other status.
            let status = match reason {
                MemberChangeError::Permanent(_) => StatusCode::FORBIDDEN,
                MemberChangeError::Transient(_) => StatusCode::SERVICE_UNAVAILABLE,
            };
            respond(status, reason.to_string().into_bytes())
        }
    }
}
