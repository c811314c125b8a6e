//! The values, results and errors of SQL statements.

use std::fmt;

/// A value of one of SQLite's storage classes.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Value {
    /// `NULL`
    #[default]
    Null,
    /// `INTEGER`
    Integer(i64),
    /// `REAL`. SQLite stores NaN as `NULL`.
    Real(f64),
    /// `TEXT`. Invalid UTF-8, which a cast can produce, is read as U+FFFD.
    Text(String),
    /// `BLOB`
    Blob(Vec<u8>),
}

impl Value {
    /// Returns the text, if this is one.
    pub fn as_str(&self) -> Option<&str> {
        if let Value::Text(text) = self { Some(text) } else { None }
    }
}

/// A value for a placeholder.
#[derive(Debug, Clone, PartialEq)]
pub struct Parameter {
    /// The placeholder's name, with or without its prefix (`:`, `@` or `$`). Empty for a positional parameter.
    pub name: String,
    /// The value to bind.
    pub value: Value,
}

/// A column of a result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// Its name or alias.
    pub name: String,
    /// Its type in `CREATE TABLE`. Empty for an expression.
    pub declared_type: String,
}

/// The result of a statement.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Rows {
    /// Empty if the statement is of a kind that returns no rows.
    pub columns: Vec<Column>,
    /// The values of all rows, row after row. [`Rows::iter`] splits them.
    pub values: Vec<Value>,
    /// How many rows the statement inserted, updated or deleted, not counting triggers and foreign key actions.
    pub changes: u64,
    /// The rowid of the last row that this request inserted, or 0.
    pub last_insert_rowid: i64,
}

impl Rows {
    /// Iterates over the rows.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[Value]> {
        self.values.chunks_exact(self.columns.len().max(1))
    }
}

/// A failed statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SqlError {
    /// SQLite's [extended result code](https://sqlite.org/rescode.html).
    pub code: u32,
    /// SQLite's message, such as `UNIQUE constraint failed: seats.number`.
    pub message: String,
}

impl SqlError {
    /// Creates an error with one of SQLite's result codes.
    pub fn new(code: u32, message: impl fmt::Display) -> Self {
        SqlError { code, message: message.to_string() }
    }
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for SqlError {}
