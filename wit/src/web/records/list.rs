//! Queries over a table. Each is a scan of one key range, so its cost depends on the result's size and not on the
//! table's.
//!
//! A pagination cursor is the store key of the page's last entry, without the list's prefix. It is hexadecimal, so
//! that it needs no percent-encoding.

use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};
use storekey::{Decode, Encode};

use super::readiness::{Readiness, not_ready};
use super::{CHUNK_BYTES, Index, LIMIT_MAX, Record, Table, encode, read};
use crate::guest::{Entry, KeyRange, StoreView};
use crate::record_keys::{from_hex, to_hex};
use crate::web::{Follow, Problem};

/// How many entries [`List::all`] reads per scan.
const CHUNK: u32 = 256;
/// The default page size.
const LIMIT: u32 = 100;

/// A query over a table, in the order of its keys or of an index. Start one with [`StoreView::list`] or
/// [`StoreView::find`].
///
/// ```
/// # use raftlet_machine::web::prelude::*;
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct Order { id: u64, created: u64, name: String }
/// # impl Record for Order {
/// #     const TABLE: &'static str = "orders";
/// #     type Key = u64;
/// #     fn key(&self) -> u64 { self.id }
/// # }
/// # fn ask(store: &Store, from: u64, to: u64, paging: &Paging) -> Result<(), Problem> {
/// let newest = store.list::<Order>().by("created").range(from..to).reversed().page(paging)?;
/// let anns = store.list::<Order>().by("name").starting_with("ann").count();
/// # Ok(())
/// # }
/// ```
pub struct List<'a, T> {
    store: &'a StoreView,
    table: &'static Table,
    readiness: Readiness,
    /// The common prefix of all entries' keys.
    prefix: Vec<u8>,
    /// The keys that the query selects.
    range: KeyRange,
    /// The name of the index whose entries these are. Their values are the keys of records.
    index: Option<&'static str>,
    record: PhantomData<T>,
}

/// Pagination parameters, `?limit=20&after=...`. Extract them with `Query<Paging>` and pass them to [`List::page`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Paging {
    /// The page size: 1 to 1,000, and 100 by default. Other values are clamped.
    pub limit: Option<u32>,
    /// The cursor: [`Page::next`] of the previous page.
    pub after: Option<String>,
}

/// One page of a query's results. If the maximum page size has cut it short, its JSON also has `"limit": 1000`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page<T> {
    /// The records on this page.
    pub items: Vec<T>,
    /// The cursor for the next page, or `None` on the last page.
    pub next: Option<String>,
}

impl<T: Serialize> Serialize for Page<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let is_clamped =
            self.next.is_some() && self.items.len() == LIMIT_MAX as usize && serializer.is_human_readable();
        let mut page = serializer.serialize_struct("Page", 2 + usize::from(is_clamped))?;
        page.serialize_field("items", &self.items)?;
        page.serialize_field("next", &self.next)?;
        if is_clamped {
            page.serialize_field("limit", &LIMIT_MAX)?;
        }
        page.end()
    }
}

impl<'a, T: Record> List<'a, T> {
    pub(super) fn new(store: &'a StoreView) -> Self {
        let table = Table::read::<T>();
        store.verify_for_test(table);
        let (prefix, readiness) = (table.record_key(&[]), Readiness::of(store, table));
        readiness.check_table(table).unwrap_or_else(|reason| not_ready(reason));
        List { store, table, readiness, range: KeyRange::prefix(&prefix), prefix, index: None, record: PhantomData }
    }

    /// Queries an index instead of the primary key. Records are ordered by the index value, then by key.
    ///
    /// # Panics
    /// Unless it is called directly after [`StoreView::list`], or if the table declares its [`Record::INDEXES`] and this
    /// isn't one of them.
    #[must_use]
    pub fn by(self, index: &'static str) -> Self {
        let all_records = KeyRange::prefix(&self.table.record_key(&[]));
        assert!(self.range == all_records, "by({index:?}) must follow directly after list()");
        self.table.check_declared(index).unwrap_or_else(|reason| panic!("{reason}"));
        self.readiness.check_index(self.table, index).unwrap_or_else(|reason| not_ready(reason));
        let prefix = self.table.index_prefix(index);
        List { range: KeyRange::prefix(&prefix), prefix, index: Some(index), ..self }
    }

    /// Selects by key prefix: with keys of type `(String, u32)`, `under("ann")` selects all whose first part is
    /// `"ann"`. The type must match that part of the key. After [`List::by`], it applies to the index value.
    #[must_use]
    pub fn under(mut self, prefix: impl Encode) -> Self {
        self.prefix.extend(encode(&prefix));
        let KeyRange { start, end, .. } = KeyRange::prefix(&self.prefix);
        self.narrow_to(start, end)
    }

    /// Selects a range of keys or index values, such as `from..to` or `from..=to`. For tuples, the leading parts are
    /// enough. The bounds must have the key's exact type: `5_u64..`, not `5..`.
    #[must_use]
    pub fn range<V: Encode>(self, values: impl RangeBounds<V>) -> Self {
        let at = |value: &V| KeyRange::prefix(&[&self.prefix[..], &encode(value)].concat());
        let start = match values.start_bound() {
            Bound::Included(value) => at(value).start,
            Bound::Excluded(value) => at(value).end,
            Bound::Unbounded => None,
        };
        let end = match values.end_bound() {
            Bound::Included(value) => at(value).end,
            Bound::Excluded(value) => at(value).start,
            Bound::Unbounded => None,
        };
        self.narrow_to(start, end)
    }

    /// Selects keys or index values that are strings with this prefix. For tuples, it applies to the first part, or to
    /// the one after [`List::under`].
    #[must_use]
    pub fn starting_with(self, prefix: &str) -> Self {
        let mut text = encode(&prefix);
        assert_eq!(text.pop(), Some(0), "a text ends with a zero");
        let KeyRange { start, end, .. } = KeyRange::prefix(&[&self.prefix[..], &text].concat());
        self.narrow_to(start, end)
    }

    /// Reverses the order.
    #[must_use]
    pub fn reversed(mut self) -> Self {
        self.range = self.range.reversed();
        self
    }

    /// Leaves out the first `count` records in the present order, like SQL's `OFFSET`. It reads none of them, and its
    /// cost hardly depends on their number.
    ///
    /// A module that calls this needs feature level 2.
    #[must_use]
    pub fn skip(mut self, count: u64) -> Self {
        if let Some(last) = count.checked_sub(1) {
            self.range = match nth_key(self.store, self.range.clone(), last) {
                Some(key) => beyond(self.range, &key),
                None => KeyRange { end: self.range.start.clone(), ..self.range },
            };
        }
        self
    }

    fn narrow_to(mut self, start: Option<Vec<u8>>, end: Option<Vec<u8>>) -> Self {
        self.range.start = self.range.start.max(start);
        self.range.end = [self.range.end, end].into_iter().flatten().min();
        self
    }

    /// Returns the number of matching records. The cost doesn't depend on that number.
    ///
    /// A module that calls this needs feature level 2.
    pub fn count(&self) -> u64 {
        self.store.count(&self.range)
    }

    /// Returns the first matching record.
    pub fn first(&self) -> Option<T> {
        self.entries(self.range.clone(), 1).find_map(|entry| self.record(&entry))
    }

    /// Returns all matching records. If there may be many, use [`List::page`].
    pub fn all(&self) -> Vec<T> {
        self.entries(self.range.clone(), CHUNK).filter_map(|entry| self.record(&entry)).collect()
    }

    /// Iterates over the primary keys of the matching records, without reading the records.
    ///
    /// A module that calls this needs feature level 2.
    ///
    /// # Panics
    /// If a stored key is not a valid `T::Key`.
    pub fn keys(&self) -> impl Iterator<Item = T::Key> + use<'a, T>
    where
        T::Key: Decode,
    {
        let (store, table, is_index) = (self.store, self.table, self.index.is_some());
        let head_bytes = if is_index { u32::MAX } else { 0 };
        let entries = chunks(self.range.clone(), move |range| store.scan_heads(range, CHUNK, CHUNK_BYTES, head_bytes));
        entries.map(move |entry| {
            let key = table.key_of(if is_index { &entry.value } else { &entry.key }).unwrap_or_default();
            storekey::decode(key)
                .unwrap_or_else(|reason| panic!("{} has an invalid key: {reason}", table.record_name(key)))
        })
    }

    /// Returns one page of matching records.
    ///
    /// # Errors
    /// Status 400 if `paging.after` is not a valid cursor.
    pub fn page(&self, paging: &Paging) -> Result<Page<T>, Problem> {
        let (items, has_more) = self.read_page(paging)?;
        let next = items.last().filter(|_| has_more).map(|(after, _)| after.clone());
        Ok(Page { items: items.into_iter().map(|(_, item)| item).collect(), next })
    }

    /// Returns the next records of an append-only list, as a change feed. Respond with `(follow, Json(items))`, and
    /// subscribers receive every record.
    ///
    /// # Errors
    /// Status 400 if `paging.after` is not a valid cursor.
    ///
    /// # Panics
    /// If the list is reversed.
    pub fn feed(&self, paging: &Paging) -> Result<(Follow, Vec<T>), Problem> {
        assert!(!self.range.descending, "a feed can't be reversed");
        let (items, _) = self.read_page(paging)?;
        let last = items.last().map(|(after, _)| after).or(paging.after.as_ref());
        let follow = Follow(format!("after={}", last.map_or("", |after| after)));
        Ok((follow, items.into_iter().map(|(_, item)| item).collect()))
    }

    /// Returns a page's records, each with its cursor, and whether more follow.
    fn read_page(&self, paging: &Paging) -> Result<(Vec<(String, T)>, bool), Problem> {
        let limit = paging.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
        let mut range = self.range.clone();
        // An empty feed has an empty cursor.
        if let Some(after) = paging.after.as_deref().filter(|after| !after.is_empty()) {
            let after = from_hex(after)
                .ok_or_else(|| Problem::bad_request("after must be the cursor (next) of a previous page"))?;
            range = beyond(range, &[&self.prefix[..], &after].concat());
        }
        // One more shows that there is a next page.
        let mut entries = self.entries(range, limit + 1);
        let named = |entry: Entry| Some((to_hex(&entry.key[self.prefix.len()..]), self.record(&entry)?));
        let items = entries.by_ref().filter_map(named).take(limit as usize).collect::<Vec<_>>();
        let is_full = items.len() == limit as usize;
        Ok((items, is_full && entries.any(|entry| self.index.is_none() || self.store.get(&entry.value).is_some())))
    }

    /// Iterates lazily over a range, `chunk` entries per scan.
    fn entries(&self, range: KeyRange, chunk: u32) -> impl Iterator<Item = Entry> {
        chunks(range, move |range| self.store.scan(range, chunk, CHUNK_BYTES))
    }

    /// Returns `None` for an index entry that an earlier SDK has left behind.
    fn record(&self, entry: &Entry) -> Option<T> {
        let Some(index) = self.index else {
            return Some(read(self.table, self.table.key_of(&entry.key)?, &entry.value));
        };
        let record: T = read(self.table, self.table.key_of(&entry.value)?, &self.store.get(&entry.value)?);
        (!is_obsolete(self.store, self.table, index, entry, &record.indexes())).then_some(record)
    }
}

/// Whether the entry's record, which has these `indexes`, has moved to another place in the index `name`. Such entries
/// remain where no maintenance has run: below feature level 4, after a migration that changed an index.
fn is_obsolete(store: &StoreView, table: &Table, name: &str, entry: &Entry, indexes: &[Index]) -> bool {
    let key = table.key_of(&entry.value).unwrap_or_default();
    let mut own = indexes.iter().filter(|index| index.name == name).map(|index| table.entry_key(index, key));
    own.clone().all(|own| own != entry.key) && own.any(|own| store.get(&own).is_some())
}

fn chunks(mut range: KeyRange, scan: impl Fn(&KeyRange) -> Vec<Entry>) -> impl Iterator<Item = Entry> {
    let next = move || {
        let entries = scan(&range);
        range = beyond(range.clone(), &entries.last()?.key);
        Some(entries)
    };
    std::iter::from_fn(next).flatten()
}

/// Returns the key at a position in scan order. The store counts keys in constant time, so this bisects the key space.
fn nth_key(store: &StoreView, mut range: KeyRange, mut position: u64) -> Option<Vec<u8>> {
    /// Scanning this many keys costs about as much as a few rounds of bisection.
    const SCANNED_MAX: u64 = 32;
    let heads =
        |range: &KeyRange, limit| store.scan_heads(range, limit, u32::MAX, 0).into_iter().map(|entry| entry.key);
    while position >= SCANNED_MAX {
        let (first, last) = (heads(&range, 1).next()?, heads(&range.clone().reversed(), 1).next()?);
        let (low, high) = if range.descending { (last, first) } else { (first, last) };
        // The keys differ first at this byte. `middle` is greater than `low`, and not greater than `high`.
        let at = (0..high.len()).find(|at| low.get(*at) != high.get(*at))?;
        let byte = low.get(at).map_or(0, |low| low + 1).midpoint(high[at]);
        let middle = Some([&high[..at], &[byte]].concat());
        let (below, above) = (KeyRange { end: middle.clone(), ..range.clone() }, KeyRange { start: middle, ..range });
        let (front, back) = if range.descending { (above, below) } else { (below, above) };
        (range, position) = match position.checked_sub(store.count(&front)) {
            Some(rest) => (back, rest),
            None => (front, position),
        };
    }
    heads(&range, position as u32 + 1).nth(position as usize)
}

/// Narrows a range to the keys after `key` in scan order.
fn beyond(range: KeyRange, key: &[u8]) -> KeyRange {
    if range.descending { range.before(key) } else { range.after(key) }
}
