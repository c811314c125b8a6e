//! A follower's connection to the leader, for forwarded batches and read-index requests. It is opened on demand.
//!
//! This file never resends a batch that it has written to a connection, because the leader may have logged it. If the
//! connection breaks, the next one begins with a list of the unconfirmed batches, and the leader rejects those that it
//! didn't receive (`received.rs`). Only then does the batcher retry them.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use std::sync::{Mutex as StdMutex, MutexGuard};
use tokio::sync::{Mutex, Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::Leader;
use crate::entries::disk_space::Disks;
use crate::entries::in_flight::InFlightProposals;
use crate::entries::received::{SENT_MAX, Sent};
use crate::network::Peers;
use crate::network::message::{Forward, Message};
use crate::network::{FrameReader, FrameWriter, Outgoing};
use raftlet_entry::{FIRST_LEVEL, NodeId};
use raftlet_metrics::PeerMetrics;
use raftlet_platform::limit;

/// Capacity of the send queue. When it is full, batches wait in the batcher.
const WAITING_MAX: usize = 256;
/// Delay between attempts to connect to the leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Interval between pings. Forwarded batches get no response, so traffic doesn't prove that the connection is alive.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The connection is closed after this long without a message from the leader, because a lost link sends no reset.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to try to reopen a broken connection. After that there is a new leader, or the clients have timed out.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

type Rounds = Arc<StdMutex<HashMap<u64, oneshot::Sender<Option<u64>>>>>;

/// The latest batches that were written to a connection. Each may have been logged or lost.
///
/// A rejected one is `None` and keeps its place, as it does in the record of a leader before 0.5.0. So this node never asks
/// about a batch that such a leader has evicted, and would report as missing.
#[derive(Clone, Default)]
struct Unconfirmed(Arc<StdMutex<VecDeque<Option<Sent>>>>);

pub struct Forwarder {
    peers: Arc<Peers>,
    in_flight: Arc<InFlightProposals>,
    disks: Arc<Disks>,
    connection: Mutex<Option<Connection>>,
    round: AtomicU64,
    unconfirmed: Unconfirmed,
    disconnected: Arc<Notify>,
}

struct Connection {
    to: NodeId,
    /// The newest term in which the connection was used.
    term: u64,
    out: mpsc::Sender<Message>,
    rounds: Rounds,
    tasks: JoinSet<()>,
}

/// The send queue. Messages that are still in it when the connection ends were certainly never sent.
struct Queue {
    waiting: mpsc::Receiver<Message>,
    rounds: Rounds,
    in_flight: Arc<InFlightProposals>,
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.waiting.close();
        while let Ok(message) = self.waiting.try_recv() {
            if let Message::Forward(forward) = message {
                raftlet_platform::reached("forward.never-sent");
                self.in_flight.rejected(forward.id.sequence, forward.term);
            }
        }
        // Fail the pending read-index requests immediately.
        self.rounds.lock().expect("no code panics under this lock").clear();
    }
}

/// Unregisters a read-index request when dropped.
struct Round<'a>(&'a Rounds, u64);

impl Drop for Round<'_> {
    fn drop(&mut self) {
        self.0.lock().expect("no code panics under this lock").remove(&self.1);
    }
}

impl Unconfirmed {
    fn add(&self, batch: Sent) {
        let mut sent = self.lock();
        if sent.len() == limit!(SENT_MAX) {
            sent.pop_front();
        }
        sent.push_back(Some(batch));
    }

    fn remove(&self, (term, sequence): (u64, u64)) {
        for sent in self.lock().iter_mut() {
            sent.take_if(|(of, _, number)| (*of, *number) == (term, sequence));
        }
    }

    /// Returns the batches for this term. The term rule resolves the others.
    fn of(&self, term: u64) -> Vec<Sent> {
        self.lock().iter().flatten().copied().filter(|(of, ..)| *of == term).collect()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Option<Sent>>> {
        self.0.lock().expect("no code panics under this lock")
    }
}

impl Forwarder {
    pub fn new(peers: Arc<Peers>, in_flight: Arc<InFlightProposals>, disks: Arc<Disks>) -> Self {
        let (connection, round, unconfirmed, disconnected) = Default::default();
        Forwarder { peers, in_flight, disks, connection, round, unconfirmed, disconnected }
    }

    /// Reopens a connection that broke while batches were in flight. Otherwise their fate would stay unknown until the
    /// next batch is sent. Runs forever.
    pub async fn reconnect(&self, mut leader: watch::Receiver<Option<Leader>>) {
        loop {
            self.disconnected.notified().await;
            let until = Instant::now() + RECONNECT_TIMEOUT;
            while Instant::now() < until {
                let now = *leader.borrow_and_update();
                let Some(to) = now.filter(|to| !to.local && !self.unconfirmed.of(to.term).is_empty()) else { break };
                if self.connect(to).await.is_ok() {
                    break;
                }
                let _ = timeout(RETRY_DELAY, leader.changed()).await;
            }
        }
    }

    /// Queues a message for the leader. Returns false if the leader changed before the message could be queued.
    pub async fn send(&self, to: Leader, message: Message, watch: &mut watch::Receiver<Option<Leader>>) -> bool {
        loop {
            if let Ok((out, _)) = self.connect(to).await
                && let Ok(slot) = out.reserve_owned().await
            {
                slot.send(message);
                return true;
            }
            // The leader is unreachable, or the connection broke before the message was queued.
            if timeout(RETRY_DELAY, watch.changed()).await.is_ok() {
                return false;
            }
        }
    }

    /// Requests a read index. Returns `None` if the leader changed, is unreachable, or can't confirm its leadership.
    /// For `term`, see [`Message::ReadIndex`].
    pub async fn read_index(
        &self,
        to: Leader,
        term: Option<u64>,
        watch: &mut watch::Receiver<Option<Leader>>,
    ) -> Option<u64> {
        let (out, rounds) = self.connect(to).await.ok()?;
        let round = self.round.fetch_add(1, Relaxed);
        let (responder, response) = oneshot::channel();
        rounds.lock().expect("no code panics under this lock").insert(round, responder);
        let _registration = Round(&rounds, round);
        out.send(Message::ReadIndex { round, term }).await.ok()?;
        tokio::select! {
            index = response => index.ok().flatten(),
            _ = watch.changed() => None,
            () = out.closed() => None,
        }
    }

    async fn connect(&self, to: Leader) -> Result<(mpsc::Sender<Message>, Rounds), ()> {
        let mut connection = self.connection.lock().await;
        if let Some(open) = connection.as_mut() {
            if open.term > to.term {
                // The caller's view of the leader is outdated. Keep the connection to the newer one.
                return Err(());
            }
            if open.to == to.node && !open.out.is_closed() {
                open.term = to.term;
                return Ok((open.out.clone(), open.rounds.clone()));
            }
        }
        if let Some(mut last) = connection.take() {
            // Wait for the old connection to stop: a late rejection from it would be attributed to the next attempt.
            last.tasks.shutdown().await;
        }
        let dialled = self.peers.dial(to.node, None).await;
        let (reader, writer, _) = dialled.map_err(|e| tracing::debug!("can't reach the leader: {e}"))?;
        let (out, waiting) = mpsc::channel(limit!(WAITING_MAX));
        let unconfirmed = self.unconfirmed.of(to.term);
        if !unconfirmed.is_empty() && self.peers.builds.supports(to.node, FIRST_LEVEL + 1) {
            out.try_send(Message::Interrupted(unconfirmed)).expect("there is room for the first message");
        }
        let rounds = Rounds::default();
        let queue = Queue { waiting, rounds: rounds.clone(), in_flight: self.in_flight.clone() };
        let mut tasks = JoinSet::new();
        let context = ConnectionContext {
            leader: to.node,
            pinged: StdMutex::new(Instant::now()),
            metrics: self.peers.metrics.clone(),
            in_flight: self.in_flight.clone(),
            disks: self.disks.clone(),
            unconfirmed: self.unconfirmed.clone(),
        };
        let (run, disconnected) = (run(reader, writer, queue, rounds.clone(), context), self.disconnected.clone());
        tasks.spawn(async move {
            run.await;
            disconnected.notify_one();
        });
        let (node, term) = (to.node, to.term);
        *connection = Some(Connection { to: node, term, out: out.clone(), rounds: rounds.clone(), tasks });
        Ok((out, rounds))
    }
}

/// What a connection's tasks report to: rejected batches, the leader's disk state, and round-trip times.
struct ConnectionContext {
    leader: NodeId,
    /// When the last ping was sent.
    pinged: StdMutex<Instant>,
    metrics: PeerMetrics,
    in_flight: Arc<InFlightProposals>,
    disks: Arc<Disks>,
    unconfirmed: Unconfirmed,
}

async fn run(reader: FrameReader, writer: FrameWriter, queue: Queue, rounds: Rounds, context: ConnectionContext) {
    let result = tokio::select! {
        r = write_all(writer, queue, &context) => r,
        r = read_all(reader, &rounds, &context) => r,
    };
    if let Err(e) = result {
        tracing::debug!("the connection to the leader ended: {e}");
    }
}

async fn write_all(mut writer: FrameWriter, mut queue: Queue, context: &ConnectionContext) -> io::Result<()> {
    let mut ready = Vec::new();
    let mut pinged = Instant::now();
    loop {
        let mut out = Outgoing::default();
        match tokio::time::timeout_at(pinged + PING_INTERVAL, queue.waiting.recv_many(&mut ready, limit!(WAITING_MAX)))
            .await
        {
            Ok(0) => return Ok(()),
            Ok(_) => {
                for message in ready.drain(..) {
                    if let Message::Forward(Forward { term, id, .. }) = &message {
                        raftlet_platform::reached("forward.sent");
                        context.unconfirmed.add((*term, id.boot, id.sequence));
                    }
                    message.push_to(&mut out);
                }
            }
            Err(_) => {}
        }
        if pinged.elapsed() >= PING_INTERVAL {
            pinged = Instant::now();
            *context.pinged.lock().expect("no code panics under this lock") = pinged;
            Message::Ping.push_to(&mut out);
        }
        writer.write(&mut out).await?;
    }
}

async fn read_all(mut reader: FrameReader, rounds: &Rounds, context: &ConnectionContext) -> io::Result<()> {
    loop {
        let frame = timeout(READ_TIMEOUT, reader.next()).await.map_err(|_| io::ErrorKind::TimedOut)??;
        match Message::read(frame)? {
            Message::Pong => {
                let pinged = *context.pinged.lock().expect("no code panics under this lock");
                context.metrics.round_trip(context.leader, pinged.elapsed());
            }
            Message::Nack { sequence, term, full } => {
                if full {
                    context.disks.record_leader_rejection();
                }
                context.unconfirmed.remove((term, sequence));
                context.in_flight.rejected(sequence, term);
            }
            Message::ReadIndexResponse { round, index } => {
                let waiter = rounds.lock().expect("no code panics under this lock").remove(&round);
                if let Some(waiter) = waiter {
                    let _ = waiter.send(index);
                }
            }
            _ => return Err(io::Error::other("the leader sent an unexpected message")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_batches_count_towards_limit_like_on_old_leaders() {
        let unconfirmed = Unconfirmed::default();
        unconfirmed.add((5, 7, 0));
        for attempt in 1..=SENT_MAX {
            assert_eq!(unconfirmed.of(5), [(5, 7, 0)], "before attempt {attempt}");
            unconfirmed.add((5, 7, 1));
            unconfirmed.remove((5, 1));
        }
        assert_eq!(unconfirmed.of(5), []);
    }
}
