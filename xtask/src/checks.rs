//! The steps of `cargo xtask test` and of `cargo xtask release-check`. `steps.rs` runs and times them.

use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use xshell::{Shell, cmd};

use crate::steps::Steps;
use crate::tally::Tally;
use crate::{api, guests, instructions, javascript, macos, references, suite};

/// The lints run while the tests are built. clippy's driver leaves out some of rustc's optimisations, which is why it builds
/// tests only.
pub const LINTING: [(&str, &str); 2] = [
    ("RUSTC_WORKSPACE_WRAPPER", concat!(env!("CARGO_MANIFEST_DIR"), "/rustc-wrapper.sh")),
    // `-D warnings`, in the form in which `cargo clippy` passes it on.
    ("CLIPPY_ARGS", "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__"),
];

const TEST_STEPS: [&str; 7] = ["modules", "javascript", "lints and build", "tests", "format", "references", "embedded"];
pub const RELEASE_STEPS: [&str; 3] = ["api", "macs", "instructions"];

#[derive(clap::Args)]
pub struct Options {
    /// Run only the steps with this in their name
    #[arg(long, value_name = "STEP")]
    only: Option<String>,
    /// Run only this file of integration tests, with the modules that are already built; may be repeated
    #[arg(long = "test", value_name = "NAME", conflicts_with = "only")]
    tests: Vec<String>,
    /// Fail, instead of skipping it, a test that needs a program that isn't installed
    #[arg(long)]
    strict: bool,
}

/// A cargo build that runs alongside other steps. Dropping this kills it.
struct Build(Child);

impl Build {
    fn start(sh: &Shell, cargo: &str, tests: &[&str]) -> Result<Build> {
        // With the tests: alone, the binary would be built with other features of its dependencies, and wasmtime a second time.
        let build = cmd!(sh, "{cargo} build --locked --workspace --lib --bins {tests...}");
        Command::from(build).envs(LINTING).spawn().map(Build).with_context(|| format!("{cargo} can't be run"))
    }

    fn wait(&mut self) -> Result<()> {
        let status = self.0.wait()?;
        ensure!(status.success(), "cargo: {status}");
        Ok(())
    }
}

impl Drop for Build {
    fn drop(&mut self) {
        // The process may already have exited.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Builds and runs the tests, then the quick checks of the source. Returns whether all passed. The last line counts the tests.
pub fn test(sh: &Shell, options: &Options) -> Result<bool> {
    let only = if options.tests.is_empty() { options.only.as_deref() } else { Some("tests") };
    let mut steps = Steps::new(&TEST_STEPS, only)?;
    let mut tally = Tally::new(options.strict);
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let integration_tests = suite::integration_tests(&options.tests);
    // Starts now, because the next two steps leave cores idle.
    let needs_build = steps.includes("lints and build") || steps.includes("tests");
    let mut build = needs_build.then(|| Build::start(sh, &cargo, &integration_tests)).transpose()?;
    let mut wait_for_build = || build.as_mut().map_or(Ok(()), Build::wait);

    let has_modules = steps.run("modules", || guests::build(sh, &guests::Options::default()).map(drop));
    steps.run("javascript", || javascript::test(sh, &mut tally));
    let is_built = steps.run("lints and build", &mut wait_for_build);
    if has_modules && is_built {
        steps.run("tests", || {
            wait_for_build()?;
            let _linting = LINTING.map(|(name, value)| sh.push_env(name, value));
            suite::run(sh, &cargo, &options.tests, &mut tally)
        });
    }
    steps.run("format", || Ok(cmd!(sh, "{cargo} fmt --all --check").run()?));
    steps.run("references", || references::check(&sh.current_dir()));
    if has_modules {
        steps.run("embedded", || guests::check_embedded(sh, None));
    }
    print!("\n{steps}\n{tally}");
    Ok(steps.all_passed())
}

/// The checks that only a release needs. Returns whether all passed.
pub fn release(sh: &Shell, only: Option<&str>, skip: Option<&str>) -> Result<bool> {
    let names: Vec<_> = RELEASE_STEPS.into_iter().filter(|name| Some(*name) != skip).collect();
    let mut steps = Steps::new(&names, only)?;
    steps.run("api", || api::check(sh));
    steps.run("macs", || macos::check(sh));
    steps.run("instructions", || instructions::run(sh, false));
    print!("\n{steps}");
    Ok(steps.all_passed())
}
