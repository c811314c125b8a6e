//! The list of failpoints (named places where the host can be made to crash or fail), and how a test drives a node to
//! each. `tests/tests/faults/failpoints.rs` fails if this list and the host's failpoints differ.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use fastrand::Rng;

use crate::process::tail;
use crate::settings;

#[derive(Debug, Clone, Copy)]
pub struct Failpoint {
    /// `component.step`, as in the host's source.
    pub name: &'static str,
    pub trigger: Trigger,
    /// The maximum number of passes before the failpoint fires; the seed chooses the actual number. 0 for rare steps.
    pub passes_max: u32,
    /// The effect of an I/O error there. None if the failpoint can't inject one.
    pub on_error: Option<OnError>,
}

/// How a node that was started with a failpoint gets there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// By clients' writes, whatever its role.
    Writes,
    /// By clients' writes, as the leader.
    Leads,
    /// By starting with a directory that has data.
    Starts,
    /// By elections.
    Votes,
    /// By having entries that the others overwrite.
    Truncates,
    /// By so many writes that snapshots are made and the log is purged.
    Snapshots,
    /// By being so far behind that it needs a leader's snapshot.
    Fetches,
    /// As the leader of a node that is so far behind.
    Serves,
    /// By bootstrapping a cluster.
    Bootstraps,
    /// By joining a cluster that another node bootstraps.
    Joins,
    /// By being told to skip the entry that it holds.
    Skips,
    /// By diverging as the leader.
    Diverges,
    /// As the leader, when another node diverges.
    Audits,
    /// By `raftlet node rejoin`.
    MarksRejoin,
    /// By `raftlet node compact`.
    Compacts,
    /// By starting after `raftlet node rejoin`.
    Rejoins,
}

/// How a node reacts to an I/O error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnError {
    /// The node logs the error and exits.
    Exit,
    /// The node logs the error and continues.
    Continue,
}

/// What is done at a failpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailAction {
    Crash,
    /// `eio` or `enospc`.
    Error(&'static str, OnError),
}

use OnError::{Continue, Exit};
use Trigger::{
    Audits, Bootstraps, Compacts, Diverges, Fetches, Joins, Leads, MarksRejoin, Rejoins, Serves, Skips, Snapshots,
};
use Trigger::{Starts, Truncates, Votes, Writes};

/// All failpoints, by component. The comments say what has just happened or is about to.
pub const ALL: &[Failpoint] = &[
    // Creating the log: before anything exists; before the marker; before its name is durable; afterwards.
    at("log.create-begun", Joins, 0, None),
    at("log.create-before-sync", Bootstraps, 0, None),
    at("log.create-before-rename", Joins, 0, None),
    at("log.create-after-rename", Bootstraps, 0, None),
    // The journal is replaced with a larger one.
    at("log.enlarge-before-rename", Bootstraps, 0, None),
    at("log.enlarge-after-rename", Joins, 0, None),
    // A node has joined, but the bootstrap node hasn't logged that yet, or hasn't learned of it.
    at("founding.joined", Bootstraps, 1, None),
    at("joining.joined", Joins, 0, None),
    // About to open sled. Sled has what only the journal had.
    at("log.open", Starts, 0, None),
    at("log.replayed", Starts, 0, None),
    // The log was rewritten. The old data has been moved aside, and the new data hasn't been renamed yet.
    at("log.rewritten", Compacts, 0, None),
    // During a commit: before the write; before the sync; before the watermark is updated; before the acknowledgement.
    at("log.before-write", Writes, 200, Some(Exit)),
    at("log.before-sync", Writes, 200, Some(Exit)),
    at("log.before-watermark", Writes, 200, Some(Exit)),
    at("log.after-sync", Writes, 200, None),
    // Sled is synced for many commits: it has them in memory; they are in the kernel.
    at("log.before-flush", Snapshots, 1, Some(Exit)),
    at("log.before-db-sync", Snapshots, 1, Some(Exit)),
    // About to take an operation into a commit; to delete what a truncation left after the end.
    at("log.vote", Votes, 0, Some(Exit)),
    at("log.truncate", Truncates, 0, Some(Exit)),
    at("log.delete-beyond", Truncates, 0, Some(Exit)),
    at("log.purge", Snapshots, 1, Some(Exit)),
    // About to delete some of what is purged.
    at("log.purge-values", Snapshots, 2, Some(Exit)),
    // An entry and its execution.
    at("apply.before", Writes, 200, None),
    at("apply.after", Writes, 200, None),
    // Before a checkpoint is logged, and before a node digests its content for one.
    at("checkpoint.before-propose", Leads, 1, None),
    at("checkpoint.before-digest", Writes, 2, None),
    // The crash marker of the entry that is being applied is read and rewritten.
    at("note.before-count", Starts, 0, Some(Exit)),
    at("note.after-count", Starts, 0, Some(Exit)),
    // Entries to be skipped are remembered.
    at("skip.before-write", Skips, 0, Some(Continue)),
    at("skip.after-write", Skips, 0, Some(Continue)),
    // A leader is about to announce a verdict; a diverged leader transfers leadership; a diverged node marks itself.
    at("audit.before-verdict", Audits, 0, None),
    at("audit.before-hand-over", Diverges, 0, None),
    at("quarantine.before-marker", Diverges, 0, Some(Continue)),
    at("quarantine.after-marker", Diverges, 0, Some(Continue)),
    // A snapshot is begun, written, synced, named, put in its place; what is older goes; the log is purged.
    at("snapshot.begin", Snapshots, 1, Some(Continue)),
    at("snapshot.block", Snapshots, 3, Some(Continue)),
    at("snapshot.before-sync", Snapshots, 1, Some(Continue)),
    at("snapshot.before-rename", Snapshots, 1, None),
    at("snapshot.after-rename", Snapshots, 1, None),
    at("snapshot.before-delete", Snapshots, 1, None),
    at("snapshot.before-purge", Snapshots, 1, None),
    // A snapshot from a peer: a chunk is requested, received; the file is complete, verified, durable, submitted,
    // installed.
    at("transfer.serve", Serves, 0, Some(Continue)),
    at("transfer.chunk", Fetches, 0, Some(Continue)),
    at("transfer.before-adopt", Fetches, 0, None),
    at("snapshot.adopt", Fetches, 0, Some(Continue)),
    at("snapshot.adopt-sync", Fetches, 0, Some(Continue)),
    at("transfer.after-adopt", Fetches, 0, None),
    at("transfer.before-install", Fetches, 0, None),
    at("snapshot.install", Fetches, 0, Some(Exit)),
    at("snapshot.before-swap", Fetches, 0, None),
    at("transfer.after-install", Fetches, 0, None),
    // A node is marked for resynchronization; it has resynchronized, and the mark is about to be removed.
    at("rejoin.before-mark", MarksRejoin, 0, Some(Exit)),
    at("rejoin.before-unmark", Rejoins, 0, None),
];

const fn at(name: &'static str, trigger: Trigger, passes_max: u32, on_error: Option<OnError>) -> Failpoint {
    Failpoint { name, trigger, passes_max, on_error }
}

impl Failpoint {
    /// A crash and, if the failpoint supports them, I/O errors. `RAFTLET_FAILPOINT_ERRORS` sets how many, up to 2.
    pub fn actions(&self, rng: &mut Rng) -> Vec<FailAction> {
        let mut errors: Vec<FailAction> = self
            .on_error
            .map(|e| ["eio", "enospc"].map(|name| FailAction::Error(name, e)))
            .into_iter()
            .flatten()
            .collect();
        rng.shuffle(&mut errors);
        let count = settings::number("RAFTLET_FAILPOINT_ERRORS", 1) as usize;
        std::iter::once(FailAction::Crash).chain(errors.into_iter().take(count)).collect()
    }

    /// The text for `FAILPOINTS`: the failpoint fires after so many passes.
    pub fn setting(&self, action: FailAction, passes: u32) -> String {
        let action_text = match action {
            FailAction::Crash => "return".into(),
            FailAction::Error(error, _) => format!("return({error})"),
        };
        if self.trigger == Trigger::Fetches && matches!(action, FailAction::Error(_, OnError::Continue)) {
            // Once: as long as it can't store the state, it isn't ready.
            return format!("{}=1*{action_text}", self.name);
        }
        match passes {
            0 => format!("{}={action_text}", self.name),
            passes => format!("{}={passes}*off->{action_text}", self.name),
        }
    }
}

impl FailAction {
    /// The text that the node's log must contain.
    pub fn log_message(self) -> &'static str {
        match self {
            FailAction::Crash => "failpoint: the process dies here",
            FailAction::Error("eio", _) => "os error 5",
            FailAction::Error(_, _) => "os error 28",
        }
    }

    /// The node must have been killed by a signal or have exited with an error, and must have logged the failpoint.
    #[track_caller]
    pub fn assert_exit(self, status: ExitStatus, log: &str) {
        match self {
            FailAction::Crash => assert_eq!(status.signal(), Some(9), "{status}:\n{}", tail(log, 30)),
            FailAction::Error(..) => {
                assert!(status.code().is_some_and(|c| c != 0), "{status}, not an error:\n{}", tail(log, 30))
            }
        }
        assert!(log.contains(self.log_message()), "its log tells nothing of it:\n{}", tail(log, 30));
    }
}

/// Whether this is the long run of `cargo xtask stress`, or a run of one failpoint.
pub fn is_exhaustive_run() -> bool {
    ["RAFTLET_FAILPOINT", "RAFTLET_FAILPOINT_ERRORS"].iter().any(|name| std::env::var_os(name).is_some())
}

/// The failpoints of the list that are reached in these ways and that the source has: one that is only listed fails a test of
/// its own. `RAFTLET_FAILPOINT` chooses one, whatever the source has.
pub fn selected(triggers: &[Trigger]) -> Vec<&'static Failpoint> {
    let only = std::env::var("RAFTLET_FAILPOINT").ok();
    let source = in_source();
    let wanted = |f: &&Failpoint| match &only {
        Some(name) => name == f.name,
        None => source.contains_key(f.name),
    };
    ALL.iter().filter(|f| triggers.contains(&f.trigger)).filter(wanted).collect()
}

/// The value of `FAILPOINTS` with which a new cluster starts at feature level 3.
pub const LEVEL_3: &str = "bootstrap.level-3=return";

/// The failpoints in the host's source: each one's name, and whether it can inject an I/O error.
pub fn in_source() -> BTreeMap<String, bool> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate is in the workspace");
    let mut files = Vec::new();
    collect(&source.join("host"), &mut files);
    assert!(!files.is_empty(), "the host's source is there");
    let texts = files.iter().map(|file| fs::read_to_string(file).expect("the source can be read"));
    texts.flat_map(|text| parse_failpoints(&text)).collect()
}

fn collect(directory: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("the directory can be read").filter_map(Result::ok) {
        let path = entry.path();
        if path.is_dir() {
            collect(&path, files);
        } else if path.extension().is_some_and(|e| e == "rs") && !path.ends_with("failpoint.rs") {
            files.push(path);
        }
    }
}

/// The names in a source text. Comments don't count.
fn parse_failpoints(text: &str) -> Vec<(String, bool)> {
    let code: Vec<&str> = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = code.join("\n");
    let name = |after: &str| {
        let (name, rest) = after.trim_start().strip_prefix('"')?.split_once('"')?;
        let io = rest.trim_start().strip_prefix(',').is_some_and(|rest| rest.trim_start().starts_with("io"));
        Some((name.to_owned(), io))
    };
    code.split("failpoint!(").skip(1).filter_map(name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failpoints_are_found_in_source_however_they_are_formatted() {
        let text = r#"
            failpoint!("a.one");
            // failpoint!("a.comment");
            crate::failpoint!("a.two", io);
            failpoint!(
                "a.three",
                if condition
            );
        "#;
        let found = parse_failpoints(text);
        assert_eq!(found, [("a.one".into(), false), ("a.two".into(), true), ("a.three".into(), false)]);
    }

    #[test]
    fn no_failpoint_is_listed_twice() {
        let names: std::collections::BTreeSet<&str> = ALL.iter().map(|f| f.name).collect();
        assert_eq!(names.len(), ALL.len());
    }
}
