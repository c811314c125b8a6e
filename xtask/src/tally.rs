//! Counts tests from the output of their runners, and names those that failed or were skipped. `tests/src/prerequisites.rs` is the other
//! side: it is how a test says that it was skipped.

use std::collections::BTreeMap;
use std::fmt;

use crate::prerequisites::{MISSING, Prerequisite, SKIPPED};

pub struct Tally {
    /// A missing prerequisite is a failure.
    strict: bool,
    passed: usize,
    failed: Vec<String>,
    /// Test names, by reason.
    skipped: BTreeMap<String, Vec<String>>,
}

impl Tally {
    pub fn new(strict: bool) -> Tally {
        Tally { strict, passed: 0, failed: Vec::new(), skipped: BTreeMap::new() }
    }

    pub fn failures(&self) -> usize {
        self.failed.len()
    }

    /// Counts something that is one test as a whole.
    pub fn add_one(&mut self, name: &str, has_passed: bool) {
        if has_passed {
            self.passed += 1;
        } else {
            self.failed.push(name.into());
        }
    }

    /// Counts something that wasn't started for lack of `prerequisite`.
    pub fn add_missing(&mut self, name: &str, prerequisite: Prerequisite) {
        self.missing(name.into(), &prerequisite.install_hint());
    }

    /// Counts the tests of `node --test`, whose totals begin with `#` or `ℹ`, depending on the version.
    pub fn add_node(&mut self, package: &str, output: &str, has_succeeded: bool) {
        let total = |word: &str| -> usize {
            let count =
                |line: &str| line.strip_prefix(['#', 'ℹ'])?.trim().strip_prefix(word)?.trim().parse::<usize>().ok();
            output.lines().filter_map(count).sum()
        };
        self.passed += total("pass");
        let failed = (total("fail") + total("cancelled")).max(usize::from(!has_succeeded || total("tests") == 0));
        self.failed.extend(std::iter::repeat_n(package.to_owned(), failed));
        (0..total("skipped")).for_each(|_| self.skip(package.into(), "skipped by `node --test`"));
    }

    /// Counts the tests of Rust's test harness, which must have run with `--show-output`.
    ///
    /// The counts come from its totals: child processes may write into the middle of the line with a test's verdict.
    pub fn add_libtest(&mut self, program: &str, output: &str, has_succeeded: bool) {
        let (mut passed, mut failed, mut has_totals) = (0, 0, false);
        let (mut passed_skips, mut listed_failures) = (0, 0);
        let mut is_failure = false;
        for section in sections(output) {
            match section {
                Section::Successes => is_failure = false,
                Section::Failures => is_failure = true,
                Section::Totals(line) => {
                    has_totals = true;
                    passed += number_before(line, "passed;");
                    failed += number_before(line, "failed;");
                    (0..number_before(line, "ignored;")).for_each(|_| self.skip(program.into(), "ignored"));
                }
                Section::Output(test, lines) if is_failure => {
                    listed_failures += 1;
                    let name = format!("{program}: {test}");
                    match missing_prerequisite(&lines) {
                        Some(install_hint) => self.missing(name, install_hint),
                        None => self.failed.push(name),
                    }
                }
                Section::Output(test, lines) => {
                    if let Some(reason) = lines.iter().find_map(|line| line.strip_prefix(SKIPPED)) {
                        passed_skips += 1;
                        self.skip(format!("{program}: {test}"), reason);
                    }
                }
            }
        }
        self.passed += passed.saturating_sub(passed_skips);
        // A crash leaves no totals, and a test can fail without any output.
        let has_crashed = !has_totals || (!has_succeeded && failed == 0);
        let unnamed = failed.saturating_sub(listed_failures).max(usize::from(has_crashed));
        self.failed.extend(std::iter::repeat_n(program.to_owned(), unnamed));
    }

    fn missing(&mut self, name: String, install_hint: &str) {
        if self.strict {
            self.failed.push(format!("{name} {install_hint}"));
        } else {
            self.skip(name, install_hint);
        }
    }

    fn skip(&mut self, name: String, reason: &str) {
        self.skipped.entry(reason.into()).or_default().push(name);
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (reason, names) in &self.skipped {
            writeln!(f, "skipped: {reason}")?;
            names.iter().try_for_each(|name| writeln!(f, "    {name}"))?;
        }
        self.failed.iter().try_for_each(|name| writeln!(f, "FAILED: {name}"))?;
        write!(f, "{} passed, {} failed", self.passed, self.failed.len())?;
        match self.skipped.values().map(Vec::len).sum::<usize>() {
            0 => writeln!(f),
            skipped => writeln!(f, ", {skipped} skipped"),
        }
    }
}

/// A part of the output of Rust's test harness.
enum Section<'a> {
    Successes,
    Failures,
    /// A test's name, and what it printed.
    Output(&'a str, Vec<&'a str>),
    Totals(&'a str),
}

fn sections(output: &str) -> Vec<Section<'_>> {
    let mut sections = Vec::new();
    for line in output.lines() {
        // A test that runs a test binary prints totals of its own. The real ones follow a list of names.
        let is_captured = matches!(sections.last(), Some(Section::Output(..)));
        if line == "successes:" {
            sections.push(Section::Successes);
        } else if line == "failures:" {
            sections.push(Section::Failures);
        } else if line.starts_with("test result: ") && !is_captured {
            sections.push(Section::Totals(line));
        } else if let Some(test) = line.strip_prefix("---- ").and_then(|rest| rest.strip_suffix(" stdout ----")) {
            sections.push(Section::Output(test, Vec::new()));
        } else if let Some(Section::Output(_, lines)) = sections.last_mut() {
            lines.push(line);
        }
    }
    sections
}

/// The advice, if a missing prerequisite caused the test's first panic.
fn missing_prerequisite<'a>(lines: &[&'a str]) -> Option<&'a str> {
    let panic = lines.iter().position(|line| line.contains(" panicked at "))?;
    lines.get(panic + 1)?.strip_prefix(MISSING)
}

fn number_before(line: &str, word: &str) -> usize {
    let words: Vec<&str> = line.split(' ').collect();
    words.windows(2).find(|pair| pair[1] == word).and_then(|pair| pair[0].parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIBTEST: &str = "
running 5 tests
test plain ... a child process writes here
ok

successes:

---- needs_root stdout ----
SKIPPED: only root can mount

---- plain stdout ----
test result: ok. 1 passed; 0 failed; 0 ignored; 0 measured; 9 filtered out; finished in 0.01s

successes:
    needs_root
    plain

failures:

---- needs_go stdout ----

thread 'needs_go' (7) panicked at tests/src/etcd.rs:1:1:
MISSING: needs Go

---- broken stdout ----
SKIPPED: one part
thread '<unnamed>' (8) panicked at tests/tests/etcd.rs:2:1:
assertion failed
thread 'broken' (9) panicked at tests/src/etcd.rs:1:1:
MISSING: needs Go

failures:
    broken
    needs_go
    silent

test result: FAILED. 2 passed; 3 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.01s
";

    fn report(strict: bool, add: impl FnOnce(&mut Tally)) -> String {
        let mut tally = Tally::new(strict);
        add(&mut tally);
        tally.to_string()
    }

    #[test]
    fn skipped_tests_are_named_and_hide_no_failure() {
        let expected = "skipped: needs Go\n    p: needs_go\nskipped: only root can mount\n    p: needs_root\n\
                        FAILED: p: broken\nFAILED: p\n1 passed, 2 failed, 2 skipped\n";
        assert_eq!(report(false, |tally| tally.add_libtest("p", LIBTEST, false)), expected);
    }

    #[test]
    fn a_missing_prerequisite_fails_a_strict_run() {
        let report = report(true, |tally| tally.add_libtest("p", LIBTEST, false));
        assert!(report.contains("FAILED: p: needs_go needs Go\n"), "{report}");
        assert!(report.ends_with("\n1 passed, 3 failed, 1 skipped\n"), "{report}");
    }

    #[test]
    fn a_crash_is_a_failure() {
        let totals = "test result: ok. 2 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.01s";
        assert_eq!(report(false, |tally| tally.add_libtest("p", totals, true)), "2 passed, 0 failed\n");
        assert_eq!(report(false, |tally| tally.add_libtest("p", totals, false)), "FAILED: p\n2 passed, 1 failed\n");
        assert_eq!(
            report(false, |tally| tally.add_libtest("p", "running 2 tests", true)),
            "FAILED: p\n0 passed, 1 failed\n"
        );
    }

    #[test]
    fn node_tests_are_counted_in_both_formats() {
        for mark in ['#', 'ℹ'] {
            let output =
                format!("{mark} Subtest: pass 9\n{mark} tests 4\n{mark} pass 3\n{mark} fail 1\n{mark} skipped 0\n");
            assert_eq!(report(false, |tally| tally.add_node("js", &output, false)), "FAILED: js\n3 passed, 1 failed\n");
        }
        assert_eq!(
            report(false, |tally| tally.add_node("js", "a type error", false)),
            "FAILED: js\n0 passed, 1 failed\n"
        );
    }
}
