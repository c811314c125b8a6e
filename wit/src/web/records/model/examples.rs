//! Cases that the model doesn't have: records that can't be saved or read, several types in a table, and the test host.

use proptest::prelude::{any, prop, proptest};
use serde_json::{Value, json};

use super::*;
use crate::guest::TestHost;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Product {
    id: u64,
    name: String,
    rating: f64,
    #[serde(default)]
    extra: Vec<Option<Value>>,
    #[serde(skip)]
    label: Option<&'static str>,
}

impl Record for Product {
    const TABLE: &'static str = "products";
    const INDEXES: &'static [&'static str] = &["name", "rating"];
    type Key = u64;

    fn key(&self) -> u64 {
        self.id
    }

    fn indexes(&self) -> Vec<Index> {
        let label = self.label.map(|name| Index::new(name, ()));
        [Index::unique("name", &self.name), Index::new("rating", self.rating)].into_iter().chain(label).collect()
    }
}

/// Reads only a part of a product.
#[derive(Serialize, Deserialize)]
struct Id {
    id: u64,
}

impl Record for Id {
    const TABLE: &'static str = "products";
    type Key = u64;

    fn key(&self) -> u64 {
        self.id
    }
}

fn product(id: u64) -> Product {
    Product { id, name: format!("p{id}"), ..Product::default() }
}

fn store_with(ids: std::ops::Range<u64>) -> Store {
    let mut store = Store::new();
    ids.for_each(|id| store.save(&product(id)).unwrap());
    store
}

fn maintain(store: &mut Store, tables: &[&'static Table]) -> (Vec<String>, Vec<String>) {
    let mut cursor = verify::start(store, tables, (false, false, false), None);
    while !cursor.is_done() {
        verify::step(store, tables, &mut cursor, Budget { items: 2, ..Budget::STEP });
    }
    cursor.messages()
}

fn panic_of<R>(work: impl FnOnce() -> R) -> String {
    *catch_unwind(AssertUnwindSafe(work)).err().expect("it panics").downcast().unwrap()
}

#[test]
fn unloadable_record_is_rejected_with_table_key_and_cause() {
    let nested = (0..200).fold(json!(1), |inner, _| json!([inner]));
    let mut store = store_with(1..2);
    let before = entries(&store);
    for (record, cause) in [
        (Product { rating: f64::NAN, ..product(7) }, "in the field rating: JSON can't hold NaN"),
        (Product { rating: f64::NEG_INFINITY, ..product(7) }, "infinity"),
        (Product { extra: vec![None, Some(Value::Null)], ..product(7) }, "in the field extra: `Some` of a null"),
        (Product { extra: vec![Some(nested)], ..product(7) }, "recursion limit"),
        (Product { extra: vec![Some(json!("x".repeat(9 << 20)))], ..product(7) }, "its JSON has 9437"),
        (Product { name: "x".repeat(5_000), ..product(7) }, "its entry in the index \"name\" has 5023 bytes"),
        (Product { label: Some("rating"), ..product(7) }, "another value in the index \"rating\""),
        (Product { id: 7, ..product(1) }, "another record has the same value in the unique index \"name\""),
    ] {
        let error = store.try_save(&record).unwrap_err();
        let message = error.to_string();
        assert!(
            message.starts_with("record 7 of table \"products\" can't be saved") && message.contains(cause),
            "{message}"
        );
        match error.taken() {
            Some(taken) => assert_eq!(store.save(&record), Err(taken.clone())),
            None => assert_eq!(panic_of(|| store.save(&record)), message),
        }
        assert_eq!(Problem::from(error.clone()).status, if error.taken().is_some() { 409 } else { 422 });
        assert_eq!(entries(&store), before);
    }
}

#[test]
fn a_misspelt_index_is_an_error_if_the_table_declares_its_names() {
    let store = store_with(1..2);
    assert!(panic_of(|| store.list::<Product>().by("nmae").all()).contains("table \"products\" has no index \"nmae\""));
    assert!(panic_of(|| store.find::<Product>("nmae", "p1").all()).contains(r#"["name", "rating"]"#));
    assert_eq!(store.list::<Id>().by("nmae").count(), 0);
}

#[test]
fn a_nan_that_release_0_3_0_has_saved_can_be_read_and_removed() {
    let mut store = store_with(1..2);
    released_save(&mut store, &Product { rating: f64::NAN, ..product(2) });
    assert_eq!(store.list::<Product>().by("rating").all(), [product(1), product(2)]);
    let (_, warnings) = maintain(&mut store, &[Table::saved::<Product>()]);
    assert!(
        warnings.len() == 1 && warnings[0].contains("1 record with null in place of a float (key 2)"),
        "{warnings:?}"
    );
    assert_eq!(store.remove(2), Some(product(2)));
    assert_eq!(entries(&store), entries(&store_with(1..2)));
}

#[test]
fn an_unreadable_record_keeps_its_entries_until_it_is_removed_or_replaced() {
    let (mut store, table) = (store_with(1..5), Table::saved::<Product>());
    (2..5_u64).for_each(|id| _ = store.set(&table.record_key(&encode(&id)), b"{\"id\":\"text\"}"));
    let (changes, warnings) = maintain(&mut store, &[table]);
    assert!(changes.is_empty() && warnings[0].contains("3 records that this version can't read (key 2: invalid type"));
    assert_eq!(store.list::<Product>().by("name").count(), 4);
    assert!(panic_of(|| store.load::<Product>(2)).starts_with("record 2 of table \"products\" can't be read"));
    store.save(&Product { name: "new".into(), ..product(2) }).unwrap();
    store.save(&product(2)).unwrap();
    assert_eq!(store.remove::<Product>(3), None);
    operator::change(&mut store, &[table], ("products", &encode(&4_u64), b""), false).unwrap();
    assert_eq!(entries(&store), entries(&store_with(1..3)));
}

#[test]
fn a_type_that_is_only_read_does_not_drop_indexes() {
    for tables in [vec![Table::read::<Id>()], vec![Table::read::<Id>(), Table::saved::<Product>()]] {
        let mut store = store_with(1..4);
        assert_eq!(maintain(&mut store, &tables), Default::default());
        assert_eq!(entries(&store), entries(&store_with(1..4)));
        assert_eq!(store.list::<Id>().by("name").all().len(), 3);
    }
    let (_, warnings) = maintain(&mut store_with(1..4), &[Table::saved::<Id>(), Table::saved::<Product>()]);
    assert!(warnings[0].contains("3 records whose indexes depend on the type"), "{warnings:?}");
}

#[test]
fn copies_under_old_keys_are_removed_and_other_misplaced_records_reported() {
    let (mut store, table) = (store_with(1..3), Table::saved::<Product>());
    store.set(&table.record_key(b"old"), &serde_json::to_vec(&product(1)).unwrap());
    store.set(&table.record_key(b"older"), &serde_json::to_vec(&product(9)).unwrap());
    let (changes, warnings) = maintain(&mut store, &[table]);
    assert!(changes[0].contains("remove 1 copy of a record under an old key"), "{changes:?}");
    assert!(
        warnings[0].contains(r#"1 record stored under another key than `key()` returns (key {"hex":"6f6c646572"})"#)
    );
    assert_eq!(store.list::<Product>().all(), [product(1), product(2), product(9)]);
}

#[test]
fn convert_does_not_move_a_record_onto_another() {
    let reason = store_with(1..3).convert(&[], |old: Product| Product { id: 2, ..old }).unwrap_err();
    assert_eq!(reason, "record 1 of table \"products\" can't be moved to the key 2, which another record has");
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Follows<const IS_SWAPPED: bool>(u8, u8);

impl<const IS_SWAPPED: bool> Record for Follows<IS_SWAPPED> {
    const TABLE: &'static str = "follows";
    type Key = (u8, u8);

    fn key(&self) -> (u8, u8) {
        if IS_SWAPPED { (self.1, self.0) } else { (self.0, self.1) }
    }

    fn indexes(&self) -> Vec<Index> {
        vec![Index::unique("pair", (self.0, self.1))]
    }
}

#[test]
fn convert_rejects_a_change_that_would_move_a_record_again_and_again() {
    let reason = store_with(1..3).convert(&[], |old: Product| Product { id: old.id + 10, ..old }).unwrap_err();
    assert!(reason.contains("would never end"), "{reason}");
}

#[test]
fn an_index_with_many_entries_per_record_is_verified_without_parsing_a_record_for_each() {
    let mut store = Store::new();
    for id in 0..20 {
        let tags = (0..500).map(|tag| tag.to_string()).collect();
        store.save(&Item::<1>(Data { id: id.to_string(), name: String::new(), score: 0.0, tags, code: None })).unwrap();
    }
    let tables = [Table::saved::<Item<1>>()];
    let mut cursor = verify::start(&mut store, &tables, (false, false, false), None);
    (0..6).for_each(|_| verify::step(&mut store, &tables, &mut cursor, Budget::STEP));
    assert!(cursor.is_done());
}

#[test]
fn no_unverified_index_is_used_after_an_incomplete_rehearsal() {
    let mut store = store_with(1..3);
    verify::start(&mut store, &[Table::saved::<Product>()], (false, false, true), None);
    assert!(panic_of(|| store.list::<Product>().by("name").all()).ends_with("is being built"));
}

/// Below feature level 4 there is no maintenance.
#[test]
fn queries_skip_the_entries_that_a_migration_leaves_behind() {
    let data = |id: &str, name: &str| Data { id: id.into(), name: name.into(), score: 0.0, tags: vec![], code: None };
    let mut store = Store::new();
    store.save(&Item::<0>(data("1", "Ann"))).unwrap();
    store.save(&Item::<0>(data("2", "Bob"))).unwrap();
    store.convert(&[], |item: Item<2>| item).unwrap();
    store.remove::<Item<2>>((false, "2".into()));
    let page = store.list::<Item<2>>().by("name").page(&Paging { limit: Some(1), after: None }).unwrap();
    assert_eq!((page.items.len(), &page.items[0].0, page.next), (1, &data("1", "Ann"), None));
}

#[test]
fn page_reports_clamped_limit() {
    let limit_of = |records, limit| {
        let page = store_with(0..records).list::<Product>().page(&Paging { limit: Some(limit), after: None });
        json!(page.unwrap()).get("limit").cloned()
    };
    assert_eq!(
        [limit_of(1_001, 5_000), limit_of(1_000, 5_000), limit_of(1_001, 999)],
        [Some(json!(1_000)), None, None]
    );
}

proptest! {
    #[test]
    fn convert_moves_records_whose_new_keys_are_the_old_keys_of_others(
        pairs in prop::collection::btree_set((0..4_u8, 0..4_u8), 2..16),
        limit in 1..4_u32,
    ) {
        let (mut store, mut expected, tables) = (Store::new(), Store::new(), [Table::saved::<Follows<true>>()]);
        for (one, other) in pairs.iter().copied() {
            store.save(&Follows::<false>(one, other)).unwrap();
            expected.save(&Follows::<true>(one, other)).unwrap();
        }
        verify::start(&mut store, &tables, (false, true, false), None);
        let change = |json: &[u8]| parse::<Follows<true>>(json).map(|(new, _)| (Derived::of(&new), to_json(&new)));
        let mut cursor = Some(Vec::new());
        while let Some(at) = cursor {
            cursor = migration::running(|| convert::step(&mut store, tables[0], (&at, limit), &change)).unwrap();
            if Readiness::of(&store, tables[0]).is_rekeying {
                let (one, other) = *pairs.last().unwrap();
                assert!(panic_of(|| store.remove::<Follows<true>>((one, other))).ends_with("are being migrated"));
            }
        }
        maintain(&mut store, &tables);
        assert_eq!(entries(&store), entries(&expected));
    }

    #[test]
    fn any_finite_float_is_loaded_as_it_was_saved(bits: u64) {
        let (mut store, rating) = (Store::new(), f64::from_bits(bits));
        let is_saved = store.try_save(&Product { rating, ..product(1) }).is_ok();
        assert_eq!(store.load::<Product>(1).map(|loaded| loaded.rating.to_bits()), rating.is_finite().then_some(bits));
        assert_eq!(is_saved, rating.is_finite());
    }

    #[test]
    fn skip_omits_exact_count(
        keys in prop::collection::btree_set(prop::collection::vec(prop::sample::select(&[0, 1, 127, 254, 255_u8][..]), 0..5), 0..300),
        skipped in 0..220_usize,
        is_reversed in any::<bool>(),
    ) {
        let (mut store, mut ids) = (Store::new(), Vec::new());
        for (id, key) in (0..).zip(&keys) {
            store.set(&Table::read::<Id>().record_key(key), &serde_json::to_vec(&Id { id }).unwrap());
            ids.insert(if is_reversed { 0 } else { ids.len() }, id);
        }
        let list = if is_reversed { store.list::<Id>().reversed() } else { store.list() }.skip(skipped as u64);
        assert!(list.all().iter().map(|own| own.id).eq(ids.iter().copied().skip(skipped)));
        assert_eq!(list.count(), ids.len().saturating_sub(skipped) as u64);
    }
}

macro_rules! service {
    ($name:ident, $version:literal) => {
        mod $name {
            use super::{Data, Item};
            use crate::web::prelude::*;

            async fn save(mut store: Store, Json(data): Json<Data>) -> Result<(), Problem> {
                Ok(store.savepoint(|store| store.save(&Item::<$version>(data)))?)
            }

            async fn codes(store: Store) -> Json<u64> {
                Json(store.list::<Item<$version>>().by("code").count())
            }

            fn router() -> Router {
                Router::new().route("/", post(save).get(codes))
            }

            crate::serve!(router);
        }
    };
}

service!(without_codes, 0);
service!(with_codes, 1);

#[test]
fn a_test_host_updates_the_indexes_after_an_upgrade() {
    let item = |id: &str| json!({ "id": id, "name": "", "score": 0, "tags": [], "code": 7 });
    for begins_with_query in [false, true] {
        let mut old = TestHost::<without_codes::Service>::default();
        old.call("POST /", item("a"));
        let mut new = old.upgrade::<with_codes::Service>().unwrap();
        if begins_with_query {
            assert_eq!(new.call("GET /", ()).json(), 1);
        }
        assert_eq!((new.call("POST /", item("b")).status(), new.call("GET /", ()).json()), (409, json!(1)));
        assert_eq!(new.upgrade::<without_codes::Service>().unwrap().call("GET /", ()).json(), 0);
    }
}
