//! Mutation tests. Each bug in `tests/mutations.toml` is applied to a copy of the source in `target/mutations`, and
//! one of its listed tests must then fail. The tests first run on the unmodified copy, because a test that always fails
//! shows nothing. The workspace itself is never modified.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use xshell::Shell;

use self::sandbox::{CheckResult, Sandbox};

pub mod copy;
mod sandbox;

const MUTATIONS_FILE: &str = "tests/mutations.toml";

/// One entry of the list.
#[derive(Debug)]
struct Mutation {
    name: String,
    /// What would happen to users.
    impact: String,
    edits: Vec<Edit>,
    /// The tests that must catch it: run in this order, until one fails.
    caught_by: Vec<Check>,
}

/// The text `find`, which is in the file exactly once, becomes `replace`.
#[derive(Debug)]
struct Edit {
    file: String,
    find: String,
    replace: String,
}

/// A test that must fail.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Check {
    /// `simulation`: the cluster simulation, until a seed fails.
    Simulation,
    /// `unit CRATE FILTER`: of one crate, named without `raftlet-`.
    Unit { krate: String, filter: String },
    /// `system MODULE [FILTER] [VARIABLE=VALUE ...]`: a module of the system tests, such as `faults::soak`, with the binary of the copy.
    System { test: String, filter: Option<String>, variables: Vec<(String, String)> },
}

pub fn run(sh: &Shell, only: Option<&str>) -> Result<()> {
    let root = sh.current_dir();
    let mut mutations = read(&root)?;
    if let Some(only) = only {
        let names: Vec<&str> = only.split(',').collect();
        if let Some(unknown) = names.iter().find(|name| !mutations.iter().any(|mutation| mutation.name == **name)) {
            bail!("{MUTATIONS_FILE} has no bug {unknown}");
        }
        mutations.retain(|mutation| names.contains(&mutation.name.as_str()));
    }
    let sandbox = Sandbox::prepare(sh, &root)?;
    let checks: BTreeSet<&Check> = mutations.iter().flat_map(|mutation| &mutation.caught_by).collect();
    println!("=== {} checks on the unmodified source", checks.len());
    for check in checks {
        let log = sandbox.log("clean");
        match sandbox.check(check, &log)? {
            CheckResult::Passed => {}
            result => {
                bail!("`{check}` {result} on the unmodified source, so it can't detect a bug. See {}", log.display())
            }
        }
    }
    let mut table = Vec::new();
    for mutation in &mutations {
        println!("\n=== {}: {}", mutation.name, mutation.impact);
        let started = Instant::now();
        sandbox.apply(mutation)?;
        // A bug that can't be tested is reported at the end, and doesn't stop the others.
        let caught = sandbox.find_failing_check(mutation).unwrap_or_else(|e| {
            println!("not tested: {e:#}");
            None
        });
        sandbox.restore(mutation)?;
        table.push((&mutation.name, caught, started.elapsed().as_secs()));
    }
    println!("\n| bug | caught by | seconds |\n|---|---|---|");
    for (name, caught, seconds) in &table {
        println!("| {name} | {} | {seconds} |", caught.as_deref().unwrap_or("**nothing**"));
    }
    let missed = table.iter().filter(|(_, caught, _)| caught.is_none()).count();
    println!("{} of {} mutations were caught", table.len() - missed, table.len());
    if missed > 0 { bail!("{missed} mutations were not caught") } else { Ok(()) }
}

fn read(root: &Path) -> Result<Vec<Mutation>> {
    let text =
        fs::read_to_string(root.join(MUTATIONS_FILE)).with_context(|| format!("{MUTATIONS_FILE} can't be read"))?;
    let table: toml::Table = text.parse().with_context(|| format!("{MUTATIONS_FILE} is not valid TOML"))?;
    let mutations =
        table.get("bug").and_then(toml::Value::as_array).with_context(|| format!("{MUTATIONS_FILE} has no [[bug]]"))?;
    mutations.iter().map(Mutation::read).collect()
}

fn text(value: &toml::Value, key: &str) -> Result<String> {
    let found = value.get(key).and_then(toml::Value::as_str);
    Ok(found.with_context(|| format!("`{key}` is missing in {MUTATIONS_FILE}: {value:?}"))?.to_owned())
}

impl Mutation {
    fn read(value: &toml::Value) -> Result<Mutation> {
        let name = text(value, "name")?;
        let list = |key: &str| value.get(key).and_then(toml::Value::as_array);
        let checks = list("caught_by").with_context(|| format!("{name}: `caught_by` is missing"))?;
        let checks = checks.iter().map(|check| Check::parse(check.as_str().unwrap_or_default()));
        // One edit may stand in the entry itself.
        let edits = match list("edits") {
            Some(edits) => edits.iter().map(Edit::read).collect::<Result<_>>()?,
            None => vec![Edit::read(value)?],
        };
        let caught_by: Vec<Check> = checks.collect::<Result<_>>().with_context(|| format!("in bug {name}"))?;
        Ok(Mutation { impact: text(value, "harm")?, name, edits, caught_by })
    }
}

impl Edit {
    fn read(value: &toml::Value) -> Result<Edit> {
        Ok(Edit { file: text(value, "file")?, find: text(value, "find")?, replace: text(value, "replace")? })
    }

    /// The file's text with the bug.
    fn apply(&self, source: &str) -> Result<String> {
        let found = source.matches(&self.find).count();
        if found != 1 {
            bail!("{} has this text {found} times instead of once; update {MUTATIONS_FILE}:\n{}", self.file, self.find);
        }
        Ok(source.replacen(&self.find, &self.replace, 1))
    }
}

impl Check {
    fn parse(line: &str) -> Result<Check> {
        let mut words = line.split_whitespace();
        let check = match (words.next(), words.next()) {
            (Some("simulation"), None) => Check::Simulation,
            (Some("unit"), Some(krate)) => match (words.next(), words.next()) {
                (Some(filter), None) => Check::Unit { krate: krate.into(), filter: filter.into() },
                _ => bail!("a check of one crate is `unit CRATE FILTER`, not {line:?}"),
            },
            (Some("system"), Some(test)) => {
                let (mut filter, mut variables) = (None, Vec::new());
                for word in words {
                    match word.split_once('=') {
                        Some((name, value)) => variables.push((name.into(), value.into())),
                        None => filter = Some(word.into()),
                    }
                }
                Check::System { test: test.into(), filter, variables }
            }
            _ => bail!(
                "a check is `simulation`, `unit CRATE FILTER` or `system MODULE [FILTER] [VARIABLE=VALUE ...]`, not {line:?}"
            ),
        };
        Ok(check)
    }
}

impl std::fmt::Display for Check {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Check::Simulation => write!(f, "simulation"),
            Check::Unit { krate, filter } => write!(f, "unit {krate} {filter}"),
            Check::System { test, filter, .. } => {
                write!(f, "system {test}{}", filter.as_ref().map(|filter| format!("::{filter}")).unwrap_or_default())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::tiers::Filter;

    fn root() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_path_buf()
    }

    /// Fails as soon as a line that a bug replaces has changed.
    #[test]
    fn every_mutation_applies_to_source() {
        let mutations = read(&root()).unwrap();
        assert!(mutations.len() >= 12, "{} bugs", mutations.len());
        let names: BTreeSet<&str> = mutations.iter().map(|mutation| mutation.name.as_str()).collect();
        assert_eq!(names.len(), mutations.len(), "each has a name of its own");
        let mut errors = Vec::new();
        for (mutation, edit) in
            mutations.iter().flat_map(|mutation| mutation.edits.iter().map(move |edit| (mutation, edit)))
        {
            let source = fs::read_to_string(root().join(&edit.file)).unwrap_or_default();
            match edit.apply(&source) {
                Ok(mutated) if mutated == source => errors.push(format!("{}: it changes nothing", mutation.name)),
                Ok(_) => {}
                Err(e) => errors.push(format!("{}: {e}", mutation.name)),
            }
        }
        assert!(errors.is_empty(), "{}", errors.join("\n"));
    }

    #[test]
    fn every_mutation_names_existing_test() {
        let targets = crate::build::test_targets(&Shell::new().unwrap()).unwrap();
        let mut missing = Vec::new();
        for mutation in read(&root()).unwrap() {
            assert!(!mutation.caught_by.is_empty(), "{}", mutation.name);
            for check in mutation.caught_by {
                let name = match &check {
                    Check::Simulation => continue,
                    Check::Unit { krate, filter } => format!("raftlet-{krate}::{filter}"),
                    Check::System { test, filter, .. } => format!("{test}::{}", filter.as_deref().unwrap_or_default()),
                };
                let filter = Filter::new(&name, &targets);
                if !targets.iter().any(|target| filter.may_match(target)) {
                    missing.push(format!("{}: `{check}` matches no test", mutation.name));
                }
            }
        }
        assert!(missing.is_empty(), "{}", missing.join("\n"));
    }

    #[test]
    fn checks_are_parsed_and_invalid_ones_rejected() {
        let check = Check::parse("system crash_loop killed RAFTLET_KILLS=9").unwrap();
        let variables = vec![("RAFTLET_KILLS".to_string(), "9".to_string())];
        assert_eq!(check, Check::System { test: "crash_loop".into(), filter: Some("killed".into()), variables });
        let unit = Check::Unit { krate: "log".into(), filter: "tests::parts".into() };
        assert_eq!(Check::parse("unit log tests::parts").unwrap(), unit);
        for invalid in ["", "unit", "unit a", "unit a b c", "system", "soak"] {
            assert!(Check::parse(invalid).is_err(), "{invalid}");
        }
    }
}
