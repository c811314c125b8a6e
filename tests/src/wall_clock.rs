//! A separate wall clock for each node, which a test can step at run time: `clock/clock.rs`, in the node's process,
//! reads an offset from a file that the test writes. Monotonic clocks are unaffected. Requires Linux with glibc.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Offsets a node's wall clock, now and after restarts.
#[track_caller]
pub fn set(directory: &Path, node: u64, milliseconds: i64) {
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(path(directory, node));
    // Never shortened, because the node has it mapped.
    let written = file.and_then(|file| file.write_all_at(&(milliseconds * 1_000_000).to_ne_bytes(), 0));
    written.expect("the clock's file can be written");
}

/// What a node's process must have in its environment.
#[track_caller]
pub fn environment(directory: &Path, node: u64) -> [(String, String); 2] {
    let file = path(directory, node);
    if !file.exists() {
        set(directory, node, 0);
    }
    let file = file.to_string_lossy().into_owned();
    [("LD_PRELOAD".into(), env!("CLOCK_LIBRARY").into()), ("RAFTLET_TEST_CLOCK".into(), file)]
}

fn path(directory: &Path, node: u64) -> PathBuf {
    directory.join(format!("clock-{node}"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::SystemTime;

    use super::*;

    const DAY_MS: i64 = 86_400_000;

    /// Seconds since the epoch, as a process with this clock sees them.
    fn observed_time(directory: &Path) -> i64 {
        let date = Command::new("date").arg("+%s").envs(environment(directory, 1)).output().expect("date runs");
        String::from_utf8(date.stdout).expect("digits").trim().parse().expect("a number")
    }

    #[test]
    fn a_process_sees_the_shifted_time() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        for days in [0, -400, 3] {
            set(directory.path(), 1, days * DAY_MS);
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs();
            let difference =
                observed_time(directory.path()) - i64::try_from(now).expect("small") - days * DAY_MS / 1000;
            assert!((0..60).contains(&difference), "{days} days: {difference} s off");
        }
    }
}
