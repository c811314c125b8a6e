//! In-memory buffers of log lines for the admin API: the output of modules (`raftlet module logs`), and warnings and
//! errors.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use parking_lot::Mutex;
use raftlet_http::ModuleLines;
use tokio::sync::broadcast;
use tracing_appender::non_blocking::ErrorCounter;

/// How many recent lines are kept per module.
const RECENT_MAX: usize = 1000;
/// Lines that a slow reader may be behind.
const LAG_MAX: usize = 1000;

/// The log's destinations other than standard error.
#[derive(Clone)]
pub struct Logs {
    /// The output of modules.
    pub modules: Lines,
    /// Warnings and errors.
    pub problems: Lines,
    /// Counts the lines dropped because standard error was blocked.
    pub dropped: ErrorCounter,
}

/// A writer for one line at a time. Clones write to the same place.
#[derive(Clone)]
pub struct Lines {
    recent: Arc<Mutex<Recent>>,
    live: broadcast::Sender<Bytes>,
}

#[derive(Default)]
struct Recent {
    /// Lines so far.
    count: u64,
    /// Numbered lines, kept per module so that a noisy module doesn't evict the lines of others.
    by_module: HashMap<Vec<u8>, VecDeque<(u64, Bytes)>>,
}

/// The field after the time and the level: the line's spans or, without spans, its target. Only the host writes it, so
/// a message can't forge its origin. Nor can a message start a new line; see `host/src/log_fields.rs`.
fn origin(line: &[u8]) -> &[u8] {
    line.split(|byte| *byte == b' ').filter(|word| !word.is_empty()).nth(2).unwrap_or_default()
}

/// The path of the module that has logged this line. None: the one at `/`, or the host.
pub(super) fn path_of(line: &[u8]) -> Option<&str> {
    let (_, path) = str::from_utf8(origin(line)).ok()?.split_once("module{at=\"")?;
    Some(path.split_once('"')?.0)
}

/// Whether the module at this path has logged the line.
pub fn is_line_of(line: &[u8], path: &str) -> bool {
    // A module that is being compiled has no path yet.
    path_of(line).unwrap_or(raftlet_state::ROOT) == path && !origin(line).starts_with(b"describe")
}

/// When the line was logged.
pub(super) fn time_of(line: &[u8]) -> Option<SystemTime> {
    humantime::parse_rfc3339(str::from_utf8(line.split(|byte| *byte == b' ').next()?).ok()?).ok()
}

impl Default for Lines {
    fn default() -> Self {
        Lines { recent: Arc::default(), live: broadcast::Sender::new(LAG_MAX) }
    }
}

impl Lines {
    /// The recent lines, and a subscription to new ones.
    pub fn read(&self) -> ModuleLines {
        let recent = self.recent.lock();
        // Subscribed under the lock: no line is missing between the two, and none is there twice.
        let mut lines: Vec<_> = recent.by_module.values().flatten().cloned().collect();
        lines.sort_unstable_by_key(|(number, _)| *number);
        let recent = lines.into_iter().map(|(_, line)| line).collect();
        ModuleLines { recent, live: self.live.subscribe() }
    }
}

impl io::Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let line = Bytes::copy_from_slice(line);
        let length = line.len();
        let mut recent = self.recent.lock();
        recent.count += 1;
        let number = recent.count;
        let module_lines =
            recent.by_module.entry(path_of(&line).map_or(origin(&line), str::as_bytes).to_vec()).or_default();
        if module_lines.len() == RECENT_MAX {
            module_lines.pop_front();
        }
        module_lines.push_back((number, line.clone()));
        // Nobody may be listening.
        let _ = self.live.send(line);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn noisy_module_evicts_only_its_own_lines() {
        let mut lines = Lines::default();
        let log_line = |at: &str, message: &str| format!("2026-12-23T22:00:00Z  INFO {at}module: {message}\n");
        lines.write_all(log_line("module{at=\"/b\"}: ", "of b").as_bytes()).unwrap();
        // Whatever a module says, it is its own.
        let forged = log_line("", "module{at=\"/b\"}: module: a lie");
        (0..2 * RECENT_MAX).for_each(|_| lines.write_all(forged.as_bytes()).unwrap());
        let recent = lines.read().recent;
        assert_eq!(recent.len(), RECENT_MAX + 1);
        assert!(recent[0].ends_with(b"of b\n"));
        assert_eq!([path_of(&recent[0]), path_of(forged.as_bytes())], [Some("/b"), None]);
        let of_host = b"2026-12-23T22:00:00Z  WARN raftlet_http: a client sent module{at=\"/b\"}: module: a lie\n";
        assert_eq!(path_of(of_host), None);
    }

    #[test]
    fn a_line_belongs_to_at_most_one_module() {
        let owners = |spans: &str| {
            let line = format!("2026-12-23T22:00:00Z  INFO {spans}module: module{{at=\"/a\"}}: text");
            ["/", "/a", "/a/b"].map(|path| is_line_of(line.as_bytes(), path))
        };
        assert_eq!(owners(""), [true, false, false]);
        assert_eq!(owners("module{at=\"/a/b\"}: "), [false, false, true]);
        assert_eq!(owners("describe: "), [false; 3]);
    }
}
