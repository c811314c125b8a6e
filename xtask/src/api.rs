//! Checks that the public API of the SDK and the client is backward compatible with the last release, whose source
//! comes from git.

use std::path::PathBuf;

use anyhow::{Context, Result};
use xshell::{Shell, cmd};

use crate::compatibility::RELEASED;
use crate::toolchain;

/// The SDK and the client.
const PACKAGES: [&str; 2] = ["raftlet-machine", "raftlet-client"];
/// The version of cargo-semver-checks that reads the JSON of the pinned toolchain's rustdoc.
const SEMVER_CHECKS: &str = "0.51.0";

pub fn check(sh: &Shell) -> Result<()> {
    let name = format!("{RELEASED}^{{commit}}");
    cmd!(sh, "git rev-parse --quiet --verify {name}").quiet().ignore_stdout().run().with_context(|| {
        format!(
            "the last release, commit {RELEASED}, isn't in this clone. If it is a shallow one: git fetch --unshallow"
        )
    })?;
    let program = install(sh)?;
    // All builds share their compiled dependencies.
    let target = crate::build::target_dir(sh).join("api");
    let packages = PACKAGES.iter().flat_map(|package| ["--package", package]);
    // Semver lets a minor version before 1.0 break the API. Raftlet is stricter: a release only adds to it.
    cmd!(sh, "{program} semver-checks --baseline-rev {RELEASED} --release-type minor --all-features {packages...}")
        .env("CARGO_TARGET_DIR", target)
        .envs(toolchain::WITHOUT_C)
        .run()
        .context("the public API is not backward compatible with the last release")
}

/// Compiles cargo-semver-checks unless this version is installed. All clones share it, and it doesn't replace the user's own.
fn install(sh: &Shell) -> Result<PathBuf> {
    let root = toolchain::cargo_home().join("raftlet-tools");
    cmd!(sh, "cargo install --quiet --locked --root {root} cargo-semver-checks@{SEMVER_CHECKS}")
        // It runs for seconds, so optimising it would take longer than it saves. Its own profile asks for LTO.
        .env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0")
        .env("CARGO_PROFILE_RELEASE_LTO", "off")
        .run()?;
    Ok(root.join("bin/cargo-semver-checks"))
}
