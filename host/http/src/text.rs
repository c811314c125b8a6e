//! Makes text from modules and clients safe to show in one line: in the log, on a terminal, and in generated source code.

use std::fmt::{self, Write as _};

/// Whether a character can end a line, control a terminal, or reorder the text around it.
pub fn is_unsafe(c: char) -> bool {
    // U+2028 and U+2029 end a line in JavaScript. The others are bidirectional embeddings, overrides and isolates.
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes each unsafe character as JSON and JavaScript do, so a JSON document on one line keeps its meaning.
pub fn one_line(text: impl fmt::Display) -> String {
    let mut line = OneLine(String::new());
    // Only formatting `text` can fail. The part written so far is still returned.
    let _ = write!(line, "{text}");
    line.0
}

/// A number with a noun whose plural ends in "s": "1 key", "2 keys".
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Applies [`one_line`] to all that is written to it.
pub struct OneLine<W>(pub W);

impl<W: fmt::Write> fmt::Write for OneLine<W> {
    fn write_str(&mut self, mut text: &str) -> fmt::Result {
        while let Some((at, c)) = text.char_indices().find(|(_, c)| is_unsafe(*c)) {
            self.0.write_str(&text[..at])?;
            match c {
                '\n' => self.0.write_str("\\n"),
                '\r' => self.0.write_str("\\r"),
                '\t' => self.0.write_str("\\t"),
                _ => write!(self.0, "\\u{:04x}", u32::from(c)),
            }?;
            text = &text[at + c.len_utf8()..];
        }
        self.0.write_str(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaping_preserves_json_and_ordinary_text() {
        let all: String = ('\0'..='\u{3000}').chain(['😀']).collect();
        let line = one_line(serde_json::json!(all));
        assert!(!line.contains(is_unsafe));
        assert_eq!(serde_json::from_str::<String>(&line).unwrap(), all);
        assert_eq!(one_line("é \"שלום\" \\ a\n\u{1b}[2J"), "é \"שלום\" \\ a\\n\\u001b[2J");
    }

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 2].map(|count| counted(count, "key")), ["0 keys", "1 key", "2 keys"]);
    }
}
