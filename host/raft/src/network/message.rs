//! The messages of the peer protocol and their encoding as frames. Entries use the same encoding as in the log
//! (`raftlet-entry`), and everything else uses postcard. Invalid input causes an error, never a panic.

use std::io;

use bytes::{Buf, Bytes};
use openraft::raft::{self, AppendEntriesRequest, AppendError};
use serde::{Deserialize, Serialize};

use crate::audit::modules::ModuleReport;
use crate::audit::round::Report;
use crate::audit::{MajorityDigest, NoMajority};
use crate::entries::received::Sent;
use crate::members::rekey::Rekey;
use crate::members::secret;
use crate::network::election::{TransferLeader, TransferRejection, VoteRequest, VoteResponse};
use crate::network::frame::{Frame, Outgoing};
use crate::snapshots::serving::Offer;
use crate::{Listed, MemberChange};
use raftlet_entry::codec;
use raftlet_entry::wire::{LogId, Vote};
use raftlet_entry::{BatchId, Kind, TypeConfig};
use raftlet_state::{Activation, ShortDigest, TaskId};

/// The protocol version, which peers compare in the handshake. Changing a message's encoding requires a new one.
pub const PROTOCOL: &str = "raftlet/2";

const APPEND: u8 = 1;
const APPENDED: u8 = 2;
const CALL: u8 = 3;
const RESPONSE: u8 = 4;
const FORWARD: u8 = 5;
const NACK: u8 = 6;
const READ_INDEX: u8 = 7;
const READ_INDEX_RESPONSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
const CHUNK: u8 = 11;
const INTERRUPTED: u8 = 12;
const NOTICE: u8 = 13;

pub enum Message {
    Append(AppendEntriesRequest<TypeConfig>),
    Appended(Appended),
    /// An empty append that gets no response (`notices.rs`). Sent only to builds that support feature level 5.
    Notice(AppendEntriesRequest<TypeConfig>),
    /// An RPC request. [`Message::Response`] is the response.
    Call(Call),
    Response(PeerResponse),
    /// A proposal for the leader. It gets a response ([`Message::Nack`]) only if it was certainly not logged.
    Forward(Forward),
    Nack {
        sequence: u64,
        term: u64,
        /// The reason is low disk space.
        full: bool,
    },
    ReadIndex {
        round: u64,
        /// The term in which the sender still followed the receiver after its reads had arrived (`entries/read_index.rs`).
        /// Leaders before 0.4.0 ignore it.
        term: Option<u64>,
    },
    /// The response to [`Message::ReadIndex`]. `index` is `None` if the node couldn't confirm that it is the leader.
    ReadIndexResponse {
        round: u64,
        index: Option<u64>,
    },
    /// A liveness check, to which the peer responds immediately with [`Message::Pong`].
    Ping,
    Pong,
    /// A snapshot chunk: the response to [`Call::SnapshotChunk`].
    Chunk(Bytes),
    /// Lists the batches that were in flight when the previous connection broke. The leader rejects those that it
    /// hasn't received ([`Message::Nack`]), and ignores that connection from then on. Sent only to leaders that support
    /// feature level 2.
    Interrupted(Vec<Sent>),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Appended {
    pub result: AppendResult,
    /// The follower's clock, milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The follower is low on disk space and accepts no batches.
    pub low: bool,
    /// Encoded as a byte after the other fields if it is true. Leaders before 0.5.0 ignore that.
    #[serde(skip)]
    pub has_subscribers: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum AppendResult {
    Matching(Option<LogId>),
    /// Without openraft's hint of where the logs diverge, which the protocol doesn't have.
    Conflict(LogId),
    HigherVote(Vote),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Call {
    Vote(VoteRequest),
    PreVote(VoteRequest),
    TransferLeader(TransferLeader),
    /// From the bootstrap node to a node without a cluster: join this one.
    Join {
        cluster: u64,
        keys: secret::Keys,
    },
    /// From the leader to each member: one step of a key rotation.
    Rekey(Rekey),
    /// To the leader: transfer leadership to this node.
    TransferLeadershipTo {
        node: u64,
    },
    /// Requests a node's health and its digest chain at these indices.
    Audit {
        indices: Vec<u64>,
    },
    /// The digest that a majority of the voters has.
    MajorityDigest(MajorityDigest),
    /// Voters disagree and no digest has a majority: suspend apply.
    SuspendApply(NoMajority),
    /// To the leader: the caller is in doubt, so run an audit now.
    RequestAudit,
    /// To the leader: change the membership. The response is [`PeerResponse::Member`] once the change is complete.
    Members(MemberChange),
    /// To the leader: list the members and their status.
    ListMembers,
    /// Compile the module that the entry `id` will activate. The response is [`PeerResponse::Done`] once it is compiled.
    Prepare {
        id: BatchId,
        activation: Activation,
    },
    /// Requests a snapshot that includes the entry `at_least`.
    OfferSnapshot {
        at_least: u64,
    },
    /// Requests a snapshot chunk. These requests may be pipelined, and the responses come in order.
    SnapshotChunk {
        name: String,
        offset: u64,
        bytes: u32,
    },
    /// From the leader: fetch this snapshot and install it. Repeated as long as the response is
    /// [`PeerResponse::SnapshotComing`] or is lost.
    InstallSnapshot {
        vote: Vote,
        offer: Offer,
    },
    /// Requests the digests of modules after these tasks. From feature level 4.
    AuditModules {
        tasks: Vec<TaskId>,
        /// Each module's newest task that a quorum has finished.
        finished: Vec<TaskId>,
    },
    /// The digest that a majority of the voters has after a task. From feature level 4.
    ModuleMajorityDigest {
        task: TaskId,
        expected: ShortDigest,
    },
    /// Like [`Call::Members`], with the basis of `members/role_changes.rs`. Sent only to builds that support feature level 5.
    MembersAt {
        change: MemberChange,
        basis: u64,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum PeerResponse {
    Vote(VoteResponse),
    LeaderTransferred(Result<(), TransferRejection>),
    Done,
    /// The id of the node that a membership change affected.
    Member(u64),
    Refused(String),
    Members(Vec<Listed>),
    Report(Report),
    SnapshotOffered(Box<Offer>),
    /// A newer snapshot has replaced the requested one.
    SnapshotGone,
    /// The transfer is in progress, and `have` bytes have arrived.
    SnapshotComing {
        have: u64,
    },
    /// The snapshot is installed, or wasn't needed, or `vote` is higher than the leader's.
    SnapshotInstalled {
        vote: Vote,
    },
    /// The fetched snapshot is damaged.
    SnapshotDamaged(String),
    ModuleReport(Option<ModuleReport>),
}

#[derive(Debug)]
pub struct Forward {
    pub term: u64,
    pub kind: Kind,
    pub id: BatchId,
    /// See `entries/fence.rs`. Encoded after the other header fields, where leaders before 0.4.0 ignore it.
    pub basis: Option<u64>,
    pub bytes: Bytes,
}

#[derive(Serialize, Deserialize)]
struct AppendHead {
    vote: Vote,
    prev: Option<LogId>,
    commit: Option<LogId>,
    entries: u32,
}

#[derive(Serialize, Deserialize)]
struct ForwardHead {
    term: u64,
    kind: Kind,
    node: u64,
    boot: u64,
    sequence: u64,
}

impl Message {
    pub fn push_to(&self, out: &mut Outgoing) {
        match self {
            Message::Append(request) => push_append(APPEND, request, out),
            Message::Notice(request) => push_append(NOTICE, request, out),
            Message::Appended(m) if m.has_subscribers => out.push(APPENDED, [encode(&(m, true))]),
            Message::Appended(m) => out.push(APPENDED, [encode(m)]),
            Message::Call(m) => out.push(CALL, [encode(m)]),
            Message::Response(m) => out.push(RESPONSE, [encode(m)]),
            Message::Forward(f) => {
                let BatchId { node, boot, sequence } = f.id;
                let head = ForwardHead { term: f.term, kind: f.kind, node, boot, sequence };
                let head = f.basis.map_or_else(|| encode(&head), |basis| encode(&(&head, basis)));
                out.push(FORWARD, [length_of(&head), head, f.bytes.clone()]);
            }
            Message::Nack { sequence, term, full } => out.push(NACK, [encode(&(sequence, term, full))]),
            Message::ReadIndex { round, term } => {
                out.push(READ_INDEX, [term.map_or_else(|| encode(round), |term| encode(&(round, term)))]);
            }
            Message::Ping => out.push(PING, []),
            Message::Pong => out.push(PONG, []),
            Message::Chunk(bytes) => out.push(CHUNK, [bytes.clone()]),
            Message::ReadIndexResponse { round, index } => out.push(READ_INDEX_RESPONSE, [encode(&(round, index))]),
            Message::Interrupted(sent) => out.push(INTERRUPTED, [encode(sent)]),
        }
    }

    pub fn read(frame: Frame) -> io::Result<Message> {
        let mut body = frame.body;
        Ok(match frame.kind {
            APPEND => Message::Append(read_append(body)?),
            NOTICE => Message::Notice(read_append(body)?),
            APPENDED => Message::Appended(match decode(&body) {
                Ok((appended, has_subscribers)) => Appended { has_subscribers, ..appended },
                Err(_) => decode(&body)?,
            }),
            CALL => Message::Call(decode(&body)?),
            RESPONSE => Message::Response(decode(&body)?),
            FORWARD => {
                let head = take_head(&mut body)?;
                let (ForwardHead { term, kind, node, boot, sequence }, basis) = match decode(&head) {
                    Ok((head, basis)) => (head, Some(basis)),
                    Err(_) => (decode(&head)?, None),
                };
                Message::Forward(Forward { term, kind, id: BatchId { node, boot, sequence }, basis, bytes: body })
            }
            NACK => {
                let (sequence, term, full) = decode(&body)?;
                Message::Nack { sequence, term, full }
            }
            READ_INDEX => match decode(&body) {
                Ok((round, term)) => Message::ReadIndex { round, term: Some(term) },
                Err(_) => Message::ReadIndex { round: decode(&body)?, term: None },
            },
            READ_INDEX_RESPONSE => {
                let (round, index) = decode(&body)?;
                Message::ReadIndexResponse { round, index }
            }
            PING => Message::Ping,
            PONG => Message::Pong,
            CHUNK => Message::Chunk(body),
            INTERRUPTED => Message::Interrupted(decode(&body)?),
            kind => return Err(invalid(format!("a peer sent a message of unknown kind {kind}"))),
        })
    }
}

impl From<raft::AppendResult<TypeConfig>> for AppendResult {
    fn from(result: raft::AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(matching) => AppendResult::Matching(matching.map(Into::into)),
            Err(AppendError::Conflict { log_id, .. }) => AppendResult::Conflict(log_id.into()),
            Err(AppendError::HigherVote(vote)) => AppendResult::HigherVote(vote.into()),
        }
    }
}

impl From<AppendResult> for raft::AppendResult<TypeConfig> {
    fn from(result: AppendResult) -> Self {
        match result {
            AppendResult::Matching(matching) => Ok(matching.map(Into::into)),
            AppendResult::Conflict(at) => Err(AppendError::Conflict { log_id: at.into(), hint: None }),
            AppendResult::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        }
    }
}

pub fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn push_append(kind: u8, request: &AppendEntriesRequest<TypeConfig>, out: &mut Outgoing) {
    let entries = request.entries.len() as u32;
    let (prev, commit) = (request.prev_log_id.map(Into::into), request.leader_commit.map(Into::into));
    let head = encode(&AppendHead { vote: request.vote.into(), prev, commit, entries });
    let mut parts = Vec::with_capacity(2 + 2 * request.entries.len());
    parts.push(length_of(&head));
    parts.push(head);
    for entry in &request.entries {
        let (header, payload) = codec::encode(entry);
        parts.push(Bytes::copy_from_slice(&header));
        parts.push(payload);
    }
    out.push(kind, parts);
}

fn read_append(mut body: Bytes) -> io::Result<AppendEntriesRequest<TypeConfig>> {
    let head = take_head(&mut body)?;
    let AppendHead { vote, prev, commit, entries: count } = decode(&head)?;
    let mut entries = Vec::with_capacity((count as usize).min(body.len() / codec::HEADER_BYTES));
    for _ in 0..count {
        let payload = codec::payload_len(&body).map_err(|e| invalid(e.to_string()))?;
        let length = usize::try_from(payload).ok().and_then(|p| p.checked_add(codec::HEADER_BYTES));
        let Some(length) = length.filter(|l| *l <= body.len()) else {
            return Err(invalid(format!("an entry declares {payload} payload bytes, more than its message contains")));
        };
        entries.push(codec::decode(body.split_to(length)).map_err(|e| invalid(e.to_string()))?);
    }
    if !body.is_empty() {
        return Err(invalid(format!("{} bytes follow the last entry of a message", body.len())));
    }
    let (prev_log_id, leader_commit) = (prev.map(Into::into), commit.map(Into::into));
    Ok(AppendEntriesRequest { vote: vote.into(), prev_log_id, entries, leader_commit })
}

fn length_of(head: &Bytes) -> Bytes {
    Bytes::copy_from_slice(&(head.len() as u32).to_le_bytes())
}

fn take_head(body: &mut Bytes) -> io::Result<Bytes> {
    if body.len() < 4 {
        return Err(invalid("a message is truncated before its header".into()));
    }
    let length = body.get_u32_le() as usize;
    if length > body.len() {
        return Err(invalid("a message is truncated within its header".into()));
    }
    Ok(body.split_to(length))
}

fn encode<T: Serialize>(value: &T) -> Bytes {
    postcard::to_allocvec(value).expect("messages can always be encoded").into()
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> io::Result<T> {
    postcard::from_bytes(bytes).map_err(|e| invalid(format!("can't decode a message from a peer: {e}")))
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;
    use raftlet_entry::{Entry, EntryHeader, Proposal, Vote};

    pub fn bytes_of(message: &Message) -> Vec<u8> {
        let mut out = Outgoing::default();
        message.push_to(&mut out);
        let mut bytes = vec![0; out.remaining()];
        out.copy_to_slice(&mut bytes);
        bytes
    }

    pub fn read(bytes: &[u8]) -> io::Result<Message> {
        Message::read(Frame { kind: bytes[4], body: Bytes::copy_from_slice(&bytes[5..]) })
    }

    fn append() -> AppendEntriesRequest<TypeConfig> {
        let id = BatchId { node: 1, boot: 2, sequence: 3 };
        let header = EntryHeader { kind: Kind::Batch, id, time_ms: 4, digest_index: 5, digest: [6; 16] };
        let normal = EntryPayload::Normal(Proposal { header, bytes: Bytes::from_static(b"\0|BATCH|\xff") });
        let entries = vec![Entry::new_blank(codec::log_id(1, 8)), Entry::new(codec::log_id(1, 9), normal)];
        let prev_log_id = Some(codec::log_id(1, 7));
        AppendEntriesRequest { vote: Vote::new_committed(1, 1), prev_log_id, entries, leader_commit: prev_log_id }
    }

    #[test]
    fn older_leaders_ignore_encoded_basis() {
        for basis in [None, Some(0), Some(300)] {
            let id = BatchId { node: 1, boot: 2, sequence: 3 };
            let bytes =
                bytes_of(&Message::Forward(Forward { term: 5, kind: Kind::Batch, id, basis, bytes: "batch".into() }));
            let Ok(Message::Forward(forward)) = read(&bytes) else { panic!("it is a forwarded batch") };
            assert_eq!((forward.id, forward.basis, &forward.bytes[..]), (id, basis, &b"batch"[..]));
            let older: ForwardHead = decode(&take_head(&mut Bytes::copy_from_slice(&bytes[5..])).unwrap()).unwrap();
            assert_eq!((older.term, older.sequence), (5, 3));
        }
    }

    #[test]
    fn truncated_or_corrupted_message_never_panics() {
        let good = bytes_of(&Message::Append(append()));
        for end in 5..good.len() {
            assert!(read(&good[..end]).is_err(), "cut at {end}");
        }
        for at in 4..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0xff;
            let _ = read(&bad);
        }
    }
}
