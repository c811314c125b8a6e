//! Terminal output of CLI commands. Write errors are ignored, so that a closed pipe (`raftlet ... | head`) never stops
//! a cluster. Some text comes from modules and other nodes, so line breaks and control sequences are escaped.

use std::fmt;
use std::io::Write as _;
use std::sync::mpsc;
use std::time::Duration;

pub use raftlet_http::text::counted;
use raftlet_http::text::one_line;

/// How long to wait for a write to a blocked standard error.
const STDERR_TIMEOUT: Duration = Duration::from_secs(1);

/// One line to standard output.
pub fn print_line(line: impl fmt::Display) {
    to_stdout(&one_line(line));
}

/// Several lines to standard output. Untrusted text in them must have passed through [`one_line`], as the cells of a
/// [`table`] have.
pub fn print_lines(lines: impl fmt::Display) {
    to_stdout(&each_line(lines, "\n"));
}

/// One line to standard error.
pub fn eprint_line(line: impl fmt::Display) {
    to_stderr(one_line(line));
}

/// An error to standard error. Continuation lines are indented, so that they can't be mistaken for separate messages.
pub fn eprint_lines(lines: impl fmt::Display) {
    to_stderr(each_line(lines, "\n  "));
}

fn each_line(lines: impl fmt::Display, separator: &str) -> String {
    lines.to_string().split('\n').map(one_line).collect::<Vec<_>>().join(separator)
}

fn to_stdout(text: &str) {
    let mut out = std::io::stdout().lock();
    drop(writeln!(out, "{text}").and_then(|()| out.flush()));
}

/// Writes from another thread with a timeout, so that a blocked pipe can't prevent the process from exiting.
fn to_stderr(line: String) {
    let (done, printed) = mpsc::channel();
    std::thread::spawn(move || {
        drop(writeln!(std::io::stderr().lock(), "{line}"));
        let _ = done.send(());
    });
    let _ = printed.recv_timeout(STDERR_TIMEOUT);
}

/// One event with its time (UTC), to standard output.
pub fn event(line: impl fmt::Display) {
    print_line(format_args!("{} {line}", humantime::format_rfc3339_seconds(std::time::SystemTime::now())));
}

/// Formats a table without borders, which suits both people and tools such as awk.
pub fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    table_of(header.map(Into::into), rows)
}

/// The same, for any number of columns.
pub fn table_of(
    header: impl IntoIterator<Item = String>,
    rows: impl IntoIterator<Item = impl IntoIterator<Item = String>>,
) -> String {
    let mut table = comfy_table::Table::new();
    table.load_preset(comfy_table::presets::NOTHING).set_header(header);
    for row in rows {
        // A line break would forge a row.
        table.add_row(row.into_iter().map(one_line));
    }
    table.trim_fmt()
}

/// Formats milliseconds since the Unix epoch as RFC 3339.
pub fn time(ms: u64) -> String {
    // Years beyond 9999 can't be written in that form.
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(ms.min(253_402_300_799_999));
    humantime::format_rfc3339_millis(time).to_string()
}
