//! Connects the batcher to Raft and the state machine, and holds writes back while they can't be logged.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Either, Map};
use raftlet_batcher::{MixedWindows, PendingBatches, Propose, QueryResults, ReadPort};
use raftlet_entry::{Kind, LogId};
use raftlet_program::{RequestError, Run};
use raftlet_raft::{Proposals, Proposed, Resolution};
use raftlet_state::{Gate, Lag, Queries, State, View};
use tokio::time::timeout;

use super::check_health;

/// How long a module's oldest task may have waited before its further batches are held back.
const BACKLOG_MAX: Duration = Duration::from_millis(200);

/// How often a write checks whether the snapshot that it waits for has freed disk space.
const SHORTAGE_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Port {
    pub proposals: Proposals,
    pub view: View,
    pub queries: Queries,
    pub pending: Arc<PendingBatches>,
    pub gate: Arc<Gate>,
    pub mixed: MixedWindows,
    /// The request timeout.
    pub deadline: Duration,
}

impl Port {
    async fn wait_for_disk_space(&self) -> Result<(), RequestError> {
        while self.proposals.disk_full_reason().is_some() {
            if let Some(reason) = self.proposals.persistent_shortage() {
                return Err(RequestError::DiskFull(reason));
            }
            tokio::time::sleep(SHORTAGE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the batch's modules can take it, and returns the index at which it is still up to date.
    async fn wait_for_modules(&self, batch: &[u8], basis: u64) -> Result<u64, RequestError> {
        let is_outdated = |state: &State| state.is_outdated(basis, Kind::Batch, batch);
        // Backpressure: the log must not grow faster than the module applies it. Also, until the module has applied its
        // last change, commands that were prepared again would only be outdated again.
        let is_ready =
            |state: &Arc<State>| !(is_backlogged(state, batch) || is_outdated(state) && is_changing(state, batch));
        let mut view = self.view.clone();
        let state = view.wait_for(is_ready).await.map_err(|_| RequestError::ShuttingDown)?;
        if is_outdated(&state) { Err(RequestError::Outdated) } else { Ok(state.applied_index()) }
    }
}

impl Propose for Port {
    type Lost = Map<Either<Proposed, BoxFuture<'static, Resolution>>, fn(Resolution) -> Result<(), RequestError>>;

    async fn propose(&self, sequence: u64, batch: Bytes, basis: u64) -> Result<Self::Lost, RequestError> {
        let modules = self.view.borrow().queue_keys_of_batch(&batch);
        let (basis, slots) = loop {
            self.wait_for_disk_space().await?;
            let basis = self.wait_for_modules(&batch, basis).await?;
            match (modules.len() > 1).then(|| self.mixed.try_enter(&modules)).transpose() {
                Ok(slots) => break (basis, slots),
                Err(mut freed) => drop(freed.changed().await),
            }
        };
        let proposed = self.proposals.propose_at(self.pending.id(sequence), Kind::Batch, batch, Some(basis)).await;
        let proposed = proposed.map_err(|_| RequestError::ShuttingDown)?;
        let resolution = match slots {
            None => Either::Left(proposed),
            Some(slots) => Either::Right(slots.hold(BACKLOG_MAX, proposed).boxed()),
        };
        Ok(resolution.map(|resolution| match resolution {
            Resolution::Lost => Ok(()),
            Resolution::Unknown(reason) => Err(reason),
            Resolution::Changed(_) => unreachable!("a batch is not an operator's change"),
        }))
    }

    fn rejection(&self, batch: &[u8]) -> Option<RequestError> {
        let is_busy = || {
            let state = self.view.borrow();
            is_backlogged(&state, batch) || is_changing(&state, batch)
        };
        self.proposals
            .disk_full_reason()
            .map(RequestError::DiskFull)
            .or_else(|| is_busy().then_some(RequestError::ModuleBusy))
    }
}

/// Whether a module of this batch has yet to apply a change, such as its deployment.
fn is_changing(state: &State, batch: &[u8]) -> bool {
    state.is_outdated(state.context_of_batch(batch).log_id.index, Kind::Batch, batch)
}

/// How many batches of a slow module all nodes together admit at most: each node one, and one more just after a batch has
/// completed (`batcher/src/window.rs`).
pub fn admitted_tasks(state: &State) -> usize {
    2 * state.membership.nodes().count()
}

/// Whether a module of this batch has a longer queue than admission control allows. Either earlier batches have timed
/// out, or this node is behind the others.
fn is_backlogged(state: &State, batch: &[u8]) -> bool {
    let is_long = |lag: Lag| lag.since.elapsed() > BACKLOG_MAX && lag.tasks >= admitted_tasks(state);
    state.any_module_of(batch, |mount| mount.lag.is_some_and(is_long))
}

impl ReadPort for Port {
    async fn read_index(&self) -> Option<u64> {
        self.proposals.read_index().await
    }

    fn module(&self, path: &str) -> Option<u64> {
        self.view.borrow().queue_key(path)
    }

    async fn applied(&self, index: u64, paths: &[&str]) {
        // An error means that the state machine has stopped. The caller's deadline then ends the wait.
        if self.view.clone().wait_for(|state| state.covers(paths, index)).await.is_err() {
            std::future::pending().await
        }
    }

    async fn run(&self, batch: Bytes, run: Run) -> Result<QueryResults, RequestError> {
        let mut view = self.view.clone();
        let waited_ms = self.deadline.as_millis() as u64;
        let state = timeout(self.deadline, view.wait_for(|state| state.can_query(&batch)))
            .await
            .map_err(|_| RequestError::Lagging { waited_ms })?
            .map_err(|_| RequestError::ShuttingDown)?
            .clone();
        let LogId { leader_id, index } = state.context_of_batch(&batch).log_id;
        let (replies, read_sets) =
            self.queries.run(state, batch, run).await.map_err(|raftlet_program::LocalFault(reason)| {
                tracing::error!("this node failed to run queries: {reason}");
                RequestError::LocalFault(reason)
            })?;
        // Checked after the read, because divergence may have been detected while the queries ran.
        check_health(&self.gate)?;
        Ok(QueryResults { index, term: leader_id.term, replies, read_sets })
    }
}
