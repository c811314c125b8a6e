//! Decides which tests run: by tier (`tests/tiers.toml`), or by a filter.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::build::Target;

const FILE: &str = "tests/tiers.toml";

/// Each includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    Quick,
    Ci,
    Full,
}

/// The lists in [`FILE`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Tiers {
    pub quick_modules: Vec<String>,
    quick: Vec<String>,
    ci: Vec<String>,
    full: Vec<String>,
    one_process: Vec<String>,
}

/// Whether `entry` is this test's name, or that of a module that contains it.
fn names(entry: &str, test: &str) -> bool {
    test.strip_prefix(entry).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

impl Tiers {
    pub fn read(root: &Path) -> Result<Tiers> {
        toml::from_str(&fs::read_to_string(root.join(FILE))?).with_context(|| format!("{FILE} is invalid"))
    }

    /// The longest entry that names a test decides.
    pub fn of(&self, test: &str, is_system_test: bool) -> Tier {
        let lists = [(Tier::Quick, &self.quick), (Tier::Ci, &self.ci), (Tier::Full, &self.full)];
        let entries = lists.into_iter().flat_map(|(tier, list)| list.iter().map(move |entry| (entry, tier)));
        let listed = entries.filter(|(entry, _)| names(entry, test)).max_by_key(|(entry, _)| entry.len());
        listed.map_or(if is_system_test { Tier::Ci } else { Tier::Quick }, |(_, tier)| tier)
    }

    /// The name of the process that runs this test.
    pub fn process_of<'a>(&'a self, test: &'a str) -> &'a str {
        self.one_process.iter().find(|entry| names(entry, test)).map_or(test, String::as_str)
    }

    /// Fails if an entry names none of these tests, so that renaming a test can't silently change its tier.
    pub fn check(&self, tests: &[&str]) -> Result<()> {
        let entries = [&self.quick, &self.ci, &self.full, &self.one_process].into_iter().flatten();
        let stale: Vec<_> = entries.filter(|entry| !tests.iter().any(|test| names(entry, test))).collect();
        ensure!(stale.is_empty(), "{FILE} names tests that don't exist: {stale:?}");
        Ok(())
    }
}

/// An argument of `cargo xtask test`.
pub enum Filter {
    Crate(String),
    /// A part of a test's name.
    Name(String),
    /// `--test NAME`: a module of the system tests.
    SystemModule(String),
}

/// The names that files of system tests had in release 0.4.0, and their modules now.
const FORMER_NAMES: [(&str, &str); 17] = [
    ("bulk", "batch_requests"),
    ("failpoints_apart", "failpoints_lifecycle"),
    ("faults", "failover"),
    ("hostile_text", "injection"),
    ("live", "subscriptions"),
    ("machines", "netns"),
    ("moves", "etcd_migration"),
    ("neighbours", "noisy_neighbors"),
    ("others", "etcd_clients"),
    ("page", "browser"),
    ("programs", "compatibility"),
    ("sale", "tickets"),
    ("talk", "grpc"),
    ("time", "schedule"),
    ("together", "interactions"),
    ("transfer", "snapshot_transfer"),
    ("web", "typescript_clients"),
];

impl Filter {
    /// A crate, if one that has tests is called so.
    pub fn new(text: &str, targets: &[Target]) -> Filter {
        let filter = Filter::Crate(text.into());
        let has_tests = |target: &Target| any_source(sources(target), &|source| source.contains("test]"));
        if targets.iter().any(|target| filter.may_match(target) && has_tests(target)) {
            filter
        } else {
            Filter::Name(text.into())
        }
    }

    pub fn system_module(name: &str) -> Filter {
        Filter::SystemModule(
            FORMER_NAMES.iter().find(|(former, _)| *former == name).map_or(name, |(_, now)| now).into(),
        )
    }

    /// False if the target can't have such a test, so that it needn't be built.
    pub fn may_match(&self, target: &Target) -> bool {
        let declares_all = |text: &str| {
            let mut parts = text.split("::").filter(|part| !target.suite.contains(part));
            parts.all(|part| any_source(sources(target), &|source| declares(source, part)))
        };
        match self {
            Filter::Crate(name) => {
                [Some(&*target.package), target.package.strip_prefix("raftlet-")].contains(&Some(name))
            }
            Filter::Name(text) => declares_all(text),
            Filter::SystemModule(name) => target.is_system_test() && declares_all(name),
        }
    }

    /// `target` is None for a test that isn't in a test binary.
    pub fn matches(&self, test: &str, target: Option<&Target>) -> bool {
        match self {
            Filter::Crate(_) => target.is_some_and(|target| self.may_match(target)),
            Filter::Name(text) => test.contains(text),
            Filter::SystemModule(name) => {
                target.is_some_and(Target::is_system_test) && test.split("::").take(2).any(|part| part == name)
            }
        }
    }
}

/// The target's directory, or its only file.
fn sources(target: &Target) -> &Path {
    target.source.parent().filter(|directory| !directory.ends_with("tests")).unwrap_or(&target.source)
}

fn any_source(path: &Path, is_it: &dyn Fn(&str) -> bool) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| any_source(&entry.path(), is_it)),
        Err(_) => fs::read_to_string(path).is_ok_and(|source| is_it(&source)),
    }
}

/// Whether the source has a module, or a function without parameters, with this in its name.
fn declares(source: &str, part: &str) -> bool {
    if !source.contains(part) {
        return false;
    }
    let words: Vec<&str> = source.split_whitespace().collect();
    // The parameters of a property test are inside its macro.
    let is_test = |name: &str| name.ends_with("()") || source.contains("proptest!");
    words.windows(2).any(|pair| pair[1].contains(part) && (pair[0] == "mod" || pair[0] == "fn" && is_test(pair[1])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_entry_decides_and_stale_entries_fail() {
        let text = "quick-modules = []\nquick = ['a::b::c']\nci = ['unit::slow']\nfull = ['a']\none-process = ['unit']";
        let tiers: Tiers = toml::from_str(text).unwrap();
        let of = |test: &str| tiers.of(test, !test.starts_with("unit"));
        let tests = ["a::b::c", "a::b::cd", "ab::c", "unit::slow::x", "unit::slower"];
        assert_eq!(tests.map(of), [Tier::Quick, Tier::Full, Tier::Ci, Tier::Ci, Tier::Quick]);
        assert_eq!((tiers.process_of("unit::x"), tiers.process_of("units::x")), ("unit", "units::x"));
        tiers.check(&tests).unwrap();
        assert!(tiers.check(&tests[1..]).unwrap_err().to_string().contains("a::b::c"));
    }

    #[test]
    fn a_filter_builds_only_the_targets_that_may_have_its_tests() {
        let sh = xshell::Shell::new().unwrap();
        let targets = crate::build::test_targets(&sh).unwrap();
        let suites = |text: &str| {
            let filter = Filter::new(text, &targets);
            Vec::from_iter(targets.iter().filter(|target| filter.may_match(target)).map(|target| target.suite.clone()))
        };
        assert_eq!(suites("log"), ["raftlet-log"]);
        assert_eq!(suites("raftlet-log::tests::journal"), ["raftlet-log"]);
        assert_eq!(suites("features::client"), ["features"]);
        assert_eq!(suites("builds_only_the_targets"), ["xtask"]);
        assert_eq!(suites("no such test"), [""; 0]);
        assert!(suites("sql").contains(&"features".into()), "the crate `sql` has no tests");
        let features = targets.iter().find(|target| target.suite == "features");
        assert!(Filter::system_module("live").matches("features::subscriptions::a_test", features));
        assert!(!Filter::system_module("cli").matches("features::client::a_test", features));
    }
}
