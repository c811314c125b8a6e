//! Simulates a cut: builds the data directories, starts nodes on them, and compares their data with the journal.
//! Defines what counts as data loss.

use std::ffi::OsString;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use fastrand::Rng;
use raftlet_tests::cluster::Status;
use raftlet_tests::disk_replay::{Mode, Replay};
use raftlet_tests::process::{Signal, tail};
use raftlet_tests::{Client, Process, wait};

use super::recorded::RecordedCluster;

/// Generous: a debug build compiles a module at each start, and other tests use the same cores.
const READY_TIMEOUT: Duration = wait::LONG;
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The results of several cuts.
#[derive(Debug, Default)]
pub struct CutResults {
    pub cuts: usize,
    /// Before the first acknowledgement: nodes that refused to start, with a message that names their directory.
    pub refused_starts: usize,
    pub failures: Vec<String>,
}

/// One cut: the same moment on all nodes.
struct Cut {
    time_ns: u64,
    /// The place of the cut in each node's record.
    positions: Vec<usize>,
    mode: Mode,
    seed: u64,
    /// Nodes that are started again; the others are gone with their disks.
    survivors: Vec<u64>,
}

/// What a boot found.
enum Boot {
    Ready(Vec<Process>),
    Refused(String),
    Failed(String),
}

/// Cuts the power so many times. The nodes have ended. The directories of cuts that fail can be kept.
pub fn cut(recorded: &RecordedCluster, count: usize, keep: bool, rng: &mut Rng) -> CutResults {
    let mut outcome = CutResults::default();
    let mut replays: Vec<Replay<'_>> = recorded.recordings.iter().map(|r| r.replay()).collect();
    for cut in choose(recorded, count, rng) {
        for (replay, position) in replays.iter_mut().zip(&cut.positions) {
            replay.advance(*position);
        }
        let directory = tempfile::Builder::new().prefix("raftlet-cut-").tempdir().expect("a temporary directory");
        for id in &cut.survivors {
            let target = directory.path().join(format!("disk-{id}"));
            fs::create_dir(&target).expect("an empty directory");
            let mut seeded = Rng::with_seed(cut.seed.wrapping_add(*id));
            replays[*id as usize - 1].build(cut.mode, &mut seeded, &target).expect("the directory can be written");
        }
        outcome.cuts += 1;
        let problems = try_cut(recorded, &cut, directory.path(), &mut outcome.refused_starts);
        if !problems.is_empty() {
            outcome.failures.push(report(&cut, &problems, directory.path()));
            if keep {
                let _ = directory.keep();
            }
        }
    }
    outcome
}

/// The cuts in order of time, so that one replay of each record will do.
fn choose(recorded: &RecordedCluster, count: usize, rng: &mut Rng) -> Vec<Cut> {
    let nodes = recorded.recordings.len() as u64;
    let mut cuts: Vec<Cut> = Vec::new();
    for id in 1..=nodes {
        let share = count / nodes as usize + usize::from((count as u64 % nodes) >= id);
        for position in recorded.positions(id, share, rng) {
            let time_ns = recorded.recordings[id as usize - 1].time_of(position);
            let mut positions: Vec<usize> = recorded.recordings.iter().map(|r| r.position_at(time_ns)).collect();
            positions[id as usize - 1] = position;
            let mode = match rng.u8(..100) {
                0..30 => Mode::Nothing,
                30..75 => Mode::Random,
                75..90 => Mode::Newest,
                _ => Mode::Everything,
            };
            let mut survivors: Vec<u64> = (1..=nodes).collect();
            // A cluster that isn't complete needs all its nodes.
            let complete = recorded.journal.acknowledged_before(time_ns) > 0;
            if nodes > 1 && complete && rng.bool() {
                survivors.remove(rng.usize(..survivors.len()));
            }
            cuts.push(Cut { time_ns, positions, mode, seed: rng.u64(..), survivors });
        }
    }
    cuts.sort_by(|a, b| (a.time_ns, &a.positions).cmp(&(b.time_ns, &b.positions)));
    // Records of the same nanosecond may order two cuts differently on two nodes.
    for at in 1..cuts.len() {
        let (before, after) = cuts.split_at_mut(at);
        let positions = after[0].positions.iter_mut().zip(&before[at - 1].positions);
        positions.for_each(|(mine, earlier)| *mine = (*mine).max(*earlier));
    }
    cuts
}

/// What is wrong after the cut.
fn try_cut(recorded: &RecordedCluster, cut: &Cut, directory: &Path, refused_starts: &mut usize) -> Vec<String> {
    let acknowledged = recorded.journal.acknowledged_before(cut.time_ns);
    // Once a write was acknowledged, the cluster must not need another bootstrap.
    let bootstrapping = acknowledged == 0;
    match boot(recorded, cut, directory, bootstrapping) {
        Boot::Ready(nodes) => {
            let mut problems: Vec<String> = Vec::new();
            for id in &cut.survivors {
                problems.extend(recorded.journal.check(recorded.cluster.address(*id), cut.time_ns));
            }
            let term =
                cut.survivors.iter().filter_map(|id| status(recorded.cluster.address(*id))).map(|s| s.term).max();
            let known_term = recorded.term_before(cut.time_ns);
            if !bootstrapping && term.unwrap_or(0) <= known_term {
                problems.push(format!("a leader of term {known_term} was seen, but now the term is {term:?}"));
            }
            drop(nodes);
            problems
        }
        Boot::Refused(_) if bootstrapping => {
            *refused_starts += 1;
            Vec::new()
        }
        Boot::Refused(reason) | Boot::Failed(reason) => {
            vec![format!("{acknowledged} writes were acknowledged, and it does not start: {reason}")]
        }
    }
}

fn boot(recorded: &RecordedCluster, cut: &Cut, directory: &Path, bootstrapping: bool) -> Boot {
    let start = |id: &u64| {
        let dir = directory.join(format!("disk-{id}/node-{id}"));
        let args = with_dir(recorded.cluster.arguments(*id, bootstrapping && *id == 1), &dir);
        Process::start(&format!("node-{id}"), directory, &args, Signal::KILL)
    };
    let mut nodes: Vec<Process> = cut.survivors.iter().map(start).collect();
    let ready = |id: &u64| {
        let mut client = Client::new(recorded.cluster.address(*id)).response_timeout(STATUS_TIMEOUT);
        client.get("/_/ready").is_ok_and(|r| r.status == 200)
    };
    // A single node would never become ready then. Right after its start, any node's status can look like this.
    let started = std::time::Instant::now();
    let has_lost_module = || {
        if started.elapsed() < STATUS_TIMEOUT {
            return false;
        }
        let is_bootstrapped = !bootstrapping && !directory.join("disk-1/node-1/bootstrap.wasm").exists();
        let is_empty = |status: Status| status.modules.is_empty() && status.applied_index == status.last_log_index;
        cut.positions.len() == 1 && is_bootstrapped && status(recorded.cluster.address(1)).is_some_and(is_empty)
    };
    let ended = wait::poll(READY_TIMEOUT, || {
        if let Some(at) = nodes.iter_mut().position(|node| node.exited().is_some()) {
            return Some(Some(at));
        }
        (cut.survivors.iter().all(ready) || has_lost_module()).then_some(None)
    });
    match ended {
        Some(None) if has_lost_module() => Boot::Failed("the log has lost the first module".into()),
        Some(None) => Boot::Ready(nodes),
        Some(Some(at)) => {
            let stderr = nodes[at].stderr();
            let names_directory = stderr.contains(&*directory.to_string_lossy()) && !stderr.contains("panicked");
            let reason = format!("node {}: {}", cut.survivors[at], tail(&stderr, 5));
            if names_directory { Boot::Refused(reason) } else { Boot::Failed(reason) }
        }
        None => {
            let stderr: Vec<String> = nodes.iter().map(|node| tail(&node.stderr(), 5)).collect();
            Boot::Failed(format!("it is not ready after {READY_TIMEOUT:?}: {}", stderr.join("\n---\n")))
        }
    }
}

fn with_dir(mut args: Vec<OsString>, dir: &Path) -> Vec<OsString> {
    let at = args.iter().position(|a| a == "--dir").expect("nodes are started with --dir");
    args[at + 1] = dir.into();
    args
}

fn status(address: SocketAddr) -> Option<Status> {
    let response = Client::new(address).response_timeout(STATUS_TIMEOUT).get("/_/status").ok()?;
    serde_json::from_slice(&response.body).ok()
}

fn report(cut: &Cut, problems: &[String], directory: &Path) -> String {
    format!(
        "cut after {:?} records (time {} ns), mode {:?}, seed {}, nodes {:?}; directories in {}: {} problems, the first: {:#?}",
        cut.positions,
        cut.time_ns,
        cut.mode,
        cut.seed,
        cut.survivors,
        directory.display(),
        problems.len(),
        &problems[..problems.len().min(3)]
    )
}
