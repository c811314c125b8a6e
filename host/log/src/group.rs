//! The encoding of a *group*: consecutive small entries of one commit, with the commit's metadata, in a single value. A
//! typical commit is therefore one sled write, which is atomic. `record.rs` splits entries that are too large for a
//! group into chunks, and `walk.rs` reads both forms.
//!
//! ```text
//! group   0 version (2)  1 kind (1)  2 reserved (0)  4 crc32  8 commit metadata (88)  96 entry count  100 reserved (0)
//!         104 the entries' records, one after the other
//! ```
//!
//! Integers are little-endian. The checksum covers the key and the rest of the value.

use sled::IVec;

use super::commit_meta::{COMMIT_META_BYTES, CommitMeta};
use super::keys;
use super::record::{Damage, KIND_GROUP, RECORD_VERSION, check_value, put_crc};
use raftlet_entry::codec::{self, HEADER_BYTES};

/// Bytes before the first record.
pub(super) const GROUP_HEADER_BYTES: usize = 16 + COMMIT_META_BYTES;

const COMMIT_META_AT: usize = 8;
const COUNT_AT: usize = COMMIT_META_AT + COMMIT_META_BYTES;

/// Builds groups, reusing its buffer.
#[derive(Default)]
pub(super) struct Builder {
    bytes: Vec<u8>,
    first: u64,
    count: u32,
}

impl Builder {
    /// Whether a record of this size fits into an empty group.
    pub(super) fn can_hold(record_bytes: usize, value_bytes_max: usize) -> bool {
        GROUP_HEADER_BYTES + record_bytes <= value_bytes_max
    }

    /// Whether the entry at `index` can be added to this group. An empty group accepts any entry that passes
    /// `can_hold`.
    pub(super) fn has_room(&self, index: u64, record_bytes: usize, value_bytes_max: usize) -> bool {
        self.count == 0
            || (index == self.first + u64::from(self.count) && self.bytes.len() + record_bytes <= value_bytes_max)
    }

    pub(super) fn push(&mut self, index: u64, head: &[u8], payload: &[u8]) {
        if self.count == 0 {
            self.first = index;
            self.bytes.clear();
            self.bytes.resize(GROUP_HEADER_BYTES, 0);
        }
        self.count += 1;
        self.bytes.extend_from_slice(head);
        self.bytes.extend_from_slice(payload);
    }

    /// Returns the group's key and value, unless it is empty, and resets the builder.
    pub(super) fn finish(&mut self, commit_meta: &CommitMeta) -> Option<(IVec, IVec)> {
        if self.count == 0 {
            return None;
        }
        let key = keys::chunk(self.first, 0);
        self.bytes[..2].copy_from_slice(&[RECORD_VERSION, KIND_GROUP]);
        self.bytes[COMMIT_META_AT..COUNT_AT].copy_from_slice(&commit_meta.to_bytes());
        self.bytes[COUNT_AT..COUNT_AT + 4].copy_from_slice(&self.count.to_le_bytes());
        put_crc(&key, &mut self.bytes);
        self.count = 0;
        Some((IVec::from(&key), IVec::from(self.bytes.as_slice())))
    }
}

/// A group whose checksum has been verified.
pub(super) struct Group<'a> {
    pub commit_meta: CommitMeta,
    pub first: u64,
    pub count: u32,
    value: &'a [u8],
}

impl Group<'_> {
    /// Index after its last entry.
    pub(super) fn end(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    /// The byte range of each entry's record within the value.
    pub(super) fn records(&self) -> Result<Vec<std::ops::Range<usize>>, Damage> {
        let malformed = |reason| Damage::Format { index: self.first, reason };
        let mut records = Vec::new();
        let mut at = GROUP_HEADER_BYTES;
        while at < self.value.len() {
            let payload = codec::payload_len(&self.value[at..])
                .map_err(|error| Damage::Entry { index: self.first + records.len() as u64, error })?;
            let end = usize::try_from(payload).ok().and_then(|payload| at.checked_add(HEADER_BYTES + payload));
            let end = end
                .filter(|end| *end <= self.value.len())
                .ok_or(malformed("a record extends past the end of its group"))?;
            records.push(at..end);
            at = end;
        }
        if records.len() != self.count as usize {
            return Err(malformed("the entry count doesn't match the group header"));
        }
        Ok(records)
    }
}

/// Verifies and parses the group that begins with the entry at `index`.
pub(super) fn open<'a>(key: &[u8], value: &'a [u8], index: u64) -> Result<Group<'a>, Damage> {
    check_value(key, value, index, 0, GROUP_HEADER_BYTES)?;
    let malformed = |reason| Damage::Format { index, reason };
    let commit_meta = value[COMMIT_META_AT..COUNT_AT].try_into().ok().and_then(CommitMeta::from_bytes);
    let commit_meta = commit_meta.ok_or(malformed("the commit metadata is inconsistent"))?;
    let count = u32::from_le_bytes(value[COUNT_AT..COUNT_AT + 4].try_into().expect("4 bytes"));
    if count == 0 || index.checked_add(u64::from(count)).is_none() {
        return Err(malformed("the entry count is invalid"));
    }
    Ok(Group { commit_meta, first: index, count, value })
}
