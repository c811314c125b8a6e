//! SQL on real clusters: deployments, backups, subscriptions, `raftlet sql`, JavaScript and rqlite's client. The invariants are
//! tested in `host/guest/tests/guest/sql`, and faults in `faults/linearizability.rs`.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output};

use raftlet_tests::cluster::Options;
use raftlet_tests::{Cluster, paths, prerequisites, wait};
use rusqlite::Connection;
use serde_json::json;

fn start(nodes: u64, module: &str) -> Cluster {
    Cluster::start_with(nodes, Options { module: Some(paths::guest(module)), ..Options::with_admin() })
}

fn path(cluster: &Cluster, name: &str) -> String {
    cluster.directory().join(name).to_str().expect("text").into()
}

fn csv(cluster: &Cluster, sql: &str) -> String {
    cluster.cli(&["sql", "--format", "csv", sql])
}

#[track_caller]
fn assert_fails(cluster: &Cluster, command: &[&str], reason: &str) {
    let failed = cluster.try_cli(command);
    assert!(!failed.status.success() && failed.stderr.contains(reason), "no {reason:?} in {failed:?}");
}

/// Pipes a script into the shell.
fn shell(cluster: &Cluster, script: &str) -> Output {
    fs::write(path(cluster, "script.sql"), script).expect("it can be written");
    let mut command = Command::new(paths::raftlet());
    command.args(["sql", "--write", "--dir"]).arg(cluster.data(1));
    command.stdin(File::open(path(cluster, "script.sql")).expect("it is there")).output().expect("it runs")
}

const LIBRARY: &str = "select name from _raftlet_migrations union all select title from books";
const MIGRATED: &str = "name\n0001_books.sql\n0002_loans.sql\n0003_search.sql";
/// Makes the database one from before the module's last migration.
const UNDO: &str = "drop table search; drop trigger index_book; drop trigger unindex_book; drop trigger reindex_book;
    delete from _raftlet_migrations where number = 3";

#[test]
fn migrations_are_applied_by_deployments_and_restores_or_change_nothing() {
    let mut cluster = start(3, "library");
    assert_eq!(csv(&cluster, LIBRARY), MIGRATED);
    cluster.cli(&["sql", "--write", &format!("insert into books values (1, 'Emma', 'Jane Austen'); {UNDO}")]);
    let backup = path(&cluster, "old.snapshot");
    cluster.cli(&["snapshot", "save", &backup, "--at", "/"]);

    // Its third statement fails, after two others have run.
    cluster.cli(&["sql", "--write", "create trigger index_book after delete on books begin select 1; end"]);
    let deploy = ["module", "deploy", "--set", "VERSION=2", "--dry-run"];
    for command in [&deploy[..], &deploy[..4]] {
        assert_fails(&cluster, command, "the migration 0003_search.sql failed: trigger index_book already exists");
    }
    assert_fails(&cluster, &["sql", "select * from search"], "no such table: search");
    assert_eq!(cluster.client(2).get("/books").expect("a response").json()[0]["title"], "Emma");

    cluster.cli(&["sql", "--write", "drop trigger index_book"]);
    assert!(cluster.cli(&deploy).contains("0003_search.sql would be applied"));
    assert!(cluster.cli(&deploy[..4]).contains("applied 0003_search.sql"));
    assert!(cluster.cli(&["module", "restore", &backup]).contains("applied 0003_search.sql"));
    cluster.kill_all();
    cluster.restart_all();
    assert_eq!(cluster.client(3).get("/search?q=aust").expect("a response").json()[0]["title"], "Emma");
    cluster.wait_converged();

    let mut socket = TcpStream::connect(cluster.address(2)).expect("it listens");
    socket.set_read_timeout(Some(wait::blocking())).expect("it is open");
    socket
        .write_all(b"GET /books HTTP/1.0\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n")
        .expect("it is sent");
    let mut lines = BufReader::new(socket).lines().map(|line| line.expect("an event arrives"));
    assert!(lines.any(|line| line.contains("\"due\":null")));
    assert_eq!(
        [1, 3].map(|node| cluster.client(node).put("/books/1/loan", b"ann").expect("a response").status),
        [201, 409]
    );
    assert!(lines.any(|line| line.contains("\"due\":\"2")));
    cluster.cli(&["sql", "--write", "update books set title = 'Sanditon'"]);
    assert!(lines.any(|line| line.contains("Sanditon")));
    cluster.cli(&[
        "sql",
        "--write",
        "delete from loans; delete from books; insert into search (search, rank) values ('integrity-check', 1)",
    ]);
}

#[test]
fn import_is_atomic_and_export_is_valid() {
    let cluster = start(3, "library");
    let file = path(&cluster, "theirs.db");
    // It stays open, so that its rows are only in the write-ahead log.
    let source = Connection::open(&file).expect("it is created");
    let fill = "pragma page_size = 1024; pragma journal_mode = wal; create table books (id integer primary key, title, author);
        insert into books values (1, 'Dracula', zeroblob(5000)); update books set author = 'Bram Stoker';
        pragma cache_size = 1; begin; insert into books values (2, 'uncommitted', randomblob(500000))";
    source.execute_batch(fill).expect("it is valid");
    assert_fails(&cluster, &["sql", "import", &file], "table books already exists; if the file already has");
    assert_fails(&cluster, &["sql", "import", &file, "--baseline", "2"], "the file lacks the column loans.book");
    assert_fails(&cluster, &["sql", "import", &file, "--baseline", "7"], "no migration with the number 7");
    assert_eq!(csv(&cluster, LIBRARY), MIGRATED);
    assert!(
        cluster.cli(&["sql", "import", &file, "--baseline", "1"]).ends_with("applied 0002_loans.sql, 0003_search.sql")
    );
    assert_eq!(cluster.client(2).get("/search?q=stoker").expect("a response").json()[0]["title"], "Dracula");

    let exported = path(&cluster, "ours.db");
    cluster.cli(&["sql", "export", &exported]);
    let check = "select title || integrity_check from books, pragma_integrity_check";
    let found = Connection::open(&exported).and_then(|database| database.query_one(check, [], |row| row.get(0)));
    assert_eq!(found, Ok("Draculaok".to_owned()));

    let bytes = fs::read(&exported).expect("it is there");
    let at = memchr::memmem::find(&bytes, b"DraculaBram").expect("the row is there") / 1024 * 1024;
    let damaged = [&bytes[..at], &[0xff; 16], &bytes[at + 16..]].concat();
    for (content, reason) in
        [(&damaged[..], "integrity check"), (&bytes[..bytes.len() - 1024], "truncated"), (b"create", "not a SQLite")]
    {
        fs::write(&exported, content).expect("it can be written");
        assert_fails(&cluster, &["sql", "import", &exported], reason);
    }
    let import_after = |change: &str| {
        fs::write(&exported, &bytes).expect("it can be written");
        Connection::open(&exported).and_then(|file| file.execute_batch(change)).expect("it is valid");
        cluster.try_cli(&["sql", "import", &exported])
    };
    for (original, replacement) in [("(reader)", "(reader collate own)"), ("fts5", "vec0")] {
        let rejected = import_after(&format!(
            "pragma writable_schema = on; update sqlite_schema set sql = replace(sql, '{original}', '{replacement}')"
        ));
        assert!(!rejected.status.success() && rejected.stderr.contains("needs an extension"), "{rejected:?}");
    }
    let warned = import_after("pragma foreign_keys = off; insert into loans values (9, 'ann', '')");
    assert!(warned.status.success() && warned.stderr.contains("\"loans\" has rows whose foreign key"), "{warned:?}");
    assert!(cluster.try_cli(&["data", "export"]).stderr.contains("use `raftlet sql export`"));

    cluster.cli(&["module", "deploy", "--limit", "store_bytes_max=1000"]);
    fs::write(&exported, [&bytes[..28], &[0; 4], &bytes[32..]].concat()).expect("it can be written");
    cluster.cli(&["sql", "import", &exported]);
    assert_fails(&cluster, &["sql", "--write", "insert into books values (3, 'x', randomblob(50000))"], "quota");
    assert_eq!(csv(&cluster, LIBRARY), format!("{MIGRATED}\nDracula"));
    cluster.wait_converged();
}

#[test]
fn the_shell_reads_by_default_and_stops_a_script_at_its_first_error() {
    let cluster = start(1, "sql");
    assert_fails(&cluster, &["sql", "select 1; create table t (a)"], "only run with --write");
    let script = "\u{feff}create table t (a unique);\r\n.mode json\ninsert into t values (1), (';\n') returning a;
        begin;\ninsert into t values (2);\ninsert into t values (1);\ncommit;\ndrop table t;";
    let Output { status, stdout, stderr } = shell(&cluster, script);
    assert_eq!((status.success(), &*String::from_utf8_lossy(&stdout)), (false, "[{\"a\":1},\n{\"a\":\";\\n\"}]\n"));
    let expected = "line 8: UNIQUE constraint failed: t.a\n  the command was partly applied: 2 transactions before";
    assert!(String::from_utf8_lossy(&stderr).contains(expected), "{stderr:?}");
    assert_eq!((&*csv(&cluster, "select count(*) n from t"), &*cluster.cli(&["sql", ".tables"])), ("n\n2", "t"));

    // Each script leaves what it leaves in SQLite.
    let directory = tempfile::tempdir().expect("it is created");
    let native = || Connection::open(directory.path().join("native.db")).expect("it opens");
    for script in [
        "create table s (a); insert into s values (1), (2), (3), (4), (5), (6);",
        "savepoint a; delete from s;",
        "savepoint a; delete from s",
        "savepoint a; delete from s; savepoint \"b\"; release b; rollback to a; release a;",
        "savepoint a; delete from s; savepoint b; savepoint a; rollback to b; release c;",
        "savepoint a; delete from s; rollback;",
        "savepoint a; delete from s where a = 1; commit;",
        "savepoint 'a b'; delete from s where a = 2; release [A B]",
        "savepoint a; delete from s where a = 3; savepoint b; savepoint a; rollback to b; release a;",
    ] {
        drop((shell(&cluster, script), native().execute_batch(script)));
        let expected: String =
            native().query_one("select group_concat(a, '') from s", [], |row| row.get(0)).expect("a row");
        assert_eq!(csv(&cluster, "select group_concat(a, '') a from s"), format!("a\n{expected}"), "{script}");
    }

    let select = "select 9223372036854775807 i, 1.0 r, 'a,\"b' t, '' e, null n, x'00ff' b, -9e999 f";
    assert_eq!(csv(&cluster, select), "i,r,t,e,n,b,f\n9223372036854775807,1.0,\"a,\"\"b\",\"\",,x'00ff',-Inf");
    let row =
        json!([{ "i": i64::MAX, "r": 1.0, "t": "a,\"b", "e": "", "n": null, "b": { "hex": "00ff" }, "f": "-Inf" }]);
    assert_eq!(serde_json::from_str(&cluster.cli(&["sql", "--format", "json", select])).ok(), Some(row));
    assert!(!cluster.cli(&["sql", "select char(27) || '[2J'"]).contains('\u{1b}'));

    let endless = "with recursive n(i) as (select 1 union all select i from n) select count(*) from n";
    assert_fails(&cluster, &["sql", endless], "higher --limit fuel_per_batch");
    assert_fails(
        &cluster,
        &["sql", "with n as (values (1), (2), (3), (4), (5), (6)) select zeroblob(950000) from n, n m"],
        "larger than 32 MiB",
    );

    cluster.cli(&["module", "deploy", "kv", "--at", "/kv"]);
    assert_fails(&cluster, &["sql", "--at", "/kv", "select 1"], "doesn't use SQL");
}

#[test]
fn javascript_and_the_client_of_rqlite_work() {
    prerequisites::require(&[prerequisites::NODE]);
    let cluster = start(1, "sql");
    cluster.cli(&["module", "deploy", paths::guest("sql-js").to_str().expect("text"), "--at", "/js"]);
    for (arguments, at) in [(&["rqlite.js"][..], ""), (&["--import", "raftlet/register", "--test"], "/js")] {
        let mut node = Command::new(prerequisites::binary(prerequisites::NODE, "node"));
        node.args(arguments).current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("sql"));
        let done = node.env("RAFTLET_URL", format!("http://{}{at}", cluster.address(1))).output().expect("it runs");
        assert!(
            done.status.success(),
            "{}{}",
            String::from_utf8_lossy(&done.stdout),
            String::from_utf8_lossy(&done.stderr)
        );
    }
}

#[cfg(target_os = "linux")]
#[test]
fn node_starts_with_barely_enough_address_space_for_pool() {
    for gib in [22, 25, 195] {
        let directory = tempfile::tempdir().expect("it is created");
        // `bench` starts temporary nodes, which inherit the limit.
        let script = format!("ulimit -v {} && exec \"$0\" bench --clients 1 --ops 10", gib << 20);
        let done = Command::new("sh").args(["-c", &script]).arg(paths::raftlet()).current_dir(&directory).output();
        assert!(done.as_ref().is_ok_and(|done| done.status.success()), "{gib} GiB: {done:?}");
    }
}
