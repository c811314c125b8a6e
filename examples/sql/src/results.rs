//! Formats the result of a statement as rqlite does. It leaves out members that are zero or empty.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use raftlet_machine::sql::{Rows, SqlError, Value};
use serde_json::{Map, Value as Json, json};

use crate::declared::converted;

#[derive(Clone, Copy, Default)]
pub struct Style {
    /// Rows are objects instead of arrays.
    pub is_associative: bool,
    /// Blobs are arrays of numbers instead of Base64.
    pub has_blob_arrays: bool,
    /// Only a write returns rows.
    pub hides_reads: bool,
}

impl Style {
    pub fn format(self, result: Result<Rows, SqlError>) -> Json {
        let rows = match result {
            Ok(rows) => rows,
            Err(error) => return json!({ "error": error.message }),
        };
        if rows.columns.is_empty() || self.hides_reads && rows.changes == 0 {
            let counts = [("last_insert_id", json!(rows.last_insert_rowid)), ("rows_affected", json!(rows.changes))];
            return counts.into_iter().filter(|(_, count)| *count != 0).collect();
        }
        let names = || rows.columns.iter().map(|column| column.name.clone());
        let types = (0..rows.columns.len()).map(|at| Json::from(type_of(&rows, at)));
        let values = rows.iter().map(|row| {
            row.iter()
                .zip(&rows.columns)
                .map(|(value, column)| converted(&column.declared_type, value).unwrap_or_else(|| self.value(value)))
        });
        if self.is_associative {
            let objects: Vec<Map<_, _>> = values.map(|row| names().zip(row).collect()).collect();
            return json!({ "types": Map::from_iter(names().zip(types)), "rows": objects });
        }
        let mut result = json!({ "columns": Vec::from_iter(names()), "types": Json::from_iter(types) });
        if !rows.values.is_empty() {
            result["values"] = values.map(Json::from_iter).collect();
        }
        result
    }

    fn value(self, value: &Value) -> Json {
        match value {
            Value::Null => Json::Null,
            Value::Integer(number) => json!(number),
            Value::Real(number) => json!(number),
            Value::Text(text) => json!(text),
            Value::Blob(bytes) if self.has_blob_arrays => json!(bytes),
            Value::Blob(bytes) => json!(BASE64_STANDARD.encode(bytes)),
        }
    }
}

/// The declared type or, for an expression, the type of its first value.
fn type_of(rows: &Rows, column: usize) -> String {
    match (&*rows.columns[column].declared_type, rows.values.get(column)) {
        ("", Some(Value::Integer(_))) => "integer".into(),
        ("", Some(Value::Real(_))) => "real".into(),
        ("", Some(Value::Text(_))) => "text".into(),
        ("", Some(Value::Blob(_))) => "blob".into(),
        (declared, _) => declared.to_lowercase(),
    }
}
