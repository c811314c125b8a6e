//! Index maintenance: makes the stored index entries match `indexes()` of the running code. The host starts it after each
//! deployment and restore, and runs it in steps between commands (the export `maintenance` of the contract).
//!
//! Each table is checked in two phases. *Build* visits every record and adds its missing entries. *Sweep* visits every
//! entry, one index after the other, and deletes those that their record doesn't produce. Commands keep the entries of
//! the records that they write correct, so one pass is enough.
//!
//! The sweep parses a record once for each of its entries. To save that, it first compares a checksum of the stored entries
//! with one from the build phase. They match unless there is an obsolete entry, or a command has changed one meanwhile.
//!
//! An index with a mismatch is blocked until its sweep has ended (`readiness.rs`). To know that from the first moment,
//! [`start`] gets the findings of the host's rehearsal, and `written.rs` checks the later writes. Without a rehearsal, only indexes that have no entries yet are blocked
//! in advance.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use serde::{Deserialize, Serialize};

use super::findings::Findings;
use super::readiness::Readiness;
use super::table::{Derived, Table};
use super::write::{checked_entry_key, note_entry, note_key};
use crate::guest::{Entry, KeyRange, Store, StoreView};
use crate::record_keys::INDEX;

/// Entries per scan.
const CHUNK: u32 = 256;
/// Notes take space, and a deployment with the wrong format can make every record unreadable. The entries of further
/// unreadable records outlive their record until the next verification; queries skip them.
const NOTES_MAX: u64 = 1_000;

/// The payload of the panic that stops a verification because a record's entry can't be stored.
pub(super) struct Unindexable(pub String);

/// How much one step may do.
#[derive(Clone, Copy)]
pub(super) struct Budget {
    /// Records and index entries.
    pub items: u32,
    /// Bytes of JSON to parse.
    pub bytes: u32,
}

impl Budget {
    /// A few milliseconds, and at most about a fifth of a batch's default fuel.
    pub const STEP: Budget = Budget { items: 4_096, bytes: 1 << 20 };

    pub fn is_left(self) -> bool {
        self.items > 0 && self.bytes > 0
    }

    pub fn spend(&mut self, items: usize, bytes: usize) {
        self.items = self.items.saturating_sub(items as u32);
        self.bytes = self.bytes.saturating_sub(bytes as u32);
    }
}

/// The position and the findings of a verification. The host stores it between the steps.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Cursor {
    /// The tables, in the order in which they are checked.
    tables: Vec<Findings>,
    /// How many of them are done.
    done: usize,
    has_begun: bool,
    /// The indexes of the current table that remain to be swept, last first. `None` in the build phase.
    sweeping: Option<Vec<String>>,
    /// The checksum of the current index so far. `None` once it has turned out that its entries must be checked one by one.
    checksum: Option<u64>,
    /// Why an entry can't be stored. It is reported at the end, so that all other indexes become ready.
    failure: Option<String>,
    /// The last record or entry that was checked.
    after: Option<Vec<u8>>,
    /// The last valid entry of a unique index: the store key without the primary key, and the primary key.
    previous: Option<(Vec<u8>, Vec<u8>)>,
    /// The changes and warnings of the rehearsal, which are shown until this verification has its own.
    rehearsed: Option<(Vec<String>, Vec<String>)>,
}

impl Cursor {
    pub fn is_done(&self) -> bool {
        self.done == self.tables.len() && self.failure.is_none()
    }

    /// The changes and the warnings.
    pub fn messages(&self) -> (Vec<String>, Vec<String>) {
        let all = |of: fn(&Findings) -> Vec<String>| self.tables.iter().flat_map(of).collect();
        let own = || (all(Findings::changes), all(Findings::warnings));
        self.rehearsed.clone().filter(|_| !self.is_done()).unwrap_or_else(own)
    }
}

/// The types that define a table's indexes: those that the module saves or, if there are none, those that it reads.
pub(super) fn types_of(tables: &[&'static Table], name: &str) -> Vec<&'static Table> {
    let named = tables.iter().copied().filter(|table| table.name == name);
    let is_saved = named.clone().any(|table| table.is_saved);
    named.filter(|table| table.is_saved == is_saved).collect()
}

/// Decides which indexes can be used until they are verified. `is_same_code` says that neither the code nor the data has
/// been replaced, so that no index can be new. `is_incomplete` says that the rehearsal has failed or run out of time.
pub(super) fn start(
    store: &mut Store,
    tables: &[&'static Table],
    (is_same_code, is_migrating, is_incomplete): (bool, bool, bool),
    rehearsal: Option<&Cursor>,
) -> Cursor {
    let mut cursor = Cursor { rehearsed: rehearsal.map(Cursor::messages), ..Cursor::default() };
    for table in tables {
        if cursor.tables.iter().any(|known| known.table == table.name) {
            continue;
        }
        let is_empty = |prefix: &[u8]| store.scan(&KeyRange::prefix(prefix), 1, 1).is_empty();
        // A migration may fill a table that is empty now.
        if !is_migrating && is_empty(&table.record_key(&[])) && is_empty(&[table.name.as_bytes(), &[INDEX]].concat()) {
            continue;
        }
        let mut existing = stored_indexes(store, table);
        cursor.tables.push(Findings {
            table: table.name.into(),
            stored_indexes: existing.clone(),
            ..Findings::default()
        });
        // What an interrupted verification has blocked stays blocked.
        let mut readiness = Readiness::of(store, table);
        let rehearsed = rehearsal.and_then(|rehearsal| {
            let at = rehearsal.tables.iter().position(|findings| findings.table == table.name)?;
            Some((&rehearsal.tables[at], at < rehearsal.done))
        });
        if let Some((findings, _)) = rehearsed {
            findings.indexes.iter().filter(|index| index.is_affected()).for_each(|index| readiness.block(&index.name));
            readiness.is_rekeying |= findings.is_rekeyed;
        }
        readiness.is_rekeying &= is_migrating;
        let is_known =
            is_same_code || rehearsed.is_some_and(|(findings, is_complete)| is_complete && findings.records > 0);
        if !is_known && !is_empty(&table.record_key(&[])) {
            // An index that the rehearsal hasn't checked may have changed.
            existing.retain(|name| {
                !is_incomplete && readiness.trusted.as_ref().is_none_or(|trusted| trusted.contains(name))
            });
            readiness.trusted = Some(existing);
        }
        readiness.store(store, table);
    }
    cursor
}

/// Continues a verification. Any migration has ended.
pub(super) fn step(store: &mut Store, tables: &[&'static Table], cursor: &mut Cursor, mut budget: Budget) {
    if let Some(reason) = cursor.failure.take_if(|_| cursor.done == cursor.tables.len()) {
        std::panic::panic_any(Unindexable(reason));
    }
    if !std::mem::replace(&mut cursor.has_begun, true) {
        for findings in &mut cursor.tables {
            let table = types_of(tables, &findings.table)[0];
            let mut readiness = Readiness::of(store, table);
            findings.is_rekeyed = std::mem::take(&mut readiness.is_rekeying);
            readiness.has_unchecked = false;
            readiness.blocked.iter().for_each(|name| findings.index(name).was_blocked = true);
            readiness.store(store, table);
            store.delete_range(&KeyRange::prefix(&note_key(table, &[])));
        }
        // Tables with blocked indexes first.
        let (mut first, rest): (Vec<_>, Vec<_>) = cursor.tables.drain(..).partition(|own| !own.indexes.is_empty());
        first.extend(rest);
        cursor.tables = first;
    }
    while budget.is_left() && cursor.done < cursor.tables.len() {
        let findings = &mut cursor.tables[cursor.done];
        let types = types_of(tables, &findings.table);
        let (table, readiness) = (types[0], Readiness::of(store, types[0]));
        let mut pass = Pass { store, table, types: &types, findings, readiness, budget, failure: &mut cursor.failure };
        match &mut cursor.sweeping {
            None if pass.visit(&table.record_key(&[]), &mut cursor.after, Pass::build) => {
                (cursor.sweeping, cursor.checksum) = (Some(pass.indexes_to_sweep()), Some(0));
            }
            None => {}
            Some(indexes) => match indexes.last() {
                Some(name) => {
                    let (prefix, index) = (table.index_prefix(name), pass.findings.index(name));
                    let (expected, has_failed) = (index.checksum, index.has_failed);
                    // Duplicates are only found by looking at the entries.
                    let is_swept = match cursor.checksum.as_mut().filter(|_| !index.is_unique) {
                        Some(sum) => {
                            let add = |_: &mut Pass<'_>, entry: &Entry| {
                                *sum = sum.wrapping_add(hash(&entry.key, &entry.value))
                            };
                            let has_ended = pass.visit(&prefix, &mut cursor.after, add);
                            has_ended && cursor.checksum.take() == Some(expected)
                        }
                        None => {
                            let sweep =
                                |pass: &mut Pass<'_>, entry: &Entry| pass.sweep(name, entry, &mut cursor.previous);
                            pass.visit(&prefix, &mut cursor.after, sweep)
                        }
                    };
                    if is_swept {
                        pass.readiness.blocked.retain(|blocked| blocked != name || has_failed);
                        cursor.checksum = Some(0);
                        indexes.pop();
                    }
                }
                None => {
                    pass.readiness.blocked.retain(|name| pass.findings.index(name).has_failed);
                    (cursor.sweeping, cursor.previous, cursor.done) = (None, None, cursor.done + 1);
                }
            },
        }
        budget = pass.budget;
        pass.readiness.store(pass.store, table);
    }
}

/// Verifies a table at once, for a test host.
#[cfg(not(target_arch = "wasm32"))]
pub(crate) fn verify_now(store: &mut Store, table: &'static Table) {
    let mut cursor = start(store, &[table], (true, false, false), None);
    while !cursor.is_done() {
        step(store, &[table], &mut cursor, Budget::STEP);
    }
}

fn hash(entry_key: &[u8], record_key: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((entry_key, record_key))
}

/// The names of the indexes that have entries.
fn stored_indexes(store: &StoreView, table: &Table) -> Vec<String> {
    let prefix = [table.name.as_bytes(), &[INDEX]].concat();
    let (mut names, mut range) = (Vec::new(), KeyRange::prefix(&prefix).before(&[&prefix[..], &[0xff]].concat()));
    while let Some(Entry { key, .. }) = store.scan(&range, 1, 1).pop() {
        let name = key[prefix.len()..].split(|byte| *byte == 0).next().unwrap_or_default();
        names.extend(str::from_utf8(name).map(String::from));
        range.start = Some([&prefix, name, &[1]].concat());
    }
    names
}

/// The work on one table in one step.
struct Pass<'a> {
    store: &'a mut Store,
    table: &'static Table,
    types: &'a [&'static Table],
    findings: &'a mut Findings,
    readiness: Readiness,
    budget: Budget,
    failure: &'a mut Option<String>,
}

impl Pass<'_> {
    /// Checks the keys with this prefix that follow `after`, while the budget lasts. Returns whether it has reached the end.
    fn visit(&mut self, prefix: &[u8], after: &mut Option<Vec<u8>>, mut check: impl FnMut(&mut Self, &Entry)) -> bool {
        while self.budget.is_left() {
            let range = after.iter().fold(KeyRange::prefix(prefix), |range, key| range.after(key));
            let entries = self.store.scan(&range, CHUNK.min(self.budget.items), self.budget.bytes);
            if entries.is_empty() {
                *after = None;
                return true;
            }
            for entry in entries {
                check(self, &entry);
                self.budget.spend(1, entry.key.len());
                *after = Some(entry.key);
                if !self.budget.is_left() {
                    break;
                }
            }
        }
        false
    }

    /// What each type that can read the record computes. Types that put it at its stored key take precedence.
    fn derive(&mut self, key: &[u8], json: &[u8]) -> Result<Vec<Derived>, String> {
        #[cfg(target_arch = "wasm32")]
        super::exports::set_current_record(self.table, key);
        self.budget.spend(0, json.len() * self.types.len());
        let (mut all, mut failure) = (Vec::new(), String::new());
        for table in self.types {
            match (table.derive)(json) {
                Ok(derived) => all.push(derived),
                Err(reason) => failure = reason,
            }
        }
        if all.iter().any(|derived| derived.key == key) {
            all.retain(|derived| derived.key == key);
        }
        if all.is_empty() { Err(failure) } else { Ok(all) }
    }

    fn build(&mut self, Entry { key: at, value: json }: &Entry) {
        let (table, key) = (self.table, self.table.key_of(at).expect("it has the prefix"));
        self.findings.records += 1;
        let all = match self.derive(key, json) {
            Ok(all) => all,
            Err(reason) => {
                let reason: String = reason.chars().take(200).collect();
                return self.findings.unreadable.add(|| format!("key {}: {reason}", table.format_key(key)));
            }
        };
        let example = || format!("key {}", table.format_key(key));
        if all[0].key != key {
            if self.is_copy(&all[0].key, json) {
                self.findings.copies_removed += 1;
                self.store.delete(at);
                return;
            }
            self.findings.misplaced.add(example);
        }
        if all[0].has_lost_floats {
            self.findings.lost_floats.add(example);
        }
        let (mut is_disputed, mut seen) = (false, BTreeSet::new());
        for index in all.iter().flat_map(|derived| &derived.indexes) {
            let findings = self.findings.index(index.name);
            (findings.is_defined, findings.is_unique) = (true, findings.is_unique || index.is_unique);
            // It isn't known which of several types has saved the record.
            if table.is_saved && all.len() > 1 && !all.iter().all(|derived| derived.indexes.contains(index)) {
                is_disputed = true;
                continue;
            }
            let mut checked = self.types.iter().map(|table| checked_entry_key(table, index, key));
            let first = checked.next().expect("a table has a type");
            let entry = match checked.fold(first, Result::or) {
                Ok(entry) => entry,
                Err(reason) => {
                    self.failure.get_or_insert_with(|| format!("{}: {reason}", table.record_name(key)));
                    findings.has_failed = true;
                    self.readiness.block(index.name);
                    continue;
                }
            };
            let hash = hash(&entry, at);
            if seen.insert(hash) {
                findings.checksum = findings.checksum.wrapping_add(hash);
            }
            self.budget.spend(1, entry.len());
            if self.store.get(&entry).as_ref() != Some(at) {
                self.store.set(&entry, at);
                findings.added += 1;
                self.readiness.block(index.name);
            }
        }
        if is_disputed {
            self.findings.disputed.add(example);
        }
    }

    /// Whether the same JSON is stored under the record's proper key. A key that consists of default values doesn't
    /// count: it would be the same for all records of a type whose key isn't serialized.
    fn is_copy(&self, proper_key: &[u8], json: &[u8]) -> bool {
        let is_default = proper_key.iter().all(|byte| matches!(byte, 0 | 0x80));
        self.table.is_saved
            && !is_default
            && self.store.get(&self.table.record_key(proper_key)).as_deref() == Some(json)
    }

    /// Ends the build phase.
    fn indexes_to_sweep(&mut self) -> Vec<String> {
        self.readiness.trusted = None;
        // A new index is complete now.
        self.readiness
            .blocked
            .retain(|name| self.findings.stored_indexes.contains(name) || self.findings.index(name).has_failed);
        let mut names = stored_indexes(self.store, self.table);
        names.retain(|name| !self.readiness.blocked.contains(name));
        // Blocked indexes are swept first, and among them those that are still in use.
        let (used, dropped): (Vec<_>, Vec<_>) =
            self.readiness.blocked.iter().cloned().partition(|name| self.findings.index(name).is_defined);
        [names, dropped, used].concat()
    }

    fn sweep(&mut self, name: &str, entry: &Entry, previous: &mut Option<(Vec<u8>, Vec<u8>)>) {
        let table = self.table;
        if let Some((key, json)) = table.key_of(&entry.value).and_then(|key| Some((key, self.store.get(&entry.value)?)))
        {
            let Ok(all) = self.derive(key, &json) else {
                // The previous version can still read the record, and needs the entry after a rollback.
                if self.findings.notes < NOTES_MAX {
                    self.findings.notes += 1;
                    note_entry(self.store, table, key, &entry.key);
                }
                return;
            };
            let mut indexes = all.iter().flat_map(|derived| &derived.indexes);
            if let Some(index) = indexes.find(|index| entry.key == table.entry_key(index, key)) {
                if index.is_unique {
                    self.check_duplicate(name, (table.entry_key(index, &[]), key.to_vec()), previous);
                }
                return;
            }
            // A type that is only read, and has no indexes at all, is a projection that knows nothing about them.
            if !table.is_saved && !self.findings.indexes.iter().any(|index| index.is_defined) {
                return;
            }
        }
        self.store.delete(&entry.key);
        self.findings.index(name).removed += 1;
        self.readiness.block(name);
    }

    fn check_duplicate(&mut self, name: &str, own: (Vec<u8>, Vec<u8>), previous: &mut Option<(Vec<u8>, Vec<u8>)>) {
        match previous {
            Some((value, first)) if *value == own.0 && self.store.get(&[&value[..], first].concat()).is_some() => {
                let example = || format!("key {} as {}", self.table.format_key(&own.1), self.table.format_key(first));
                self.findings.index(name).duplicates.add(example);
            }
            _ => *previous = Some(own),
        }
    }
}
