//! Crash loops: repeatedly sends SIGKILL to one, two or all nodes under load, at times chosen by a seed, while
//! snapshots are taken and logs purged. After each round, the test restores the cluster and checks that acknowledged
//! writes are present, rejected writes are absent, the nodes agree, and no node has panicked or leaked file
//! descriptors.
//!
//! `RAFTLET_KILLS`: the number of SIGKILLs, 15 by default. `RAFTLET_SEED` reproduces a run's random choices. Half
//! of the clusters have a second, busy module; all do with `RAFTLET_SEVERAL_MODULES=1`.

use std::collections::{BTreeSet, HashMap};
use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{fmt, fs};

use fastrand::Rng;
use raftlet_tests::busy_module::Busy;
use raftlet_tests::cluster::{Options, START_TIMEOUT};
use raftlet_tests::process::{assert_no_panic, tail};
use raftlet_tests::{Cluster, Ledger, Load, WriteOutcome, resource_usage, seed, settings, wait};

const KILLS_DEFAULT: u64 = 15;
/// Then a new cluster starts. A snapshot is due when the log has grown by the size of the state, so snapshots would
/// become rare in a state that kept growing.
const KILLS_PER_CLUSTER: u64 = 50;
/// Overwrites of one large value before the kills of a round, at most: the log grows by them and the state does not.
const OVERWRITES_MAX: usize = 30;
const OVERWRITTEN_BYTES: usize = 60_000;
const OVERWRITE_TIMEOUT: Duration = Duration::from_secs(2);
const NODES: u64 = 3;
const WRITERS: usize = 12;
/// How long writes may take to be acknowledged again after a fault: an election, and clients whose requests hung.
const PROGRESS_TIMEOUT: Duration = wait::LONG;
/// A killed node may be killed again this long after its start: before, during and after the opening of its log.
const AFTER_START: Duration = Duration::from_millis(1_500);
/// As long as the longest election timeout.
const ELECTION: Duration = Duration::from_millis(1_200);
/// Older writes that are read again in each round.
const OLD_WRITES: usize = 300;
/// A node at rest has no more descriptors than when it was first seen at rest, but for these: connections between
/// nodes come and go, and each of the clients' takes a moment to be closed.
const DESCRIPTORS_SLACK: u64 = 12;

#[test]
fn killed_nodes_lose_nothing_acknowledged() {
    let kills = settings::number("RAFTLET_KILLS", KILLS_DEFAULT);
    let mut rng = seed::rng("crash_loop");
    let started = Instant::now();
    let mut total = Stats::default();
    while total.kills < kills {
        let is_busy = rng.bool() || settings::number("RAFTLET_SEVERAL_MODULES", 0) > 0;
        let stats = Run::start(is_busy).until(KILLS_PER_CLUSTER.min(kills - total.kills), &mut rng);
        total.add(&stats);
        println!("{} s: {total}", started.elapsed().as_secs());
    }
    assert!(total.snapshots >= total.rounds / 4 && total.purges > 0, "snapshots and purges were to be among it");
    assert!(total.held <= 1 + total.kills / 100, "kills from outside hit the same entry three times far too often");
}

/// Statistics of a run.
#[derive(Debug, Default)]
struct Stats {
    kills: u64,
    rounds: u64,
    /// Over all nodes, as seen between rounds.
    snapshots: u64,
    purges: u64,
    /// Entries that the kills hit three times in a row.
    held: u64,
    acknowledged: usize,
    rejected: usize,
    unknown: usize,
    /// The time from the start of the dead nodes until all are ready.
    slowest_recovery: Duration,
}

impl Stats {
    fn add(&mut self, other: &Stats) {
        self.kills += other.kills;
        self.rounds += other.rounds;
        self.snapshots += other.snapshots;
        self.purges += other.purges;
        self.held += other.held;
        self.acknowledged += other.acknowledged;
        self.rejected += other.rejected;
        self.unknown += other.unknown;
        self.slowest_recovery = self.slowest_recovery.max(other.slowest_recovery);
    }
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} kills in {} rounds; {} writes acknowledged, {} rejected, {} unknown; {} snapshots, {} purges; \
             {} entries held; slowest recovery {:.1} s",
            self.kills,
            self.rounds,
            self.acknowledged,
            self.rejected,
            self.unknown,
            self.snapshots,
            self.purges,
            self.held,
            self.slowest_recovery.as_secs_f64(),
        )
    }
}

/// What happens to the nodes that were killed before all are started again.
#[derive(Debug, Clone, Copy)]
enum Scenario {
    /// Nothing: they are down for a while.
    Down,
    /// Some other node dies while the rest may be electing a leader.
    InElection,
    /// The nodes are started and killed again, perhaps in the middle of opening their logs.
    AfterStart,
    /// The nodes are started far behind the others and killed again before they have caught up.
    CatchingUp,
}

struct Run {
    busy: Option<Busy>,
    cluster: Cluster,
    ledger: Ledger,
    stats: Stats,
    /// The last entry in each snapshot, and of each purge, that was seen, with its node.
    snapshots: BTreeSet<(u64, u64)>,
    purges: BTreeSet<(u64, u64)>,
    /// Descriptors of a process when it was first seen at rest, by pid.
    idle_descriptors: HashMap<u32, u64>,
    /// How much of each node's log was searched for panics.
    log_seen: HashMap<u64, usize>,
}

impl Run {
    /// `is_busy`: a second module is under load.
    fn start(is_busy: bool) -> Run {
        let mut args = settings::frequent_snapshots("256KiB");
        args.extend(["--admin-listen", "127.0.0.1:0"].map(Into::into));
        let cluster = Cluster::start_with(NODES, Options { args, ..Options::default() });
        Run {
            busy: is_busy.then(|| Busy::start(&cluster)),
            cluster,
            ledger: Ledger::default(),
            stats: Stats::default(),
            snapshots: BTreeSet::new(),
            purges: BTreeSet::new(),
            idle_descriptors: HashMap::new(),
            log_seen: HashMap::new(),
        }
    }

    fn until(mut self, kills: u64, rng: &mut Rng) -> Stats {
        while self.stats.kills < kills {
            self.stats.rounds += 1;
            self.round(rng);
        }
        // All of them once more from one node; equal digests vouch for the others, and samples for the digests.
        let all = self.cluster.ids().collect::<Vec<_>>();
        drop(self.busy.take());
        let verified_node = rng.choice(&all).copied().expect("there are nodes");
        self.ledger.verify_on(&self.cluster, &[verified_node]);
        self.ledger.sample(self.ledger.writes.len() / 20 + 1, rng).verify(&self.cluster);
        self.cluster.wait_converged();
        Stats {
            snapshots: self.snapshots.len() as u64,
            purges: self.purges.len() as u64,
            acknowledged: self.ledger.count(WriteOutcome::Acknowledged),
            rejected: self.ledger.count(WriteOutcome::Rejected),
            unknown: self.ledger.count(WriteOutcome::Unknown),
            ..self.stats
        }
    }

    fn round(&mut self, rng: &mut Rng) {
        let scenarios = [Scenario::Down, Scenario::InElection, Scenario::AfterStart, Scenario::CatchingUp];
        let scenario = *rng.choice(&scenarios).expect("there are moments");
        let load = Load::start_small(&self.cluster, WRITERS, rng);
        load.wait_for_more(rng.u64(5..150), PROGRESS_TIMEOUT);
        self.overwrite(rng);
        let victims = self.victims(rng);
        let Stats { rounds, kills, .. } = self.stats;
        println!("round {rounds}: {scenario:?}, victims {victims:?}, {kills} kills so far");
        victims.iter().for_each(|id| self.kill(*id));
        self.run_scenario(scenario, &victims, &load, rng);

        let started = Instant::now();
        self.restart_all();
        self.stats.slowest_recovery = self.stats.slowest_recovery.max(started.elapsed());
        load.wait_for_more(rng.u64(5..50), PROGRESS_TIMEOUT);
        let written = load.stop();
        self.cluster.wait_converged();
        written.verify(&self.cluster);
        if !self.ledger.writes.is_empty() {
            self.ledger.sample(OLD_WRITES, rng).verify(&self.cluster);
        }
        self.ledger.extend(written);
        self.check_processes();
        self.record_snapshots_and_purges();
    }

    /// Makes the log grow, so that the kills meet snapshots and purges.
    fn overwrite(&self, rng: &mut Rng) {
        let value = vec![b'x'; OVERWRITTEN_BYTES];
        for _ in 0..rng.usize(0..=OVERWRITES_MAX) {
            let mut client = self.cluster.client(rng.u64(1..=NODES)).response_timeout(OVERWRITE_TIMEOUT);
            // Whatever becomes of it: it isn't compared with anything.
            let _ = client.put("/kv/overwritten", &value);
        }
    }

    /// Notes which snapshots and purges there are now.
    fn record_snapshots_and_purges(&mut self) {
        for id in self.cluster.ids() {
            let snapshot = self.cluster.status(id).and_then(|s| s.snapshot_index);
            self.snapshots.extend(snapshot.map(|index| (id, index)));
            let metrics = self.cluster.client(id).get("/_/metrics").expect("metrics");
            let metrics = String::from_utf8_lossy(&metrics.body).into_owned();
            let purged = metrics.lines().find_map(|line| line.strip_prefix("raftlet_log_purged_index ")?.parse().ok());
            self.purges.extend(purged.filter(|index| *index > 0).map(|index| (id, index)));
        }
    }

    /// Restarts the dead nodes and waits until all are ready. A node mistakes two kills during the same entry for a
    /// poison entry; in that case, this follows the advice in its message.
    fn restart_all(&mut self) {
        let ids: Vec<u64> = self.cluster.ids().collect();
        for id in &ids {
            if !self.cluster.is_running(*id) {
                self.cluster.restart(*id);
            }
        }
        for id in ids {
            let held = wait::until(&format!("node {id} is ready or holds an entry"), START_TIMEOUT, || {
                let ended = self.cluster.exited(id);
                assert!(ended.is_none(), "node {id} ended ({ended:?}):\n{}", tail(&self.cluster.log(id), 30));
                let client = || self.cluster.client(id).response_timeout(OVERWRITE_TIMEOUT);
                if client().get("/_/ready").ok()?.status == 200 {
                    return Some(None);
                }
                let status = client().get("/_/status").ok()?.json();
                (status["hold"]["reason"] == "entry").then(|| Some(status["hold"]["detail"].to_string()))
            });
            if let Some(detail) = held {
                println!("node {id}: {detail}");
                self.stats.held += 1;
                self.cluster.terminate(id);
                fs::remove_file(self.cluster.data(id).join("applying")).expect("the file that counts the deaths");
                self.cluster.restart(id);
                self.cluster.wait_ready(id);
            }
        }
    }

    /// One, two or all nodes in a random order.
    fn victims(&self, rng: &mut Rng) -> Vec<u64> {
        let mut ids: Vec<u64> = self.cluster.ids().collect();
        rng.shuffle(&mut ids);
        let count = match rng.u8(0..10) {
            0..5 => 1,
            5..8 => 2,
            _ => NODES as usize,
        };
        // The leader's death is the more interesting one: half of the time it is among the first.
        if rng.bool() {
            let leader = self.cluster.leader();
            ids.sort_by_key(|id| *id != leader);
        }
        ids.truncate(count);
        ids
    }

    fn run_scenario(&mut self, scenario: Scenario, victims: &[u64], load: &Load, rng: &mut Rng) {
        let majority = victims.len() <= 1;
        match scenario {
            Scenario::Down if majority => load.wait_for_more(rng.u64(1..100), PROGRESS_TIMEOUT),
            Scenario::Down => sleep(random_duration(rng, ELECTION)),
            Scenario::InElection => {
                sleep(random_duration(rng, ELECTION));
                let others: Vec<u64> = self.cluster.ids().filter(|id| !victims.contains(id)).collect();
                if let Some(id) = rng.choice(&others) {
                    self.kill(*id);
                    sleep(random_duration(rng, ELECTION));
                }
            }
            Scenario::AfterStart => {
                victims.iter().for_each(|id| self.cluster.restart(*id));
                sleep(random_duration(rng, AFTER_START));
                victims.iter().for_each(|id| self.kill(*id));
            }
            Scenario::CatchingUp => {
                if majority {
                    load.wait_for_more(rng.u64(100..500), PROGRESS_TIMEOUT);
                }
                victims.iter().for_each(|id| self.cluster.restart(*id));
                let first = victims[0];
                wait::until("the node answers", PROGRESS_TIMEOUT, || {
                    assert_eq!(
                        self.cluster.exited(first),
                        None,
                        "node {first}: {}",
                        tail(&self.cluster.log(first), 20)
                    );
                    self.cluster.status(first)
                });
                sleep(random_duration(rng, Duration::from_millis(100)));
                self.kill(first);
            }
        }
    }

    fn kill(&mut self, id: u64) {
        let ended = self.cluster.exited(id);
        assert!(ended.is_none(), "node {id} had ended by itself ({ended:?}):\n{}", tail(&self.cluster.log(id), 30));
        self.cluster.kill(id);
        self.stats.kills += 1;
    }

    fn check_processes(&mut self) {
        for id in self.cluster.ids() {
            let log = self.cluster.log(id);
            let seen = self.log_seen.insert(id, log.len()).unwrap_or(0);
            assert_no_panic(&format!("node {id}"), log.get(seen..).unwrap_or(&log));
            let pid = self.cluster.pid(id);
            let descriptors = || resource_usage::process(pid).expect("the node runs").descriptors;
            let limit = *self.idle_descriptors.entry(pid).or_insert_with(descriptors) + DESCRIPTORS_SLACK;
            wait::until(&format!("node {id} is down to {limit} descriptors"), PROGRESS_TIMEOUT, || {
                (descriptors() <= limit).then_some(())
            });
        }
    }
}

fn random_duration(rng: &mut Rng, longest: Duration) -> Duration {
    longest.mul_f64(rng.f64())
}
