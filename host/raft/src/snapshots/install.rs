//! The follower's side of InstallSnapshot. It fetches the leader's snapshot in the background and, once the file is
//! durable, passes it to openraft, which has `raftlet-state` load it.
//!
//! One transfer runs at a time. The leader repeats its request to poll for progress. A request from a new leader, or
//! for another snapshot, cancels the current transfer.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::alias::SnapshotOf;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::Raft;
use crate::network::message::PeerResponse;
use crate::network::{Caller, Peers};
use crate::snapshots::fetch::{FetchError, Source, percent};
use crate::snapshots::serving::Offer;
use raftlet_entry::{LogId, NodeId, SnapshotFile, TypeConfig, Vote};
use raftlet_state::snapshot::Snapshots;

/// The leader gets a result or a progress report within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A snapshot that has arrived damaged this many times is not fetched again, so that the leader replaces it.
const DAMAGED_MAX: u32 = 3;
/// After this time the snapshot is tried again, because the damage may have occurred in transit.
const DAMAGED_RETRY_AFTER: Duration = Duration::from_secs(60);

pub struct Installer {
    inner: Arc<Inner>,
    job: Mutex<Option<Job>>,
    tasks: Mutex<JoinSet<()>>,
}

struct Inner {
    peers: Arc<Peers>,
    raft: Raft,
    snapshots: Arc<Snapshots>,
    /// How often each snapshot arrived damaged, and when it last did.
    damaged: Mutex<HashMap<String, (u32, Instant)>>,
    stale_transfers: Mutex<StaleTransfers>,
}

/// Detects transfers that are too slow: the leader purges the entries after a snapshot before it has arrived, so the
/// follower needs the next one.
#[derive(Default)]
struct StaleTransfers {
    installed: Option<LogId>,
    /// How many times in a row this has happened.
    times: u32,
}

/// A running or finished transfer and installation.
struct Job {
    name: String,
    vote: Vote,
    from: NodeId,
    bytes: u64,
    have: watch::Receiver<u64>,
    result: watch::Receiver<Option<PeerResponse>>,
    /// Cancels the transfer. An installation that has begun is not cancelled.
    cancel: watch::Sender<bool>,
}

impl Installer {
    pub fn new(peers: Arc<Peers>, raft: Raft, snapshots: Arc<Snapshots>) -> Self {
        let inner = Inner { peers, raft, snapshots, damaged: Mutex::default(), stale_transfers: Mutex::default() };
        Installer { inner: Arc::new(inner), job: Mutex::default(), tasks: Mutex::default() }
    }

    /// Describes the progress of the running transfer, if there is one.
    pub fn progress(&self) -> Option<String> {
        let job = self.job.lock();
        let job = job.as_ref().filter(|job| job.result.borrow().is_none())?;
        let done = percent(*job.have.borrow(), job.bytes);
        let stale_transfers = self.inner.stale_transfers().map_or_else(String::new, |reason| format!("; {reason}"));
        Some(format!(
            "this node is far behind and is fetching a snapshot from node {}: {done} %{stale_transfers}",
            job.from
        ))
    }

    /// Handles the leader's request. Responds within [`RESPONSE_TIMEOUT`], even if the transfer is still running.
    pub async fn install(&self, caller: &Caller, vote: Vote, offer: Offer) -> PeerResponse {
        let committed = match self.inner.check(&vote, &offer).await {
            Ok(committed) => committed,
            Err(response) => return response,
        };
        let (have, mut result) = match self.join_or_start(caller, vote, &offer, committed) {
            Some(job) => job,
            // The previous job is still being cancelled.
            None => {
                tokio::time::sleep(RESPONSE_TIMEOUT / 10).await;
                return PeerResponse::SnapshotComing { have: 0 };
            }
        };
        let response = timeout(RESPONSE_TIMEOUT, result.wait_for(Option::is_some)).await;
        match response {
            Ok(Ok(response)) => {
                let response = (*response).clone().expect("waited for");
                self.clear_job(&offer.name);
                response
            }
            Ok(Err(_)) => {
                self.clear_job(&offer.name);
                PeerResponse::Refused("the snapshot transfer was aborted".into())
            }
            Err(_) => PeerResponse::SnapshotComing { have: *have.borrow() },
        }
    }

    /// Returns the progress and result of the job for this offer, starting it if needed. Returns `None` if another job
    /// must end first.
    fn join_or_start(
        &self,
        caller: &Caller,
        vote: Vote,
        offer: &Offer,
        committed: Option<LogId>,
    ) -> Option<(watch::Receiver<u64>, watch::Receiver<Option<PeerResponse>>)> {
        let mut job = self.job.lock();
        if let Some(job) = &*job
            && job.result.has_changed().is_ok()
            && job.result.borrow().is_none()
        {
            if job.name == offer.name && job.vote == vote {
                return Some((job.have.clone(), job.result.clone()));
            }
            job.cancel.send_replace(true);
            return None;
        }
        if let Some(job) = &*job
            && job.name == offer.name
            && job.vote == vote
            && job.result.borrow().is_some()
        {
            return Some((job.have.clone(), job.result.clone()));
        }
        self.inner.record_start(committed);
        let (progress, have) = watch::channel(0);
        let (result_sender, result) = watch::channel(None);
        let (cancel, cancelled) = watch::channel(false);
        let task = InstallTask {
            inner: self.inner.clone(),
            vote,
            offer: offer.clone(),
            source: self.inner.source(caller, offer),
        };
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            let response = task.run(&progress, cancelled).await;
            result_sender.send_replace(Some(response));
        });
        let (name, from, bytes) = (offer.name.clone(), caller.node, offer.bytes);
        *job = Some(Job { name, vote, from, bytes, have: have.clone(), result: result.clone(), cancel });
        Some((have, result))
    }

    /// Aborts the running job.
    pub fn stop(&self) {
        self.tasks.lock().abort_all();
    }

    fn clear_job(&self, name: &str) {
        let mut job = self.job.lock();
        // A newer job of the same name may be under way.
        let has_ended = |j: &Job| j.result.borrow().is_some() || j.result.has_changed().is_err();
        if job.as_ref().is_some_and(|j| j.name == name && has_ended(j)) {
            *job = None;
        }
    }
}

impl Inner {
    /// Returns the local committed id if the snapshot is needed, and otherwise the response for the leader. openraft
    /// panics on a snapshot that conflicts with the vote or the log, so those are rejected here.
    ///
    /// This reads Raft's state and not its metrics, which may be older than a vote that was already granted. The leader
    /// treats the response as a confirmation of its leadership.
    async fn check(&self, vote: &Vote, offer: &Offer) -> Result<Option<LogId>, PeerResponse> {
        let raft_state = self.raft.with_raft_state(|state| (*state.vote_ref(), state.local_committed().cloned())).await;
        let (own_vote, committed) = raft_state.map_err(|e| PeerResponse::Refused(format!("Raft has stopped: {e}")))?;
        if own_vote > *vote {
            return Err(PeerResponse::SnapshotInstalled { vote: own_vote.into() });
        }
        let Some(last) = offer.meta.last_log_id else {
            return Err(PeerResponse::Refused("the snapshot contains no entries".into()));
        };
        if last.leader_id.term > vote.leader_id.term {
            let reason =
                format!("the snapshot ends in term {}, which is later than the leader's term", last.leader_id.term);
            return Err(PeerResponse::Refused(reason));
        }
        match committed {
            Some(committed) if last <= committed => Err(PeerResponse::SnapshotInstalled { vote: own_vote.into() }),
            Some(committed) if last.index <= committed.index => Err(PeerResponse::Refused(format!(
                "the snapshot's last entry {last} conflicts with {committed}, which is committed on this node"
            ))),
            _ => Ok(committed),
        }
    }

    fn source(&self, caller: &Caller, offer: &Offer) -> Source {
        // A leader before 0.5.0 doesn't announce its address.
        if let Some(leader) = offer.meta.last_membership.membership().get_node(&caller.node) {
            self.peers.learned.reported(caller.node, &leader.address, leader.has_moved);
        }
        Source { peers: self.peers.clone(), node: caller.node }
    }
}

/// One fetch and installation.
struct InstallTask {
    inner: Arc<Inner>,
    vote: Vote,
    offer: Offer,
    source: Source,
}

impl InstallTask {
    async fn run(self, progress: &watch::Sender<u64>, mut cancelled: watch::Receiver<bool>) -> PeerResponse {
        let name = &self.offer.name;
        if self.inner.is_damaged(name) {
            return PeerResponse::SnapshotDamaged(format!(
                "{name} arrived damaged {DAMAGED_MAX} times; a new snapshot is needed"
            ));
        }
        let retained = self.inner.snapshots.retained().into_iter().find(|s| s.meta == self.offer.meta);
        let file = match retained {
            // The file was fetched before a crash, or was built locally.
            Some(file) => file,
            None => {
                // Not logged here: the leader retries repeatedly, and the disk monitor has reported the shortage.
                if let Err(reason) = self.inner.snapshots.check_space(self.offer.bytes) {
                    return PeerResponse::Refused(format!("not enough disk space for the snapshot: {reason}"));
                }
                let fetched = tokio::select! {
                    fetched = self.source.fetch(&self.inner.snapshots, &self.offer, progress) => fetched,
                    _ = cancelled.wait_for(|c| *c) => {
                        tracing::info!("cancelled the transfer of {name}: there is a new leader or a newer snapshot");
                        return PeerResponse::Refused("the transfer was superseded by another one".into());
                    }
                };
                match fetched {
                    Ok(file) => file,
                    Err(e) => return self.failed(e),
                }
            }
        };
        match self.pass_to_raft(file).await {
            Ok(vote) => PeerResponse::SnapshotInstalled { vote: vote.into() },
            Err(response) => response,
        }
    }

    /// Installs the snapshot in openraft. Checks it again, because the vote or log may have changed during the
    /// transfer.
    async fn pass_to_raft(&self, file: SnapshotFile) -> Result<Vote, PeerResponse> {
        self.inner.check(&self.vote, &self.offer).await?;
        let snapshot = SnapshotOf::<TypeConfig, SnapshotFile> { meta: file.meta.clone(), snapshot: file };
        raftlet_disk::failpoint!("transfer.before-install");
        let installed = self.inner.raft.install_full_snapshot(self.vote, snapshot).await;
        raftlet_disk::failpoint!("transfer.after-install");
        let response = installed.map_err(|e| PeerResponse::Refused(format!("Raft has stopped: {e}")))?;
        tracing::info!("the snapshot {} from node {} is installed", self.offer.name, self.source.node);
        self.inner.stale_transfers.lock().installed = self.offer.meta.last_log_id;
        Ok(response.vote)
    }

    fn failed(&self, error: FetchError) -> PeerResponse {
        tracing::warn!("{error}");
        match error {
            FetchError::Damaged { .. } => {
                if self.inner.record_damaged(&self.offer.name) < DAMAGED_MAX {
                    return PeerResponse::Refused(error.to_string());
                }
                PeerResponse::SnapshotDamaged(error.to_string())
            }
            error => PeerResponse::Refused(error.to_string()),
        }
    }
}

impl Inner {
    /// Records the start of a transfer, and warns if no entry was committed since the previous snapshot.
    fn record_start(&self, committed: Option<LogId>) {
        let mut stale_transfers = self.stale_transfers.lock();
        let got_nothing_since = stale_transfers.installed.is_some() && stale_transfers.installed == committed;
        stale_transfers.times = if got_nothing_since { stale_transfers.times + 1 } else { 0 };
        drop(stale_transfers);
        if let Some(reason) = self.stale_transfers() {
            tracing::warn!("{reason}");
        }
    }

    /// Returns a warning if transfers were too slow more than once in a row.
    fn stale_transfers(&self) -> Option<String> {
        let times = self.stale_transfers.lock().times;
        let help = "the cluster writes faster than snapshots can be transferred. Raise snapshot-bandwidth on all nodes";
        (times > 1).then(|| format!("{times} snapshots in a row were out of date when they arrived: {help}"))
    }

    fn is_damaged(&self, name: &str) -> bool {
        let mut damaged = self.damaged.lock();
        damaged.retain(|_, (_, last)| last.elapsed() < DAMAGED_RETRY_AFTER);
        damaged.get(name).is_some_and(|(times, _)| *times >= DAMAGED_MAX)
    }

    fn record_damaged(&self, name: &str) -> u32 {
        let mut damaged = self.damaged.lock();
        let (times, last) = damaged.entry(name.to_owned()).or_insert((0, Instant::now()));
        *times += 1;
        *last = Instant::now();
        *times
    }
}
