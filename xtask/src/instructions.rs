//! `cargo xtask instructions`: counts the instructions of the steps in `host/benches/instructions.rs` with callgrind,
//! and compares them with a baseline. Unlike timings, the counts don't depend on the machine's load, so a regression of
//! a few percent is detectable.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use xshell::{Shell, cmd};

use crate::{prerequisites, setup};

/// The baseline.
const BASELINE: &str = "host/benches/instructions.toml";
const BENCH: &str = "instructions";
/// The prefix of the measured functions. The rest of the name is the step's.
const MEASURED: &str = "measured_";
const STEPS: [&str; 3] = ["apply", "seal", "log_codec"];
/// The allowed increase over the baseline. It can be small, because counts vary by well under one percent.
const REGRESSION_PERCENT_MAX: u64 = 5;
const OUT_DIR: &str = "target/instructions";

type Counts = BTreeMap<String, u64>;

/// Builds, counts, and compares or accepts.
pub fn run(sh: &Shell, accept: bool) -> Result<()> {
    if !cfg!(all(target_arch = "x86_64", target_os = "linux")) {
        println!("skipped: the baseline is for x86_64 Linux");
        return Ok(());
    }
    setup::require(sh, prerequisites::VALGRIND)?;
    let counts = count(sh, &build(sh)?)?;
    if accept {
        sh.write_file(BASELINE, to_toml(&counts))?;
        counts.iter().for_each(|(step, count)| println!("{step:10} {count:>12}"));
        println!("accepted; commit {BASELINE} with the change that explains it");
        return Ok(());
    }
    let text = sh.read_file(BASELINE).with_context(|| format!("{BASELINE} is missing; --accept writes it"))?;
    let baseline = from_toml(&text).with_context(|| format!("{BASELINE} can't be read; --accept regenerates it"))?;
    compare(&counts, &baseline)
}

/// The bench binary, of the build that the tests use, so that nothing is compiled again.
fn build(sh: &Shell) -> Result<PathBuf> {
    let selection = ["--workspace", "--bench", BENCH, "--message-format=json-render-diagnostics"];
    let messages = crate::build::cargo(sh, "build")
        .args(selection)
        // The counts depend on how crates are split into units, which `.ci/run` changes.
        .env_remove("CARGO_PROFILE_QUICK_CODEGEN_UNITS")
        .env("CARGO_INCREMENTAL", "1")
        .read()?;
    let executable =
        messages.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok()).find_map(|message| {
            let target = &message["target"];
            let is_bench = target["name"] == BENCH && target["kind"][0] == "bench";
            is_bench.then(|| message["executable"].as_str().map(PathBuf::from)).flatten()
        });
    executable.with_context(|| format!("cargo built no bench target {BENCH}"))
}

/// Instructions of each step, of all its runs together.
fn count(sh: &Shell, bench: &PathBuf) -> Result<Counts> {
    let out = sh.current_dir().join(OUT_DIR);
    sh.remove_path(&out)?;
    sh.create_dir(&out)?;
    let mut counts = Counts::new();
    for step in STEPS {
        let file = out.join(step).with_extension("callgrind");
        let function = format!("{MEASURED}{step}");
        cmd!(
            sh,
            "valgrind -q --tool=callgrind --callgrind-out-file={file} --collect-atstart=no --toggle-collect={function} {bench}"
        )
        .ignore_stdout()
        .run()
        .context("the steps don't run under callgrind")?;
        let count = sum(&sh.read_file(&file)?).filter(|count| *count > 0);
        counts.insert(step.into(), count.with_context(|| format!("callgrind counted nothing in {function}"))?);
    }
    Ok(counts)
}

/// The total count in a callgrind output file.
fn sum(text: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix("totals:"))?.trim().parse().ok()
}

fn compare(counts: &Counts, baseline: &Counts) -> Result<()> {
    let mut regressions = Vec::new();
    for (step, count) in counts {
        let Some(before) = baseline.get(step) else {
            regressions.push(format!("{step}: {count} instructions; no figure is accepted yet"));
            continue;
        };
        let percent = 100.0 * (*count as f64 / *before as f64 - 1.0);
        println!("{step:10} {count:>12} instructions, {percent:+.1} % of {before}");
        if *count * 100 > *before * (100 + REGRESSION_PERCENT_MAX) {
            regressions.push(format!("{step}: {count} instructions, {percent:.1} % more than the accepted {before}"));
        } else if *count * 100 < *before * (100 - REGRESSION_PERCENT_MAX) {
            println!("{step:10} has improved: run `cargo xtask instructions --accept` to update the baseline");
        }
    }
    if regressions.is_empty() {
        return Ok(());
    }
    bail!(
        "{}\nThe allowed increase is {REGRESSION_PERCENT_MAX} %. `callgrind_annotate {OUT_DIR}/STEP.callgrind` shows \
         where they are. If they are worth it, `cargo xtask instructions --accept`, and say why in the commit",
        regressions.join("\n")
    )
}

fn to_toml(counts: &Counts) -> String {
    let mut text = String::from(
        "# Instructions of the steps in instructions.rs, of all counted runs together, in the dev profile.\n\
         # Written by `cargo xtask instructions --accept`.\n",
    );
    counts.iter().for_each(|(step, count)| text.push_str(&format!("{step} = {count}\n")));
    text
}

fn from_toml(text: &str) -> Result<Counts> {
    let table: toml::Table = text.parse()?;
    let figure = |(step, value): (String, toml::Value)| {
        let count = value.as_integer().and_then(|count| u64::try_from(count).ok()).filter(|count| *count > 0);
        Ok((step.clone(), count.with_context(|| format!("{step} is not an instruction count"))?))
    };
    table.into_iter().map(figure).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(apply: u64) -> Counts {
        [("apply".to_owned(), apply)].into()
    }

    #[test]
    fn regression_over_five_percent_fails_with_count_and_hint() {
        assert!(compare(&counts(1_050), &counts(1_000)).is_ok());
        assert!(compare(&counts(500), &counts(1_000)).is_ok());
        let error = compare(&counts(1_060), &counts(1_000)).unwrap_err().to_string();
        assert!(error.contains("1060 instructions, 6.0 % more than the accepted 1000"), "{error}");
        assert!(error.contains("--accept"), "{error}");
        assert!(compare(&counts(1), &Counts::new()).is_err());
    }

    #[test]
    fn baseline_round_trips_and_invalid_baseline_is_rejected() {
        assert_eq!(from_toml(&to_toml(&counts(7))).unwrap(), counts(7));
        for invalid in ["apply = -1", "apply = 0", "apply = \"x\"", "apply"] {
            assert!(from_toml(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn count_is_read_from_callgrind_totals() {
        assert_eq!(sum("version: 1\nevents: Ir\nsummary: 9\n1 2\ntotals: 9\n"), Some(9));
        assert_eq!(sum("version: 1\n"), None);
    }
}
