//! Upgrades in random orders. Each node switches to the other binary: stopped or killed, with or without faults,
//! immediately or after its peers have purged the entries that it lacks. Sometimes one member is down while all the
//! others are replaced.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::time::{Duration, Instant};

use fastrand::Rng;
use raftlet_tests::cluster::Options;
use raftlet_tests::nemesis::{BASIC, Fault, Nemesis};
use raftlet_tests::process::{Signal, run_program};
use raftlet_tests::report::Report;
use raftlet_tests::workload::{Plan, Workload};
use raftlet_tests::{Cluster, released, seed, settings, slots, snapshots, wait};

use super::operator::Operator;
use super::{Release, length};

const CLIENTS: u32 = 8;
const FIRST_OPERATIONS: u64 = 50;
const PROGRESS_WITHIN: Duration = raftlet_tests::wait::LONG;
const RESTORED_WITHIN: Duration = raftlet_tests::wait::LONG;
/// A node that is killed while it starts has run for so long, at most.
const STARTING_MS_MAX: u64 = 1_000;
/// The last message of a node that is stopped too early for a graceful shutdown.
const WHILE_STARTING: &str = "SIGTERM while the node was starting\n";

#[test]
fn nodes_switch_binaries_in_any_order() {
    if !released::can_run() {
        return;
    }
    let mut rng = seed::rng("any_order");
    match length() {
        None => {
            Upgrade::start("any_order", Cluster::start_with(3, options(Release::Old)), Release::Old, &mut rng).short()
        }
        Some(length) => again_and_again("any_order", length, &mut rng, |_, nodes| {
            (Cluster::start_with(nodes, options(Release::Old)), Release::Old)
        }),
    }
}

/// Runs in the long form only. The cluster begins with the modules, tokens and settings of the last release's backup.
#[test]
fn nodes_of_a_restored_cluster_switch_binaries() {
    let Some(length) = length() else {
        return raftlet_tests::needs::skip("runs only in `cargo xtask proof upgrade`");
    };
    if !released::can_run() {
        return;
    }
    let mut rng = seed::rng("restored");
    again_and_again("restored", length, &mut rng, |rng, nodes| {
        let by = if rng.bool() { Release::Old } else { Release::New };
        (restored(nodes, options(by), by), by)
    });
}

fn again_and_again(name: &str, length: Duration, rng: &mut Rng, start: impl Fn(&mut Rng, u64) -> (Cluster, Release)) {
    let began = Instant::now();
    for number in 1.. {
        let nodes = if rng.u8(0..3) == 0 { 5 } else { 3 };
        let (cluster, founder) = start(rng, nodes);
        println!("{name}: cluster {number} has {nodes} nodes and begins with the {founder:?} program");
        Upgrade::start(name, cluster, founder, rng).long();
        if began.elapsed() > length {
            return;
        }
    }
}

fn options(program: Release) -> Options {
    let mut args = settings::frequent_snapshots("64KiB");
    let more = ["--request-timeout", "3s", "--admin-listen", "127.0.0.1:0", "--checkpoint-interval", "1s"];
    args.extend(more.map(Into::into));
    Options { args, proxied: true, program: Some(program.program()), ..Options::default() }
}

fn restored(nodes: u64, options: Options, by: Release) -> Cluster {
    let mut cluster = Cluster::prepare(nodes, options, Some(slots::take()));
    let backup = released::directory(&released::versions().pop().expect("there is a release")).join("backup.snapshot");
    let (dir, address) = (cluster.data(1), cluster.peer_address(1).to_string());
    let mut args: Vec<OsString> = ["snapshot", "restore", "--id", "1", "--address", &address].map(Into::into).into();
    args.extend([backup.into(), "--dir".into(), dir.into()]);
    let done = run_program(&by.program(), &args, RESTORED_WITHIN);
    assert!(done.status.success(), "{}", done.stderr);
    cluster.restart_all();
    cluster
}

struct Upgrade<'a> {
    name: &'a str,
    began: Instant,
    rng: Rng,
    cluster: Cluster,
    load: Workload,
    operator: Operator,
    nemesis: Nemesis,
    /// What each node runs.
    runs: BTreeMap<u64, Release>,
    /// How far the nodes' logs were read.
    read: BTreeMap<u64, usize>,
    /// How often a node has fetched a snapshot from one with the other binary. It may die before installing it.
    installed: BTreeMap<(Release, Release), u32>,
}

impl<'a> Upgrade<'a> {
    fn start(name: &'a str, cluster: Cluster, founder: Release, rng: &mut Rng) -> Upgrade<'a> {
        let load = Workload::start(&cluster, Plan { clients: CLIENTS, retries: true, stale: false }, rng);
        load.wait_for_more(FIRST_OPERATIONS, PROGRESS_WITHIN);
        // Of three voters that became two, none can be away.
        let more: &[Fault] = if cluster.ids().count() > 3 { &[Fault::Lag, Fault::Member] } else { &[Fault::Lag] };
        let kinds = [&BASIC[..], more].concat();
        Upgrade {
            name,
            began: Instant::now(),
            operator: Operator::start(&cluster, load.clock(), rng.fork()),
            nemesis: Nemesis::new(rng.fork(), &kinds),
            rng: rng.fork(),
            runs: cluster.ids().map(|id| (id, founder)).collect(),
            read: BTreeMap::new(),
            installed: BTreeMap::new(),
            cluster,
            load,
        }
    }

    /// Upgrades all nodes and downgrades one, without faults but with a snapshot transfer in each direction.
    fn short(mut self) {
        let (founder, mut order) = (self.runs[&1], self.order());
        for (place, id) in order.iter().enumerate() {
            self.replace(*id, founder.other(), place == 0);
        }
        self.rng.shuffle(&mut order);
        self.replace(order[0], founder, true);
        // Under load, others may need one, too.
        let is_there = |from: Release| self.installed.contains_key(&(from, from.other()));
        assert!(is_there(Release::Old) && is_there(Release::New), "a snapshot in each direction: {:?}", self.installed);
        self.finish();
    }

    fn long(mut self) {
        let founder = self.runs[&1];
        for to in [founder.other(), founder, founder.other()] {
            let mut order = self.order();
            let away = self.rng.bool().then(|| order.pop()).flatten();
            if let Some(id) = away {
                self.nemesis.away.insert(id);
                self.stop(id);
            }
            let outrun = self.rng.usize(0..order.len());
            for (place, id) in order.into_iter().enumerate() {
                if self.rng.bool() {
                    self.nemesis.disturb(&mut self.cluster, &self.load);
                }
                // Without the one that is away, the others may be no majority, and make no snapshots.
                self.replace(id, to, place == outrun && away.is_none());
            }
            if let Some(id) = away {
                self.nemesis.away.remove(&id);
                self.begin(id, to);
                self.settle(id);
            }
            self.nemesis.round(&mut self.cluster, &self.load);
        }
        self.finish();
    }

    fn order(&mut self) -> Vec<u64> {
        let mut order: Vec<u64> = self.cluster.ids().collect();
        self.rng.shuffle(&mut order);
        order
    }

    /// `outrun`: the node stays away until it needs a snapshot.
    fn replace(&mut self, id: u64, to: Release, outrun: bool) {
        self.stop(id);
        if outrun {
            self.nemesis.away.insert(id);
            self.nemesis.settle(&mut self.cluster, &self.load);
            self.outrun(id);
            self.nemesis.away.remove(&id);
        }
        let before: u32 = self.installed.values().sum();
        self.begin(id, to);
        self.settle(id);
        if outrun {
            wait::until("the node tells of its snapshot", PROGRESS_WITHIN, || {
                self.count_installed();
                (self.installed.values().sum::<u32>() > before).then_some(())
            });
        }
    }

    /// Writes until the others have purged what a stopped node lacks.
    fn outrun(&mut self, id: u64) {
        const AT_ONCE: usize = 5;
        let others: Vec<u64> =
            self.cluster.ids().filter(|other| *other != id && self.cluster.is_running(*other)).collect();
        let leader = self.cluster.leader();
        let there = self.cluster.status(leader).and_then(|status| status.last_log_index).expect("a leader has a log");
        wait::until("the others have purged their logs", PROGRESS_WITHIN, || {
            // Reuse the keys: a state that grew with the log would keep postponing the next snapshot.
            snapshots::write(&self.cluster, leader, 0..AT_ONCE);
            others.iter().all(|other| snapshots::purged(&self.cluster, *other) > there).then_some(())
        });
        self.nemesis.note(&self.load, format!("node {id} lacks what the others have purged"));
    }

    /// Stops a node as an operator does, or as a power cut does.
    fn stop(&mut self, id: u64) {
        self.count_installed();
        // A fault may have stopped or paused it already.
        let is_up = self.cluster.is_running(id) && !self.cluster.is_paused(id);
        if is_up && self.rng.bool() {
            let status = self.cluster.terminate(id);
            // SIGTERM kills a process that hasn't installed its signal handler yet.
            let is_new = status.signal() == Some(Signal::TERM.as_raw()) && !self.cluster.has_spoken(id);
            let is_good = status.success() || is_new || self.cluster.log(id).ends_with(WHILE_STARTING);
            assert!(is_good, "SIGTERM ended node {id} with {status}");
            self.nemesis.note(&self.load, format!("node {id} was stopped"));
        } else if self.cluster.is_running(id) {
            self.cluster.kill(id);
            self.nemesis.note(&self.load, format!("node {id} was killed"));
        }
    }

    /// Starts the node with this binary. Sometimes it is killed during startup, and started again.
    fn begin(&mut self, id: u64, to: Release) {
        self.cluster.set_program(id, &to.program());
        self.runs.insert(id, to);
        self.nemesis.note(&self.load, format!("node {id} runs the {to:?} program"));
        self.cluster.restart(id);
        if self.rng.u8(0..4) == 0 {
            std::thread::sleep(Duration::from_millis(self.rng.u64(0..STARTING_MS_MAX)));
            self.cluster.kill(id);
            self.cluster.restart(id);
        }
    }

    fn settle(&mut self, id: u64) {
        self.nemesis.settle(&mut self.cluster, &self.load);
        self.cluster.wait_ready(id);
        self.count_installed();
    }

    /// Counts installed snapshots. Call it before a binary changes, because a log doesn't show which one the peers ran.
    fn count_installed(&mut self) {
        for (id, to) in &self.runs {
            let log = self.cluster.log(*id);
            let read = self.read.insert(*id, log.len()).unwrap_or(0);
            let new = log.get(read..).unwrap_or_default();
            let sources =
                new.lines().filter_map(|line| line.strip_suffix(" was received and verified")?.rsplit(' ').next());
            for from in sources.filter_map(|node| self.runs.get(&node.parse().ok()?)) {
                *self.installed.entry((*from, *to)).or_default() += 1;
            }
        }
    }

    fn finish(mut self) {
        self.nemesis.settle(&mut self.cluster, &self.load);
        self.cluster.restart_all();
        let done = self.operator.finish();
        self.load.wait_for_more(FIRST_OPERATIONS, PROGRESS_WITHIN);
        let (history, generations) = self.load.stop();
        done.verify(&self.cluster);
        let digest = self.cluster.wait_converged();
        self.nemesis.diary.extend(done.diary);
        self.nemesis.diary.sort();
        let report = Report { name: self.name, cluster: &self.cluster, nemesis: &self.nemesis, history: &history };
        report.print(self.began.elapsed(), generations, &digest);
        println!("{}: the operator's work {:?}, snapshots {:?}", self.name, done.count, self.installed);
        let effort = report.judge(generations);
        println!("{}: linearizable; {effort:?}", self.name);
        all_go_back(self.cluster);
    }
}

/// The old binary can read everything that was written.
fn all_go_back(mut cluster: Cluster) {
    cluster.kill_all();
    for id in cluster.ids() {
        cluster.set_program(id, &Release::Old.program());
    }
    cluster.restart_all();
    cluster.wait_converged();
}
