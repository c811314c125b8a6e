//! The store interface that modules run against. `state/` implements it, and `guest/` calls it.

use std::any::Any;

/// The order of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    Ascending,
    Descending,
}

/// Keys from `start` (inclusive) to `end` (exclusive). An absent bound is open; an empty range is no error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyRange<'a> {
    pub start: Option<&'a [u8]>,
    pub end: Option<&'a [u8]>,
    pub order: Order,
}

/// A read-only store. It is `Any` so that the caller can downcast it to its own type after a run.
pub trait ReadStore: Any + Send {
    fn get(&self, key: &[u8]) -> Option<&[u8]>;

    /// Iterates over the entries in the range, in its order. Lazy, so that the caller can stop when fuel runs out.
    fn scan<'a>(&'a self, range: KeyRange<'a>) -> Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a>;

    /// How many keys are in the range.
    fn count(&self, range: KeyRange<'_>) -> u64 {
        self.scan(range).count() as u64
    }

    /// Bytes of all keys and values.
    fn bytes(&self) -> u64 {
        let all = KeyRange { start: None, end: None, order: Order::Ascending };
        self.scan(all).map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    /// Attributes the following reads to the query at this position in the batch.
    fn begin_query(&self, _position: u32) {}
}

/// The first 8 bytes of a value, as a little-endian number with zeros for missing bytes.
pub fn head(value: &[u8]) -> u64 {
    let mut head = [0; size_of::<u64>()];
    let length = value.len().min(head.len());
    head[..length].copy_from_slice(&value[..length]);
    u64::from_le_bytes(head)
}

/// A store that commands write. Reads see the writes before them.
pub trait CommandStore: ReadStore {
    /// Returns the [`head`] of the previous value, if the key existed.
    fn set(&mut self, key: &[u8], value: &[u8]) -> Option<u64>;

    /// Returns true if the key existed.
    fn delete(&mut self, key: &[u8]) -> bool;

    /// Returns the number of deleted keys.
    fn delete_range(&mut self, range: KeyRange<'_>) -> u64;

    /// Starts a command: [`CommandStore::rollback`] no longer undoes earlier writes.
    fn begin(&mut self);

    /// Undoes all writes since the last [`CommandStore::begin`], or since the store was made.
    fn rollback(&mut self);

    /// Undoes all writes since the store was made.
    fn discard(&mut self);

    /// How much the store has grown since it was made, plus the size of the key of each write.
    fn growth(&self) -> i64 {
        0
    }
}
