//! Runs the tests in Rust, several test binaries at a time: most of them start clusters and wait for them. Meanwhile the unit tests
//! are built. `tally.rs` reads their output.

use std::ffi::OsString;
use std::io::{self, Read as _, Seek as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xshell::{Shell, cmd};

use crate::guests::OUT_DIR;
use crate::tally::Tally;
use crate::toolchain::Toolchain;
use crate::{prerequisites, steps, stress};

/// Each has threads and processes of its own.
const AT_ONCE: usize = 3;
/// With `--show-output`, tests that pass can say that they were skipped.
const HARNESS_ARGS: [&str; 2] = ["--include-ignored", "--show-output"];
const TUTORIAL: &str = "tutorial";

struct Job {
    name: String,
    command: Command,
}

struct Finished {
    has_succeeded: bool,
    /// Standard output, then standard error.
    output: [String; 2],
    cpu: Duration,
}

/// cargo's arguments for these files of integration tests, or for all if there are no names.
pub fn integration_tests(names: &[String]) -> Vec<&str> {
    if names.is_empty() { vec!["--test", "*"] } else { names.iter().flat_map(|name| ["--test", name]).collect() }
}

/// Runs these files of integration tests. Without names, runs all of them, the unit tests, the doctests and the tutorial.
pub fn run(sh: &Shell, cargo: &str, names: &[String], tally: &mut Tally) -> Result<()> {
    let failures_before = tally.failures();
    let mut environment = Toolchain::get(sh, None)?.environment();
    environment.push(("RAFTLET_GUESTS", sh.current_dir().join(OUT_DIR).into()));
    environment.push(("PATH", prerequisites::search_path(&stress::target(sh))));
    let missing = [prerequisites::CURL, prerequisites::NODE]
        .into_iter()
        .find(|program| !program.is_installed(&stress::target(sh)));
    if let Some(program) = missing.filter(|_| names.is_empty()) {
        tally.add_missing(TUTORIAL, program);
    }
    let (queue, waiting) = mpsc::channel::<Job>();
    let (waiting, shared) = (Mutex::new(waiting), Mutex::new(&mut *tally));
    let next = || waiting.lock().unwrap_or_else(PoisonError::into_inner).recv().ok();
    thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some(job) = next() {
                    job.run(&environment, &shared);
                }
            });
        }
        enqueue(sh, cargo, names, missing.is_none(), queue)
    })?;
    let failures = tally.failures() - failures_before;
    ensure!(failures == 0, "failures: {failures}");
    Ok(())
}

/// The long jobs come first, so that short ones fill the end.
fn enqueue(sh: &Shell, cargo: &str, names: &[String], with_tutorial: bool, queue: mpsc::Sender<Job>) -> Result<()> {
    let send = |job| queue.send(job).ok().context("the threads that run tests have ended");
    let mut first = test_binaries(sh, cargo, &integration_tests(names))?;
    first.sort_by_key(|job| (!job.name.starts_with("tests/"), job.name.clone()));
    let queued: Vec<OsString> = first.iter().map(|job| job.command.get_program().into()).collect();
    if names.is_empty() && with_tutorial {
        // Not the present program: it was built without the lints, and has been replaced since.
        let xtask = stress::target(sh).join("debug/xtask");
        send(Job { name: TUTORIAL.into(), command: cmd!(sh, "{xtask} tutorial").into() })?;
    }
    first.into_iter().try_for_each(send)?;
    if !names.is_empty() {
        return Ok(());
    }
    cmd!(sh, "{cargo} build --locked --workspace --all-targets").run()?;
    let others = test_binaries(sh, cargo, &[])?;
    let doctests = cmd!(sh, "{cargo} test --locked --workspace --doc --no-fail-fast -- --show-output");
    send(Job { name: "doctests".into(), command: doctests.into() })?;
    others.into_iter().filter(|job| !queued.iter().any(|file| file == job.command.get_program())).try_for_each(send)
}

/// What `cargo test` would run with these arguments, except doctests.
fn test_binaries(sh: &Shell, cargo: &str, which: &[&str]) -> Result<Vec<Job>> {
    let build =
        cmd!(sh, "{cargo} test --locked --workspace {which...} --no-run --message-format=json-render-diagnostics");
    let messages = build.quiet().read()?.lines().map(serde_json::from_str::<Value>).collect::<Result<Vec<_>, _>>()?;
    let job = |message: &Value| {
        let file = message["executable"].as_str().filter(|_| message["profile"]["test"] == true)?;
        let directory = PathBuf::from(message["manifest_path"].as_str()?).parent()?.to_path_buf();
        let name = format!("{}/{}", directory.file_name()?.display(), message["target"]["name"].as_str()?);
        let mut command = Command::new(file);
        command.args(HARNESS_ARGS).current_dir(directory);
        Some(Job { name, command })
    };
    Ok(messages.iter().filter_map(job).collect())
}

impl Job {
    fn run(mut self, environment: &[(&str, OsString)], tally: &Mutex<&mut Tally>) {
        let started = Instant::now();
        let finished = execute(self.command.envs(environment.iter().cloned())).unwrap_or_else(|error| Finished {
            has_succeeded: false,
            output: [String::new(), format!("can't run {}: {error}", self.command.get_program().display())],
            cpu: Duration::ZERO,
        });
        let times = steps::times(started.elapsed(), finished.cpu);
        let [stdout, stderr] = finished.output;
        // Held while printing too, so that the output of two jobs doesn't mix.
        let mut tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
        let failures_before = tally.failures();
        if self.name == TUTORIAL {
            tally.add_one(TUTORIAL, finished.has_succeeded);
        } else {
            tally.add_libtest(&self.name, &stdout, finished.has_succeeded);
        }
        if tally.failures() == failures_before {
            println!("ok     {times}  {}", self.name);
        } else {
            // Without the output of the tests that passed.
            let failures = stdout.find("\nfailures:\n").map_or(&*stdout, |at| &stdout[at..]);
            println!("FAILED {times}  {}\n{failures}{stderr}", self.name);
        }
    }
}

/// The output goes into files, because a process that a test leaves behind would keep a pipe open.
fn execute(command: &mut Command) -> io::Result<Finished> {
    let mut files = [tempfile::tempfile()?, tempfile::tempfile()?];
    let pid = command.stdin(Stdio::null()).stdout(files[0].try_clone()?).stderr(files[1].try_clone()?).spawn()?.id();
    let mut status = 0;
    // SAFETY: `rusage` consists of integers.
    let mut usage = unsafe { std::mem::zeroed() };
    // SAFETY: the call writes only to the two variables. Unlike `Child::wait`, it reports the CPU time.
    if unsafe { libc::wait4(pid.cast_signed(), &raw mut status, 0, &raw mut usage) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let mut output = [String::new(), String::new()];
    for (file, text) in files.iter_mut().zip(&mut output) {
        let mut bytes = Vec::new();
        file.rewind()?;
        file.read_to_end(&mut bytes)?;
        *text = String::from_utf8_lossy(&bytes).into_owned();
    }
    Ok(Finished { has_succeeded: status == 0, output, cpu: steps::cpu(&usage) })
}
