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

/// The argument of `cargo xtask test`: a crate, or else a part of a test's name.
pub struct Filter {
    text: String,
    is_crate: bool,
}

impl Filter {
    pub fn new(text: &str, targets: &[Target]) -> Filter {
        let mut filter = Filter { text: text.into(), is_crate: true };
        filter.is_crate = targets.iter().any(|target| filter.may_match(target));
        filter
    }

    /// False if the target can't have such a test, so that it needn't be built.
    pub fn may_match(&self, target: &Target) -> bool {
        if self.is_crate {
            return [Some(&*target.package), target.package.strip_prefix("raftlet-")].contains(&Some(&self.text));
        }
        let directory = target.source.parent().filter(|directory| !directory.ends_with("tests"));
        let mut parts = self.text.split("::").filter(|part| !target.suite.contains(part));
        parts.all(|part| declares(directory.unwrap_or(&target.source), part))
    }

    pub fn matches(&self, test: &str) -> bool {
        self.is_crate || test.contains(&self.text)
    }
}

/// Whether a source file at or below this path has a module, or a function without parameters, with this in its name.
fn declares(path: &Path, part: &str) -> bool {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flatten().any(|entry| declares(&entry.path(), part));
    }
    let Some(source) = fs::read_to_string(path).ok().filter(|source| source.contains(part)) else { return false };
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
    }
}
