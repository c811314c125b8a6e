//! One block of a snapshot file: a 24-byte header followed by the data, which is compressed if that makes it smaller.
//! The checksum covers the snapshot's id and the block's position, so it also detects blocks that were moved, repeated
//! or taken from another file. `write.rs` and `read.rs` interpret the data.
//!
//! ```text
//! 0  section   1  coding (0 none, 1 LZ4)   2  zeros (2)   4  data size (u32)   8  stored size (u32)
//! 12 position (u64)   20 CRC-32 over the id, the preceding header bytes, and the stored data
//! ```

use std::io::{self, Read, Write};

use super::read::ReadError;

/// Bytes of a block's head.
pub(super) const HEAD_BYTES: usize = 24;
/// Maximum uncompressed size of a block: large enough to compress well, and small enough for the CPU caches.
pub(super) const DATA_BYTES_MAX: usize = 256 << 10;
/// The offset of the checksum in the header.
const CRC_AT: usize = 20;

const UNCOMPRESSED: u8 = 0;
const LZ4: u8 = 1;

/// The sections of a snapshot, in file order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(super) enum Section {
    Module = 1,
    Uploads = 2,
    Map = 3,
    Idempotency = 4,
    Footer = 5,
}

impl Section {
    fn of(byte: u8) -> Option<Section> {
        use Section::{Footer, Idempotency, Map, Module, Uploads};
        [Module, Uploads, Map, Idempotency, Footer].into_iter().find(|s| *s as u8 == byte)
    }
}

/// Writes blocks sequentially, and owns the compression buffer.
pub(super) struct BlockWriter {
    id: u32,
    position: u64,
    buffer: Vec<u8>,
}

impl BlockWriter {
    pub(super) fn new(id: u32) -> Self {
        let size_max = lz4_flex::block::get_maximum_output_size(DATA_BYTES_MAX);
        BlockWriter { id, position: 0, buffer: vec![0; HEAD_BYTES + size_max] }
    }

    /// Blocks written so far.
    pub(super) fn count(&self) -> u64 {
        self.position
    }

    /// # Panics
    /// If there are more than [`DATA_BYTES_MAX`] bytes.
    pub(super) fn write(&mut self, out: &mut impl Write, section: Section, data: &[u8]) -> io::Result<()> {
        assert!(data.len() <= DATA_BYTES_MAX, "a block is bounded");
        let (head, buffer) = self.buffer.split_at_mut(HEAD_BYTES);
        let packed = lz4_flex::block::compress_into(data, buffer).map_err(io::Error::other)?;
        let coding = if packed < data.len() { LZ4 } else { UNCOMPRESSED };
        let stored = if coding == LZ4 { packed } else { data.len() };
        if coding == UNCOMPRESSED {
            buffer[..stored].copy_from_slice(data);
        }
        head[..4].copy_from_slice(&[section as u8, coding, 0, 0]);
        head[4..8].copy_from_slice(&(data.len() as u32).to_le_bytes());
        head[8..12].copy_from_slice(&(stored as u32).to_le_bytes());
        head[12..CRC_AT].copy_from_slice(&self.position.to_le_bytes());
        let crc = checksum(self.id, &head[..CRC_AT], &buffer[..stored]);
        head[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        self.position += 1;
        out.write_all(&self.buffer[..HEAD_BYTES + stored])
    }
}

/// Reads blocks sequentially. It never uses more than two blocks of memory, whatever lengths the file claims.
pub(super) struct BlockReader {
    id: u32,
    position: u64,
    stored: Vec<u8>,
    data: Vec<u8>,
}

impl BlockReader {
    pub(super) fn new(id: u32) -> Self {
        BlockReader { id, position: 0, stored: Vec::new(), data: vec![0; DATA_BYTES_MAX] }
    }

    /// Blocks read so far.
    pub(super) fn count(&self) -> u64 {
        self.position
    }

    /// The next block: its section and its data.
    pub(super) fn read(&mut self, input: &mut impl Read) -> Result<(Section, &[u8]), ReadError> {
        let (section, coding, bytes) = self.verify_checksums(input)?;
        let data = &mut self.data[..bytes];
        match coding {
            UNCOMPRESSED if self.stored.len() == bytes => return Ok((section, &self.stored)),
            LZ4 if lz4_flex::block::decompress_into(&self.stored, data).is_ok_and(|n| n == bytes) => {}
            _ => return Err(ReadError::Damaged(format!("block {}: decompression failed", self.position - 1))),
        }
        Ok((section, data))
    }

    /// Reads and verifies the next block without decompressing it. Returns its section, its coding and its uncompressed
    /// size.
    pub(super) fn verify_checksums(&mut self, input: &mut impl Read) -> Result<(Section, u8, usize), ReadError> {
        let position = self.position;
        let bad = |reason: &str| ReadError::Damaged(format!("block {position}: {reason}"));
        let mut head = [0; HEAD_BYTES];
        input.read_exact(&mut head)?;
        let (bytes, stored_bytes) = (u32_at(&head, 4) as usize, u32_at(&head, 8) as usize);
        // What is stored is never larger than the data itself.
        if bytes > DATA_BYTES_MAX || stored_bytes > bytes {
            return Err(bad("invalid lengths"));
        }
        self.stored.resize(stored_bytes, 0);
        input.read_exact(&mut self.stored)?;
        if checksum(self.id, &head[..CRC_AT], &self.stored) != u32_at(&head, CRC_AT) {
            return Err(bad("checksum mismatch"));
        }
        let declared = u64::from_le_bytes(head[12..CRC_AT].try_into().expect("8 bytes"));
        if declared != position {
            return Err(bad(&format!("found block {declared} in its place")));
        }
        let section = Section::of(head[0]).ok_or_else(|| bad("unknown section"))?;
        self.position += 1;
        Ok((section, head[1], bytes))
    }
}

pub(super) fn checksum(id: u32, head: &[u8], data: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&id.to_le_bytes());
    crc.update(head);
    crc.update(data);
    crc.finalize()
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}
