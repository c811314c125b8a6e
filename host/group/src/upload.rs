//! Writes a module or a backup to the log in chunks, slowly enough that no voter falls behind.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, select_all};
use raftlet_budget::Job;
use raftlet_entry::{BatchId, Kind, LEVEL, NodeId};
use raftlet_platform::limit;
use raftlet_program::ChangeError;
use raftlet_program::Rejection;
use raftlet_state::ChangeResult;
use raftlet_state::{CHUNK_BYTES, State, Uploads};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep, timeout};

use super::Deployer;
use super::deploy::ATTEMPTS;
use super::propose::{APPLY_TIMEOUT, RETRY_PAUSE};

/// How many chunks of an upload are in the log and not yet applied. Other modules' writes queue behind them.
const CHUNKS_IN_FLIGHT_MAX: usize = 4;
/// Further deployments and restores on this node wait for these.
const UPLOADS_PER_NODE_MAX: usize = 8;
/// How many completed rounds of chunks a voter may lack when the next one begins.
const ROUNDS_BEHIND_MAX: usize = 1;
/// So that a voter can't stop an upload, it is ignored if it is down, makes no progress for `STALL_TIMEOUT`, or doesn't catch up
/// within `CATCH_UP_TIMEOUT`. The latter is well below the time after which an idle upload expires.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// For how long, after consecutive timeouts. At first only briefly, because the voter must catch up on that time too.
const IGNORED_SECONDS: [u64; 3] = [1, 8, 60];
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Deployer {
    /// Waits until this node may start another upload. The cluster keeps a limited number, and evicts the oldest. So
    /// each node uses only its share of them, from the upload until the entry that consumes it.
    pub(super) async fn upload_slot(&self) -> SemaphorePermit<'_> {
        let level = self.view.borrow().level;
        let nodes = self.view.borrow().membership.nodes().count();
        let share = (Uploads::capacity(level) / nodes.max(1)).clamp(1, UPLOADS_PER_NODE_MAX);
        let permits = (Uploads::capacity(LEVEL) / share) as u32;
        self.upload_slots.acquire_many(permits).await.expect("it is never closed")
    }

    /// Writes the bytes to the log in chunks, and waits until this node has applied them. Returns
    /// None if it has to start again. `report` gets the number of bytes so far.
    pub(super) async fn upload(&self, bytes: &[u8], report: impl Fn(u64)) -> Result<Option<Upload<'_>>, Rejection> {
        let (first, count) = (self.new_id(), bytes.len().div_ceil(limit!(CHUNK_BYTES, 64)));
        let id = |chunk: usize| BatchId { sequence: first.sequence + chunk as u64, ..first };
        let (mut arrived, mut stalls, mut pacer) = (0, 0, Pacer::default());
        let upload = Upload { deployer: self, first, id: id(count), is_abandoned: true };
        while arrived < count {
            Job::check()?;
            let consensus = &self.consensus;
            pacer.begin_round(consensus.settled(), consensus.other_voters(), |node| consensus.settled_on(node)).await;
            let mut proposed = Vec::new();
            for (at, chunk) in
                bytes.chunks(limit!(CHUNK_BYTES, 64)).enumerate().skip(arrived).take(limit!(CHUNKS_IN_FLIGHT_MAX))
            {
                // Copied, because a slice would keep the whole upload alive for as long as the log caches the entry.
                proposed.push(self.propose(id(at), Kind::ModuleChunk, Bytes::copy_from_slice(chunk)).await?);
            }
            let end = arrived + proposed.len();
            // Or the upload has expired or was evicted.
            let has_arrived = |state: &Arc<State>| !(arrived..end).contains(&state.uploads.arrived(first));
            let mut view = self.view.clone();
            let round = async {
                tokio::select! {
                    is_running = async { view.wait_for(has_arrived).await.is_ok() } => is_running,
                    _ = select_all(proposed) => {
                        sleep(RETRY_PAUSE).await;
                        true
                    }
                }
            };
            if timeout(APPLY_TIMEOUT, round).await != Ok(true) {
                return Err(
                    "the upload to the other nodes has stalled; nothing has changed. Run `raftlet cluster status` to \
                     check that a quorum of nodes is up"
                        .into(),
                );
            }
            // After a lost chunk, the next round continues with that one. Chunks that arrive out of turn or twice are
            // harmless: they start another upload, which expires.
            let before = std::mem::replace(&mut arrived, self.view.borrow().uploads.arrived(first));
            stalls = if arrived > before { 0 } else { stalls + 1 };
            if arrived == 0 || stalls == ATTEMPTS {
                return Ok(None);
            }
            report(bytes.len().min(arrived * limit!(CHUNK_BYTES, 64)) as u64);
        }
        Ok(Some(upload))
    }
}

/// Bytes that all nodes hold in memory. Unless an entry uses them, dropping this discards them.
pub(super) struct Upload<'a> {
    deployer: &'a Deployer,
    first: BatchId,
    /// Of the entry that will use them.
    pub id: BatchId,
    /// False while such an entry may still be applied.
    pub is_abandoned: bool,
}

impl Upload<'_> {
    /// Logs the entry that uses the upload: see [`Deployer::change_at`].
    pub async fn commit(
        mut self,
        kind: Kind,
        payload: Bytes,
        basis: Option<u64>,
    ) -> Result<Arc<ChangeResult>, ChangeError> {
        self.is_abandoned = false;
        let result = self.deployer.change_at(self.id, kind, payload, basis).await;
        self.is_abandoned = matches!(result, Err(ChangeError::Outdated | ChangeError::Rejected(_)));
        result
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        let arrived = self.deployer.view.borrow().uploads.arrived(self.first);
        if self.is_abandoned
            && arrived > 0
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            // In every release, a restore without a payload takes the upload and does nothing else.
            let id = BatchId { sequence: self.first.sequence + arrived as u64, ..self.first };
            let proposals = self.deployer.consensus.proposals.clone();
            runtime.spawn(timeout(APPLY_TIMEOUT, async move {
                drop(proposals.propose_at(id, Kind::RestoreModule, Bytes::new(), None).await)
            }));
        }
    }
}

/// Flow control for an upload. Raft advances at the speed of the fastest quorum, so a slower voter would fall further and
/// further behind, and the requests of its clients would time out.
#[derive(Default)]
struct Pacer {
    /// This node's progress at the beginning of the latest rounds.
    rounds: VecDeque<u64>,
    is_begun: bool,
    /// The voters whose last wait has timed out: how many did in a row, and until when they are ignored.
    late: BTreeMap<NodeId, (usize, Instant)>,
}

impl Pacer {
    /// Waits until the voters are close to this node, which has applied `local_index`. `applied` asks one for its progress, and
    /// returns None if it is useless to wait for it.
    async fn begin_round<F: Future<Output = Option<u64>>>(
        &mut self,
        local_index: u64,
        mut voters: Vec<NodeId>,
        applied: impl Fn(NodeId) -> F,
    ) {
        // A small upload never waits.
        if std::mem::replace(&mut self.is_begun, true) {
            self.rounds.push_back(local_index);
        }
        if self.rounds.len() <= ROUNDS_BEHIND_MAX {
            return;
        }
        let (needed, applied) = (self.rounds.pop_front(), &applied);
        voters.retain(|node| self.late.get(node).is_none_or(|(_, until)| *until <= Instant::now()));
        let catches_up = async |node| {
            let (mut highest, mut advanced_at) = (None, Instant::now());
            loop {
                let index = applied(node).await;
                if index >= needed {
                    return true;
                } else if index > highest {
                    (highest, advanced_at) = (index, Instant::now());
                } else if index.is_none() || advanced_at.elapsed() >= STALL_TIMEOUT {
                    return false;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let results = join_all(voters.iter().map(|node| timeout(CATCH_UP_TIMEOUT, catches_up(*node)))).await;
        for (node, result) in voters.into_iter().zip(results) {
            let timeouts = self.late.remove(&node).map_or(0, |(timeouts, _)| timeouts);
            if result != Ok(true) {
                let seconds = IGNORED_SECONDS[timeouts.min(IGNORED_SECONDS.len() - 1)];
                self.late.insert(node, (timeouts + 1, Instant::now() + Duration::from_secs(seconds)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(100);
    const ROUNDS: u32 = 1_000;

    /// Uploads one entry per round, to a voter whose progress depends on the time. Returns the duration, and the most rounds
    /// that the voter lacked when one began.
    async fn upload(voter: impl Fn(Duration) -> Option<u64>) -> (Duration, u64) {
        let (mut pacer, began, mut lag) = (Pacer::default(), Instant::now(), 0);
        for round in 0..u64::from(ROUNDS) {
            let poll_voter = async |_| {
                let index = voter(began.elapsed());
                // Dialing a frozen node fails only after a while.
                sleep(Duration::from_secs(index.is_none().into())).await;
                index
            };
            pacer.begin_round(round, vec![2], &poll_voter).await;
            lag = lag.max(round.saturating_sub(voter(began.elapsed()).unwrap_or(0)));
            sleep(ROUND).await;
        }
        (began.elapsed(), lag)
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_has_the_speed_of_the_slowest_voter() {
        for round_ms in [1, 100, 110, 300, 4_000] {
            let (took, lag) = upload(|time| Some(time.as_millis() as u64 / round_ms)).await;
            assert!(lag <= ROUNDS_BEHIND_MAX as u64, "{round_ms} ms: {lag} rounds behind");
            assert!(took <= ROUND.max(Duration::from_millis(round_ms)) * ROUNDS, "{round_ms} ms: {took:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_voter_is_awaited_again_after_a_stall() {
        // It has half the speed, and pauses from the 10th to the 16th second.
        let progress = |ms: u64| (ms.min(10_000) + ms.saturating_sub(16_000)) / 200;
        let (_, lag) = upload(|time| Some(progress(time.as_millis() as u64))).await;
        assert!(lag <= 15, "{lag} rounds behind");
    }

    #[tokio::test(start_paused = true)]
    async fn a_voter_that_is_down_or_stuck_does_not_stop_an_upload() {
        assert!(upload(|_| None).await.0 <= ROUND * ROUNDS * 21 / 20);
        assert!(upload(|_| Some(0)).await.0 <= ROUND * ROUNDS * 5 / 4);
    }
}
