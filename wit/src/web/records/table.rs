//! A [`Record`] type with its type parameter erased, so that the code that writes and verifies indexes is compiled once.

use std::any::type_name;

use serde::de::DeserializeOwned;

use super::{Index, Record, encode};
use crate::record_keys::{INDEX, KeyType, RECORD, key_json};

/// Marks a [`Table`] in the module's data. See [`Table::all`].
const MAGIC: (u64, u64) = (0xc7f3_9b1e_85d4_fa62, 0x9ee1_c08b_f75a_d3b9);
/// Longer keys are truncated in messages.
const KEY_CHARS_SHOWN: usize = 100;
/// Each `null` that [`parse`] replaces costs another pass over the record.
const LOST_FLOATS_MAX: usize = 64;

#[repr(C)]
pub(crate) struct Table {
    magic: [u64; 2],
    pub name: &'static str,
    pub key_type: fn() -> &'static str,
    /// [`Record::INDEXES`]
    declared: &'static [&'static str],
    /// Whether the module saves records of this type. A type that is only read may be a projection, without the indexes.
    pub is_saved: bool,
    pub(super) derive: fn(&[u8]) -> Result<Derived, String>,
    #[cfg(target_arch = "wasm32")]
    pub(super) operations: &'static super::exports::Operations,
}

/// What a record type computes from stored JSON.
pub(super) struct Derived {
    pub key: Vec<u8>,
    pub indexes: Vec<Index>,
    /// See [`parse`].
    pub has_lost_floats: bool,
}

impl Derived {
    pub fn of<T: Record>(record: &T) -> Derived {
        Derived { key: encode(&record.key()), indexes: record.indexes(), has_lost_floats: false }
    }
}

impl Table {
    /// The table of a type that the module reads.
    pub fn read<T: Record>() -> &'static Table {
        std::hint::black_box(const { &Table::new::<T>(false) })
    }

    /// The table of a type that the module saves.
    pub fn saved<T: Record>() -> &'static Table {
        std::hint::black_box(const { &Table::new::<T>(true) })
    }

    const fn new<T: Record>(is_saved: bool) -> Table {
        assert!(!T::IS_SQL_ROW, "a SqlAccount is not in the store: read and write it with `Sql`");
        let derive = |json: &[u8]| {
            parse::<T>(json).map(|(record, has_lost_floats)| Derived { has_lost_floats, ..Derived::of(&record) })
        };
        Table {
            magic: [MAGIC.0, MAGIC.1],
            name: T::TABLE,
            key_type: type_name::<T::Key>,
            declared: T::INDEXES,
            is_saved,
            derive,
            #[cfg(target_arch = "wasm32")]
            operations: &super::exports::OPERATIONS,
        }
    }

    /// Finds the tables of all types that the module reads or saves.
    ///
    /// A module doesn't list its record types, and Rust has no static items per generic instance that a linker could
    /// collect. But each use of a type leaves a `Table` in the read-only data, which this searches. Call it before any
    /// other code has run.
    #[cfg(target_arch = "wasm32")]
    pub fn all() -> Vec<&'static Table> {
        unsafe extern "C" {
            /// Defined by the linker: the address of the first data segment.
            static __global_base: u8;
        }
        let start = (&raw const __global_base).expose_provenance().next_multiple_of(align_of::<Table>());
        let addresses = (start..crate::guest::end_of_constants() - size_of::<Table>()).step_by(align_of::<Table>());
        let is_table = |address: &usize| {
            let words = std::ptr::with_exposed_provenance::<u64>(*address);
            // SAFETY: the address is aligned, and all of linear memory is readable.
            unsafe { words.read_volatile() == MAGIC.0 && words.add(1).read_volatile() == MAGIC.1 }
        };
        // SAFETY: the marker has 128 random bits and isn't valid UTF-8, so only `Table::new` puts it into the data.
        addresses.filter(is_table).map(|address| unsafe { &*std::ptr::with_exposed_provenance(address) }).collect()
    }

    /// The store key of a record.
    pub fn record_key(&self, key: &[u8]) -> Vec<u8> {
        [self.name.as_bytes(), &[RECORD], key].concat()
    }

    /// The inverse of [`Table::record_key`].
    pub fn key_of<'k>(&self, record_key: &'k [u8]) -> Option<&'k [u8]> {
        record_key.strip_prefix(self.name.as_bytes())?.strip_prefix(&[RECORD])
    }

    /// The store key of an index entry. With an empty `key`, the prefix of all entries with that value.
    pub fn entry_key(&self, Index { name, value, .. }: &Index, key: &[u8]) -> Vec<u8> {
        [self.name.as_bytes(), &[INDEX], name.as_bytes(), &[0], value, key].concat()
    }

    /// The prefix of all entries of an index.
    pub fn index_prefix(&self, name: &str) -> Vec<u8> {
        [self.name.as_bytes(), &[INDEX], name.as_bytes(), &[0]].concat()
    }

    /// Rejects an index name that a table with declared names doesn't have.
    pub fn check_declared(&self, name: &str) -> Result<(), String> {
        if self.declared.is_empty() || self.declared.contains(&name) {
            return Ok(());
        }
        Err(format!("table {:?} has no index {name:?}; its INDEXES are {:?}", self.name, self.declared))
    }

    /// Formats a primary key for a message.
    pub fn format_key(&self, key: &[u8]) -> String {
        let mut json = key_json(KeyType::of((self.key_type)()).as_ref(), key);
        if let Some((end, _)) = json.char_indices().nth(KEY_CHARS_SHOWN) {
            json.replace_range(end.., "…");
        }
        json
    }

    /// Names a record in a message.
    pub fn record_name(&self, key: &[u8]) -> String {
        format!("record {} of table {:?}", self.format_key(key), self.name)
    }
}

/// Reads a stored record. The flag says that it has `null` in place of a float, which is read as 0: before 0.4.0, `save`
/// stored NaN and infinity like that.
pub(super) fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<(T, bool), String> {
    let mut patched = Vec::new();
    for attempt in 0..=LOST_FLOATS_MAX {
        match serde_json::from_slice(if attempt == 0 { json } else { &patched }) {
            Ok(record) => return Ok((record, attempt > 0)),
            Err(error) => replace_lost_float(json, &mut patched, &error)?,
        }
    }
    Err(format!("it has null in place of more than {LOST_FLOATS_MAX} floats"))
}

fn replace_lost_float(json: &[u8], patched: &mut Vec<u8>, error: &serde_json::Error) -> Result<(), String> {
    let (reason, span) = (error.to_string(), error.column().saturating_sub(4)..error.column());
    let is_float =
        ["f32", "f64"].iter().any(|float| reason.starts_with(&format!("invalid type: null, expected {float} ")));
    if !is_float || error.line() != 1 || json.get(span.clone()) != Some(b"null") {
        return Err(reason);
    }
    if patched.is_empty() {
        patched.extend(json);
    }
    patched[span].copy_from_slice(b" 0.0");
    Ok(())
}
