//! Prints the result of a statement.

use std::io::{self, IsTerminal as _, Write as _};

use raftlet_admin::{SqlRows, SqlValue};
use raftlet_http::text::one_line;
use serde_json::json;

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
pub struct Rows(pub SqlRows);

fn plain(value: &SqlValue) -> String {
    match value {
        SqlValue::Null => "NULL".into(),
        SqlValue::Text(text) => text.clone(),
        SqlValue::Blob { hex } => format!("x'{hex}'"),
        SqlValue::Number(number) => number.to_string(),
    }
}

fn csv_field(text: String) -> String {
    let needs_quotes = text.is_empty() || text.contains([',', '"', '\r', '\n']);
    if needs_quotes { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

impl Rows {
    pub fn print(&self, format: Format) -> anyhow::Result<()> {
        if self.0.changes > 0 {
            eprint_line(format_args!("changed {}", counted(self.0.changes, "row")));
        }
        if self.0.columns.is_empty() {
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
        self.0.rows.iter().flatten().for_each(|value| print_lines(plain(value)));
    }

    fn formatted(&self, format: Format) -> String {
        let SqlRows { columns, rows, .. } = &self.0;
        match format {
            Format::Table => table_of(columns.iter().map(one_line), rows.iter().map(|row| row.iter().map(plain))),
            Format::Csv => {
                let field = |value: &SqlValue| {
                    if matches!(value, SqlValue::Null) { String::new() } else { csv_field(plain(value)) }
                };
                let rows = rows.iter().map(|row| Vec::from_iter(row.iter().map(field)).join(","));
                let header = Vec::from_iter(columns.iter().cloned().map(csv_field)).join(",");
                Vec::from_iter([header].into_iter().chain(rows)).join("\n")
            }
            Format::Json => {
                // Not a map, which would reorder the columns and drop those with the same name.
                let member = |(name, value): (&String, &SqlValue)| format!("{}:{}", json!(name), json!(value));
                let object = |row: &Vec<SqlValue>| Vec::from_iter(columns.iter().zip(row).map(member)).join(",");
                format!("[{}]", Vec::from_iter(rows.iter().map(|row| format!("{{{}}}", object(row)))).join(",\n"))
            }
        }
    }
}
