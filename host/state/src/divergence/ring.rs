//! An in-memory ring buffer of the chain digests at recent indices, so that nodes can compare them at an index that all
//! have applied. `raft/src/audit/mod.rs` does the comparison.

use raftlet_platform::limit;
use std::collections::VecDeque;

/// The capacity. It takes 1 MiB, and is far more than the lag between healthy nodes.
pub const INDICES_MAX: usize = 65_536;

/// The first half of a digest, as it is sent in entry headers and between nodes.
pub type ShortDigest = [u8; 16];

pub fn short(digest: &[u8; 32]) -> ShortDigest {
    digest[..16].try_into().expect("32 bytes have 16")
}

/// Consecutive indices with the chain's digest at each.
#[derive(Default)]
pub struct Ring {
    first: u64,
    digests: VecDeque<ShortDigest>,
}

impl Ring {
    /// Appends the digest at the next applied index. A gap means that a snapshot has replaced the state, and clears the
    /// ring.
    pub fn push(&mut self, index: u64, digest: ShortDigest) {
        if self.digests.is_empty() || index != self.first + self.digests.len() as u64 {
            self.digests.clear();
            self.first = index;
        }
        if self.digests.len() == limit!(INDICES_MAX, 4) {
            self.digests.pop_front();
            self.first += 1;
        }
        self.digests.push_back(digest);
    }

    /// Returns None if the index has not been applied yet, or is too old.
    pub fn get(&self, index: u64) -> Option<ShortDigest> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.digests.get(at).copied()
    }

    pub fn newest(&self) -> Option<(u64, ShortDigest)> {
        let digest = self.digests.back()?;
        Some((self.first + self.digests.len() as u64 - 1, *digest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(n: u64) -> ShortDigest {
        u128::from(n).to_le_bytes()
    }

    #[test]
    fn ring_retains_only_newest_indices() {
        let mut ring = Ring::default();
        assert_eq!((ring.get(0), ring.newest()), (None, None));
        let count = INDICES_MAX as u64 + 10;
        (0..count).for_each(|n| ring.push(n, digest(n)));
        assert_eq!(ring.newest(), Some((count - 1, digest(count - 1))));
        assert_eq!((ring.get(9), ring.get(10)), (None, Some(digest(10))));
        assert_eq!((ring.get(count - 1), ring.get(count)), (Some(digest(count - 1)), None));
    }

    #[test]
    fn index_gap_clears_ring() {
        let mut ring = Ring::default();
        (5..10).for_each(|n| ring.push(n, digest(n)));
        ring.push(100, digest(1));
        assert_eq!((ring.get(9), ring.get(100)), (None, Some(digest(1))));
        // Backwards too: a state that was replaced by an older one.
        ring.push(7, digest(2));
        assert_eq!((ring.get(100), ring.get(7)), (None, Some(digest(2))));
    }
}
