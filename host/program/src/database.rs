//! A module's SQLite database as a file in its store: blocks of 4 KiB in the reserved range. A block of zeros isn't stored, and the
//! header has the file's size. `host/sqlite/src/vfs.rs` reads and writes this form.

use raftlet_contract::sql::wire::BLOCK_BYTES;

use crate::Rejection;
use crate::schedule::DATABASE;
use crate::{CommandStore, KeyRange, Order, ReadStore};

/// The start of every database file.
pub const MAGIC: &[u8] = b"SQLite format 3\0";
const HEADER_BYTES: usize = 100;

/// What the host runs on a module's database, without the module.
#[derive(Debug, Clone, Copy)]
pub enum SqlJob<'a> {
    /// Applies the module's pending migrations, and returns their names. Those up to the number `baseline` are only recorded.
    Migrate { baseline: Option<u64> },
    /// An operator's statements, as one transaction. `quota` is the store's, or 0. For `alarm_bytes`, see [`crate::Context`].
    Write { statements: &'a str, quota: u64, alarm_bytes: Option<u64> },
    /// Statements that may only read, with this much fuel beyond a batch's.
    Read { statements: &'a str, more_fuel: u64 },
}

pub fn block_key(number: u32) -> [u8; 13] {
    let mut key = [0; 13];
    key[..9].copy_from_slice(&DATABASE);
    key[9..].copy_from_slice(&number.to_be_bytes());
    key
}

fn page_bytes(header: &[u8]) -> u64 {
    // 1 stands for 65,536.
    u64::from(header[16]) << 8 | u64::from(header[17]) << 16
}

fn page_count(header: &[u8]) -> u64 {
    u32::from_be_bytes([header[28], header[29], header[30], header[31]]).into()
}

/// The size of the database file. 0 if nothing was written yet.
pub fn file_bytes<S: ReadStore + ?Sized>(store: &S) -> u64 {
    store.get(&block_key(0)).map_or(0, |header| page_bytes(header) * page_count(header))
}

/// Up to `blocks` blocks of the file, from the block `first` on.
pub fn read<S: ReadStore + ?Sized>(store: &S, first: u32, blocks: u32) -> Vec<u8> {
    let left = file_bytes(store).saturating_sub(u64::from(first) * BLOCK_BYTES as u64);
    let mut bytes = vec![0; left.min(u64::from(blocks) * BLOCK_BYTES as u64) as usize];
    for (number, to) in (first..=u32::MAX).zip(bytes.chunks_mut(BLOCK_BYTES)) {
        if let Some(block) = store.get(&block_key(number)) {
            to.copy_from_slice(&block[..to.len()]);
        }
    }
    bytes
}

/// Replaces the database with a file that is given in pieces. Only its header and its size are checked.
///
/// # Errors
/// It is no database file, or is truncated. The store may have been changed.
pub fn replace(store: &mut dyn CommandStore, pieces: &[impl AsRef<[u8]>]) -> Result<(), Rejection> {
    let length: u64 = pieces.iter().map(|piece| piece.as_ref().len() as u64).sum();
    let mut pieces = pieces.iter().map(AsRef::as_ref);
    let mut rest: &[u8] = &[];
    let mut next_block = |bytes_max: u64| {
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        while block.len() < BLOCK_BYTES {
            block.extend_from_slice(rest.split_off(..rest.len().min(BLOCK_BYTES - block.len())).unwrap_or_default());
            if rest.is_empty() {
                let Some(piece) = pieces.next() else { break };
                rest = piece;
            }
        }
        block.truncate(bytes_max.min(BLOCK_BYTES as u64) as usize);
        block.resize(BLOCK_BYTES, 0);
        block
    };
    let mut header = next_block(length);
    let bytes = normalize(&mut header, length)?;
    let (start, end) = (block_key(0), [&block_key(u32::MAX)[..], &[0]].concat());
    store.delete_range(KeyRange { start: Some(&start), end: Some(&end), order: Order::Ascending });
    header[bytes.min(BLOCK_BYTES as u64) as usize..].fill(0);
    store.set(&start, &header);
    for (number, offset) in (1..).zip((BLOCK_BYTES as u64..bytes).step_by(BLOCK_BYTES)) {
        let block = next_block(bytes - offset);
        if block != [0; BLOCK_BYTES] {
            store.set(&block_key(number), &block);
        }
    }
    Ok(())
}

/// Converts the header of a file of this length to the stored form. Returns the size of the database.
fn normalize(header: &mut [u8], length: u64) -> Result<u64, Rejection> {
    if length < HEADER_BYTES as u64 || !header.starts_with(MAGIC) {
        return Err("the file is not a SQLite database, or it is encrypted".into());
    }
    let page_bytes = page_bytes(header);
    if !page_bytes.is_power_of_two() || !(512..=65_536).contains(&page_bytes) {
        return Err(format!("the file is damaged: its page size is {page_bytes}").into());
    }
    // SQLite before 3.7 didn't update the size in the header, and left the two counters different.
    let has_count = page_count(header) > 0 && header[24..28] == header[92..96];
    let pages = if has_count { page_count(header) } else { length.div_ceil(page_bytes) };
    let bytes = pages * page_bytes;
    let pages = u32::try_from(pages).ok().filter(|_| bytes <= length);
    let pages = pages.ok_or_else(|| format!("the file is truncated: it has {length} of {bytes} bytes"))?;
    if header[18..20].iter().any(|version| *version > 2) {
        return Err("the file has an unknown format version, such as that of a fork of SQLite".into());
    }
    // 2 stands for WAL mode.
    header[18..20].iter_mut().filter(|version| **version == 2).for_each(|version| *version = 1);
    header[24..28].fill(0);
    header[28..32].copy_from_slice(&pages.to_be_bytes());
    header[92..96].fill(0);
    Ok(bytes)
}
