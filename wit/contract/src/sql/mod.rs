//! SQL's values and results, and their encoding between SQLite's sandbox and what runs it.

mod types;
#[doc(hidden)]
pub mod wire;

pub use types::{Column, Parameter, Rows, SqlError, Value};
