//! The connection, and the transaction that spans a request.
//!
//! SQLite is always inside a transaction, so the author's `BEGIN`, `COMMIT` and `ROLLBACK` are run as a savepoint.

use std::cell::Cell;
use std::ffi::{c_char, c_int, c_void};
use std::ptr;

use libsqlite3_sys::{self as ffi, SQLITE_ERROR, SQLITE_OK, sqlite3};

use crate::statement::{Statement, last_error, skip_blank, text};
use crate::types::{Parameter, Rows, SqlError, Value};
use crate::{error, heap, vfs};

/// Setting these has no effect. They would break rollbacks, or fail inside a transaction, and applications set them by habit.
const FIXED_PRAGMAS: [&str; 5] = ["journal_mode", "locking_mode", "secure_delete", "synchronous", "temp_store"];

/// The savepoint that stands for the author's `BEGIN`.
const BEGUN: &str = "_raftlet_begin";
/// SQLite's default of 1,000 would overflow the stack.
const EXPRESSION_DEPTH_MAX: c_int = 400;
/// Returns a row if foreign keys are on, and one of them refers to this table.
const ENFORCED_REFERENCES: &str = "SELECT 1 FROM pragma_foreign_keys, sqlite_schema AS s, pragma_foreign_key_list(s.name, 'main') AS k \
                                   WHERE foreign_keys AND s.type = 'table' AND k.\"table\" = ? COLLATE NOCASE LIMIT 1";
const TRIGGERS: &str =
    "SELECT name, tbl_name FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE";

pub struct Connection {
    db: *mut sqlite3,
    /// The names of the open savepoints, outermost first.
    savepoints: Vec<String>,
    /// The error of a statement that has rolled back the whole transaction, such as `INSERT OR ROLLBACK`.
    aborted_by: Option<SqlError>,
    /// Whether a violation of a foreign key can have gone unnoticed.
    pub has_skipped_foreign_keys: bool,
    /// Whether `DROP TABLE` leaves the rows of other tables alone. Normally it runs their `ON DELETE` actions.
    drops_without_cascade: bool,
    /// For each trigger that a migration has dropped together with its table, the names of both.
    pub dropped_triggers: Vec<Value>,
    /// How many rows were deleted. None once a statement of another kind may have written.
    pub only_deleted: Option<u64>,
}

/// A statement that SQLite would reject or ignore inside a transaction, or one that the connection has to know of.
enum Special {
    Begin,
    Commit,
    Rollback,
    ForeignKeys(bool),
    DropTable(String),
    DeferForeignKeys,
    /// `begin`, `release` or `rollback`, and the name.
    Savepoint(String, String),
}

thread_local! {
    /// What the authorizer has seen in the statement that is being prepared.
    static SPECIAL: Cell<Option<Special>> = const { Cell::new(None) };
}

unsafe extern "C" fn authorize(
    _: *mut c_void,
    action: c_int,
    name: *const c_char,
    argument: *const c_char,
    _: *const c_char,
    _: *const c_char,
) -> c_int {
    // SAFETY: SQLite passes C strings or null.
    let lowercase = |word| unsafe { text(word) }.to_ascii_lowercase();
    match action {
        ffi::SQLITE_TRANSACTION => SPECIAL.set(Some(match &*lowercase(name) {
            "begin" => Special::Begin,
            "commit" => Special::Commit,
            _ => Special::Rollback,
        })),
        ffi::SQLITE_SAVEPOINT => SPECIAL.set(Some(Special::Savepoint(lowercase(name), lowercase(argument)))),
        ffi::SQLITE_DROP_TABLE => SPECIAL.set(Some(Special::DropTable(lowercase(name)))),
        ffi::SQLITE_PRAGMA if !argument.is_null() => match &*lowercase(name) {
            "foreign_keys" => {
                let word = lowercase(argument);
                let is_on = ["on", "true", "yes"].contains(&&*word) || word.parse().is_ok_and(|number: u32| number > 0);
                SPECIAL.set(Some(Special::ForeignKeys(is_on)));
            }
            "defer_foreign_keys" => SPECIAL.set(Some(Special::DeferForeignKeys)),
            name if FIXED_PRAGMAS.contains(&name) => return ffi::SQLITE_IGNORE,
            _ => {}
        },
        _ => {}
    }
    SQLITE_OK
}

impl Connection {
    /// Afterwards, memory depends only on the blocks with the schema, and not on the request that has opened the database. A
    /// previous connection must have committed.
    pub fn open() -> Result<Connection, SqlError> {
        let mut db = ptr::null_mut();
        // SAFETY: the arguments are those that SQLite documents.
        unsafe {
            let methods = heap::methods();
            ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, &raw const methods);
            ffi::sqlite3_initialize();
            if ffi::sqlite3_open(c"db".as_ptr(), &raw mut db) != SQLITE_OK {
                return Err(last_error(db));
            }
            ffi::sqlite3_limit(db, ffi::SQLITE_LIMIT_ATTACHED, 0);
            ffi::sqlite3_limit(db, ffi::SQLITE_LIMIT_EXPR_DEPTH, EXPRESSION_DEPTH_MAX);
        }
        let connection = Connection {
            db,
            savepoints: Vec::new(),
            aborted_by: None,
            has_skipped_foreign_keys: false,
            drops_without_cascade: false,
            dropped_triggers: Vec::new(),
            only_deleted: Some(0),
        };
        connection.configure(ffi::SQLITE_DBCONFIG_DEFENSIVE, true);
        vfs::opening(|| connection.run("PRAGMA journal_mode = memory; SELECT 1 FROM sqlite_schema LIMIT 0; BEGIN\0"))?;
        // SAFETY: as above.
        unsafe {
            ffi::sqlite3_set_authorizer(db, Some(authorize), ptr::null_mut());
            // Empties the page cache, so that each request reads its pages from the store.
            ffi::sqlite3_db_release_memory(db);
        }
        Ok(connection)
    }

    /// Prevents silent damage by migrations that rebuild a table, which they do by copying and dropping it.
    pub fn guard_rebuilds(&mut self) {
        // Many files expect foreign keys to be off, which is SQLite's default. Those of drizzle-kit turn them on after the first table.
        self.drops_without_cascade = true;
        // Otherwise copying a "column" that the old table lacks would fill the new one with its name.
        self.configure(ffi::SQLITE_DBCONFIG_DQS_DML, false);
    }

    fn configure(&self, option: c_int, is_on: bool) {
        // SAFETY: these options take an integer and an optional address.
        unsafe { ffi::sqlite3_db_config(self.db, option, c_int::from(is_on), ptr::null_mut::<c_int>()) };
    }

    fn enforce_foreign_keys(&mut self, is_on: bool) {
        self.has_skipped_foreign_keys |= !is_on;
        self.configure(ffi::SQLITE_DBCONFIG_ENABLE_FKEY, is_on);
    }

    /// Runs our own statements, which end with a NUL.
    fn run(&self, sql: &str) -> Result<(), SqlError> {
        // SAFETY: the text is a C string.
        match unsafe { ffi::sqlite3_exec(self.db, sql.as_ptr().cast(), None, ptr::null_mut(), ptr::null_mut()) } {
            SQLITE_OK => Ok(()),
            _ => Err(last_error(self.db)),
        }
    }

    fn is_in_transaction(&self) -> bool {
        // SAFETY: the connection is open.
        unsafe { ffi::sqlite3_get_autocommit(self.db) == 0 }
    }

    /// Runs the statements until one fails, and returns the result of the last one.
    pub fn execute(&mut self, sql: &str, parameters: &[Parameter], may_write: bool) -> Result<Rows, SqlError> {
        if let Some(cause) = &self.aborted_by {
            return Err(aborted(cause));
        }
        if sql.contains('\0') {
            return Err(error(SQLITE_ERROR, "the SQL text contains a NUL character; pass such text as a parameter"));
        }
        if !self.is_in_transaction() {
            self.run("BEGIN\0")?;
        }
        let result = self.execute_each(&[sql, "\0"].concat(), parameters, may_write);
        if !self.is_in_transaction() {
            self.aborted_by = result.clone().err();
        }
        result
    }

    fn execute_each(&mut self, mut sql: &str, parameters: &[Parameter], may_write: bool) -> Result<Rows, SqlError> {
        let unnamed = parameters.iter().filter(|parameter| parameter.name.is_empty());
        let mut positional = unnamed.map(|parameter| &parameter.value);
        let mut rows = Rows::default();
        let is_over = |sql: &str| skip_blank(&sql[..sql.len() - 1]).is_empty();
        while !is_over(sql) {
            SPECIAL.set(None);
            let is_delete = skip_blank(sql).get(..6).is_some_and(|keyword| keyword.eq_ignore_ascii_case("delete"));
            let Some(statement) = Statement::prepare(self.db, &mut sql, parameters)? else { break };
            let special = SPECIAL.take().filter(|_| !statement.is_explain());
            statement.bind(&mut positional)?;
            if is_over(sql) && positional.next().is_some() {
                return Err(error(ffi::SQLITE_RANGE, "there are more parameters than placeholders"));
            }
            self.only_deleted.take_if(|_| !is_delete && special.is_none() && !statement.is_read_only());
            rows = match special {
                Some(Special::Savepoint(action, name)) => statement.run().inspect(|_| self.track(&action, name))?,
                Some(Special::DropTable(name)) if self.drops_without_cascade => self.drop_table(statement, name)?,
                None | Some(Special::DropTable(_)) if may_write => statement.run()?,
                None | Some(Special::DropTable(_)) => self.read(statement)?,
                Some(special) => self.emulate(&special).map(|()| Rows::default())?,
            };
            self.only_deleted = self.only_deleted.map(|count| count + rows.changes);
        }
        Ok(rows)
    }

    fn drop_table(&mut self, statement: Statement<'_>, name: String) -> Result<Rows, SqlError> {
        let name = [Parameter { name: String::new(), value: Value::Text(name) }];
        let triggers = self.execute(TRIGGERS, &name, false)?;
        self.dropped_triggers.extend(triggers.values);
        if self.execute(ENFORCED_REFERENCES, &name, false)?.values.is_empty() {
            return statement.run();
        }
        // This makes SQLite compile the statement again.
        self.enforce_foreign_keys(false);
        let result = statement.run();
        self.enforce_foreign_keys(true);
        result
    }

    fn read(&self, statement: Statement<'_>) -> Result<Rows, SqlError> {
        // SAFETY: the connection is open.
        let is_writing = || unsafe { ffi::sqlite3_txn_state(self.db, ptr::null()) } == ffi::SQLITE_TXN_WRITE;
        if statement.is_read_only() {
            let was_writing = is_writing();
            let rows = statement.run();
            if was_writing || !is_writing() {
                return rows;
            }
            // It has run statements of its own, as `PRAGMA optimize` does.
            self.run("ROLLBACK\0")?;
        }
        Err(error(ffi::SQLITE_READONLY, "this statement writes, but the request is read-only"))
    }

    /// Follows a successful `SAVEPOINT`, `RELEASE` or `ROLLBACK TO`.
    fn track(&mut self, action: &str, name: String) {
        let at = self.savepoints.iter().rposition(|open| *open == name).unwrap_or(0);
        match action {
            "begin" => self.savepoints.push(name),
            "release" => self.savepoints.truncate(at),
            _ => self.savepoints.truncate(at + 1),
        }
    }

    fn has_begun(&self) -> bool {
        self.savepoints.iter().any(|name| name == BEGUN)
    }

    fn emulate(&mut self, special: &Special) -> Result<(), SqlError> {
        let refuse = |message| Err(error(SQLITE_ERROR, message));
        let release = format!("RELEASE {BEGUN}\0");
        match (special, self.has_begun()) {
            (Special::ForeignKeys(is_on), _) => {
                self.enforce_foreign_keys(*is_on);
                return Ok(());
            }
            // Preparing it has executed it. Turning it off forgets the violations so far.
            (Special::DeferForeignKeys, _) => {
                self.has_skipped_foreign_keys = true;
                return Ok(());
            }
            (Special::Begin, false) => self.run(&format!("SAVEPOINT {BEGUN}\0")),
            (Special::Commit, true) if self.has_deferred_violations() => {
                Err(error(ffi::SQLITE_CONSTRAINT_FOREIGNKEY, "FOREIGN KEY constraint failed"))
            }
            (Special::Commit, true) => self.run(&release),
            (Special::Rollback, true) => self.run(&format!("ROLLBACK TO {BEGUN}; {release}")),
            (Special::Begin, true) => refuse("cannot start a transaction within a transaction"),
            (Special::Commit, false) => refuse("cannot commit - no transaction is active"),
            _ => refuse("cannot rollback - no transaction is active"),
        }?;
        self.track(if self.has_begun() { "release" } else { "begin" }, BEGUN.into());
        // The end of a transaction resets this pragma. That also forgets violations, which may precede the BEGIN.
        if !self.has_begun() && !self.has_deferred_violations() {
            self.run("PRAGMA defer_foreign_keys = 0\0")?;
        }
        Ok(())
    }

    fn has_deferred_violations(&self) -> bool {
        let (mut now, mut highest) = (0, 0);
        // SAFETY: it writes the two integers.
        unsafe {
            ffi::sqlite3_db_status(self.db, ffi::SQLITE_DBSTATUS_DEFERRED_FKS, &raw mut now, &raw mut highest, 0)
        };
        now != 0
    }

    /// Ends the transaction. After an error it has been rolled back.
    pub fn commit(&mut self) -> Result<(), SqlError> {
        let result = match (self.aborted_by.take(), self.has_begun()) {
            (Some(cause), _) => Err(aborted(&cause)),
            (None, true) => Err(error(SQLITE_ERROR, "BEGIN has no COMMIT; a transaction can't span several requests")),
            (None, false) if self.is_in_transaction() => self.run("COMMIT\0"),
            (None, false) => Ok(()),
        };
        self.savepoints.clear();
        if self.is_in_transaction() {
            self.run("ROLLBACK\0")?;
        }
        result
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // SAFETY: it has no statements, and isn't used afterwards.
        unsafe { ffi::sqlite3_close(self.db) };
    }
}

fn aborted(cause: &SqlError) -> SqlError {
    SqlError::new(cause.code, format_args!("an earlier statement has rolled back the transaction: {cause}"))
}
