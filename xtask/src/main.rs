//! `cargo xtask ...`: the commands that developers and CI run. This file only reads the command line.
//!
//! - Tests: `checks.rs` has the steps, `tiers.rs` selects the tests, `build.rs` builds them, `runner.rs` runs them, and `setup.rs`
//!   installs what they need.
//! - Modules: `guests.rs` and `javascript.rs` build them, `toolchain.rs` finds their compiler, `bindings.rs` generates the SDK's bindings,
//!   and `sqlite.rs` builds SQLite.
//! - Long tests: `stress.rs`, `mutations.rs` and `compatibility.rs`. `earlier.rs` checks out another commit for them.
//! - Releases: `dist.rs` builds the binary, `package/` packages it, `bench/` compares it with etcd.

mod api;
mod bench;
mod bindings;
mod build;
mod checks;
mod compatibility;
mod dist;
mod earlier;
mod guests;
mod instructions;
mod javascript;
mod macos;
mod mutations;
mod package;
#[path = "../../tests/src/prerequisites/list.rs"]
mod prerequisites;
mod references;
mod runner;
mod setup;
mod sqlite;
mod steps;
mod stress;
mod tiers;
mod toolchain;
mod tutorial;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use xshell::Shell;

/// The commands that developers and CI run
#[derive(Parser)]
#[command(bin_name = "cargo xtask", arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the lints and the quick tier of tests, a larger tier, or some tests
    Test(checks::Options),
    /// Install the third-party programs that some tests and the release checks need
    Setup {
        /// Install only what `cargo xtask test --ci` needs
        #[arg(long)]
        ci: bool,
    },
    /// Check what only a release needs: the public API, compilation for macOS, instruction counts
    ReleaseCheck {
        /// Run only the steps with this in their name
        #[arg(long, value_name = "STEP")]
        only: Option<String>,
    },
    /// Build the modules into target/guests/*.wasm
    Guests(guests::Options),
    /// Regenerate the SDK's bindings after a change to wit/wit/machine.wit
    Bindings,
    /// Build host/sqlite into target/sqlite-build, for a new feature level; needs clang-19 and wasi-libc
    Sqlite,
    /// Test the JavaScript packages, and build their modules into target/guests
    Javascript,
    /// Follow the tutorials in docs/start, and check their results
    Tutorial,
    /// Count the instructions of hot paths with callgrind; fail if one exceeds its baseline by over 5%
    Instructions {
        /// Save the counts as the new baseline (host/benches/instructions.toml)
        #[arg(long)]
        accept: bool,
    },
    /// Run the long form of a fault-injection, soak or mutation test
    #[command(alias = "proof")]
    Stress(stress::Options),
    /// Build target/dist/raftlet for packages and benchmarks, with profile-guided optimisation
    Dist(dist::Options),
    /// Build a Debian package, an archive and a container image into target/package
    Package(package::Options),
    /// Run the benchmarks, and update docs/reference/benchmarks.md
    Bench(bench::Options),
}

fn main() -> ExitCode {
    match run(Cli::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns false after a failure that the command has already reported.
fn run(command: Command) -> Result<bool> {
    let sh = Shell::new()?;
    sh.change_dir(workspace());
    match command {
        Command::Test(options) => return checks::test(&sh, &options),
        Command::ReleaseCheck { only } => return checks::release(&sh, only.as_deref()),
        Command::Setup { ci } => setup::run(&sh, ci),
        Command::Guests(options) => guests::build(&sh, &options),
        Command::Bindings => bindings::build(&sh),
        Command::Sqlite => sqlite::build(&sh),
        Command::Javascript => javascript::run(&sh),
        Command::Tutorial => tutorial::run(&sh, &build::binaries(&sh)),
        Command::Instructions { accept } => instructions::run(&sh, accept),
        Command::Stress(options) => stress::run(&sh, &options),
        Command::Dist(options) => dist::run(&sh, &options),
        Command::Package(options) => package::make(&sh, &options),
        Command::Bench(options) => bench::run(&sh, &options),
    }?;
    Ok(true)
}

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is in the workspace").to_path_buf()
}
