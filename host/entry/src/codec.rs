//! The encoding of an entry, which is the same in the log and between peers. A fixed header is followed by the
//! unchanged payload, so encoding never copies a batch. Invalid input causes an error, never a panic.
//!
//! ```text
//! 0  format version (1)      8  term         32 batch id: node, boot, sequence (3 × u64)
//! 1  kind                    16 index        56 time_ms
//! 2  reserved (0)            24 payload len  64 digest index   72 digest (16)   88 payload
//! ```
//!
//! All integers are little-endian. Kind 0 is a blank entry, 4 is a [`wire::Membership`] in postcard, and the others are
//! [`Kind`].

use bytes::{Bytes, BytesMut};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::vote::RaftLeaderId;

use crate::{BatchId, Entry, EntryHeader, Kind, LogId, Proposal, wire};

/// Bytes of the fixed header.
pub const HEADER_BYTES: usize = 88;
/// The version of this encoding.
pub const ENTRY_VERSION: u8 = 1;

// A log whose batches have a different layout must be rejected, not misread.
const _: () = assert!(ENTRY_VERSION == raftlet_contract::FORMAT_VERSION);

const BLANK: u8 = 0;
const MEMBERSHIP: u8 = 4;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum DecodeError {
    #[error("entry is truncated: {0} bytes are shorter than its header")]
    Short(usize),
    #[error("entry has format version {0}; this binary supports version {ENTRY_VERSION}")]
    Version(u8),
    #[error("entry has unknown kind {0}")]
    Kind(u8),
    #[error("entry declares {declared} payload bytes but has {found}")]
    Length { declared: u64, found: usize },
    #[error("entry contains an invalid membership: {0}")]
    Membership(String),
}

/// The header and the payload, to be written one after the other.
pub fn encode(entry: &Entry) -> ([u8; HEADER_BYTES], Bytes) {
    let (kind, header, payload) = match &entry.payload {
        EntryPayload::Blank => (BLANK, None, Bytes::new()),
        EntryPayload::Normal(p) => (p.header.kind as u8, Some(p.header), p.bytes.clone()),
        EntryPayload::Membership(m) => {
            let bytes =
                postcard::to_allocvec(&wire::Membership::from(m.clone())).expect("a membership can always be encoded");
            (MEMBERSHIP, None, bytes.into())
        }
    };
    let log_id = entry.log_id();
    let mut h = [0; HEADER_BYTES];
    h[0] = ENTRY_VERSION;
    h[1] = kind;
    let mut put = |at: usize, v: u64| h[at..at + 8].copy_from_slice(&v.to_le_bytes());
    put(8, log_id.leader_id.term);
    put(16, log_id.index);
    put(24, payload.len() as u64);
    if let Some(e) = header {
        put(32, e.id.node);
        put(40, e.id.boot);
        put(48, e.id.sequence);
        put(56, e.time_ms);
        put(64, e.digest_index);
        h[72..88].copy_from_slice(&e.digest);
    }
    (h, payload)
}

/// The length of the payload that follows this header.
pub fn payload_len(header: &[u8]) -> Result<u64, DecodeError> {
    if header.len() < HEADER_BYTES {
        return Err(DecodeError::Short(header.len()));
    }
    Ok(u64_at(header, 24))
}

/// Decodes one entry that fills `bytes` exactly. The payload is a slice of `bytes`, not a copy.
pub fn decode(bytes: Bytes) -> Result<Entry, DecodeError> {
    let declared = payload_len(&bytes)?;
    let found = bytes.len() - HEADER_BYTES;
    if declared != found as u64 {
        return Err(DecodeError::Length { declared, found });
    }
    if bytes[0] != ENTRY_VERSION {
        return Err(DecodeError::Version(bytes[0]));
    }
    let payload = bytes.slice(HEADER_BYTES..);
    let payload = match bytes[1] {
        BLANK => EntryPayload::Blank,
        MEMBERSHIP => {
            let read = postcard::from_bytes::<wire::Membership>(&payload).map_err(|e| e.to_string());
            EntryPayload::Membership(read.and_then(TryInto::try_into).map_err(DecodeError::Membership)?)
        }
        kind => EntryPayload::Normal(Proposal { header: header(kind, &bytes)?, bytes: payload }),
    };
    Ok(Entry::new(log_id(u64_at(&bytes, 8), u64_at(&bytes, 16)), payload))
}

/// Builds a log id from a term and an index.
pub fn log_id(term: u64, index: u64) -> LogId {
    // In standard Raft, a committed leader id is only the term, so the node id is irrelevant.
    let leader = openraft::impls::leader_id_std::LeaderId::<u64, u64>::new(term, 0);
    LogId::new(leader.to_committed(), index)
}

fn header(kind: u8, bytes: &[u8]) -> Result<EntryHeader, DecodeError> {
    let kind = match kind {
        1 => Kind::Batch,
        2 => Kind::ModuleChunk,
        3 => Kind::ActivateModule,
        5 => Kind::Checkpoint,
        6 => Kind::MigrateModule,
        7 => Kind::RemoveModule,
        8 => Kind::ChangeTokens,
        9 => Kind::Tick,
        10 => Kind::ChangeSchedule,
        11 => Kind::Upgrade,
        12 => Kind::RestoreModule,
        13 => Kind::ChangeData,
        14 => Kind::TrackWrites,
        15 => Kind::Recovery,
        16 => Kind::CreateFromBackup,
        17 => Kind::MemoryAlarm,
        other => return Err(DecodeError::Kind(other)),
    };
    let id = BatchId { node: u64_at(bytes, 32), boot: u64_at(bytes, 40), sequence: u64_at(bytes, 48) };
    let digest = bytes[72..88].try_into().expect("16 bytes");
    Ok(EntryHeader { kind, id, time_ms: u64_at(bytes, 56), digest_index: u64_at(bytes, 64), digest })
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}

/// Header and payload in one buffer.
pub fn to_bytes(entry: &Entry) -> Bytes {
    let (header, payload) = encode(entry);
    let mut out = BytesMut::with_capacity(HEADER_BYTES + payload.len());
    out.extend_from_slice(&header);
    out.extend_from_slice(&payload);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{assert_golden, case, membership};

    fn normal(kind: Kind) -> Entry {
        let id = BatchId { node: 2, boot: 0xb007, sequence: 9 };
        let header = EntryHeader { kind, id, time_ms: 1_234, digest_index: 6, digest: *b"0123456789abcdef" };
        let bytes = Bytes::from_static(b"|BATCH|\0\xff");
        Entry::new(log_id(3, 7), EntryPayload::Normal(Proposal { header, bytes }))
    }

    #[test]
    fn entries_match_golden_bytes() {
        use Kind::*;
        let kinds = [
            Batch,
            ModuleChunk,
            ActivateModule,
            Checkpoint,
            MigrateModule,
            RemoveModule,
            ChangeTokens,
            Tick,
            ChangeSchedule,
        ];
        let others = [EntryPayload::Blank, EntryPayload::Membership(membership())];
        let others = others.map(|payload| Entry::new(log_id(3, 8), payload));
        let line = |entry: Entry| {
            let read = |bytes: &[u8]| decode(Bytes::copy_from_slice(bytes)).unwrap();
            case(format!("kind {}", to_bytes(&entry)[1]), &entry, to_bytes, read)
        };
        assert_golden("entries", kinds.map(normal).into_iter().chain(others).map(line));
    }

    #[test]
    fn invalid_entries_fail_to_decode() {
        let good = to_bytes(&normal(Kind::Batch));
        assert_eq!(decode(good.slice(..50)), Err(DecodeError::Short(50)));
        assert_eq!(decode(good.slice(..good.len() - 1)), Err(DecodeError::Length { declared: 9, found: 8 }));
        let with = |at: usize, v: u8| {
            let mut b = good.to_vec();
            b[at] = v;
            decode(b.into()).unwrap_err()
        };
        assert_eq!(with(0, 2), DecodeError::Version(2));
        assert_eq!(with(1, 77), DecodeError::Kind(77));
        assert!(matches!(with(1, MEMBERSHIP), DecodeError::Membership(_)));
    }
}
