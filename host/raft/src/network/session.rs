//! Serves the messages of one peer connection, in one task. Any connection can carry any message. Appends are pipelined, and get
//! their responses in order.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use futures_util::StreamExt;
use futures_util::stream::{FuturesOrdered, FuturesUnordered};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::audit::Audit;
use crate::contact::Contact;
use crate::entries::clock::now_ms;
use crate::entries::proposals::Proposals;
use crate::entries::read_index::Follower;
use crate::members::change::Members;
use crate::network::frame::{FrameReader, FrameWriter, Outgoing};
use crate::network::handshake::{Caller, Peers};
use crate::network::message::{AppendResult, Appended, Call, Message, PeerResponse};
use crate::network::notices::Followers;
use crate::snapshots::install::Installer;
use crate::snapshots::serving::SnapshotServer;
use crate::{Prepare, Raft};
use raftlet_disk::Space;
use raftlet_entry::{Entry, Kind, NodeId, TypeConfig};
use raftlet_platform::limit;
use raftlet_state::Subscribers;

/// How many appends of one connection may wait for openraft. At the limit, the connection isn't read.
const APPENDS_WAITING_MAX: usize = 64;
/// Capacity of a connection's queue of rejections.
const OUTGOING_MAX: usize = 1024;
/// How long the leader may take to close the connection after a rejected append.
const LINGER: Duration = Duration::from_secs(1);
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
    pub followers: Arc<Followers>,
    pub subscribers: Arc<Subscribers>,
}

/// Later connections have a higher number.
pub async fn serve(
    (connection, caller): (u64, Caller),
    mut reader: FrameReader,
    mut writer: FrameWriter,
    context: &ServerContext,
) -> io::Result<()> {
    let (reject, mut rejections) = mpsc::channel::<Message>(limit!(OUTGOING_MAX));
    let (mut appends, mut reads, mut forwards) =
        (FuturesOrdered::new(), FuturesUnordered::new(), FuturesUnordered::new());
    let (mut out, mut is_open) = (Outgoing::default(), true);
    while is_open {
        tokio::select! {
            biased;
            Some(response) = appends.next(), if !appends.is_empty() => is_open = acknowledge(response, &mut out)?,
            Some(response) = reads.next(), if !reads.is_empty() => Message::push_to(&response, &mut out),
            Some(()) = forwards.next(), if !forwards.is_empty() => {}
            Some(rejection) = rejections.recv() => rejection.push_to(&mut out),
            () = async {}, if out.has_remaining() => writer.write(&mut out).await?,
            frame = reader.next(), if forwards.is_empty() && appends.len() < limit!(APPENDS_WAITING_MAX) => match admit(Message::read(frame?)?, &caller, context)? {
                Message::Append(request) => {
                    // Hold the entries back from openraft, because a failed log write stops the node. Entries for elections
                    // and membership changes are small, and may use the reserve.
                    if request.entries.iter().any(is_large) && context.space.is_low() {
                        while is_open && let Some(response) = appends.next().await {
                            is_open = acknowledge(response, &mut out)?;
                        }
                        writer.write(&mut out).await?;
                        let waited = timeout(DISK_SPACE_TIMEOUT, context.space.wait_for_space()).await;
                        waited.map_err(|_| io::Error::other("rejected entries from the leader: the disk is nearly full"))?;
                    }
                    appends.push_back(append(request, true, context));
                }
                Message::Notice(request) => appends.push_back(append(request, false, context)),
                Message::Call(Call::SnapshotChunk { name, offset, bytes }) => {
                    context.serving.chunk(&name, offset, bytes).await?.push_to(&mut out);
                }
                Message::Call(call) => Message::Response(reply(call, &caller, context).await?).push_to(&mut out),
                Message::Forward(forward) => {
                    forwards.push(context.proposals.forwarded((connection, caller.node), forward, reject.clone()));
                }
                Message::Interrupted(sent) => {
                    for (term, _, sequence) in context.proposals.missing((connection, caller.node), sent) {
                        raftlet_platform::reached("forward.missing");
                        Message::Nack { sequence, term, full: false }.push_to(&mut out);
                    }
                }
                Message::ReadIndex { round, term } => reads.push(read_index(caller.node, round, term, context)),
                Message::Ping => Message::Pong.push_to(&mut out),
                Message::Pong
                | Message::Chunk(_)
                | Message::Appended(_)
                | Message::Response(_)
                | Message::Nack { .. }
                | Message::ReadIndexResponse { .. } => return Err(io::Error::other("a peer sent an unsolicited response")),
            },
        }
    }
    writer.write(&mut out).await?;
    // Closing the connection with unread requests would reset it, and the leader might lose the last response.
    drop(appends);
    _ = timeout(LINGER, async { while reader.next().await.is_ok() {} }).await;
    Ok(())
}

fn admit(message: Message, caller: &Caller, context: &ServerContext) -> io::Result<Message> {
    let reason = match &message {
        // It learns that from its next handshake.
        Message::Call(_) if context.peers.is_removed(caller.node) => "was removed",
        Message::Call(Call::Join { .. }) => return Ok(message),
        // A node with an empty data directory must neither vote nor accept entries before it has joined.
        _ if context.peers.identity().cluster.is_none() => "sent a message to a node that hasn't joined",
        _ => return Ok(message),
    };
    Err(io::Error::other(format!("node {} {reason}", caller.node)))
}

/// Resolves when the entries are durable. If a notice is rejected, so is the next append.
async fn append(
    request: AppendEntriesRequest<TypeConfig>,
    needs_response: bool,
    context: &ServerContext,
) -> io::Result<Option<Appended>> {
    let result = context.raft.append_entries(request).await.map_err(io::Error::other)?;
    if result.is_ok() {
        context.contact.record_append();
    }
    Ok(needs_response.then(|| Appended {
        result: result.into(),
        time_ms: now_ms(),
        low: context.space.is_low(),
        has_subscribers: context.subscribers.has_subscribers(),
    }))
}

/// Returns false after a conflict or a higher vote, which invalidate the requests that follow on the connection.
fn acknowledge(response: io::Result<Option<Appended>>, out: &mut Outgoing) -> io::Result<bool> {
    let Some(appended) = response? else { return Ok(true) };
    let is_matching = matches!(appended.result, AppendResult::Matching(_));
    Message::Appended(appended).push_to(out);
    Ok(is_matching)
}

async fn read_index(node: NodeId, round: u64, term: Option<u64>, context: &ServerContext) -> Message {
    // A follower is ready only after its first read index, so not before the cluster accepts writes.
    let index = match context.proposals.is_bootstrapping() {
        true => None,
        false => context.proposals.confirmed_index(term.map(|term| Follower { node, term })).await,
    };
    index.into_iter().for_each(|index| context.followers.waiters(node).add_reader(index));
    Message::ReadIndexResponse { round, index }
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
        Call::Rekey(step) => match context.peers.clone().rekey(step).await {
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
