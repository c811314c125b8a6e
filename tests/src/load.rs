//! A write load that records the outcome of each write. Every key is written only once, so a later write can't hide a
//! lost write, or a rejected write that was applied anyway.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::cluster::Cluster;
use crate::http::{Client, Failure, Outcome, Response};
use crate::{payload, wait};

/// The default delay between a writer's writes. It limits the work of verification, which reads every write from every
/// node.
const PACE: Duration = Duration::from_millis(20);
/// The delay for tests with many rounds, whose writes accumulate in one ledger.
const SLOW_PACE: Duration = Duration::from_millis(50);
const READERS_PER_NODE: usize = 8;
/// The response timeout, after which a writer tries another node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The outcome of a write, as the client knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    Acknowledged,
    Rejected,
    Unknown,
}

#[derive(Debug, Clone)]
pub struct WriteRecord {
    pub path: String,
    pub value: Vec<u8>,
    pub outcome: WriteOutcome,
}

/// All writes of a load.
#[derive(Debug, Default)]
pub struct Ledger {
    pub writes: Vec<WriteRecord>,
}

/// Writers that run until they are stopped. Dropping stops them too.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    writers: Vec<JoinHandle<Vec<WriteRecord>>>,
}

impl WriteOutcome {
    /// # Panics
    /// On a response that is neither success nor a problem document with an outcome.
    pub fn of(result: &Result<Response, Failure>) -> WriteOutcome {
        match result {
            Err(Failure::NotSent(_)) => WriteOutcome::Rejected,
            Err(Failure::Broken(_)) => WriteOutcome::Unknown,
            Ok(response) if response.is_success() => WriteOutcome::Acknowledged,
            Ok(response) => match response.problem_outcome() {
                Some(Outcome::Rejected) => WriteOutcome::Rejected,
                Some(Outcome::Unknown) => WriteOutcome::Unknown,
                None => panic!("neither a success nor a problem with an outcome: {response}"),
            },
        }
    }
}

impl Load {
    /// Writers with keys of their own, spread over the nodes. A writer whose node fails goes to the next.
    pub fn start(cluster: &Cluster, writers: usize, rng: &mut Rng) -> Load {
        Self::start_with(cluster, writers, PACE, payload::value, rng)
    }

    /// Writers of smaller values at a slower pace, for runs of many rounds.
    pub fn start_small(cluster: &Cluster, writers: usize, rng: &mut Rng) -> Load {
        Self::start_with(cluster, writers, SLOW_PACE, payload::small_value, rng)
    }

    fn start_with(
        cluster: &Cluster,
        writers: usize,
        pace: Duration,
        value: fn(&mut Rng) -> Vec<u8>,
        rng: &mut Rng,
    ) -> Load {
        let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let round = rng.u32(..);
        let writers = (0..writers).map(|number| {
            let writer = Writer {
                name: format!("load/{round:08x}/{number}"),
                addresses: cluster.addresses(),
                node: number,
                rng: rng.fork(),
                pace,
                value,
                stop: stop.clone(),
                acknowledged: acknowledged.clone(),
            };
            std::thread::spawn(move || writer.run())
        });
        Load { writers: writers.collect(), stop, acknowledged }
    }

    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Acquire)
    }

    /// Waits until this many more writes are acknowledged.
    #[track_caller]
    pub fn wait_for_more(&self, writes: u64, timeout: Duration) {
        let goal = self.acknowledged() + writes;
        wait::until(&format!("{writes} more writes are acknowledged"), timeout, || {
            let dead = self.writers.iter().any(|w| w.is_finished());
            assert!(!dead, "a writer ended before it was told to; its message is above");
            (self.acknowledged() >= goal).then_some(())
        });
    }

    /// Stops the writers after their current write.
    pub fn stop(mut self) -> Ledger {
        self.stop.store(true, Ordering::Release);
        let writers = std::mem::take(&mut self.writers);
        let writes = writers.into_iter().flat_map(|w| w.join().expect("the writer did not panic"));
        Ledger { writes: writes.collect() }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        for writer in self.writers.drain(..) {
            // The test fails already, or `stop` was called: a second panic would hide the first.
            let _ = writer.join();
        }
    }
}

struct Writer {
    name: String,
    addresses: Vec<SocketAddr>,
    node: usize,
    rng: Rng,
    pace: Duration,
    value: fn(&mut Rng) -> Vec<u8>,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
}

impl Writer {
    fn run(mut self) -> Vec<WriteRecord> {
        let mut writes = Vec::new();
        let mut client = self.connect();
        while !self.stop.load(Ordering::Acquire) {
            let started = Instant::now();
            let path = format!("/kv/{}/{}", self.name, writes.len());
            let value = (self.value)(&mut self.rng);
            let outcome = WriteOutcome::of(&client.put(&path, &value));
            writes.push(WriteRecord { path, value, outcome });
            if outcome == WriteOutcome::Acknowledged {
                self.acknowledged.fetch_add(1, Ordering::AcqRel);
            } else {
                self.node += 1;
                client = self.connect();
            }
            std::thread::sleep(self.pace.saturating_sub(started.elapsed()));
        }
        writes
    }

    fn connect(&self) -> Client {
        Client::new(self.addresses[self.node % self.addresses.len()]).response_timeout(RESPONSE_TIMEOUT)
    }
}

impl Ledger {
    pub fn count(&self, outcome: WriteOutcome) -> usize {
        self.writes.iter().filter(|w| w.outcome == outcome).count()
    }

    /// Returns a random sample of the writes, with replacement. It is empty if there are none.
    pub fn sample(&self, writes: usize, rng: &mut Rng) -> Ledger {
        let chosen = (0..writes).filter_map(|_| rng.choice(&self.writes).cloned());
        Ledger { writes: chosen.collect() }
    }

    /// Adds the writes of another load.
    pub fn extend(&mut self, other: Ledger) {
        self.writes.extend(other.writes);
    }

    /// Reads every key from every node. Acknowledged writes must be present and rejected ones absent. A write with an
    /// unknown outcome must be complete or absent, and the same on all nodes.
    #[track_caller]
    pub fn verify(&self, cluster: &Cluster) {
        self.verify_on(cluster, &cluster.ids().collect::<Vec<_>>());
    }

    /// Reads every key from these nodes.
    #[track_caller]
    pub fn verify_on(&self, cluster: &Cluster, nodes: &[u64]) {
        println!(
            "{} acknowledged, {} rejected, {} unknown",
            self.count(WriteOutcome::Acknowledged),
            self.count(WriteOutcome::Rejected),
            self.count(WriteOutcome::Unknown)
        );
        assert!(self.count(WriteOutcome::Acknowledged) > 0, "nothing was acknowledged: the load proves nothing");
        let share = self.writes.len().div_ceil(READERS_PER_NODE).max(1);
        let mismatches: Vec<String> = std::thread::scope(|scope| {
            let readers: Vec<_> = nodes
                .iter()
                .flat_map(|&id| self.writes.chunks(share).map(move |writes| (id, writes)))
                .map(|(id, writes)| scope.spawn(move || check(&mut cluster.client(id), id, writes)))
                .collect();
            readers.into_iter().flat_map(|r| r.join().expect("the reader did not panic")).collect()
        });
        assert!(
            mismatches.is_empty(),
            "{} wrong reads, the first: {:#?}",
            mismatches.len(),
            &mismatches[..mismatches.len().min(10)]
        );
    }
}

fn check(client: &mut Client, node: u64, writes: &[WriteRecord]) -> Vec<String> {
    let mut mismatches = Vec::new();
    for WriteRecord { path, value, outcome } in writes {
        let response = client.get(path).unwrap_or_else(|e| panic!("GET {path} on node {node}: {e:?}"));
        let is_present = match response.status {
            200 => response.body == *value,
            404 => false,
            _ => panic!("GET {path} on node {node}: {response}"),
        };
        let is_consistent = match (outcome, response.status) {
            (WriteOutcome::Acknowledged, _) => is_present,
            (WriteOutcome::Rejected, status) => status == 404,
            (WriteOutcome::Unknown, status) => status == 404 || is_present,
        };
        if !is_consistent {
            mismatches.push(format!("{outcome:?} write of {} bytes, node {node}, {path}: {response}", value.len()));
        }
    }
    mismatches
}
