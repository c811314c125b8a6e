//! Snapshots of the state machine. A snapshot holds the whole state at one log index. This module owns the file format
//! and the `snapshots/` directory. It never talks to a peer or touches the log, and `raft/src/snapshots/compaction.rs`
//! decides when to take a snapshot.
//!
//! Reading order: `write.rs`, `block.rs` and `read.rs` (the format), then `parts.rs`, `file.rs`, `dir.rs` and `load.rs`.
//!
//! ```text
//! 0   "raftletS"   8  format version (u32)   12  header size (u32)   16  CRC-32 of the preceding bytes and the header
//! 20  Header (postcard), followed by the fields that later versions added (see Header::encode)
//! ... blocks (block.rs): modules, uploads, stores, idempotency records; each section is a byte stream cut into blocks
//! ... the last block: Footer (postcard)
//! end file size (u64), CRC-32 of the id and the size, "Steltfar"
//! ```
//!
//! Integers are little-endian. Stores and idempotency tables are sequences of records: key length (u32), value length
//! (u32), key, value. Modules are in the header's order, and each module's records in key order. Later versions must
//! keep the first 20 bytes and their checksum, so that a newer format can be distinguished from damage.
//!
//! From version 4, identical code is stored once, and large stores and code may follow the trailer as parts (`parts.rs`).

mod block;
mod dir;
mod file;
mod load;
mod module_backup;
mod pace;
mod parts;
mod read;
mod restore;
mod space;
#[cfg(test)]
mod tests;
mod write;
mod write_parts;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use raftlet_program::{Compiler, Credential, Feature, LocalFault};
use serde::{Deserialize, Serialize};

use super::digest::{self, DigestMetadata};
use super::{ConsistentState, Exposure, Leadership, ModuleDigest, Retained, Token, Upload};
use crate::MemoryAlarm;
use crate::Replica;
use crate::map::{Builder, Entry};
use crate::module::activation::Activation;
use crate::module::{Migration, Mount};
use pace::Pace;
use parts::StoredSnapshot;
use raftlet_entry::wire::{self, As};
use raftlet_entry::{BatchId, FIRST_LEVEL, LogId, NodeId, SnapshotMeta, StoredMembership};
use raftlet_program::Rejection;
use read::ReadError;

pub use dir::{Gap, Incoming, Snapshots};
pub use file::PacedFile;
pub use load::LoadedSnapshot;
pub use module_backup::{BACKUP_BYTES_MAX, BackupBounds, read_module, write_module};
pub use parts::{Content, Part};
pub use restore::restore;
pub use space::HasSpace;
pub use write::write_without_uploads;

/// The newest file format version. A cluster writes the version of its feature level, so that older binaries reject the
/// file. From version 2, the feature level follows the header.
pub const VERSION: u32 = 5;
const MAGIC: &[u8; 8] = b"raftletS";
const END: &[u8; 8] = b"Steltfar";
/// The size of the trailer, which follows the last block.
const TRAILER_BYTES: usize = 20;

/// The state's metadata, which precedes the data in a snapshot file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// A random id, generated when the file is written. It is part of the file's name and of the checksums of its
    /// blocks.
    pub id: u32,
    /// The last entry that is in the state.
    #[serde(with = "As::<wire::LogId>")]
    pub last: LogId,
    #[serde(with = "As::<wire::StoredMembership>")]
    pub membership: StoredMembership,
    pub highest_node: NodeId,
    /// The replicated clock, milliseconds since the Unix epoch.
    pub time_ms: u64,
    pub leadership: Leadership,
    /// The number of commands so far, plus one.
    pub first_command: u64,
    pub cluster: u64,
    /// The digest chain.
    pub chain: [u8; 32],
    /// The modules, in the order of their paths.
    pub mounts: Vec<MountHeader>,
    pub uploads: Vec<UploadHeader>,
    pub tokens: BTreeMap<Credential, Token>,
    pub revoked: BTreeMap<u64, u64>,
    pub is_paused: bool,
    /// Encoded after the other fields, from version 2.
    #[serde(skip, default = "first_level")]
    pub level: u32,
    /// The encrypted cluster secret. Appended from version 3.
    #[serde(skip)]
    pub secret: Vec<u8>,
    /// The limits of removed modules, by path. Appended from version 4.
    #[serde(skip)]
    pub retained: BTreeMap<String, Retained>,
    /// What is stored apart from the blocks that follow this header. Appended from version 4.
    #[serde(skip)]
    pub parts: Vec<Part>,
    /// With the size of each store when it began. Appended from version 5, while it is raised.
    #[serde(skip)]
    pub memory_alarm: (MemoryAlarm, Vec<crate::cluster::memory_alarm::AlarmSizes>),
}

fn first_level() -> u32 {
    FIRST_LEVEL
}

/// A module's metadata. Its bytes and its data follow in the blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountHeader {
    pub activation: Activation,
    /// The module that it replaced, whose bytes follow its own.
    pub previous: Option<Activation>,
    /// The number of its next command.
    pub first_command: u64,
    pub migration: Option<Migration>,
    /// Keys in its store.
    pub keys: u64,
    /// The number of its idempotency records.
    pub idempotency_keys: u64,
    /// Appended to the header from version 2.
    #[serde(skip)]
    pub reach: Exposure,
    /// See [`Mount::key_epoch`]. Appended to the header from version 3.
    #[serde(skip)]
    pub key_epoch: u64,
    /// Appended to the header from version 4.
    #[serde(skip)]
    pub digest: ModuleDigest,
}

/// The metadata of an unfinished upload. Its bytes follow in the blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadHeader {
    pub first: BatchId,
    pub next_sequence: u64,
    pub time_ms: u64,
    pub bytes: u64,
}

/// The header and the totals of a complete, verified snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    pub header: Header,
    /// Keys in all stores.
    pub keys: u64,
    /// Bytes of keys and values in all stores.
    pub bytes: u64,
    /// The number of idempotency records.
    pub idempotency_keys: u64,
    /// The content digest ([`super::digest::Content`]), combined with those of the parts.
    pub digest: [u8; 32],
    /// Bytes of the file and of its parts.
    pub file_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("the snapshot {}: {error}", .path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("the snapshot {} is damaged: {reason}", .path.display())]
    Damaged { path: PathBuf, reason: String },
    #[error(
        "the snapshot {} has format version {found}, but this binary supports only versions up to {known}; use a \
         newer release"
    , .path.display(), known = VERSION)]
    Version { path: PathBuf, found: u32 },
    #[error("the snapshot {} is older than the snapshots that this node already has", .path.display())]
    Obsolete { path: PathBuf },
}

impl SnapshotError {
    /// Whether the file is lost, as opposed to a shortage of file descriptors or memory, for example.
    pub fn is_permanent(&self) -> bool {
        const EIO: i32 = 5;
        match self {
            SnapshotError::Damaged { .. } => true,
            SnapshotError::Io { error, .. } => {
                use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
                matches!(error.kind(), NotFound | InvalidData | UnexpectedEof) || error.raw_os_error() == Some(EIO)
            }
            SnapshotError::Version { .. } | SnapshotError::Obsolete { .. } => false,
        }
    }
}

/// Follows the data, so that a truncated file is never mistaken for a complete one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Footer {
    /// The number of blocks before the footer.
    blocks: u64,
    keys: u64,
    bytes: u64,
    idempotency_keys: u64,
    digest: [u8; 32],
}

impl Header {
    /// Creates a header with a new random id. Returns None if no entry was ever applied to the state.
    pub fn of(state: &ConsistentState) -> Option<Header> {
        Some(Header {
            id: random_id(),
            last: state.applied?,
            membership: StoredMembership::clone(&state.membership),
            highest_node: state.highest_node,
            time_ms: state.time_ms,
            leadership: state.leadership,
            first_command: state.first_command,
            cluster: state.cluster_id,
            chain: state.digest,
            mounts: state.mounts.iter().map(|mount| MountHeader::of(mount)).collect(),
            uploads: state.uploads.0.iter().map(|upload| UploadHeader::of(upload)).collect(),
            tokens: BTreeMap::clone(&state.tokens),
            revoked: BTreeMap::clone(&state.revoked),
            is_paused: state.is_paused,
            level: state.level,
            secret: state.secret.sealed.clone(),
            retained: BTreeMap::clone(&state.retained),
            memory_alarm: (
                state.memory_alarm.clone(),
                state.mounts.iter().filter_map(|mount| mount.alarm_sizes(state.memory_alarm.since)).collect(),
            ),
            parts: Vec::new(),
        })
    }

    /// The snapshot's metadata for openraft.
    pub fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: Some(self.last), last_membership: self.membership.clone() }
    }

    /// Returns the format version and the encoded header.
    fn encode(&self) -> postcard::Result<(u32, Vec<u8>)> {
        let mut bytes = postcard::to_allocvec(self)?;
        if self.level == FIRST_LEVEL {
            return Ok((1, bytes));
        }
        let reaches: Vec<&Exposure> = self.mounts.iter().map(|mount| &mount.reach).collect();
        bytes.extend(postcard::to_allocvec(&(self.level, reaches))?);
        if self.level > 2 {
            let more = |mount: &MountHeader| (mount.key_epoch, mount.activation.limits.store_bytes_max);
            let more: Vec<(u64, u64)> = self.mounts.iter().map(more).collect();
            let groups: Vec<_> = self.tokens.values().map(|token| &token.caller.groups).collect();
            bytes.extend(postcard::to_allocvec(&(&self.secret, more, groups))?);
        }
        if self.level > 3 {
            let digests: Vec<ModuleDigest> = self.mounts.iter().map(|mount| mount.digest).collect();
            bytes.extend(postcard::to_allocvec(&(&self.retained, digests, &self.parts))?);
        }
        if self.memory_alarm.0.since.is_some() {
            bytes.extend(postcard::to_allocvec(&self.memory_alarm)?);
        }
        Ok((self.level.min(VERSION), bytes))
    }

    /// Returns the header and any trailing bytes.
    fn decode(version: u32, bytes: &[u8]) -> postcard::Result<(Header, &[u8])> {
        let (mut header, mut rest): (Header, _) = postcard::take_from_bytes(bytes)?;
        if version > 1 {
            (header.level, rest) = postcard::take_from_bytes(rest)?;
            // The header may end here. Then all modules have the default `Exposure`.
            if !rest.is_empty() {
                let reaches: Vec<Exposure>;
                (reaches, rest) = postcard::take_from_bytes(rest)?;
                header.mounts.iter_mut().zip(reaches).for_each(|(mount, reach)| mount.reach = reach);
            }
        }
        if version > 2 {
            let (more, groups): (Vec<(u64, u64)>, Vec<BTreeSet<String>>);
            ((header.secret, more, groups), rest) = postcard::take_from_bytes(rest)?;
            header.tokens.values_mut().zip(groups).for_each(|(token, groups)| token.caller.groups = groups);
            for (mount, more) in header.mounts.iter_mut().zip(more) {
                (mount.key_epoch, mount.activation.limits.store_bytes_max) = more;
            }
        }
        if version > 3 {
            let digests: Vec<ModuleDigest>;
            ((header.retained, digests, header.parts), rest) = postcard::take_from_bytes(rest)?;
            header.mounts.iter_mut().zip(digests).for_each(|(mount, digest)| mount.digest = digest);
        } else {
            // From level 4 on, the level decides how the blocks are read. An older format must be read as 0.3.0 reads it.
            header.level = header.level.min(3);
        }
        if version > 4 && !rest.is_empty() {
            (header.memory_alarm, rest) = postcard::take_from_bytes(rest)?;
        }
        Ok((header, rest))
    }

    fn digest_metadata(&self) -> DigestMetadata {
        DigestMetadata {
            index: self.last.index,
            time_ms: self.time_ms,
            first_command: self.first_command,
            cluster: self.cluster,
            chain: self.chain,
            modules: digest::modules(self.mounts.iter().map(|mount| &mount.activation)),
        }
    }

    /// The activations of all modules whose bytes are in the blocks, in file order.
    fn modules(&self) -> impl Iterator<Item = &Activation> {
        let mut stored: BTreeSet<Content> = self.parts.iter().map(|part| part.content).collect();
        let all = self.mounts.iter().flat_map(|mount| std::iter::once(&mount.activation).chain(&mount.previous));
        all.filter(move |module| {
            module.bytes > 0
                && (!Feature::SnapshotParts.is_enabled_at(self.level) || stored.insert(Content::Code(module.digest)))
        })
    }

    /// For each module, whether its store is in the blocks.
    fn has_stores(&self) -> impl Iterator<Item = bool> + use<> {
        let in_parts: BTreeSet<Content> = self.parts.iter().map(|part| part.content).collect();
        (0..self.mounts.len()).map(move |mount| !in_parts.contains(&Content::Store(mount)))
    }
}

impl UploadHeader {
    fn of(upload: &Upload) -> Self {
        let Upload { first, next_sequence, time_ms, .. } = *upload;
        UploadHeader { first, next_sequence, time_ms, bytes: upload.bytes() as u64 }
    }
}

impl MountHeader {
    fn of(mount: &Mount) -> Self {
        MountHeader {
            activation: mount.module.active.activation.clone(),
            previous: mount.module.previous.as_ref().map(|previous| previous.activation.clone()),
            first_command: mount.first_command,
            migration: mount.migration.clone(),
            keys: mount.map.len(),
            idempotency_keys: mount.idempotency.records().len(),
            reach: Exposure::clone(&mount.reach),
            key_epoch: mount.key_epoch,
            digest: mount.digest,
        }
    }
}

impl Summary {
    fn new(header: Header, footer: &Footer, file_bytes: u64) -> Summary {
        let Footer { keys, bytes, idempotency_keys, digest, .. } = *footer;
        Summary { header, keys, bytes, idempotency_keys, digest, file_bytes }
    }
}

/// Reads and fully verifies a snapshot, in constant memory.
pub fn verify(path: &Path) -> Result<Summary, SnapshotError> {
    StoredSnapshot::open(path).and_then(|stored| stored.verify()).map_err(|e| e.at(path))
}

/// Reads and verifies only the header. The rest of the file may be damaged.
pub fn header(path: &Path) -> Result<Header, SnapshotError> {
    let read = || Ok::<_, ReadError>(read::Reader::open(std::fs::File::open(path)?)?.header);
    read().map_err(|e| e.at(path))
}

fn load(path: &Path) -> Result<LoadedSnapshot, SnapshotError> {
    StoredSnapshot::open(path).and_then(|stored| stored.load()).map_err(|e| e.at(path))
}

/// Copies a snapshot with a changed header and a new id, as a restore does to replace the membership. Loads it into memory,
/// and replaces `to` atomically and durably.
///
/// The timestamps of idempotency records are clamped to the header's clock, so that they still expire on time.
pub fn rewrite(from: &Path, to: &Path, change: impl FnOnce(&mut Header)) -> Result<Summary, SnapshotError> {
    let LoadedSnapshot { header, mut stores, code, upload_data } = load(from)?;
    let mut header = Header { id: random_id(), parts: Vec::new(), ..header };
    change(&mut header);
    for (_, records) in &mut stores {
        let mut clamped = Builder::default();
        for record in records.iter() {
            clamped.push(Entry::new(record.key(), &super::idempotency::clamp_time(record.value(), header.time_ms)));
        }
        *records = clamped.finish();
    }
    let data = write::Data { code, upload_data: vec![upload_data.into()], stores };
    file::write_file(to, |out| data.write(out, header, &mut Pace::none()).map_err(ReadError::Io)).map_err(|e| e.at(to))
}

/// Replaces the module at `/` in a snapshot file, and migrates its data: see [`Replica::upgrade`]. Loads the whole
/// state into memory. The inner error says why the module was rejected; the file is then unchanged.
pub fn upgrade(
    path: &Path,
    compiler: Arc<dyn Compiler>,
    module: Bytes,
) -> Result<Result<Summary, Rejection>, SnapshotError> {
    let state = restore(&*compiler, load(path)?, &crate::Mounts::default()).map_err(local(path))?;
    match Replica::of(state, compiler, Default::default()).upgrade(module).map_err(local(path))? {
        Ok(state) => replace(path, &state).map(Ok),
        Err(reason) => Ok(Err(reason)),
    }
}

/// The result of [`notify_restored`].
pub struct Notified {
    /// Of the changed file. None if it is unchanged.
    pub summary: Option<Summary>,
    /// The paths of the modules that can't be told, and the errors of those that have failed.
    pub unaware: Vec<(String, Option<Rejection>)>,
}

/// Tells the modules in a snapshot file that their cluster was restored. Loads the whole state into memory. First the
/// module at `/` checks its settings with these names; the inner error is its rejection.
pub fn notify_restored(
    path: &Path,
    compiler: Arc<dyn Compiler>,
    settings: &[&str],
) -> Result<Result<Notified, Rejection>, SnapshotError> {
    let loaded = load(path)?;
    let paths: Vec<String> = loaded.header.mounts.iter().map(|mount| mount.activation.path.clone()).collect();
    if !loaded.code.values().any(|code| compiler.declared(code).has_restore) {
        return Ok(Ok(Notified { summary: None, unaware: paths.into_iter().map(|at| (at, None)).collect() }));
    }
    let state = restore(&*compiler, loaded, &crate::Mounts::default()).map_err(local(path))?;
    let (mut replica, mut unaware) = (Replica::of(state, compiler, Default::default()), Vec::new());
    if let Some(root) = replica.state.mount(crate::ROOT)
        && let Err(reason) = crate::check_settings(&*root.module.compiled, settings, replica.state.level)
    {
        return Ok(Err(reason));
    }
    for at in paths {
        if replica.state.mount(&at).is_some_and(|mount| !mount.module.compiled.description().has_restore) {
            unaware.push((at, None));
        } else if let Err(reason) = replica.notify_restored(&at).map_err(local(path))? {
            unaware.push((at, Some(reason)));
        }
    }
    Ok(Ok(Notified { summary: Some(replace(path, &replica.state())?), unaware }))
}

fn local(path: &Path) -> impl Fn(LocalFault) -> SnapshotError {
    move |fault| SnapshotError::Io { path: path.into(), error: io::Error::other(fault.to_string()) }
}

fn replace(path: &Path, state: &ConsistentState) -> Result<Summary, SnapshotError> {
    let header = Header::of(state).expect("a snapshot has entries");
    file::write_file(path, |out| write::write_state(out, header, state).map_err(ReadError::Io)).map_err(|e| e.at(path))
}

fn random_id() -> u32 {
    getrandom::u32().expect("the kernel's random generator answers")
}

/// The name of a snapshot's file: `{term:016x}-{index:016x}-{id:08x}.snapshot`.
pub fn file_name(last: LogId, id: u32) -> String {
    format!("{:016x}-{:016x}-{id:08x}.snapshot", last.leader_id.term, last.index)
}
