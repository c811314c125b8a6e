//! Runs the named steps of a command, and reports the result, wall time and CPU time of each.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

pub struct Steps {
    selected: Vec<&'static str>,
    /// One line for each step that has run.
    report: Vec<String>,
    all_passed: bool,
    started: Stopwatch,
}

impl Steps {
    /// Selects the steps with `only` in their name, or all.
    pub fn new(names: &[&'static str], only: Option<&str>) -> Result<Steps> {
        let only = only.unwrap_or_default();
        let selected: Vec<_> = names.iter().copied().filter(|name| name.contains(only)).collect();
        ensure!(!selected.is_empty(), "no step has {only:?} in its name: there are {}", names.join(", "));
        Ok(Steps { selected, report: Vec::new(), all_passed: true, started: Stopwatch::start() })
    }

    pub fn includes(&self, name: &str) -> bool {
        self.selected.contains(&name)
    }

    /// Runs the step if it is selected. Returns false if it failed.
    pub fn run(&mut self, name: &str, step: impl FnOnce() -> Result<()>) -> bool {
        !self.includes(name) || self.record(name, step)
    }

    /// Runs the step in any case.
    pub fn record(&mut self, name: &str, step: impl FnOnce() -> Result<()>) -> bool {
        println!("\n=== {name}");
        let stopwatch = Stopwatch::start();
        let result = step();
        let line = match &result {
            Ok(()) => format!("ok     {stopwatch}  {name}"),
            Err(error) => format!("FAILED {stopwatch}  {name}: {error:#}"),
        };
        println!("=== {line}");
        self.report.push(line);
        self.all_passed &= result.is_ok();
        result.is_ok()
    }

    pub fn all_passed(&self) -> bool {
        self.all_passed
    }
}

impl fmt::Display for Steps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.report.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        writeln!(f, "       {}  in total", self.started)
    }
}

/// Displays the wall time since its start, and the CPU time of the child processes that have ended since then.
struct Stopwatch {
    wall: Instant,
    cpu: Duration,
}

impl Stopwatch {
    fn start() -> Stopwatch {
        Stopwatch { wall: Instant::now(), cpu: cpu_of_children() }
    }
}

impl fmt::Display for Stopwatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&times(self.wall.elapsed(), cpu_of_children().saturating_sub(self.cpu)))
    }
}

pub fn times(wall: Duration, cpu: Duration) -> String {
    format!("{:>4} s, CPU {:>4} s", wall.as_secs(), cpu.as_secs())
}

/// User and system time.
pub fn cpu(usage: &libc::rusage) -> Duration {
    let duration =
        |time: libc::timeval| Duration::from_secs(time.tv_sec as u64) + Duration::from_micros(time.tv_usec as u64);
    duration(usage.ru_utime) + duration(usage.ru_stime)
}

fn cpu_of_children() -> Duration {
    // SAFETY: `rusage` consists of integers, and the call writes only to it.
    let usage = unsafe {
        let mut usage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    cpu(&usage)
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn a_failed_step_fails_the_run_and_an_unselected_step_does_not_run() {
        let mut steps = Steps::new(&["first step", "second step", "other"], Some("step")).unwrap();
        assert!(!steps.run("first step", || bail!("the cause")));
        assert!(steps.run("second step", || Ok(())));
        assert!(steps.run("other", || unreachable!()));
        assert!(!steps.all_passed());
        assert!(steps.to_string().contains("first step: the cause"), "{steps}");
        assert!(Steps::new(&["other"], Some("step")).is_err());
    }
}
