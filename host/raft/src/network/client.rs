//! The client side of openraft's network traits: replication, votes, snapshots and leadership transfer. `server.rs` is
//! the other side.
//!
//! A [`Link`] is one connection. openraft opens three per peer (log, heartbeat, snapshot) to avoid head-of-line
//! blocking. Appends are pipelined: the next one is sent while the follower is still syncing the previous one.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Buf;
use futures_util::future::{TryMaybeDone, try_maybe_done};
use futures_util::{FutureExt, Stream, StreamExt, future::BoxFuture, stream, stream::BoxStream};
use openraft::alias::SnapshotOf;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::contact::Contact;
use crate::entries::clock::Clocks;
use crate::entries::disk_space::Disks;
use crate::network::frame::{FrameReader, FrameWriter, Outgoing};
use crate::network::handshake::Peers;
use crate::network::message::{Call, Message, PeerResponse, invalid};
use crate::network::notices::{Followers, Requests, Waiters};
use crate::network::rpc::{Connection, send_request};
use crate::snapshots::serving::{Offer, SnapshotServer};
use raftlet_entry::{LogId, Member, NodeId, SnapshotFile, TypeConfig, Vote};
use raftlet_platform::task::{WhenWoken, when_woken};

/// Timeout for an append response, needed because a lost link sends no reset. It is longer than a slow fsync, so that a
/// slow disk isn't mistaken for a dead node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The slowest supported link, in bytes per second. The time to send a request at this rate is added to the timeout.
const LINK_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Delay between attempts to reach a node that is down. It is short, because a refused connection is cheap.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A follower that is fetching a snapshot reports its progress every second, so this allows for several misses.
const SNAPSHOT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a rejected snapshot is offered again.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Builds that support this feature level understand [`Message::Notice`], and report their subscribers.
const NOTICE_LEVEL: u32 = 5;

pub struct Links {
    pub peers: Arc<Peers>,
    pub clocks: Arc<Clocks>,
    pub disks: Arc<Disks>,
    pub contact: Arc<Contact>,
    pub followers: Arc<Followers>,
    pub serving: Arc<SnapshotServer>,
}

/// A connection to one peer, opened on first use.
pub struct Link {
    me: NodeId,
    target: NodeId,
    member: Member,
    peers: Arc<Peers>,
    clocks: Arc<Clocks>,
    disks: Arc<Disks>,
    contact: Arc<Contact>,
    serving: Arc<SnapshotServer>,
    waiters: Waiters,
    response_timeout: Duration,
    open: Option<Connection>,
    /// When the last attempt to connect failed, if it did.
    failed: Option<Instant>,
    /// Why the peer didn't install a snapshot, so that each reason is logged once.
    last_rejection: Option<String>,
    /// The entry that the follower was missing at its last conflict, and how often that has repeated.
    last_conflict: Option<(LogId, u64)>,
}

impl RaftNetworkFactory<TypeConfig> for Links {
    type Network = Link;

    async fn new_client(&mut self, target: NodeId, member: &Member) -> Link {
        Link {
            me: self.peers.identity().node,
            target,
            member: member.clone(),
            peers: self.peers.clone(),
            clocks: self.clocks.clone(),
            disks: self.disks.clone(),
            contact: self.contact.clone(),
            serving: self.serving.clone(),
            waiters: self.followers.waiters(target),
            response_timeout: RESPONSE_TIMEOUT,
            open: None,
            failed: None,
            last_rejection: None,
            last_conflict: None,
        }
    }

    /// openraft sends no heartbeat while the last one has no response, so a lost link must be noticed before an election.
    async fn new_heartbeat_client(&mut self, target: NodeId, member: &Member) -> Link {
        Link { response_timeout: self.contact.timing.election_min, ..self.new_client(target, member).await }
    }
}

impl Link {
    /// Takes the connection out of the link, connecting if needed. A cancelled caller drops it, so a connection in an
    /// unknown state is never reused.
    async fn take(&mut self) -> Result<Connection, RPCError<TypeConfig>> {
        if let Some(open) = self.open.take() {
            return Ok(open);
        }
        // openraft backs off for entries, but not for heartbeats, and each round of reads causes one.
        if let Some(failed) = self.failed {
            tokio::time::sleep_until(failed + RETRY_DELAY).await;
        }
        let dialled = self.peers.dial(self.target, Some(&self.member)).await;
        self.failed = dialled.is_err().then(Instant::now);
        dialled.map(|(reader, writer, _)| (reader, writer)).map_err(|e| RPCError::Unreachable(Unreachable::new(&e)))
    }

    async fn call(&mut self, call: Call, option: RPCOption) -> Result<PeerResponse, RPCError<TypeConfig>> {
        self.call_with_timeout(call, option.hard_ttl()).await
    }

    async fn call_with_timeout(&mut self, call: Call, limit: Duration) -> Result<PeerResponse, RPCError<TypeConfig>> {
        let open = self.take().await?;
        match tokio::time::timeout(limit, send_request(open, call)).await {
            Ok(Ok((response, open))) => {
                self.open = Some(open);
                self.contact.record(self.target);
                Ok(response)
            }
            Ok(Err(e)) => Err(unreachable(e)),
            Err(_) => Err(RPCError::Timeout(Timeout {
                action: RPCTypes::Vote,
                id: self.me,
                target: self.target,
                timeout: limit,
            })),
        }
    }

    /// Records a conflict: the follower doesn't have the entry before the appended ones. openraft retries immediately
    /// from an earlier entry, but never from before the last acknowledged one. If the follower has lost that entry, the
    /// same append would repeat forever.
    fn conflict(&mut self, entry: LogId) {
        let times =
            self.last_conflict.filter(|(last_conflict, _)| *last_conflict == entry).map_or(0, |(_, times)| times + 1);
        self.last_conflict = Some((entry, times));
        if times == 1 {
            tracing::warn!(
                "node {} is still missing entry {entry}; it may have lost entries that it had acknowledged",
                self.target
            );
        }
        // The conflict closes the connection. Delay the next one as for a node that is down.
        if times > 0 {
            self.failed = Some(Instant::now());
        }
    }

    /// Tells the follower to fetch the snapshot, and polls until it has installed it. The file stays available
    /// meanwhile, even if newer snapshots replace it.
    async fn install(
        &mut self,
        vote: Vote,
        file: SnapshotFile,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        if !self.serving.is_complete_or_replace(&file).await {
            // openraft then offers the new snapshot.
            tokio::time::sleep(REJECTED_RETRY_DELAY).await;
            return Err(Unreachable::new(&AnyError::error("the snapshot's file is missing or truncated")).into());
        }
        let call = Call::InstallSnapshot { vote: vote.into(), offer: Offer::of(&file) };
        loop {
            self.serving.hold(file.clone());
            match self.call_with_timeout(call.clone(), SNAPSHOT_RESPONSE_TIMEOUT).await? {
                PeerResponse::SnapshotComing { have } => {
                    tracing::debug!(peer = self.target, have, "the follower is fetching a snapshot");
                }
                PeerResponse::SnapshotInstalled { vote } => {
                    self.last_rejection = None;
                    return Ok(SnapshotResponse::new(vote.into()));
                }
                PeerResponse::SnapshotDamaged(reason) => {
                    tracing::warn!("node {} did not install the snapshot: {reason}", self.target);
                    let serving = self.serving.clone();
                    tokio::spawn(async move { serving.recheck(file).await });
                    tokio::time::sleep(REJECTED_RETRY_DELAY).await;
                    return Err(Unreachable::new(&AnyError::error(reason)).into());
                }
                PeerResponse::Refused(reason) => {
                    if self.last_rejection.as_ref() != Some(&reason) {
                        tracing::warn!("node {} did not install the snapshot: {reason}", self.target);
                        self.last_rejection = Some(reason.clone());
                    }
                    tokio::time::sleep(REJECTED_RETRY_DELAY).await;
                    return Err(Unreachable::new(&AnyError::error(reason)).into());
                }
                other => return Err(unexpected(other).into()),
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotFile;

    async fn append_entries(&mut self, request: AppendEntriesRequest<TypeConfig>, option: RPCOption) -> AppendOutcome {
        let mut responses = self.stream_append(stream::once(async { request }).boxed(), option).await?;
        responses.next().await.unwrap_or_else(|| Err(unreachable(io::ErrorKind::UnexpectedEof.into())))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendOutcome>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            self.contact.may_append().await;
            let (reader, writer) = self.take().await?;
            let knows_notices = self.peers.builds.supports(self.target, NOTICE_LEVEL);
            let requests = Requests::new(input, self.target, knows_notices.then(|| self.waiters.clone()));
            let expected = Expected::default();
            let sender =
                try_maybe_done(when_woken(send_all(requests, writer, expected.clone(), self.contact.clone()).boxed()));
            let session = AppendSession { link: self, reader, expected, sender };
            Ok(stream::unfold(Some(session), next_response).boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Call::Vote(request.into()), option).await? {
            PeerResponse::Vote(response) => Ok(response.into()),
            other => Err(unexpected(other)),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Call::PreVote(request.into()), option).await? {
            PeerResponse::Vote(response) => Ok(response.into()),
            other => Err(unexpected(other)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            installed = self.install(vote, snapshot.snapshot) => installed,
            closed = cancel => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Call::TransferLeader(request.into()), option).await? {
            PeerResponse::LeaderTransferred(Ok(())) => Ok(Ok(())),
            other => Err(unexpected(other)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_DELAY)))
    }
}

/// The size in bytes of each request that has no response yet.
type Expected = Arc<Mutex<VecDeque<u64>>>;

struct AppendSession<'s> {
    link: &'s mut Link,
    reader: FrameReader,
    expected: Expected,
    /// It has no task of its own, and runs while openraft waits for a response.
    sender: TryMaybeDone<WhenWoken<BoxFuture<'static, io::Result<FrameWriter>>>>,
}

impl AppendSession<'_> {
    /// Sends requests until a response arrives. Returns `None` if there won't be another.
    async fn exchange(&mut self) -> io::Result<Option<Message>> {
        let oldest = poll_fn(|context| {
            let sent = self.sender.poll_unpin(context)?;
            let oldest = self.expected.lock().pop_front();
            if oldest.is_some() || sent.is_ready() { Poll::Ready(io::Result::Ok(oldest)) } else { Poll::Pending }
        });
        let Some(bytes) = oldest.await? else { return Ok(None) };
        let limit = self.link.response_timeout + Duration::from_millis(bytes * 1_000 / LINK_BYTES_PER_SECOND_MIN);
        let mut frame = pin!(tokio::time::timeout(limit, self.reader.next()));
        let frame = poll_fn(|context| match frame.poll_unpin(context)? {
            Poll::Pending => {
                _ = self.sender.poll_unpin(context)?;
                Poll::Pending
            }
            frame => frame,
        });
        Message::read(frame.await?).map(Some)
    }
}

async fn send_all(
    mut requests: Requests<impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin>,
    mut writer: FrameWriter,
    expected: Expected,
    contact: Arc<Contact>,
) -> io::Result<FrameWriter> {
    let mut out = Outgoing::default();
    while let Some(message) = requests.next().await {
        contact.may_append().await;
        message.push_to(&mut out);
        if matches!(message, Message::Append(_)) {
            expected.lock().push_back(out.remaining() as u64);
        }
        writer.write(&mut out).await?;
    }
    Ok(writer)
}

type AppendOutcome = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Returns the next response. The stream ends when the input has ended and every request has a response. Only then is the
/// connection reused.
async fn next_response<'s>(session: Option<AppendSession<'s>>) -> Option<(AppendOutcome, Option<AppendSession<'s>>)> {
    let mut session = session?;
    let failed = |error| Some((Err(unreachable(error)), None));
    let appended = match session.exchange().await {
        Ok(Some(Message::Appended(appended))) => appended,
        Ok(None) => {
            session.link.open = Pin::new(&mut session.sender).take_output().map(|writer| (session.reader, writer));
            return None;
        }
        Ok(_) => return failed(invalid("the peer sent an unexpected message in response to an append".into())),
        Err(error) => return failed(error),
    };
    let link = &mut *session.link;
    link.contact.record(link.target);
    link.clocks.record(link.target, appended.time_ms);
    link.disks.record(link.target, appended.low);
    link.waiters.set_subscribers(appended.has_subscribers);
    let result: AppendResult<TypeConfig> = appended.result.into();
    if let Err(AppendError::Conflict { log_id, .. }) = &result {
        link.conflict(*log_id);
    }
    // After a conflict or a higher vote, both sides drop the connection, along with the requests in the pipeline.
    let next = result.is_ok().then_some(session);
    Some((Ok(result), next))
}

fn unreachable(error: io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}

fn unexpected(response: PeerResponse) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(format!(
        "unexpected response from the peer: {response:?}"
    ))))
}
