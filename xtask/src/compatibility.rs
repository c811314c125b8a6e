//! `cargo xtask stress compatibility`: backward compatibility with an earlier commit. Runs that commit's system tests, with
//! its client and modules built by its SDK, against the current binary. Then tests the current client against the last
//! release's binary.

use std::path::Path;

use anyhow::{Context, Result};
use xshell::{Shell, cmd};

use crate::earlier::{self, Earlier};
use crate::guests::OUT_DIR;
use crate::stress;

pub const NAME: &str = "compatibility";
pub const ABOUT: &str = "an earlier commit's tests, client and modules against the current binary; --from COMMIT";

/// The commit of the last release.
pub const RELEASED: &str = "276121a";
/// The last release's test binaries for what clients, modules and operators do. The commit's other tests are about faults, and the present ones have those, too.
const TESTS: [&str; 24] = [
    "backups",
    "bad_input",
    "bulk",
    "cli",
    "client",
    "cluster",
    "deploy",
    "examples",
    "exactly_once",
    "live",
    "machines",
    "members",
    "modules",
    "operators",
    "page",
    "sale",
    "security",
    "services",
    "snapshots",
    "talk",
    "tenants",
    "time",
    "transfer",
    "workers",
];
/// Tests of the last release that can't pass any more: (why that harms nobody, their names in that release).
const DIFFERENT: [(&str, &[&str]); 1] = [(
    "they give nodes that commit's key-value module and expect it to be the built-in one, which is newer now",
    &["another_module_than_the_clusters_is_refused_at_the_start"],
)];

/// `program` is the current binary.
pub fn run(sh: &Shell, from: Option<&str>, program: &Path) -> Result<()> {
    let cargo = &crate::build::cargo_path();
    let Earlier { source, target } = earlier::check_out(sh, from.unwrap_or(RELEASED))?;
    let guests = source.join(OUT_DIR);
    {
        let _source = sh.push_dir(&source);
        let _target = sh.push_env("CARGO_TARGET_DIR", &target);
        println!("=== building modules with the earlier SDK");
        cmd!(sh, "{cargo} xtask guests").run()?;
        cmd!(sh, "{cargo} xtask javascript").run()?;
        println!("=== running the earlier tests against {}", program.display());
        DIFFERENT.iter().for_each(|(why, tests)| println!("skipping these tests, because {why}: {}", tests.join(", ")));
        let exists =
            |test: &&&str| [".rs", "/main.rs"].iter().any(|end| sh.path_exists(format!("tests/tests/{test}{end}")));
        let tests = TESTS.iter().filter(exists).flat_map(|test| ["--test", test]);
        let skipped = DIFFERENT.iter().flat_map(|(_, tests)| *tests).flat_map(|test| ["--skip", test]);
        cmd!(
            sh,
            "{cargo} test --locked --package raftlet-tests --no-fail-fast {tests...} -- --test-threads 4 {skipped...}"
        )
        .env("RAFTLET_BIN", program)
        .env("RAFTLET_GUESTS", &guests)
        .run()
        .context("the earlier commit's tests fail against the current binary")?;
    }
    println!("=== testing the current client against the last release");
    sh.cmd(stress::system_test(sh, "features")?)
        .args(["client::", "--test-threads=2"])
        .env("RAFTLET_BIN", "released")
        .env("RAFTLET_GUESTS", &guests)
        .run()
        .context("the current client doesn't work with the last release")
}
