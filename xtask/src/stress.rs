//! `cargo xtask proof NAME`: the long forms of the fault-injection and soak tests in `tests/`. This file builds what
//! they need and passes their length in an environment variable. Mutation tests are in `mutations.rs`.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use xshell::{Shell, cmd};

use crate::guests::{self, OUT_DIR};
use crate::{compatibility, earlier, mutations};

/// How a test's length is set: an environment variable and its default.
#[derive(Debug, Clone, Copy)]
enum Length {
    /// Given in minutes, passed on in seconds.
    Minutes(&'static str, u64),
    Count(&'static str, u64),
    /// An exhaustive run, which the variable selects.
    All(&'static str, u64),
}

struct Proof {
    name: &'static str,
    /// The files in `tests/tests/`.
    tests: &'static [&'static str],
    length: Length,
    about: &'static str,
}

const PROOFS: [Proof; 11] = [
    Proof {
        name: "linearizability",
        tests: &["linearizability"],
        length: Length::Minutes("RAFTLET_LIN_SECONDS", 30),
        about: "checks concurrent clients' histories under process and network faults",
    },
    Proof {
        name: "power-cut",
        tests: &["power_cut"],
        length: Length::Count("RAFTLET_CUTS", 1_000),
        about: "simulates power cuts, and starts nodes on what the disk could hold afterwards",
    },
    Proof {
        name: "crash-loop",
        tests: &["crash_loop"],
        length: Length::Count("RAFTLET_KILLS", 500),
        about: "SIGKILL of one, two and all nodes under load, with verification after each round",
    },
    Proof {
        name: "failpoints",
        tests: &["failpoints", "failpoints_apart"],
        length: Length::All("RAFTLET_FAILPOINT_ERRORS", 2),
        about: "a crash, and where possible an I/O error, at each failpoint of the host",
    },
    Proof {
        name: "bit-rot",
        tests: &["bit_rot"],
        length: Length::Count("RAFTLET_ROTS", 10),
        about: "flipped bytes in each kind of file of a stopped follower and leader",
    },
    Proof {
        name: "soak",
        tests: &["soak"],
        length: Length::Minutes("RAFTLET_SOAK_SECONDS", 60),
        about: "full load with a rolling restart; memory, descriptors, disk and latency stay flat",
    },
    Proof {
        name: "schedule",
        tests: &["time"],
        length: Length::Count("RAFTLET_REQUESTS", 10_000),
        about: "scheduled requests while leaders are killed, a module is replaced and a backup restored",
    },
    Proof {
        name: "deploy",
        tests: &["deploy"],
        length: Length::Minutes("RAFTLET_DEPLOY_SECONDS", 1),
        about: "modules are replaced, added and removed while 50 clients write and read",
    },
    Proof {
        name: "feed",
        tests: &["client"],
        length: Length::Minutes("RAFTLET_FEED_SECONDS", 10),
        about: "a change feed delivers each change once and in order while leaders are killed",
    },
    Proof {
        name: "etcd",
        tests: &["etcd"],
        length: Length::Count("RAFTLET_ETCD_REQUESTS", 100_000),
        about: "etcd and the etcd module respond identically to random requests; needs Go",
    },
    Proof {
        name: UPGRADE,
        tests: &["upgrade"],
        length: Length::Minutes("RAFTLET_UPGRADE_SECONDS", 30),
        about: "rolling upgrades and rollbacks between the last release and this build, under faults and load",
    },
];
/// This test preloads `tests/recorder` into its nodes, which must be built separately.
pub const RECORDED: &str = "power_cut";
const UPGRADE: &str = "upgrade";
const PLANTED: &str = "planted-bugs";
const PLANTED_ABOUT: &str = "mutation tests: each bug in tests/planted/bugs.toml must make a test fail";

#[derive(clap::Args, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The test to run; omit it to list the tests and their default lengths
    name: Option<String>,
    /// Duration, for linearizability, soak, deploy, feed and upgrade
    #[arg(long)]
    minutes: Option<u64>,
    /// Number of cuts (power-cut), kills (crash-loop), rounds (bit-rot) or requests (schedule, etcd)
    #[arg(long)]
    count: Option<u64>,
    /// Random seed, to reproduce a run
    #[arg(long)]
    seed: Option<u64>,
    /// Test the release build (not for failpoints and planted-bugs)
    #[arg(long)]
    release: bool,
    /// Run only this failpoint, or these planted bugs
    #[arg(long, value_name = "NAME,NAME")]
    only: Option<String>,
    /// The earlier commit, for upgrade and programs [default: the last release]
    #[arg(long, value_name = "COMMIT")]
    from: Option<String>,
}

pub fn run(sh: &Shell, options: &Options) -> Result<()> {
    let Some(name) = options.name.as_deref() else {
        list();
        return Ok(());
    };
    if name == PLANTED {
        options.only_these(&["only"])?;
        require_guests(sh)?;
        return mutations::run(sh, options.only.as_deref());
    }
    if name == compatibility::NAME {
        options.only_these(&["release", "from"])?;
        let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
        return compatibility::run(sh, options.from.as_deref(), &binary(sh, &cargo, options.release)?);
    }
    let proof = PROOFS.iter().find(|p| p.name == name);
    let proof = proof.with_context(|| format!("unknown test {name}; `cargo xtask proof` lists them"))?;
    let mut variables = variables(proof, options)?;
    let started = Instant::now();
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let binary = binary(sh, &cargo, options.release)?;
    require_guests(sh)?;
    if proof.tests.contains(&RECORDED) {
        cmd!(sh, "{cargo} build --locked --package raftlet-recorder").run()?;
    }
    if let Some(commit) = &options.from {
        let old = earlier::build(sh, commit, options.release)?;
        variables.push(("RAFTLET_OLD_BIN", old.display().to_string()));
    }
    println!("{} on {}", proof.name, binary.display());
    let tests = proof.tests.iter().flat_map(|test| ["--test", test]);
    // Those with this in their names need what only dev builds have.
    let skipped: &[&str] = if options.release { &["--skip", "failpoint"] } else { &[] };
    // `--workspace` only selects the same features as other builds, so that no dependency is compiled again.
    let mut command =
        cmd!(sh, "{cargo} test --locked --workspace {tests...} -- --nocapture --test-threads 2 {skipped...}")
            .env("RAFTLET_BIN", binary)
            .env("RAFTLET_GUESTS", sh.current_dir().join(OUT_DIR));
    for (name, value) in variables {
        println!("{name}={value}");
        command = command.env(name, value);
    }
    command.run().with_context(|| format!("{name} FAILED after {} s", started.elapsed().as_secs()))?;
    println!("{name}: passed in {} s", started.elapsed().as_secs());
    Ok(())
}

fn list() {
    for Proof { name, length, about, .. } in &PROOFS {
        let length = match length {
            Length::Minutes(_, default) => format!("--minutes {default}"),
            Length::Count(_, default) => format!("--count {default}"),
            Length::All(..) => String::new(),
        };
        println!("{name:16} {length:14} {about}");
    }
    println!("{:16} {:14} {}", compatibility::NAME, "", compatibility::ABOUT);
    println!("{PLANTED:16} {:14} {PLANTED_ABOUT}", "");
}

/// The environment of the test.
fn variables(proof: &Proof, options: &Options) -> Result<Vec<(&'static str, String)>> {
    let (allowed, mut variables) = match proof.length {
        Length::Minutes(name, default) => {
            ("minutes", vec![(name, (options.minutes.unwrap_or(default) * 60).to_string())])
        }
        Length::Count(name, default) => ("count", vec![(name, options.count.unwrap_or(default).to_string())]),
        Length::All(name, all) => ("only", vec![(name, all.to_string())]),
    };
    match proof.length {
        Length::All(..) => options.only_these(&["seed", "only"])?,
        _ if proof.name == UPGRADE => options.only_these(&[allowed, "seed", "release", "from"])?,
        _ => options.only_these(&[allowed, "seed", "release"])?,
    }
    variables.extend(options.seed.map(|seed| ("RAFTLET_SEED", seed.to_string())));
    variables.extend(options.only.clone().map(|name| ("RAFTLET_FAILPOINT", name)));
    Ok(variables)
}

/// The binary under test: `RAFTLET_BIN` if it is set, else a fresh build.
fn binary(sh: &Shell, cargo: &str, release: bool) -> Result<PathBuf> {
    if let Some(given) = std::env::var_os("RAFTLET_BIN") {
        return Ok(given.into());
    }
    if release {
        cmd!(sh, "{cargo} build --locked --release --package raftlet").run()?;
        return Ok(target(sh).join("release/raftlet"));
    }
    // With a test of some package, so that the features are those of `cargo xtask test`.
    cmd!(sh, "{cargo} build --locked --workspace --bin raftlet --test cluster").run()?;
    Ok(target(sh).join("debug/raftlet"))
}

/// The workspace's target directory.
pub fn target(sh: &Shell) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| sh.current_dir().join("target"), PathBuf::from)
}

/// Some tests host other modules than the built-in one.
fn require_guests(sh: &Shell) -> Result<()> {
    if sh.path_exists(sh.current_dir().join(OUT_DIR).join("hostile.wasm")) {
        return Ok(());
    }
    guests::build(sh, &guests::Options::default()).map(drop)
}

impl Options {
    /// An error if another option than these was given.
    fn only_these(&self, allowed: &[&str]) -> Result<()> {
        let given = [
            ("minutes", self.minutes.is_some()),
            ("count", self.count.is_some()),
            ("seed", self.seed.is_some()),
            ("release", self.release),
            ("only", self.only.is_some()),
            ("from", self.from.is_some()),
        ];
        match given.iter().find(|(name, given)| *given && !allowed.contains(name)) {
            Some((name, _)) => {
                bail!("--{name} does not apply to this test; see `cargo xtask proof --help`")
            }
            None => Ok(()),
        }
    }
}

/// Whether the system tests have one of this name: a file, or a directory with its `main.rs`.
pub fn has_test(root: &std::path::Path, name: &str) -> bool {
    let tests = root.join("tests/tests");
    tests.join(name).with_extension("rs").is_file() || tests.join(name).join("main.rs").is_file()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn options_become_the_tests_environment() {
        let options = Options { count: Some(7), seed: Some(9), release: true, ..Options::default() };
        let crash_loop = PROOFS.iter().find(|p| p.name == "crash-loop").unwrap();
        let variables = variables(crash_loop, &options).unwrap();
        assert_eq!(variables, [("RAFTLET_KILLS", "7".to_string()), ("RAFTLET_SEED", "9".to_string())]);
        let minutes = Options { minutes: Some(1), ..Options::default() };
        assert!(super::variables(crash_loop, &minutes).is_err(), "minutes mean nothing to it");
    }

    #[test]
    fn every_proof_has_its_test() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        for test in PROOFS.iter().flat_map(|proof| proof.tests) {
            assert!(has_test(root, test), "there is no {test} in tests/tests");
        }
    }
}
