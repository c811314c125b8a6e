//! Applies a bug to the copy of the workspace, builds it, and runs tests on it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use xshell::{Shell, cmd};

use super::{Check, Mutation, copy};
use crate::guests::OUT_DIR;
use crate::stress;

/// A test that hangs also counts as having caught the bug.
const UNIT_SECONDS_MAX: u64 = 120;
const SYSTEM_SECONDS_MAX: u64 = 600;
/// The exit status of `timeout` when the time limit is reached.
const TIMED_OUT: i32 = 124;
/// The copy is built once for each bug: unoptimised that takes a quarter of the time. Dependencies are optimised all
/// the same: see the profiles in `Cargo.toml`.
const UNOPTIMISED: (&str, &str) = ("CARGO_PROFILE_DEV_OPT_LEVEL", "0");

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CheckResult {
    Passed,
    /// Names the first test that failed.
    Failed(String),
    TimedOut,
}

impl std::fmt::Display for CheckResult {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            CheckResult::Passed => f.write_str("passes"),
            CheckResult::Failed(test) => write!(f, "fails: `{test}`"),
            CheckResult::TimedOut => f.write_str("hangs"),
        }
    }
}

pub(super) struct Sandbox {
    /// The workspace.
    root: PathBuf,
    directory: PathBuf,
    /// A copy of its source.
    source: PathBuf,
    /// The target directory of the copy.
    target: PathBuf,
    cargo: String,
}

impl Sandbox {
    /// Brings the copy up to date. Compiled crates of the registry are taken over, once: as hard links.
    pub(super) fn prepare(sh: &Shell, root: &Path) -> Result<Sandbox> {
        let directory = stress::target(sh).join("planted");
        let sandbox = Sandbox {
            source: directory.join("source"),
            target: directory.join("target"),
            directory,
            root: root.to_owned(),
            cargo: std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()),
        };
        let listed = cmd!(sh, "git ls-files -z --cached --others --exclude-standard").quiet().read()?;
        let files: BTreeSet<PathBuf> =
            listed.split('\0').filter(|f| !f.is_empty() && root.join(f).is_file()).map(PathBuf::from).collect();
        for file in &files {
            copy::copy_if_changed(&root.join(file), &sandbox.source.join(file))?;
        }
        copy::remove_stale(&sandbox.source, &sandbox.source, &files)?;
        let workspace_build = stress::target(sh).join("debug");
        if !sandbox.target.exists() && workspace_build.is_dir() {
            println!("reusing the workspace's compiled dependencies");
            copy::link_dependencies(&workspace_build, &sandbox.target.join("debug"), &copy::packages(root, &files)?)?;
        }
        Ok(sandbox)
    }

    /// The log file for a bug's builds and tests.
    pub(super) fn log(&self, name: &str) -> PathBuf {
        self.directory.join(name).with_extension("log")
    }

    pub(super) fn apply(&self, mutation: &Mutation) -> Result<()> {
        for edit in &mutation.edits {
            let path = self.source.join(&edit.file);
            let source = fs::read_to_string(&path).with_context(|| format!("{} can't be read", path.display()))?;
            fs::write(path, edit.apply(&source)?)?;
        }
        Ok(())
    }

    pub(super) fn restore(&self, mutation: &Mutation) -> Result<()> {
        mutation
            .edits
            .iter()
            .try_for_each(|edit| copy::copy_if_changed(&self.root.join(&edit.file), &self.source.join(&edit.file)))
    }

    /// The first check that catches the bug, and how.
    pub(super) fn find_failing_check(&self, mutation: &Mutation) -> Result<Option<String>> {
        let log = self.log(&mutation.name);
        for check in &mutation.caught_by {
            let result = self.check(check, &log)?;
            if result != CheckResult::Passed {
                return Ok(Some(format!("{check} {result}")));
            }
            println!("not caught by {check}; see {}", log.display());
        }
        Ok(None)
    }

    /// Builds what the check needs, and runs it.
    pub(super) fn check(&self, check: &Check, log: &Path) -> Result<CheckResult> {
        let started = Instant::now();
        let mut command = match check {
            Check::Unit { krate, filter } => {
                let package = format!("--package=raftlet-{krate}");
                self.build_copy(&["test", "--no-run", "--lib", "--tests", &package], log)?;
                let args = ["--lib", "--tests", &package, "--", filter];
                let mut command = self.tests(&self.source, UNIT_SECONDS_MAX, &args);
                command.env("CARGO_TARGET_DIR", &self.target).env(UNOPTIMISED.0, UNOPTIMISED.1);
                command
            }
            Check::System { test, filter, variables } => {
                // With the features of the whole workspace, as in `cargo xtask test`.
                self.build_copy(&["build", "--workspace", "--bin", "raftlet"], log)?;
                // The tests are the workspace's own: only the binary has the bug.
                let mut build = Command::new(&self.cargo);
                build.args(["test", "--locked", "--workspace", "--quiet", "--no-run", "--test", test]);
                run_build(build.current_dir(&self.root), log)?;
                if test == stress::RECORDED {
                    let mut build = Command::new(&self.cargo);
                    build.args(["build", "--locked", "--quiet", "--package", "raftlet-recorder"]);
                    run_build(build.current_dir(&self.root), log)?;
                }
                let args: Vec<&str> =
                    ["--workspace", "--test", test, "--"].into_iter().chain(filter.as_deref()).collect();
                let mut command = self.tests(&self.root, SYSTEM_SECONDS_MAX, &args);
                command.env("RAFTLET_BIN", self.target.join("debug/raftlet"));
                command.envs(variables.iter().map(|(name, value)| (name, value)));
                command
            }
        };
        let build_seconds = started.elapsed().as_secs();
        let output = fs::File::create(log)?;
        let status = command.stdout(output.try_clone()?).stderr(output).status().context("`timeout` can't be run")?;
        let log_text = fs::read_to_string(log)?;
        let ran =
            log_text.lines().filter_map(|line| line.strip_prefix("running ")?.split(' ').next()?.parse::<u64>().ok());
        if ran.sum::<u64>() == 0 {
            bail!("`{check}` ran no test; see {}", log.display());
        }
        let result = match status.code() {
            Some(0) => CheckResult::Passed,
            Some(TIMED_OUT) => CheckResult::TimedOut,
            _ => CheckResult::Failed(
                first_failure(&log_text).with_context(|| format!("no test failed: {}", log.display()))?,
            ),
        };
        println!("{check} {result} ({} s, {build_seconds} of them for building)", started.elapsed().as_secs());
        Ok(result)
    }

    /// Builds in advance, so that the build doesn't count against the tests' time limit.
    fn build_copy(&self, args: &[&str], log: &Path) -> Result<()> {
        let mut build = Command::new(&self.cargo);
        build.args(args).args(["--locked", "--quiet"]).current_dir(&self.source);
        run_build(build.env("CARGO_TARGET_DIR", &self.target).env(UNOPTIMISED.0, UNOPTIMISED.1), log)
    }

    fn tests(&self, at: &Path, seconds_max: u64, args: &[&str]) -> Command {
        let mut command = Command::new("timeout");
        command.args(["--kill-after=10", &seconds_max.to_string(), &self.cargo, "test", "--locked"]);
        command.args(args).current_dir(at).stdin(Stdio::null()).env("RAFTLET_GUESTS", self.root.join(OUT_DIR));
        command
    }
}

/// What the compiler says is of interest only if it is an error: many bugs leave something unused.
fn run_build(build: &mut Command, log: &Path) -> Result<()> {
    let output = fs::File::create(log)?;
    if !build.stdout(output.try_clone()?).stderr(output).status()?.success() {
        bail!("the build failed; see {}", log.display());
    }
    Ok(())
}

/// `test NAME ... FAILED`; the lines of tests that run at the same time don't mix.
fn first_failure(log_text: &str) -> Option<String> {
    let failed = |line: &str| Some(line.strip_prefix("test ")?.strip_suffix(" ... FAILED")?.to_owned());
    // A test that ends the whole process leaves no such line.
    let aborted =
        || log_text.contains("process didn't exit successfully").then(|| "the process of the tests ended".into());
    log_text.lines().find_map(failed).or_else(aborted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_test_that_failed_is_named() {
        let log_text = "running 2 tests\ntest a::b ... ok\ntest c::d ... FAILED\ntest e ... FAILED\n";
        assert_eq!(first_failure(log_text).as_deref(), Some("c::d"));
        assert_eq!(first_failure("error: no such test target"), None);
    }
}
