//! The extractor [`Sql`], and how its transaction follows the request and the store's savepoints.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use serde::de::DeserializeOwned;

#[cfg(target_arch = "wasm32")]
use super::imports as backend;
#[cfg(not(target_arch = "wasm32"))]
use super::interpreter as backend;
use super::{Params, Rows, SqlError, row};
use crate::guest::{Level, Store, StoreView, log, savepoint};
use crate::web::Problem;

/// The module's SQLite database.
///
/// All statements of a request are one transaction, together with its other writes: an error response undoes them. In a
/// query, such as a GET, statements can only read.
///
/// ```
/// use raftlet_machine::web::prelude::*;
///
/// async fn reserve(sql: Sql, Path(seat): Path<u32>, customer: String) -> Result<StatusCode, Problem> {
///     sql.execute("insert into reservations (seat, customer) values (?, ?)", (seat, customer))?;
///     Ok(StatusCode::CREATED)
/// }
///
/// async fn seats(sql: Sql, Path(customer): Path<String>) -> Result<Json<Vec<u32>>, Problem> {
///     Ok(Json(sql.query("select seat from reservations where customer = ?", [customer])?))
/// }
/// ```
///
/// `?` turns a [`SqlError`] into a [`Problem`]: 409 for a violated constraint, 404 if [`Sql::query_one`] finds no row, and
/// otherwise 500, with the message in the node's log.
pub struct Sql(Store);

impl Sql {
    /// Returns the database of a store, for code outside a handler, such as a migration or a test.
    pub fn new(store: &StoreView) -> Sql {
        Sql(store.share())
    }

    /// Runs one or more statements, and returns the result of the last one. They take the positional parameters in order.
    ///
    /// # Errors
    /// A statement has failed, and has changed nothing. The earlier ones stay, unless the request fails too.
    pub fn execute(&self, statements: &str, params: impl Params) -> Result<Rows, SqlError> {
        let parameters = params.into_parameters()?;
        for _ in 0..savepoint::mark_for_sql() {
            backend::execute(&self.0, "SAVEPOINT _raftlet", Vec::new())?;
        }
        backend::execute(&self.0, statements, parameters)
    }

    /// Runs a statement that returns rows, such as `SELECT` or one with `RETURNING`, and deserializes them.
    ///
    /// | `T` | Takes |
    /// |---|---|
    /// | A struct or a map | The columns by name |
    /// | A tuple | The columns in order |
    /// | A number, a string, `Vec<u8>` or an `Option` of these | The only column |
    ///
    /// A `bool` is read from 0 or 1, an enum from the name of a variant, and a nested struct or list from JSON text.
    ///
    /// # Errors
    /// The statement has failed, or a row doesn't fit `T`.
    pub fn query<T: DeserializeOwned>(&self, statement: &str, params: impl Params) -> Result<Vec<T>, SqlError> {
        let rows = self.execute(statement, params)?;
        rows.iter().map(|values| row::deserialize(&rows.columns, values)).collect()
    }

    /// Like [`Sql::query`], but returns only the first row, if there is one.
    ///
    /// # Errors
    /// As for [`Sql::query`].
    pub fn query_optional<T: DeserializeOwned>(
        &self,
        statement: &str,
        params: impl Params,
    ) -> Result<Option<T>, SqlError> {
        let rows = self.execute(statement, params)?;
        rows.iter().next().map(|values| row::deserialize(&rows.columns, values)).transpose()
    }

    /// Like [`Sql::query`], but returns only the first row.
    ///
    /// # Errors
    /// As for [`Sql::query`], or there is no row: see [`SqlError::is_not_found`].
    pub fn query_one<T: DeserializeOwned>(&self, statement: &str, params: impl Params) -> Result<T, SqlError> {
        self.query_optional(statement, params)?.ok_or_else(|| SqlError::new(SqlError::NOT_FOUND, "not found"))
    }

    /// Runs `body` as a nested transaction, as [`Store::savepoint`] does: an error undoes its statements and its other writes.
    ///
    /// # Errors
    /// The error that `body` returns.
    pub fn savepoint<T, E>(&self, body: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        self.0.share().savepoint(|_| body())
    }

    /// Checks deferred constraints, and ends SQLite's transaction. The router does this after each handler, so call it only to
    /// handle the error yourself. An error response still undoes the statements.
    ///
    /// # Errors
    /// The statements since the last call have been rolled back.
    ///
    /// # Panics
    /// Inside a savepoint.
    pub fn commit(&self) -> Result<(), SqlError> {
        assert!(!savepoint::is_open(), "can't commit inside a savepoint");
        backend::commit(&self.0)
    }
}

/// Ends the SQL savepoint of a [`Store::savepoint`] in which a statement has run.
pub(crate) fn end_savepoint(store: &Store, keeps: bool) {
    let statements = if keeps { "RELEASE _raftlet" } else { "ROLLBACK TO _raftlet; RELEASE _raftlet" };
    // It is gone if the whole transaction was rolled back, and then the commit fails.
    drop(backend::execute(store, statements, Vec::new()));
}

/// Commits the statements of a handler whose writes are kept, and returns the response for the client.
pub(crate) fn respond(store: &StoreView, response: Response) -> Response {
    backend::commit(&store.share()).map_or_else(IntoResponse::into_response, |()| response)
}

/// The `.sql` files of a directory and its subdirectories, for `serve!`.
#[doc(hidden)]
pub fn migrations_of(directory: &include_dir::Dir<'_>) -> Vec<(String, String)> {
    let read = |file: &include_dir::File<'_>| {
        let name = file.path().to_str().filter(|name| name.to_lowercase().ends_with(".sql"))?;
        let is_hidden = name.split('/').any(|part| part.starts_with('.'));
        let sql = || file.contents_utf8().unwrap_or_else(|| panic!("the migration {name} must be saved as UTF-8"));
        (!is_hidden).then(|| (name.into(), sql().into()))
    };
    directory.files().filter_map(read).chain(directory.dirs().flat_map(migrations_of)).collect()
}

impl<S: Sync> FromRequestParts<S> for Sql {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Self::Rejection> {
        Store::from_request_parts(parts, state).await.map(Sql)
    }
}

impl From<SqlError> for Problem {
    fn from(error: SqlError) -> Problem {
        if error.is_constraint() {
            return Problem::conflict(error);
        }
        if error.is_not_found() {
            return Problem::not_found(error);
        }
        log(Level::Error, &format!("a SQL statement failed: {error}"));
        // Tests show the cause. Clients must not see parts of statements.
        if cfg!(target_arch = "wasm32") {
            Problem::new(500, "a SQL statement failed; see the node's log for the cause")
        } else {
            Problem::new(500, error)
        }
    }
}

impl IntoResponse for SqlError {
    fn into_response(self) -> Response {
        Problem::from(self).into_response()
    }
}
