//! The encoding of an idempotency record. Records are part of every snapshot and its digest, so their layout and the
//! failure texts in them are a released format (version 1).
//!
//! | offset | content |
//! |---|---|
//! | 0 | format version (1) |
//! | 1 | kind: 0 the module's reply; 1 trap, 2 out of fuel, 3 out of memory, 4 invalid reply; 5 an encrypted reply (`sealed.rs`); 6 a flat reply; 16 to 18 see `session.rs`. Plus 128 in the anonymous share |
//! | 2 | replicated clock when it was applied, ms since the Unix epoch (u64, little-endian) |
//! | 10 | command number (u64, little-endian) |
//! | 18 | fingerprint of the request (16 bytes) |
//! | 34 | an archive of one reply, or the failure's text |
//!
//! Kinds from 5, and the anonymous share, need feature level 4. A flat reply is cheaper to write than an archive. It is
//! a sequence of fields, each after its length (u32): the status (u16), the content type, the body, and the name and
//! value of each header.

use bytes::Bytes;
use raftlet_contract::{Header, Replies, Reply};

use raftlet_program::{CommandReply, Failure, ModuleReply, Secret};

use super::{Share, sealed};

const VERSION: u8 = 1;
/// Added to the kind of a record in the anonymous share.
const ANONYMOUS: u8 = 128;
/// The size of the fields before the response.
pub(super) const HEAD_BYTES: usize = 34;

/// The first half of a BLAKE3 hash of the request. A collision could only be found by someone who chooses both
/// requests, and would gain them nothing.
pub(super) type Fingerprint = [u8; 16];

pub(super) mod kind {
    pub const REPLY: u8 = 0;
    pub const TRAP: u8 = 1;
    pub const OUT_OF_FUEL: u8 = 2;
    pub const OUT_OF_MEMORY: u8 = 3;
    pub const INVALID_REPLY: u8 = 4;
    pub const SEALED_REPLY: u8 = 5;
    pub const FLAT_REPLY: u8 = 6;
    pub const FLOOR: u8 = 16;
    pub const SESSION: u8 = 17;
    pub const RUN: u8 = 18;
}

/// One record, read in place.
pub(super) struct Record<'a> {
    pub time_ms: u64,
    pub number: u64,
    pub fingerprint: Fingerprint,
    pub share: Share,
    pub kind: u8,
    pub payload: &'a [u8],
}

/// Encodes a record. Returns None for results that a retry may safely run again. If `seal_with` is set, the response is
/// encrypted with that key.
pub(super) fn encode(
    time_ms: u64,
    number: u64,
    fingerprint: &Fingerprint,
    reply: &CommandReply,
    seal_with: Option<&Secret>,
) -> Option<Vec<u8>> {
    let (kind, payload) = match reply {
        CommandReply::Module(reply) => match seal_with {
            Some(key) => (kind::SEALED_REPLY, sealed::seal(key, &reply.to_archive())),
            None => (kind::REPLY, reply.to_archive()),
        },
        CommandReply::Failed(failure) => match failure {
            Failure::Trap(message) => (kind::TRAP, message.clone().into_bytes()),
            Failure::OutOfFuel => (kind::OUT_OF_FUEL, Vec::new()),
            Failure::OutOfMemory => (kind::OUT_OF_MEMORY, Vec::new()),
            Failure::InvalidReply(reason) => (kind::INVALID_REPLY, reason.clone().into_bytes()),
            Failure::BatchBudget
            | Failure::ReplayBudget
            | Failure::NoModule
            | Failure::KeyReused
            | Failure::KeyUnverifiable
            | Failure::NoRoute
            | Failure::KeysFull
            | Failure::SessionExpired
            | Failure::StoreFull
            | Failure::MemoryFull
            | Failure::IndexNotReady(_)
            | Failure::Skipped
            | Failure::QueryTimeout => return None,
        },
        CommandReply::Replayed(_) => return None,
    };
    Some([&head(kind, time_ms, number, fingerprint)[..], &payload].concat())
}

/// Whether [`encode`] returns a record for this result.
pub(super) fn is_recorded(reply: &CommandReply) -> bool {
    matches!(reply, CommandReply::Module(_)) || encode(0, 0, &[0; 16], reply, None).is_some()
}

/// The fields before the payload.
pub(super) fn head(kind: u8, time_ms: u64, number: u64, fingerprint: &Fingerprint) -> [u8; HEAD_BYTES] {
    let mut head = [0; HEAD_BYTES];
    head[..2].copy_from_slice(&[VERSION, kind]);
    head[2..10].copy_from_slice(&time_ms.to_le_bytes());
    head[10..18].copy_from_slice(&number.to_le_bytes());
    head[18..].copy_from_slice(fingerprint);
    head
}

/// Assigns a new record to a share.
pub(super) fn in_share(mut record: Vec<u8>, share: Share) -> Vec<u8> {
    if share == Share::Anonymous {
        record[1] |= ANONYMOUS;
    }
    record
}

/// Appends a record without a time and a number, after its length. The result must be one that [`is_recorded`].
pub(super) fn append(out: &mut Vec<u8>, fingerprint: &Fingerprint, reply: &CommandReply, seal_with: Option<&Secret>) {
    let (CommandReply::Module(reply), None) = (reply, seal_with) else {
        return push_field(out, &encode(0, 0, fingerprint, reply, seal_with).expect("the result is recorded"));
    };
    let (reply, start) = (reply.get(), out.len());
    push_field(out, &head(kind::FLAT_REPLY, 0, 0, fingerprint));
    push_field(out, &reply.status.to_native().to_le_bytes());
    push_field(out, reply.content_type.as_bytes());
    push_field(out, &reply.body);
    for header in reply.headers.iter() {
        push_field(out, header.name.as_bytes());
        push_field(out, &header.value);
    }
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

fn push_field(out: &mut Vec<u8>, field: &[u8]) {
    out.extend_from_slice(&(field.len() as u32).to_le_bytes());
    out.extend_from_slice(field);
}

/// Splits a sequence of fields, each after its length. Ends with None if the last field is truncated.
pub(super) fn split(mut bytes: &[u8]) -> impl Iterator<Item = Option<&[u8]>> {
    std::iter::from_fn(move || {
        let all = Some(std::mem::take(&mut bytes)).filter(|all| !all.is_empty())?;
        Some(all.split_first_chunk().and_then(|(length, rest)| {
            let field;
            (field, bytes) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            Some(field)
        }))
    })
}

/// Decodes a flat reply. Returns None if it is malformed.
fn flat_reply(payload: &[u8]) -> Option<Reply> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
    let mut fields = split(payload);
    let status = u16::from_le_bytes(fields.next()??.try_into().ok()?);
    let (content_type, body) = (text(fields.next()??)?, fields.next()??.to_vec());
    let mut headers = Vec::new();
    while let Some(name) = fields.next() {
        headers.push(Header { name: text(name?)?, value: fields.next()??.to_vec() });
    }
    (200..=599).contains(&status).then_some(Reply { status, content_type, headers, body })
}

/// The same record with another time.
pub(super) fn with_time(record: &[u8], time_ms: u64) -> Vec<u8> {
    let mut record = record.to_vec();
    record[2..10].copy_from_slice(&time_ms.to_le_bytes());
    record
}

impl<'a> Record<'a> {
    /// Parses the fields before the response. [`Record::check`] validates the response.
    pub(crate) fn read(bytes: &'a [u8]) -> Result<Self, String> {
        let Some((head, payload)) = bytes.split_first_chunk::<HEAD_BYTES>() else {
            return Err(format!("a record of {} bytes is too short", bytes.len()));
        };
        if head[0] != VERSION {
            return Err(format!(
                "its record has format version {}, but this binary supports version {VERSION}",
                head[0]
            ));
        }
        let number = |at: usize| u64::from_le_bytes(head[at..at + 8].try_into().expect("8 bytes"));
        let fingerprint = head[18..].try_into().expect("16 bytes");
        let share = if head[1] & ANONYMOUS == 0 { Share::Main } else { Share::Anonymous };
        Ok(Record { time_ms: number(2), number: number(10), fingerprint, share, kind: head[1] & !ANONYMOUS, payload })
    }

    /// Parses a record that is in the table.
    pub fn of(bytes: &'a [u8]) -> Self {
        Record::read(bytes).expect("records are checked when they come in")
    }

    /// Validates the response. [`Record::reply`] requires that this has succeeded.
    pub(crate) fn check(&self) -> Result<(), String> {
        match self.kind {
            kind::REPLY => {
                let replies = Replies::access(self.payload).map_err(|e| format!("its reply is {e}"))?;
                match replies.replies.as_slice() {
                    [reply] if (200..=599).contains(&reply.status.to_native()) => Ok(()),
                    [_] => Err("its reply has no HTTP status".into()),
                    several => Err(format!("it has {} replies", several.len())),
                }
            }
            kind::FLAT_REPLY => flat_reply(self.payload).map(drop).ok_or_else(|| "its reply is malformed".into()),
            kind::TRAP | kind::INVALID_REPLY => {
                std::str::from_utf8(self.payload).map(drop).map_err(|_| "its failure's text is not UTF-8".into())
            }
            kind::OUT_OF_FUEL | kind::OUT_OF_MEMORY if self.payload.is_empty() => Ok(()),
            kind::SEALED_REPLY if self.payload.len() >= sealed::OVERHEAD_BYTES => Ok(()),
            other => Err(format!("its record has an unknown kind ({other}, {} bytes)", self.payload.len())),
        }
    }

    /// Copies the recorded response out of the record. `key` is the module's key, for decryption.
    pub fn reply(&self, key: Option<&Secret>) -> CommandReply {
        let text = || String::from_utf8_lossy(self.payload).into_owned();
        CommandReply::Failed(match self.kind {
            kind::REPLY => return CommandReply::Module(ModuleReply::new(Bytes::copy_from_slice(self.payload), 0)),
            kind::FLAT_REPLY => {
                let replies = vec![flat_reply(self.payload).expect("the record has been checked")];
                return CommandReply::Module(ModuleReply::new(Replies { replies }.to_bytes().into(), 0));
            }
            kind::SEALED_REPLY => match key.and_then(|key| sealed::open(key, self.payload)) {
                Some(plain) => return CommandReply::Module(ModuleReply::new(plain.into(), 0)),
                None => Failure::KeyUnverifiable,
            },
            kind::TRAP => Failure::Trap(text()),
            kind::OUT_OF_FUEL => Failure::OutOfFuel,
            kind::OUT_OF_MEMORY => Failure::OutOfMemory,
            _ => Failure::InvalidReply(text()),
        })
    }
}
