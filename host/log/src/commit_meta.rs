//! Commit metadata: the log's bounds, the vote and the committed id as of one commit. This file defines the encoding
//! and finds the newest copy in the tree. `pending.rs` writes it.
//!
//! ```text
//! 0 sequence  8 first index  16 flags (1 purged, 2 last, 4 committed, 8 vote, 16 the vote is committed)
//! 24 purged   40 last        56 committed   72 vote: term, node      (log ids: term, index)
//! ```
//!
//! Every commit has a sequence number and stores its metadata in its group, under [`keys::LAST`], or in both. The copy
//! with the highest sequence number is current. The value that contains it is removed only by a write that stores a
//! newer one.

use sled::Tree;

use super::record::{self, Damage, KIND_GROUP, u64_at};
use super::view::Bounds;
use super::{group, keys};
use raftlet_entry::codec::log_id;
use raftlet_entry::{LogId, Vote};

/// The encoded size of [`CommitMeta`].
pub(super) const COMMIT_META_BYTES: usize = 88;

const PURGED: u64 = 1;
const LAST: u64 = 2;
const COMMITTED: u64 = 4;
const VOTE: u64 = 8;
const VOTE_COMMITTED: u64 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CommitMeta {
    /// Counts commits since the log was created.
    pub sequence: u64,
    pub bounds: Bounds,
    /// The last committed log id that was saved.
    pub committed: Option<LogId>,
    /// Raft's hard state.
    pub vote: Option<Vote>,
}

/// Why the log can't be read.
#[derive(Debug)]
pub(super) enum ReadError {
    Damage(Damage),
    Sled(sled::Error),
}

impl From<Damage> for ReadError {
    fn from(damage: Damage) -> Self {
        ReadError::Damage(damage)
    }
}

impl From<sled::Error> for ReadError {
    fn from(error: sled::Error) -> Self {
        ReadError::Sled(error)
    }
}

impl CommitMeta {
    /// The metadata of the same log if it ended at `last`. Used for the parts of a large commit.
    pub(super) fn ending_at(mut self, last: Option<LogId>) -> Self {
        let purged = self.bounds.purged;
        let is_behind = |last: &LogId| purged.is_none_or(|purged| purged.index < last.index);
        self.bounds.last = last.filter(is_behind).or(purged);
        self.committed = self.committed.min(self.bounds.last);
        self
    }

    pub(super) fn to_bytes(self) -> [u8; COMMIT_META_BYTES] {
        let mut bytes = [0; COMMIT_META_BYTES];
        let mut put = |at: usize, value: u64| bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
        let mut flags = 0;
        let ids = [(24, PURGED, self.bounds.purged), (40, LAST, self.bounds.last), (56, COMMITTED, self.committed)];
        for (at, flag, id) in ids {
            if let Some(id) = id {
                flags |= flag;
                put(at, id.leader_id.term);
                put(at + 8, id.index);
            }
        }
        if let Some(vote) = self.vote {
            flags |= VOTE | if vote.committed { VOTE_COMMITTED } else { 0 };
            put(72, vote.leader_id.term);
            put(80, vote.leader_id.voted_for);
        }
        put(0, self.sequence);
        put(8, self.bounds.first);
        put(16, flags);
        bytes
    }

    /// Returns `None` if the fields are inconsistent. The enclosing value's checksum detects other damage.
    pub(super) fn from_bytes(bytes: &[u8; COMMIT_META_BYTES]) -> Option<CommitMeta> {
        let flags = u64_at(bytes, 16);
        let id = |at, flag| (flags & flag != 0).then(|| log_id(u64_at(bytes, at), u64_at(bytes, at + 8)));
        let bounds = Bounds { purged: id(24, PURGED), first: u64_at(bytes, 8), last: id(40, LAST) };
        let vote = (flags & VOTE != 0).then(|| {
            let mut vote = Vote::new(u64_at(bytes, 72), u64_at(bytes, 80));
            vote.committed = flags & VOTE_COMMITTED != 0;
            vote
        });
        let is_consistent =
            bounds.purged.is_none_or(|p| p.index.checked_add(1) == Some(bounds.first) && Some(p) <= bounds.last);
        is_consistent.then_some(CommitMeta { sequence: u64_at(bytes, 0), bounds, committed: id(56, COMMITTED), vote })
    }

    /// Encodes the metadata as the value of [`keys::LAST`].
    pub(super) fn to_meta(self) -> Vec<u8> {
        record::seal(keys::LAST, &self.to_bytes())
    }

    fn from_meta(value: &[u8]) -> Option<CommitMeta> {
        let bytes = record::unseal(keys::LAST, value, COMMIT_META_BYTES)?;
        CommitMeta::from_bytes(bytes.try_into().ok()?)
    }
}

/// Returns the metadata of the newest commit in the tree. Later groups come from later commits, so only the last group
/// can be newer than the value of [`keys::LAST`].
pub(super) fn newest(tree: &Tree) -> Result<CommitMeta, ReadError> {
    let meta = tree.get(keys::LAST)?.and_then(|value| CommitMeta::from_meta(&value));
    let meta = meta.ok_or(ReadError::Damage(Damage::Meta("last")))?;
    let Some((key, value)) = tree.get_lt(keys::ENTRY_END)? else { return Ok(meta) };
    let Some((index, chunk)) = keys::parse_chunk(&key) else { return Ok(meta) };
    if value.get(1) != Some(&KIND_GROUP) {
        // Verify the chunk: it could be a group with a corrupted kind, and ignoring that would lose a commit.
        record::open_chunk(&key, &value, index, chunk)?;
        return Ok(meta);
    }
    let commit_meta = group::open(&key, &value, index)?.commit_meta;
    Ok(if commit_meta.sequence > meta.sequence { commit_meta } else { meta })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_metadata_round_trips_and_damage_is_detected() {
        let bounds = Bounds { purged: Some(log_id(1, 3)), first: 4, last: Some(log_id(2, 7)) };
        let mut vote = Vote::new_committed(5, 3);
        let full = CommitMeta { sequence: 9, bounds, committed: Some(log_id(2, 6)), vote: Some(vote) };
        vote.committed = false;
        let open = CommitMeta { vote: Some(vote), committed: None, ..full };
        let empty = CommitMeta { sequence: 1, bounds: Bounds::EMPTY, committed: None, vote: None };
        for commit_meta in [full, open, empty] {
            assert_eq!(CommitMeta::from_bytes(&commit_meta.to_bytes()), Some(commit_meta));
            assert_eq!(CommitMeta::from_meta(&commit_meta.to_meta()), Some(commit_meta));
        }
        let meta = full.to_meta();
        for bit in 0..meta.len() * 8 {
            let mut bad = meta.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(CommitMeta::from_meta(&bad), None, "bit {bit}");
        }
    }

    #[test]
    fn inconsistent_bounds_are_rejected() {
        let commit_meta = |first, last| CommitMeta {
            sequence: 1,
            bounds: Bounds { purged: Some(log_id(1, 3)), first, last: Some(log_id(1, last)) },
            committed: None,
            vote: None,
        };
        assert!(CommitMeta::from_bytes(&commit_meta(4, 3).to_bytes()).is_some());
        assert!(CommitMeta::from_bytes(&commit_meta(5, 9).to_bytes()).is_none());
        assert!(CommitMeta::from_bytes(&commit_meta(4, 2).to_bytes()).is_none());
    }
}
