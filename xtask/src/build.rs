//! Runs cargo so that all builds share their dependencies: those of `cargo raftlet`, of the tests, and of one crate's tests. That
//! takes one profile and the same features, however the packages are selected.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;
use xshell::{Cmd, Shell, cmd};

/// The profile of the aliases in `.cargo/config.toml`.
pub const PROFILE: &str = "quick";
/// With these, any package has the features that it has in the whole workspace. They have no libraries, so `--lib` builds nothing
/// of theirs.
pub const UNIFYING: [&str; 2] = ["--package=raftlet", "--package=xtask"];
const WRAPPER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/rustc-wrapper.sh");

/// A target that has tests.
#[derive(Debug, Clone)]
pub struct Target {
    pub package: String,
    /// What begins the names of its tests: a binary of system tests, a package, or a package and an integration test.
    pub suite: String,
    /// cargo's arguments that select it within its package.
    pub selector: String,
    /// Its package's directory.
    pub directory: PathBuf,
    /// Its root source file.
    pub source: PathBuf,
}

impl Target {
    pub fn is_system_test(&self) -> bool {
        self.package == "raftlet-tests" && self.selector.starts_with("--test")
    }
}

pub fn cargo_path() -> String {
    std::env::var("CARGO").unwrap_or_else(|_| "cargo".into())
}

/// `cargo COMMAND` in the tests' profile, with the lints.
pub fn cargo<'a>(sh: &'a Shell, command: &str) -> Cmd<'a> {
    let (cargo, own_wrapper) = (cargo_path(), std::env::var_os("RUSTC_WRAPPER").unwrap_or_default());
    let cargo = cmd!(sh, "{cargo} {command} --locked --profile {PROFILE}").quiet();
    cargo.env("RUSTC_WRAPPER", WRAPPER).env("RAFTLET_RUSTC_WRAPPER", own_wrapper)
}

/// The workspace's target directory.
pub fn target_dir(sh: &Shell) -> PathBuf {
    sh.current_dir().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// Where the binaries of [`PROFILE`] are.
pub fn binaries(sh: &Shell) -> PathBuf {
    target_dir(sh).join(PROFILE)
}

pub fn metadata(sh: &Shell) -> Result<Vec<Value>> {
    let cargo = cargo_path();
    let mut metadata: Value = serde_json::from_str(&cmd!(sh, "{cargo} metadata --no-deps --format-version=1").read()?)?;
    Ok(serde_json::from_value(metadata["packages"].take())?)
}

/// All targets that have tests.
pub fn test_targets(sh: &Shell) -> Result<Vec<Target>> {
    let of_package = |package: &Value| {
        let (name, manifest) = (package["name"].as_str()?, Path::new(package["manifest_path"].as_str()?));
        let target = |target: &Value| {
            let own = target["name"].as_str().filter(|_| target["test"] == true)?;
            let (suite, selector) = match target["kind"][0].as_str()? {
                "test" if name == "raftlet-tests" => (own.into(), format!("--test={own}")),
                "test" if name.ends_with(own) => (name.into(), format!("--test={own}")),
                "test" => (format!("{name}::{own}"), format!("--test={own}")),
                "bin" => (name.into(), format!("--bin={own}")),
                _ => (name.into(), "--lib".into()),
            };
            let (directory, source) = (manifest.parent()?.into(), target["src_path"].as_str()?.into());
            Some(Target { package: name.into(), suite, selector, directory, source })
        };
        Some(Vec::from_iter(package["targets"].as_array()?.iter().filter_map(target)))
    };
    Ok(metadata(sh)?.iter().filter_map(of_package).flatten().collect())
}

/// The command that builds these test targets.
pub fn tests_command(sh: &Shell, targets: &[Target]) -> Command {
    let packages = targets.iter().map(|target| format!("--package={}", target.package));
    let selectors = std::collections::BTreeSet::from_iter(targets.iter().map(|target| &target.selector));
    if targets.is_empty() {
        return Command::new("true");
    }
    let command = cargo(sh, "test").args(["--no-run", "--message-format=json-render-diagnostics"]);
    command.args(UNIFYING).args(packages).args(selectors).into()
}

/// Builds what system tests start: the binary, and the recorder of file operations.
pub fn system_under_test(sh: &Shell) -> Result<()> {
    // `--test` turns on the features of dev-dependencies.
    let targets = ["--package=raftlet-recorder", "--lib", "--bin=raftlet", "--test=openraft"];
    cargo(sh, "build").args(UNIFYING).args(targets).run().context("the binary can't be built")
}

/// Pairs the targets with their executables, given the output of [`tests_command`].
pub fn executables<'a>(targets: &'a [Target], messages: &str) -> Result<Vec<(&'a Target, PathBuf)>> {
    let messages = messages.lines().map(serde_json::from_str::<Value>).collect::<Result<Vec<_>, _>>()?;
    let executable = |target: &'a Target| {
        let is_it = |message: &&Value| {
            message["profile"]["test"] == true && message["target"]["src_path"].as_str() == target.source.to_str()
        };
        let file = messages.iter().find(is_it).and_then(|message| message["executable"].as_str());
        Ok((target, file.with_context(|| format!("cargo built no tests of {}", target.source.display()))?.into()))
    };
    targets.iter().map(executable).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn shell() -> Shell {
        let sh = Shell::new().unwrap();
        sh.change_dir(crate::workspace());
        sh
    }

    /// Each package that this selection builds, with its features.
    fn features(sh: &Shell, edges: &str, selection: &[&str]) -> BTreeSet<String> {
        let (cargo, format) = (cargo_path(), "{p} {f}");
        let tree = cmd!(sh, "{cargo} tree --locked --prefix=none --format={format} --edges={edges} {selection...}");
        tree.read().unwrap().lines().map(|line| line.trim_end_matches("(*)").trim().to_owned()).collect()
    }

    /// If this fails, enable the missing feature in `host/Cargo.toml` or `xtask/Cargo.toml`.
    #[test]
    fn no_selection_builds_a_dependency_again() {
        let sh = shell();
        let all = features(&sh, "normal,build,dev", &["--workspace"]);
        let alias = sh.read_file(".cargo/config.toml").unwrap();
        assert!(alias.contains("--profile quick --package raftlet --features tokio/test-util"), "{alias}");
        let binary = features(&sh, "normal,build", &["--package=raftlet", "--features=tokio/test-util"]);
        for built in [binary, features(&sh, "normal,build,dev", &UNIFYING)] {
            assert_eq!(Vec::from_iter(built.difference(&all)), [""; 0], "these have other features in the workspace");
        }
    }

    #[test]
    fn no_host_library_depends_on_an_sdk() {
        let sh = shell();
        let tree = features(&sh, "normal,build", &["--package=raftlet"]);
        assert!(tree.iter().any(|package| package.starts_with("raftlet-contract ")));
        assert_eq!(tree.iter().find(|package| package.starts_with("raftlet-machine ")), None);
        // Nor do their tests. Only the benchmarks' native build of a module does.
        let is_library =
            |path: &str| path.contains("/host/") && !path.contains("/host/benches/") || path.contains("/client/");
        for package in metadata(&sh).unwrap() {
            let path =
                package["manifest_path"].as_str().unwrap().strip_prefix(crate::workspace().to_str().unwrap()).unwrap();
            let has_sdk =
                package["dependencies"].as_array().unwrap().iter().any(|used| used["name"] == "raftlet-machine");
            assert!(!(is_library(path) && has_sdk), "{path} depends on the SDK");
        }
    }
}
