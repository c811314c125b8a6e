//! A continuous load on a bounded set of keys, for soak tests; its own memory use stays constant. Each client is the
//! only writer of its keys and numbers its writes, so each key must hold the last acknowledged number. After a write
//! with an unknown outcome, the key is retired with both possible values, and replaced.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use fastrand::Rng;
use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::http::{Client, Response};
use crate::load::WriteOutcome;

/// Keys that one client writes in turn.
const KEYS: usize = 64;
/// One request in so many is a read that must find the client's last write.
const READ_EVERY: usize = 10;
/// A client that went to another node tries its own again after so many requests: else all would end up on one.
const FAILOVER_REQUESTS: usize = 200;
/// The delay after a failed connection, which would otherwise be retried in a busy loop.
const PAUSE: Duration = Duration::from_millis(20);

/// A request that got a response that a healthy cluster wouldn't give.
#[derive(Debug, Clone)]
pub struct FailedRequest {
    pub started: Instant,
    pub ended: Instant,
    /// From the last response on this connection to the failure.
    pub idle: Duration,
    /// The outcome of a write.
    pub outcome: Option<WriteOutcome>,
    /// The type of the response's problem document.
    pub problem: Option<String>,
    pub description: String,
}

/// The counts since the last call.
#[derive(Debug, Default)]
pub struct LoadStats {
    /// The latencies of the acknowledged writes.
    pub latencies: Vec<Duration>,
    pub failures: Vec<FailedRequest>,
}

/// What one key may hold.
#[derive(Debug, Clone)]
struct ExpectedValue {
    path: String,
    /// The number of the last acknowledged write. None: nothing may be there.
    acknowledged: Option<u64>,
    /// The number of one later write whose outcome is unknown.
    unknown: Option<u64>,
}

#[derive(Debug)]
pub struct SteadyLoad {
    stop: Arc<AtomicBool>,
    stats: Arc<Mutex<LoadStats>>,
    clients: Vec<JoinHandle<Vec<ExpectedValue>>>,
}

/// What all keys must hold, once the load has stopped.
#[derive(Debug)]
pub struct Expected(Vec<ExpectedValue>);

struct Worker {
    number: usize,
    value_bytes: usize,
    addresses: Vec<SocketAddr>,
    at: usize,
    stop: Arc<AtomicBool>,
    stats: Arc<Mutex<LoadStats>>,
    /// When it connected, or received its last response.
    last_response: Instant,
    retired: Vec<ExpectedValue>,
}

impl SteadyLoad {
    /// Closed-loop clients, spread over the nodes.
    pub fn start(cluster: &Cluster, clients: usize, value_bytes: usize, rng: &mut Rng) -> SteadyLoad {
        let (stop, stats) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(LoadStats::default())));
        let start = |number| {
            let worker = Worker {
                number,
                value_bytes,
                addresses: cluster.addresses(),
                at: number,
                stop: stop.clone(),
                stats: stats.clone(),
                last_response: Instant::now(),
                retired: Vec::new(),
            };
            let rng = rng.fork();
            std::thread::spawn(move || worker.run(rng))
        };
        let clients = (0..clients).map(start).collect();
        SteadyLoad { stop, stats, clients }
    }

    /// Takes what was counted since the last call.
    ///
    /// # Panics
    /// If a client has ended before it was told to: it read something wrong.
    #[track_caller]
    pub fn take(&self) -> LoadStats {
        assert!(!self.clients.iter().any(JoinHandle::is_finished), "a client ended early; its message is above");
        std::mem::take(&mut self.stats.lock())
    }

    pub fn stop(mut self) -> Expected {
        self.stop.store(true, Ordering::Release);
        let clients = std::mem::take(&mut self.clients);
        Expected(clients.into_iter().flat_map(|c| c.join().expect("the client did not panic")).collect())
    }
}

impl Drop for SteadyLoad {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        for client in self.clients.drain(..) {
            // The test fails already, or `stop` was called.
            let _ = client.join();
        }
    }
}

impl Worker {
    fn run(mut self, mut rng: Rng) -> Vec<ExpectedValue> {
        let mut keys: Vec<ExpectedValue> = (0..KEYS).map(|slot| self.key(slot, 0)).collect();
        let mut client = self.connect();
        let (mut number, mut failover_requests) = (0, 0);
        while !self.stop.load(Ordering::Acquire) {
            let slot = rng.usize(0..KEYS);
            let healthy = if rng.usize(0..READ_EVERY) == 0 {
                self.read(&mut client, &keys[slot])
            } else {
                number += 1;
                let outcome = self.write(&mut client, &keys[slot].path, number);
                match outcome {
                    WriteOutcome::Acknowledged => keys[slot].acknowledged = Some(number),
                    WriteOutcome::Rejected => {}
                    WriteOutcome::Unknown => {
                        let replaced = std::mem::replace(&mut keys[slot], self.key(slot, number));
                        self.retired.push(ExpectedValue { unknown: Some(number), ..replaced });
                    }
                }
                outcome == WriteOutcome::Acknowledged
            };
            self.last_response = Instant::now();
            failover_requests += usize::from(self.at != self.number);
            if !healthy {
                self.at += 1;
                std::thread::sleep(PAUSE);
                client = self.connect();
            } else if failover_requests > FAILOVER_REQUESTS {
                (self.at, failover_requests) = (self.number, 0);
                client = self.connect();
            }
        }
        keys.extend(self.retired);
        keys
    }

    fn key(&self, slot: usize, since: u64) -> ExpectedValue {
        let path = format!("/kv/steady/{}/{slot}/{since}", self.number);
        ExpectedValue { path, acknowledged: None, unknown: None }
    }

    fn connect(&self) -> Client {
        Client::new(self.addresses[self.at % self.addresses.len()]).response_timeout(crate::wait::blocking())
    }

    fn write(&self, client: &mut Client, path: &str, number: u64) -> WriteOutcome {
        let value = value(path, number, self.value_bytes);
        let started = Instant::now();
        let result = client.put(path, &value);
        let outcome = WriteOutcome::of(&result);
        let mut stats = self.stats.lock();
        if outcome == WriteOutcome::Acknowledged {
            stats.latencies.push(started.elapsed());
        } else {
            stats.failures.push(self.failure(started, Some(outcome), &format!("{outcome:?} PUT {path}"), result));
        }
        outcome
    }

    fn failure(
        &self,
        started: Instant,
        outcome: Option<WriteOutcome>,
        request: &str,
        result: Result<Response, crate::http::Failure>,
    ) -> FailedRequest {
        let problem = result.as_ref().ok().and_then(Response::problem);
        let description = format!("{request}: {}", describe(result));
        FailedRequest {
            started,
            ended: Instant::now(),
            idle: self.last_response.elapsed(),
            outcome,
            problem,
            description,
        }
    }

    /// Returns false if the node didn't respond.
    fn read(&self, client: &mut Client, key: &ExpectedValue) -> bool {
        let started = Instant::now();
        let result = client.get(&key.path);
        if let Ok(response) = &result
            && matches!(response.status, 200 | 404)
        {
            let mismatch = key.mismatch(response);
            assert!(mismatch.is_none(), "{}", mismatch.unwrap_or_default());
            return true;
        }
        let failure = self.failure(started, None, &format!("GET {}", key.path), result);
        self.stats.lock().failures.push(failure);
        false
    }
}

impl ExpectedValue {
    /// Describes what is wrong with a node's response to a read of this key.
    fn mismatch(&self, response: &Response) -> Option<String> {
        let is = |number| response.status == 200 && response.body == value(&self.path, number, response.body.len());
        let is_consistent = match (self.acknowledged, self.unknown) {
            (None, None) => response.status == 404,
            (None, Some(unknown)) => response.status == 404 || is(unknown),
            (Some(acknowledged), None) => is(acknowledged),
            (Some(acknowledged), Some(unknown)) => is(acknowledged) || is(unknown),
        };
        (!is_consistent).then(|| format!("{self:?} must be found, but: {response}"))
    }
}

impl Expected {
    /// Reads every key from every node.
    #[track_caller]
    pub fn verify(&self, cluster: &Cluster) {
        let mismatches: Vec<String> = std::thread::scope(|scope| {
            let readers: Vec<_> =
                cluster.ids().map(|id| scope.spawn(move || self.mismatches_on(cluster.client(id)))).collect();
            readers.into_iter().flat_map(|r| r.join().expect("the reader did not panic")).collect()
        });
        assert!(
            mismatches.is_empty(),
            "{} wrong reads, the first: {:#?}",
            mismatches.len(),
            &mismatches[..mismatches.len().min(10)]
        );
    }

    fn mismatches_on(&self, mut client: Client) -> Vec<String> {
        let read = |expected: &ExpectedValue| match client.get(&expected.path) {
            Ok(response) => expected.mismatch(&response),
            Err(e) => Some(format!("GET {}: {e:?}", expected.path)),
        };
        self.0.iter().filter_map(read).collect()
    }
}

fn describe(result: Result<Response, crate::http::Failure>) -> String {
    result.map_or_else(|e| format!("{e:?}"), |r| r.to_string())
}

/// A value that identifies its write, padded to `bytes`.
fn value(path: &str, number: u64, bytes: usize) -> Vec<u8> {
    let mut value = format!("{path}={number};").into_bytes();
    value.resize(value.len().max(bytes), b'.');
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(status: u16, body: Vec<u8>) -> Response {
        Response { status, headers: Vec::new(), body }
    }

    #[test]
    fn read_returns_last_acknowledged_or_later_unknown_write() {
        let expected = |acknowledged, unknown| ExpectedValue { path: "/kv/a".into(), acknowledged, unknown };
        let is = |number| found(200, value("/kv/a", number, 100));
        let none = || found(404, Vec::new());
        assert_eq!(expected(Some(3), None).mismatch(&is(3)), None);
        assert!(expected(Some(3), None).mismatch(&is(2)).is_some(), "an older write");
        assert!(expected(Some(3), None).mismatch(&none()).is_some(), "a lost one");
        assert!(expected(None, None).mismatch(&is(1)).is_some(), "a rejected one");
        for allowed in [is(3), is(4)] {
            assert_eq!(expected(Some(3), Some(4)).mismatch(&allowed), None);
        }
        assert!(expected(Some(3), Some(4)).mismatch(&is(2)).is_some());
        assert_eq!(expected(None, Some(4)).mismatch(&none()), None);
        assert!(expected(None, Some(4)).mismatch(&is(3)).is_some());
        let mut altered = is(3);
        altered.body[90] = b'!';
        assert!(expected(Some(3), None).mismatch(&altered).is_some(), "a flipped byte");
    }
}
