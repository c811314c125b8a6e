//! The promises of SQL, on seeded random histories. `RAFTLET_SEEDS` sets how many.

use std::collections::BTreeSet;
use std::sync::Arc;

use fastrand::Rng;
use parking_lot::Mutex;
use rusqlite::Connection;
use rusqlite::fallible_iterator::FallibleIterator as _;
use rusqlite::types::ValueRef;

use super::random::Generator;
use super::*;

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("RAFTLET_SEEDS").map_or(6, |count| count.parse().unwrap())
}

/// The values of the last statement, or the first error.
fn native(db: &Connection, sql: &str) -> Result<Value, String> {
    let run = || {
        let (mut batch, mut values) = (rusqlite::Batch::new(db, sql), Vec::new());
        while let Some(mut statement) = batch.next()? {
            let columns = statement.column_count();
            let value = |value: ValueRef<'_>| match value {
                ValueRef::Null => json!(null),
                ValueRef::Integer(number) => json!(number),
                ValueRef::Real(number) => json!(number),
                ValueRef::Text(text) => json!(String::from_utf8_lossy(text)),
                ValueRef::Blob(bytes) => json!(bytes),
            };
            let rows = statement
                .raw_query()
                .map(|row| Ok(Value::from_iter((0..columns).map(|at| value(row.get_ref_unwrap(at))))));
            values = rows.collect()?;
        }
        Ok(Value::Array(values))
    };
    run().map_err(|error| match error {
        rusqlite::Error::SqliteFailure(_, Some(message)) | rusqlite::Error::SqlInputError { msg: message, .. } => {
            message
        }
        other => other.to_string(),
    })
}

/// Runs statements as the example does: all in one transaction that ends at the first error, or each in its own.
fn native_request(db: &Connection, list: &[String], is_transaction: bool) -> Vec<Result<Value, String>> {
    let mut results = Vec::new();
    for transaction in list.chunks(if is_transaction { list.len() } else { 1 }) {
        db.execute_batch("begin").unwrap();
        let has_succeeded = transaction.iter().all(|sql| results.push_mut(native(db, sql)).is_ok());
        db.execute_batch(if has_succeeded || !is_transaction { "commit" } else { "rollback" }).unwrap();
    }
    results
}

#[test]
fn results_are_those_of_native_sqlite() {
    let mut counts = [0; 2];
    for seed in seeds() {
        let (mut random, db, mut model) =
            (Generator(Rng::with_seed(seed)), Connection::open_in_memory().unwrap(), ModelStore::default());
        let mut requests = vec![(random.schema(), false)];
        requests
            .extend((0..150).map(|_| ((0..random.0.u8(1..5)).map(|_| random.statement()).collect(), random.0.bool())));
        let last = [
            "select * from t0",
            "select * from t1",
            "select * from t2",
            "select * from words",
            "pragma integrity_check",
        ];
        requests.push((last.map(Into::into).to_vec(), false));
        for batch in requests.chunks(10) {
            let request = |(list, is_transaction): &(Vec<String>, bool)| {
                statements(if *is_transaction { "blob_array&transaction" } else { "blob_array" }, json!(list))
            };
            for (actual, (list, is_transaction)) in
                model.apply(&context(1), &Vec::from_iter(batch.iter().map(request))).iter().zip(batch)
            {
                let read = |result: &Value| match result["error"].as_str() {
                    Some(error) => Err(error.to_owned()),
                    None => Ok(result.get("values").cloned().unwrap_or(json!([]))),
                };
                let actual =
                    Vec::from_iter(actual.as_array().unwrap_or_else(|| panic!("{list:?}: {actual}")).iter().map(read));
                assert_eq!(actual, native_request(&db, list, *is_transaction), "seed {seed}: {list:#?}");
                actual.iter().for_each(|result| counts[usize::from(result.is_ok())] += 1);
            }
        }
    }
    assert!(counts[0] > counts[1] / 20 && counts[1] > 2 * counts[0], "failed and succeeded: {counts:?}");
}

/// Each batch gets a new instance, as it does after a snapshot or on another node.
#[test]
fn responses_and_stored_bytes_do_not_depend_on_batching() {
    for seed in seeds() {
        let mut random = Generator(Rng::with_seed(seed));
        let mut requests = vec![statements("", json!(random.schema()))];
        for _ in 0..120 {
            let list = Vec::from_iter(
                (0..3).map(|_| if random.0.u8(..3) == 0 { random.stateful() } else { random.statement() }),
            );
            requests.push(statements(if random.0.bool() { "transaction" } else { "" }, json!(list)));
        }
        let run = |size: usize| {
            let mut model = ModelStore::default();
            let batches = (1..).step_by(size).zip(requests.chunks(size));
            (Vec::from_iter(batches.flat_map(|(first, batch)| model.apply(&context(first), batch))), model)
        };
        let alone = run(1);
        for size in [7, requests.len()] {
            let together = run(size);
            for (at, request) in requests.iter().enumerate() {
                assert_eq!(together.0[at], alone.0[at], "seed {seed}: {}", String::from_utf8_lossy(&request.body));
            }
            assert!(together.1 == alone.1, "seed {seed}: the stored bytes differ in batches of {size}");
        }
    }
}

#[test]
fn running_out_of_fuel_does_not_depend_on_batching() {
    let mut model = ModelStore::default();
    // Opening this database takes much more fuel than a row of the count below.
    model.run(Value::from_iter((0..10).map(|number| format!("create table t{number} (a, b, c)"))));
    let count = |rows: u32| {
        let select =
            "with recursive n(i) as (select 1 union all select i + 1 from n where i < ?) select count(*) from n";
        statements("", json!([[select, rows]]))
    };
    let mut succeeds = |before: usize, rows, after: usize| {
        model.apply(&context(1), &[vec![count(1); before], vec![count(rows)], vec![count(1); after]].concat())[before]
            .is_array()
    };
    let (mut max_rows, mut too_many) = (1, 1 << 16);
    while max_rows + 1 < too_many {
        let middle = (max_rows + too_many) / 2;
        *(if succeeds(0, middle, 0) { &mut max_rows } else { &mut too_many }) = middle;
    }
    for (before, after) in [(0, 0), (1, 0), (0, 1), (2, 2)] {
        assert_eq!(
            [max_rows, too_many].map(|rows| succeeds(before, rows, after)),
            [true, false],
            "{before} and {after}"
        );
    }
}

/// Records which keys each query reads.
struct Recording(ModelStore, Arc<Mutex<Vec<BTreeSet<Vec<u8>>>>>);

impl ReadStore for Recording {
    fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.1.lock().last_mut().unwrap().insert(key.into());
        self.0.get(key)
    }

    fn scan<'a>(&'a self, _: KeyRange<'a>) -> Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a> {
        panic!("SQLite reads single blocks")
    }

    fn begin_query(&self, _: u32) {
        self.1.lock().push(BTreeSet::new());
    }
}

#[test]
fn a_result_changes_only_with_a_key_that_its_query_has_read() {
    let (mut changed, mut undisturbed) = (0, 0);
    for seed in seeds() {
        let (mut random, mut model) = (Generator(Rng::with_seed(seed)), ModelStore::default());
        model.run(json!(random.schema()));
        // Twice, because the second time follows a query that has read the same pages.
        let queries = Vec::from_iter((0..5).map(|_| statements("", json!([random.read()]))));
        let queries = [queries.clone(), queries].concat();
        let observe = |model: &ModelStore| {
            let read_sets = Arc::default();
            let results = query(Box::new(Recording(model.clone(), Arc::clone(&read_sets))), &queries);
            Vec::from_iter(results.into_iter().zip(std::mem::take(&mut *read_sets.lock())))
        };
        let mut seen = observe(&model);
        for _ in 0..40 {
            let (before, statement) = (model.clone(), random.statement());
            model.run(json!([statement]));
            let seen_before = std::mem::replace(&mut seen, observe(&model));
            for ((old, read_set), (new, _)) in seen_before.iter().zip(&seen) {
                let is_woken = read_set.iter().any(|key| before.get(key) != model.get(key));
                assert!(is_woken || old == new, "seed {seed}: {statement} has changed {old} to {new}");
                changed += u32::from(old != new);
                undisturbed += u32::from(!is_woken && before != model);
            }
        }
    }
    assert!(changed > 50 && undisturbed > 50, "{changed} results changed, and {undisturbed} slept through a write");
}
