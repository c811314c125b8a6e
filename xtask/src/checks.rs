//! The steps of `cargo xtask test` and of `cargo xtask release-check`. `steps.rs` times them, `tiers.rs` selects the tests, and
//! `runner.rs` runs them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{io, thread};

use anyhow::{Context, Result, ensure};
use xshell::{Shell, cmd};

use crate::build::{self, Target};
use crate::runner::{Job, Runner, Summary};
use crate::steps::Steps;
use crate::tiers::{Filter, Tier, Tiers};
use crate::toolchain::Toolchain;
use crate::{api, guests, instructions, javascript, macos, prerequisites, references};

/// Each step with the first tier that has it.
const STEPS: [(&str, Tier); 11] = [
    ("format", Tier::Quick),
    ("references", Tier::Quick),
    ("modules", Tier::Quick),
    ("embedded", Tier::Quick),
    ("javascript", Tier::Ci),
    ("other languages' lints", Tier::Ci),
    ("lints and build", Tier::Quick),
    ("tests", Tier::Quick),
    ("api", Tier::Full),
    ("macos", Tier::Full),
    ("instructions", Tier::Full),
];
const RELEASE_STEPS: [&str; 3] = ["api", "macos", "instructions"];
const LINT: &str = "xtask/lint/run";

#[derive(clap::Args)]
pub struct Options {
    /// Run only the tests of this crate (`log`), or those with this in their name (`power_cut`, `features::client`)
    filter: Option<String>,
    /// Run the tier of CI: also JavaScript, and all feature, fault and compatibility tests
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
    /// The former way to give a filter.
    #[arg(long, hide = true, conflicts_with_all = ["filter", "only"])]
    test: Option<String>,
}

struct Test<'a> {
    name: String,
    tier: Tier,
    target: &'a Target,
    executable: &'a Path,
}

struct Run<'a> {
    sh: &'a Shell,
    options: &'a Options,
    tier: Tier,
    tiers: Tiers,
    filter: Option<Filter>,
    targets: Vec<Target>,
    summary: Summary,
}

/// Returns whether all steps passed. The last line counts the tests.
pub fn test(sh: &Shell, options: &Options) -> Result<bool> {
    let tier = [(options.full, Tier::Full), (options.ci, Tier::Ci)].into_iter().find(|(is_given, _)| *is_given);
    let tier = tier.map_or(Tier::Quick, |(_, tier)| tier);
    let mut targets = build::test_targets(sh)?;
    let filter = options.filter.as_ref().or(options.test.as_ref()).map(|text| Filter::new(text, &targets));
    targets.retain(|target| filter.as_ref().is_none_or(|filter| filter.may_match(target)));
    ensure!(!targets.is_empty(), "no crate or test has that name; `cargo xtask test --full --list` shows them");
    let tiers = Tiers::read(&sh.current_dir())?;
    let mut run = Run { sh, options, tier, tiers, filter, targets, summary: Summary::default() };
    let mut steps = Steps::new(&run.step_names(), options.only.as_deref())?;
    let _path = sh.push_env("PATH", prerequisites::search_path(&build::target_dir(sh)));

    steps.run("format", || Ok(sh.cmd(build::cargo_path()).args(["fmt", "--all", "--check"]).run()?));
    steps.run("references", || references::check(&sh.current_dir()));
    // Starts now, because the next steps leave cores idle.
    let needs_build = steps.includes("lints and build") || steps.includes("tests");
    let mut command = build::tests_command(sh, &run.targets);
    let build = needs_build.then(|| thread::spawn(move || command.stderr(Stdio::inherit()).output()));
    let has_modules = steps.run("modules", || guests::build_for_tests(sh, run.modules()));
    steps.run("embedded", || if tier == Tier::Full { guests::check_embedded(sh) } else { guests::check_sources(sh) });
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
        let is_needed = |(name, tier): &(&str, Tier)| match *name {
            _ if self.options.only.is_some() => true,
            "lints and build" | "tests" => true,
            _ if self.options.list => false,
            _ if self.filter.is_none() => *tier <= self.tier,
            "modules" => runs_modules,
            "javascript" => self.has_system_tests() && !javascript::is_built(self.sh),
            _ => false,
        };
        STEPS.iter().filter(|step| is_needed(step)).map(|(name, _)| *name).collect()
    }

    /// The modules to build, or None for all.
    fn modules(&self) -> Option<&[String]> {
        let is_quick = if self.filter.is_some() { !self.has_system_tests() } else { self.tier == Tier::Quick };
        is_quick.then_some(&self.tiers.quick_modules)
    }

    fn has_node(&self) -> bool {
        prerequisites::NODE.is_installed(&build::target_dir(self.sh))
    }

    fn build_javascript(&mut self) -> Result<()> {
        if self.has_node() {
            return javascript::build(self.sh, &guests::test_dir(self.sh));
        }
        ensure!(!self.options.strict, "this {}", prerequisites::NODE.install_hint());
        self.summary.skip("javascript".into(), &prerequisites::NODE.install_hint());
        Ok(())
    }

    /// Returns cargo's messages about the test binaries.
    fn finish_build(&self, build: std::process::Output) -> Result<String> {
        ensure!(build.status.success(), "cargo: {}", build.status);
        if self.has_system_tests() {
            build::system_under_test(self.sh)?;
        }
        if self.filter.is_none() && self.tier > Tier::Quick {
            // For the lints: the targets that have no tests.
            let untested = [
                "--package=raftlet-sqlite",
                "--package=raftlet-bench",
                "--package=raftlet-log",
                "--package=raftlet-machine",
            ];
            build::cargo(self.sh, "build")
                .args(build::UNIFYING)
                .args(untested)
                .args(["--lib", "--bench=*", "--examples"])
                .run()?;
        }
        Ok(String::from_utf8(build.stdout)?)
    }

    fn run_tests(&mut self, messages: &str) -> Result<()> {
        let executables = build::executables(&self.targets, messages)?;
        let mut tests = Vec::new();
        for (target, executable) in &executables {
            let list = cmd!(self.sh, "{executable} --list --format=terse").read()?;
            for name in list.lines().filter_map(|line| line.strip_suffix(": test")) {
                let name = format!("{}::{name}", target.suite);
                tests.push(Test { tier: self.tiers.of(&name, target.is_system_test()), name, target, executable });
            }
        }
        let tier = match &self.filter {
            None => {
                self.tiers.check(&Vec::from_iter(tests.iter().map(|test| &*test.name)))?;
                self.tier
            }
            Some(filter) => {
                tests.retain(|test| filter.matches(&test.name));
                // The long ones run only with `--full`, or if nothing else matches.
                let first = tests.iter().map(|test| test.tier).min().context("no test has that in its name")?;
                first.max(self.tier).max(Tier::Ci)
            }
        };
        tests.retain(|test| test.tier <= tier);
        if self.options.list {
            tests.iter().for_each(|test| println!("{:5} {}", format!("{:?}", test.tier).to_lowercase(), test.name));
            return Ok(());
        }
        let mut jobs = if self.filter.is_none() { self.other_jobs() } else { Vec::new() };
        jobs.extend(self.rust_jobs(tests)?);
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

    /// System tests come first, because they take longest. The others are spread among them, to use the time that those wait.
    fn rust_jobs(&self, tests: Vec<Test<'_>>) -> Result<Vec<Job>> {
        let mut environment: Vec<(&str, OsString)> = vec![("RAFTLET_GUESTS", guests::test_dir(self.sh).into())];
        if self.has_system_tests() {
            environment.extend(Toolchain::get(self.sh, None)?.environment());
        }
        let mut jobs = BTreeMap::new();
        for Test { name, target, executable, .. } in &tests {
            let process = self.tiers.process_of(name);
            let job = jobs.entry((!target.is_system_test(), process, executable)).or_insert_with(|| {
                let command = self.sh.cmd(executable).args(["--exact", "--nocapture"]).envs(environment.clone());
                let mut command = Command::from(command);
                command.current_dir(&target.directory);
                Job { name: process.into(), tests: 0, command }
            });
            job.command.arg(&name[target.suite.len() + 2..]);
            job.tests += 1;
        }
        let system_tests = jobs.keys().filter(|(is_unit_test, ..)| !is_unit_test).count();
        let (unit_tests, mut jobs) = (jobs.len() - system_tests, Vec::from_iter(jobs.into_values().enumerate()));
        jobs.sort_by_key(|(at, _)| at.checked_sub(system_tests).map_or(at * unit_tests, |at| at * system_tests));
        Ok(jobs.into_iter().map(|(_, job)| job).collect())
    }

    /// The tests that aren't functions of a test binary.
    fn other_jobs(&self) -> Vec<Job> {
        let (sh, mut jobs) = (self.sh, Vec::new());
        let mut add = |name: &str, command: Command| jobs.push(Job { name: name.into(), tests: 1, command });
        if self.tier == Tier::Full {
            add("tutorials", sh.cmd(build::binaries(sh).join("xtask")).arg("tutorial").into());
            add("lint self-test", sh.cmd(LINT).arg(build::target_dir(sh).join("lint")).arg("--self-test").into());
        }
        if self.tier >= Tier::Ci {
            add("doctests", build::cargo(sh, "test").args(["--workspace", "--doc", "--no-fail-fast"]).into());
            javascript::tests(sh).filter(|_| self.has_node()).for_each(|(name, command)| add(&name, command));
        }
        jobs
    }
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
