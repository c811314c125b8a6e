//! Tests SQLite in the sandbox through the example `sql`, which runs any statements.

mod files;
mod invariants;
mod random;

use raftlet_machine::sql::wire::Migration;
use raftlet_program::database::SqlJob;
use serde_json::{Value, json};

use super::*;

/// The default limits, with less fuel, so that endless statements end soon.
fn limits() -> Limits {
    Limits { fuel_per_command: 10_000_000, fuel_frame: 10_000_000, ..Limits::default() }.of_engine(COUNTED)
}

static SQL: LazyLock<Module> = LazyLock::new(|| real::guest_with("sql.wasm", limits()));

fn context(first_command: u64) -> Context {
    let own = Some(Secrets { key: Secret([7; 32]), randomness: Randomness::Derived });
    Context { level: 4, time_ms: 1_800_000_000_000, first_command, own, ..CONTEXT }
}

/// `query` has rqlite's options.
fn statements(query: &str, statements: Value) -> Request {
    Request { query: query.into(), ..request(Method::Post, "/db/request", statements.to_string().as_bytes()) }
}

/// The `results` of each response, or the text of its failure.
fn results(replies: &BatchReplies) -> Vec<Value> {
    let read = |reply: ReplyView| match reply {
        ReplyView::Module(reply) => serde_json::from_slice::<Value>(&reply.body).unwrap()["results"].take(),
        ReplyView::Failed(failure) => failure.to_string().into(),
        ReplyView::Replayed(_) => panic!("there are no idempotency keys"),
    };
    replies.iter().map(read).collect()
}

fn write(statements: &str) -> SqlJob<'_> {
    SqlJob::Write { statements, quota: 0 }
}

fn shelf_of(store: Box<dyn CommandStore>) -> Shelf {
    let now = (store as Box<dyn std::any::Any>).downcast::<Shelf>().unwrap().now;
    Shelf { base: now.clone(), saved: now.clone(), now }
}

impl Shelf {
    fn apply(&mut self, context: &Context, commands: &[Request]) -> Vec<Value> {
        let (batch, store) = (Batch { commands: commands.to_vec() }.to_bytes(), Box::new(std::mem::take(self)));
        let Applied { replies, store } = on_stack(|| SQL.apply(context, valid(&batch), &[], store)).unwrap();
        *self = shelf_of(store);
        results(&replies)
    }

    /// Runs one request, and returns the result of each statement.
    fn run(&mut self, list: Value) -> Value {
        self.apply(&context(1), &[statements("", list)]).remove(0)
    }

    /// Makes a call of the host's. Returns its first column, or its error.
    fn job(&mut self, module: &Module, job: SqlJob<'_>) -> Result<Vec<String>, String> {
        let (result, store) =
            on_stack(|| module.run_sql(job, &StepContext::default(), Box::new(self.clone()))).unwrap();
        let rows = result?.map_err(|error| error.message)?;
        *self = shelf_of(store);
        Ok(rows.iter().map(|row| row[0].as_str().unwrap().into()).collect())
    }
}

fn query(store: Box<dyn ReadStore>, queries: &[Request]) -> Vec<Value> {
    let batch = Batch { commands: queries.to_vec() }.to_bytes();
    results(&on_stack(|| SQL.query(&context(1), valid(&batch), &[], store, LONG)).unwrap())
}

#[test]
fn values_survive_the_round_trip() {
    let values =
        json!([i64::MIN, i64::MAX, 0.1, 5e-324, 1.7976931348623157e308, "", "a\0'é\u{10ffff}", [], [0, 255], null]);
    let insert = values.as_array().unwrap().iter().map(|value| json!(["insert into t values (?)", value]));
    let mut shelf = Shelf::default();
    shelf.run([json!("create table t (v)")].into_iter().chain(insert).collect());
    let read = query(Box::new(shelf), &[statements("blob_array", json!(["select v from t"]))]);
    assert_eq!(Value::from_iter(read[0][0]["values"].as_array().unwrap().iter().map(|row| row[0].clone())), values);
}

#[test]
fn mistakes_get_an_error_and_change_nothing() {
    let mut shelf = Shelf::default();
    shelf.run(json!([
        "create table parent (id integer primary key)",
        "create table child (id references parent deferrable initially deferred)",
        "insert into parent values (1)",
    ]));
    let before = shelf.clone();
    for (statement, error) in [
        (json!(["insert into parent values (?)"]), "the placeholder 1 has no parameter"),
        (json!(["insert into parent values (:id)", { "other": 2 }]), "the placeholder :id has no parameter"),
        (json!(["insert into parent values (?); -- two", 2, 3]), "more parameters than placeholders"),
        (json!("insert into parent values (2)\0; delete from parent"), "NUL character"),
        (json!("insert into child values (2)"), "FOREIGN KEY constraint failed"),
        (json!("begin; insert into child values (2); commit"), "FOREIGN KEY constraint failed"),
        (json!("insert into child values (2); begin; rollback"), "FOREIGN KEY constraint failed"),
        (json!("begin; insert into parent values (2)"), "BEGIN has no COMMIT"),
        (json!("insert into parent values (2); insert or rollback into parent values (1)"), "UNIQUE constraint failed"),
        (json!("pragma journal_mode = off; insert into parent values (2), (1)"), "UNIQUE constraint failed"),
        (json!("pragma writable_schema = on; delete from sqlite_schema"), "may not be modified"),
        (json!("attach 'db' as again"), "too many attached databases"),
        (json!(format!("select 1{}", "+1".repeat(600))), "Expression tree is too large"),
        (json!("pragma foreign_keys = 2; insert into child values (2)"), "FOREIGN KEY constraint failed"),
        (json!("vacuum"), "cannot VACUUM"),
    ] {
        let result = shelf.run(json!([statement]));
        assert!(result[0]["error"].as_str().is_some_and(|message| message.contains(error)), "{statement}: {result}");
        assert!(shelf == before, "{statement}");
    }
    let read_only = query(Box::new(shelf), &[statements("", json!(["delete from parent", "create temp table t (a)"]))]);
    assert_eq!(read_only[0], json!(vec![json!({ "error": "this statement writes, but the request is read-only" }); 2]));
}

#[test]
fn a_write_that_looks_like_a_read_is_rejected_in_a_query() {
    let mut shelf = Shelf::default();
    shelf.run(json!(["create virtual table f using fts4", "insert into f values ('a')", "insert into f values ('b')"]));
    let read = shelf.job(&SQL, SqlJob::Read { statements: "select optimize(f) from f limit 1", more_fuel: 0 });
    assert_eq!(read, Err("this statement writes, but the request is read-only".into()));
}

#[test]
fn a_savepoint_ends_a_transaction_that_has_begun_inside_it() {
    let statements = "savepoint a; begin; create table t (v); rollback to a; begin; commit; release a; select 'done'";
    assert_eq!(Shelf::default().job(&SQL, write(statements)), Ok(vec!["done".into()]));
}

#[test]
fn a_request_beyond_a_limit_changes_nothing_and_deleting_frees_space() {
    let mut shelf = Shelf::default();
    shelf.run(json!(["create table t (v)", "insert into t values (randomblob(100000))"]));
    let (before, context) = (shelf.clone(), Context { store_bytes_max: shelf.bytes(), ..context(1) });
    let failing = [
        "insert into t with recursive n(i) as (select 1 union all select i + 1 from n) select i from n",
        "insert into t values (randomblob(10000))",
        "insert into t values (1); select length(randomblob(300000000))",
    ];
    let failed = shelf.apply(&context, &failing.map(|statement| statements("", json!([statement]))));
    assert_eq!(
        failed,
        [Failure::OutOfFuel, Failure::StoreFull, Failure::OutOfMemory].map(|failure| failure.to_string())
    );
    assert!(shelf == before);
    shelf.apply(&context, &[statements("", json!(["delete from t"]))]);
    assert!(shelf.bytes() < before.bytes() / 5, "{} of {}", shelf.bytes(), before.bytes());
}

#[test]
fn a_full_store_can_be_emptied_in_any_order_despite_a_search_index() {
    for seed in 0..2 {
        let (mut random, mut shelf) = (fastrand::Rng::with_seed(seed), Shelf::default());
        shelf.run(json!(["create virtual table notes using fts5 (text)"]));
        let quota = 150_000;
        let context = Context { store_bytes_max: quota, ..context(1) };
        let mut insert = || {
            let words = Vec::from_iter((0..40).map(|_| random.u32(..).to_string()));
            json!(["insert into notes values (?)", words.join(" ")])
        };
        let filled = shelf.apply(&context, &Vec::from_iter((0..170).map(|_| statements("", json!([insert()])))));
        assert!(filled.contains(&Failure::StoreFull.to_string().into()) && shelf.bytes() <= quota);
        let delete = "delete from notes where rowid < 40 and rowid % 2";
        for (list, succeeds) in [
            (format!("/* ; */ {delete}; select changes()"), true),
            (format!("pragma foreign_keys = on; begin; {delete}; end"), true),
            (format!("begin; insert into notes values (hex(randomblob(9000))); commit; {delete}"), false),
            (format!("{delete}; create table t as select randomblob(20000)"), false),
        ] {
            let by_handler = shelf.clone().apply(&context, &[statements("", json!([list]))]);
            let by_operator =
                shelf.clone().job(&SQL, SqlJob::Write { statements: &format!("{list}; select ''"), quota });
            assert_eq!([by_handler[0].is_array(), by_operator.is_ok()], [succeeds; 2], "{list}");
        }

        let mut rows = Vec::from_iter(1..=170);
        random.shuffle(&mut rows);
        for row in rows {
            // The second request must not get the first one's reserve.
            let requests = [
                json!(["-- one row\nDELETE from notes where rowid = ?", row]),
                json!("create table t as select randomblob(160000)"),
            ];
            let results = shelf.apply(&context, &requests.map(|statement| statements("", json!([statement]))));
            assert!(results[0].is_array() && results[1] == Failure::StoreFull.to_string(), "seed {seed}: {results:?}");
        }
        assert_eq!(shelf.run(json!(["select count(*) from notes"]))[0]["values"], json!([[0]]));
        shelf.apply(&context, &[statements("", json!(["insert into notes (notes) values ('optimize')"]))]);
        assert!(shelf.bytes() < quota / 3, "seed {seed}: {}", shelf.bytes());
    }
}

#[test]
fn the_example_returns_times_and_booleans_as_rqlite_does() {
    for (declared, stored, returned) in [
        ("TIMESTAMP", json!("2026-01-02 03:04:05"), json!("2026-01-02T03:04:05Z")),
        ("datetime", json!("2026-01-02T03:04:05.678+01:00"), json!("2026-01-02T03:04:05.678+01:00")),
        ("datetime", json!("2026-01-02 03:04"), json!("2026-01-02T03:04:00Z")),
        ("date", json!("2026-01-02"), json!("2026-01-02T00:00:00Z")),
        ("timestamp", json!(1_800_000_000), json!("2027-01-15T08:00:00Z")),
        ("timestamp", json!(1_800_000_000_001_u64), json!("2027-01-15T08:00:00.001Z")),
        ("timestamp", json!(i64::MIN), json!(i64::MIN)),
        ("timestamp", json!("soon"), json!("soon")),
        ("text", json!("2026-01-02"), json!("2026-01-02")),
        ("boolean", json!(1), json!(true)),
    ] {
        let list =
            json!([format!("create table t (v {declared})"), ["insert into t values (?)", stored], "select v from t"]);
        assert_eq!(Shelf::default().run(list)[2]["values"][0][0], returned, "{declared}");
    }
}

#[test]
fn the_clock_and_random_numbers_are_the_requests() {
    let select = statements("", json!(["select current_timestamp, datetime('now', 'localtime'), random()"]));
    let rows = Shelf::default().apply(&context(1), &[select.clone(), select]);
    let [first, second] = [0, 1].map(|at| rows[at][0]["values"][0].as_array().unwrap().clone());
    assert_eq!(first[..2], ["2027-01-15 08:00:00"; 2]);
    assert_ne!(first[2], second[2]);
}

#[test]
fn a_module_declares_its_migrations_and_each_is_applied_once() {
    let library = real::guest_with("library.wasm", limits());
    let names = Vec::from_iter(library.description().migrations.iter().map(|Migration { name, .. }| name.clone()));
    assert_eq!((names.len(), library.level_min()), (3, 4));
    let (mut shelf, all) = (Shelf::default(), SqlJob::Migrate { baseline: None });
    assert_eq!(shelf.job(&library, all), Ok(names.clone()));
    let migrated = shelf.clone();
    assert_eq!((shelf.job(&library, all), shelf == migrated), (Ok(Vec::new()), true));
    for (change, result) in [
        ("insert into _raftlet_migrations values (4, '4_later.sql', '', '')", Ok(())),
        ("update _raftlet_migrations set sql = '' where number = 1", Err("0001_books.sql differs from")),
        ("delete from _raftlet_migrations where number = 2", Err("0003_search.sql was already applied")),
        ("drop table _raftlet_migrations", Err("0001_books.sql failed: table books already exists")),
    ] {
        shelf = migrated.clone();
        shelf.job(&library, write(change)).unwrap();
        let found = shelf.job(&library, all);
        assert!(
            result.err().map_or(found.is_ok(), |why| found.as_ref().is_err_and(|found| found.contains(why))),
            "{found:?}"
        );
    }
    shelf
        .job(
            &library,
            write("drop table search; drop trigger index_book; drop trigger unindex_book; drop trigger reindex_book"),
        )
        .unwrap();
    assert_eq!(shelf.job(&library, SqlJob::Migrate { baseline: Some(2) }), Ok(names[2..].to_vec()));
}
