//! A prepared statement: binds parameters and reads rows.

use std::ffi::{CStr, c_char, c_int};
use std::{ptr, slice};

use libsqlite3_sys::{self as ffi, SQLITE_OK, sqlite3, sqlite3_stmt};

use crate::error;
use crate::types::{Column, Parameter, Rows, SqlError, Value};

/// Borrows the parameters that are bound to it. The calls into SQLite are safe because it owns a valid statement.
pub struct Statement<'a> {
    db: *mut sqlite3,
    statement: *mut sqlite3_stmt,
    parameters: &'a [Parameter],
}

/// The connection's last error.
pub fn last_error(db: *mut sqlite3) -> SqlError {
    // SAFETY: the connection is open.
    unsafe { error(ffi::sqlite3_extended_errcode(db), text(ffi::sqlite3_errmsg(db))) }
}

/// # Safety
/// It is null or a C string.
pub unsafe fn text(text: *const c_char) -> String {
    // SAFETY: see above.
    if text.is_null() { String::new() } else { unsafe { CStr::from_ptr(text) }.to_string_lossy().into() }
}

/// Skips white space, comments and semicolons.
pub fn skip_blank(mut sql: &str) -> &str {
    loop {
        sql = sql.trim_start_matches([' ', '\t', '\n', '\r', '\x0c', ';', '\u{feff}']);
        let Some(end) = [("--", "\n"), ("/*", "*/")].iter().find(|(start, _)| sql.starts_with(start)) else {
            return sql;
        };
        sql = sql[2..].split_once(end.1).map_or("", |(_, rest)| rest);
    }
}

impl<'a> Statement<'a> {
    /// Prepares the first statement of `sql`, and advances past it. `sql` ends with its only NUL, so SQLite doesn't copy it.
    pub fn prepare(db: *mut sqlite3, sql: &mut &str, parameters: &'a [Parameter]) -> Result<Option<Self>, SqlError> {
        let (mut statement, mut tail) = (ptr::null_mut(), ptr::null());
        // SAFETY: the text is a C string.
        if unsafe { ffi::sqlite3_prepare_v2(db, sql.as_ptr().cast(), -1, &raw mut statement, &raw mut tail) } != 0 {
            return Err(last_error(db));
        }
        *sql = &sql[tail.addr() - sql.as_ptr().addr()..];
        Ok((!statement.is_null()).then(|| Statement { db, statement, parameters }))
    }

    pub fn is_read_only(&self) -> bool {
        // SAFETY: see the type.
        unsafe { ffi::sqlite3_stmt_readonly(self.statement) != 0 || self.is_explain() }
    }

    pub fn is_explain(&self) -> bool {
        // SAFETY: see the type.
        unsafe { ffi::sqlite3_stmt_isexplain(self.statement) != 0 }
    }

    /// Binds each placeholder to the parameter with its name, or else to the next positional one.
    pub fn bind(&self, positional: &mut impl Iterator<Item = &'a Value>) -> Result<(), SqlError> {
        let statement = self.statement;
        let has_names = self.parameters.iter().any(|parameter| !parameter.name.is_empty());
        // SAFETY: see the type. The values outlive the statement, so SQLite doesn't have to copy them.
        unsafe {
            for number in 1..=ffi::sqlite3_bind_parameter_count(statement) {
                let name = || text(ffi::sqlite3_bind_parameter_name(statement, number));
                let named = has_names.then(name).filter(|name| !name.is_empty()).and_then(|name| {
                    self.parameters.iter().find(|parameter| parameter.name == name || parameter.name == name[1..])
                });
                let value = named.map(|parameter| &parameter.value).or_else(|| positional.next()).ok_or_else(|| {
                    let name = Some(name()).filter(|name| !name.is_empty()).unwrap_or_else(|| number.to_string());
                    error(ffi::SQLITE_RANGE, format_args!("the placeholder {name} has no parameter"))
                })?;
                let code = match value {
                    Value::Null => SQLITE_OK,
                    Value::Integer(value) => ffi::sqlite3_bind_int64(statement, number, *value),
                    Value::Real(value) => ffi::sqlite3_bind_double(statement, number, *value),
                    Value::Text(text) => {
                        ffi::sqlite3_bind_text(statement, number, text.as_ptr().cast(), text.len() as c_int, None)
                    }
                    Value::Blob(blob) => {
                        ffi::sqlite3_bind_blob(statement, number, blob.as_ptr().cast(), blob.len() as c_int, None)
                    }
                };
                if code != SQLITE_OK {
                    return Err(last_error(self.db));
                }
            }
        }
        Ok(())
    }

    /// Runs the statement to its end.
    pub fn run(self) -> Result<Rows, SqlError> {
        let Statement { db, statement, .. } = self;
        let mut values = Vec::new();
        // SAFETY: see the type.
        unsafe {
            let total_before = ffi::sqlite3_total_changes64(db);
            loop {
                match ffi::sqlite3_step(statement) {
                    ffi::SQLITE_ROW => {
                        values.extend((0..ffi::sqlite3_column_count(statement)).map(|at| self.value(at)))
                    }
                    ffi::SQLITE_DONE => break,
                    _ => return Err(last_error(db)),
                }
            }
            let column = |at| Column {
                name: text(ffi::sqlite3_column_name(statement, at)),
                declared_type: text(ffi::sqlite3_column_decltype(statement, at)),
            };
            // After other kinds of statements, SQLite still reports the changes of an earlier one.
            let has_changed = ffi::sqlite3_total_changes64(db) != total_before && !self.is_read_only();
            Ok(Rows {
                columns: (0..ffi::sqlite3_column_count(statement)).map(column).collect(),
                values,
                changes: if has_changed { ffi::sqlite3_changes64(db).cast_unsigned() } else { 0 },
                last_insert_rowid: ffi::sqlite3_last_insert_rowid(db),
            })
        }
    }

    fn value(&self, column: c_int) -> Value {
        let statement = self.statement;
        // SAFETY: see the type. The bytes are valid until the next step, and an empty blob has no address.
        unsafe {
            let bytes = |first: *const u8| match ffi::sqlite3_column_bytes(statement, column) {
                0 => &[],
                count => slice::from_raw_parts(first, count as usize),
            };
            match ffi::sqlite3_column_type(statement, column) {
                ffi::SQLITE_INTEGER => Value::Integer(ffi::sqlite3_column_int64(statement, column)),
                ffi::SQLITE_FLOAT => Value::Real(ffi::sqlite3_column_double(statement, column)),
                ffi::SQLITE_TEXT => {
                    Value::Text(String::from_utf8_lossy(bytes(ffi::sqlite3_column_text(statement, column))).into())
                }
                ffi::SQLITE_BLOB => Value::Blob(bytes(ffi::sqlite3_column_blob(statement, column).cast()).into()),
                _ => Value::Null,
            }
        }
    }
}

impl Drop for Statement<'_> {
    fn drop(&mut self) {
        // SAFETY: it isn't used afterwards.
        unsafe { ffi::sqlite3_finalize(self.statement) };
    }
}
