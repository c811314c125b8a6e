//! Checks that the workspace's Rust code compiles for macOS. The C code of dependencies isn't compiled.

use anyhow::{Context, Result};
use xshell::{Shell, cmd};

use crate::toolchain;

const TARGET: &str = "aarch64-apple-darwin";

pub fn check(sh: &Shell) -> Result<()> {
    toolchain::add_target(sh, TARGET).with_context(|| format!("there is no standard library for {TARGET}"))?;
    let cargo = crate::build::cargo_path();
    cmd!(sh, "{cargo} check --locked --workspace --exclude xtask --exclude raftlet-tests --exclude raftlet-sqlite --target {TARGET}")
        // For this target only, so that the macros and build scripts of the tests' build are reused.
        .envs(toolchain::WITHOUT_C.map(|(name, program)| (format!("{name}_{TARGET}"), program)))
        .env("RUSTFLAGS", "-Dwarnings")
        .run()
        .context("the workspace doesn't compile for macOS")
}
