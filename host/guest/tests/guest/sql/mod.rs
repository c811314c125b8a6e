//! Tests SQLite in the sandbox through the example `sql`, which runs any statements.

mod files;
mod invariants;
mod random;

use raftlet_contract::sql::wire::Migration;
use raftlet_program::database::SqlJob;
use serde_json::{Value, json};

use super::*;

/// The default limits, with less fuel, so that endless statements end soon.
fn limits() -> Limits {
    Limits { fuel_per_command: 10_000_000, fuel_frame: 10_000_000, ..Limits::default() }
        .of_engine(COUNTED_ENGINE_SUFFIX)
}

static SQL: LazyLock<Module> = LazyLock::new(|| sdk_modules::guest_with("sql.wasm", limits()));

fn context(first_command: u64) -> Context {
    let secrets = Some(Secrets { key: Secret([7; 32]), randomness: Randomness::Derived });
    Context { level: 4, time_ms: 1_800_000_000_000, first_command, secrets, ..CONTEXT }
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
    SqlJob::Write { statements, quota: 0, alarm_bytes: None }
}

fn model_of(store: Box<dyn CommandStore>) -> ModelStore {
    let current = (store as Box<dyn std::any::Any>).downcast::<ModelStore>().unwrap().current;
    ModelStore { base: current.clone(), saved: current.clone(), current }
}

impl ModelStore {
    fn apply(&mut self, context: &Context, commands: &[Request]) -> Vec<Value> {
        let (batch, store) = (Batch { commands: commands.to_vec() }.to_bytes(), Box::new(std::mem::take(self)));
        let ApplyOutput { replies, store } = on_stack(|| SQL.apply(context, valid(&batch), &[], store)).unwrap();
        *self = model_of(store);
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
        *self = model_of(store);
        Ok(rows.iter().map(|row| row[0].as_str().unwrap().into()).collect())
    }
}

fn query(store: Box<dyn ReadStore>, queries: &[Request]) -> Vec<Value> {
    let batch = Batch { commands: queries.to_vec() }.to_bytes();
    results(&on_stack(|| SQL.query(&context(1), valid(&batch), &[], store, LOOSE_BOUNDS)).unwrap())
}

#[test]
fn values_survive_the_round_trip() {
    let values =
        json!([i64::MIN, i64::MAX, 0.1, 5e-324, 1.7976931348623157e308, "", "a\0'é\u{10ffff}", [], [0, 255], null]);
    let insert = values.as_array().unwrap().iter().map(|value| json!(["insert into t values (?)", value]));
    let mut model = ModelStore::default();
    model.run([json!("create table t (v)")].into_iter().chain(insert).collect());
    let read = query(Box::new(model), &[statements("blob_array", json!(["select v from t"]))]);
    assert_eq!(Value::from_iter(read[0][0]["values"].as_array().unwrap().iter().map(|row| row[0].clone())), values);
}

#[test]
fn invalid_statements_fail_and_change_nothing() {
    let mut model = ModelStore::default();
    model.run(json!([
        "create table parent (id integer primary key)",
        "create table child (id references parent deferrable initially deferred)",
        "insert into parent values (1)",
    ]));
    let before = model.clone();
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
        let result = model.run(json!([statement]));
        assert!(result[0]["error"].as_str().is_some_and(|message| message.contains(error)), "{statement}: {result}");
        assert!(model == before, "{statement}");
    }
    let read_only = query(Box::new(model), &[statements("", json!(["delete from parent", "create temp table t (a)"]))]);
    assert_eq!(read_only[0], json!(vec![json!({ "error": "this statement writes, but the request is read-only" }); 2]));
}

#[test]
fn a_write_that_looks_like_a_read_is_rejected_in_a_query() {
    let mut model = ModelStore::default();
    model.run(json!(["create virtual table f using fts4", "insert into f values ('a')", "insert into f values ('b')"]));
    let read = model.job(&SQL, SqlJob::Read { statements: "select optimize(f) from f limit 1", more_fuel: 0 });
    assert_eq!(read, Err("this statement writes, but the request is read-only".into()));
}

#[test]
fn a_savepoint_ends_a_transaction_that_has_begun_inside_it() {
    let statements = "savepoint a; begin; create table t (v); rollback to a; begin; commit; release a; select 'done'";
    assert_eq!(ModelStore::default().job(&SQL, write(statements)), Ok(vec!["done".into()]));
}

#[test]
fn a_request_beyond_a_limit_changes_nothing_and_deleting_frees_space() {
    let mut model = ModelStore::default();
    model.run(json!(["create table t (v)", "insert into t values (randomblob(100000))"]));
    let (before, context) = (model.clone(), Context { store_bytes_max: model.bytes(), ..context(1) });
    let failing = [
        "insert into t with recursive n(i) as (select 1 union all select i + 1 from n) select i from n",
        "insert into t values (randomblob(10000))",
        "insert into t values (1); select length(randomblob(300000000))",
    ];
    let failed = model.apply(&context, &failing.map(|statement| statements("", json!([statement]))));
    assert_eq!(
        failed,
        [Failure::OutOfFuel, Failure::StoreFull, Failure::OutOfMemory].map(|failure| failure.to_string())
    );
    assert!(model == before);
    model.apply(&context, &[statements("", json!(["delete from t"]))]);
    assert!(model.bytes() < before.bytes() / 5, "{} of {}", model.bytes(), before.bytes());
}

#[test]
fn a_full_store_can_be_emptied_in_any_order_despite_a_search_index() {
    for seed in 0..2 {
        let (mut random, mut model) = (fastrand::Rng::with_seed(seed), ModelStore::default());
        model.run(json!(["create virtual table notes using fts5 (text)"]));
        let quota = 150_000;
        let context = Context { store_bytes_max: quota, ..context(1) };
        let mut insert = || {
            let words = Vec::from_iter((0..40).map(|_| random.u32(..).to_string()));
            json!(["insert into notes values (?)", words.join(" ")])
        };
        let filled = model.apply(&context, &Vec::from_iter((0..170).map(|_| statements("", json!([insert()])))));
        assert!(filled.contains(&Failure::StoreFull.to_string().into()) && model.bytes() <= quota);
        let delete = "delete from notes where rowid < 40 and rowid % 2";
        for (list, succeeds) in [
            (format!("/* ; */ {delete}; select changes()"), true),
            (format!("pragma foreign_keys = on; begin; {delete}; end"), true),
            (format!("begin; insert into notes values (hex(randomblob(9000))); commit; {delete}"), false),
            (format!("{delete}; create table t as select randomblob(20000)"), false),
        ] {
            let by_handler = model.clone().apply(&context, &[statements("", json!([list]))]);
            let by_operator = model
                .clone()
                .job(&SQL, SqlJob::Write { statements: &format!("{list}; select ''"), quota, alarm_bytes: None });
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
            let results = model.apply(&context, &requests.map(|statement| statements("", json!([statement]))));
            assert!(results[0].is_array() && results[1] == Failure::StoreFull.to_string(), "seed {seed}: {results:?}");
        }
        assert_eq!(model.run(json!(["select count(*) from notes"]))[0]["values"], json!([[0]]));
        model.apply(&context, &[statements("", json!(["insert into notes (notes) values ('optimize')"]))]);
        assert!(model.bytes() < quota / 3, "seed {seed}: {}", model.bytes());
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
        assert_eq!(ModelStore::default().run(list)[2]["values"][0][0], returned, "{declared}");
    }
}

#[test]
fn time_and_randomness_come_from_request_context() {
    let select = statements("", json!(["select current_timestamp, datetime('now', 'localtime'), random()"]));
    let rows = ModelStore::default().apply(&context(1), &[select.clone(), select]);
    let [first, second] = [0, 1].map(|at| rows[at][0]["values"][0].as_array().unwrap().clone());
    assert_eq!(first[..2], ["2027-01-15 08:00:00"; 2]);
    assert_ne!(first[2], second[2]);
}

#[test]
fn a_module_declares_its_migrations_and_each_is_applied_once() {
    let library = sdk_modules::guest_with("library.wasm", limits());
    let names = Vec::from_iter(library.description().migrations.iter().map(|Migration { name, .. }| name.clone()));
    assert_eq!((names.len(), library.level_min()), (3, 4));
    let (mut model, all) = (ModelStore::default(), SqlJob::Migrate { baseline: None });
    assert_eq!(model.job(&library, all), Ok(names.clone()));
    let migrated = model.clone();
    assert_eq!((model.job(&library, all), model == migrated), (Ok(Vec::new()), true));
    for (change, result) in [
        ("insert into _raftlet_migrations values (4, '4_later.sql', '', '')", Ok(())),
        ("update _raftlet_migrations set sql = '' where number = 1", Err("0001_books.sql differs from")),
        ("delete from _raftlet_migrations where number = 2", Err("0003_search.sql was already applied")),
        ("drop table _raftlet_migrations", Err("0001_books.sql failed: table books already exists")),
    ] {
        model = migrated.clone();
        model.job(&library, write(change)).unwrap();
        let found = model.job(&library, all);
        assert!(
            result.err().map_or(found.is_ok(), |reason| found.as_ref().is_err_and(|found| found.contains(reason))),
            "{found:?}"
        );
    }
    model
        .job(
            &library,
            write("drop table search; drop trigger index_book; drop trigger unindex_book; drop trigger reindex_book"),
        )
        .unwrap();
    assert_eq!(model.job(&library, SqlJob::Migrate { baseline: Some(2) }), Ok(names[2..].to_vec()));
}
