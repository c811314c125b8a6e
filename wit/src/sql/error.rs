//! The error of a SQL statement. It is the SDK's own type, and not the contract's, so that it can be a handler's response.

use std::fmt;

/// A failed statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SqlError {
    /// SQLite's [extended result code](https://sqlite.org/rescode.html).
    pub code: u32,
    /// SQLite's message, such as `UNIQUE constraint failed: seats.number`.
    pub message: String,
}

impl SqlError {
    /// The code of [`SqlError::is_not_found`]: `SQLITE_NOTFOUND`, which no statement fails with.
    pub(super) const NOT_FOUND: u32 = 12;

    /// Creates an error with one of SQLite's result codes.
    pub fn new(code: u32, message: impl fmt::Display) -> Self {
        SqlError { code, message: message.to_string() }
    }

    /// Whether a constraint was violated: a primary key, `UNIQUE`, `NOT NULL`, `CHECK`, a foreign key, the type of a
    /// `STRICT` table's column, or `RAISE` in a trigger.
    pub fn is_constraint(&self) -> bool {
        self.code & 0xff == 19
    }

    /// Whether a query for one row found none.
    pub fn is_not_found(&self) -> bool {
        self.code == Self::NOT_FOUND
    }
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for SqlError {}

impl From<raftlet_contract::sql::SqlError> for SqlError {
    fn from(raftlet_contract::sql::SqlError { code, message }: raftlet_contract::sql::SqlError) -> Self {
        SqlError { code, message }
    }
}
