//! Accounts that are rows of a SQL table.

use serde::Serialize;
use serde::de::DeserializeOwned;
use storekey::Encode;

use super::{Sql, SqlError, ToSql, Value};
use crate::guest::StoreView;
use crate::web::{PasswordHash, Record};

/// An account that is a row of a SQL table. Implement this instead of [`Record`], and use [`Session`](crate::web::Session),
/// [`Sessions`](crate::web::Sessions) and [`HasPassword`](crate::web::HasPassword) as usual.
pub trait SqlAccount: Serialize + DeserializeOwned {
    /// One word that distinguishes these sessions from those of other types of accounts, usually the table's name.
    const KIND: &'static str;
    /// The query for the account with an ID, such as `select * from users where id = ?`. A session is valid only while it
    /// returns a row. If it fails, the request panics.
    const SELECT: &'static str;
    /// A string or an integer.
    type Id: ToSql + Encode;

    /// Returns the account's ID.
    fn id(&self) -> Self::Id;

    /// Returns a value that no later account with the same ID will have, such as the password hash or a random token. A session
    /// is valid only while it stays the same. The ID isn't enough, because SQLite reuses those of deleted rows. An empty stamp
    /// makes the request panic.
    fn stamp(&self) -> &str;
}

/// Only for the bounds of sessions and logins. Passing the type to the store's methods for records is a compile error.
#[diagnostic::do_not_recommend]
impl<T: SqlAccount> Record for T {
    const TABLE: &'static str = T::KIND;
    const IS_SQL_ROW: bool = true;
    type Key = T::Id;

    fn key(&self) -> T::Id {
        self.id()
    }

    fn load_for_session(store: &StoreView, id: T::Id) -> Option<T> {
        let account = Sql::new(store).query_optional(T::SELECT, [id]);
        account.unwrap_or_else(|error| panic!("can't load an account of the kind {}: {error}", T::KIND))
    }

    fn stamp_for_session(&self) -> Option<&str> {
        assert!(!self.stamp().is_empty(), "an account of the kind {} has an empty stamp", T::KIND);
        Some(self.stamp())
    }
}

impl ToSql for PasswordHash {
    fn to_sql(&self) -> Result<Value, SqlError> {
        self.as_str().to_sql()
    }
}
