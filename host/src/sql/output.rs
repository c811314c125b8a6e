//! Prints the result of a statement.

use std::io::{self, IsTerminal as _, Write as _};

use raftlet_http::text::one_line;
use serde::Deserialize;
use serde_json::Value;

use crate::output::{counted, eprint_line, print_lines, table_of};

#[derive(clap::ValueEnum, Debug, Clone, Copy)]
pub enum Format {
    /// Aligned columns. Blobs are shown as x'00ff'
    Table,
    /// RFC 4180, with a header. NULL is an empty field, and empty text is ""
    Csv,
    /// An array with an object for each row. A blob is {"hex":"00ff"}
    Json,
}

/// The response to `POST /_/sql`.
#[derive(Deserialize)]
pub struct Rows {
    columns: Vec<String>,
    rows: Vec<Vec<Value>>,
    changes: u64,
}

fn plain(value: &Value) -> String {
    match value {
        Value::Null => "NULL".into(),
        Value::String(text) => text.clone(),
        Value::Object(blob) => format!("x'{}'", blob.get("hex").and_then(Value::as_str).unwrap_or_default()),
        number => number.to_string(),
    }
}

fn csv_field(text: String) -> String {
    let needs_quotes = text.is_empty() || text.contains([',', '"', '\r', '\n']);
    if needs_quotes { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

impl Rows {
    pub fn print(&self, format: Format) -> anyhow::Result<()> {
        if self.changes > 0 {
            eprint_line(format_args!("changed {}", counted(self.changes, "row")));
        }
        if self.columns.is_empty() {
            return Ok(());
        }
        let text = self.formatted(format);
        // A terminal would interpret control characters in the data. A file gets them unchanged.
        if io::stdout().is_terminal() {
            print_lines(text);
            return Ok(());
        }
        match writeln!(io::stdout(), "{text}") {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Prints the values as they are, for `.tables` and `.schema`.
    pub fn print_lines(&self) {
        self.rows.iter().flatten().for_each(|value| print_lines(plain(value)));
    }

    fn formatted(&self, format: Format) -> String {
        let Rows { columns, rows, .. } = self;
        match format {
            Format::Table => table_of(columns.iter().map(one_line), rows.iter().map(|row| row.iter().map(plain))),
            Format::Csv => {
                let field = |value: &Value| if value.is_null() { String::new() } else { csv_field(plain(value)) };
                let rows = rows.iter().map(|row| Vec::from_iter(row.iter().map(field)).join(","));
                let header = Vec::from_iter(columns.iter().cloned().map(csv_field)).join(",");
                Vec::from_iter([header].into_iter().chain(rows)).join("\n")
            }
            Format::Json => {
                // Not a map, which would reorder the columns and drop those with the same name.
                let member = |(name, value): (&String, &Value)| format!("{}:{value}", Value::from(&**name));
                let object = |row: &Vec<Value>| Vec::from_iter(columns.iter().zip(row).map(member)).join(",");
                format!("[{}]", Vec::from_iter(rows.iter().map(|row| format!("{{{}}}", object(row)))).join(",\n"))
            }
        }
    }
}
