//! The leader's record of the forwarded batches that it has received.
//!
//! When a connection breaks, the follower can't know which batches arrived. It lists them on its next connection, and
//! retries those that the leader reports as missing. The record is bounded, so a batch whose record may have been evicted
//! is never reported: its proposer waits until it is applied, the term ends, or the request times out.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Mutex, MutexGuard};

use raftlet_entry::{BatchId, NodeId};
use raftlet_platform::limit;

/// How many batches of each node the leader remembers.
pub(crate) const SENT_MAX: usize = 1024;

/// Identifies a forwarded batch: term, boot id and sequence number.
pub(crate) type Sent = (u64, u64, u64);

#[derive(Default)]
pub(crate) struct Received(Mutex<HashMap<NodeId, Inbox>>);

/// The batches received from one node.
#[derive(Default)]
struct Inbox {
    /// Batches from connections with a lower number are dropped, because the follower may have retried them.
    connection: u64,
    /// The latest [`SENT_MAX`] batches in order of arrival.
    accepted: VecDeque<Sent>,
    /// The highest term and sequence number that was evicted from `accepted`, in each [`series`].
    evicted: HashMap<Option<u64>, (u64, u64)>,
}

/// Client batches are numbered per boot of their node. Other entries each have a boot id of their own, so they form one series.
fn series((_, boot, sequence): Sent) -> Option<u64> {
    (sequence < BatchId::FIRST_NON_BATCH_SEQUENCE).then_some(boot)
}

impl Inbox {
    fn may_be_evicted(&self, sent @ (term, _, sequence): Sent) -> bool {
        self.evicted.get(&series(sent)).is_some_and(|highest| (term, sequence) <= *highest)
    }
}

impl Received {
    /// Records a batch, and returns whether it may be logged. Later connections have higher numbers.
    pub fn accept(&self, connection: u64, term: u64, id: BatchId) -> bool {
        let mut inboxes = self.lock();
        let inbox = inboxes.entry(id.node).or_default();
        if connection < inbox.connection {
            return false;
        }
        if inbox.accepted.len() == limit!(SENT_MAX)
            && let Some(oldest @ (term, _, sequence)) = inbox.accepted.pop_front()
        {
            raftlet_platform::reached("forward.record-evicted");
            let highest = inbox.evicted.entry(series(oldest)).or_default();
            *highest = (term, sequence).max(*highest);
        }
        inbox.accepted.push_back((term, id.boot, id.sequence));
        true
    }

    /// Forgets a batch that was certainly not logged. Its retries then evict nothing, and if the rejection is lost with its
    /// connection, the batch is reported as missing.
    pub fn rejected(&self, term: u64, id: BatchId) {
        let mut inboxes = self.lock();
        let Some(Inbox { accepted, .. }) = inboxes.get_mut(&id.node) else { return };
        if let Some(position) = accepted.iter().rposition(|sent| *sent == (term, id.boot, id.sequence)) {
            accepted.remove(position);
        }
    }

    /// Returns the batches in `sent` that certainly weren't received. From now on, earlier connections of this node are
    /// ignored, so those batches never will be.
    pub fn missing(&self, node: NodeId, connection: u64, sent: Vec<Sent>) -> Vec<Sent> {
        let mut inboxes = self.lock();
        let inbox = inboxes.entry(node).or_default();
        if connection < inbox.connection {
            return Vec::new();
        }
        inbox.connection = connection;
        let accepted: HashSet<&Sent> = inbox.accepted.iter().collect();
        sent.into_iter().filter(|sent| !accepted.contains(sent) && !inbox.may_be_evicted(*sent)).collect()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<NodeId, Inbox>> {
        self.0.lock().expect("no code panics under this lock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(node: NodeId, sequence: u64) -> BatchId {
        BatchId { node, boot: 7, sequence }
    }

    #[test]
    fn batch_from_broken_connection_is_accepted_once() {
        let received = Received::default();
        assert!(received.accept(1, 5, id(2, 0)));
        assert!(received.accept(3, 5, id(3, 1)));
        assert_eq!(received.missing(2, 4, vec![(5, 7, 0), (5, 7, 1), (6, 7, 0)]), [(5, 7, 1), (6, 7, 0)]);
        assert!(!received.accept(1, 5, id(2, 1)), "it has been sent again by now");
        assert!(received.accept(4, 5, id(2, 1)));
        assert_eq!(received.missing(2, 5, vec![(5, 7, 1)]), []);
        // A delayed request from an older connection.
        assert_eq!(received.missing(2, 4, vec![(5, 7, 2)]), []);
        assert!(received.accept(3, 5, id(3, 2)), "another node's connections are its own");
    }

    #[test]
    fn rejected_batches_are_missing_and_evict_nothing() {
        let (received, id) = (Received::default(), |sequence| BatchId { node: 2, boot: 7, sequence });
        assert!(received.accept(1, 5, id(1)));
        for _ in 0..2 * SENT_MAX {
            assert!(received.accept(1, 5, id(2)));
            received.rejected(5, id(2));
        }
        assert_eq!(received.missing(2, 2, vec![(5, 7, 0), (5, 7, 1), (5, 7, 2)]), [(5, 7, 0), (5, 7, 2)]);
    }

    /// The model is a record without a bound.
    #[test]
    fn a_received_batch_is_never_reported_as_missing() {
        for seed in 0..20 {
            let (mut random, received, mut all) = (fastrand::Rng::with_seed(seed), Received::default(), Vec::new());
            let (mut term, mut boot, mut next) = (1, 1, 0);
            for _ in 0..random.usize(..3 * SENT_MAX) {
                let sent = match random.u16(..1_000) {
                    0 => {
                        term += 1;
                        continue;
                    }
                    1 => {
                        (boot, next) = (boot + 1, 0);
                        continue;
                    }
                    2..50 => (term, random.u64(..), BatchId::FIRST_NON_BATCH_SEQUENCE + next),
                    // Batches needn't arrive in the order of their numbers.
                    50..700 if !all.is_empty() => all[random.usize(all.len().saturating_sub(50)..all.len())],
                    _ => (term, boot, next),
                };
                next += 1;
                assert!(received.accept(1, sent.0, BatchId { node: 2, boot: sent.1, sequence: sent.2 }));
                all.push(sent);
            }
            let lost = (term, boot, next);
            assert_eq!(received.missing(2, 2, [all, vec![lost]].concat()), [lost], "seed {seed}");
        }
    }
}
