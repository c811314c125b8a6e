//! Formats results, and puts them into the benchmarks page.

use std::path::Path;

use anyhow::{Context, Result};
use xshell::{Shell, cmd};

use super::Suite;

/// Replaces what is between the table's markers.
pub fn replace(page: &str, table: &str, text: &str) -> Result<String> {
    let (begin, end) = (format!("<!-- cargo xtask bench {table} -->\n"), "<!-- end -->");
    let parts = page.split_once(&begin).and_then(|(before, rest)| Some((before, rest.split_once(end)?.1)));
    let (before, after) = parts.with_context(|| format!("the benchmarks page must contain {begin} and then {end}"))?;
    Ok(format!("{before}{begin}\n{text}\n{end}{after}"))
}

/// The program's name and version, and Raftlet's commit.
pub fn version(sh: &Shell, binary: &Path) -> Result<String> {
    let output = cmd!(sh, "{binary} --version").quiet().read()?;
    Ok(output.lines().next().unwrap_or_default().replace("Version: ", ""))
}

pub fn caption(suite: &Suite<'_>) -> Result<String> {
    let cpus = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|line| Some(line.strip_prefix("model name")?.split_once(':')?.1.trim()));
    let (cores, model) = (std::thread::available_parallelism()?, model.unwrap_or(std::env::consts::ARCH));
    Ok(format!("*{}, {cores} cores of {model}, rounds: {}.*", version(suite.sh, &suite.raftlet)?, suite.rounds))
}

pub fn median<T>(rounds: &[T], pick: impl Fn(&T) -> f64) -> f64 {
    let mut values: Vec<f64> = rounds.iter().map(pick).collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    // For an even count, the mean of the two middle values.
    (values[(values.len() - 1) / 2] + values[middle]) / 2.0
}

/// The median and the range of these values.
pub fn median_and_range(values: &[f64], unit: &str) -> String {
    let extreme = |pick: fn(f64, f64) -> f64| format_number(values.iter().copied().fold(f64::NAN, pick));
    format!("{}{unit} ({}–{})", format_number(median(values, |value| *value)), extreme(f64::min), extreme(f64::max))
}

/// Rounds to three significant digits, and adds thousands separators.
pub fn format_number(value: f64) -> String {
    let unit = 10f64.powf((value.max(1.0).log10().floor() - 2.0).max(0.0));
    let digits = format!("{:.0}", (value / unit).round() * unit);
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at) % 3 == 0 {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;
    use crate::bench::Table;

    #[test]
    fn each_table_replaces_only_its_own_part_of_the_page() {
        let original = include_str!("../../../docs/reference/benchmarks.md");
        let names = Vec::from_iter(Table::value_variants().iter().map(|table| table.name()));
        let page = names.iter().fold(original.to_owned(), |page, name| replace(&page, name, "results").unwrap());
        assert_eq!(page.matches("\nresults\n").count(), names.len());
        assert_eq!(page.matches("\n## ").count(), original.matches("\n## ").count());
        assert!(!page.contains("rounds: ") && replace(&page, "other", "").is_err());
    }

    #[test]
    fn numbers_have_three_significant_digits() {
        assert_eq!(median_and_range(&[1_234_567.0, 7.4, 999.6], "/s"), "1,000/s (7–1,230,000)");
    }
}
