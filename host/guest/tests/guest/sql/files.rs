//! Exchanges database files with native SQLite, and pins the released build.

use raftlet_program::database;
use rusqlite::Connection;

use super::*;

const FILL: &str = "create table t (id integer primary key, v); create index by_v on t (v);
    insert into t with recursive n(i) as (select 1 union all select i + 1 from n where i < 100) select i, printf('%d é %.*c', i, i * 30, 'x') from n";
const CHANGE: &str = "delete from t where id % 3 = 0; insert into t (v) values ('new')";
const READ: &str = "select group_concat(id || v) from (select * from t order by v)";

/// Its bytes determine results and fuel at feature level 4. It was built from commit `276121a` with rustc 1.95.0 and clang 19.1.7.
#[test]
fn the_sqlite_of_feature_level_4_never_changes() {
    let released = "d2422fb68cae609f017472a2cb7190108d3b7b931b2490f731660c7d7dc7cb6c";
    assert_eq!(blake3::hash(raftlet_guest::SQLITE).to_string(), released);
}

#[test]
fn a_file_with_any_settings_is_imported_changed_and_exported() {
    for settings in
        ["page_size = 512", "page_size = 65536", "journal_mode = wal", "encoding = 'utf-16be'", "auto_vacuum = full"]
    {
        let directory = tempfile::tempdir().unwrap();
        let [native, sandboxed] = ["theirs", "ours"].map(|name| directory.path().join(name));
        Connection::open(&native).unwrap().execute_batch(&format!("pragma {settings}; {FILL}")).unwrap();
        let (file, mut model) = (std::fs::read(&native).unwrap(), ModelStore::default());
        model.run(json!(["create table replaced (v)", "insert into replaced values (randomblob(900000))"]));
        let truncated = database::replace(&mut model.clone(), &[&file[..file.len() - 1]]);
        assert!(truncated.is_err_and(|reason| reason.to_string().contains("truncated")), "{settings}");
        database::replace(&mut model, &Vec::from_iter(file.chunks(1_000))).unwrap();
        model.job(&SQL, write(CHANGE)).unwrap();
        assert!(model.bytes() <= database::file_bytes(&model) * 11 / 10 + 5_000, "{settings}: blocks are left over");

        std::fs::write(&sandboxed, [database::read(&model, 0, 3), database::read(&model, 3, u32::MAX)].concat())
            .unwrap();
        let [native, sandboxed] = [native, sandboxed].map(|file| Connection::open(file).unwrap());
        native.execute_batch(CHANGE).unwrap();
        for statement in [READ, "pragma integrity_check"] {
            let [expected, exported] =
                [&native, &sandboxed].map(|db| db.query_one(statement, [], |row| row.get::<_, String>(0)).unwrap());
            assert!(exported == expected, "{settings}: {statement}");
            assert!(
                model.job(&SQL, SqlJob::Read { statements: statement, more_fuel: 0 }) == Ok(vec![expected]),
                "{settings}"
            );
        }
    }
}
