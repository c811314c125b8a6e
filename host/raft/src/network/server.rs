//! The server side of peer connections: the handshake, join requests, and the dispatch of messages. Any connection can
//! carry any message. Each connection's appends go to openraft through one pipeline, and get their responses in order.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsStream};

use crate::audit::Audit;
use crate::contact::Contact;
use crate::entries::clock::now_ms;
use crate::entries::proposals::Proposals;
use crate::entries::read_index::Follower;
use crate::members::change::{MemberChangeError, Members};
use crate::members::joining;
use crate::network::frame::{FrameReader, FrameWriter, Outgoing};
use crate::network::handshake::{Caller, Peers};
use crate::network::message::{Appended, Call, Message, PeerResponse};
use crate::snapshots::install::Installer;
use crate::snapshots::serving::SnapshotServer;
use crate::{Prepare, Raft};
use raftlet_disk::Space;
use raftlet_entry::{Entry, Kind, TypeConfig};
use raftlet_platform::limit;
use raftlet_platform::net::{Listener, Stream};

/// How many appends of one connection may wait for openraft. At the limit, the connection isn't read.
const APPENDS_WAITING_MAX: usize = 64;
/// Capacity of a connection's send queue.
const OUTGOING_MAX: usize = 1024;
/// Timeout for a caller that connects and sends nothing.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after an accept error, which usually means that there are no file descriptors left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long appends wait for disk space before the connection is closed. It is long so that the leader doesn't resend
/// them constantly, but shorter than the leader's timeout in `client.rs`.
const DISK_SPACE_TIMEOUT: Duration = Duration::from_secs(4);

/// The components that handle peers' messages.
pub struct ServerContext {
    pub peers: Arc<Peers>,
    pub raft: Raft,
    pub proposals: Proposals,
    pub audit: Arc<Audit>,
    pub space: Space,
    pub contact: Arc<Contact>,
    pub serving: Arc<SnapshotServer>,
    pub installer: Arc<Installer>,
    pub prepare: Prepare,
    pub members: Arc<Members>,
}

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
    let key_retired = context.peers.key_retired.subscribe();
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
    session((number, caller), reader, writer, context, key_retired).await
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

async fn session(
    caller: (u64, Caller),
    reader: FrameReader,
    writer: FrameWriter,
    context: Arc<ServerContext>,
    mut key_retired: watch::Receiver<()>,
) -> io::Result<()> {
    let (out, outgoing) = mpsc::channel(limit!(OUTGOING_MAX));
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        // End the session when a key is retired.
        let _ = key_retired.changed().await;
        Ok(())
    });
    tasks.spawn(write_all(writer, outgoing));
    tasks.spawn(read_all(caller, reader, out, context));
    // The first task to end aborts the others.
    match tasks.join_next().await {
        Some(Ok(result)) => result,
        Some(Err(e)) => Err(io::Error::other(e)),
        None => Ok(()),
    }
}

async fn write_all(mut writer: FrameWriter, mut outgoing: mpsc::Receiver<Message>) -> io::Result<()> {
    let mut ready = Vec::new();
    while outgoing.recv_many(&mut ready, limit!(OUTGOING_MAX)).await > 0 {
        let mut out = Outgoing::default();
        for message in ready.drain(..) {
            message.push_to(&mut out);
        }
        writer.write(&mut out).await?;
    }
    Ok(())
}

async fn read_all(
    (connection, caller): (u64, Caller),
    mut reader: FrameReader,
    out: mpsc::Sender<Message>,
    context: Arc<ServerContext>,
) -> io::Result<()> {
    let mut tasks = JoinSet::new();
    let mut appends: Option<mpsc::Sender<AppendEntriesRequest<TypeConfig>>> = None;
    loop {
        let message = tokio::select! {
            frame = reader.next() => Message::read(frame?)?,
            // The pipeline ended after a conflict or a higher vote, or openraft stopped. Close the connection, because
            // the requests that follow in it are invalid.
            Some(_) = tasks.join_next(), if appends.as_ref().is_some_and(|a| a.is_closed()) => return Ok(()),
        };
        if context.peers.identity().cluster.is_none() && !matches!(message, Message::Call(Call::Join { .. })) {
            // A node with an empty data directory must neither vote nor accept entries before it has joined.
            return Err(io::Error::other(format!("node {} sent a message to a node that hasn't joined", caller.node)));
        }
        match message {
            Message::Append(request) => {
                // Hold the entries back from openraft, because a failed log write stops the node. Entries for elections
                // and membership changes are small, and may use the reserve.
                if request.entries.iter().any(is_large) && context.space.is_low() {
                    let space_available = tokio::time::timeout(DISK_SPACE_TIMEOUT, context.space.wait_for_space());
                    space_available
                        .await
                        .map_err(|_| io::Error::other("rejected entries from the leader: the disk is nearly full"))?;
                }
                let sender = appends.get_or_insert_with(|| {
                    let (sender, requests) = mpsc::channel(limit!(APPENDS_WAITING_MAX));
                    tasks.spawn(append(
                        context.raft.clone(),
                        requests,
                        out.clone(),
                        context.space.clone(),
                        context.contact.clone(),
                    ));
                    sender
                });
                if sender.send(request).await.is_err() {
                    return Ok(());
                }
            }
            // The caller was removed after it connected. It learns that from its next handshake.
            Message::Call(_) if context.peers.is_removed(caller.node) => return Ok(()),
            Message::Call(call) => {
                let reply = match call {
                    Call::SnapshotChunk { name, offset, bytes } => context.serving.chunk(&name, offset, bytes).await?,
                    call => Message::Response(reply(call, &caller, &context).await?),
                };
                if out.send(reply).await.is_err() {
                    return Ok(());
                }
            }
            Message::Forward(forward) => {
                context.proposals.forwarded((connection, caller.node), forward, out.clone()).await;
            }
            Message::Interrupted(sent) => {
                for (term, _, sequence) in context.proposals.missing((connection, caller.node), sent) {
                    raftlet_platform::reached("forward.missing");
                    if out.send(Message::Nack { sequence, term, full: false }).await.is_err() {
                        return Ok(());
                    }
                }
            }
            Message::ReadIndex { round, term } => {
                let (proposals, out) = (context.proposals.clone(), out.clone());
                tasks.spawn(async move {
                    // A follower is ready only after its first read index, so not before the cluster accepts writes.
                    let index = match proposals.is_bootstrapping() {
                        true => None,
                        false => proposals.confirmed_index(term.map(|term| Follower { node: caller.node, term })).await,
                    };
                    let _ = out.send(Message::ReadIndexResponse { round, index }).await;
                });
            }
            Message::Ping => {
                if out.send(Message::Pong).await.is_err() {
                    return Ok(());
                }
            }
            Message::Pong
            | Message::Chunk(_)
            | Message::Appended(_)
            | Message::Response(_)
            | Message::Nack { .. }
            | Message::ReadIndexResponse { .. } => {
                return Err(io::Error::other("a peer sent an unsolicited response"));
            }
        }
        if appends.is_none() {
            while tasks.try_join_next().is_some() {}
        }
    }
}

/// Feeds one connection's appends to openraft and sends the responses in order. Ends after the first unsuccessful one.
async fn append(
    raft: Raft,
    requests: mpsc::Receiver<AppendEntriesRequest<TypeConfig>>,
    out: mpsc::Sender<Message>,
    space: Space,
    contact: Arc<Contact>,
) {
    let requests = stream::unfold(requests, |mut r| async move { r.recv().await.map(|request| (request, r)) });
    let mut responses = std::pin::pin!(raft.stream_append(requests));
    while let Some(Ok(result)) = responses.next().await {
        if result.is_ok() {
            contact.record_append();
        }
        let appended = Appended { result: result.into(), time_ms: now_ms(), low: space.is_low() };
        if out.send(Message::Appended(appended)).await.is_err() {
            return;
        }
    }
}

async fn reply(call: Call, caller: &Caller, context: &ServerContext) -> io::Result<PeerResponse> {
    let raft = &context.raft;
    let own_vote = async || raft.with_raft_state(|state| *state.vote_ref()).await.map_err(io::Error::other);
    Ok(match call {
        Call::Vote(request) => {
            PeerResponse::Vote(raft.vote(request.for_voter(own_vote().await?)).await.map_err(io::Error::other)?.into())
        }
        Call::PreVote(request) => PeerResponse::Vote(
            raft.pre_vote(request.for_voter(own_vote().await?)).await.map_err(io::Error::other)?.into(),
        ),
        Call::TransferLeader(request) if request.to == *raft.node_id() && !context.audit.may_lead() => {
            PeerResponse::Refused("this node is not eligible to be the leader".into())
        }
        Call::TransferLeader(request) => {
            let response = raft.handle_transfer_leader(request.into()).await.map_err(io::Error::other)?;
            PeerResponse::LeaderTransferred(response.map_err(Into::into))
        }
        Call::Rekey(step) => match context.peers.rekey(&step) {
            Ok(()) => PeerResponse::Done,
            Err(e) => PeerResponse::Refused(e.to_string()),
        },
        Call::Join { cluster, keys } => {
            let peers = &context.peers;
            match peers.identity().cluster {
                Some(own_cluster) if own_cluster == cluster => {
                    // Key rotations don't reach a node before it is a member.
                    if !raft.is_initialized().await.map_err(io::Error::other)? {
                        peers.join(cluster, &keys)?;
                    }
                    PeerResponse::Done
                }
                Some(own_cluster) => {
                    PeerResponse::Refused(format!("this node belongs to cluster {own_cluster:016x} already"))
                }
                None => {
                    // This sync blocks the runtime briefly, which is acceptable once per data directory.
                    peers.join(cluster, &keys)?;
                    raftlet_disk::failpoint!("joining.joined");
                    tracing::info!("joined cluster {cluster:016x}");
                    PeerResponse::Done
                }
            }
        }
        Call::TransferLeadershipTo { node } => {
            raft.trigger().transfer_leader(node).await.map_err(io::Error::other)?;
            PeerResponse::Done
        }
        Call::Audit { indices } => PeerResponse::Report(context.audit.report(&indices)),
        Call::MajorityDigest(majority) => {
            context.audit.verify_digest(majority).await;
            PeerResponse::Done
        }
        Call::AuditModules { tasks, finished } => {
            PeerResponse::ModuleReport(context.audit.report_modules(&tasks, &finished))
        }
        Call::ModuleMajorityDigest { task, expected } => {
            context.audit.verify_module_digest(task, expected).await;
            PeerResponse::Done
        }
        Call::SuspendApply(split) => {
            context.audit.suspend_apply(split);
            PeerResponse::Done
        }
        Call::RequestAudit => {
            context.audit.request_round();
            PeerResponse::Done
        }
        Call::Members(change) => context.members.clone().reply(change, None).await,
        Call::MembersAt { change, basis } => context.members.clone().reply(change, Some(basis)).await,
        Call::ListMembers => PeerResponse::Members(context.members.list()),
        Call::Prepare { id, activation } if (context.prepare)(id, &activation) => PeerResponse::Done,
        Call::Prepare { .. } => PeerResponse::Refused("the module is still being compiled".into()),
        Call::OfferSnapshot { at_least } => context.serving.offer(at_least).await,
        Call::InstallSnapshot { vote, offer } => context.installer.install(caller, vote.into(), offer).await,
        Call::SnapshotChunk { .. } => PeerResponse::Refused("unexpected request for a snapshot chunk".into()),
    })
}

/// Whether the entry is of a kind that can be large.
fn is_large(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(proposal) if proposal.header.kind != Kind::Checkpoint)
}
