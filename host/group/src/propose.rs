//! Proposes the entries that aren't client batches, and reports the true outcome of an operator's change. As for a client's
//! write, `host/raft/src/entries/in_flight.rs` decides whether a change may be proposed again.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftlet_budget::Job;
use raftlet_entry::{BatchId, Kind};
use raftlet_platform::limit;
use raftlet_program::ChangeError;
use raftlet_program::Rejection;
use raftlet_raft::{Proposed, Resolution};
use raftlet_state::ChangeResult;
use tokio::time::{Instant, sleep, timeout};

use super::Deployer;

/// How long a proposal waits for a leader that accepts it.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a deployment waits for a new cluster's first module.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a change to be applied, including the first step of its migration.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a restore, which loads the whole backup.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Delay before a lost entry is proposed again. During an election, proposals are rejected at once.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

const NO_LEADER: &str = "no leader was found that accepts the change; nothing has changed. Run `raftlet cluster status` to \
                         check that a quorum of nodes is up";
const STARTING: &str = "the cluster is still starting; nothing has changed, so try again when it is ready";

impl Deployer {
    pub(super) fn new_id(&self) -> BatchId {
        self.consensus.proposals.new_id()
    }

    pub(super) async fn bootstrapped(&self) -> Result<(), Rejection> {
        let mut view = self.view.clone();
        let bootstrapped = timeout(BOOTSTRAP_TIMEOUT, view.wait_for(|state| state.is_bootstrapped())).await;
        bootstrapped.map_err(|_| STARTING)?.map(drop).map_err(|e| e.to_string().into())
    }

    /// Proposes an entry once. An error means that it wasn't submitted.
    pub(super) async fn propose(&self, id: BatchId, kind: Kind, bytes: Bytes) -> Result<Proposed, Rejection> {
        self.propose_at(id, kind, bytes, None).await
    }

    async fn propose_at(
        &self,
        id: BatchId,
        kind: Kind,
        bytes: Bytes,
        basis: Option<u64>,
    ) -> Result<Proposed, Rejection> {
        let proposals = &self.consensus.proposals;
        match timeout(PROPOSE_TIMEOUT, proposals.propose_at(id, kind, bytes, basis)).await {
            Ok(proposed) => proposed.map_err(|_| "this node is shutting down; use another node".into()),
            Err(_) if proposals.is_bootstrapping() => Err(STARTING.into()),
            Err(_) => Err(NO_LEADER.into()),
        }
    }

    /// Proposes an operator's change, again whenever it is certainly lost, and returns its result.
    pub(super) async fn change(&self, id: BatchId, kind: Kind, bytes: Bytes) -> Result<Arc<ChangeResult>, ChangeError> {
        self.change_at(id, kind, bytes, None).await
    }

    /// Like [`Deployer::change`], but fails if the affected module has changed since `basis`.
    pub(super) async fn change_at(
        &self,
        id: BatchId,
        kind: Kind,
        bytes: Bytes,
        basis: Option<u64>,
    ) -> Result<Arc<ChangeResult>, ChangeError> {
        let loads = matches!(kind, Kind::RestoreModule | Kind::CreateFromBackup);
        let time_limit = if loads {
            limit!(RESTORE_TIMEOUT, Duration::from_millis(500))
        } else {
            limit!(APPLY_TIMEOUT, Duration::from_millis(500))
        };
        let checked = |basis| {
            let state = self.view.borrow();
            if state.is_outdated(basis, kind, &bytes) { Err(ChangeError::Outdated) } else { Ok(state.applied_index()) }
        };
        let mut first_lost = None;
        loop {
            // A canceled deployment still ends its tracking.
            if kind != Kind::TrackWrites {
                Job::check()?;
            }
            let proposed = self.propose_at(id, kind, bytes.clone(), basis.map(checked).transpose()?).await?;
            raftlet_platform::reached("change.proposed");
            match timeout(time_limit, proposed).await {
                Ok(Resolution::Changed(done)) => {
                    return match &done.result {
                        Ok(_) => Ok(done),
                        Err(reason) => Err(reason.clone().into()),
                    };
                }
                Ok(Resolution::Unknown(reason)) => {
                    raftlet_platform::reached("change.replaced");
                    return Err(ChangeError::Unknown(reason.to_string()));
                }
                Ok(Resolution::Lost) if first_lost.get_or_insert_with(Instant::now).elapsed() >= APPLY_TIMEOUT => {
                    return Err(ChangeError::Rejected(NO_LEADER.into()));
                }
                Ok(Resolution::Lost) => sleep(RETRY_PAUSE).await,
                Err(_) => {
                    raftlet_platform::reached("change.timed-out");
                    let seconds = time_limit.as_secs();
                    let reason = format!("the change was not applied within {seconds} s, but it may still take effect");
                    return Err(ChangeError::Unknown(reason));
                }
            }
        }
    }
}
