//! What the host does with a module's SQLite database (`Feature::Sql`): migrations, an operator's statements, and imports. Each is
//! one transaction on the store.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_budget::Job;
use raftlet_contract::sql::wire::{Response, Wire as _};
use raftlet_contract::sql::{Rows, Value};
use raftlet_program::Rejection;
use raftlet_program::RejectionCause;
use raftlet_program::database::{self, SqlJob};
use raftlet_program::{CommandStore, CompiledModule, LocalFault, STACK_BYTES, StepContext, StepResult};

use super::Mount;
use super::maintenance::truncate_message;
use super::sql_import::import;
use super::task::Effects;
use crate::map::Map;
use crate::overlay::Overlay;
use crate::{Change, EntryContext};

/// A node keeps the results of recent changes in memory.
const RETURNED_BYTES_MAX: usize = 1 << 20;
/// A number that no step of a migration or of maintenance reaches.
const STEP: u64 = 1 << 62;

/// Applies a new module's migrations to an empty database, because its first deployment can't be rejected any more. Blocks.
///
/// # Errors
/// One of them fails.
pub fn check_migrations(compiled: &dyn CompiledModule) -> Result<(), Rejection> {
    if compiled.description().migrations.is_empty() {
        return Ok(());
    }
    let check = || {
        let (job, store) = (SqlJob::Migrate { baseline: None }, Box::new(Overlay::new(Map::new())));
        let context = StepContext { is_local: true, ..StepContext::default() };
        run(compiled, job, &context, store).map_err(|fault| fault.to_string())?.0.map(drop)
    };
    let checked = raftlet_platform::thread::run("check", STACK_BYTES + (1 << 20), Job::inherit(check));
    checked.map_err(|error| error.to_string())?.expect("wasmtime doesn't panic")
}

/// Makes a failed statement an error of the step.
pub(super) fn run(
    compiled: &dyn CompiledModule,
    job: SqlJob<'_>,
    context: &StepContext,
    store: Box<dyn CommandStore>,
) -> StepResult<Rows> {
    let (result, store) = compiled.run_sql(job, context, store)?;
    let is_migration = matches!(job, SqlJob::Migrate { .. });
    let cause = if is_migration { RejectionCause::SqlMigration } else { RejectionCause::Other };
    let message = match result {
        Ok(Ok(rows)) => return Ok((Ok(rows), store)),
        Ok(Err(error)) => error.message,
        Err(reason) if is_migration => format!("the SQL migrations failed: {reason}"),
        Err(reason) => reason.message,
    };
    Ok((Err(cause.with(truncate_message(message))), store))
}

pub(super) fn texts(rows: &Rows) -> Vec<&str> {
    rows.values.iter().filter_map(Value::as_str).collect()
}

/// Continues a message with the names of the applied migrations.
pub(super) fn applied_suffix(migrations: &Rows) -> String {
    match &texts(migrations)[..] {
        [] => String::new(),
        names => format!("; applied {}", names.join(", ")),
    }
}

impl Mount {
    /// # Errors
    /// The module doesn't use SQL.
    pub fn check_has_sql(&self) -> Result<(), Rejection> {
        if self.module.compiled.description().has_sql {
            return Ok(());
        }
        Err(format!("the module at {} doesn't use SQL; `raftlet data` reads its store", self.path()).into())
    }

    /// A warning for deployments that leave a database without a module that can read it.
    pub fn unused_database(&self) -> Option<&'static str> {
        (self.is_compiled() && self.check_has_sql().is_err() && database::file_bytes(&self.map) > 0).then_some(
            "this version doesn't use SQL. Its database is kept and counts toward the quota, but can't be read or exported until \
             a version with SQL is deployed",
        )
    }

    fn sql_context(&self, now: &EntryContext, is_local: bool) -> StepContext {
        StepContext { is_local, ..self.step_context(now, STEP) }
    }

    /// Runs an operator's statements on this copy. The outer error is a lack of fuel or memory. Needs a module's stack.
    ///
    /// # Errors
    /// See above.
    pub fn read_sql(&self, statements: &str, context: &StepContext) -> Result<Response, Rejection> {
        let (job, store) = (SqlJob::Read { statements, more_fuel: 0 }, Box::new(Overlay::new(self.map.clone())));
        self.module.compiled.run_sql(job, context, store).map_err(|fault| fault.to_string())?.0
    }

    /// Like [`Mount::read_sql`], but the statements may write to the copy what they could during a memory alarm.
    ///
    /// # Errors
    /// They add data.
    pub fn try_sql_cleanup(&self, statements: &str, context: &StepContext) -> Result<Rows, Rejection> {
        let job = SqlJob::Write { statements, quota: 0, alarm_bytes: Some(self.map.bytes()) };
        let store = Box::new(Overlay::new(self.map.clone()));
        run(&*self.module.compiled, job, context, store).map_err(|fault| fault.to_string())?.0
    }

    /// Applies the pending migrations, and returns their names. After the inner error, nothing has changed.
    pub(super) fn migrate_sql(
        &mut self,
        now: &EntryContext,
        effects: &mut Effects,
    ) -> Result<Result<Rows, Rejection>, LocalFault> {
        if self.module.compiled.description().migrations.is_empty() {
            return Ok(Ok(Rows::default()));
        }
        let (compiled, context) = (self.module.compiled.clone(), self.sql_context(now, false));
        self.sql_step(now, effects, 0, |store| run(&*compiled, SqlJob::Migrate { baseline: None }, &context, store))
    }

    /// It may exceed the quota by `excess`.
    fn sql_step(
        &mut self,
        now: &EntryContext,
        effects: &mut Effects,
        excess: u64,
        run: impl FnOnce(Box<dyn CommandStore>) -> StepResult<Rows>,
    ) -> Result<Result<Rows, Rejection>, LocalFault> {
        if let Err(reason) = self.check_has_sql() {
            return Ok(Err(reason));
        }
        Ok(self.step(now, self.bytes_max(now, 0, excess), run)?.map(|(rows, writes)| {
            effects.wrote(now, self.path(), writes);
            rows
        }))
    }

    pub(super) fn write_sql(
        &mut self,
        now: &EntryContext,
        statements: &str,
        effects: &mut Effects,
    ) -> Result<Result<Change, Rejection>, LocalFault> {
        let (compiled, context) = (self.module.compiled.clone(), self.sql_context(now, false));
        let quota = self.module.active.activation.limits.store_bytes_max;
        let alarm_bytes = self.alarm_bytes(now.alarm_since);
        // The job checks the quota itself, because deletions have a reserve.
        let written = self.sql_step(now, effects, u64::MAX, |store| {
            let (rows, store) = run(&*compiled, SqlJob::Write { statements, quota, alarm_bytes }, &context, store)?;
            if rows.as_ref().is_ok_and(|rows| rows.to_bytes().len() > RETURNED_BYTES_MAX) {
                let reason =
                    format!("a write may return at most {RETURNED_BYTES_MAX} bytes; select the rows separately");
                return Ok((Err(reason.into()), store));
            }
            Ok((rows, store))
        })?;
        let message = format!("an operator has run SQL statements at {}", self.path());
        Ok(written.map(|rows| Change { message, keys_migrated: 0, rows: Arc::new(rows) }))
    }

    /// Replaces the database with a file, and applies the migrations that it lacks. The rest of the store stays.
    pub(super) fn import_database(
        &mut self,
        now: &EntryContext,
        (file, baseline): (&[Bytes], Option<u64>),
        effects: &mut Effects,
    ) -> Result<Result<Change, Rejection>, LocalFault> {
        let (compiled, context) = (self.module.compiled.clone(), self.sql_context(now, effects.is_rehearsal));
        let bytes_max = self.bytes_max(now, 0, 0);
        let imported =
            self.sql_step(now, effects, 0, |store| import(&*compiled, (file, baseline), bytes_max, &context, store))?;
        Ok(imported.map(|applied| {
            let bytes = database::file_bytes(&self.map);
            let message =
                format!("imported a database of {bytes} bytes at {}{}", self.path(), applied_suffix(&applied));
            Change { message, keys_migrated: 0, rows: Arc::new(applied) }
        }))
    }
}
