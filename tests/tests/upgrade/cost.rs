//! What clients without retries notice during a rolling upgrade, compared with a rolling restart. The operator stops
//! each node in turn, replaces its binary, and waits until it is ready.

use std::time::Duration;

use fastrand::Rng;
use raftlet_tests::cluster::Options;
use raftlet_tests::steady::Steady;
use raftlet_tests::{Cluster, Fate, released, seed, wait};

use super::{Release, length};

const NODES: u64 = 3;
const VALUE_BYTES: usize = 256;
/// A round takes about so long.
const ROUND: Duration = Duration::from_secs(15);
/// Acknowledged after each node, so that its clients are back before the next one goes.
const BETWEEN: usize = 500;
/// As the host's `LAST_REQUEST`.
const LAST_REQUEST: Duration = Duration::from_millis(300);
const PROGRESS_WITHIN: Duration = raftlet_tests::wait::LONG;

/// The responses that clients got during some rounds.
#[derive(Debug, Default)]
struct Told {
    acknowledged: usize,
    rejected: usize,
    unknown: usize,
    reads: usize,
    slowest: Duration,
    /// The errors with an unknown outcome whose clients hadn't been idle.
    what: Vec<String>,
}

#[test]
fn clients_notice_an_upgrade_no_more_than_a_restart() {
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
    let mut told: Vec<Told> = steps.iter().map(|_| Told::default()).collect();
    for _ in 0..times {
        let mut cluster = Cluster::start_with(NODES, Options { program: Some(Old.program()), ..Options::default() });
        let load = Steady::start(&cluster, clients, VALUE_BYTES, &mut rng);
        for ((_, to), told) in steps.iter().zip(&mut told) {
            round(&mut cluster, &load, *to, told, &mut rng);
        }
        let expected = load.stop();
        cluster.wait_converged();
        expected.verify(&cluster);
        cluster.wait_converged();
    }
    println!("{clients} clients, {NODES} nodes, one after the other replaced or restarted, {times} times");
    println!("from  to   writes  rejected  unknown  unanswered reads  slowest write");
    for ((from, to), told) in steps.iter().zip(&told) {
        let Told { acknowledged, rejected, unknown, reads, slowest, .. } = told;
        println!("{from:?}   {to:?}  {acknowledged:6}  {rejected:8}  {unknown:7}  {reads:16}  {slowest:.0?}");
    }
    for ((from, to), told) in steps.iter().zip(&told) {
        // On a busy machine a write may take longer than its node waits.
        let unanswered: Vec<_> = told.what.iter().filter(|what| !what.contains("/_/problems/timeout")).collect();
        assert!(unanswered.is_empty(), "from the {from:?} program to the {to:?} one: {unanswered:#?}");
    }
}

/// All nodes, in any order.
fn round(cluster: &mut Cluster, load: &Steady, to: Release, told: &mut Told, rng: &mut Rng) {
    let mut order: Vec<u64> = cluster.ids().collect();
    rng.shuffle(&mut order);
    for id in order {
        let status = cluster.terminate(id);
        assert!(status.success(), "SIGTERM ended node {id} with {status}");
        cluster.set_program(id, &to.program());
        cluster.restart(id);
        cluster.wait_ready(id);
        let goal = told.acknowledged + BETWEEN;
        wait::until("the clients write", PROGRESS_WITHIN, || {
            told.add(load);
            (told.acknowledged >= goal).then_some(())
        });
    }
}

impl Told {
    fn add(&mut self, load: &Steady) {
        let tally = load.take();
        self.acknowledged += tally.latencies.len();
        self.slowest = tally.latencies.into_iter().fold(self.slowest, Duration::max);
        for trouble in tally.troubles {
            match trouble.fate {
                Some(Fate::Unknown) => self.unknown += 1,
                Some(_) => self.rejected += 1,
                None => self.reads += 1,
            }
            // On a busy machine a client may be silent for longer than a node that stops waits for it.
            if trouble.fate == Some(Fate::Unknown) && trouble.silence < LAST_REQUEST {
                self.what.push(trouble.what);
            }
        }
    }
}
