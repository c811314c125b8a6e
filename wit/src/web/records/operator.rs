//! Changes to records by `raftlet data` (the export `tables` of the contract).

use super::table::{Derived, Table};
use super::verify::types_of;
use super::write::{self, Rejection};
use crate::guest::Store;

/// Saves a record as it is or, if `json` is empty, deletes it. An empty `key` is taken from the record.
pub(super) fn change(
    store: &mut Store,
    tables: &[&'static Table],
    (name, key, json): (&str, &[u8], &[u8]),
    force: bool,
) -> Result<(), String> {
    let types = types_of(tables, name);
    let first = *types.first().ok_or_else(|| format!("the module has no table {name:?}"))?;
    if json.is_empty() {
        let stored = store.get(&first.record_key(key));
        let stored = stored.ok_or_else(|| format!("{} doesn't exist", first.record_name(key)))?;
        let derived = derive(&types, key, &stored).ok();
        write::delete(store, first, key, derived.as_ref().map(|(_, derived)| &derived.indexes[..]));
        #[cfg(feature = "auth")]
        crate::web::session::accounts::removed(store, first, key);
        return Ok(());
    }
    let invalid = |reason: String| Rejection::Invalid(reason).message(first, key);
    let (table, derived) = match derive(&types, key, json) {
        Ok((table, derived)) if derived.has_lost_floats && !force => {
            return Err(Rejection::Invalid("it has null in place of a float".into()).message(table, &derived.key));
        }
        Ok((table, derived)) if key.is_empty() || derived.key == key => (table, derived),
        Ok((table, derived)) if force => (table, Derived { key: key.to_vec(), ..derived }),
        Ok((table, derived)) => {
            return Err(invalid(format!("its fields give it the key {}", table.format_key(&derived.key))));
        }
        Err(reason) if key.is_empty() => return Err(format!("this is not a valid record of table {name:?}: {reason}")),
        Err(_) if force => (first, Derived { key: key.to_vec(), indexes: Vec::new(), has_lost_floats: false }),
        Err(reason) => return Err(invalid(reason)),
    };
    write::put(store, table, &derived, json, force).map(drop).map_err(|reason| reason.message(table, &derived.key))
}

/// Reads a record with the type that gives it this key, or else with the first one that can read it.
fn derive(types: &[&'static Table], key: &[u8], json: &[u8]) -> Result<(&'static Table, Derived), String> {
    let results = types.iter().map(|table| (table.derive)(json).map(|derived| (*table, derived)));
    let rank =
        |result: &Result<(_, Derived), _>| result.as_ref().map_or(2, |(_, derived)| u8::from(derived.key != key));
    results.min_by_key(rank).expect("a table has a type")
}
