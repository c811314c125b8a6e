//! The content of one tree node: entries in key order, with the small ones packed into one buffer. Copying a node on
//! write then copies that buffer, instead of touching a reference count for each entry.
//!
//! A search first compares `heads`: for each key, the eight bytes after the node's common prefix. They are contiguous,
//! so a search loads two or three cache lines instead of one per comparison.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of entries in a node; it has one more just before a split. With 12, a lookup among a million keys
/// takes 1.3 times as long.
pub(super) const NODE_MAX: usize = 24;
const CAPACITY: usize = NODE_MAX + 1;
/// Maximum size of a packed entry, key and value together. A larger entry has its own allocation, which the copies of a
/// node share.
const PACKED_BYTES_MAX: usize = 256;
/// A node's buffer is compacted when it has more unused bytes than this.
const DEAD_BYTES_MAX: usize = 1_024;
/// In [`Slot::value`], marks an entry that has its own allocation.
const OUT_OF_LINE: u16 = u16::MAX;

// Offsets have 16 bits.
const _: () = assert!(CAPACITY * PACKED_BYTES_MAX + DEAD_BYTES_MAX + PACKED_BYTES_MAX < OUT_OF_LINE as usize);

/// A borrowed key and value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    key: &'a [u8],
    value: &'a [u8],
}

impl<'a> Entry<'a> {
    pub fn new(key: &'a [u8], value: &'a [u8]) -> Self {
        Entry { key, value }
    }

    pub fn key(&self) -> &'a [u8] {
        self.key
    }

    pub fn value(&self) -> &'a [u8] {
        self.value
    }

    /// Bytes of key and value.
    pub fn size(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }
}

impl fmt::Debug for Entry<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.key.escape_ascii(), self.value.escape_ascii())
    }
}

/// A value that was replaced or removed.
#[derive(Clone, Copy)]
pub enum Old<'a> {
    /// A packed value, which is cheap to copy.
    Short(&'a [u8]),
    /// A value with its own allocation, which can be shared.
    Long(&'a Long),
}

/// An entry with an allocation of its own. Cloning is cheap.
#[derive(Clone)]
pub struct Long {
    bytes: Arc<[u8]>,
    key_len: usize,
}

impl Long {
    fn new(entry: Entry<'_>) -> Self {
        let mut bytes: Arc<[u8]> = std::iter::repeat_n(0, entry.key.len() + entry.value.len()).collect();
        let buffer = Arc::get_mut(&mut bytes).expect("a new Arc has one owner");
        buffer[..entry.key.len()].copy_from_slice(entry.key);
        buffer[entry.key.len()..].copy_from_slice(entry.value);
        Long { bytes, key_len: entry.key.len() }
    }

    pub fn get(&self) -> Entry<'_> {
        let (key, value) = self.bytes.split_at(self.key_len);
        Entry { key, value }
    }

    #[cfg(test)]
    pub(super) fn watch(&self) -> std::sync::Weak<[u8]> {
        Arc::downgrade(&self.bytes)
    }
}

impl Old<'_> {
    pub fn value(&self) -> &[u8] {
        match self {
            Old::Short(value) => value,
            Old::Long(long) => long.get().value,
        }
    }

    /// Bytes of the value.
    pub(super) fn len(&self) -> usize {
        self.value().len()
    }
}

/// The location of an entry.
#[derive(Clone, Copy, Default)]
struct Slot {
    /// For a packed entry, the offset of the key in `bytes`; the value follows it. Otherwise, the index in `out_of_line`.
    at: u16,
    key: u16,
    value: u16,
}

/// Up to [`NODE_MAX`] entries in key order.
pub(super) struct Packed {
    len: usize,
    /// The length of a prefix that all keys share, not necessarily the longest.
    skip: usize,
    /// The [`head`] of each key.
    heads: [u64; CAPACITY],
    slots: [Slot; CAPACITY],
    bytes: Vec<u8>,
    /// Bytes of `bytes` that no slot points to.
    dead: usize,
    out_of_line: Vec<Long>,
    /// The index after the entry that was inserted last, to recognize ascending inserts.
    pub after_last: u8,
}

/// The eight bytes after `skip`, as a number with the same order. Short keys are padded with zeros, so keys with equal
/// heads may still differ.
fn head(key: &[u8], skip: usize) -> u64 {
    let rest = key.get(skip..).unwrap_or_default();
    let mut bytes = [0; 8];
    match rest.first_chunk::<8>() {
        Some(eight) => bytes = *eight,
        None => bytes[..rest.len()].copy_from_slice(rest),
    }
    u64::from_be_bytes(bytes)
}

pub(super) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl Packed {
    pub(super) fn new() -> Self {
        Packed::with_capacity(0)
    }

    fn with_capacity(bytes: usize) -> Self {
        Packed {
            len: 0,
            skip: 0,
            heads: [0; CAPACITY],
            slots: [Slot::default(); CAPACITY],
            bytes: Vec::with_capacity(bytes),
            dead: 0,
            out_of_line: Vec::new(),
            after_last: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, at: usize) -> Entry<'_> {
        let slot = self.slots[..self.len][at];
        if slot.value == OUT_OF_LINE {
            return self.out_of_line[usize::from(slot.at)].get();
        }
        let key_at = usize::from(slot.at);
        let value_at = key_at + usize::from(slot.key);
        Entry { key: &self.bytes[key_at..value_at], value: &self.bytes[value_at..value_at + usize::from(slot.value)] }
    }

    pub(super) fn key(&self, at: usize) -> &[u8] {
        self.get(at).key
    }

    pub(super) fn old(&self, at: usize) -> Old<'_> {
        let slot = self.slots[..self.len][at];
        if slot.value == OUT_OF_LINE {
            Old::Long(&self.out_of_line[usize::from(slot.at)])
        } else {
            Old::Short(self.get(at).value)
        }
    }

    /// Returns the key's index, or else its insertion point, like `binary_search`.
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        if self.len == 0 {
            return Err(0);
        }
        let prefix = &self.key(0)[..self.skip];
        if !key.starts_with(prefix) {
            return Err(if key < prefix { 0 } else { self.len });
        }
        let wanted = head(key, self.skip);
        let heads = &self.heads[..self.len];
        let mut at = heads.partition_point(|head| *head < wanted);
        while at < self.len && heads[at] == wanted {
            match self.key(at).cmp(key) {
                std::cmp::Ordering::Less => at += 1,
                std::cmp::Ordering::Equal => return Ok(at),
                std::cmp::Ordering::Greater => break,
            }
        }
        Err(at)
    }

    /// Inserts an entry at index `at`. The node must have capacity, and the entry must belong there in key order.
    pub(super) fn insert(&mut self, at: usize, entry: Entry<'_>) {
        let bytes = entry.size() as usize;
        let is_run = at == self.len && at == usize::from(self.after_last) && at > 0;
        if is_run && bytes <= PACKED_BYTES_MAX && self.bytes.capacity() - self.bytes.len() < bytes {
            // Ascending inserts will fill the node, and then leave it alone.
            self.bytes.reserve_exact(bytes * (CAPACITY - self.len));
        }
        let slot = self.store(entry);
        self.insert_slot(at, entry.key, slot);
        self.after_last = at as u8 + 1;
    }

    fn insert_slot(&mut self, at: usize, key: &[u8], slot: Slot) {
        assert!(self.len < CAPACITY && at <= self.len, "a node has room for one more than it may keep");
        let skip = if self.len == 0 { key.len() } else { common_prefix_len(key, &self.key(0)[..self.skip]) };
        self.skip_to(skip);
        self.heads.copy_within(at..self.len, at + 1);
        self.slots.copy_within(at..self.len, at + 1);
        self.heads[at] = head(key, skip);
        self.slots[at] = slot;
        self.len += 1;
    }

    pub(super) fn push(&mut self, entry: Entry<'_>) {
        self.insert(self.len, entry);
    }

    /// Replaces the value at index `at`.
    pub(super) fn set_value(&mut self, at: usize, entry: Entry<'_>) {
        let slot = self.slots[..self.len][at];
        let key_len = entry.key.len();
        if slot.value != OUT_OF_LINE && entry.value.len() <= usize::from(slot.value) {
            let value_at = usize::from(slot.at) + key_len;
            self.bytes[value_at..value_at + entry.value.len()].copy_from_slice(entry.value);
            self.dead += usize::from(slot.value) - entry.value.len();
            self.slots[at].value = entry.value.len() as u16;
        } else {
            self.release(slot);
            self.slots[at] = self.store(entry);
        }
        self.compact_if_needed();
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.release(self.slots[..self.len][at]);
        self.heads.copy_within(at + 1..self.len, at);
        self.slots.copy_within(at + 1..self.len, at);
        self.len -= 1;
        self.compact_if_needed();
    }

    /// Takes the entries from `cut` on.
    pub(super) fn split_off(&mut self, cut: usize) -> Packed {
        let right = self.part(cut..self.len);
        // A copy has no unused space. After ascending inserts, this half is never written again.
        *self = Packed { after_last: self.after_last, ..self.part(0..cut) };
        right
    }

    pub(super) fn truncate(&mut self, len: usize) {
        while self.len > len {
            self.len -= 1;
            self.release(self.slots[self.len]);
        }
        if len > 0 {
            self.skip_to(common_prefix_len(self.key(0), self.key(len - 1)));
        }
        self.compact_if_needed();
    }

    fn skip_to(&mut self, skip: usize) {
        if skip != self.skip {
            for at in 0..self.len {
                self.heads[at] = head(self.key(at), skip);
            }
            self.skip = skip;
        }
    }

    /// Appends a range of `other`'s entries, whose keys must all be greater than this node's.
    pub(super) fn append(&mut self, other: &Packed, range: Range<usize>) {
        for at in range {
            let slot = self.store_of(other, at);
            self.insert_slot(self.len, other.key(at), slot);
        }
    }

    /// Copies a range of entries into a new node.
    pub(super) fn part(&self, range: Range<usize>) -> Packed {
        let packed = self.slots[range.clone()].iter().filter(|slot| slot.value != OUT_OF_LINE);
        let bytes: usize = packed.map(|slot| usize::from(slot.key) + usize::from(slot.value)).sum();
        let mut part = Packed::with_capacity(bytes);
        if !range.is_empty() {
            // In sorted keys, the common prefix of the first and the last is common to all.
            part.skip = common_prefix_len(self.key(range.start), self.key(range.end - 1));
        }
        for at in range {
            let slot = part.store_of(self, at);
            part.heads[part.len] = head(self.key(at), part.skip);
            part.slots[part.len] = slot;
            part.len += 1;
        }
        part
    }

    /// Stores another node's entry. One with an allocation of its own is shared.
    fn store_of(&mut self, other: &Packed, at: usize) -> Slot {
        match other.old(at) {
            Old::Short(_) => self.store(other.get(at)),
            Old::Long(long) => self.store_long(long.clone()),
        }
    }

    fn store(&mut self, entry: Entry<'_>) -> Slot {
        if entry.key.len() + entry.value.len() > PACKED_BYTES_MAX {
            return self.store_long(Long::new(entry));
        }
        let at = self.bytes.len() as u16;
        if self.bytes.capacity() - self.bytes.len() < entry.size() as usize {
            // Doubling would leave a quarter of the memory unused.
            self.bytes.reserve_exact(entry.size() as usize + self.bytes.len() / 8);
        }
        self.bytes.extend_from_slice(entry.key);
        self.bytes.extend_from_slice(entry.value);
        Slot { at, key: entry.key.len() as u16, value: entry.value.len() as u16 }
    }

    fn store_long(&mut self, long: Long) -> Slot {
        self.out_of_line.push(long);
        Slot { at: (self.out_of_line.len() - 1) as u16, key: 0, value: OUT_OF_LINE }
    }

    /// Releases the storage that this slot points to.
    fn release(&mut self, slot: Slot) {
        if slot.value != OUT_OF_LINE {
            self.dead += usize::from(slot.key) + usize::from(slot.value);
            return;
        }
        self.out_of_line.swap_remove(usize::from(slot.at));
        let moved = self.out_of_line.len() as u16;
        if let Some(other) =
            self.slots[..self.len].iter_mut().find(|other| other.value == OUT_OF_LINE && other.at == moved)
        {
            other.at = slot.at;
        }
    }

    fn compact_if_needed(&mut self) {
        if self.dead > DEAD_BYTES_MAX {
            *self = self.clone();
        }
    }
}

impl Clone for Packed {
    /// Compacts the buffer and reserves space for one more entry, because a node is only cloned to be written.
    fn clone(&self) -> Self {
        let live = self.bytes.len() - self.dead;
        let mut bytes = Vec::with_capacity(live + live.div_ceil(self.len.max(1)));
        let mut slots = self.slots;
        if self.dead == 0 {
            bytes.extend_from_slice(&self.bytes);
        } else {
            for slot in slots[..self.len].iter_mut().filter(|slot| slot.value != OUT_OF_LINE) {
                let at = usize::from(slot.at);
                slot.at = bytes.len() as u16;
                bytes.extend_from_slice(&self.bytes[at..at + usize::from(slot.key) + usize::from(slot.value)]);
            }
        }
        Packed { bytes, slots, dead: 0, out_of_line: self.out_of_line.clone(), ..*self }
    }
}

#[cfg(test)]
impl Packed {
    /// Asserts the node's invariants.
    pub(super) fn check_invariants(&self) {
        let slots = &self.slots[..self.len];
        for at in 0..self.len {
            assert_eq!(self.heads[at], head(self.key(at), self.skip));
            assert!(at == 0 || self.key(at - 1) < self.key(at), "keys out of order");
            assert_eq!(common_prefix_len(self.key(at), self.key(0)).min(self.skip), self.skip);
        }
        let live = slots.iter().filter(|slot| slot.value != OUT_OF_LINE).map(|slot| slot.key + slot.value);
        assert_eq!(live.map(usize::from).sum::<usize>() + self.dead, self.bytes.len());
        assert!(self.dead <= DEAD_BYTES_MAX);
        let mut out_of_line: Vec<u16> =
            slots.iter().filter(|slot| slot.value == OUT_OF_LINE).map(|slot| slot.at).collect();
        out_of_line.sort_unstable();
        assert!(out_of_line.into_iter().map(usize::from).eq(0..self.out_of_line.len()), "each has one slot");
    }
}
