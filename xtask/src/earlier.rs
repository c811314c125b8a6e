//! Checks out another commit into `target/earlier/source` and builds it in `target/earlier/target`, for compatibility
//! tests. Later runs build incrementally. Never modifies the working tree.

use std::path::PathBuf;

use anyhow::{Context, Result};
use xshell::{Shell, cmd};

pub struct Earlier {
    pub source: PathBuf,
    /// cargo's target directory.
    pub target: PathBuf,
}

/// Gets the source of this commit.
pub fn check_out(sh: &Shell, commit: &str) -> Result<Earlier> {
    let directory = crate::build::target_dir(sh).join("earlier");
    let (source, target) = (directory.join("source"), directory.join("target"));
    let name = format!("{commit}^{{commit}}");
    let commit = cmd!(sh, "git rev-parse --verify {name}").read().with_context(|| format!("no commit {commit}"))?;
    if !source.exists() {
        // It has the repository's own objects, so that later commits are there, too.
        cmd!(sh, "git clone --quiet --shared --no-checkout . {source}").run()?;
    }
    // git updates the modification time of changed files only, so cargo rebuilds only those.
    cmd!(sh, "git -C {source} checkout --quiet --force --detach {commit}").run()?;
    Ok(Earlier { source, target })
}

/// Builds the program of this commit, and returns its path.
pub fn build(sh: &Shell, commit: &str, release: bool) -> Result<PathBuf> {
    let (profile, flag): (_, &[&str]) = if release { ("release", &["--release"]) } else { ("debug", &[]) };
    let Earlier { source, target } = check_out(sh, commit)?;
    let cargo = crate::build::cargo_path();
    let _source = sh.push_dir(&source);
    let args: &[&str] = if release { &["--package", "raftlet"] } else { &["--workspace", "--bin", "raftlet"] };
    cmd!(sh, "{cargo} build --locked {flag...} {args...}").env("CARGO_TARGET_DIR", &target).run()?;
    Ok(target.join(profile).join("raftlet"))
}
