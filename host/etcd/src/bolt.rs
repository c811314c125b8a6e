//! A read-only parser for bbolt, etcd's B+tree database file. All numbers are little-endian.
//!
//! | what | bytes |
//! |---|---|
//! | head of each page | id 8, flags 2, count 2, overflow 4: so many pages follow that belong to it |
//! | leaf: of each entry | flags 4 (1: a bucket), position 4 (from here), length of the key 4, of the value 4 |
//! | branch: of each child | position 4, length of the key 4, page 8 |
//! | pages 0 and 1 | magic 4, version 4, page size 4, flags 4, root 16, freelist 8, pages 8, transaction 8, FNV-1a of them 8 |
//! | a bucket's value | root 8, sequence 8; with root 0 its only page follows, without an id |

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, bail, ensure};

const HEADER_BYTES: usize = 16;
const ENTRY_BYTES: usize = 16;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// No valid tree is this deep, so a deeper one has a cycle.
const DEPTH_MAX: u32 = 64;
/// Far larger than any page that etcd writes.
const PAGE_BYTES_MAX: u64 = 1 << 30;
const PAGE_SIZES: std::ops::RangeInclusive<u32> = 9..=20;

fn number<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("as many bytes as were asked for")
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(number(bytes, at))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(number(bytes, at))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(number(bytes, at))
}

fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// A meta page (page 0 or 1). The newer valid one is used.
#[derive(Debug, Clone, Copy)]
struct Meta {
    page_size: u32,
    root: u64,
    /// The high-water mark: one past the last allocated page.
    end: u64,
    transaction: u64,
}

impl Meta {
    fn read(page: &[u8]) -> Option<Meta> {
        let bytes = page.get(HEADER_BYTES..HEADER_BYTES + 64)?;
        let is_valid =
            u32_at(bytes, 0) == MAGIC && u32_at(bytes, 4) == VERSION && u64_at(bytes, 56) == fnv(&bytes[..56]);
        let page_size = u32_at(bytes, 8);
        let meta = Meta { page_size, root: u64_at(bytes, 16), end: u64_at(bytes, 40), transaction: u64_at(bytes, 48) };
        (is_valid && PAGE_SIZES.map(|bits| 1 << bits).any(|size: u32| size == page_size)).then_some(meta)
    }
}

/// A database file whose pages are read on demand. It needs no lock and no write access.
#[derive(Debug)]
pub struct BoltFile {
    file: File,
    meta: Meta,
}

impl BoltFile {
    pub fn open(file: File) -> anyhow::Result<BoltFile> {
        let bytes = file.metadata()?.len();
        let mut start = vec![0; bytes.min(2 << PAGE_SIZES.end()) as usize];
        file.read_exact_at(&mut start, 0)?;
        // The second meta page's offset is the page size, which is unknown if the first is damaged, so try every size.
        let second = |bits: u32| Meta::read(start.get(1 << bits..)?).filter(|meta| meta.page_size == 1 << bits);
        let newest = Meta::read(&start).into_iter().chain(PAGE_SIZES.filter_map(second));
        let meta = newest.max_by_key(|meta| meta.transaction).context("the file is not an etcd database")?;
        ensure!(meta.end.saturating_mul(meta.page_size.into()) <= bytes, "the file is truncated");
        Ok(BoltFile { file, meta })
    }

    /// The root bucket, which contains the named buckets.
    pub fn root(&self) -> Bucket {
        Bucket::Tree(self.meta.root)
    }

    /// Reads a page with its overflow pages.
    fn page(&self, id: u64) -> anyhow::Result<Vec<u8>> {
        let size = u64::from(self.meta.page_size);
        ensure!((2..self.meta.end).contains(&id), "reference to page {id}, which doesn't exist");
        let mut page = vec![0; size as usize];
        self.file.read_exact_at(&mut page, id * size)?;
        let overflow = u64::from(u32_at(&page, 12));
        if overflow > 0 {
            let is_in_bounds = id + overflow < self.meta.end && (overflow + 1) * size <= PAGE_BYTES_MAX;
            ensure!(is_in_bounds, "page {id} extends past the end of the file");
            page.resize((size * (overflow + 1)) as usize, 0);
            self.file.read_exact_at(&mut page[size as usize..], (id + 1) * size)?;
        }
        Ok(page)
    }
}

/// A page whose entries are bounds-checked on access.
struct Page<'a> {
    bytes: &'a [u8],
    id: u64,
}

impl<'a> Page<'a> {
    fn of(bytes: &'a [u8], id: u64) -> anyhow::Result<Page<'a>> {
        let page = Page { bytes, id };
        let is_valid = bytes.len() >= HEADER_BYTES
            && u64_at(bytes, 0) == id
            && [BRANCH, LEAF].contains(&page.flags())
            && HEADER_BYTES + page.count() * ENTRY_BYTES <= bytes.len();
        ensure!(is_valid, "page {id} is corrupt");
        Ok(page)
    }

    fn flags(&self) -> u16 {
        u16_at(self.bytes, 8)
    }

    fn count(&self) -> usize {
        u16_at(self.bytes, 10).into()
    }

    fn slice(&self, at: usize, bytes: u32) -> anyhow::Result<&'a [u8]> {
        let end = at.checked_add(bytes as usize);
        end.and_then(|end| self.bytes.get(at..end)).with_context(|| format!("an entry of page {} is corrupt", self.id))
    }

    fn key(&self, i: usize) -> anyhow::Result<&'a [u8]> {
        let at = HEADER_BYTES + i * ENTRY_BYTES;
        let skip = if self.flags() == LEAF { 4 } else { 0 };
        self.slice(at + u32_at(self.bytes, at + skip) as usize, u32_at(self.bytes, at + skip + 4))
    }

    fn value(&self, i: usize) -> anyhow::Result<&'a [u8]> {
        let at = HEADER_BYTES + i * ENTRY_BYTES;
        let key = u32_at(self.bytes, at + 4) as usize + u32_at(self.bytes, at + 8) as usize;
        self.slice(at + key, u32_at(self.bytes, at + 12))
    }

    fn child(&self, i: usize) -> u64 {
        u64_at(self.bytes, HEADER_BYTES + i * ENTRY_BYTES + 8)
    }
}

/// A bucket: the root page of its tree, or its only page, stored inline in the parent.
#[derive(Debug, Clone)]
pub enum Bucket {
    Tree(u64),
    Inline(Vec<u8>),
}

/// Calls `visit` with an entry's key and value.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> anyhow::Result<()> + 'a;

impl Bucket {
    /// Parses a bucket from its value in the parent bucket.
    pub fn read(value: &[u8]) -> anyhow::Result<Bucket> {
        ensure!(value.len() >= 16, "a bucket is corrupt");
        match u64_at(value, 0) {
            0 => Ok(Bucket::Inline(value[16..].to_vec())),
            root => Ok(Bucket::Tree(root)),
        }
    }

    /// Visits all entries in key order.
    pub fn walk(&self, file: &BoltFile, visit: &mut Visitor) -> anyhow::Result<()> {
        let mut last = None;
        match self {
            Bucket::Tree(id) => walk_subtree(file, *id, DEPTH_MAX, &mut last, visit),
            Bucket::Inline(page) => walk_leaf(&Page::of(page, 0)?, &mut last, visit),
        }
    }
}

/// `last` is the previous key. Requiring ascending keys also stops the traversal of pages that refer to each other.
fn walk_subtree(
    file: &BoltFile,
    id: u64,
    depth: u32,
    last: &mut Option<Vec<u8>>,
    visit: &mut Visitor,
) -> anyhow::Result<()> {
    let bytes = file.page(id)?;
    let page = Page::of(&bytes, id)?;
    if page.flags() == LEAF {
        return walk_leaf(&page, last, visit);
    }
    let Some(depth) = depth.checked_sub(1) else { bail!("page {id} is too deep in its tree") };
    (0..page.count()).try_for_each(|i| walk_subtree(file, page.child(i), depth, last, visit))
}

fn walk_leaf(page: &Page, last: &mut Option<Vec<u8>>, visit: &mut Visitor) -> anyhow::Result<()> {
    for i in 0..page.count() {
        let key = page.key(i)?;
        ensure!(last.as_deref().is_none_or(|last| last < key), "the keys of page {} are out of order", page.id);
        visit(key, page.value(i)?)?;
        *last = Some(key.to_vec());
    }
    Ok(())
}
