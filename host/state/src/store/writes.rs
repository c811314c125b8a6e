//! The writes of a batch, for the digest chain and for subscribers. A module can write far more than its store holds, so beyond a
//! small buffer only the keys and a hash remain.

use std::ops::Range;

use blake3::hazmat::{ChainingValue, HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root};
use blake3::{CHUNK_LEN, Hasher};

/// Writes in order, encoded as the digest hashes them. A set is: key length, key, 1, value length, value. A deletion is: key
/// length, key, 0. Numbers are 8 bytes, little-endian.
#[derive(Default)]
pub struct Writes {
    /// Of the writes before `buffer`.
    hash: Option<Box<OpenHash>>,
    /// Their keys, encoded as deletions.
    keys: Vec<u8>,
    buffer: Vec<u8>,
    count: u64,
    key_bytes: u64,
}

/// A state that [`Writes`] can return to.
#[derive(Default)]
pub(super) struct Mark {
    buffer: usize,
    count: u64,
    key_bytes: u64,
    /// `hash` and the length of `keys`, once they have moved beyond the mark.
    flushed: Option<(Option<Box<OpenHash>>, usize)>,
}

impl Writes {
    /// Appends a set or a deletion, and returns the range of its key in [`Writes::buffer`].
    pub(super) fn push(&mut self, key: &[u8], value: Option<&[u8]>) -> Range<usize> {
        (self.count, self.key_bytes) = (self.count + 1, self.key_bytes + key.len() as u64);
        let start = self.buffer.len() + size_of::<u64>();
        encode(&mut self.buffer, key, value);
        start..start + key.len()
    }

    pub(super) fn mark(&self) -> Mark {
        Mark { buffer: self.buffer.len(), count: self.count, key_bytes: self.key_bytes, flushed: None }
    }

    pub(super) fn truncate_to(&mut self, mark: &mut Mark) {
        self.buffer.truncate(mark.buffer);
        (self.count, self.key_bytes) = (mark.count, mark.key_bytes);
        if let Some((hash, keys)) = mark.flushed.take() {
            self.hash = hash;
            self.keys.truncate(keys);
        }
    }

    /// Empties the buffer. The digest's input has `prefix_bytes` before the writes.
    pub(super) fn flush(&mut self, mark: &mut Mark, prefix_bytes: usize) {
        let (before, after) = self.buffer.split_at(std::mem::take(&mut mark.buffer));
        for part in [before, after] {
            self.hash.get_or_insert_with(|| Box::new(OpenHash::new(prefix_bytes))).update(part);
            keys(part).for_each(|key| encode(&mut self.keys, key, None));
            mark.flushed.get_or_insert_with(|| (self.hash.clone(), self.keys.len()));
        }
        self.buffer.clear();
    }

    /// The hash of the writes before [`Writes::buffer`], if there are any.
    pub(crate) fn hash(&self) -> Option<&OpenHash> {
        self.hash.as_deref()
    }

    /// The latest writes.
    pub(crate) fn buffer(&self) -> &[u8] {
        &self.buffer
    }

    /// The key of each write.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        keys(&self.keys).chain(keys(&self.buffer))
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn key_bytes(&self) -> u64 {
        self.key_bytes
    }

    /// The approximate memory.
    pub fn bytes(&self) -> usize {
        self.keys.capacity() + self.buffer.capacity()
    }
}

fn encode(to: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    to.extend_from_slice(&(key.len() as u64).to_le_bytes());
    to.extend_from_slice(key);
    to.extend_from_slice(&u64::from(value.is_some()).to_le_bytes());
    if let Some(value) = value {
        to.extend_from_slice(&(value.len() as u64).to_le_bytes());
        to.extend_from_slice(value);
    }
}

fn keys(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    let number = |rest: &mut &[u8]| Some(u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?) as usize);
    std::iter::from_fn(move || {
        let key = number(&mut rest).and_then(|length| rest.split_off(..length))?;
        if number(&mut rest)? == 1 {
            number(&mut rest).and_then(|length| rest.split_off(..length))?;
        }
        Some(key)
    })
}

/// BLAKE3 of an input whose first bytes are known last, as the number of writes is. BLAKE3 is a binary tree. This keeps its
/// first chunk, and hashes the right subtree of each node on the path from there to the root.
#[derive(Clone)]
pub(crate) struct OpenHash {
    first: Vec<u8>,
    subtrees: Vec<ChainingValue>,
    /// The next subtree, whose offset is also its full length.
    last: Hasher,
}

impl OpenHash {
    fn new(prefix_bytes: usize) -> OpenHash {
        let last = Hasher::new().set_input_offset(CHUNK_LEN as u64).clone();
        OpenHash { first: vec![0; prefix_bytes], subtrees: Vec::new(), last }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        let (first, mut rest) = bytes.split_at(bytes.len().min(CHUNK_LEN - self.first.len()));
        self.first.extend_from_slice(first);
        while !rest.is_empty() {
            let full = (CHUNK_LEN as u64) << self.subtrees.len();
            let (now, later) = rest.split_at(rest.len().min((full - self.last.count()) as usize));
            self.last.update(now);
            rest = later;
            if !rest.is_empty() {
                self.subtrees.push(self.last.finalize_non_root());
                self.last = Hasher::new().set_input_offset(2 * full).clone();
            }
        }
    }

    pub(crate) fn finish(mut self, prefix: &[u8]) -> [u8; 32] {
        self.first[..prefix.len()].copy_from_slice(prefix);
        if self.last.count() == 0 {
            return blake3::hash(&self.first).into();
        }
        let first = Hasher::new().update(&self.first).finalize_non_root();
        let left = self.subtrees.iter().fold(first, |left, right| merge_subtrees_non_root(&left, right, Mode::Hash));
        merge_subtrees_root(&left, &self.last.finalize_non_root(), Mode::Hash).into()
    }
}
