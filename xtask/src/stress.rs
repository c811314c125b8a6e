//! `cargo xtask stress NAME`: the long forms of the fault-injection and soak tests in `tests/`. This file builds what
//! they need and passes their length in an environment variable. Mutation tests are in `mutations.rs`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use xshell::{Shell, cmd};

use crate::{build, guests, prerequisites};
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

struct StressTest {
    name: &'static str,
    /// What the names of its tests begin with.
    filter: &'static str,
    length: Length,
    about: &'static str,
}

const STRESS_TESTS: [StressTest; 12] = [
    StressTest {
        name: SIMULATION,
        filter: "raftlet-simulation::runner::random_seeds",
        length: Length::Minutes("RAFTLET_SIMULATION_SECONDS", 60),
        about: "whole clusters in virtual time, with new seeds on all cores; --seed prints one's trace",
    },
    StressTest {
        name: "linearizability",
        filter: "faults::linearizability::",
        length: Length::Minutes("RAFTLET_LIN_SECONDS", 30),
        about: "checks concurrent clients' histories under process and network faults",
    },
    StressTest {
        name: "power-cut",
        filter: "faults::power_cut::",
        length: Length::Count("RAFTLET_CUTS", 1_000),
        about: "simulates power cuts, and starts nodes on what the disk could hold afterwards",
    },
    StressTest {
        name: "crash-loop",
        filter: "faults::crash_loop::",
        length: Length::Count("RAFTLET_KILLS", 500),
        about: "SIGKILL of one, two and all nodes under load, with verification after each round",
    },
    StressTest {
        name: "failpoints",
        filter: "faults::failpoints",
        length: Length::All("RAFTLET_FAILPOINT_ERRORS", 2),
        about: "a crash, and where possible an I/O error, at each failpoint of the host",
    },
    StressTest {
        name: "bit-rot",
        filter: "faults::bit_rot::",
        length: Length::Count("RAFTLET_ROTS", 10),
        about: "flipped bytes in each kind of file of a stopped follower and leader",
    },
    StressTest {
        name: "soak",
        filter: "faults::soak::",
        length: Length::Minutes("RAFTLET_SOAK_SECONDS", 60),
        about: "full load with a rolling restart; memory, descriptors, disk and latency stay flat",
    },
    StressTest {
        name: "schedule",
        filter: "features::schedule::",
        length: Length::Count("RAFTLET_REQUESTS", 10_000),
        about: "scheduled requests while leaders are killed, a module is replaced and a backup restored",
    },
    StressTest {
        name: "deploy",
        filter: "features::deploy::",
        length: Length::Minutes("RAFTLET_DEPLOY_SECONDS", 1),
        about: "modules are replaced, added and removed while 50 clients write and read",
    },
    StressTest {
        name: "feed",
        filter: "features::client::",
        length: Length::Minutes("RAFTLET_FEED_SECONDS", 10),
        about: "a change feed delivers each change once and in order while leaders are killed",
    },
    StressTest {
        name: "etcd",
        filter: "external::etcd::",
        length: Length::Count("RAFTLET_ETCD_REQUESTS", 100_000),
        about: "etcd and the etcd module respond identically to random requests; needs Go",
    },
    StressTest {
        name: UPGRADE,
        filter: "compatibility::upgrade::",
        length: Length::Minutes("RAFTLET_UPGRADE_SECONDS", 30),
        about: "rolling upgrades and rollbacks between the last release and this build, under faults and load",
    },
];
const SIMULATION: &str = "simulation";
const UPGRADE: &str = "upgrade";
const MUTATIONS: &str = "mutations";
const MUTATIONS_ABOUT: &str = "mutation tests: each bug in tests/mutations.toml must make a test fail";

#[derive(clap::Args, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The test to run; omit it to list the tests and their default lengths
    name: Option<String>,
    /// Duration, for simulation, linearizability, soak, deploy, feed and upgrade
    #[arg(long)]
    minutes: Option<u64>,
    /// Number of cuts (power-cut), kills (crash-loop), rounds (bit-rot) or requests (schedule, etcd)
    #[arg(long)]
    count: Option<u64>,
    /// Random seed, to reproduce a run
    #[arg(long)]
    seed: Option<u64>,
    /// Test the release build (not for simulation, failpoints and mutations)
    #[arg(long)]
    release: bool,
    /// Run only this failpoint, or these mutations
    #[arg(long, value_name = "NAME,NAME")]
    only: Option<String>,
    /// The earlier commit, for upgrade and compatibility [default: the last release]
    #[arg(long, value_name = "COMMIT")]
    from: Option<String>,
}

pub fn run(sh: &Shell, options: &Options) -> Result<()> {
    let Some(name) = options.name.as_deref() else {
        list();
        return Ok(());
    };
    // With their former names.
    if name == MUTATIONS || name == "planted-bugs" {
        options.only_these(&["only"])?;
        guests::build_for_tests(sh, None)?;
        return mutations::run(sh, options.only.as_deref());
    }
    if name == compatibility::NAME || name == "programs" {
        options.only_these(&["release", "from"])?;
        let _path = sh.push_env("PATH", prerequisites::search_path(&build::target_dir(sh)));
        return compatibility::run(sh, options.from.as_deref(), &binary(sh, options.release)?);
    }
    let test = STRESS_TESTS.iter().find(|p| p.name == name);
    let test = test.with_context(|| format!("unknown test {name}; `cargo xtask stress` lists them"))?;
    let mut variables = variables(test, options)?;
    let started = Instant::now();
    if name != SIMULATION {
        variables.push(("RAFTLET_BIN", binary(sh, options.release)?.display().to_string()));
        guests::build_for_tests(sh, None)?;
    }
    if let Some(commit) = &options.from {
        let old = earlier::build(sh, commit, options.release)?;
        variables.push(("RAFTLET_OLD_BIN", old.display().to_string()));
    }
    // Those with this in their names need what only dev builds have.
    let skipped: &[&str] = if options.release { &["--skip", "failpoint"] } else { &[] };
    let mut command = sh
        .cmd(system_test(sh, test.filter)?)
        .args(filter_args(test.filter))
        .args(["--nocapture", "--test-threads=2"])
        .args(skipped);
    command = command.envs(environment(sh));
    for (name, value) in variables {
        println!("{name}={value}");
        command = command.env(name, value);
    }
    command.run().with_context(|| format!("{name} FAILED after {} s", started.elapsed().as_secs()))?;
    println!("{name}: passed in {} s", started.elapsed().as_secs());
    Ok(())
}

fn list() {
    for StressTest { name, length, about, .. } in &STRESS_TESTS {
        let length = match length {
            Length::Minutes(_, default) => format!("--minutes {default}"),
            Length::Count(_, default) => format!("--count {default}"),
            Length::All(..) => String::new(),
        };
        println!("{name:16} {length:14} {about}");
    }
    println!("{:16} {:14} {}", compatibility::NAME, "", compatibility::ABOUT);
    println!("{MUTATIONS:16} {:14} {MUTATIONS_ABOUT}", "");
}

/// The environment of the test.
fn variables(test: &StressTest, options: &Options) -> Result<Vec<(&'static str, String)>> {
    let (allowed, mut variables) = match test.length {
        Length::Minutes(name, default) => {
            ("minutes", vec![(name, (options.minutes.unwrap_or(default) * 60).to_string())])
        }
        Length::Count(name, default) => ("count", vec![(name, options.count.unwrap_or(default).to_string())]),
        Length::All(name, all) => ("only", vec![(name, all.to_string())]),
    };
    match test.length {
        Length::All(..) => options.only_these(&["seed", "only"])?,
        _ if test.name == SIMULATION => options.only_these(&[allowed, "seed"])?,
        _ if test.name == UPGRADE => options.only_these(&[allowed, "seed", "release", "from"])?,
        _ => options.only_these(&[allowed, "seed", "release"])?,
    }
    variables.extend(options.seed.map(|seed| ("RAFTLET_SEED", seed.to_string())));
    variables.extend(options.only.clone().map(|name| ("RAFTLET_FAILPOINT", name)));
    Ok(variables)
}

/// The binary under test: `RAFTLET_BIN` if it is set, else a fresh build.
fn binary(sh: &Shell, release: bool) -> Result<PathBuf> {
    build::system_under_test(sh)?;
    if let Some(given) = std::env::var_os("RAFTLET_BIN") {
        return Ok(std::path::absolute(given)?);
    }
    if release {
        let cargo = build::cargo_path();
        cmd!(sh, "{cargo} build --locked --release --package raftlet").run()?;
        return Ok(build::target_dir(sh).join("release/raftlet"));
    }
    Ok(build::binaries(sh).join("raftlet"))
}

/// Builds the binary of the system tests whose names begin with `prefix`, such as `faults::soak::`.
pub fn system_test(sh: &Shell, prefix: &str) -> Result<PathBuf> {
    let mut targets = build::test_targets(sh)?;
    targets.retain(|target| prefix.split("::").next() == Some(&target.suite));
    let built = build::tests_command(sh, &targets).stderr(Stdio::inherit()).output()?;
    let executable = build::executables(&targets, &String::from_utf8(built.stdout)?)?.pop();
    Ok(executable.with_context(|| format!("there are no system tests {prefix}"))?.1)
}

/// That binary's argument which selects those tests.
pub fn filter_args(prefix: &str) -> Option<&str> {
    Some(prefix.split_once("::")?.1)
}

/// What system tests need in their environment.
pub fn environment(sh: &Shell) -> [(&'static str, OsString); 2] {
    [("RAFTLET_GUESTS", guests::test_dir(sh).into()), ("PATH", prerequisites::search_path(&build::target_dir(sh)))]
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
                bail!("--{name} does not apply to this test; see `cargo xtask stress --help`")
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_become_the_tests_environment() {
        let options = Options { count: Some(7), seed: Some(9), release: true, ..Options::default() };
        let crash_loop = STRESS_TESTS.iter().find(|p| p.name == "crash-loop").unwrap();
        let variables = variables(crash_loop, &options).unwrap();
        assert_eq!(variables, [("RAFTLET_KILLS", "7".to_string()), ("RAFTLET_SEED", "9".to_string())]);
        let minutes = Options { minutes: Some(1), ..Options::default() };
        assert!(super::variables(crash_loop, &minutes).is_err(), "minutes mean nothing to it");
    }

    #[test]
    fn every_stress_test_has_its_test() {
        let targets = build::test_targets(&Shell::new().unwrap()).unwrap();
        for StressTest { filter, .. } in STRESS_TESTS {
            let parsed = crate::tiers::Filter::new(filter, &targets);
            assert!(targets.iter().any(|target| parsed.may_match(target)), "{filter}");
        }
    }
}
