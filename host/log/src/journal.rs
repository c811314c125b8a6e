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
//!         28 crc32 of the log's identity and the preceding bytes  32 the changes, zero-padded to a whole block
//! change  0 kind: 0 remove, 1 insert  1 key length (u16)  [3 value length (u32)]  key  [value]
//! ```
//!
//! Integers are little-endian. Each record is synced before the next is written, so a power failure can tear only the
//! newest one. A damaged record that is followed by a newer one was acknowledged, so it is an error.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::BufMut;
use sled::IVec;

use super::files::Marker;
use super::pending::{Edit, Write};
use super::record::Damage;

/// From this feature level, the journal has [`Layout::large`]. Earlier releases accept no other size than the small one.
pub(super) const LARGE_LEVEL: u32 = 5;
/// A multiple of the block size of every common disk, as direct I/O needs it.
const BLOCK_BYTES: usize = 4096;
/// A disk writes a sector atomically.
const SECTOR_BYTES: usize = 512;
const MAGIC: &[u8; 4] = b"RJ1\n";
const HEADER_BYTES: usize = 32;

/// The sizes in a journal. The file's length says which layout it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Layout {
    half_bytes: usize,
    /// No two records share a block, so no write touches an acknowledged one.
    block_bytes: usize,
    /// A larger commit is synced in sled instead.
    record_bytes_max: usize,
}

impl Layout {
    /// Halves of 64 KiB, for sled's default segments of 8 MiB.
    pub(super) fn small(segment_bytes: usize) -> Layout {
        let half_bytes = (segment_bytes / 128).max(8 << 10);
        Layout { half_bytes, block_bytes: SECTOR_BYTES, record_bytes_max: half_bytes / 2 }
    }

    /// Halves of 1 MiB. More wouldn't help, because no more may be unsynced in sled (`parts.rs`).
    pub(super) fn large(segment_bytes: usize) -> Layout {
        let half_bytes = (segment_bytes / 8).max(64 << 10);
        Layout { half_bytes, block_bytes: BLOCK_BYTES, record_bytes_max: half_bytes }
    }

    /// Returns `None` if the file has the wrong size.
    pub(super) fn of(path: &Path, marker: &Marker) -> io::Result<Option<Layout>> {
        let bytes = fs::metadata(path)?.len();
        let large = (marker.level >= LARGE_LEVEL).then(|| Layout::large(marker.segment_bytes));
        Ok(large
            .into_iter()
            .chain([Layout::small(marker.segment_bytes)])
            .find(|layout| layout.file_bytes() as u64 == bytes))
    }

    pub(super) fn file_bytes(self) -> usize {
        2 * self.half_bytes
    }

    fn record_bytes(self, write: &Write) -> usize {
        let change = |(key, value): &Edit| 3 + key.len() + value.as_ref().map_or(0, |value| 4 + value.len());
        (HEADER_BYTES + write.changes.iter().map(change).sum::<usize>()).next_multiple_of(self.block_bytes)
    }
}

pub(super) struct Journal {
    file: File,
    crc_seed: u32,
    pub layout: Layout,
    /// The half in use, and where in it the next record goes.
    half: usize,
    at: usize,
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
    pub(super) fn create(path: &Path, layout: Layout) -> io::Result<()> {
        let file = OpenOptions::new().write(true).create(true).truncate(true).open(path)?;
        io::Write::write_all(&mut &file, &vec![0; layout.file_bytes()])?;
        file.sync_all()
    }

    /// Opens the journal for writing. All its intact records must be durable in sled, whose newest commit is `sled_sequence`.
    /// Records with a higher sequence number were torn by a crash. They are erased, because if the next record were
    /// torn too, they would seem to follow it and make it look acknowledged.
    pub(super) fn open(path: &Path, layout: Layout, identity: &[u8], sled_sequence: u64) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let crc_seed = crc32fast::hash(identity);
        let mut sectors = vec![0; layout.file_bytes()];
        file.read_exact_at(&mut sectors, 0)?;
        for at in (0..sectors.len()).step_by(SECTOR_BYTES) {
            if header(&sectors, at, crc_seed).is_some_and(|header| header.sequence > sled_sequence) {
                file.write_all_at(&[0; SECTOR_BYTES], at as u64)?;
            }
        }
        file.sync_data()?;
        if layout.block_bytes == BLOCK_BYTES {
            bypass_page_cache(&file)?;
        }
        Ok(Journal {
            file,
            crc_seed,
            layout,
            half: 0,
            at: 0,
            newest: [sled_sequence; 2],
            previous: sled_sequence,
            buffer: Vec::new(),
        })
    }

    /// If this write would start the other half, returns the commit up to which sled must be durable first.
    pub(super) fn required_sync(&self, write: &Write) -> Option<u64> {
        let bytes = self.layout.record_bytes(write);
        (self.fits(bytes) && self.at + bytes > self.layout.half_bytes).then(|| self.newest[1 - self.half])
    }

    fn fits(&self, bytes: usize) -> bool {
        bytes <= self.layout.record_bytes_max
    }

    /// Writes one commit without syncing. The caller must have waited for [`Journal::required_sync`].
    pub(super) fn write(&mut self, sequence: u64, write: &Write) -> io::Result<Written> {
        let bytes = self.layout.record_bytes(write);
        let previous = std::mem::replace(&mut self.previous, sequence);
        if !self.fits(bytes) {
            return Ok(Written::TooLarge);
        }
        let mut filled = None;
        if self.at + bytes > self.layout.half_bytes {
            filled = Some(self.newest[self.half]);
            (self.half, self.at) = (1 - self.half, 0);
        }
        let record = aligned(&mut self.buffer, bytes);
        encode(record, self.crc_seed, (sequence, previous), write);
        self.file.write_all_at(record, (self.half * self.layout.half_bytes + self.at) as u64)?;
        self.at += bytes;
        self.newest[self.half] = sequence;
        Ok(Written::Journaled { filled })
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

/// Switches to direct I/O if the file system and the disk support it, which saves the kernel a copy and the writeback. The disk's
/// own cache still needs the fdatasync.
fn bypass_page_cache(file: &File) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{OFlags, fcntl_setfl};
        let read_block = || file.read_exact_at(aligned(&mut Vec::new(), BLOCK_BYTES), BLOCK_BYTES as u64);
        if let Err(error) = fcntl_setfl(file, OFlags::DIRECT).map_err(io::Error::from).and_then(|()| read_block()) {
            tracing::debug!(%error, "the journal can't use direct I/O");
            fcntl_setfl(file, OFlags::empty())?;
        }
    }
    raftlet_disk::drop_page_cache(file, 0, None)
}

/// Returns this many bytes of the buffer, at an address that suits direct I/O.
fn aligned(buffer: &mut Vec<u8>, bytes: usize) -> &mut [u8] {
    buffer.resize(buffer.len().max(bytes + BLOCK_BYTES), 0);
    let address = buffer.as_ptr().addr();
    &mut buffer[address.next_multiple_of(BLOCK_BYTES) - address..][..bytes]
}

fn encode(record: &mut [u8], crc_seed: u32, (sequence, previous): (u64, u64), write: &Write) {
    let (header, changes) = record.split_at_mut(HEADER_BYTES);
    let mut rest = &mut *changes;
    for (key, value) in &write.changes {
        rest.put_u8(value.is_some().into());
        rest.put_u16_le(key.len() as u16);
        value.iter().for_each(|value| rest.put_u32_le(value.len() as u32));
        rest.put_slice(key);
        value.iter().for_each(|value| rest.put_slice(value));
    }
    rest.fill(0);
    let padding = rest.len();
    let changes = &changes[..changes.len() - padding];
    let mut fields = &mut *header;
    fields.put_slice(MAGIC);
    fields.put_u32_le(changes.len() as u32);
    fields.put_u64_le(sequence);
    fields.put_u64_le(previous);
    fields.put_u32_le(crc32fast::hash(changes));
    let crc = header_crc(crc_seed, &header[..28]);
    header[28..].copy_from_slice(&crc.to_le_bytes());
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
pub(super) fn read(file: &[u8], layout: Layout, identity: &[u8], sled_sequence: u64) -> Result<Vec<Record>, Damage> {
    let seed = crc32fast::hash(identity);
    let (first, second) = file.split_at(file.len() / 2);
    let mut records = Vec::new();
    for half in [first, second] {
        read_half(half, layout, seed, sled_sequence, &mut records)?;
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

fn read_half(
    half: &[u8],
    layout: Layout,
    seed: u32,
    sled_sequence: u64,
    records: &mut Vec<Record>,
) -> Result<(), Damage> {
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
        at = end.next_multiple_of(layout.block_bytes);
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
    let (mut record, write) =
        ([0; BLOCK_BYTES], Write { changes: vec![(b"torn".into(), Some(vec![7; 2_000].into()))] });
    encode(&mut record, crc32fast::hash(identity), (sequence, previous), &write);
    record[..SECTOR_BYTES].to_vec()
}

#[cfg(test)]
#[path = "journal_tests.rs"]
mod tests;
