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
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsStream};

use crate::audit::Audit;
use crate::contact::Contact;
use crate::entries::clock::now_ms;
use crate::entries::proposals::Proposals;
use crate::entries::read_index::Follower;
use crate::members::change::{Members, NotChanged};
use crate::members::joining;
use crate::network::frame::{FrameReader, FrameWriter, Outgoing};
use crate::network::handshake::{Caller, Peers};
use crate::network::message::{Appended, Call, Message, PeerReply};
use crate::snapshots::install::Installer;
use crate::snapshots::serving::Serving;
use crate::{Prepare, Raft};
use raftlet_disk::Space;
use raftlet_entry::{Entry, Kind, TypeConfig};

/// How many appends of one connection may wait for openraft. At the limit, the connection isn't read.
const APPENDS_WAITING_MAX: usize = 64;
/// Capacity of a connection's send queue.
const OUTGOING_MAX: usize = 1024;
/// Timeout for a caller that connects and sends nothing.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after an accept error, which usually means that there are no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long appends wait for disk space before the connection is closed. It is long so that the leader doesn't resend
/// them constantly, but shorter than the leader's timeout in `client.rs`.
const ROOM_WAIT: Duration = Duration::from_secs(4);

/// The components that handle peers' messages.
pub struct Served {
    pub peers: Arc<Peers>,
    pub raft: Raft,
    pub proposals: Proposals,
    pub audit: Arc<Audit>,
    pub space: Space,
    pub contact: Arc<Contact>,
    pub serving: Arc<Serving>,
    pub installer: Arc<Installer>,
    pub prepare: Prepare,
    pub members: Arc<Members>,
}

/// Accepts peer connections until it is dropped, which also closes all of them.
pub async fn serve(listener: TcpListener, served: Arc<Served>) {
    let mut connections = JoinSet::new();
    for number in 0.. {
        match listener.accept().await {
            Ok((stream, _)) => {
                let served = served.clone();
                connections.spawn(async move {
                    if let Err(e) = connection(number, stream, served).await {
                        tracing::debug!("a peer connection ended: {e}");
                    }
                });
            }
            Err(e) => {
                tracing::warn!("can't accept a peer connection: {e}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
        while connections.try_join_next().is_some() {}
    }
}

/// Stands in for [`serve`] while Raft can't start yet: rejects every caller, but learns the address that it announces.
pub async fn learn_addresses(listener: &TcpListener, peers: Arc<Peers>) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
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
async fn accept_tls(stream: TcpStream, peers: &Peers) -> io::Result<(TlsStream<TcpStream>, bool)> {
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
async fn connection(number: u64, stream: TcpStream, served: Arc<Served>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // Subscribe before the TLS handshake, so that a key that is retired during it also ends the session.
    let replaced = served.peers.replaced.subscribe();
    let (stream, is_certified) = accept_tls(stream, &served.peers).await?;
    let (admitted, mut admission) = mpsc::channel(1);
    let shared = served.clone();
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
                    shared.peers.welcome()
                }
                Err(refusal) => refusal,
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
    let (reader, writer) = served.peers.split(upgraded, caller.node).map_err(io::Error::other)?;
    session((number, caller), reader, writer, served, replaced).await
}

/// Handles a new node's join request.
async fn handle_join(request: Request<Incoming>, served: &Served) -> Response<Full<Bytes>> {
    if let Err(why) = served.peers.builds.check(request.headers()) {
        return respond(StatusCode::FORBIDDEN, format!("the new node is incompatible: {why}").into_bytes());
    }
    let body = timeout(HEADER_TIMEOUT, Limited::new(request.into_body(), joining::BODY_BYTES_MAX).collect()).await;
    let join_request = body.ok().and_then(Result::ok).and_then(|body| serde_json::from_slice(&body.to_bytes()).ok());
    let Some(joining::JoinRequest { invitation, address, identity }) = join_request else {
        return respond(StatusCode::BAD_REQUEST, b"invalid join request".to_vec());
    };
    match served.members.enter(&invitation, address.clone(), identity).await {
        Ok((node, members, keys)) => {
            let welcome = serde_json::to_vec(&joining::JoinResponse { node, members, keys });
            respond(StatusCode::OK, welcome.expect("numbers and text can be written as JSON"))
        }
        Err(why) => {
            tracing::warn!("did not admit the node at {address}: {why}");
            // The new node gives up on 403, and retries on any other status.
            let status = match why {
                NotChanged::Final(_) => StatusCode::FORBIDDEN,
                NotChanged::NotNow(_) => StatusCode::SERVICE_UNAVAILABLE,
            };
            respond(status, why.to_string().into_bytes())
        }
    }
}

async fn session(
    caller: (u64, Caller),
    reader: FrameReader,
    writer: FrameWriter,
    served: Arc<Served>,
    mut replaced: watch::Receiver<()>,
) -> io::Result<()> {
    let (out, outgoing) = mpsc::channel(OUTGOING_MAX);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        // End the session when a key is retired.
        let _ = replaced.changed().await;
        Ok(())
    });
    tasks.spawn(write_all(writer, outgoing));
    tasks.spawn(read_all(caller, reader, out, served));
    // The first task to end aborts the others.
    match tasks.join_next().await {
        Some(Ok(result)) => result,
        Some(Err(e)) => Err(io::Error::other(e)),
        None => Ok(()),
    }
}

async fn write_all(mut writer: FrameWriter, mut outgoing: mpsc::Receiver<Message>) -> io::Result<()> {
    let mut ready = Vec::new();
    while outgoing.recv_many(&mut ready, OUTGOING_MAX).await > 0 {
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
    served: Arc<Served>,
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
        if served.peers.identity().cluster.is_none() && !matches!(message, Message::Call(Call::Join { .. })) {
            // A node with an empty data directory must neither vote nor accept entries before it has joined.
            return Err(io::Error::other(format!("node {} sent a message to a node that hasn't joined", caller.node)));
        }
        match message {
            Message::Append(request) => {
                // Hold the entries back from openraft, because a failed log write stops the node. Entries for elections
                // and membership changes are small, and may use the reserve.
                if request.entries.iter().any(is_large) && served.space.is_low() {
                    let room = tokio::time::timeout(ROOM_WAIT, served.space.enough());
                    room.await
                        .map_err(|_| io::Error::other("rejected entries from the leader: the disk is nearly full"))?;
                }
                let feed = appends.get_or_insert_with(|| {
                    let (feed, requests) = mpsc::channel(APPENDS_WAITING_MAX);
                    tasks.spawn(append(
                        served.raft.clone(),
                        requests,
                        out.clone(),
                        served.space.clone(),
                        served.contact.clone(),
                    ));
                    feed
                });
                if feed.send(request).await.is_err() {
                    return Ok(());
                }
            }
            // The caller was removed after it connected. It learns that from its next handshake.
            Message::Call(_) if served.peers.is_removed(caller.node) => return Ok(()),
            Message::Call(call) => {
                let answer = match call {
                    Call::SnapshotPiece { name, offset, bytes } => served.serving.piece(&name, offset, bytes).await?,
                    call => Message::Answer(answer(call, &caller, &served).await?),
                };
                if out.send(answer).await.is_err() {
                    return Ok(());
                }
            }
            Message::Forward(forward) => {
                served.proposals.forwarded((connection, caller.node), forward, out.clone()).await;
            }
            Message::Interrupted(sent) => {
                for (term, _, sequence) in served.proposals.missing((connection, caller.node), sent) {
                    if out.send(Message::Nack { sequence, term, full: false }).await.is_err() {
                        return Ok(());
                    }
                }
            }
            Message::ReadIndex { round, term } => {
                let (proposals, out) = (served.proposals.clone(), out.clone());
                tasks.spawn(async move {
                    // A follower is ready only after its first read index, so not before the cluster accepts writes.
                    let index = match proposals.is_bootstrapping() {
                        true => None,
                        false => proposals.confirmed_index(term.map(|term| Follower { node: caller.node, term })).await,
                    };
                    let _ = out.send(Message::ReadFrom { round, index }).await;
                });
            }
            Message::Ping => {
                if out.send(Message::Pong).await.is_err() {
                    return Ok(());
                }
            }
            Message::Pong
            | Message::Piece(_)
            | Message::Appended(_)
            | Message::Answer(_)
            | Message::Nack { .. }
            | Message::ReadFrom { .. } => {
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
    let mut answers = std::pin::pin!(raft.stream_append(requests));
    while let Some(Ok(result)) = answers.next().await {
        if result.is_ok() {
            contact.led();
        }
        let appended = Appended { result: result.into(), time_ms: now_ms(), low: space.is_low() };
        if out.send(Message::Appended(appended)).await.is_err() {
            return;
        }
    }
}

async fn answer(call: Call, caller: &Caller, served: &Served) -> io::Result<PeerReply> {
    let raft = &served.raft;
    Ok(match call {
        Call::Vote(request) => PeerReply::Vote(raft.vote(request.into()).await.map_err(io::Error::other)?.into()),
        Call::PreVote(request) => {
            PeerReply::Vote(raft.pre_vote(request.into()).await.map_err(io::Error::other)?.into())
        }
        Call::TransferLeader(request) if request.to == *raft.node_id() && !served.audit.may_lead() => {
            PeerReply::Refused("this node is not eligible to be the leader".into())
        }
        Call::TransferLeader(request) => {
            let response = raft.handle_transfer_leader(request.into()).await.map_err(io::Error::other)?;
            PeerReply::LeaderTransferred(response.map_err(Into::into))
        }
        Call::Rekey(step) => match served.peers.rekey(&step) {
            Ok(()) => PeerReply::Done,
            Err(e) => PeerReply::Refused(e.to_string()),
        },
        Call::Join { cluster, keys } => {
            let peers = &served.peers;
            match peers.identity().cluster {
                Some(mine) if mine == cluster => PeerReply::Done,
                Some(mine) => PeerReply::Refused(format!("this node belongs to cluster {mine:016x} already")),
                None => {
                    // This sync blocks the runtime briefly, which is acceptable once per data directory.
                    peers.join(cluster, &keys)?;
                    raftlet_disk::failpoint!("joining.joined");
                    tracing::info!("joined cluster {cluster:016x}");
                    PeerReply::Done
                }
            }
        }
        Call::Lead { node } => {
            raft.trigger().transfer_leader(node).await.map_err(io::Error::other)?;
            PeerReply::Done
        }
        Call::Audit { at } => PeerReply::Report(served.audit.report(&at)),
        Call::Verdict(verdict) => {
            served.audit.judge(verdict).await;
            PeerReply::Done
        }
        Call::AuditModules { tasks, finished } => {
            PeerReply::ModuleReport(served.audit.report_modules(&tasks, &finished))
        }
        Call::ModuleVerdict { task, right } => {
            served.audit.judge_module(task, right).await;
            PeerReply::Done
        }
        Call::Stop(split) => {
            served.audit.stop(split);
            PeerReply::Done
        }
        Call::RequestAudit => {
            served.audit.nudge();
            PeerReply::Done
        }
        Call::Members(change) => served.members.answer(change).await,
        Call::ListMembers => PeerReply::Members(served.members.list()),
        Call::Prepare { id, activation } if (served.prepare)(id, &activation) => PeerReply::Done,
        Call::Prepare { .. } => PeerReply::Refused("the module is still being compiled".into()),
        Call::OfferSnapshot { at_least } => served.serving.offer(at_least).await,
        Call::InstallSnapshot { vote, offer } => served.installer.install(caller, vote.into(), offer).await,
        Call::SnapshotPiece { .. } => PeerReply::Refused("unexpected request for a snapshot chunk".into()),
    })
}

/// Whether the entry is of a kind that can be large.
fn is_large(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(proposal) if proposal.header.kind != Kind::Checkpoint)
}
