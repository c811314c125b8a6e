//! Renders the generated part of `docs/reference/benchmarks.md`: the method, a summary, and a table for each scenario.
//! The part of the page above [`MARKER`] is written by hand, and is kept.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context, Result};
use xshell::{Shell, cmd};

use super::cluster::Binaries;
use super::scenarios::{ETCD, FILL, GRPC, PLAIN_HTTP, RUST_CLIENT, Scenario};
use super::{Latency, Measurement, Results};

const MARKER: &str = "<!-- The rest of this page is written by `cargo xtask bench`. -->\n";

const METHOD: &str = "\
- Each system has three nodes unless a table says otherwise. All nodes and clients share this machine and one disk, so
  there is no network latency. Every acknowledged write was synced on a quorum.
- The load generator is `raftlet bench`. Each client waits for its response before it sends the next request (closed
  loop). Values have 100 bytes unless a table says otherwise.
- *etcd API* is Raftlet's etcd module over gRPC, with the same client as for etcd. *Plain HTTP* is the key-value module
  with one connection per client and one request per operation. *Rust client* is the key-value module with a client that
  **combines concurrent operations into batch requests**, which the gRPC client doesn't do. *fsync baseline* is three
  HTTP servers that only sync each request to disk, without replication.
";

/// The scenarios that measure 50 writers with the default configuration, side by side with etcd.
const SUMMARIZED: [&str; 4] = ["short", "sustained", "writes", "grpc"];

/// The charts below each scenario's table: (scenario, file name, alternative text).
const CHARTS: [(&str, &str, &str); 5] = [
    ("writes", "writes", "Writes per second by number of clients"),
    ("writes", "latency", "Median latency by write throughput"),
    ("writes", "distribution", "Latency percentiles of writes with 50 clients"),
    ("reads", "reads", "Linearizable reads per second by number of clients"),
    ("batching", "batching", "Writes per second by batching mode"),
];

/// Descriptions of the machine and of the binaries that were measured.
pub struct Setup {
    machine: String,
    raftlet: String,
    etcd: Option<String>,
}

impl Setup {
    pub fn detect(sh: &Shell, binaries: &Binaries) -> Setup {
        let version = |binary: &Path| {
            let output = cmd!(sh, "{binary} --version").quiet().read().unwrap_or_default();
            output.lines().next().unwrap_or("unknown version").replace("Version: ", "")
        };
        let is_given = std::env::var_os("RAFTLET_BIN").is_some();
        let build = if is_given { "the binary in `RAFTLET_BIN`" } else { "built by `cargo xtask dist`" };
        let raftlet = format!("{}, {build}", version(&binaries.raftlet));
        Setup { machine: machine(), raftlet, etcd: binaries.etcd.as_deref().map(version) }
    }
}

impl std::fmt::Display for Setup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "- Machine: {}.", self.machine)?;
        writeln!(f, "- Binary: {}. Default configuration.", self.raftlet)?;
        let Some(etcd) = &self.etcd else { return Ok(()) };
        writeln!(f, "- Compared with {etcd}. Default configuration, except for a larger quota.")
    }
}

/// Returns the hand-written part of the page, up to and including the marker.
pub fn introduction(page: &str) -> Result<&str> {
    let start = page.find(MARKER).with_context(|| format!("the benchmarks page must contain the line {MARKER}"))?;
    Ok(&page[..start + MARKER.len()])
}

/// Returns the part of the page that follows the marker.
pub fn render(setup: &Setup, scenarios: &[Scenario], results: &Results, rounds: usize) -> Result<String> {
    let mut text = String::from("\n## Full benchmark run\n\n");
    write!(text, "{setup}{METHOD}")?;
    writeln!(
        text,
        "- Interleaved rounds: {rounds}, unless a table says otherwise. Results are medians. Single measurements differed from their\n  \
         median by up to {:.0}%, so compare results only within a table.",
        spread(results) * 100.0
    )?;
    summary(&mut text, scenarios, results)?;
    for scenario in scenarios {
        let rounds = if scenario.rounds_max == 1 { " One round." } else { "" };
        write!(text, "\n### {}\n\n{}{rounds}\n\n", scenario.title, scenario.description)?;
        let clients: BTreeSet<u32> = scenario.runs.iter().map(|run| run.clients).collect();
        match scenario.name {
            "size" => sizes(&mut text, scenario, results)?,
            _ if clients.len() > 2 => by_clients(&mut text, scenario, results)?,
            _ => table(&mut text, scenario, results)?,
        }
        for (_, file, description) in CHARTS.iter().filter(|(name, ..)| *name == scenario.name) {
            writeln!(text, "\n![{description}](benchmarks/{file}.svg)")?;
        }
    }
    Ok(text)
}

/// The headline figures. Several scenarios measure the same load, so this reports their median and range, not the best one.
fn summary(text: &mut String, scenarios: &[Scenario], results: &Results) -> std::fmt::Result {
    let summarized = || scenarios.iter().filter(|scenario| SUMMARIZED.contains(&scenario.name));
    let rate_in = |scenario: &Scenario, series: &str| {
        let number = scenario.runs.iter().position(|run| run.series == series && run.clients == 50)?;
        Some(median(results.get(&(scenario.name, number))?, |m| m.ops_per_second))
    };
    let rates = |series: &str| {
        let mut rates: Vec<f64> = summarized().filter_map(|scenario| rate_in(scenario, series)).collect();
        rates.sort_by(f64::total_cmp);
        rates
    };
    text.push_str(
        "\n### Summary\n\nWrites per second with 50 clients: the median and range of the scenarios below that compare this load with etcd.\n\
         The last column is the median of the ratios within each scenario, because the machine's speed varies between them.\n\n\
         | System | Median | Range | Scenarios | Relative to etcd |\n|---|---|---|---|---|\n",
    );
    for series in [ETCD, GRPC, PLAIN_HTTP, RUST_CLIENT] {
        let rates = rates(series);
        let range = match rates[..] {
            [] => continue,
            [_] => "-".to_owned(),
            [lowest, .., highest] => format!("{} to {}", format_number(lowest), format_number(highest)),
        };
        let rate = median(&rates, |rate| *rate);
        let ratios: Vec<f64> =
            summarized().filter_map(|each| Some(rate_in(each, series)? / rate_in(each, ETCD)?)).collect();
        let ratio =
            if ratios.is_empty() { "-".to_owned() } else { format!("{:.1}×", median(&ratios, |ratio| *ratio)) };
        writeln!(text, "| {series} | {} | {range} | {} | {ratio} |", format_number(rate), rates.len())?;
    }
    Ok(())
}

/// The largest relative difference between a measured rate and the median of its run.
fn spread(results: &Results) -> f64 {
    let of = |rounds: &Vec<Measurement>| {
        let middle = median(rounds, |m| m.ops_per_second);
        rounds.iter().map(|m| (m.ops_per_second / middle - 1.0).abs()).fold(0.0, f64::max)
    };
    results.values().map(of).fold(0.0, f64::max)
}

/// A table with a row for each number of clients and a column for each series.
fn by_clients(text: &mut String, scenario: &Scenario, results: &Results) -> std::fmt::Result {
    let mut lines: Vec<&str> = Vec::new();
    scenario.runs.iter().for_each(|run| {
        if !lines.contains(&run.series) {
            lines.push(run.series)
        }
    });
    let clients: BTreeSet<u32> = scenario.runs.iter().map(|run| run.clients).collect();
    let rounds = |series: &str, clients: u32| {
        let number = scenario.runs.iter().position(|run| run.series == series && run.clients == clients)?;
        results.get(&(scenario.name, number))
    };
    text.push_str(
        "Each cell has operations per second, and in parentheses the p50 and p99 latency in ms.\n\n| Clients |",
    );
    for series in &lines {
        write!(text, " {series} |")?;
    }
    writeln!(text, "\n|{}", "---|".repeat(lines.len() + 1))?;
    for clients in clients {
        write!(text, "| {clients} |")?;
        for series in &lines {
            let Some(rounds) = rounds(series, clients) else {
                text.push_str(" |");
                continue;
            };
            let ms = |pick: fn(&Latency) -> u64| median(rounds, |m| pick(&m.latency_us) as f64 / 1e3);
            let rate = format_number(median(rounds, |m| m.ops_per_second));
            write!(text, " {rate} ({:.2}, {:.2}) |", ms(|l| l.p50), ms(|l| l.p99))?;
        }
        text.push('\n');
    }
    Ok(())
}

/// A table with a row for each run.
fn table(text: &mut String, scenario: &Scenario, results: &Results) -> std::fmt::Result {
    let has_etcd = scenario.runs.iter().any(|run| run.series == ETCD);
    let more = if has_etcd { [" Relative to etcd |", "---|"] } else { [""; 2] };
    writeln!(text, "| Run | Operations per second | p50 (ms) | p99 (ms) |{}", more[0])?;
    writeln!(text, "|---|---|---|---|{}", more[1])?;
    let rate = |rounds: &[Measurement]| median(rounds, |m| m.ops_per_second);
    for (number, run) in scenario.runs.iter().enumerate().filter(|(_, run)| run.series != FILL) {
        let Some(rounds) = results.get(&(scenario.name, number)) else { continue };
        write!(
            text,
            "| {}{} | {} | {:.2} | {:.2} |",
            run.label,
            notes(rounds),
            format_number(rate(rounds)),
            median(rounds, |m| m.latency_us.p50 as f64 / 1e3),
            median(rounds, |m| m.latency_us.p99 as f64 / 1e3),
        )?;
        let etcd = scenario.runs.iter().position(|other| other.series == ETCD && other.clients == run.clients);
        let etcd = etcd.and_then(|number| results.get(&(scenario.name, number)));
        match etcd.filter(|_| run.series != ETCD) {
            Some(etcd) => writeln!(text, " {:.1}× |", rate(rounds) / rate(etcd))?,
            None => text.push_str(if has_etcd { " |\n" } else { "\n" }),
        }
    }
    Ok(())
}

fn sizes(text: &mut String, scenario: &Scenario, results: &Results) -> std::fmt::Result {
    text.push_str("| System | Memory (MB) | Disk (MB) |\n|---|---|---|\n");
    for (number, run) in scenario.runs.iter().enumerate() {
        let Some(rounds) = results.get(&(scenario.name, number)) else { continue };
        let mb = |pick: fn(&Measurement) -> u64| format_number(median(rounds, |m| pick(m) as f64 / 1e6));
        let (memory, disk) = (mb(|m| m.memory_bytes), mb(|m| m.disk_bytes));
        writeln!(text, "| {} | {memory} | {disk} |", run.series)?;
    }
    Ok(())
}

/// Failed and rejected operations, to be appended to a run's label.
fn notes(rounds: &[Measurement]) -> String {
    let errors: u64 = rounds.iter().map(|m| m.errors).sum();
    let mut notes = String::new();
    if errors > 0 {
        let ops: u64 = rounds.iter().map(|m| m.ops).sum();
        let _ = write!(notes, "; **{errors} of {ops} failed**");
    }
    if rounds.iter().any(|m| m.refused.is_some()) {
        let refused = median(rounds, |m| m.refused.unwrap_or(0) as f64 / m.ops as f64 * 100.0);
        let _ = write!(notes, "; {refused:.0}% rejected");
    }
    notes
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
    format!("{}{unit} ({} to {})", format_number(median(values, |value| *value)), extreme(f64::min), extreme(f64::max))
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

fn machine() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let cpu = read("/proc/cpuinfo");
    let model =
        cpu.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':').map(|(_, name)| name.trim()));
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let memory = read("/proc/meminfo");
    let kib = memory
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok());
    let kernel = read("/proc/sys/kernel/osrelease");
    format!(
        "{cores} cores of {}, {} GiB of memory, Linux {}",
        model.unwrap_or("an unknown processor"),
        kib.unwrap_or(0) >> 20,
        kernel.trim()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::scenarios::{self, Run};
    use crate::bench::{CHARTS, PAGE, charts};

    /// Three rounds of every run, at 0.5, 1 and 1.25 times the given rate.
    fn results(rate: impl Fn(&Scenario, &Run) -> f64) -> Results {
        let mut results = Results::new();
        for scenario in scenarios::all() {
            for (number, run) in scenario.runs.iter().enumerate() {
                let round = |factor: f64| Measurement {
                    ops: 100,
                    errors: 0,
                    refused: run.args.iter().any(|arg| arg == "--rate").then_some(20),
                    ops_per_second: rate(&scenario, run) * factor,
                    latency_us: Latency { p50: 1_000, p90: 2_000, p99: 3_000, p999: 4_000 },
                    memory_bytes: 0,
                    disk_bytes: 0,
                };
                results.insert((scenario.name, number), [0.5, 1.0, 1.25].map(round).to_vec());
            }
        }
        results
    }

    fn rendered(results: &Results) -> String {
        let setup = Setup { machine: "a machine".into(), raftlet: "raftlet".into(), etcd: Some("etcd 3.7".into()) };
        render(&setup, &scenarios::all(), results, 3).expect("the page renders")
    }

    #[test]
    fn the_summary_reports_the_median_scenario_and_not_the_best() {
        let text = rendered(&results(|scenario, run| match (scenario.name, run.series) {
            (_, ETCD) => 5_000.0,
            ("short", _) => 20_000.0,
            ("sustained", _) => 25_000.0,
            _ => 40_000.0,
        }));
        for expected in [
            "| Raftlet, Rust client | 25,000 | 20,000 to 40,000 | 3 | 5.0× |",
            "| Raftlet, plain HTTP | 30,000 | 20,000 to 40,000 | 2 | 6.0× |",
            "| 200 | 40,000 (1.00, 3.00) | 40,000 (1.00, 3.00) | 5,000 (1.00, 3.00) | 40,000 (1.00, 3.00) |",
            "by up to 50%",
        ] {
            assert!(text.contains(expected), "no {expected:?} in:\n{text}");
        }
    }

    #[test]
    fn the_summary_ratios_are_independent_of_the_machine_speed_in_each_scenario() {
        for fast in SUMMARIZED {
            let text = rendered(&results(|scenario, run| {
                let speed = if scenario.name == fast { 3_000.0 } else { 1_000.0 };
                if run.series == ETCD { speed } else { 2.0 * speed }
            }));
            for system in [GRPC, PLAIN_HTTP, RUST_CLIENT] {
                let row = text.lines().find(|row| row.starts_with(&format!("| {system} |"))).expect("a summary row");
                assert!(row.ends_with("| 2.0× |"), "{fast}: {row}");
            }
        }
    }

    /// The lines of a page without its figures, and without the lines that describe the [`Setup`].
    fn wording(page: &str) -> Vec<String> {
        let is_setup =
            |line: &str| ["- Machine:", "- Binary:", "- Compared with"].iter().any(|start| line.starts_with(start));
        let lines = page.lines().filter(|line| !is_setup(line));
        lines.map(|line| line.replace(|c: char| c.is_ascii_digit() || ",.".contains(c), "")).collect()
    }

    /// The title, axis labels and legend of a chart.
    fn labels(svg: &str) -> Vec<&str> {
        svg.lines().filter(|line| !line.starts_with('<') && line.contains(char::is_alphabetic)).collect()
    }

    #[test]
    fn the_committed_page_and_charts_differ_from_a_new_run_only_in_their_figures() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        let results = results(|_, run| f64::from(run.clients) * 100.0);

        let page = read(&root.join(PAGE));
        let generated = &page[introduction(&page).expect("the page has the marker").len()..];
        assert_eq!(wording(generated), wording(&rendered(&results)));

        let drawn = tempfile::tempdir().expect("a temporary directory");
        charts::draw(drawn.path(), &scenarios::all(), &results).expect("the charts are drawn");
        for (_, name, _) in super::CHARTS {
            let file = format!("{name}.svg");
            assert_eq!(labels(&read(&root.join(CHARTS).join(&file))), labels(&read(&drawn.path().join(&file))));
        }
    }
}
