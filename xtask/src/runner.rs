//! Runs tests, each in a process of its own and several at a time. A failure is printed when it happens, with the test's output.
//! `tests/src/prerequisites.rs` is the other side: it is how a test says that it was skipped.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::Result;

use crate::prerequisites::{MISSING, SKIPPED};
use crate::steps;

/// Tests that pass more quickly aren't listed.
const LISTED_MIN: Duration = Duration::from_secs(2);
const OUTPUT_LINES_MAX: usize = 250;

/// A process that is one test, or several that share it.
pub struct Job {
    pub name: String,
    pub tests: usize,
    pub command: Command,
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Passed,
    Skipped(String),
    Failed,
}

struct Finished {
    name: String,
    tests: usize,
    has_succeeded: bool,
    log: PathBuf,
    wall: Duration,
    cpu: Duration,
}

#[derive(Default)]
pub struct Summary {
    passed: usize,
    failed: Vec<String>,
    /// Test names, by reason.
    skipped: BTreeMap<String, Vec<String>>,
}

pub struct Runner {
    /// The directory for each test's output.
    pub logs: PathBuf,
    pub concurrency: usize,
    /// A test is killed after this time.
    pub timeout: Duration,
    /// A missing prerequisite is a failure.
    pub is_strict: bool,
}

impl Runner {
    /// Starts the jobs in their order, and reports each to `out` as it ends.
    pub fn run(&self, jobs: Vec<Job>, summary: &mut Summary, out: &mut dyn io::Write) -> Result<()> {
        fs::create_dir_all(&self.logs)?;
        let (sender, results) = mpsc::channel();
        let mut waiting = jobs.into_iter();
        thread::scope(|scope| {
            let mut start_next = || {
                let sender = sender.clone();
                waiting.next().map(|job| scope.spawn(move || sender.send(self.execute(job)))).is_some()
            };
            let mut running = (0..self.concurrency).filter(|_| start_next()).count();
            while running > 0 {
                let finished = results.recv()?;
                running -= usize::from(!start_next());
                self.report(finished, summary, out)?;
            }
            Ok(())
        })
    }

    fn execute(&self, Job { name, tests, mut command }: Job) -> Finished {
        let (started, log) = (Instant::now(), self.logs.join(format!("{}.log", name.replace('/', "-"))));
        let (has_succeeded, cpu) = execute(&mut command, &log, self.timeout).unwrap_or_else(|error| {
            drop(fs::write(&log, format!("can't run {}: {error}", command.get_program().display())));
            (false, Duration::ZERO)
        });
        Finished { name, tests, has_succeeded, log, wall: started.elapsed(), cpu }
    }

    fn report(&self, finished: Finished, summary: &mut Summary, out: &mut dyn io::Write) -> io::Result<()> {
        let Finished { name, tests, has_succeeded, log, wall, cpu } = finished;
        let output = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
        let times = steps::times(wall, cpu);
        match outcome(&output, has_succeeded, self.is_strict) {
            Outcome::Passed => {
                summary.passed += tests;
                if wall >= LISTED_MIN {
                    writeln!(out, "ok     {times}  {name}")?;
                }
            }
            Outcome::Skipped(reason) => summary.skip(name, &reason),
            Outcome::Failed => {
                let lines: Vec<&str> = output.lines().collect();
                let (first, rest) = lines.split_at(lines.len().saturating_sub(OUTPUT_LINES_MAX));
                // The cause may be followed by long logs.
                let cause = first.iter().skip_while(|line| !line.contains(" panicked at ")).take(10);
                let shown = Vec::from_iter(cause.chain(rest).copied()).join("\n");
                writeln!(out, "FAILED {times}  {name}\n{shown}\n--- all of its output is in {}", log.display())?;
                summary.failed.push(name);
            }
        }
        out.flush()
    }
}

fn outcome(output: &str, has_succeeded: bool, is_strict: bool) -> Outcome {
    let mut after_first_panic = output.lines().skip_while(|line| !line.contains(" panicked at ")).skip(1);
    let reason = match has_succeeded {
        true => output.lines().find_map(|line| Some(line.split_once(SKIPPED)?.1)),
        false => after_first_panic.next().and_then(|line| line.strip_prefix(MISSING)).filter(|_| !is_strict),
    };
    match reason {
        Some(reason) => Outcome::Skipped(reason.into()),
        None if has_succeeded => Outcome::Passed,
        None => Outcome::Failed,
    }
}

/// Returns whether the process succeeded, and its CPU time. The output goes into a file, because a process that a test leaves behind
/// would keep a pipe open.
fn execute(command: &mut Command, log: &Path, timeout: Duration) -> io::Result<(bool, Duration)> {
    let mut file = File::create(log)?;
    let child = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file.try_clone()?).spawn()?;
    let pid = child.id().cast_signed();
    let (ended, has_ended) = mpsc::channel::<()>();
    let watchdog = thread::spawn(move || {
        // SAFETY: the call has no pointers. The process isn't reaped before this thread has ended.
        has_ended.recv_timeout(timeout) == Err(mpsc::RecvTimeoutError::Timeout)
            && unsafe { libc::kill(pid, libc::SIGKILL) } == 0
    });
    // SAFETY: both structures consist of integers, and the calls write only to them and to `status`.
    unsafe {
        let (mut info, mut usage, mut status) = (std::mem::zeroed(), std::mem::zeroed(), 0);
        libc::waitid(libc::P_PID, child.id(), &raw mut info, libc::WEXITED | libc::WNOWAIT);
        drop(ended);
        if watchdog.join().unwrap_or(false) {
            writeln!(file, "\nkilled after {timeout:?}")?;
        }
        // Unlike `Child::wait`, this reports the CPU time.
        if libc::wait4(pid, &raw mut status, 0, &raw mut usage) < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok((status == 0, steps::cpu(&usage)))
    }
}

impl Summary {
    pub fn failures(&self) -> usize {
        self.failed.len()
    }

    pub fn skip(&mut self, name: String, reason: &str) {
        self.skipped.entry(reason.into()).or_default().push(name);
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (reason, names) in &self.skipped {
            writeln!(f, "skipped: {reason}")?;
            names.iter().try_for_each(|name| writeln!(f, "    {name}"))?;
        }
        self.failed.iter().try_for_each(|name| writeln!(f, "FAILED: {name}"))?;
        write!(f, "{} passed, {} failed", self.passed, self.failed.len())?;
        match self.skipped.values().map(Vec::len).sum::<usize>() {
            0 => writeln!(f),
            skipped => writeln!(f, ", {skipped} skipped"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs shell scripts as tests, in a directory that also has the runner's output, `out`. Returns that and the summary.
    fn run(is_strict: bool, timeout: Duration, scripts: &[(&str, &str)]) -> (String, String) {
        let directory = tempfile::tempdir().unwrap();
        let job = |(name, script): &(&str, &str)| {
            let mut command = Command::new("sh");
            command.args(["-c", script]).current_dir(&directory);
            Job { name: (*name).into(), tests: 1, command }
        };
        let runner = Runner { logs: directory.path().join("logs"), concurrency: 2, timeout, is_strict };
        let (mut summary, out) = (Summary::default(), directory.path().join("out"));
        runner.run(scripts.iter().map(job).collect(), &mut summary, &mut File::create(&out).unwrap()).unwrap();
        (fs::read_to_string(out).unwrap(), summary.to_string())
    }

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn a_failure_is_printed_while_other_tests_run() {
        let waits = "until grep -q 'the cause' out; do sleep 0.01; done";
        let (out, summary) = run(false, LONG, &[("waits", waits), ("fails", "echo the cause >&2; exit 101")]);
        assert!(out.starts_with("FAILED"), "{out}");
        assert_eq!(summary, "FAILED: fails\n1 passed, 1 failed\n");
    }

    #[test]
    fn skipped_tests_are_named_and_hide_no_failure() {
        let scripts = [
            ("root", "echo 'test root ... SKIPPED: needs root'"),
            ("go", "printf 'thread panicked at a.rs:\nMISSING: needs Go\n'; exit 101"),
            (
                "both",
                "printf 'SKIPPED: a part\nthread panicked at a.rs:\nwrong\nthread panicked at b.rs:\nMISSING: needs Go\n'; exit 101",
            ),
        ];
        let lenient =
            "skipped: needs Go\n    go\nskipped: needs root\n    root\nFAILED: both\n0 passed, 1 failed, 2 skipped\n";
        assert_eq!(run(false, LONG, &scripts).1, lenient);
        assert!(run(true, LONG, &scripts).1.ends_with("0 passed, 2 failed, 1 skipped\n"));
    }

    #[test]
    fn a_crash_and_a_hang_are_failures() {
        let (out, summary) =
            run(false, Duration::from_millis(200), &[("crash", "kill -9 $$"), ("hang", "exec sleep 600")]);
        assert!(out.contains("killed after 200ms") && summary.ends_with("0 passed, 2 failed\n"), "{out}{summary}");
    }
}
