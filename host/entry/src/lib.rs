//! The types of log entries and members, with which openraft is instantiated. `codec.rs` encodes entries for both the
//! log and the network. This crate does no I/O.

pub mod codec;
mod level;
#[doc(hidden)]
pub mod testing;
pub mod wire;

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use level::{FIRST_LEVEL, LEVEL, Upgrade};

openraft::declare_raft_types!(
    /// Standard Raft: one leader per term, a log id is (term, index).
    pub TypeConfig:
        D = Proposal,
        // Responses don't pass through openraft. Each node responds to its own clients when it applies an entry.
        R = (),
        NodeId = u64,
        Node = Member,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

pub type NodeId = u64;

/// A node's record in the membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The peer address, `host:port`. A node's `--peers` overrides it, so that a cluster can be moved.
    pub address: String,
    /// The identity of the node's data directory. A node that returns with a different one has lost its votes and
    /// acknowledged entries, and is rejected.
    pub identity: u64,
    /// The id of the invitation that it used, or 0 if it joined during bootstrap.
    pub invitation: u64,
    /// The desired role. The leader changes the membership to match it.
    pub role: Role,
    /// The voter that it replaces once it has caught up.
    pub replaces: Option<NodeId>,
    /// Whether the node announced `address` itself, in which case `--peers` doesn't override it.
    pub has_moved: bool,
}

/// A member's desired role.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    #[default]
    Voter,
    /// The member receives all entries but doesn't vote.
    Learner,
    /// The member is being removed.
    Gone,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:016x})", self.address, self.identity)
    }
}
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;

pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// A complete, verified snapshot on this node's disk. The open handle keeps it readable after a newer one has replaced
/// it.
#[derive(Debug, Clone)]
pub struct SnapshotFile {
    pub meta: SnapshotMeta,
    pub path: PathBuf,
    pub file: Arc<dyn ReadAt>,
    pub bytes: u64,
}

/// The bytes of a snapshot, which may be stored in several files.
pub trait ReadAt: fmt::Debug + Send + Sync {
    /// As [`FileExt::read_at`].
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Reads exactly this many bytes.
    fn read_exactly(&self, bytes: usize, offset: u64) -> io::Result<Bytes> {
        let (mut buffer, mut filled) = (vec![0; bytes], 0);
        while filled < bytes {
            match self.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(buffer.into())
    }
}

impl ReadAt for File {
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self, into, offset)
    }
}

/// A batch's globally unique id: the node that sealed it, that node's run, and a counter within the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BatchId {
    pub node: NodeId,
    /// A random number, generated each time the node starts.
    pub boot: u64,
    pub sequence: u64,
}

/// Formats the id as it appears in log output: `node/boot/sequence`.
impl fmt::Display for BatchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:x}/{}", self.node, self.boot, self.sequence)
    }
}

impl BatchId {
    /// Entries other than client batches use sequence numbers from here on. The ranges must not overlap, because a
    /// leader's rejection names only the sequence number.
    pub const FIRST_NON_BATCH_SEQUENCE: u64 = 1 << 63;

    /// A tracing span that adds the batch id to every log line about this batch.
    pub fn span(&self) -> tracing::Span {
        tracing::debug_span!("batch", batch = %self)
    }
}

/// The type of an entry's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub enum Kind {
    /// An archived `Batch`.
    Batch = 1,
    /// The next chunk of a module. Chunks arrive in order, and are complete when `ActivateModule` follows.
    ModuleChunk = 2,
    /// Activates a module. A postcard-encoded `state::Activation`, followed by a `state::Exposure` from feature level 2.
    ActivateModule = 3,
    /// No payload. Every node hashes its whole state at this index, to detect silent corruption.
    Checkpoint = 5,
    /// A postcard-encoded `state::Step`: the next step of a migration or of maintenance.
    MigrateModule = 6,
    /// A `state::Removal`: removes the module at a path, with its data.
    RemoveModule = 7,
    /// A postcard-encoded `state::TokenChange`.
    ChangeTokens = 8,
    /// No payload. Advances the replicated clock, and runs the scheduled requests that are due.
    Tick = 9,
    /// A postcard-encoded `state::ScheduleChange`.
    ChangeSchedule = 10,
    /// A postcard-encoded [`Upgrade`]: raises the cluster's feature level.
    Upgrade = 11,
    /// A postcard-encoded `state::RestorePayload`: replaces a module's data with the backup in the preceding chunks.
    /// Requires feature level 3.
    RestoreModule = 12,
    /// A postcard-encoded `state::DataChangePayload`: an operator's changes to a module's data. Requires feature level 4.
    ChangeData = 13,
    /// A postcard-encoded `state::TrackWritesPayload`: records which keys a module writes while its next version is rehearsed.
    /// Requires feature level 4.
    TrackWrites = 14,
    /// No payload. Written by `raftlet node recover`: acknowledged writes may be lost, so all modules are told about a restore.
    /// Requires feature level 4.
    Recovery = 15,
    /// A `state::Creation`: deploys a module at an unused path and loads a backup into it. Requires feature level 4.
    CreateFromBackup = 16,
    /// A postcard-encoded `state::AlarmChange`. Requires feature level 5.
    MemoryAlarm = 17,
}

/// The metadata that the leader adds to a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryHeader {
    pub kind: Kind,
    pub id: BatchId,
    /// The leader's clock, milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// An index that the leader had applied. `digest` is the first 16 bytes of its digest chain at that index.
    pub digest_index: u64,
    pub digest: [u8; 16],
}

/// The application data of a log entry: a header and the unchanged payload. Cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal {
    pub header: EntryHeader,
    pub bytes: Bytes,
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let EntryHeader { kind, id, .. } = self.header;
        write!(f, "{kind:?} {}/{:x}/{} ({} bytes)", id.node, id.boot, id.sequence, self.bytes.len())
    }
}
