//! Unfinished uploads of modules and backups, which arrive through the log in chunks. Several can be in progress at
//! once. They are replicated state, and an abandoned one expires by the replicated clock.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_entry::BatchId;
use raftlet_platform::limit;
use raftlet_program::Feature;

use crate::snapshot::BACKUP_BYTES_MAX;

/// The size of a chunk. Each chunk is one log entry.
pub const CHUNK_BYTES: usize = 256 << 10;

/// From `Feature::ManyUploads`.
const UPLOADS_MAX: usize = 64;
/// An upload expires when it has received no chunk for this long.
const TTL_MS: u64 = 3_600_000;
/// The same for a large backup (`Feature::LargeRestores`), which is used as soon as it is complete.
const LARGE_TTL_MS: u64 = 120_000;
/// A new upload evicts the oldest ones while the others have more bytes than this, from `Feature::ManyUploads`. Large
/// backups don't count.
const BYTES_MAX: usize = 512 << 20;

/// Oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Uploads(pub Vec<Arc<Upload>>);

/// The bytes of one upload so far. Its chunks have batch ids with the same node and boot, and consecutive sequence
/// numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upload {
    pub first: BatchId,
    pub next_sequence: u64,
    /// When the last chunk arrived, by the replicated clock.
    pub time_ms: u64,
    /// Kept apart, so that adding one to a shared upload copies none of the others.
    pub chunks: Vec<Bytes>,
}

impl Upload {
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }

    fn is_large(&self) -> bool {
        self.bytes() as u64 > BACKUP_BYTES_MAX
    }
}

impl Uploads {
    /// The maximum number of concurrent uploads at a feature level. A further one evicts the oldest.
    pub fn capacity(level: u32) -> usize {
        if Feature::ManyUploads.is_enabled_at(level) { limit!(UPLOADS_MAX, 2) } else { 8 }
    }

    /// The index of the upload that the entry `id` continues.
    fn next(&self, id: BatchId) -> Option<usize> {
        let is_next =
            |p: &Arc<Upload>| (p.first.node, p.first.boot, p.next_sequence) == (id.node, id.boot, id.sequence);
        self.0.iter().position(is_next)
    }

    /// Appends a chunk to its upload, or starts a new upload.
    pub(crate) fn add(&mut self, id: BatchId, chunk: &Bytes, now_ms: u64, level: u32) {
        self.0.retain(|upload| upload.time_ms.saturating_add(TTL_MS) > now_ms);
        if let Some(at) = self.next(id) {
            let upload = Arc::make_mut(&mut self.0[at]);
            upload.chunks.push(chunk.clone());
            (upload.next_sequence, upload.time_ms) = (id.sequence + 1, now_ms);
            return;
        }
        let small = |upload: &&Arc<Upload>| !upload.is_large();
        let is_too_large =
            |all: &[Arc<Upload>]| all.iter().filter(small).map(|upload| upload.bytes()).sum::<usize>() > BYTES_MAX;
        while self.0.len() >= Uploads::capacity(level)
            || Feature::ManyUploads.is_enabled_at(level) && is_too_large(&self.0)
        {
            raftlet_platform::reached("upload.evicted");
            let spares_large = Feature::LargeRestores.is_enabled_at(level);
            let oldest = self.0.iter().position(|upload| !(spares_large && upload.is_large()));
            self.0.remove(oldest.unwrap_or(0));
        }
        let upload = Upload { first: id, next_sequence: id.sequence + 1, time_ms: now_ms, chunks: vec![chunk.clone()] };
        self.0.push(Arc::new(upload));
    }

    /// Frees the memory of abandoned uploads, even if no further one begins.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        let is_younger = |upload: &Upload, ttl_ms| upload.time_ms.saturating_add(ttl_ms) > now_ms;
        self.0.retain(|upload| is_younger(upload, LARGE_TTL_MS) || is_younger(upload, TTL_MS) && !upload.is_large());
    }

    /// How many chunks have arrived of the upload that began with the entry `first`.
    pub fn arrived(&self, first: BatchId) -> usize {
        let upload = self.0.iter().find(|upload| upload.first == first);
        upload.map_or(0, |upload| (upload.next_sequence - first.sequence) as usize)
    }

    /// Returns the chunks, if the entry `id` directly follows an upload's last chunk.
    pub fn completed(&self, id: BatchId) -> Option<&[Bytes]> {
        Some(&self.0[self.next(id)?].chunks)
    }

    /// Removes and returns the upload that the entry `id` follows. The result is empty if there is none.
    pub(crate) fn take(&mut self, id: BatchId) -> Vec<Bytes> {
        self.next(id).map_or_else(Vec::new, |at| Arc::unwrap_or_clone(self.0.remove(at)).chunks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(boot: u64, sequence: u64) -> BatchId {
        BatchId { node: 1, boot, sequence }
    }

    fn add(uploads: &mut Uploads, id: BatchId, chunk: &'static str, now_ms: u64) {
        uploads.add(id, &chunk.into(), now_ms, 3);
    }

    #[test]
    fn concurrent_uploads_are_reassembled_separately() {
        let mut uploads = Uploads::default();
        for (boot, sequence, chunk) in [(7, 0, "a"), (8, 0, "x"), (8, 1, "y"), (7, 1, "b"), (7, 2, "c")] {
            add(&mut uploads, id(boot, sequence), chunk, 0);
        }
        assert_eq!(uploads.completed(id(7, 3)).unwrap().concat(), b"abc");
        assert_eq!(uploads.completed(id(7, 2)), None);
        assert_eq!((uploads.take(id(7, 3)).concat(), uploads.take(id(8, 2)).concat()), (b"abc".into(), b"xy".into()));
        assert_eq!(uploads, Uploads::default());
    }

    #[test]
    fn an_abandoned_upload_expires() {
        let mut uploads = Uploads::default();
        add(&mut uploads, id(1, 0), "a", 1_000);
        add(&mut uploads, id(1, 2), "c", 1_000);
        assert_eq!(uploads.0.len(), 2, "a chunk is missing");
        add(&mut uploads, id(2, 0), "a", TTL_MS + 1_000);
        assert!(uploads.completed(id(1, 1)).is_none() && uploads.completed(id(2, 1)).is_some());
    }

    #[test]
    fn large_upload_survives_eviction_but_expires_early() {
        let (mut uploads, chunk) = (Uploads::default(), Bytes::from(vec![0; 1 << 20]));
        (0..1_000).for_each(|sequence| uploads.add(id(0, sequence), &chunk, 0, 4));
        (1..100).for_each(|boot| uploads.add(id(boot, 0), &chunk, 0, 4));
        uploads.expire(LARGE_TTL_MS - 1);
        assert_eq!(uploads.arrived(id(0, 0)), 1_000);
        uploads.expire(LARGE_TTL_MS);
        assert_eq!([0, 99].map(|boot| uploads.arrived(id(boot, 0))), [0, 1]);
        uploads.expire(TTL_MS);
        assert_eq!(uploads, Uploads::default());
    }

    #[test]
    fn the_oldest_uploads_are_evicted() {
        let large = Bytes::from(vec![0; BYTES_MAX / 16]);
        for (level, chunk, retained) in [(3, large.clone(), 8), (4, "a".into(), 64), (4, large, 17)] {
            let mut uploads = Uploads::default();
            (0..100).for_each(|boot| uploads.add(id(boot, 0), &chunk, 0, level));
            assert!(uploads.0.iter().map(|upload| upload.first.boot).eq(100 - retained..100), "level {level}");
        }
    }
}
