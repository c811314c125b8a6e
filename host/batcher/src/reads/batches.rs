//! Query batches that clients have assembled. Each is run without being serialized again. Waiting batches share one
//! ReadIndex round, as single queries do, and run one at a time.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_contract::Batch;
use raftlet_contract::limits::REPLIES_BYTES_MAX;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use super::super::BatchWaiter;
use super::{QueryResults, ROUND_QUERIES_MAX, ROUNDS_MAX, ReadMode, ReadPort, confirm};
use raftlet_metrics::Metrics;
use raftlet_platform::limit;
use raftlet_program::{BatchReplies, BatchResponse, CommandReply, Failure, RequestError, RequestId, Run};

/// The maximum number of queries in one run. If a run times out, it affects no more than these.
const RUN_QUERIES_MAX: usize = 4096;

pub(super) struct WaitingBatch {
    pub(super) archive: Bytes,
    pub(super) waiter: BatchWaiter,
    pub(super) since: Instant,
}

/// Runs rounds until the queue is closed. `turn` has a single permit, which each run holds.
pub(super) async fn rounds<P: ReadPort>(
    port: Arc<P>,
    mut waiting: mpsc::UnboundedReceiver<WaitingBatch>,
    mode: ReadMode<P>,
    metrics: Arc<Metrics>,
    turn: Arc<Semaphore>,
) {
    let mode = Arc::new(mode);
    let slots = Arc::new(Semaphore::new(limit!(ROUNDS_MAX)));
    loop {
        let slot = slots.clone().acquire_owned().await.expect("never closed");
        let mut round = Vec::new();
        if waiting.recv_many(&mut round, limit!(ROUND_QUERIES_MAX)).await == 0 {
            return;
        }
        metrics.read_rounds.inc();
        let (port, turn, mode) = (port.clone(), turn.clone(), mode.clone());
        tokio::spawn(async move {
            let batches = round.iter().flat_map(|batch| Batch::access(&batch.archive));
            let paths: Vec<&str> = batches.flat_map(|batch| batch.commands.iter().map(|query| &*query.path)).collect();
            let confirmed = match &mode.read_indexes {
                Some(read_indexes) => {
                    confirm(&*port, (read_indexes, None), &paths, round[0].since, mode.deadline).await
                }
                None => Ok(()),
            };
            drop(paths);
            for batch in round {
                let response = match &confirmed {
                    Ok(()) => run(&*port, &batch, batch.since + mode.deadline, &turn).await,
                    Err(rejection) => Err(rejection.clone()),
                };
                batch.waiter.respond(response);
            }
            drop(slot);
        });
    }
}

/// Runs a batch's queries in slices, each on the latest state. The responses together are limited to the size of those
/// of one command batch, and queries beyond that limit aren't run.
async fn run<P: ReadPort>(
    port: &P,
    batch: &WaitingBatch,
    until: Instant,
    turn: &Semaphore,
) -> Result<BatchResponse, RequestError> {
    let late = || RequestError::Timeout { waited_ms: batch.since.elapsed().as_millis() as u64 };
    let count = batch.waiter.commands;
    let id = RequestId::of_queries();
    let mut reply_bytes_left = REPLIES_BYTES_MAX;
    let mut parts = Vec::with_capacity(1);
    for first in (0..count).step_by(limit!(RUN_QUERIES_MAX)) {
        if reply_bytes_left == 0 {
            break;
        }
        let _turn = tokio::time::timeout_at(until, turn.acquire()).await.map_err(|_| late())?;
        if batch.waiter.respond.is_closed() || Instant::now() >= until {
            return Err(late());
        }
        let last = count.min(first + limit!(RUN_QUERIES_MAX));
        let positions = first as u32..last as u32;
        let run = Run { id, positions, reply_bytes_max: reply_bytes_left, memory_bytes_max: None, is_followed: false };
        let QueryResults { index, term, replies, .. } = port.run(batch.archive.clone(), run).await?;
        assert_eq!(replies.len(), last - first, "the guest answers every query");
        reply_bytes_left = reply_bytes_left.saturating_sub(replies.bytes());
        parts.push(BatchResponse { index, term, id, replies });
    }
    Ok(joined(parts, count, id))
}

/// Merges the slices' responses. The result has the oldest slice's index, which every query has seen.
fn joined(mut parts: Vec<BatchResponse>, count: usize, id: RequestId) -> BatchResponse {
    if parts.len() == 1 && parts[0].replies.len() == count {
        return parts.remove(0);
    }
    let oldest = parts.iter().map(|part| (part.index, part.term)).min().expect("a batch has a query");
    let mut replies: Vec<_> = parts.into_iter().flat_map(|part| part.replies.into_each()).collect();
    replies.resize(count, CommandReply::Failed(Failure::BatchBudget));
    BatchResponse { index: oldest.0, term: oldest.1, id, replies: BatchReplies::Each(replies) }
}
