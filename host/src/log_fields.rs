//! Writes the message and the fields of a log line. They may contain text from modules and clients, so this is where line breaks and
//! control sequences are escaped, for all lines. `host/node/src/log_buffer.rs` relies on that when it decides which tenant may read a line.

use std::fmt;

use raftlet_http::text::OneLine;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

/// Never writes colours: all layers share the text of a span's fields, also those that aren't for a terminal.
pub struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, out: Writer<'w>, fields: R) -> fmt::Result {
        DefaultFields::new().format_fields(Writer::new(&mut OneLine(out)), fields)
    }
}
