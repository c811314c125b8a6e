//! The import of a SQLite file. Only the proposer's rehearsal checks it, because that would block the module for a long time.

use bytes::Bytes;
use raftlet_contract::sql::Rows;
use raftlet_program::database::{self, SqlJob};
use raftlet_program::{CommandStore, CompiledModule, StepContext, StepResult};

use super::maintenance::truncate_message;
use super::sql::{run, texts};
use crate::map::Map;
use crate::overlay::Overlay;

/// The fuel for the integrity check, per byte of the file.
const CHECK_FUEL_PER_BYTE: u64 = 20_000;
/// It first opens the virtual tables. SQLite's check skips those of an unknown kind, which can't even be dropped.
const CHECK: &str = "SELECT count(*) FROM sqlite_schema AS s, pragma_table_xinfo(s.name) WHERE s.type = 'table'; \
                     PRAGMA integrity_check(5)";
/// SQLite's errors for something that the file's own program has added to it.
const EXTENSION_ERRORS: [&str; 5] =
    ["no such collation", "no such function", "unknown function", "no such module", "no such tokenizer"];
/// Lists the columns of all ordinary tables, which include those that hold the data of virtual ones.
const COLUMNS: SqlJob<'_> = SqlJob::Read {
    statements: "SELECT lower(s.name || '.' || c.name) FROM sqlite_schema AS s, pragma_table_xinfo(s.name) AS c \
                 WHERE s.type = 'table' AND s.rootpage > 0 AND s.name NOT GLOB 'sqlite_*'",
    more_fuel: 0,
};

/// Replaces the database, and returns the migrations that it has applied to the new one.
pub(super) fn import(
    compiled: &dyn CompiledModule,
    (file, baseline): (&[Bytes], Option<u64>),
    bytes_max: u64,
    context: &StepContext,
    mut store: Box<dyn CommandStore>,
) -> StepResult<Rows> {
    let mut checked = database::replace(&mut *store, file);
    if context.is_local && checked.is_ok() && store.bytes() > bytes_max {
        checked = Err(format!("the store would exceed its quota of {bytes_max} bytes; raise store_bytes_max").into());
    }
    if context.is_local && checked.is_ok() {
        (checked, store) = check_integrity(compiled, context, store)?;
    }
    if let Err(reason) = checked {
        return Ok((Err(reason), store));
    }
    let (applied, mut store) = run(compiled, SqlJob::Migrate { baseline }, context, store)?;
    if context.is_local && baseline.is_some() && applied.is_ok() {
        (checked, store) = check_columns(compiled, context, store)?;
    }
    let hint = "if the file already has the tables of the migrations up to number N, import it with --baseline N";
    Ok((checked.and(applied).map_err(|reason| format!("{reason}; {hint}")).map_err(Into::into), store))
}

fn check_integrity(
    compiled: &dyn CompiledModule,
    context: &StepContext,
    store: Box<dyn CommandStore>,
) -> StepResult<()> {
    let more_fuel = database::file_bytes(&*store).saturating_mul(CHECK_FUEL_PER_BYTE);
    let (found, store) = run(compiled, SqlJob::Read { statements: CHECK, more_fuel }, context, store)?;
    let checked = match found.map(|found| texts(&found).join("; ")).map_err(String::from) {
        Ok(found) if found == "ok" => Ok(()),
        Err(reason) if EXTENSION_ERRORS.iter().any(|error| reason.contains(error)) => Err(format!(
            "the file needs an extension that Raftlet's SQLite doesn't have ({reason}); drop or change what uses it first"
        )),
        Ok(reason) | Err(reason) => Err(format!("the file fails SQLite's integrity check: {reason}")),
    };
    Ok((checked.map_err(truncate_message).map_err(Into::into), store))
}

/// Compares the database with one that all migrations have built, to notice a baseline that is too high.
fn check_columns(compiled: &dyn CompiledModule, context: &StepContext, store: Box<dyn CommandStore>) -> StepResult<()> {
    let (migrated, new) =
        run(compiled, SqlJob::Migrate { baseline: None }, context, Box::new(Overlay::new(Map::new())))?;
    // Migrations may need tables that an operator has created.
    let Ok(expected) = migrated.and(run(compiled, COLUMNS, context, new)?.0) else { return Ok((Ok(()), store)) };
    let (found, store) = run(compiled, COLUMNS, context, store)?;
    let checked = found.and_then(|found| {
        let found = std::collections::BTreeSet::from_iter(texts(&found));
        let missing = texts(&expected).into_iter().find(|column| !found.contains(column));
        missing.map_or(Ok(()), |column| {
            Err(format!("the file lacks the column {column}, which a skipped migration creates").into())
        })
    });
    Ok((checked, store))
}
