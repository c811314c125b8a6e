//! The progress of a long transfer, on standard error: a bar in a terminal, and otherwise a line every few seconds.

use std::cell::Cell;
use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};

use super::output::eprint_line;

const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The bar disappears when this is dropped.
pub struct Progress {
    bar: Option<ProgressBar>,
    last_line: Cell<Instant>,
}

impl Progress {
    pub fn new() -> Progress {
        let style = ProgressStyle::with_template("{bar:30} {msg}").expect("a constant template");
        let bar = io::stderr()
            .is_terminal()
            .then(|| ProgressBar::new(1).with_style(style).with_finish(ProgressFinish::AndClear));
        Progress { bar, last_line: Cell::new(Instant::now()) }
    }

    /// `bytes` are those so far and the total, if they are known.
    pub fn show(&self, phase: &str, bytes: Option<(u64, u64)>) {
        let text = || match bytes {
            Some((done, total)) => format!("{phase}: {} of {}", HumanBytes(done), HumanBytes(total)),
            None => phase.to_owned(),
        };
        if let Some(bar) = &self.bar {
            let (done, total) = bytes.unwrap_or((0, 1));
            bar.set_length(total);
            bar.set_position(done);
            bar.set_message(text());
        } else if self.last_line.get().elapsed() >= LINE_INTERVAL {
            self.last_line.set(Instant::now());
            eprint_line(text());
        }
    }
}
