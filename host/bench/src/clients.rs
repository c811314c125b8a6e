//! Load generation: closed-loop clients, which wait for each response, or an open loop at a fixed rate. All run on one
//! thread. `direct.rs`, `batched.rs` and `etcd.rs` implement the protocols.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use tokio::task::JoinSet;

use super::batched::Batched;
use super::direct::{self, Direct};
use super::etcd::Etcd;
use super::tally::{Operation, Tally};
use super::workload::Workload;
use raftlet_client::Url;

/// Pause of a client after a failure, so that a dead node isn't hammered.
const FAILURE_PAUSE: Duration = Duration::from_millis(50);
/// How often the open loop looks at the clock.
const OFFER_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum number of open-loop requests in flight.
const IN_FLIGHT_MAX: usize = 100_000;

/// Generates the idempotency keys for `--retry` with `--client direct`. The Rust client generates its own.
#[derive(Debug, Clone, Copy)]
pub struct Retry {
    /// Random for each run. Reusing an earlier run's keys would only measure replays.
    pub run: u64,
}

impl Retry {
    /// How long an operation is retried. Longer than a request timeout plus an election, so that only a lasting loss of
    /// quorum causes an error.
    pub const TIMEOUT: Duration = Duration::from_secs(60);

    /// The idempotency key of an operation.
    pub fn key(self, op: u64) -> String {
        format!("bench-{:016x}-{op}", self.run)
    }
}

/// Why a request failed.
#[derive(Debug)]
pub enum RequestError {
    /// The cluster was overloaded (503) and didn't apply the request.
    Rejection(String),
    Other(anyhow::Error),
}

impl RequestError {
    /// Adds a description of the request to the error.
    pub fn context(self, what: impl FnOnce() -> String) -> RequestError {
        match self {
            RequestError::Rejection(reason) => RequestError::Rejection(format!("{}: {reason}", what())),
            RequestError::Other(error) => RequestError::Other(error.context(what())),
        }
    }

    fn into_error(self) -> anyhow::Error {
        match self {
            RequestError::Rejection(reason) => anyhow!(reason),
            RequestError::Other(error) => error,
        }
    }
}

impl From<anyhow::Error> for RequestError {
    fn from(error: anyhow::Error) -> RequestError {
        RequestError::Other(error)
    }
}

/// How a request is sent.
enum Sender {
    Direct(Box<Direct>),
    Batched(Box<Batched>),
    Etcd(Box<Etcd>),
}

/// The protocol, with the number of connections per node if clients share them.
#[derive(Debug, Clone, Copy)]
pub enum Transport {
    Direct,
    Batched { connections: usize },
    Etcd { connections: usize },
}

/// One client and what it knows to be written.
pub struct Client {
    sender: Sender,
    workload: Workload,
    /// The operations whose writes were acknowledged to this client.
    written: Vec<u64>,
}

impl Sender {
    async fn write(&mut self, ops: Range<u64>, tally: &Tally) -> Result<(), RequestError> {
        match self {
            // It has no bulk form: the caller gives it one at a time.
            Sender::Direct(direct) => direct.write(ops.start, tally).await,
            Sender::Batched(batched) => batched.write(ops).await,
            Sender::Etcd(etcd) => etcd.write(ops).await,
        }
    }

    async fn read(&mut self, op: u64, tally: &Tally) -> Result<(), RequestError> {
        match self {
            Sender::Direct(direct) => direct.read(op, tally).await,
            Sender::Batched(batched) => batched.read(op).await,
            Sender::Etcd(etcd) => etcd.read(op).await,
        }
    }

    /// Another sender on the same connections, or `None` if they can't be shared.
    fn share(&self) -> Option<Sender> {
        match self {
            Sender::Direct(_) => None,
            Sender::Batched(batched) => Some(Sender::Batched(batched.clone())),
            Sender::Etcd(etcd) => Some(Sender::Etcd(etcd.clone())),
        }
    }
}

impl Client {
    /// Creates `count` clients, spread round-robin over the URLs. Fails if a node is unreachable.
    pub async fn connect_all(
        urls: &[Url],
        count: usize,
        transport: Transport,
        workload: Workload,
        retry: Option<Retry>,
    ) -> anyhow::Result<Vec<Client>> {
        let mut first = Vec::with_capacity(count);
        let mut rotated: VecDeque<Url> = urls.iter().cloned().collect();
        let running = |url: &Url| format!("is the cluster running at {url}?");
        match transport {
            Transport::Direct => {
                for _ in 0..count {
                    let direct = Direct::connect(rotated.clone(), workload, retry).await;
                    first.push(Sender::Direct(Box::new(direct.with_context(|| running(&rotated[0]))?)));
                    rotated.rotate_left(1);
                }
            }
            Transport::Batched { connections } => {
                for url in urls {
                    direct::connect(url).await.with_context(|| running(url))?;
                }
                first.push(Sender::Batched(Box::new(Batched::new(urls, connections, workload, retry)?)));
            }
            Transport::Etcd { connections } => {
                let all = Etcd::connect_all(urls, connections, workload).await.context("is etcd running there?")?;
                first.extend(all.into_iter().map(|etcd| Sender::Etcd(Box::new(etcd))));
            }
        }
        let shared = first.len();
        for index in shared..count {
            first.push(first[index % shared].share().expect("only these are fewer than clients"));
        }
        first.truncate(count);
        Ok(first.into_iter().map(|sender| Client { sender, workload, written: Vec::new() }).collect())
    }

    /// Takes operations until none is left.
    async fn run(mut self, tally: Rc<Tally>) -> Client {
        while let Some(ops) = tally.take() {
            let started = Instant::now();
            let op = ops.start;
            let (operation, done) = if self.workload.reads(op) && !self.written.is_empty() {
                let earlier = self.written[self.workload.pick(op, self.written.len())];
                (Operation::Read, self.sender.read(earlier, &tally).await)
            } else {
                let done = self.sender.write(ops.clone(), &tally).await;
                if done.is_ok() {
                    self.written.extend(ops.clone());
                }
                (Operation::Write, done)
            };
            record(operation, done, ops.end - ops.start, started, &tally).await;
        }
        self
    }

    /// Reads back each of `ops` and compares.
    async fn verify(mut self, ops: Rc<Vec<u64>>, tally: Rc<Tally>) -> Client {
        for op in ops.iter() {
            let started = Instant::now();
            let done = self.sender.read(*op, &tally).await;
            record(Operation::Read, done, 1, started, &tally).await;
        }
        self
    }
}

async fn record(operation: Operation, done: Result<(), RequestError>, ops: u64, started: Instant, tally: &Tally) {
    match done {
        Ok(()) => tally.succeeded(operation, ops, started.elapsed()),
        Err(failed) => {
            tally.failed(ops, &failed.into_error());
            tokio::time::sleep(FAILURE_PAUSE).await;
        }
    }
}

/// Lets all clients work until the tally's operations are done. Must run in a `LocalSet`.
pub async fn run_closed_loop(clients: Vec<Client>, tally: &Rc<Tally>) -> anyhow::Result<Vec<Client>> {
    join_clients(clients.into_iter().map(|client| client.run(tally.clone()))).await
}

/// Sends `rate` write requests per second without waiting for responses. Latency is measured from the scheduled send
/// time, which avoids coordinated omission. Must run in a `LocalSet`.
pub async fn run_open_loop(clients: Vec<Client>, rate: u64, tally: &Rc<Tally>) -> anyhow::Result<Vec<Client>> {
    let started = Instant::now();
    let mut requests = JoinSet::new();
    let mut offered: u64 = 0;
    let mut over = false;
    while !over {
        let due = (started.elapsed().as_secs_f64() * rate as f64) as u64 + 1;
        while offered < due && !over {
            let Some(ops) = tally.take() else {
                over = true;
                break;
            };
            let was_due = started + Duration::from_secs_f64(offered as f64 / rate as f64);
            let index = (offered % clients.len() as u64) as usize;
            offered += 1;
            if requests.len() >= IN_FLIGHT_MAX {
                // As a client library would: its memory is bounded.
                tally.rejected(ops.end - ops.start);
                continue;
            }
            let mut sender = clients[index].sender.share().context("each request has to share connections")?;
            let tally = tally.clone();
            requests.spawn_local(async move {
                let count = ops.end - ops.start;
                match sender.write(ops, &tally).await {
                    Ok(()) => tally.succeeded(Operation::Write, count, was_due.elapsed()),
                    Err(RequestError::Rejection(_)) => tally.rejected(count),
                    Err(RequestError::Other(error)) => tally.failed(count, &error),
                }
            });
        }
        while requests.try_join_next().is_some() {}
        tokio::time::sleep(OFFER_INTERVAL).await;
    }
    while let Some(done) = requests.join_next().await {
        done.context("a request panicked")?;
    }
    Ok(clients)
}

/// How many writes were acknowledged to these clients.
pub fn written(clients: &[Client]) -> u64 {
    clients.iter().map(|client| client.written.len() as u64).sum()
}

/// The retries of the shared Rust client. Those of direct clients are counted in the tally.
pub fn shared_retries(clients: &[Client]) -> u64 {
    match clients.first().map(|client| &client.sender) {
        Some(Sender::Batched(batched)) => batched.retries(),
        _ => 0,
    }
}

/// Reads back every written key. Each client verifies another client's writes, so that reads tend to use another
/// connection. Must run in a `LocalSet`.
pub async fn verify_all(mut clients: Vec<Client>, tally: &Rc<Tally>) -> anyhow::Result<()> {
    let mut written: Vec<_> = clients.iter_mut().map(|client| Rc::new(std::mem::take(&mut client.written))).collect();
    written.rotate_left(1);
    join_clients(clients.into_iter().zip(written).map(|(client, ops)| client.verify(ops, tally.clone()))).await?;
    Ok(())
}

async fn join_clients(
    work: impl Iterator<Item = impl Future<Output = Client> + 'static>,
) -> anyhow::Result<Vec<Client>> {
    let mut tasks = JoinSet::new();
    for client in work {
        tasks.spawn_local(client);
    }
    let mut clients = Vec::with_capacity(tasks.len());
    while let Some(client) = tasks.join_next().await {
        clients.push(client.context("a client panicked")?);
    }
    Ok(clients)
}
