//! Applies a bug to the copy of the workspace, builds it, and runs tests on it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use xshell::{Shell, cmd};

use super::{Check, Mutation, copy};
use crate::build;
use crate::stress;

/// A test that hangs also counts as having caught the bug.
const UNIT_SECONDS_MAX: u64 = 120;
const SYSTEM_SECONDS_MAX: u64 = 600;
const SIMULATION_SECONDS_MAX: u64 = 3_600;
const SIMULATION_SEEDS: &str = "600";
/// The exit status of `timeout` when the time limit is reached.
const TIMED_OUT: i32 = 124;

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

pub(super) struct Sandbox<'a> {
    sh: &'a Shell,
    /// A shell in the copy.
    copy: Shell,
    /// The workspace.
    root: PathBuf,
    directory: PathBuf,
    /// A copy of its source.
    source: PathBuf,
    /// The target directory of the copy.
    target: PathBuf,
}

impl<'a> Sandbox<'a> {
    /// Brings the copy up to date. Compiled crates of the registry are taken over, once: as hard links.
    pub(super) fn prepare(sh: &'a Shell, root: &Path) -> Result<Self> {
        let directory = build::target_dir(sh).join("mutations");
        let sandbox = Sandbox {
            source: directory.join("source"),
            target: directory.join("target"),
            directory,
            root: root.to_owned(),
            sh,
            copy: Shell::new()?,
        };
        let listed = cmd!(sh, "git ls-files -z --cached --others --exclude-standard").quiet().read()?;
        let files: BTreeSet<PathBuf> =
            listed.split('\0').filter(|f| !f.is_empty() && root.join(f).is_file()).map(PathBuf::from).collect();
        for file in &files {
            copy::copy_if_changed(&root.join(file), &sandbox.source.join(file))?;
        }
        copy::remove_stale(&sandbox.source, &sandbox.source, &files)?;
        sandbox.copy.change_dir(&sandbox.source);
        build::system_under_test(sh)?;
        let workspace_build = build::binaries(sh);
        if !sandbox.target.exists() && workspace_build.is_dir() {
            println!("reusing the workspace's compiled dependencies");
            copy::link_dependencies(
                &workspace_build,
                &sandbox.target.join(build::PROFILE),
                &copy::packages(root, &files)?,
            )?;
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
            Check::Unit { krate, filter } => self.unit_tests(krate, filter, UNIT_SECONDS_MAX, log)?,
            Check::Simulation => {
                let mut command = self.unit_tests("simulation", "random_seeds", SIMULATION_SECONDS_MAX, log)?;
                command.env("RAFTLET_SEEDS", SIMULATION_SEEDS);
                command
            }
            Check::System { test, filter, variables } => {
                let binary = ["--package=raftlet", "--features=tokio/test-util"];
                run_build(self.in_copy(build::cargo(&self.copy, "build").args(binary).into()), log)?;
                // The tests are the workspace's own: only the binary has the bug.
                let prefix = format!("{test}::");
                let executable = stress::system_test(self.sh, &prefix)?;
                let list = cmd!(self.sh, "{executable} --list --format=terse").read()?;
                let names = list.lines().filter_map(|line| line.strip_suffix(": test")).filter(|name| {
                    stress::filter_args(&prefix).is_some_and(|module| name.starts_with(module))
                        && filter.iter().all(|filter| name.contains(filter))
                });
                let mut command = self.tests(SYSTEM_SECONDS_MAX);
                command.arg(executable).args(["--exact", "none"]).args(names);
                command.env("RAFTLET_BIN", self.target.join(build::PROFILE).join("raftlet"));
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
                // A test that ends the whole process leaves no line.
                first_failure(&log_text).unwrap_or_else(|| "the process of the tests ended".into()),
            ),
        };
        println!("{check} {result} ({} s, {build_seconds} of them for building)", started.elapsed().as_secs());
        Ok(result)
    }

    /// Builds a crate's tests, and returns the command that runs some of them.
    fn unit_tests(&self, krate: &str, filter: &str, seconds_max: u64, log: &Path) -> Result<Command> {
        let mut targets = build::test_targets(&self.copy)?;
        targets.retain(|target| target.package == format!("raftlet-{krate}"));
        let messages = run_build(self.in_copy(build::tests_command(&self.copy, &targets)), log)?;
        let executables = build::executables(&targets, &messages)?;
        let mut command = self.tests(seconds_max);
        command.args(["sh", "-c", r#"for test; do "$test" "$0" || exit; done"#, filter]);
        command.args(executables.iter().map(|(_, file)| file)).current_dir(&targets[0].directory);
        Ok(command)
    }

    /// Makes a build use the copy's target directory, and no lints: many bugs leave something unused.
    fn in_copy(&self, mut build: Command) -> Command {
        build.env("CARGO_TARGET_DIR", &self.target).env_remove("RUSTC_WRAPPER");
        build
    }

    /// A command that takes the command line of tests, and limits their time.
    fn tests(&self, seconds_max: u64) -> Command {
        let mut command = Command::new("timeout");
        command
            .args(["--kill-after=10", &seconds_max.to_string()])
            .stdin(Stdio::null())
            .envs(stress::environment(self.sh));
        command
    }
}

/// Returns cargo's messages.
fn run_build(mut build: Command, log: &Path) -> Result<String> {
    let output = build.stderr(fs::File::create(log)?).output()?;
    if !output.status.success() {
        bail!("the build failed; see {}", log.display());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// `test NAME ... FAILED`; the lines of tests that run at the same time don't mix.
fn first_failure(log_text: &str) -> Option<String> {
    let failed = |line: &str| Some(line.strip_prefix("test ")?.strip_suffix(" ... FAILED")?.to_owned());
    log_text.lines().find_map(failed)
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
