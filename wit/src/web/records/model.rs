//! A seeded model test of records and indexes. It saves, removes and converts records with awkward keys and values, deploys
//! and rolls back versions with different indexes, also one built with release 0.3.0, and restores backups.
//!
//! The invariants, with maintenance at any stage:
//!
//! - A query equals a filter over a plain map, or says that its index is not ready.
//! - An index that a deployment doesn't affect is always ready.
//! - `save` rejects exactly the records that would add a duplicate to a unique index.
//! - After maintenance, the store is the same as if the present version had saved every record.
//!
//! To repeat a run, set `RAFTLET_SEED` to the seed that it has printed.

mod examples;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::panic::{AssertUnwindSafe, catch_unwind};

use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use serde::Deserialize;

use super::verify::{Budget, Cursor};
use super::*;
use crate::guest::migration;

const TEXTS: [&str; 9] = ["", "\0", "\u{1}", "a", "A", "a\0", "a\0b", "ä\"", "\u{10ffff}"];
const INDEXES: [&str; 4] = ["name", "score", "tag", "code"];
const VERSIONS: u8 = 5;
/// The version whose primary keys differ, so that it needs a migration from and to all others.
const REKEYED: u8 = 4;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Data {
    id: String,
    name: String,
    score: f64,
    tags: Vec<String>,
    code: Option<i8>,
}

#[derive(Serialize, Deserialize)]
struct Item<const VERSION: u8>(Data);

impl<const VERSION: u8> Record for Item<VERSION> {
    const TABLE: &'static str = "items";
    type Key = (bool, String);

    fn key(&self) -> (bool, String) {
        (VERSION == REKEYED, self.0.id.clone())
    }

    fn indexes(&self) -> Vec<Index> {
        indexes(VERSION, &self.0)
    }
}

fn indexes(version: u8, Data { name, score, tags, code, .. }: &Data) -> Vec<Index> {
    let mut all = vec![Index::new("name", if version < 2 { name.clone() } else { name.to_lowercase() })];
    match version {
        0 | 1 => all.push(Index::new("score", score)),
        2 => all.push(Index::new("score", *score as f32)),
        _ => all.extend((*score > 0.0).then(|| Index::new("score", score))),
    }
    all.extend(tags.iter().filter(|_| version % 2 == 1).map(|tag| Index::new("tag", tag)));
    let code_index = if version == 2 { Index::new } else { Index::unique };
    all.extend(code.filter(|_| version > 0).map(|code| code_index("code", code)));
    all
}

/// Evaluates `$body` with `$item` as the record type of a version.
macro_rules! in_version {
    ($version:expr, $item:ident => $body:expr) => {
        in_version!($version, $item => $body; 0 1 2 3 4)
    };
    ($version:expr, $item:ident => $body:expr; $($each:literal)*) => {
        match $version {
            $($each => {
                type $item = Item<$each>;
                $body
            })*
            _ => unreachable!(),
        }
    };
}

/// A module's store, and what the host keeps with it.
struct Node {
    store: Store,
    version: u8,
    /// The cursor of a migration in progress.
    migration: Option<Vec<u8>>,
    /// The cursor of maintenance in progress, as JSON.
    maintenance: Option<Vec<u8>>,
}

impl Node {
    fn copy(&self) -> Node {
        let (migration, maintenance) = (self.migration.clone(), self.maintenance.clone());
        Node { store: self.store.copy(), version: self.version, migration, maintenance }
    }

    fn tables(&self) -> [&'static Table; 2] {
        in_version!(self.version, T => [Table::read::<T>(), Table::saved::<T>()])
    }

    fn start(&mut self, rehearsal: Option<&Cursor>) {
        let tables = self.tables();
        let cursor = verify::start(&mut self.store, &tables, (false, self.migration.is_some(), false), rehearsal);
        self.maintenance = Some(serde_json::to_vec(&cursor).unwrap());
    }

    /// Returns the last cursor when maintenance ends.
    fn step(&mut self, items: u32) -> Option<Cursor> {
        let tables = self.tables();
        if let Some(cursor) = &self.migration {
            let change = |json: &[u8]| in_version!(self.version, T => parse::<T>(json).map(|(new, _)| (Derived::of(&new), to_json(&new))));
            self.migration =
                migration::running(|| convert::step(&mut self.store, tables[1], (cursor, items), &change)).unwrap();
        }
        if self.migration.is_some() {
            return None;
        }
        let mut cursor: Cursor = serde_json::from_slice(&self.maintenance.take()?).unwrap();
        verify::step(&mut self.store, &tables, &mut cursor, Budget { items, ..Budget::STEP });
        if cursor.is_done() {
            return Some(cursor);
        }
        self.maintenance = Some(serde_json::to_vec(&cursor).unwrap());
        None
    }

    fn finish(&mut self) -> Cursor {
        (0..10_000).find_map(|_| self.step(1_000)).expect("maintenance ends")
    }

    /// Runs a request. Returns `None`, after a rollback, if something is not ready.
    fn request<R>(&mut self, handler: impl FnOnce(&mut Store) -> R) -> Option<R> {
        self.store.begin(0);
        let panic = match catch_unwind(AssertUnwindSafe(|| handler(&mut self.store))) {
            Ok(result) => return Some(result),
            Err(panic) => panic.downcast::<String>().unwrap(),
        };
        assert!(panic.ends_with("is being built") || panic.ends_with("are being migrated"), "{panic}");
        assert!(self.maintenance.is_some(), "{panic}, but maintenance has ended");
        self.store.rollback();
        None
    }
}

struct Run {
    rng: TestRng,
    node: Node,
    model: BTreeMap<String, Data>,
    /// The indexes that may be unavailable, or `None` for all.
    affected: Option<BTreeSet<&'static str>>,
    backup: Option<(Node, BTreeMap<String, Data>)>,
    /// How many queries were answered during maintenance, and how many were not.
    counts: [u32; 2],
}

fn entries(store: &StoreView) -> Vec<(Vec<u8>, Vec<u8>)> {
    store
        .scan(&crate::guest::KeyRange::all(), u32::MAX, u32::MAX)
        .into_iter()
        .map(|entry| (entry.key, entry.value))
        .collect()
}

/// `save` of release 0.3.0, without its check of unique indexes.
fn released_save<T: Record>(store: &mut Store, record: &T) {
    let (table, key) = (Table::saved::<T>(), encode(&record.key()));
    released_remove::<T>(store, &key);
    record.indexes().iter().for_each(|index| _ = store.set(&table.entry_key(index, &key), &table.record_key(&key)));
    store.set(&table.record_key(&key), &serde_json::to_vec(record).unwrap());
}

fn released_remove<T: Record>(store: &mut Store, key: &[u8]) {
    let table = Table::saved::<T>();
    let old = store.get(&table.record_key(key)).and_then(|json| serde_json::from_slice::<T>(&json).ok());
    old.iter().flat_map(T::indexes).for_each(|index| _ = store.delete(&table.entry_key(&index, key)));
    store.delete(&table.record_key(key));
}

impl Run {
    fn text(&mut self) -> String {
        TEXTS[self.rng.random_range(0..TEXTS.len())].into()
    }

    fn id(&mut self) -> String {
        self.text() + ["", "\0", "z"][self.rng.random_range(0..3)]
    }

    fn data(&mut self) -> Data {
        let score = match self.rng.random_range(0..4) {
            0 => [0.0, -0.0, f64::MAX, 5e-324][self.rng.random_range(0..4)],
            _ => f64::from(self.rng.random_range(-1000..1000)) / f64::from(self.rng.random_range(1..1000)),
        };
        let tags = (0..self.rng.random_range(0..3)).map(|_| self.text()).collect();
        let code = self.rng.random_bool(0.5).then(|| self.rng.random_range(-20..20));
        Data { id: self.id(), name: self.text(), score, tags, code }
    }

    fn unique_value(&self, data: &Data) -> Option<Index> {
        indexes(self.node.version, data).into_iter().find(|index| index.is_unique)
    }

    fn has_duplicates(&self) -> bool {
        let values: Vec<_> = self.model.values().filter_map(|data| self.unique_value(data)).collect();
        values.iter().enumerate().any(|(at, value)| values[..at].contains(value))
    }

    fn save(&mut self) {
        let (data, version, tables) = (self.data(), self.node.version, self.node.tables());
        let value = self.unique_value(&data);
        let is_kept = self.model.get(&data.id).is_some_and(|old| self.unique_value(old) == value);
        let is_taken = value.is_some() && !is_kept && self.model.values().any(|old| self.unique_value(old) == value);
        let is_saved = if self.rng.random_bool(0.8) {
            self.node.request(|store| in_version!(version, T => store.save::<T>(&Item(data.clone())).is_ok()))
        } else {
            let json = serde_json::to_vec(&data).unwrap();
            match operator::change(&mut self.node.store, &tables, ("items", &[], &json), false) {
                Err(reason) if reason.contains(" being ") => None,
                result => Some(result.is_ok()),
            }
        };
        let Some(is_saved) = is_saved else { return self.expect_affected("code") };
        assert_eq!(is_saved, !is_taken, "{data:?}");
        if is_saved {
            self.model.insert(data.id.clone(), data);
        }
    }

    fn remove(&mut self) {
        let (id, version) = (self.id(), self.node.version);
        let key = (version == REKEYED, id.clone());
        match self.node.request(|store| in_version!(version, T => store.remove::<T>(key).map(|item| item.0))) {
            Some(removed) => assert_eq!(removed, self.model.remove(&id)),
            None => assert!(self.node.migration.is_some()),
        }
    }

    fn expect_affected(&self, index: &str) {
        let is_affected = self.affected.as_ref().is_none_or(|affected| affected.contains(index));
        assert!(is_affected, "the index {index} was not ready, but the deployment doesn't affect it");
    }

    fn query(&mut self) {
        let (version, index) = (self.node.version, INDEXES.get(self.rng.random_range(0..=INDEXES.len())).copied());
        let prefix = (matches!(index, Some("name" | "tag")) && self.rng.random()).then(|| self.text());
        let (is_reversed, skipped, limit) =
            (self.rng.random(), self.rng.random_range(0..3), self.rng.random_range(1..9));
        let mut expected = BTreeMap::new();
        for data in self.model.values() {
            let own = indexes(version, data).into_iter().filter(|own| Some(own.name) == index).map(|own| own.value);
            let is_wanted = |value: &Vec<u8>| {
                prefix
                    .as_ref()
                    .is_none_or(|prefix| storekey::decode::<_, String>(&value[..]).unwrap().starts_with(prefix))
            };
            let values = own.filter(is_wanted).chain(index.is_none().then(Vec::new));
            expected.extend(values.map(|value| ((value, &data.id), data.clone())));
        }
        let mut expected: Vec<Data> = expected.into_values().collect();
        if is_reversed {
            expected.reverse();
        }
        expected.drain(..skipped.min(expected.len()));
        let served = self.node.request(|store| {
            in_version!(version, T => {
                let list = index.into_iter().fold(store.list::<T>(), List::by);
                let list = prefix.iter().fold(list, |list, prefix| list.starting_with(prefix));
                let list = if is_reversed { list.reversed() } else { list }.skip(skipped as u64);
                let data = |items: Vec<T>| items.into_iter().map(|item| item.0).collect::<Vec<_>>();
                let (mut paged, mut paging) = (Vec::new(), Paging { limit: Some(limit), after: None });
                while let Page { items, next } = list.page(&paging).unwrap() && { paged.extend(items); next.is_some() } {
                    paging.after = next;
                }
                (data(list.all()), data(paged), list.count(), list.keys().map(|key| key.1).collect::<Vec<_>>())
            })
        });
        self.counts[usize::from(served.is_none())] += u32::from(self.node.maintenance.is_some());
        let Some((all, paged, count, ids)) = served else { return self.expect_affected(index.unwrap_or_default()) };
        assert_eq!((&all, &paged, count), (&expected, &expected, expected.len() as u64), "{index:?} {prefix:?}");
        assert!(ids.iter().eq(expected.iter().map(|data| &data.id)));
    }

    /// The store as it must be after maintenance.
    fn fresh_store(&self) -> Store {
        let mut store = Store::new();
        for data in self.model.values() {
            in_version!(self.node.version, T => released_save::<T>(&mut store, &Item(data.clone())));
        }
        store
    }

    /// The indexes whose stored entries differ from those of the present version.
    fn changed_indexes(&self) -> BTreeSet<&'static str> {
        let (stored, fresh) = (entries(&self.node.store), entries(&self.fresh_store()));
        let differs = |name: &&str| {
            let prefix = self.node.tables()[0].index_prefix(name);
            let own = |entry: &&(Vec<u8>, Vec<u8>)| entry.0.starts_with(&prefix);
            !stored.iter().filter(own).eq(fresh.iter().filter(own))
        };
        INDEXES.into_iter().filter(differs).collect()
    }

    /// Saves records with another version, and returns the store keys that it has set.
    fn save_late(&mut self, version: u8) -> Vec<Vec<u8>> {
        let (table, mut keys) = (self.node.tables()[0], Vec::new());
        for _ in 0..self.rng.random_range(0..4) {
            let data = self.data();
            in_version!(version, T => released_save::<T>(&mut self.node.store, &Item(data.clone())));
            let key = encode(&(false, &data.id));
            keys.extend(indexes(version, &data).iter().map(|index| table.entry_key(index, &key)));
            keys.push(table.record_key(&key));
            self.model.insert(data.id.clone(), data);
        }
        keys
    }

    /// What the host does when it replaces the code or the data. The `previous` version still writes after the rehearsal.
    fn begin_maintenance(&mut self, previous: Option<u8>) {
        let was_ready = Readiness::of(&self.node.store, self.node.tables()[0]).is_ready();
        let is_predictable = was_ready && self.node.migration.is_none() && !self.model.is_empty();
        self.affected = is_predictable.then(|| self.changed_indexes());
        let mut copy = self.node.copy();
        copy.start(None);
        let rehearsal = copy.finish();
        let (changes, warnings) = rehearsal.messages();
        assert_eq!(warnings.iter().any(|warning| warning.contains("duplicate")), self.has_duplicates(), "{warnings:?}");
        for name in self.affected.iter().flatten() {
            assert!(changes.iter().any(|change| change.contains(&format!("{name:?}"))), "{name}: {changes:?}");
        }
        let written = previous.map(|version| self.save_late(version)).unwrap_or_default();
        self.affected = self.affected.take().map(|affected| &affected | &self.changed_indexes());
        self.node.start(Some(&rehearsal));
        let (tables, mut keys) = (self.node.tables(), written.iter().map(Vec::as_slice).collect::<Vec<_>>());
        while !keys.is_empty() {
            let budget = Budget { items: self.rng.random_range(1..9), ..Budget::STEP };
            keys.drain(..written::check(&mut self.node.store, &tables, &keys, budget));
        }
    }

    fn deploy(&mut self) {
        let (old, new) = (self.node.version, self.rng.random_range(0..VERSIONS));
        let is_rekeyed = (old == REKEYED) != (new == REKEYED);
        // The host allows no other schema during a migration.
        if self.node.migration.is_some() {
            return;
        }
        self.node.version = new;
        if is_rekeyed || self.rng.random_bool(0.3) {
            // `convert` would fail, and the deployment with it.
            if self.has_duplicates() {
                self.node.version = old;
                return;
            }
            self.node.migration = Some(Vec::new());
        }
        let previous = (self.node.migration.is_none() && old != REKEYED).then_some(old);
        if previous.is_some() && self.rng.random_bool(0.3) {
            // Leaves the rehearsal no changed name to find.
            for (id, _) in self.model.extract_if(.., |_, data| data.name == "A") {
                in_version!(old, T => released_remove::<T>(&mut self.node.store, &encode(&(false, &id))));
            }
        }
        self.begin_maintenance(previous);
        (0..10).for_each(|_| self.query());
    }

    /// A module of release 0.3.0 writes with other indexes for a while. Then the present version is deployed again.
    fn roll_back_to_release(&mut self) {
        if self.node.version == REKEYED || self.node.migration.is_some() {
            return;
        }
        let version = self.rng.random_range(0..REKEYED);
        for _ in 0..self.rng.random_range(0..6) {
            let (data, store) = (self.data(), &mut self.node.store);
            if self.rng.random_bool(0.6) {
                in_version!(version, T => released_save::<T>(store, &Item(data.clone())));
                self.model.insert(data.id.clone(), data);
            } else {
                in_version!(version, T => released_remove::<T>(store, &encode(&(false, &data.id))));
                self.model.remove(&data.id);
            }
        }
        self.begin_maintenance(None);
    }

    fn back_up_or_restore(&mut self) {
        let has_same_schema = |backup: &Node| (backup.version == REKEYED) == (self.node.version == REKEYED);
        match self.backup.take() {
            Some((backup, model)) if has_same_schema(&backup) && backup.migration.is_none() => {
                (self.node, self.model) = (Node { version: self.node.version, ..backup }, model);
                self.begin_maintenance(None);
            }
            _ => self.backup = Some((self.node.copy(), self.model.clone())),
        }
    }

    fn step(&mut self) {
        if self.node.step(self.rng.random_range(1..40)).is_some() {
            assert_eq!(entries(&self.node.store), entries(&self.fresh_store()));
        }
    }
}

fn run(seed: u64) -> [u32; 2] {
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed.to_le_bytes(); 4].concat());
    let node = Node { store: Store::new(), version: 0, migration: None, maintenance: None };
    let mut run = Run { rng, node, model: BTreeMap::new(), affected: None, backup: None, counts: [0; 2] };
    for _ in 0..400 {
        match run.rng.random_range(0..100) {
            0..25 => run.save(),
            25..33 => run.remove(),
            33..63 => run.query(),
            63..95 => run.step(),
            95..98 => run.deploy(),
            98 => run.roll_back_to_release(),
            _ => run.back_up_or_restore(),
        }
    }
    while run.node.maintenance.is_some() {
        run.step();
    }
    run.counts
}

#[test]
fn queries_equal_a_filter_over_a_map_through_deployments_and_rollbacks() {
    let fixed_seed = std::env::var("RAFTLET_SEED").ok().map(|seed| seed.parse().unwrap());
    let first: u64 = fixed_seed.unwrap_or_else(|| RandomState::new().hash_one(0) >> 1);
    let mut counts = [0; 2];
    for seed in first..first + 40 {
        println!("RAFTLET_SEED={seed}");
        let [served, delayed] = run(seed);
        counts = [counts[0] + served, counts[1] + delayed];
    }
    assert!(counts.iter().all(|count| *count > 100), "too few queries ran during maintenance: {counts:?}");
}
