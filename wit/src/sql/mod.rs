//! A SQLite database in the module's store. [`Sql`] needs the feature `sql`.

#[cfg(all(feature = "sql", feature = "auth"))]
mod account;
#[cfg(feature = "sql")]
mod connection;
mod error;
#[cfg(all(feature = "sql", target_arch = "wasm32"))]
mod imports;
#[cfg(all(feature = "sql", not(target_arch = "wasm32")))]
pub(crate) mod interpreter;
#[cfg(feature = "sql")]
mod params;
#[cfg(feature = "sql")]
mod row;
#[cfg(all(test, feature = "sql"))]
mod tests;

#[cfg(all(feature = "sql", feature = "auth"))]
pub use account::SqlAccount;
#[cfg(feature = "sql")]
pub use connection::Sql;
#[cfg(feature = "sql")]
#[doc(hidden)]
pub use connection::migrations_of;
#[cfg(feature = "sql")]
pub(crate) use connection::{end_savepoint, respond};
pub use error::SqlError;
#[cfg(feature = "sql")]
#[doc(hidden)]
pub use include_dir;
#[cfg(feature = "sql")]
pub use params::{Params, ToSql};
#[doc(hidden)]
pub use raftlet_contract::sql::wire;
#[doc(inline)]
pub use raftlet_contract::sql::{Column, Parameter, Rows, Value};
