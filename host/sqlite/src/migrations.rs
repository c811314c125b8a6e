//! Applies a module's numbered `.sql` files. The table `_raftlet_migrations` records those that the database has.
//!
//! The database may have migrations that the module lacks, so that an older version can be deployed again.

use std::collections::BTreeMap;

use libsqlite3_sys::{SQLITE_CONSTRAINT_FOREIGNKEY, SQLITE_ERROR};

use crate::connection::Connection;
use crate::error;
use crate::types::{Column, Parameter, Rows, SqlError, Value};
use crate::wire::Migration;

const CREATE: &str = "CREATE TABLE IF NOT EXISTS _raftlet_migrations \
                      (number INTEGER PRIMARY KEY, name TEXT NOT NULL, sql TEXT NOT NULL, applied_at TEXT NOT NULL)";
const RECORD: &str = "INSERT INTO _raftlet_migrations VALUES (?, ?, ?, current_timestamp)";

/// Returns the names of the migrations that it has run. After an error, the caller must discard all writes.
pub fn apply(db: &mut Connection, migrations: &[Migration], baseline: Option<u64>) -> Result<Rows, SqlError> {
    let applied = applied(db)?;
    let (migrations, mut names) = (numbered(migrations)?, Vec::new());
    if let Some(baseline) = baseline.filter(|number| *number > 0 && !migrations.contains_key(&number.cast_signed())) {
        return Err(error(SQLITE_ERROR, format_args!("the module has no migration with the number {baseline}")));
    }
    for (number, Migration { name, sql }) in migrations {
        let sql = normalized(sql);
        match (applied.get(&number), applied.last_key_value()) {
            (Some((_, before)), _) if *before == sql => continue,
            (Some((before, _)), _) => {
                let why = format_args!(
                    "the migration {name} differs from the {before} that was applied; restore that file, and put the \
                     change into a new one (SELECT sql FROM _raftlet_migrations shows the applied text)"
                );
                return Err(error(SQLITE_ERROR, why));
            }
            (None, Some((last, (later, _)))) if *last > number => {
                let why = format_args!(
                    "the migration {name} is new, but {later} was already applied; give it a higher number"
                );
                return Err(error(SQLITE_ERROR, why));
            }
            (None, _) => {}
        }
        if baseline.is_none_or(|baseline| number.cast_unsigned() > baseline) {
            run(db, &sql).map_err(|why| SqlError::new(why.code, format_args!("the migration {name} failed: {why}")))?;
            names.push(Value::Text(name.clone()));
        }
        db.execute(CREATE, &[], true)?;
        let record = [Value::Integer(number), Value::Text(name.clone()), Value::Text(sql)];
        db.execute(RECORD, &record.map(|value| Parameter { name: String::new(), value }), true)?;
        db.commit()?;
    }
    let columns = vec![Column { name: "name".into(), declared_type: String::new() }];
    Ok(Rows { columns, values: names, ..Rows::default() })
}

fn run(db: &mut Connection, sql: &str) -> Result<(), SqlError> {
    if let Some(marker) = sql.lines().find(|line| starts_down_section(line)) {
        let why = format_args!("the statements after {:?} would run too; remove that section", marker.trim());
        return Err(error(SQLITE_ERROR, why));
    }
    db.guard_rebuilds();
    db.execute(sql, &[], true)?;
    check_triggers(db)?;
    // The last step of SQLite's procedure for rebuilding a table.
    if db.has_skipped_foreign_keys {
        let violations = db.execute("SELECT \"table\", parent FROM pragma_foreign_key_check LIMIT 1", &[], false)?;
        if let [Value::Text(table), Value::Text(parent)] = &violations.values[..] {
            let why = format_args!("it leaves a row in {table} whose foreign key has no match in {parent}");
            return Err(error(SQLITE_CONSTRAINT_FOREIGNKEY, why));
        }
    }
    db.commit()?;
    // A file's pragmas and temporary tables must not reach the next one, which another cluster applies in a later deployment.
    *db = Connection::open()?;
    Ok(())
}

/// Fails if a table was rebuilt without one of its triggers.
fn check_triggers(db: &mut Connection) -> Result<(), SqlError> {
    const LOST: &str = "SELECT ?1, name FROM sqlite_schema WHERE type = 'table' AND name = ?2 COLLATE NOCASE \
                        AND ?1 COLLATE NOCASE NOT IN (SELECT name FROM sqlite_schema WHERE type = 'trigger')";
    for names in std::mem::take(&mut db.dropped_triggers).as_chunks::<2>().0 {
        let lost = db.execute(LOST, &names.clone().map(|value| Parameter { name: String::new(), value }), false)?;
        if let [Value::Text(trigger), Value::Text(table)] = &lost.values[..] {
            let why = format_args!(
                "it rebuilds the table {table} without its trigger {trigger}; create the trigger again at the end of the file, \
                 or drop it before the table"
            );
            return Err(error(SQLITE_ERROR, why));
        }
    }
    Ok(())
}

/// Recognizes the comments with which dbmate, goose and sql-migrate mark the statements that undo a migration.
fn starts_down_section(line: &str) -> bool {
    let Some(comment) = line.trim_ascii().strip_prefix("--") else { return false };
    let comment = comment.trim_ascii().to_ascii_lowercase();
    ["migrate:down", "+goose down", "+migrate down"].iter().any(|marker| comment.starts_with(marker))
}

/// The name and the text of each applied migration.
fn applied(db: &mut Connection) -> Result<BTreeMap<i64, (String, String)>, SqlError> {
    if db.execute("SELECT 1 FROM sqlite_schema WHERE name = '_raftlet_migrations'", &[], false)?.values.is_empty() {
        return Ok(BTreeMap::new());
    }
    let rows = db.execute("SELECT number, name, sql FROM _raftlet_migrations", &[], false)?;
    let read = |row: &[Value]| match row {
        [Value::Integer(number), Value::Text(name), Value::Text(sql)] => Ok((*number, (name.clone(), sql.clone()))),
        _ => Err(error(SQLITE_ERROR, "the table _raftlet_migrations has a row that Raftlet didn't write")),
    };
    rows.iter().map(read).collect()
}

fn numbered(migrations: &[Migration]) -> Result<BTreeMap<i64, &Migration>, SqlError> {
    let mut all = BTreeMap::new();
    for migration in migrations {
        let name = &migration.name;
        if [".down.sql", "/down.sql"].iter().any(|end| name.to_ascii_lowercase().ends_with(end)) {
            continue;
        }
        let Ok(number) = name.split(|char: char| !char.is_ascii_digit()).next().unwrap_or_default().parse() else {
            let why = format_args!("the name of the migration {name} must start with a number, as in 0001_users.sql");
            return Err(error(SQLITE_ERROR, why));
        };
        if let Some(Migration { name: other, .. }) = all.insert(number, migration) {
            return Err(error(SQLITE_ERROR, format_args!("the migrations {other} and {name} have the same number")));
        }
    }
    Ok(all)
}

/// Without what editors and git change by themselves: a byte order mark, line endings, and white space at the end.
fn normalized(sql: &str) -> String {
    sql.trim_start_matches('\u{feff}').trim_end().replace("\r\n", "\n")
}
