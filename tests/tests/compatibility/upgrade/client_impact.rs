//! What clients without retries notice during a rolling upgrade, compared with a rolling restart. The operator stops
//! each node in turn, replaces its binary, and waits until it is ready.

use std::collections::BTreeSet;
use std::time::Duration;

use fastrand::Rng;
use raftlet_tests::cluster::Options;
use raftlet_tests::steady_load::SteadyLoad;
use raftlet_tests::{Cluster, WriteOutcome, released, seed, wait};

use super::{Release, length};

const NODES: u64 = 3;
const VALUE_BYTES: usize = 256;
/// A round takes about so long.
const ROUND: Duration = Duration::from_secs(15);
/// Acknowledged after each node, so that its clients are back before the next one goes.
const WRITES_BETWEEN_NODES: usize = 500;
/// As the host's `LAST_REQUEST`.
const LAST_REQUEST: Duration = Duration::from_millis(300);
/// Errors that a restart causes only if a request arrives at the wrong moment.
const BY_CHANCE: [&str; 3] = ["no-leader", "shutting-down", "timeout"];
const PROGRESS_TIMEOUT: Duration = raftlet_tests::wait::LONG;

/// The responses that clients got during some rounds.
#[derive(Debug, Default)]
struct Outcomes {
    acknowledged: usize,
    rejected: usize,
    unknown: usize,
    reads: usize,
    slowest: Duration,
    /// The errors with an unknown outcome whose clients hadn't been idle.
    unknown_errors: Vec<String>,
    /// The types of the problem documents.
    problems: BTreeSet<String>,
}

#[test]
fn an_upgrade_causes_no_other_errors_than_a_restart() {
    use Release::{New, Old};
    if !released::can_run() {
        return;
    }
    let mut rng = seed::rng("the_cost_of_an_upgrade");
    // Upgrade, downgrade and upgrade again; and restarts with either binary.
    let steps = [(Old, Old), (Old, New), (New, New), (New, Old), (Old, New)];
    let steps = if length().is_some() { &steps[..] } else { &steps[1..4] };
    let (clients, times) = match length() {
        None => (20, 1),
        Some(length) => (50, (length.as_secs() / (ROUND.as_secs() * steps.len() as u64)).max(1)),
    };
    let mut outcomes: Vec<Outcomes> = steps.iter().map(|_| Outcomes::default()).collect();
    for _ in 0..times {
        let mut cluster = Cluster::start_with(NODES, Options { binary: Some(Old.binary()), ..Options::default() });
        let load = SteadyLoad::start(&cluster, clients, VALUE_BYTES, &mut rng);
        for ((_, to), outcomes) in steps.iter().zip(&mut outcomes) {
            round(&mut cluster, &load, *to, outcomes, &mut rng);
        }
        let expected = load.stop();
        cluster.wait_converged();
        expected.verify(&cluster);
        cluster.wait_converged();
    }
    println!("{clients} clients, {NODES} nodes, one after the other replaced or restarted, {times} times");
    println!("from  to   writes  rejected  unknown  unanswered reads  slowest write");
    for ((from, to), outcomes) in steps.iter().zip(&outcomes) {
        let Outcomes { acknowledged, rejected, unknown, reads, slowest, .. } = outcomes;
        println!("{from:?}   {to:?}  {acknowledged:6}  {rejected:8}  {unknown:7}  {reads:16}  {slowest:.0?}");
    }
    for ((from, to), outcomes) in steps.iter().zip(&outcomes) {
        // On a busy machine a write may take longer than its node waits.
        let unanswered: Vec<_> =
            outcomes.unknown_errors.iter().filter(|error| !error.contains("/_/problems/timeout")).collect();
        assert!(unanswered.is_empty(), "from the {from:?} to the {to:?} binary: {unanswered:#?}");
    }
    let problems = |is_upgrade: bool| {
        let rounds = steps.iter().zip(&outcomes).filter(|((from, to), _)| (from != to) == is_upgrade);
        BTreeSet::from_iter(rounds.flat_map(|(_, outcomes)| &outcomes.problems).map(String::as_str))
    };
    let (upgrade, restart) = (problems(true), problems(false));
    let only_upgrade = Vec::from_iter(upgrade.difference(&restart).filter(|problem| !BY_CHANCE.contains(problem)));
    assert!(only_upgrade.is_empty(), "only the upgrade caused {only_upgrade:?}; the restart caused {restart:?}");
}

/// All nodes, in any order.
fn round(cluster: &mut Cluster, load: &SteadyLoad, to: Release, outcomes: &mut Outcomes, rng: &mut Rng) {
    let mut order: Vec<u64> = cluster.ids().collect();
    rng.shuffle(&mut order);
    for id in order {
        let status = cluster.terminate(id);
        assert!(status.success(), "SIGTERM ended node {id} with {status}");
        cluster.set_binary(id, &to.binary());
        cluster.restart(id);
        cluster.wait_ready(id);
        let goal = outcomes.acknowledged + WRITES_BETWEEN_NODES;
        wait::until("the clients write", PROGRESS_TIMEOUT, || {
            outcomes.add(load);
            (outcomes.acknowledged >= goal).then_some(())
        });
    }
}

impl Outcomes {
    fn add(&mut self, load: &SteadyLoad) {
        let stats = load.take();
        self.acknowledged += stats.latencies.len();
        self.slowest = stats.latencies.into_iter().fold(self.slowest, Duration::max);
        for failure in stats.failures {
            self.problems.extend(failure.problem);
            match failure.outcome {
                Some(WriteOutcome::Unknown) => self.unknown += 1,
                Some(_) => self.rejected += 1,
                None => self.reads += 1,
            }
            // On a busy machine a client may be silent for longer than a node that stops waits for it.
            if failure.outcome == Some(WriteOutcome::Unknown) && failure.idle < LAST_REQUEST {
                self.unknown_errors.push(failure.description);
            }
        }
    }
}
