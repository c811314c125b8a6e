//! The storage layout of keys and their history (MVCC). Each value is stored once, in the history. An overwrite reads
//! one record and writes two.
//!
//! | key in the store | value |
//! |---|---|
//! | `m` | `Meta` |
//! | `c` | a copy of the compacted revision, so that watches don't depend on `m`, which every write changes |
//! | `k` key | `Pointer` to the newest version of a key that exists |
//! | `t` key | `Pointer` to a deleted key's tombstone, until it is compacted |
//! | `h` revision, sub (8 + 4 bytes, big-endian) | `Version`: the result of one operation, and the position of the previous version |
//!
//! `lease.rs`, `holds.rs`, `import.rs`, `retention.rs` and `auth/mod.rs` describe the other keys.

use std::cell::Cell;

use raftlet_machine::guest::{Store, StoreView};

use crate::proto::pb;
use crate::retention;

/// The metadata that every command needs. A new store has revision 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Meta {
    pub revision: i64,
    /// Older revisions can't be read. -1 before the first compaction.
    pub compacted: i64,
    /// Where the deletion of compacted versions resumes.
    pub removed: Position,
    /// Whether authentication is enabled.
    pub auth: bool,
    /// The active alarm types: one bit each, by the type's number, which is never 0.
    pub alarms: u8,
    /// Whether an import is in progress. Only operators are served meanwhile.
    pub importing: bool,
    /// When the last import, including its leases, was completed; 0 if never.
    pub opened_ms: u64,
    /// Whether a request is scheduled that samples the revision (`retention.rs`).
    pub retention_scheduled: bool,
    /// This instance's own ID. 0 if it was created without one, and reports the cluster's.
    pub cluster_id: u64,
    /// The revision at which it continued after the last restore; 0 if there was none.
    pub restored: i64,
}

const AUTH: u8 = 1;
const IMPORTING: u8 = 1 << 7;
const RETENTION_SCHEDULED: u8 = 1 << 6;

// An instance lives for one batch: what its commands share needn't go through the store each time.
thread_local! {
    static SHARED: Cell<Option<(Meta, bool)>> = const { Cell::new(None) };
}

impl Meta {
    /// The metadata of an empty store.
    pub const NEW: Meta = Meta {
        revision: 1,
        compacted: -1,
        removed: Position { revision: 0, sub: 0 },
        auth: false,
        alarms: 0,
        importing: false,
        opened_ms: 0,
        retention_scheduled: false,
        cluster_id: 0,
        restored: 0,
    };

    pub fn load(store: &StoreView) -> Meta {
        let Some(bytes) = store.get(b"m") else {
            return Meta::NEW;
        };
        // Earlier builds wrote fewer fields.
        let later = |at: usize| if bytes.len() > at { i64_at(&bytes, at) } else { 0 };
        Meta {
            revision: i64_at(&bytes, 0),
            compacted: i64_at(&bytes, 8),
            removed: Position { revision: i64_at(&bytes, 16), sub: u32_at(&bytes, 24) },
            auth: bytes[32] & AUTH != 0,
            alarms: bytes[32] & !(AUTH | IMPORTING | RETENTION_SCHEDULED),
            importing: bytes[32] & IMPORTING != 0,
            opened_ms: later(40) as u64,
            retention_scheduled: bytes[32] & RETENTION_SCHEDULED != 0,
            cluster_id: later(48) as u64,
            restored: later(56),
        }
    }

    /// Returns the `Meta` as the preceding commands left it.
    pub fn shared(store: &StoreView) -> Meta {
        let (meta, changed) = SHARED.get().unwrap_or_else(|| (Meta::load(store), false));
        SHARED.set(Some((meta, changed)));
        meta
    }

    pub fn share(self) {
        let (before, changed) = SHARED.get().expect("`shared` came before");
        SHARED.set(Some((self, changed || before != self)));
    }

    /// Writes the `Meta` to the store, once per batch.
    pub fn flush(store: &mut Store) {
        if let Some((meta, true)) = SHARED.take() {
            let removed = meta.removed;
            let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
            let flags = flag(meta.auth, AUTH)
                | flag(meta.importing, IMPORTING)
                | flag(meta.retention_scheduled, RETENTION_SCHEDULED)
                | meta.alarms;
            let numbers = [
                meta.revision,
                meta.compacted,
                removed.revision,
                removed.sub.into(),
                flags.into(),
                meta.opened_ms as i64,
                meta.cluster_id as i64,
                meta.restored,
            ];
            if !store.set(b"m", numbers.map(i64::to_le_bytes).as_flattened()) {
                retention::mark_new(store);
            }
        }
    }
}

fn i64_at(bytes: &[u8], at: usize) -> i64 {
    i64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// The position of a version in the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Position {
    pub revision: i64,
    pub sub: u32,
}

impl Position {
    pub fn key(self) -> [u8; 13] {
        let mut key = [b'h'; 13];
        key[1..9].copy_from_slice(&self.revision.to_be_bytes());
        key[9..].copy_from_slice(&self.sub.to_be_bytes());
        key
    }

    pub fn of_key(key: &[u8]) -> Position {
        Position {
            revision: i64::from_be_bytes(key[1..9].try_into().expect("eight bytes")),
            sub: u32::from_be_bytes(key[9..13].try_into().expect("four bytes")),
        }
    }
}

/// The newest version of a key, without its value. 36 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pointer {
    pub at: Position,
    pub created: i64,
    /// 0 if the key is deleted.
    pub version: i64,
    pub lease: i64,
}

const POINTER_BYTES: usize = 36;

impl Pointer {
    pub fn read(bytes: &[u8]) -> Pointer {
        Pointer {
            at: Position { revision: i64_at(bytes, 0), sub: u32_at(bytes, 8) },
            created: i64_at(bytes, 12),
            version: i64_at(bytes, 20),
            lease: i64_at(bytes, 28),
        }
    }

    pub fn bytes(&self) -> [u8; POINTER_BYTES] {
        let mut bytes = [0; POINTER_BYTES];
        bytes[..8].copy_from_slice(&self.at.revision.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.at.sub.to_le_bytes());
        bytes[12..20].copy_from_slice(&self.created.to_le_bytes());
        bytes[20..28].copy_from_slice(&self.version.to_le_bytes());
        bytes[28..36].copy_from_slice(&self.lease.to_le_bytes());
        bytes
    }

    pub fn without_value(&self, key: &[u8]) -> pb::KeyValue {
        pb::KeyValue {
            key: key.to_vec(),
            create_revision: self.created,
            mod_revision: self.at.revision,
            version: self.version,
            value: Vec::new(),
            lease: self.lease,
        }
    }
}

/// The maximum key length: the store's limit of 4 KiB, minus the prefix.
pub const KEY_BYTES_MAX: usize = raftlet_machine::limits::KEY_BYTES_MAX - 16;

/// One record of the history: the pointer's numbers, the previous version's position (revision 0 if there is none), the
/// key's length, the key and the value.
#[derive(Debug, Clone)]
pub struct Version {
    bytes: Vec<u8>,
}

impl Version {
    const BEFORE: usize = POINTER_BYTES;
    const KEY_BYTES: usize = Self::BEFORE + 12;
    const KEY: usize = Self::KEY_BYTES + 4;
    /// The length without the key and the value.
    pub const HEAD_BYTES: u32 = Self::KEY as u32;
    /// The maximum length without the value.
    pub const WITH_KEY_BYTES: u32 = Self::HEAD_BYTES + KEY_BYTES_MAX as u32;

    pub fn write(pointer: &Pointer, before: Position, key: &[u8], value: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(Self::KEY + key.len() + value.len());
        bytes.extend_from_slice(&pointer.bytes());
        bytes.extend_from_slice(&before.revision.to_le_bytes());
        bytes.extend_from_slice(&before.sub.to_le_bytes());
        bytes.extend_from_slice(&(key.len() as u32).to_le_bytes());
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value);
        bytes
    }

    pub fn of(bytes: Vec<u8>) -> Version {
        Version { bytes }
    }

    pub fn pointer(&self) -> Pointer {
        Pointer::read(&self.bytes)
    }

    pub fn before(&self) -> Option<Position> {
        let at = Position { revision: i64_at(&self.bytes, Self::BEFORE), sub: u32_at(&self.bytes, Self::BEFORE + 8) };
        (at.revision > 0).then_some(at)
    }

    pub fn key(&self) -> &[u8] {
        &self.bytes[Self::KEY..Self::KEY + u32_at(&self.bytes, Self::KEY_BYTES) as usize]
    }

    /// Returns whether the bytes that were read include the complete key.
    pub fn has_key(&self) -> bool {
        self.bytes.len() >= Self::KEY + u32_at(&self.bytes, Self::KEY_BYTES) as usize
    }

    pub fn value(&self) -> &[u8] {
        &self.bytes[Self::KEY + self.key().len()..]
    }

    pub fn is_deletion(&self) -> bool {
        self.pointer().version == 0
    }

    pub fn pair(mut self) -> pb::KeyValue {
        let pair = self.pointer().without_value(self.key());
        pb::KeyValue { value: self.bytes.split_off(Self::KEY + pair.key.len()), ..pair }
    }
}
