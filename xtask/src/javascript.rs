//! Tests the JavaScript SDK in `wit/js`, the example project and the manual's examples, and builds the JavaScript
//! modules that the system tests run.

use anyhow::{Result, ensure};
use xshell::{Shell, cmd};

use crate::guests::OUT_DIR;
use crate::tally::Tally;
use crate::{prerequisites, stress};

const PACKAGE: &str = "wit/js";
const EXAMPLE: &str = "examples/todo-js";
const MANUAL: &str = "tests/manual";
const SQL: &str = "tests/sql";
/// The directories in which `npm test` runs. The SDK comes first, because the others need its dependencies.
const TESTED: [&str; 4] = [PACKAGE, EXAMPLE, MANUAL, SQL];
const STATUS_PAGE: &str = "host/http/src/endpoints/status_page";
const GUEST: &str = "tests/guests/members/js";
/// (directory, file) of each module that tests run.
const MODULES: [(&str, &str); 4] = [
    (EXAMPLE, "todo-js.wasm"),
    (GUEST, "members-js.wasm"),
    ("wit/js/tests/sample", "crypto-js.wasm"),
    (SQL, "sql-js.wasm"),
];

/// `cargo xtask javascript`, for which a missing Node.js is an error.
pub fn run(sh: &Shell) -> Result<()> {
    let mut tally = Tally::new(true);
    let result = test(sh, &mut tally);
    print!("{tally}");
    result
}

/// Runs the tests, then builds the modules into the directory of the other guests.
pub fn test(sh: &Shell, tally: &mut Tally) -> Result<()> {
    let failures_before = tally.failures();
    let target = stress::target(sh);
    if prerequisites::NODE.is_installed(&target) {
        let _path = sh.push_env("PATH", prerequisites::search_path(&target));
        for directory in TESTED {
            cmd!(sh, "npm ci --no-audit --no-fund --prefer-offline --prefix {directory}").run()?;
            let tested = cmd!(sh, "npm test --prefix {directory}").ignore_status().output()?;
            let output = String::from_utf8_lossy(&[tested.stdout, tested.stderr].concat()).into_owned();
            tally.add_node(directory, &output, tested.status.success());
            if tally.failures() > failures_before {
                println!("{output}");
            }
        }
        cmd!(sh, "{PACKAGE}/node_modules/.bin/tsc --project {STATUS_PAGE}").run()?;
        cmd!(sh, "npm ci --no-audit --no-fund --prefer-offline --prefix {GUEST}").run()?;
        let out = sh.create_dir(OUT_DIR)?;
        for (directory, module) in MODULES {
            cmd!(sh, "npm run build --prefix {directory}").run()?;
            sh.copy_file(sh.current_dir().join(directory).join("dist").join(module), out.join(module))?;
        }
    } else {
        TESTED.iter().for_each(|directory| tally.add_missing(directory, prerequisites::NODE));
    }
    let failures = tally.failures() - failures_before;
    ensure!(failures == 0, "failures: {failures}");
    Ok(())
}
