//! Deterministic simulation of the scheduler. One seed decides the entries, how long each job takes, and when
//! snapshots are taken and installed. `RAFTLET_SEED` replays one seed, and `RAFTLET_SEEDS` sets their number.
//!
//! - Safety: every action agrees with sequential execution ([`Node::check`]).
//! - Liveness: while some modules make no progress at all, the others finish all their work, and memory stays bounded
//!   ([`Node::check_isolation`]).

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, channel};
use std::time::Instant;

use fastrand::Rng;
use raftlet_entry::{LEVEL, LogId};
use raftlet_program::{Access, Caller, Feature};

use super::super::AppliedBatch;
use super::super::job::Job;
use super::super::scheduler::{Action, Budgets, Scheduler};
use super::*;
use crate::query::subscribers::Written;
use crate::snapshot::write_module;
use crate::{Creation, Exposure};
use crate::{
    DataChange, DataChangePayload, Mount, NumberBound, Removal, RestorePayload, State, Step, TaskId, TokenChange,
    TrackWritesPayload, digest,
};

const SEEDS: u64 = 2_000;
const EVENTS: usize = 120;
const PATHS: [&str; 5] = ["/", "/a", "/a/b", "/c", "/d"];
/// Small, so that they are exceeded often.
const BUDGETS: Budgets = Budgets { module_batches: 200, all_batches: 400, unsettled: 20_000 };
const BATCH_BYTES_MAX: usize = 200;

/// A scheduler, with everything around it that threads and Raft provide on a real node.
pub(super) struct Node {
    log: Log,
    scheduler: Scheduler,
    task_context: TaskContext,
    epoch: Instant,
    jobs: Vec<Job>,
    /// The jobs of the modules at these paths don't end.
    pub stuck: BTreeSet<&'static str>,
    pub view: Arc<State>,
    /// The indices of the batches and changes that are routed, and whose results are not reported yet.
    pub awaited: BTreeSet<u64>,
    pub settled: Option<u64>,
    /// The tasks whose digests the divergence check knows.
    comparable: BTreeSet<TaskId>,
    /// The last announced term, with the indices of the entries that were unfinished then.
    pub term: (u64, Vec<u64>),
    barriers: Vec<(u64, Receiver<ConsistentState>)>,
}

impl Node {
    pub fn new(log: &Log, budgets: Budgets) -> Node {
        let task_context = TestCompiler::default().task_context();
        let (scheduler, epoch) = (Scheduler::new(task_context.clone(), budgets), Instant::now());
        let (jobs, stuck, view, awaited, settled, comparable, term, barriers) = Default::default();
        let log = log.clone();
        Node { log, scheduler, task_context, epoch, jobs, stuck, view, awaited, settled, comparable, term, barriers }
    }

    /// Commits up to this many entries.
    pub fn commit(&mut self, count: u64) {
        let first = self.scheduler.next_index();
        for index in first..self.log.len().min(first.saturating_add(count)) {
            if self.scheduler.is_full() {
                break;
            }
            let log = self.log.lock();
            let Expected { entry, decision, responses, change, .. } = &log.entries[index as usize];
            self.scheduler.commit(entry, *decision, self.epoch).unwrap();
            self.awaited.extend((responses.is_some() || change.is_some()).then_some(index));
        }
        self.check();
    }

    /// Returns the path of the module whose job has started.
    pub fn start_job(&mut self, may_be_slow: bool, lists_writes: bool) -> Option<String> {
        let job = self.scheduler.start_job(may_be_slow, lists_writes)?;
        assert!(self.jobs.iter().all(|other| other.queue != job.queue), "a module has one job at a time");
        self.jobs.push(job);
        self.jobs.last().map(|job| job.mount.path().to_owned())
    }

    /// Ends a job that isn't stuck, after at most this many tasks. Returns false if there is none.
    pub fn end_job(&mut self, choice: usize, tasks: usize, was_slow: bool) -> bool {
        let free: Vec<usize> =
            (0..self.jobs.len()).filter(|at| !self.stuck.contains(self.jobs[*at].mount.path())).collect();
        if free.is_empty() {
            return false;
        }
        let mut job = self.jobs.remove(free[choice % free.len()]);
        for _ in 0..tasks.min(job.tasks.len()) {
            assert!(job.step(&self.task_context, &self.log).unwrap());
        }
        self.scheduler.job_done(job, was_slow);
        self.check();
        true
    }

    /// Commits and runs all that it can.
    pub fn run(&mut self) {
        loop {
            let routed = self.scheduler.next_index();
            self.commit(u64::MAX);
            while self.start_job(true, true).is_some() {}
            if !self.end_job(0, usize::MAX, false) && routed == self.scheduler.next_index() {
                return;
            }
        }
    }

    pub fn request_barrier(&mut self) {
        let Some(index) = self.scheduler.next_index().checked_sub(1) else { return };
        let (reached, state) = channel();
        self.scheduler.request_barrier(Box::new(move |state| reached.send(state).unwrap()));
        self.barriers.push((index, state));
        self.check();
    }

    pub fn install(&mut self, index: u64) {
        self.scheduler.install(self.log.state(index));
        self.check();
    }

    /// Performs the scheduler's actions, and compares each with sequential execution.
    fn check(&mut self) {
        for action in self.scheduler.actions() {
            match action {
                Action::Replaced => {
                    self.settled = None;
                    self.awaited.clear();
                    self.barriers.clear();
                }
                Action::Settled(LogId { index, .. }, digest) => {
                    assert!(self.settled.is_none_or(|last| index == last + 1), "{index} is settled out of order");
                    assert_eq!(digest, self.log.lock().entries[index as usize].state.digest, "the digest at {index}");
                    self.settled = Some(index);
                }
                Action::TasksFinished(digests) => {
                    for (task, digest) in digests {
                        let expected = self.log.state(task.index);
                        let mount = expected.mounts.iter().find(|mount| TaskId::new(task.index, mount.path()) == task);
                        assert_eq!(mount.map(|mount| mount.digest), Some(digest), "the digest after {task:?}");
                        self.comparable.insert(task);
                    }
                }
                Action::Publish(state, written) => {
                    self.check_view(&state, written.as_deref());
                    self.view = state;
                }
                Action::Respond(response) => self.check_response(response),
                Action::Changed(change) => {
                    assert!(self.awaited.remove(&change.index), "{change:?} is reported twice, or after a snapshot");
                    assert_eq!(Some(&change), self.log.lock().entries[change.index as usize].change.as_ref());
                }
                Action::TermBegan(term, unfinished) => {
                    let unfinished: Vec<u64> = unfinished.iter().map(|id| id.sequence).collect();
                    let seems_lost = self.awaited.iter().find(|index| !unfinished.contains(index));
                    assert_eq!(seems_lost, None, "a committed entry would be proposed again in term {term}");
                    self.term = (term, unfinished);
                }
                Action::BarrierReached(on_reached, state) => on_reached(*state),
                Action::Discard(_) => {}
            }
        }
        assert_eq!(self.view.next_index(), self.scheduler.next_index(), "routed entries are published at once");
        assert_eq!(self.term.0, self.view.applied.map_or(0, |last| last.leader_id.term), "and so are their terms");
        for (index, state) in self.barriers.extract_if(.., |(index, _)| Some(*index) <= self.settled) {
            let (state, expected) = (state.try_recv().expect("the barrier is reached"), self.log.state(index));
            assert_eq!(digest::content(&state), digest::content(&expected), "the state at {index}");
            assert!(state.mounts.iter().zip(expected.mounts.iter()).all(|(a, b)| is_same(a, b) && a.lag.is_none()));
        }
    }

    /// Each module is exactly at the entry that it reports, and no subscriber misses a change.
    fn check_view(&self, state: &State, written: Option<&[Written]>) {
        let log = self.log.lock();
        let expected = &log.entries[state.applied_index() as usize].state;
        assert!(state.mounts.iter().map(|mount| mount.path()).eq(expected.mounts.iter().map(|mount| mount.path())));
        assert!(state.settled_digest.is_none_or(|digest| digest == expected.digest));
        for (at, mount) in state.mounts.iter().enumerate().filter(|(_, mount)| mount.is_compiled()) {
            let (path, index) = (mount.path(), state.context_of(at).log_id.index);
            let expected = log.entries[index as usize].state.mount(path).expect("the module exists at its index");
            assert!(is_same(mount, expected), "{path} at {index}");
            let is_listed = written.is_none_or(|written| written.iter().any(|written| written.module == path));
            let before = self.view.mount(path);
            assert!(is_listed || before.is_some_and(|before| before.map.iter().eq(mount.map.iter())), "{path}");
            assert!(self.view.find_context(path).is_none_or(|before| before.log_id.index <= index), "{path} went back");
        }
    }

    fn check_response(&mut self, AppliedBatch { log_id: LogId { index, .. }, replies, .. }: AppliedBatch) {
        assert!(self.awaited.remove(&index), "{index} is answered twice, or after it was failed");
        assert_eq!(Some(texts(replies)), self.log.lock().entries[index as usize].responses, "the responses to {index}");
        for path in self.modules_of(index) {
            let readable = self.view.find_context(&path).map_or(u64::MAX, |applied| applied.log_id.index);
            assert!(readable >= index, "{index} is acknowledged before it is readable");
            let is_comparable = Some(index) <= self.settled || self.comparable.contains(&TaskId::new(index, &path));
            let is_expected = self.log.state(index).has(Feature::ModuleDigests) && self.view.mounts.len() > 1;
            assert!(is_comparable || !is_expected, "the divergence check of {index} waits for another module");
        }
    }

    /// The paths of the modules that run a batch.
    fn modules_of(&self, index: u64) -> Vec<String> {
        let log = self.log.lock();
        let Expected { entry, state, decision, .. } = &log.entries[index as usize];
        let EntryPayload::Normal(Proposal { bytes, .. }) = &entry.payload else { unreachable!() };
        let batch = Batch::access(bytes).ok().filter(|_| *decision == GateDecision::Apply);
        let commands = batch.into_iter().flat_map(|batch| batch.commands.iter());
        commands.filter_map(|command| Some(state.mounts[state.route(&command.path)?.0].path().into())).collect()
    }

    pub fn awaited_batches(&self) -> Vec<u64> {
        let log = self.log.lock();
        self.awaited.iter().copied().filter(|index| log.entries[*index as usize].responses.is_some()).collect()
    }

    /// After [`Node::run`], only stuck modules have work left. Below feature level 4, so have new modules while a stuck
    /// one is being removed.
    fn check_isolation(&self, unbounded_removals: &[(u64, &str)]) {
        let is_unfinished = |(index, _): &&(u64, &str)| Some(*index) > self.settled;
        let mut blocking =
            unbounded_removals.iter().filter(is_unfinished).filter(|(_, path)| self.stuck.contains(path));
        let blocked_after = blocking.next().map_or(u64::MAX, |(index, _)| *index);
        let may_lag = |mount: &Mount| self.stuck.contains(mount.path()) || mount.since > blocked_after;
        for mount in self.view.mounts.iter() {
            assert!(mount.lag.is_none() || may_lag(mount), "{} waits for one of {:?}", mount.path(), self.stuck);
        }
        for index in self.awaited_batches() {
            let state = self.log.state(index);
            let may_wait = |path: &String| may_lag(state.mount(path).unwrap());
            assert!(self.modules_of(index).iter().any(may_wait), "{index} waits for one of {:?}", self.stuck);
        }
        let routed = self.scheduler.next_index();
        assert!(routed == self.log.len() || self.scheduler.is_full(), "the router waits");
        assert!(routed - self.settled.map_or(0, |settled| settled + 1) <= 50, "too many entries are in memory");
    }
}

fn is_same(mount: &Mount, expected: &Mount) -> bool {
    let metadata =
        |mount: &Mount| (mount.first_command, mount.key_epoch, mount.digest, *mount.module.compiled.digest());
    metadata(mount) == metadata(expected)
        && mount.migration == expected.migration
        && mount.map.iter().eq(expected.map.iter())
}

/// Backups with a low and a high command number.
static BACKUPS: LazyLock<[Bytes; 2]> = LazyLock::new(|| {
    let log = Log::at_level(3);
    log.deploy("/", "module 0");
    let state = log.state(log.batch(&[("/", "restored")])).state;
    [2, 5_000].map(|first_command| {
        let mounts = [Mount { first_command, ..Mount::clone(&state.mounts[0]) }].into();
        let mut backup = Vec::new();
        write_module(&State { mounts, ..state.clone() }, "/", &mut backup).unwrap().unwrap();
        backup.into()
    })
});

/// Clients, operators and leaders.
struct Proposers {
    log: Log,
    /// A removal that is proposed and not yet logged.
    removal: Option<(&'static str, Option<NumberBound>)>,
    unbounded_removals: Vec<(u64, &'static str)>,
}

impl Proposers {
    /// Logs something. `view` is what the proposing node knows.
    fn propose(&mut self, rng: &mut Rng, view: &State) {
        let (log, path) = (self.log.clone(), PATHS[rng.usize(..PATHS.len())]);
        let now = log.state(log.len() - 1);
        if rng.u8(..8) == 0 {
            return self.remove(path, view, &now);
        }
        match rng.u8(5..40) {
            5..10 => log.deploy(path, &format!("module {}", rng.u8(..8).saturating_sub(4))),
            10..14 => log.append(Kind::Tick, Bytes::new()),
            14..17 => {
                let steps =
                    now.mount(path).and_then(|mount| mount.migration.as_ref()).map_or(0, |migration| migration.steps);
                log.append(Kind::MigrateModule, Step { path: path.into(), steps }.to_bytes())
            }
            17 if now.has(Feature::ModuleRestore) => {
                log.append(Kind::ModuleChunk, BACKUPS[rng.usize(..2)].clone());
                let payload =
                    RestorePayload { path: path.into(), name: String::new(), schema: 0, rehearsal: Vec::new() };
                log.append(Kind::RestoreModule, payload.to_bytes())
            }
            20 if rng.u8(..3) == 0 => {
                let payload =
                    RestorePayload { path: path.into(), name: String::new(), schema: 0, rehearsal: Vec::new() };
                let uploaded = log.append(Kind::ModuleChunk, BACKUPS[rng.usize(..2)].clone());
                // Sometimes the upload is missing.
                let backup = BatchId { node: 1, boot: 1 + u64::from(rng.u8(..8) == 0), sequence: uploaded + 1 };
                log.append(Kind::Tick, Bytes::new());
                log.append(Kind::ModuleChunk, "module 0".into());
                let activation =
                    Activation { path: path.into(), ..Activation::of(b"module 0", 7, Limits::default(), "none") };
                let creation = Creation { activation, reach: Exposure::default(), backup, payload };
                let index = log.append(Kind::CreateFromBackup, creation.to_bytes());
                let is_created = now.mount(path).is_none() && backup.boot == 1 && now.has(Feature::LargeRestores);
                let has_data =
                    log.state(index).mount(path).is_some_and(|mount| mount.since == index && !mount.map.is_empty());
                assert_eq!(has_data, is_created);
                index
            }
            18 => log.upgrade(rng.u32(1..=LEVEL)),
            20 if rng.u8(..4) == 0 => log.append(Kind::Recovery, Bytes::new()),
            20 if rng.bool() => {
                log.append(Kind::MemoryAlarm, crate::AlarmChange { node: 1, is_raised: rng.bool() }.to_bytes())
            }
            19..21 => log.elect(),
            21 => {
                let caller = Caller::new(&log.len().to_string(), Access::Read, "/").unwrap();
                log.append(Kind::ChangeTokens, TokenChange::Create([rng.u8(..); 32], caller).to_bytes())
            }
            22 if rng.bool() => log.append(Kind::Batch, "not a batch".into()),
            22 => log.append_as(
                Kind::Batch,
                Batch { commands: vec![request(path, "x")] }.to_bytes().into(),
                GateDecision::Skip,
            ),
            26 if rng.bool() => {
                log.append(Kind::TrackWrites, TrackWritesPayload { path: path.into(), for_ms: rng.u64(..4) }.to_bytes())
            }
            26 => {
                let changes = vec![(1, DataChange::Set { key: b"imported".into(), value: vec![rng.u8(..)] })];
                let payload = DataChangePayload {
                    path: path.into(),
                    next_command: [0, 7_000][rng.usize(..2)],
                    force: false,
                    changes,
                };
                log.append(Kind::ChangeData, payload.to_bytes())
            }
            23..26 => log.batch(&[("/a/b/c", "x"), (path, "later"), ("/c", "y")]),
            choice => log.batch(&[(path, if choice < 33 { "later" } else { "x" })]),
        };
    }

    /// The first call prepares a removal as `Deployer::remove` does. The second logs it, unless it is outdated.
    fn remove(&mut self, path: &'static str, view: &State, now: &State) {
        let Some((path, bound)) = self.removal.take() else {
            self.removal = Some((path, NumberBound::of(view, path).filter(|_| view.has(Feature::NumberBounds))));
            return;
        };
        if bound.is_some_and(|bound| now.changed_since(bound.index, path)) {
            return;
        }
        let index =
            self.log.append(Kind::RemoveModule, Removal { path: path.into(), retained: None, bound }.to_bytes());
        let issued = now.mount(path).map_or(0, |removed| removed.first_command);
        assert!(self.log.state(index).first_command >= issued, "a later module would reuse numbers of {path}");
        self.unbounded_removals.extend(bound.is_none().then_some((index, path)));
    }
}

/// Returns a summary of what happened.
fn simulate(seed: u64) -> (u64, Vec<u64>) {
    let mut rng = Rng::with_seed(seed);
    let log = Log::at_level(rng.u32(1..=LEVEL + 2).min(LEVEL));
    PATHS.into_iter().filter(|_| rng.bool()).for_each(|path| _ = log.deploy(path, "module 0"));
    let mut proposers = Proposers { log: log.clone(), removal: None, unbounded_removals: Vec::new() };
    let (mut node, threads, mut progress) = (Node::new(&log, BUDGETS), rng.usize(1..5), Vec::new());
    for _ in 0..EVENTS {
        match rng.u8(..100) {
            0..35 => proposers.propose(&mut rng, &node.view),
            35..50 => node.commit(rng.u64(1..8)),
            50..70 if node.jobs.len() < threads => _ = node.start_job(rng.u8(..4) > 0, rng.u8(..4) > 0),
            50..88 => _ = node.end_job(rng.usize(..), rng.usize(..6), rng.bool()),
            88..92 => node.request_barrier(),
            92 => node.install(rng.u64(log.len().saturating_sub(8)..log.len())),
            93..97 => node.stuck = PATHS.into_iter().filter(|_| rng.u8(..3) == 0).collect(),
            _ => {
                node.run();
                node.check_isolation(&proposers.unbounded_removals);
            }
        }
        // Each queue may exceed the budget by one batch. Only a module with a job or a backlog has any.
        let queues = PATHS.len() + node.jobs.len();
        assert!(node.scheduler.queued_bytes() <= BUDGETS.all_batches + queues * BATCH_BYTES_MAX);
        progress.extend(node.settled);
    }
    node.stuck.clear();
    node.run();
    node.request_barrier();
    assert_eq!(node.settled, Some(log.len() - 1), "everything is finished");
    assert!(node.awaited.is_empty() && node.barriers.is_empty() && node.view.settled_digest.is_some());
    assert_eq!(node.scheduler.queued_bytes(), 0);
    assert_eq!(node.scheduler.has_several_modules(), node.view.mounts.len() > 1, "removed modules are freed");
    (node.view.first_command, progress)
}

#[test]
fn any_interleaving_has_the_results_of_sequential_execution_and_no_module_waits_for_another() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let first = number("RAFTLET_SEED").unwrap_or_else(|| fastrand::u64(..1 << 32));
    let count = if number("RAFTLET_SEED").is_some() { 1 } else { number("RAFTLET_SEEDS").unwrap_or(SEEDS) };
    for seed in first..first + count {
        assert!(std::panic::catch_unwind(|| simulate(seed)).is_ok(), "replay it with RAFTLET_SEED={seed}");
    }
}

#[test]
fn a_seed_is_replayed_exactly() {
    assert_eq!(simulate(1), simulate(1));
    assert_ne!(simulate(1), simulate(2));
}
