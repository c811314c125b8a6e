//! The steps of `cargo xtask test` and of `cargo xtask release-check`. `steps.rs` times them, `tiers.rs` selects the tests, and
//! `runner.rs` runs them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{io, thread};

use anyhow::{Context, Result, bail, ensure};
use xshell::{Shell, cmd};

use crate::build::{self, Target};
use crate::prerequisites::{CURL, GO, NODE, PYTHON, Prerequisite};
use crate::runner::{Job, Runner, Summary};
use crate::steps::Steps;
use crate::tiers::{Filter, Tier, Tiers};
use crate::toolchain::Toolchain;
use crate::{api, guests, instructions, javascript, macos, prerequisites, references};

/// Each step with the first tier that has it.
const STEPS: [(&str, Tier); 12] = [
    ("format", Tier::Quick),
    ("references", Tier::Quick),
    ("modules", Tier::Quick),
    ("embedded", Tier::Quick),
    ("embedded rebuild", Tier::Full),
    ("javascript", Tier::Ci),
    ("other languages' lints", Tier::Ci),
    ("lints and build", Tier::Quick),
    ("tests", Tier::Quick),
    ("api", Tier::Full),
    ("macos", Tier::Full),
    ("instructions", Tier::Full),
];
const RELEASE_STEPS: [&str; 3] = ["api", "macos", "instructions"];
const NO_MATCH: &str = "no crate or test has that name; `cargo xtask test --full --list` shows them";
const TUTORIALS: &str = "tutorials";
const LINT: &str = "xtask/lint/run";

#[derive(clap::Args)]
pub struct Options {
    /// Run only the tests of these crates (`log`), or those with this in their name (`power_cut`, `features::client`, `wit/js`)
    filter: Vec<String>,
    /// Run the tier of CI: also JavaScript, and the feature, fault and compatibility tests
    #[arg(long)]
    ci: bool,
    /// Run everything: also tutorials, generated projects, third-party programs, packages and the release checks
    #[arg(long, conflicts_with = "ci")]
    full: bool,
    /// Run only the steps with this in their name
    #[arg(long, value_name = "STEP", conflicts_with = "filter")]
    only: Option<String>,
    /// Fail, instead of skipping it, a test that needs a program that isn't installed
    #[arg(long)]
    strict: bool,
    /// How many tests run at a time [default: three times the number of cores, because most wait]
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    /// Print the names and tiers of the tests instead of running them
    #[arg(long, conflicts_with = "only")]
    list: bool,
    /// Run this module of the system tests; may be repeated
    #[arg(long, value_name = "NAME", conflicts_with = "only")]
    test: Vec<String>,
}

struct Test<'a> {
    name: String,
    tier: Tier,
    kind: Kind<'a>,
}

enum Kind<'a> {
    /// A function in this test binary.
    Rust(&'a Target, &'a Path),
    /// With the programs that it needs.
    Command(Box<Command>, &'static [Prerequisite]),
}

struct Run<'a> {
    sh: &'a Shell,
    options: &'a Options,
    tier: Tier,
    tiers: Tiers,
    /// Empty for a whole tier.
    filters: Vec<Filter>,
    targets: Vec<Target>,
    /// The tests that aren't functions of a test binary.
    commands: Vec<Test<'static>>,
    summary: Summary,
}

/// Returns whether all steps passed. The last line counts the tests.
pub fn test(sh: &Shell, options: &Options) -> Result<bool> {
    let tier = [(options.full, Tier::Full), (options.ci, Tier::Ci)].into_iter().find(|(is_given, _)| *is_given);
    let tier = tier.map_or(Tier::Quick, |(_, tier)| tier);
    let mut targets = build::test_targets(sh)?;
    let _path = sh.push_env("PATH", prerequisites::search_path(&build::target_dir(sh)));
    let filters = options.filter.iter().map(|text| Filter::new(text, &targets));
    let filters = Vec::from_iter(filters.chain(options.test.iter().map(|name| Filter::system_module(name))));
    let mut commands = commands(sh);
    if !filters.is_empty() {
        targets.retain(|target| filters.iter().any(|filter| filter.may_match(target)));
        commands.retain(|test| filters.iter().any(|filter| filter.matches(&test.name, None)));
    }
    ensure!(targets.len() + commands.len() > 0, "{NO_MATCH}");
    let tiers = Tiers::read(&sh.current_dir())?;
    let mut run = Run { sh, options, tier, tiers, filters, targets, commands, summary: Summary::default() };
    let mut steps = Steps::new(&run.step_names(), options.only.as_deref())?;

    steps.run("format", || Ok(sh.cmd(build::cargo_path()).args(["fmt", "--all", "--check"]).run()?));
    steps.run("references", || references::check(&sh.current_dir()));
    // Starts now, because the next steps leave cores idle.
    let needs_build = steps.includes("lints and build") || steps.includes("tests");
    let mut command = build::tests_command(sh, &run.targets);
    let build = needs_build.then(|| thread::spawn(move || command.stderr(Stdio::inherit()).output()));
    let has_modules = steps.run("modules", || guests::build_for_tests(sh, run.modules()));
    steps.run("embedded", || guests::check_sources(sh));
    steps.run("embedded rebuild", || guests::check_embedded(sh));
    steps.run("javascript", || run.build_javascript());
    steps.run("other languages' lints", || Ok(sh.cmd(LINT).arg(build::target_dir(sh).join("lint")).run()?));
    let mut messages = None;
    if let Some(build) = build {
        steps.record("lints and build", || {
            messages = Some(run.finish_build(build.join().expect("it only waits")?)?);
            Ok(())
        });
    }
    if let Some(messages) = messages.filter(|_| has_modules) {
        steps.run("tests", || run.run_tests(&messages));
    }
    run_release_steps(sh, &mut steps);
    print!("\n{steps}\n{}", run.summary);
    Ok(steps.all_passed())
}

impl Run<'_> {
    fn has_system_tests(&self) -> bool {
        self.targets.iter().any(Target::is_system_test)
    }

    fn step_names(&self) -> Vec<&'static str> {
        let runs_modules =
            self.has_system_tests() || self.targets.iter().any(|target| target.package == "raftlet-guest");
        let runs_javascript =
            self.has_system_tests() || self.commands.iter().any(|test| test.name.starts_with("javascript"));
        let is_needed = |(name, tier): &(&str, Tier)| match *name {
            _ if self.options.only.is_some() => true,
            "lints and build" | "tests" => true,
            _ if self.options.list => false,
            _ if self.filters.is_empty() => *tier <= self.tier,
            "modules" | "embedded" => runs_modules,
            "javascript" => runs_javascript && !javascript::is_built(self.sh),
            _ => false,
        };
        STEPS.iter().filter(|step| is_needed(step)).map(|(name, _)| *name).collect()
    }

    /// The modules to build, or None for all.
    fn modules(&self) -> Option<&[String]> {
        let is_quick = if self.filters.is_empty() { self.tier == Tier::Quick } else { !self.has_system_tests() };
        is_quick.then_some(&self.tiers.quick_modules)
    }

    fn has_node(&self) -> bool {
        NODE.is_installed(&build::target_dir(self.sh))
    }

    fn build_javascript(&self) -> Result<()> {
        // Without it, the tests that need it say so.
        if self.has_node() { javascript::build(self.sh, &guests::test_dir(self.sh)) } else { Ok(()) }
    }

    /// Returns cargo's messages about the test binaries.
    fn finish_build(&self, build: std::process::Output) -> Result<String> {
        ensure!(build.status.success(), "cargo: {}", build.status);
        if self.has_system_tests() || self.commands.iter().any(|test| test.name == TUTORIALS) {
            build::system_under_test(self.sh)?;
        }
        if self.filters.is_empty() && self.tier > Tier::Quick {
            // For the lints: the targets that have no tests.
            build::cargo(self.sh, "build").args(["--workspace", "--lib", "--bench=*", "--examples"]).run()?;
        }
        Ok(String::from_utf8(build.stdout)?)
    }

    fn run_tests(&mut self, messages: &str) -> Result<()> {
        let executables = build::executables(&self.targets, messages)?;
        let mut tests = std::mem::take(&mut self.commands);
        for (target, executable) in &executables {
            let list = cmd!(self.sh, "{executable} --list --format=terse").read()?;
            let names =
                list.lines().filter_map(|line| Some(format!("{}::{}", target.suite, line.strip_suffix(": test")?)));
            let is_selected = |name: &String| {
                self.filters.is_empty() || self.filters.iter().any(|filter| filter.matches(name, Some(target)))
            };
            for name in names.filter(is_selected) {
                tests.push(Test {
                    tier: self.tiers.of(&name, target.is_system_test()),
                    name,
                    kind: Kind::Rust(target, executable),
                });
            }
        }
        let mut tier = self.tier;
        if self.filters.is_empty() {
            self.tiers.check(&Vec::from_iter(tests.iter().map(|test| &*test.name)))?;
        } else {
            // The long ones run only with `--full`, or if nothing else matches.
            tier = tests.iter().map(|test| test.tier).min().context(NO_MATCH)?.max(tier).max(Tier::Ci);
            tests
                .iter()
                .filter(|test| test.tier > tier)
                .for_each(|test| self.summary.skip(test.name.clone(), "needs --full"));
        }
        tests.retain(|test| test.tier <= tier);
        if self.options.list {
            tests.iter().for_each(|test| println!("{:5} {}", format!("{:?}", test.tier).to_lowercase(), test.name));
            return Ok(());
        }
        let mut skipped = Vec::new();
        let jobs = self.jobs(tests, &mut skipped)?;
        skipped.into_iter().for_each(|(name, reason)| self.summary.skip(name, &reason));
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let runner = Runner {
            logs: build::target_dir(self.sh).join("test-logs"),
            concurrency: self.options.jobs.map_or(3 * cores, usize::from),
            timeout: Duration::from_mins(if tier == Tier::Full { 120 } else { 20 }),
            is_strict: self.options.strict,
        };
        runner.run(jobs, &mut self.summary, &mut io::stdout())?;
        ensure!(self.summary.failures() == 0, "failures: {}", self.summary.failures());
        Ok(())
    }

    /// Commands and system tests come first, because they take longest. Unit tests are spread among them, to use the time that
    /// those wait.
    fn jobs(&self, tests: Vec<Test<'_>>, skipped: &mut Vec<(String, String)>) -> Result<Vec<Job>> {
        let mut environment: Vec<(&str, OsString)> = vec![("RAFTLET_GUESTS", guests::test_dir(self.sh).into())];
        if self.has_system_tests() {
            environment.extend(Toolchain::get(self.sh, None)?.environment());
        }
        let (mut commands, mut jobs) = (Vec::new(), BTreeMap::new());
        for Test { name, kind, .. } in tests {
            let (target, executable) = match kind {
                Kind::Rust(target, executable) => (target, executable),
                Kind::Command(command, needs) => {
                    match needs.iter().find(|needed| !needed.is_installed(&build::target_dir(self.sh))) {
                        Some(missing) if self.options.strict => bail!("{name} {}", missing.install_hint()),
                        Some(missing) => skipped.push((name, missing.install_hint())),
                        None => commands.push(Job { name, tests: 1, command: *command }),
                    }
                    continue;
                }
            };
            let process = self.tiers.process_of(&name).to_owned();
            let job = jobs.entry((!target.is_system_test(), process.clone(), executable)).or_insert_with(|| {
                let mut command = Command::from(self.sh.cmd(executable).envs(environment.clone()));
                command.args(["--exact", "--nocapture", "--include-ignored"]).current_dir(&target.directory);
                Job { name: process, tests: 0, command }
            });
            job.command.arg(&name[target.suite.len() + 2..]);
            job.tests += 1;
        }
        let system_tests = jobs.keys().filter(|(is_unit_test, ..)| !is_unit_test).count();
        let (unit_tests, mut jobs) = (jobs.len() - system_tests, Vec::from_iter(jobs.into_values().enumerate()));
        jobs.sort_by_key(|(at, _)| at.checked_sub(system_tests).map_or(at * unit_tests, |at| at * system_tests));
        Ok(commands.into_iter().chain(jobs.into_iter().map(|(_, job)| job)).collect())
    }
}

/// The tests that aren't functions of a test binary.
fn commands(sh: &Shell) -> Vec<Test<'static>> {
    let test = |tier, name: &str, needs, command| Test {
        name: name.into(),
        tier,
        kind: Kind::Command(Box::new(command), needs),
    };
    let self_test = sh.cmd(LINT).arg(build::target_dir(sh).join("lint")).arg("--self-test");
    let doctests = build::cargo(sh, "test").args(["--workspace", "--doc", "--no-fail-fast"]);
    let mut tests = vec![
        test(Tier::Full, TUTORIALS, &[CURL, NODE], sh.cmd(build::binaries(sh).join("xtask")).arg("tutorial").into()),
        test(Tier::Full, "lint self-test", &[GO, NODE, PYTHON], self_test.into()),
        test(Tier::Ci, "doctests", &[], doctests.into()),
    ];
    tests.extend(javascript::tests(sh).map(|(name, command)| test(Tier::Ci, &name, &[NODE], command)));
    tests
}

/// The checks that only a release needs. Returns whether all passed.
pub fn release(sh: &Shell, only: Option<&str>) -> Result<bool> {
    let mut steps = Steps::new(&RELEASE_STEPS, only.map(|only| if only == "macs" { "macos" } else { only }))?;
    run_release_steps(sh, &mut steps);
    print!("\n{steps}");
    Ok(steps.all_passed())
}

fn run_release_steps(sh: &Shell, steps: &mut Steps) {
    steps.run("api", || api::check(sh));
    steps.run("macos", || macos::check(sh));
    steps.run("instructions", || instructions::run(sh, false));
}
