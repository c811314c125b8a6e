//! Writes a bbolt database file, etcd's storage format: one B+ tree of pages per bucket. The file is written
//! sequentially, so it can be streamed, and one writer can resume where another stopped. All numbers are little-endian.
//!
//! | what | bytes |
//! |---|---|
//! | page header | id 8, flags 2, count 2, overflow 4 (the number of continuation pages) |
//! | leaf element | flags 4 (1: a bucket), position 4 (from here), length of the key 4, of the value 4 |
//! | branch element | position 4, length of the key 4, page 8 |
//! | pages 0 and 1 | magic 4, version 4, page size 4, flags 4, root 16, freelist 8, pages 8, transaction 8, FNV-1a of them 8 |
//! | a bucket's value | root 8, sequence 8; with root 0 its only page follows, without an id |

use prost::Message;

pub const PAGE_BYTES: usize = 4096;
const HEAD_BYTES: usize = 16;
const ENTRY_BYTES: usize = 16;
/// Children of a branch: few, because those without a branch yet are kept from one writer to the next.
const CHILDREN: usize = 32;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;

/// Pages 0 and 1, of a file with so many pages. The last one is the root.
pub fn first_pages(pages: u64) -> Vec<u8> {
    const MAGIC: u32 = 0xED0C_DAED;
    const VERSION: u32 = 2;
    // bbolt finds the free pages when it opens the file. etcd's own files don't list them either.
    const NO_FREELIST: u64 = u64::MAX;
    let mut out = Vec::new();
    for page in [0, 1] {
        let mut meta = [MAGIC, VERSION, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
        meta.extend([pages - 1, 0, NO_FREELIST, pages, page].map(u64::to_le_bytes).as_flattened());
        let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        let hash = meta.iter().fold(0xcbf2_9ce4_8422_2325, add);
        out.extend(head(page, META, 0, 1));
        out.extend(meta);
        out.extend(hash.to_le_bytes());
        out.resize((page as usize + 1) * PAGE_BYTES, 0);
    }
    out
}

fn head(id: u64, flags: u16, count: usize, pages: usize) -> Vec<u8> {
    let (count, overflow) = (count as u16, pages as u32 - 1);
    [&id.to_le_bytes()[..], &flags.to_le_bytes(), &count.to_le_bytes(), &overflow.to_le_bytes()].concat()
}

/// A key and its value, or the first key of a page and the page's number.
#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Level {
    #[prost(message, repeated, tag = "1")]
    children: Vec<Entry>,
}

/// All that a writer needs to go on.
#[derive(Clone, PartialEq, Message)]
pub struct WriterState {
    /// The next page.
    #[prost(uint64, tag = "1")]
    pub next: u64,
    /// Those that are written, with their values.
    #[prost(message, repeated, tag = "2")]
    buckets: Vec<Entry>,
    /// Of the bucket that is being written: at each height the pages without a branch above them.
    #[prost(message, repeated, tag = "3")]
    levels: Vec<Level>,
}

impl WriterState {
    pub fn at_page(next: u64) -> WriterState {
        WriterState { next, ..WriterState::default() }
    }
}

/// Takes the entries of each bucket in the order of their keys.
pub struct Writer {
    pub place: WriterState,
    /// What it has written. None: it only counts pages.
    out: Option<Vec<u8>>,
    leaf: Vec<Entry>,
    leaf_bytes: usize,
}

impl Writer {
    pub fn new(place: WriterState) -> Writer {
        Writer { place, out: Some(Vec::new()), leaf: Vec::new(), leaf_bytes: HEAD_BYTES }
    }

    pub fn counting(place: WriterState) -> Writer {
        Writer { out: None, ..Writer::new(place) }
    }

    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        let bytes = ENTRY_BYTES + key.len() + value.len();
        if self.leaf_bytes + bytes > PAGE_BYTES {
            self.end_leaf();
        }
        self.leaf.push(Entry { key: key.to_vec(), value: value.to_vec() });
        self.leaf_bytes += bytes;
    }

    fn end_leaf(&mut self) {
        let leaf = std::mem::take(&mut self.leaf);
        self.leaf_bytes = HEAD_BYTES;
        if let Some(first) = leaf.first() {
            let id = self.write(LEAF, 0, &leaf);
            self.add(0, first.key.clone(), id);
        }
    }

    /// Puts a page under the next branch of this height.
    fn add(&mut self, height: usize, first: Vec<u8>, id: u64) {
        if self.place.levels.len() == height {
            self.place.levels.push(Level::default());
        }
        if self.place.levels[height].children.len() == CHILDREN {
            self.end_branch(height);
        }
        self.place.levels[height].children.push(Entry { key: first, value: id.to_le_bytes().to_vec() });
    }

    fn end_branch(&mut self, height: usize) {
        let children = std::mem::take(&mut self.place.levels[height].children);
        let id = self.write(BRANCH, 0, &children);
        self.add(height + 1, children[0].key.clone(), id);
    }

    /// The entries since the last bucket were this one's.
    pub fn end_bucket(&mut self, name: &str) {
        self.end_leaf();
        let mut height = 0;
        let value = loop {
            let Some(level) = self.place.levels.get(height) else {
                break [&[0; 16][..], &head(0, LEAF, 0, 1)].concat();
            };
            if height + 1 == self.place.levels.len() && level.children.len() == 1 {
                break [&*level.children[0].value, &[0; 8]].concat();
            }
            self.end_branch(height);
            height += 1;
        };
        self.place.levels.clear();
        self.place.buckets.push(Entry { key: name.into(), value });
    }

    /// The last page, which names the buckets.
    pub fn end_file(&mut self) {
        const BUCKET: u32 = 1;
        let mut buckets = std::mem::take(&mut self.place.buckets);
        buckets.sort_by(|a, b| a.key.cmp(&b.key));
        self.write(LEAF, BUCKET, &buckets);
    }

    /// Where another one goes on, and what this one has written.
    pub fn pause(mut self) -> (WriterState, Vec<u8>) {
        self.end_leaf();
        (self.place, self.out.unwrap_or_default())
    }

    /// `mark`: the flags of a leaf's entries. Returns the page's number.
    fn write(&mut self, flags: u16, mark: u32, entries: &[Entry]) -> u64 {
        let is_leaf = flags == LEAF;
        let data = |entry: &Entry| entry.key.len() + if is_leaf { entry.value.len() } else { 0 };
        let bytes = HEAD_BYTES + entries.iter().map(|entry| ENTRY_BYTES + data(entry)).sum::<usize>();
        let (id, pages) = (self.place.next, bytes.div_ceil(PAGE_BYTES));
        self.place.next += pages as u64;
        let Some(out) = &mut self.out else { return id };
        let end = out.len() + pages * PAGE_BYTES;
        out.extend(head(id, flags, entries.len(), pages));
        let mut position = entries.len() * ENTRY_BYTES;
        for entry in entries {
            let (at, key_bytes) = (position as u32, entry.key.len() as u32);
            if is_leaf {
                let numbers = [mark, at, key_bytes, entry.value.len() as u32];
                out.extend_from_slice(numbers.map(u32::to_le_bytes).as_flattened());
            } else {
                out.extend_from_slice([at, key_bytes].map(u32::to_le_bytes).as_flattened());
                out.extend_from_slice(&entry.value);
            }
            position = position + data(entry) - ENTRY_BYTES;
        }
        for entry in entries {
            out.extend_from_slice(&entry.key);
            out.extend_from_slice(if is_leaf { &entry.value } else { &[] });
        }
        out.resize(end, 0);
        id
    }
}
