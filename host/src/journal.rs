//! The log format for the systemd journal: a priority prefix on each line, and no timestamp, because the journal adds
//! one.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::{Format, Full, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Whether standard error is connected to the journal. systemd sets `JOURNAL_STREAM` to its device and inode.
pub fn is_connected() -> bool {
    let Some(named) = std::env::var_os("JOURNAL_STREAM") else { return false };
    std::fs::metadata("/dev/stderr").is_ok_and(|stderr| *named == *format!("{}:{}", stderr.dev(), stderr.ino()))
}

/// Prefixes each line with its priority, such as `<3>`; see `sd-daemon(3)`.
pub struct Line(Format<Full, ()>);

impl Default for Line {
    fn default() -> Self {
        Line(Format::default().without_time().with_ansi(false))
    }
}

impl<S, N> FormatEvent<S, N> for Line
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let priority = match *event.metadata().level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            Level::DEBUG | Level::TRACE => 7,
        };
        let mut text = String::new();
        self.0.format_event(context, Writer::new(&mut text), event)?;
        text.lines().try_for_each(|line| writeln!(out, "<{priority}>{line}"))
    }
}
