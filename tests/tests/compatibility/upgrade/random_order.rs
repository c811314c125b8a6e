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
use raftlet_tests::process::{Signal, run_binary};
use raftlet_tests::report::Report;
use raftlet_tests::workload::{Workload, WorkloadConfig};
use raftlet_tests::{Cluster, released, seed, settings, snapshots, wait};

use super::operator::Operator;
use super::{Release, length};

const CLIENTS: u32 = 8;
const FIRST_OPERATIONS: u64 = 50;
const PROGRESS_TIMEOUT: Duration = raftlet_tests::cluster::START_TIMEOUT;
const RESTORE_TIMEOUT: Duration = raftlet_tests::cluster::START_TIMEOUT;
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
        Some(length) => repeat_for("any_order", length, &mut rng, |_, nodes| {
            (Cluster::start_with(nodes, options(Release::Old)), Release::Old)
        }),
    }
}

/// The cluster begins with the modules, tokens and settings of the last release's backup.
#[test]
fn nodes_of_a_restored_cluster_switch_binaries() {
    let length = length().unwrap_or(Duration::from_secs(30));
    if !released::can_run() {
        return;
    }
    let mut rng = seed::rng("restored");
    repeat_for("restored", length, &mut rng, |rng, nodes| {
        let release = if rng.bool() { Release::Old } else { Release::New };
        (restored(nodes, options(release), release), release)
    });
}

fn repeat_for(name: &str, length: Duration, rng: &mut Rng, start: impl Fn(&mut Rng, u64) -> (Cluster, Release)) {
    let started = Instant::now();
    for number in 1.. {
        let nodes = if rng.u8(0..3) == 0 { 5 } else { 3 };
        let (cluster, initial_release) = start(rng, nodes);
        println!("{name}: cluster {number} has {nodes} nodes and begins with the {initial_release:?} program");
        Upgrade::start(name, cluster, initial_release, rng).long();
        if started.elapsed() > length {
            return;
        }
    }
}

fn options(binary: Release) -> Options {
    let mut args = settings::frequent_snapshots("64KiB");
    let more = ["--request-timeout", "3s", "--admin-listen", "127.0.0.1:0", "--checkpoint-interval", "1s"];
    args.extend(more.map(Into::into));
    Options { args, proxied: true, binary: Some(binary.binary()), ..Options::default() }
}

fn restored(nodes: u64, options: Options, release: Release) -> Cluster {
    let mut cluster = Cluster::prepare(nodes, options);
    let backup = released::directory(&released::versions().pop().expect("there is a release")).join("backup.snapshot");
    let (dir, address) = (cluster.data(1), cluster.peer_address(1).to_string());
    let mut args: Vec<OsString> = ["snapshot", "restore", "--id", "1", "--address", &address].map(Into::into).into();
    args.extend([backup.into(), "--dir".into(), dir.into()]);
    let done = run_binary(&release.binary(), &args, RESTORE_TIMEOUT);
    assert!(done.status.success(), "{}", done.stderr);
    cluster.restart_all();
    cluster
}

struct Upgrade<'a> {
    name: &'a str,
    started: Instant,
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
    fn start(name: &'a str, cluster: Cluster, initial_release: Release, rng: &mut Rng) -> Upgrade<'a> {
        let load = Workload::start(&cluster, WorkloadConfig { clients: CLIENTS, retries: true, stale: false }, rng);
        load.wait_for_more(FIRST_OPERATIONS, PROGRESS_TIMEOUT);
        // Of three voters that became two, none can be away.
        let more: &[Fault] = if cluster.ids().count() > 3 { &[Fault::Lag, Fault::Member] } else { &[Fault::Lag] };
        let kinds = [&BASIC[..], more].concat();
        Upgrade {
            name,
            started: Instant::now(),
            operator: Operator::start(&cluster, load.clock(), rng.fork()),
            nemesis: Nemesis::new(rng.fork(), &kinds),
            rng: rng.fork(),
            runs: cluster.ids().map(|id| (id, initial_release)).collect(),
            read: BTreeMap::new(),
            installed: BTreeMap::new(),
            cluster,
            load,
        }
    }

    /// Upgrades all nodes and downgrades one, without faults but with a snapshot transfer in each direction.
    fn short(mut self) {
        let (initial_release, mut order) = (self.runs[&1], self.order());
        for (position, id) in order.iter().enumerate() {
            self.replace(*id, initial_release.other(), position == 0);
        }
        self.rng.shuffle(&mut order);
        self.replace(order[0], initial_release, true);
        // Under load, others may need one, too.
        let is_there = |from: Release| self.installed.contains_key(&(from, from.other()));
        assert!(is_there(Release::Old) && is_there(Release::New), "a snapshot in each direction: {:?}", self.installed);
        self.finish();
    }

    fn long(mut self) {
        let initial_release = self.runs[&1];
        for to in [initial_release.other(), initial_release, initial_release.other()] {
            let mut order = self.order();
            let kept_down = self.rng.bool().then(|| order.pop()).flatten();
            if let Some(id) = kept_down {
                self.nemesis.kept_down.insert(id);
                self.stop(id);
            }
            let snapshot_position = self.rng.usize(0..order.len());
            for (position, id) in order.into_iter().enumerate() {
                if self.rng.bool() {
                    self.nemesis.inject_faults(&mut self.cluster, &self.load);
                }
                // Without the one that is away, the others may be no majority, and make no snapshots.
                self.replace(id, to, position == snapshot_position && kept_down.is_none());
            }
            if let Some(id) = kept_down {
                self.nemesis.kept_down.remove(&id);
                self.start_node(id, to);
                self.heal_and_wait(id);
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

    /// `force_snapshot`: the node stays away until it needs a snapshot.
    fn replace(&mut self, id: u64, to: Release, force_snapshot: bool) {
        self.stop(id);
        if force_snapshot {
            self.nemesis.kept_down.insert(id);
            self.nemesis.heal_and_wait(&mut self.cluster, &self.load);
            self.force_snapshot(id);
            self.nemesis.kept_down.remove(&id);
        }
        let before: u32 = self.installed.values().sum();
        self.start_node(id, to);
        self.heal_and_wait(id);
        if force_snapshot {
            wait::until("the node tells of its snapshot", PROGRESS_TIMEOUT, || {
                self.count_installed();
                (self.installed.values().sum::<u32>() > before).then_some(())
            });
        }
    }

    /// Writes until the others have purged what a stopped node lacks.
    fn force_snapshot(&mut self, id: u64) {
        const WRITES_PER_ROUND: usize = 5;
        let others: Vec<u64> =
            self.cluster.ids().filter(|other| *other != id && self.cluster.is_running(*other)).collect();
        let leader = self.cluster.leader();
        let last_index =
            self.cluster.status(leader).and_then(|status| status.last_log_index).expect("a leader has a log");
        wait::until("the others have purged their logs", PROGRESS_TIMEOUT, || {
            // Reuse the keys: a state that grew with the log would keep postponing the next snapshot.
            snapshots::write(&self.cluster, leader, 0..WRITES_PER_ROUND);
            others.iter().all(|other| snapshots::purged(&self.cluster, *other) > last_index).then_some(())
        });
        self.nemesis.record_event(&self.load, format!("node {id} lacks what the others have purged"));
    }

    /// Stops a node as an operator does, or as a power cut does.
    fn stop(&mut self, id: u64) {
        self.count_installed();
        // A fault may have stopped or paused it already.
        let is_up = self.cluster.is_running(id) && !self.cluster.is_paused(id);
        if is_up && self.rng.bool() {
            let status = self.cluster.terminate(id);
            // SIGTERM kills a process that hasn't installed its signal handler yet.
            let is_new = status.signal() == Some(Signal::TERM.as_raw()) && !self.cluster.has_logged(id);
            let is_good = status.success() || is_new || self.cluster.log(id).ends_with(WHILE_STARTING);
            assert!(is_good, "SIGTERM ended node {id} with {status}");
            self.nemesis.record_event(&self.load, format!("node {id} was stopped"));
        } else if self.cluster.is_running(id) {
            self.cluster.kill(id);
            self.nemesis.record_event(&self.load, format!("node {id} was killed"));
        }
    }

    /// Starts the node with this binary. Sometimes it is killed during startup, and started again.
    fn start_node(&mut self, id: u64, to: Release) {
        self.cluster.set_binary(id, &to.binary());
        self.runs.insert(id, to);
        self.nemesis.record_event(&self.load, format!("node {id} runs the {to:?} program"));
        self.cluster.restart(id);
        if self.rng.u8(0..4) == 0 {
            std::thread::sleep(Duration::from_millis(self.rng.u64(0..STARTING_MS_MAX)));
            self.cluster.kill(id);
            self.cluster.restart(id);
        }
    }

    fn heal_and_wait(&mut self, id: u64) {
        self.nemesis.heal_and_wait(&mut self.cluster, &self.load);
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
        self.nemesis.heal_and_wait(&mut self.cluster, &self.load);
        self.cluster.restart_all();
        let done = self.operator.finish();
        self.load.wait_for_more(FIRST_OPERATIONS, PROGRESS_TIMEOUT);
        let (history, generations) = self.load.stop();
        done.verify(&self.cluster);
        let digest = self.cluster.wait_converged();
        self.nemesis.timeline.extend(done.timeline);
        self.nemesis.timeline.sort();
        let report = Report { name: self.name, cluster: &self.cluster, nemesis: &self.nemesis, history: &history };
        report.print(self.started.elapsed(), generations, &digest);
        println!("{}: the operator's work {:?}, snapshots {:?}", self.name, done.count, self.installed);
        let stats = report.assert_linearizable(generations);
        println!("{}: linearizable; {stats:?}", self.name);
        downgrade_all(self.cluster);
    }
}

/// The old binary can read everything that was written.
fn downgrade_all(mut cluster: Cluster) {
    cluster.kill_all();
    for id in cluster.ids() {
        cluster.set_binary(id, &Release::Old.binary());
    }
    cluster.restart_all();
    cluster.wait_converged();
}
