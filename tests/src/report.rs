//! The result of a fault-injection run: its statistics, and whether its history is linearizable (`checker.rs`). A
//! violation is saved with everything that led to it. Set `RAFTLET_LIN_OUT` to a directory to save all histories.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::checker::{CheckResult, SearchStats, Violation, check};
use crate::cluster::Cluster;
use crate::history::{self, Operation, Outcome};
use crate::model::Problem;
use crate::nemesis::Nemesis;
use crate::workload::{keys, prefix};

/// The operations on one generation's keys.
fn part(history: &[Operation], generation: u64) -> Vec<Operation> {
    let prefix = prefix(generation);
    history.iter().filter(|o| o.action.key().starts_with(&prefix)).cloned().collect()
}

/// Checks that the operations on one generation's keys are linearizable.
///
/// # Errors
/// The operations that can't be linearized, and why.
///
/// # Panics
/// If the search was given up.
pub fn violation(history: &[Operation], generation: u64) -> Result<SearchStats, (Vec<Operation>, Violation)> {
    let part = part(history, generation);
    match check(&part, &keys(generation)) {
        (CheckResult::Linearizable, stats) => Ok(stats),
        (CheckResult::Violation(violation), _) => Err((part, violation)),
        (CheckResult::Undecided(reason), _) => {
            panic!("generation {generation} is undecided, so nothing is shown: {reason}")
        }
    }
}

pub struct Report<'a> {
    pub name: &'a str,
    pub cluster: &'a Cluster,
    pub nemesis: &'a Nemesis,
    pub history: &'a [Operation],
}

impl Report<'_> {
    pub fn print(&self, elapsed: Duration, generations: u64, digest: &str) {
        let count = |outcome: fn(&Operation) -> bool| self.history.iter().filter(|o| outcome(o)).count();
        println!(
            "{}: {elapsed:.1?}, {} operations ({} rejected, {} unknown, {} sent more than once, {} of them \
             answered by what was kept), {generations} generations of keys, {} faults {:?}, {} changes of members, {} snapshots installed, \
             {} MB between nodes, digest {digest}",
            self.name,
            self.history.len(),
            count(|o| o.outcome == Outcome::Rejected),
            count(|o| o.outcome == Outcome::Unknown),
            count(|o| o.attempts > 1),
            self.replayed(),
            self.nemesis.total(),
            self.nemesis.injected,
            self.nemesis.members.load(Relaxed),
            self.installed(),
            self.cluster.network().bytes_delivered() / 1_000_000,
        );
    }

    /// Retried writes that got the recorded response.
    pub fn replayed(&self) -> usize {
        self.history.iter().filter(|o| o.replayed).count()
    }

    /// Snapshots that a leader made a follower take, as the nodes' logs have it.
    pub fn installed(&self) -> usize {
        let is = |line: &str| line.contains("the snapshot ") && line.ends_with(" is installed");
        self.cluster.ids().map(|id| self.cluster.log(id).lines().filter(|line| is(line)).count()).sum()
    }

    /// # Panics
    /// On a violation, after it has been saved.
    pub fn assert_linearizable(&self, generations: u64) -> SearchStats {
        if std::env::var_os("RAFTLET_LIN_OUT").is_some() {
            println!("the history is in {}", self.save(&[]).display());
        }
        if let Err(contradiction) = Problem::of(self.history, &[]) {
            let operations = contradiction.operations.iter().map(|at| &self.history[*at]);
            let operations: Vec<Operation> = operations.cloned().collect();
            let directory = self.save(&operations);
            panic!("{}: {}\n{operations:#?}\nall is in {}", self.name, contradiction.reason, directory.display());
        }
        let mut total = SearchStats::default();
        for generation in 0..generations {
            match violation(self.history, generation) {
                Ok(stats) => {
                    total.objects += stats.objects;
                    total.states += stats.states;
                }
                Err((part, violation)) => self.fail(&part, &violation),
            }
        }
        total
    }

    fn fail(&self, part: &[Operation], violation: &Violation) -> ! {
        let stuck: Vec<&Operation> = violation.operations.iter().map(|at| &part[*at]).collect();
        let covers = |o: &&Operation| violation.keys.iter().any(|key| key.starts_with(o.action.key()));
        let failing: Vec<Operation> = part.iter().filter(covers).cloned().collect();
        let directory = self.save(&failing);
        println!("--- the operations that can't be placed");
        stuck.iter().for_each(|o| println!("{o:?}"));
        let around = stuck.first().map_or(0, |o| o.invoked);
        println!("--- faults before them");
        for (at, description) in self.nemesis.timeline.iter().filter(|(at, _)| *at < around).rev().take(8) {
            println!("{:.3} s: {description}", *at as f64 / 1e9);
        }
        panic!(
            "{}: not linearizable, keys {:?}, {} operations on them: {}; all is in {}",
            self.name,
            violation.keys,
            failing.len(),
            violation.reason,
            directory.display()
        );
    }

    /// The history, the operations that fail, the faults and the nodes' logs.
    fn save(&self, failing: &[Operation]) -> PathBuf {
        let base = std::env::var_os("RAFTLET_LIN_OUT").map_or_else(std::env::temp_dir, PathBuf::from);
        let directory = base.join(format!("raftlet-{}-{}", self.name, std::process::id()));
        let create = |name: &str| BufWriter::new(File::create(directory.join(name)).expect("a file can be made"));
        fs::create_dir_all(&directory).expect("a directory can be made");
        history::write(create("history.jsonl"), self.history).expect("the history can be written");
        if !failing.is_empty() {
            history::write(create("failing.jsonl"), failing).expect("the failing operations can be written");
        }
        let mut faults = create("faults.txt");
        for (at, description) in &self.nemesis.timeline {
            writeln!(faults, "{at} {description}").expect("the faults can be written");
        }
        for id in self.cluster.ids() {
            fs::write(directory.join(format!("node-{id}.log")), self.cluster.log(id)).expect("a log can be written");
        }
        directory
    }
}
