//! Tells the program of which commit it is: `RAFTLET_COMMIT`, for packages that are built without the repository, or what
//! cargo or git says. Also whether it is built out of a published crate.

use std::path::Path;
use std::process::Command;

/// cargo writes it into each crate that it packages.
const PACKAGED: &str = ".cargo_vcs_info.json";

fn main() {
    println!("cargo::rerun-if-env-changed=RAFTLET_COMMIT");
    println!("cargo::rustc-check-cfg=cfg(published)");
    // `include_dir` notices changed files, but not new ones.
    for embedded in ["src", "contract", "client", "js/auth", "js/bundler", "js/runtime", "js/tasks", "js/testing"] {
        println!("cargo::rerun-if-changed=sdk/{embedded}");
    }
    let packaged = std::fs::read_to_string(PACKAGED).ok();
    if packaged.is_some() {
        println!("cargo::rustc-cfg=published");
    }
    let packaged = packaged.and_then(|info| {
        let (_, commit) = info.split_once("\"sha1\": \"")?;
        Some(commit.get(..9)?.to_owned())
    });
    let commit = std::env::var("RAFTLET_COMMIT").ok().or(packaged).or_else(|| {
        // Grows with each commit and checkout.
        let log = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|log| Path::new(log).exists())?;
        println!("cargo::rerun-if-changed={log}");
        git(&["rev-parse", "--short=9", "HEAD"])
    });
    println!("cargo::rustc-env=RAFTLET_COMMIT={}", commit.unwrap_or_default());
    println!("cargo::rerun-if-changed=build.rs");
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
