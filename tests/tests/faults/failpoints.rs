//! Triggers each of the host's failpoints. A node is driven to the failpoint, where it crashes as if by SIGKILL or gets
//! an I/O error. After its restart, all nodes must have every acknowledged write. A failpoint that isn't reached fails
//! the test. Only debug builds have failpoints. Those that need their own cluster are in `failpoints_lifecycle.rs`.
//!
//! A normal run tests a sample chosen by its seed. `cargo xtask stress failpoints` tests all, and sets
//! `RAFTLET_FAILPOINT_ERRORS`, the number of kinds of I/O error per failpoint (at most 2).
//! `RAFTLET_FAILPOINT=room.step` runs a single one.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use fastrand::Rng;
use raftlet_tests::cluster::Options;
use raftlet_tests::failpoints::{self, ALL, FailAction, Failpoint, OnError, Trigger};
use raftlet_tests::process::{Signal, tail};
use raftlet_tests::{Cluster, Ledger, Load, WriteOutcome, seed, settings, wait};

/// Few: a snapshot is due when the log has grown by as much as the state has.
const WRITERS: usize = 4;
/// Then a new cluster begins, for the same reason.
const CASES_PER_CLUSTER: usize = 3;
/// Cases of a run, if not all are wanted.
const CASES_PER_RUN: usize = 8;
const PROGRESS_TIMEOUT: Duration = wait::LONG;
/// Small, so that a handful of large writes makes a snapshot and, with the next ones, a purge.
const SNAPSHOT_LOG_BYTES: &str = "256KiB";
const LARGE_BYTES: usize = 250_000;
/// How long two nodes may take to make three snapshots each.
const PURGE_TIMEOUT: Duration = wait::LONG;
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a leader without a quorum may take to log a write. Later its lease has expired, and it rejects all writes.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

#[test]
fn failpoint_list_matches_source() {
    let listed: Vec<(String, bool)> = ALL.iter().map(|f| (f.name.to_owned(), f.on_error.is_some())).collect();
    let source = failpoints::in_source();
    let missing: Vec<_> = source.iter().filter(|(n, io)| !listed.contains(&(n.to_string(), **io))).collect();
    let stale: Vec<_> = listed.iter().filter(|(name, io)| source.get(name) != Some(io)).collect();
    assert!(
        missing.is_empty() && stale.is_empty(),
        "tests/src/failpoints.rs is not what the source has (name, whether it takes an I/O error):\n\
         not in the list: {missing:?}\nnot in the source: {stale:?}"
    );
}

#[test]
fn faults_during_write_and_startup() {
    run("faults_during_write_and_startup", &[Trigger::Writes, Trigger::Leads, Trigger::Starts]);
}

#[test]
fn faults_during_elections() {
    run("faults_during_elections", &[Trigger::Votes, Trigger::Truncates]);
}

#[test]
fn faults_during_snapshots_and_transfers() {
    run("faults_during_snapshots_and_transfers", &[Trigger::Snapshots, Trigger::Fetches, Trigger::Serves]);
}

fn run(name: &str, triggers: &[Trigger]) {
    let mut rng = seed::rng(name);
    let failpoints = failpoints::selected(triggers);
    if failpoints.is_empty() {
        println!("this source has no failpoints of this kind");
        return;
    }
    let mut args = settings::frequent_snapshots(SNAPSHOT_LOG_BYTES);
    args.extend(["--checkpoint-interval", "500ms"].map(Into::into));
    let mut cases = Vec::new();
    for failpoint in failpoints {
        cases.extend(failpoint.actions(&mut rng).into_iter().map(|action| (failpoint, action)));
    }
    if !failpoints::is_exhaustive_run() {
        rng.shuffle(&mut cases);
        cases.truncate(CASES_PER_RUN);
    }
    for cases in cases.chunks(CASES_PER_CLUSTER) {
        let mut cluster = Cluster::start_with(3, Options { args: args.clone(), ..Options::default() });
        for (failpoint, action) in cases {
            let started = Instant::now();
            Case::run(&mut cluster, failpoint, *action, &mut rng);
            println!("{} {action:?}: {:.1} s", failpoint.name, started.elapsed().as_secs_f64());
        }
    }
}

/// One node with one failpoint, and the two others.
struct Case<'a> {
    cluster: &'a mut Cluster,
    failpoint: &'static Failpoint,
    action: FailAction,
    armed: u64,
    others: [u64; 2],
    load: Load,
    /// What earlier loads of this case have written.
    ledger: Ledger,
    rng: &'a mut Rng,
    /// Length of the armed node's log when it was started.
    log_from: usize,
    deadline: Instant,
}

impl Case<'_> {
    fn run(cluster: &mut Cluster, failpoint: &'static Failpoint, action: FailAction, rng: &mut Rng) {
        let mut ids: Vec<u64> = cluster.ids().collect();
        rng.shuffle(&mut ids);
        let passes = rng.u32(0..=failpoint.passes_max);
        let setting = failpoint.setting(action, passes);
        let (armed, others) = (ids[0], [ids[1], ids[2]]);
        println!("node {armed}: {setting}");
        let load = Load::start_small(cluster, WRITERS, rng);
        let (ledger, deadline) = (Ledger::default(), Instant::now());
        let mut case = Case { cluster, failpoint, action, armed, others, load, ledger, rng, log_from: 0, deadline };
        case.load.wait_for_more(20, PROGRESS_TIMEOUT);
        case.cluster.terminate(armed);
        if failpoint.trigger == Trigger::Fetches {
            case.purge_beyond(armed, others);
        }
        case.log_from = case.cluster.log(armed).len();
        case.cluster.set_env(armed, "FAILPOINTS", &setting);
        case.cluster.restart(armed);
        case.deadline = Instant::now() + wait::blocking();
        case.drive();
        case.check();
        case.finish();
    }

    /// All nodes run again, and have what was acknowledged.
    fn finish(self) {
        let Case { cluster, load, mut ledger, .. } = self;
        cluster.restart_all();
        load.wait_for_more(20, PROGRESS_TIMEOUT);
        ledger.extend(load.stop());
        cluster.wait_converged();
        ledger.verify(cluster);
    }

    /// Writes until both others have made three more snapshots, so that they have purged what `behind` needs. No load
    /// meanwhile: it would make the state grow, and the next snapshot come later. Ends early when the armed node, if
    /// it is one of them, dies: what it was asked for before can reach its failpoint late.
    fn purge_beyond(&mut self, behind: u64, others: [u64; 2]) {
        println!("node {behind} is left behind");
        self.ledger.extend(std::mem::replace(&mut self.load, Load::start_small(self.cluster, 0, self.rng)).stop());
        let (cluster, armed) = (&mut *self.cluster, self.armed);
        let mut seen = [BTreeSet::new(), BTreeSet::new()];
        wait::until("the others have purged their logs", PURGE_TIMEOUT, || {
            // First: a dead node has no status.
            if others.contains(&armed) && cluster.exited(armed).is_some() {
                return Some(());
            }
            for (id, seen) in others.iter().zip(&mut seen) {
                large_write(cluster, *id);
                seen.extend(cluster.status(*id)?.snapshot_index);
            }
            seen.iter().all(|s| s.len() > 3).then_some(())
        });
        self.load = Load::start_small(self.cluster, WRITERS, self.rng);
    }

    fn log_since_start(&self) -> String {
        let log = self.cluster.log(self.armed);
        log.get(self.log_from..).unwrap_or(&log).to_owned()
    }

    /// The failpoint has fired: the node is dead or, if it tolerates errors, has logged one.
    fn reached(&mut self) -> bool {
        let ended = self.cluster.exited(self.armed).is_some();
        ended
            || matches!(self.action, FailAction::Error(_, OnError::Continue))
                && self.log_since_start().contains(self.action.log_message())
    }

    /// Polls until the condition holds or the failpoint is reached. True: it is reached.
    fn until(&mut self, what: &str, mut condition: impl FnMut(&Cluster) -> bool) -> bool {
        loop {
            if self.reached() {
                return true;
            }
            if condition(self.cluster) {
                return false;
            }
            assert!(
                Instant::now() < self.deadline,
                "{}: node {} was not reached; it was waited for: {what}\n{}",
                self.failpoint.name,
                self.armed,
                tail(&self.log_since_start(), 20)
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Brings the armed node to its failpoint.
    fn drive(&mut self) {
        let armed = self.armed;
        match self.failpoint.trigger {
            Trigger::Starts | Trigger::Fetches | Trigger::Writes => drop(self.until("its end", |_| false)),
            Trigger::Snapshots => drop(self.until("its end", |cluster| large_write(cluster, armed))),
            Trigger::Leads => while !self.lead() && !self.until("its end", |c| !leads(c, armed)) {},
            Trigger::Votes => while !self.elect() {},
            Trigger::Truncates => while !self.diverge() {},
            Trigger::Serves => while !self.serve() {},
            other => unreachable!("{other:?} has clusters of its own"),
        }
    }

    /// Makes the armed node the leader: the third node misses a write and then the leader dies, so that only the armed
    /// one can be elected. True: the failpoint was reached on the way.
    fn lead(&mut self) -> bool {
        let armed = self.armed;
        if self.until("it is ready", |c| ready(c, armed)) {
            return true;
        }
        let Some(leader) = self.other_leader() else { return self.reached() };
        let third = self.others[usize::from(self.others[0] == leader)];
        self.cluster.pause(third);
        let written = self.until("a write that the third node misses", |c| small_write(c, armed));
        if !written {
            self.cluster.kill(leader);
        }
        self.cluster.resume(third);
        if written {
            return true;
        }
        let reached = self.until("a new leader", |c| c.statuses().iter().any(|s| s.role == "leader"));
        self.cluster.restart(leader);
        reached || self.until("the other node is ready", |c| ready(c, leader))
    }

    fn other_leader(&self) -> Option<u64> {
        self.cluster.statuses().iter().find(|s| s.role == "leader" && s.node_id != self.armed).map(|s| s.node_id)
    }

    /// One election: the leader dies, whoever it is of the others, or else the armed one leads already and is paused.
    fn elect(&mut self) -> bool {
        let armed = self.armed;
        if self.until("it is ready", |c| ready(c, armed)) {
            return true;
        }
        match self.other_leader() {
            Some(leader) => {
                self.cluster.kill(leader);
                let reached = self.until("a new leader", |c| c.statuses().iter().any(|s| s.role == "leader"));
                self.cluster.restart(leader);
                reached || self.until("the other node is ready", |c| ready(c, leader))
            }
            None => self.depose(),
        }
    }

    /// The armed node leads: it is paused until another one does.
    fn depose(&mut self) -> bool {
        self.cluster.pause(self.armed);
        let others = self.others;
        let reached = self.until("another leader", |c| {
            c.statuses().iter().any(|s| s.role == "leader" && others.contains(&s.node_id))
        });
        if !reached {
            self.cluster.resume(self.armed);
        }
        reached
    }

    /// The armed node leads, alone takes writes that nobody else gets, and comes back when another one leads.
    fn diverge(&mut self) -> bool {
        let armed = self.armed;
        if self.lead() {
            return true;
        }
        if !leads(self.cluster, armed) {
            return false;
        }
        // Dead and not paused: the kernel would take the entries for a process that is paused.
        self.others.iter().for_each(|id| self.cluster.signal(*id, Signal::KILL));
        let last_index = self.cluster.status(armed).and_then(|s| s.last_log_index);
        let (killed, mut logged) = (Instant::now(), false);
        // Without a quorum it acknowledges nothing. It logs the entry all the same, unless it already knows that it has none.
        let reached = self.until("it has logged what nobody else has", |c| {
            small_write(c, armed);
            logged = c.status(armed).is_some_and(|s| s.last_log_index > last_index);
            logged || killed.elapsed() > APPEND_TIMEOUT
        });
        self.others.iter().for_each(|id| self.cluster.kill(*id));
        if reached || !logged {
            self.others.iter().for_each(|id| self.cluster.restart(*id));
            return reached;
        }
        self.cluster.pause(armed);
        self.others.iter().for_each(|id| self.cluster.restart(*id));
        let others = self.others;
        let reached = self.until("another leader", |c| {
            c.statuses().iter().any(|s| s.role == "leader" && others.contains(&s.node_id))
        });
        self.cluster.resume(armed);
        reached || self.until("it is ready", |c| ready(c, armed))
    }

    /// Another node comes back so far behind that the armed one, which leads, must send it a snapshot.
    fn serve(&mut self) -> bool {
        if self.lead() {
            return true;
        }
        let (armed, behind) = (self.armed, self.others[0]);
        if !leads(self.cluster, armed) {
            return false;
        }
        self.cluster.kill(behind);
        self.purge_beyond(behind, [armed, self.others[1]]);
        self.cluster.restart(behind);
        self.until("the node that was behind is ready", |c| ready(c, behind))
    }

    /// The node has exited or continued as expected, and has logged why.
    fn check(&mut self) {
        let log_since_start = self.log_since_start();
        if matches!(self.action, FailAction::Error(_, OnError::Continue)) {
            // Healed, so that the next case begins with a node that has no failpoint.
            wait::until("the node is still ready", PROGRESS_TIMEOUT, || ready(self.cluster, self.armed).then_some(()));
            assert!(self.cluster.terminate(self.armed).success(), "{}", tail(&self.log_since_start(), 30));
            return;
        }
        let status = self.cluster.wait_exit(self.armed);
        self.action.assert_exit(status, &log_since_start);
    }
}

fn ready(cluster: &Cluster, id: u64) -> bool {
    let response = cluster.client(id).response_timeout(RESPONSE_TIMEOUT).get("/_/ready");
    response.is_ok_and(|a| a.status == 200)
}

fn leads(cluster: &Cluster, id: u64) -> bool {
    cluster.status(id).is_some_and(|s| s.role == "leader")
}

fn small_write(cluster: &Cluster, id: u64) -> bool {
    let write = cluster.client(id).response_timeout(RESPONSE_TIMEOUT).put("/kv/failpoints", b"x");
    WriteOutcome::of(&write) == WriteOutcome::Acknowledged
}

/// Never true: there is always more to be written.
fn large_write(cluster: &Cluster, id: u64) -> bool {
    let value = vec![b'x'; LARGE_BYTES];
    let _ = cluster.client(id).response_timeout(RESPONSE_TIMEOUT).put("/kv/failpoints/large", &value);
    false
}
