//! Migration files as other tools write them.

use include_dir::{Dir, DirEntry, File};

use crate::guest::Store;
use crate::sql::{Sql, interpreter, migrations_of};

fn migrate(store: &mut Store, files: &[&str]) -> Result<(), String> {
    interpreter::migrate(
        store,
        (1..).zip(files).map(|(number, sql)| (format!("{number}.sql"), (*sql).into())).collect(),
    )
}

fn schema(action: &str) -> String {
    format!(
        "create table a (id integer primary key, parent); insert into a values (1, null);
         create table b (id integer primary key, parent references A on delete {action}); insert into b values (1, 1);
         create table c (id integer primary key, parent references b on delete {action}); insert into c values (1, 1)"
    )
}

fn linked_rows(store: &Store) -> u32 {
    Sql::new(store).query_one("select count(parent) from (select * from b union all select * from c)", ()).unwrap()
}

#[test]
fn rebuilding_tables_keeps_the_rows_that_refer_to_them_whatever_the_pragmas_are() {
    let pragmas = ["", "pragma foreign_keys = off", "pragma foreign_keys = on", "pragma defer_foreign_keys = on"];
    let rebuild = |table: &str, parent: &str| {
        format!(
            "create table new (id integer primary key, {parent}); insert into new select * from {table};
             drop table {table}; alter table new rename to {table}"
        )
    };
    for action in ["cascade", "set null", "restrict", "no action deferrable initially deferred"] {
        for (first, second) in pragmas.iter().flat_map(|first| pragmas.map(|second| (first, second))) {
            let (a, b) = (rebuild("a", "parent"), rebuild("b", &format!("parent references a on delete {action}")));
            let (mut store, file) = (Store::new(), format!("{first}; {a}; {second}; {b}"));
            assert_eq!(migrate(&mut store, &[&schema(action), &file]), Ok(()), "{file}");
            assert_eq!(linked_rows(&store), 2, "{file}");
        }
    }
}

#[test]
fn migration_deletes_no_rows_implicitly() {
    for (file, expected) in [
        ("create temp table b (id); drop table a", Err("it leaves a row in b")),
        (
            "pragma defer_foreign_keys = 1; insert into b values (2, 9); pragma defer_foreign_keys = 0",
            Err("it leaves a row in b"),
        ),
        ("drop table a", Err("it leaves a row in b whose foreign key has no match")),
        ("select 1;\n-- migrate:down\ndelete from a", Err("would run too")),
        ("select 1;\r\n-- +goose Down\r\ndelete from a", Err("would run too")),
        ("create table p (id); create table q (id references p); drop table p; delete from a", Ok(0)),
    ] {
        let (mut store, schema) = (Store::new(), schema("cascade"));
        migrate(&mut store, &[&schema]).unwrap();
        let error = migrate(&mut store, &[&schema, file]).err();
        assert!(
            expected.err().map_or(error.is_none(), |reason| error.iter().any(|error| error.contains(reason))),
            "{error:?}"
        );
        assert_eq!(linked_rows(&store), expected.unwrap_or(2), "{file}");
    }
}

#[test]
fn a_migration_may_be_a_directory_and_files_that_undo_one_are_skipped() {
    let file = |path, sql: &'static str| DirEntry::File(File::new(path, sql.as_bytes()));
    let inner = [
        file("2_b/up.sql", "insert into t values (2)"),
        file("2_b/down.sql", "!"),
        file("2_b/._up.sql", "!"),
        file("2_b/a.json", "!"),
    ];
    let outer =
        [file("1_a.up.sql", "create table t (v)"), file("1_a.down.sql", "!"), DirEntry::Dir(Dir::new("2_b", &inner))];
    let mut store = Store::new();
    assert_eq!(interpreter::migrate(&mut store, migrations_of(&Dir::new("", &outer))), Ok(()));
    assert_eq!(Sql::new(&store).query("select v from t", ()), Ok(vec![2]));
}

#[test]
fn a_rebuild_neither_loses_a_trigger_nor_copies_a_missing_column() {
    let trigger = "create trigger tell after insert on T begin select 1; end";
    let rebuild =
        "create table new (v, w); insert into new select \"v\", null from t; drop table t; alter table new rename to t";
    for (file, reason) in [
        (rebuild.into(), Some("rebuilds the table t without its trigger tell")),
        (format!("{rebuild}; {trigger}").replace("null", "\"w\""), Some("no such column: \"w\"")),
        (format!("{rebuild}; {trigger}"), None),
        (format!("drop trigger tell; {rebuild}"), None),
        ("drop table t".into(), None),
    ] {
        let error = migrate(&mut Store::new(), &[&format!("create table t (v); {trigger}"), &file]).err();
        assert!(
            reason.map_or(error.is_none(), |reason| error.iter().any(|error| error.contains(reason))),
            "{file}: {error:?}"
        );
    }
}
