//! The write-ahead journal, which makes commits durable.
//!
//! Syncing sled is slow: its flush wakes all its I/O threads, its file grows, which costs a file system transaction,
//! and an fdatasync is needed as well. So a commit is one write and one fdatasync of this preallocated file. sled
//! receives the same commit in memory and is synced in the background (`flusher.rs`). At startup, `open.rs` replays the
//! commits that sled lacks.
//!
//! The file has two halves, which are used alternately. A half is overwritten once all its commits are durable in sled.
//!
//! ```text
//! record  0 magic (4)  4 length of the changes  8 sequence  16 previous sequence  24 crc32 of the changes
//!         28 crc32 of the log's identity and the preceding bytes  32 the changes, zero-padded to a whole sector
//! change  0 kind: 0 remove, 1 insert  1 key length (u16)  [3 value length (u32)]  key  [value]
//! ```
//!
//! Integers are little-endian. Each record is synced before the next is written, so a power failure can tear only the
//! newest one. A damaged record that is followed by a newer one was acknowledged, so it is an error.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use sled::IVec;

use super::pending::{Edit, Write};
use super::record::Damage;

/// A half is this fraction of a sled segment: 64 KiB of 8 MiB. The journal's contents may be unsynced in sled, so it
/// must be small (`parts.rs`).
const HALVES_PER_SEGMENT: usize = 128;
/// The minimum size of a half. It matters only for segments smaller than 1 MiB.
const HALF_BYTES_MIN: usize = 8 << 10;
/// A commit larger than this fraction of a half isn't worth writing twice, and is synced in sled instead.
const RECORDS_PER_HALF: u64 = 2;
/// A disk writes a sector atomically.
const SECTOR_BYTES: usize = 512;
const MAGIC: &[u8; 4] = b"RJ1\n";
const HEADER_BYTES: usize = 32;

pub(super) struct Journal {
    file: File,
    crc_seed: u32,
    half_bytes: u64,
    /// The half in use, and where in it the next record goes.
    half: usize,
    at: u64,
    /// The newest sequence in each half.
    newest: [u64; 2],
    /// The sequence number of the previous commit.
    previous: u64,
    buffer: Vec<u8>,
}

/// The result of [`Journal::write`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Written {
    /// The commit is in the journal, which must now be synced. `filled` is set if it started a new half, and is the
    /// last sequence number in the full one.
    Journaled { filled: Option<u64> },
    /// The commit is too large for the journal, and must be synced in sled.
    TooLarge,
}

/// One commit that was read back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Record {
    pub sequence: u64,
    /// The sequence number of the previous commit that was synced on its own. Deletions after a purge are not.
    pub previous: u64,
    pub write: Write,
}

impl Journal {
    /// Creates and syncs a file with all blocks written, so that later syncs don't have to update file system metadata.
    /// The caller must sync the directory.
    pub(super) fn create(path: &Path, segment_bytes: usize) -> io::Result<()> {
        let file = OpenOptions::new().write(true).create(true).truncate(true).open(path)?;
        io::Write::write_all(&mut &file, &vec![0; file_bytes(segment_bytes)])?;
        file.sync_all()
    }

    /// Opens the journal for writing. All its intact records must be durable in sled, whose newest commit is `sled_sequence`.
    /// Records with a higher sequence number were torn by a crash. They are erased, because if the next record were
    /// torn too, they would seem to follow it and make it look acknowledged.
    pub(super) fn open(path: &Path, identity: &[u8], sled_sequence: u64) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let half_bytes = file.metadata()?.len() / 2;
        let crc_seed = crc32fast::hash(identity);
        let mut sectors = vec![0; 2 * half_bytes as usize];
        file.read_exact_at(&mut sectors, 0)?;
        for at in (0..sectors.len()).step_by(SECTOR_BYTES) {
            if header(&sectors, at, crc_seed).is_some_and(|header| header.sequence > sled_sequence) {
                file.write_all_at(&[0; SECTOR_BYTES], at as u64)?;
            }
        }
        file.sync_data()?;
        Ok(Journal {
            file,
            crc_seed,
            half_bytes,
            half: 0,
            at: 0,
            newest: [sled_sequence; 2],
            previous: sled_sequence,
            buffer: Vec::new(),
        })
    }

    /// If this write would start the other half, returns the commit up to which sled must be durable first.
    pub(super) fn required_sync(&self, write: &Write) -> Option<u64> {
        let bytes = record_bytes(write);
        (self.fits(bytes) && self.at + bytes as u64 > self.half_bytes).then(|| self.newest[1 - self.half])
    }

    fn fits(&self, bytes: usize) -> bool {
        bytes as u64 <= self.half_bytes / RECORDS_PER_HALF
    }

    /// Writes one commit without syncing. The caller must have waited for [`Journal::required_sync`].
    pub(super) fn write(&mut self, sequence: u64, write: &Write) -> io::Result<Written> {
        let bytes = record_bytes(write);
        let previous = std::mem::replace(&mut self.previous, sequence);
        if !self.fits(bytes) {
            return Ok(Written::TooLarge);
        }
        let mut filled = None;
        if self.at + bytes as u64 > self.half_bytes {
            filled = Some(self.newest[self.half]);
            (self.half, self.at) = (1 - self.half, 0);
        }
        self.encode(sequence, previous, write);
        debug_assert_eq!(self.buffer.len(), bytes);
        self.file.write_all_at(&self.buffer, self.half as u64 * self.half_bytes + self.at)?;
        self.at += bytes as u64;
        self.newest[self.half] = sequence;
        Ok(Written::Journaled { filled })
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn encode(&mut self, sequence: u64, previous: u64, write: &Write) {
        let buffer = &mut self.buffer;
        buffer.clear();
        buffer.resize(HEADER_BYTES, 0);
        for (key, value) in &write.changes {
            buffer.push(u8::from(value.is_some()));
            buffer.extend_from_slice(&(key.len() as u16).to_le_bytes());
            if let Some(value) = value {
                buffer.extend_from_slice(&(value.len() as u32).to_le_bytes());
            }
            buffer.extend_from_slice(key);
            if let Some(value) = value {
                buffer.extend_from_slice(value);
            }
        }
        let changes = (buffer.len() - HEADER_BYTES) as u32;
        let crc = crc32fast::hash(&buffer[HEADER_BYTES..]);
        buffer[..4].copy_from_slice(MAGIC);
        buffer[4..8].copy_from_slice(&changes.to_le_bytes());
        buffer[8..16].copy_from_slice(&sequence.to_le_bytes());
        buffer[16..24].copy_from_slice(&previous.to_le_bytes());
        buffer[24..28].copy_from_slice(&crc.to_le_bytes());
        let crc = header_crc(self.crc_seed, &buffer[..28]);
        buffer[28..32].copy_from_slice(&crc.to_le_bytes());
        buffer.resize(buffer.len().next_multiple_of(SECTOR_BYTES), 0);
    }
}

/// The size of the journal file for this segment size.
pub(super) fn file_bytes(segment_bytes: usize) -> usize {
    2 * (segment_bytes / HALVES_PER_SEGMENT).max(HALF_BYTES_MIN)
}

fn record_bytes(write: &Write) -> usize {
    let change = |(key, value): &Edit| 3 + key.len() + value.as_ref().map_or(0, |value| 4 + value.len());
    (HEADER_BYTES + write.changes.iter().map(change).sum::<usize>()).next_multiple_of(SECTOR_BYTES)
}

fn header_crc(seed: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(bytes);
    hasher.finalize()
}

struct Header {
    sequence: u64,
    previous: u64,
    changes: usize,
    crc: u32,
}

/// Returns the commits after `sled_sequence`, the newest commit in sled, in order.
///
/// # Errors
/// One of them is damaged or missing. A damaged newest record is not an error: it was never acknowledged, provided that
/// the watermark agrees.
pub(super) fn read(file: &[u8], identity: &[u8], sled_sequence: u64) -> Result<Vec<Record>, Damage> {
    let seed = crc32fast::hash(identity);
    let (first, second) = file.split_at(file.len() / 2);
    let mut records = Vec::new();
    for half in [first, second] {
        read_half(half, seed, sled_sequence, &mut records)?;
    }
    records.sort_by_key(|record| record.sequence);
    let mut last = sled_sequence;
    for record in &records {
        if record.previous > last {
            return Err(Damage::Journal { commit: last + 1, reason: "it is missing" });
        }
        last = record.sequence;
    }
    Ok(records)
}

fn read_half(half: &[u8], seed: u32, sled_sequence: u64, records: &mut Vec<Record>) -> Result<(), Damage> {
    let (mut at, mut last) = (0, 0);
    while let Some(header) = header(half, at, seed).filter(|header| header.sequence > last) {
        let end = at + HEADER_BYTES + header.changes;
        let Some(changes) = half.get(at + HEADER_BYTES..end).filter(|c| crc32fast::hash(c) == header.crc) else {
            break;
        };
        if header.sequence > sled_sequence {
            let malformed = Damage::Journal { commit: header.sequence, reason: "its contents are malformed" };
            let write = Write { changes: decode(changes).ok_or(malformed)? };
            records.push(Record { sequence: header.sequence, previous: header.previous, write });
        }
        last = header.sequence;
        at = end.next_multiple_of(SECTOR_BYTES);
    }
    // Records with older sequence numbers are left over from the previous use of this half.
    let mut behind = (at..half.len()).step_by(SECTOR_BYTES).skip(1).filter_map(|at| header(half, at, seed));
    match behind.find(|header| header.sequence > last.max(sled_sequence)) {
        Some(newer) => {
            Err(Damage::Journal { commit: newer.previous, reason: "it is damaged, and a newer commit follows it" })
        }
        None => Ok(()),
    }
}

fn header(half: &[u8], at: usize, seed: u32) -> Option<Header> {
    let bytes = half.get(at..at + HEADER_BYTES)?;
    let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"));
    let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
    (bytes.starts_with(MAGIC) && header_crc(seed, &bytes[..28]) == u32_at(28)).then(|| Header {
        sequence: u64_at(8),
        previous: u64_at(16),
        changes: u32_at(4) as usize,
        crc: u32_at(24),
    })
}

fn decode(mut bytes: &[u8]) -> Option<Vec<Edit>> {
    fn take<'a>(bytes: &mut &'a [u8], count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = bytes.split_at_checked(count)?;
        *bytes = rest;
        Some(taken)
    }
    let mut changes = Vec::new();
    while let [kind, rest @ ..] = bytes {
        bytes = rest;
        let key_bytes = u16::from_le_bytes(take(&mut bytes, 2)?.try_into().ok()?);
        let value_bytes = match kind {
            0 => None,
            1 => Some(u32::from_le_bytes(take(&mut bytes, 4)?.try_into().ok()?)),
            _ => return None,
        };
        let key = IVec::from(take(&mut bytes, key_bytes.into())?);
        let value = match value_bytes {
            Some(count) => Some(IVec::from(take(&mut bytes, count as usize)?)),
            None => None,
        };
        changes.push((key, value));
    }
    Some(changes)
}

/// The first sector of a record, as a torn write would leave it.
#[cfg(test)]
pub(super) fn torn_header(identity: &[u8], sequence: u64, previous: u64) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal");
    Journal::create(&path, 2 << 20).unwrap();
    let mut journal = Journal::open(&path, identity, previous).unwrap();
    journal.encode(sequence, previous, &Write { changes: vec![(b"torn".into(), Some(vec![7; 2_000].into()))] });
    journal.buffer[..SECTOR_BYTES].to_vec()
}

#[cfg(test)]
#[path = "journal_tests.rs"]
mod tests;
