//! The JavaScript packages: the SDK in `wit/js`, the example project, the manual's examples, and the modules that system tests run.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use xshell::{Shell, cmd};

use crate::{build, guests, prerequisites, setup};

const SDK: &str = "wit/js";
const EXAMPLE: &str = "examples/todo-js";
const SQL: &str = "tests/sql";
const GUEST: &str = "tests/guests/members/js";
/// The directories in which `npm test` runs. The SDK comes first, because the others need its dependencies.
const TESTED: [&str; 4] = [SDK, EXAMPLE, "tests/manual", SQL];
const STATUS_PAGE: &str = "host/http/src/endpoints/status_page";
/// (directory, file) of each module that tests run.
const MODULES: [(&str, &str); 4] = [
    (EXAMPLE, "todo-js.wasm"),
    (GUEST, "members-js.wasm"),
    ("wit/js/tests/sample", "crypto-js.wasm"),
    (SQL, "sql-js.wasm"),
];

/// `cargo xtask javascript`: builds the modules next to those of `cargo xtask guests`, and runs the tests.
pub fn run(sh: &Shell) -> Result<()> {
    setup::require(sh, prerequisites::NODE)?;
    let _path = sh.push_env("PATH", prerequisites::search_path(&build::target_dir(sh)));
    build(sh, &sh.current_dir().join(guests::OUT_DIR))?;
    tests(sh).try_for_each(|(name, mut command)| {
        anyhow::ensure!(command.status()?.success(), "{name} failed");
        Ok(())
    })
}

/// Installs all packages' dependencies, and builds the modules into `out`.
pub fn build(sh: &Shell, out: &Path) -> Result<()> {
    for directory in TESTED.into_iter().chain([GUEST]) {
        cmd!(sh, "npm ci --no-audit --no-fund --prefer-offline --prefix {directory}").run()?;
    }
    sh.create_dir(out)?;
    for (directory, module) in MODULES {
        cmd!(sh, "npm run --silent build --prefix {directory}").run()?;
        sh.copy_file(sh.current_dir().join(directory).join("dist").join(module), out.join(module))?;
    }
    Ok(())
}

/// Whether the tests' modules are newer than the SDK and their own sources.
pub fn is_built(sh: &Shell) -> bool {
    MODULES.iter().all(|(directory, module)| {
        let built = guests::test_dir(sh).join(module);
        let generated = ["(", "-name", "node_modules", "-o", "-name", "dist", ")", "-prune"];
        let newer = cmd!(sh, "find {SDK} {directory} {generated...} -o -type f -newer {built} -print").ignore_stderr();
        newer.read().is_ok_and(|files| files.is_empty())
    })
}

/// The name and the command of each test.
pub fn tests(sh: &Shell) -> impl Iterator<Item = (String, Command)> {
    let packages = TESTED.map(|directory| (directory, cmd!(sh, "npm test --prefix {directory}")));
    let page = ("status page", cmd!(sh, "{SDK}/node_modules/.bin/tsc --project {STATUS_PAGE}"));
    packages.into_iter().chain([page]).map(|(name, command)| (format!("javascript::{name}"), command.into()))
}
