//! The follower's side of InstallSnapshot. It fetches the leader's snapshot in the background and, once the file is
//! durable, passes it to openraft, which has `raftlet-state` load it.
//!
//! One transfer runs at a time. The leader repeats its request to poll for progress. A request from a new leader, or
//! for another snapshot, cancels the current transfer.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::alias::SnapshotOf;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::Raft;
use crate::network::message::PeerReply;
use crate::network::{Caller, Peers};
use crate::snapshots::fetch::{FetchError, Source, percent};
use crate::snapshots::serving::Offer;
use raftlet_entry::{LogId, NodeId, SnapshotFile, TypeConfig, Vote};
use raftlet_state::snapshot::Snapshots;

/// The leader gets a result or a progress report within this time.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// A snapshot that has arrived damaged this many times is not fetched again, so that the leader replaces it.
const DAMAGED_MAX: u32 = 3;
/// After this time the snapshot is tried again, because the damage may have occurred in transit.
const DAMAGED_FOR: Duration = Duration::from_secs(60);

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
    ended: watch::Receiver<Option<PeerReply>>,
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
        let job = self.job.lock().expect("no code panics under this lock");
        let job = job.as_ref().filter(|job| job.ended.borrow().is_none())?;
        let done = percent(*job.have.borrow(), job.bytes);
        let stale_transfers = self.inner.stale_transfers().map_or_else(String::new, |why| format!("; {why}"));
        Some(format!(
            "this node is far behind and is fetching a snapshot from node {}: {done} %{stale_transfers}",
            job.from
        ))
    }

    /// Handles the leader's request. Responds within [`ANSWER_WITHIN`], even if the transfer is still running.
    pub async fn install(&self, caller: &Caller, vote: Vote, offer: Offer) -> PeerReply {
        let committed = match self.inner.check(&vote, &offer).await {
            Ok(committed) => committed,
            Err(answer) => return answer,
        };
        let (have, mut ended) = match self.join_or_begin(caller, vote, &offer, committed) {
            Some(job) => job,
            // The previous job is still being cancelled.
            None => {
                tokio::time::sleep(ANSWER_WITHIN / 10).await;
                return PeerReply::SnapshotComing { have: 0 };
            }
        };
        let answer = timeout(ANSWER_WITHIN, ended.wait_for(Option::is_some)).await;
        match answer {
            Ok(Ok(answer)) => {
                let answer = (*answer).clone().expect("waited for");
                self.forget(&offer.name);
                answer
            }
            Ok(Err(_)) => {
                self.forget(&offer.name);
                PeerReply::Refused("the snapshot transfer was aborted".into())
            }
            Err(_) => PeerReply::SnapshotComing { have: *have.borrow() },
        }
    }

    /// Returns the progress and result of the job for this offer, starting it if needed. Returns `None` if another job
    /// must end first.
    fn join_or_begin(
        &self,
        caller: &Caller,
        vote: Vote,
        offer: &Offer,
        committed: Option<LogId>,
    ) -> Option<(watch::Receiver<u64>, watch::Receiver<Option<PeerReply>>)> {
        let mut job = self.job.lock().expect("no code panics under this lock");
        if let Some(job) = &*job
            && job.ended.has_changed().is_ok()
            && job.ended.borrow().is_none()
        {
            if job.name == offer.name && job.vote == vote {
                return Some((job.have.clone(), job.ended.clone()));
            }
            job.cancel.send_replace(true);
            return None;
        }
        if let Some(job) = &*job
            && job.name == offer.name
            && job.vote == vote
            && job.ended.borrow().is_some()
        {
            return Some((job.have.clone(), job.ended.clone()));
        }
        self.inner.begins(committed);
        let (progress, have) = watch::channel(0);
        let (end, ended) = watch::channel(None);
        let (cancel, cancelled) = watch::channel(false);
        let work =
            Work { inner: self.inner.clone(), vote, offer: offer.clone(), source: self.inner.source(caller, offer) };
        let mut tasks = self.tasks.lock().expect("no code panics under this lock");
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            let answer = work.run(&progress, cancelled).await;
            end.send_replace(Some(answer));
        });
        let (name, from, bytes) = (offer.name.clone(), caller.node, offer.bytes);
        *job = Some(Job { name, vote, from, bytes, have: have.clone(), ended: ended.clone(), cancel });
        Some((have, ended))
    }

    /// Aborts the running job.
    pub fn stop(&self) {
        self.tasks.lock().expect("no code panics under this lock").abort_all();
    }

    fn forget(&self, name: &str) {
        let mut job = self.job.lock().expect("no code panics under this lock");
        // A newer job of the same name may be under way.
        let has_ended = |j: &Job| j.ended.borrow().is_some() || j.ended.has_changed().is_err();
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
    async fn check(&self, vote: &Vote, offer: &Offer) -> Result<Option<LogId>, PeerReply> {
        let asked = self.raft.with_raft_state(|state| (*state.vote_ref(), state.local_committed().cloned())).await;
        let (mine, committed) = asked.map_err(|e| PeerReply::Refused(format!("Raft has stopped: {e}")))?;
        if mine > *vote {
            return Err(PeerReply::SnapshotInstalled { vote: mine.into() });
        }
        let Some(last) = offer.meta.last_log_id else {
            return Err(PeerReply::Refused("the snapshot contains no entries".into()));
        };
        if last.leader_id.term > vote.leader_id.term {
            let why =
                format!("the snapshot ends in term {}, which is later than the leader's term", last.leader_id.term);
            return Err(PeerReply::Refused(why));
        }
        match committed {
            Some(committed) if last <= committed => Err(PeerReply::SnapshotInstalled { vote: mine.into() }),
            Some(committed) if last.index <= committed.index => Err(PeerReply::Refused(format!(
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
struct Work {
    inner: Arc<Inner>,
    vote: Vote,
    offer: Offer,
    source: Source,
}

impl Work {
    async fn run(self, progress: &watch::Sender<u64>, mut cancelled: watch::Receiver<bool>) -> PeerReply {
        let name = &self.offer.name;
        if self.inner.is_damaged(name) {
            return PeerReply::SnapshotDamaged(format!(
                "{name} arrived damaged {DAMAGED_MAX} times; a new snapshot is needed"
            ));
        }
        let kept = self.inner.snapshots.kept().into_iter().find(|s| s.meta == self.offer.meta);
        let file = match kept {
            // The file was fetched before a crash, or was built locally.
            Some(file) => file,
            None => {
                // Not logged here: the leader retries repeatedly, and the disk monitor has reported the shortage.
                if let Err(why) = self.inner.snapshots.check_room(self.offer.bytes) {
                    return PeerReply::Refused(format!("not enough disk space for the snapshot: {why}"));
                }
                let fetched = tokio::select! {
                    fetched = self.source.fetch(&self.inner.snapshots, &self.offer, progress) => fetched,
                    _ = cancelled.wait_for(|c| *c) => {
                        tracing::info!("cancelled the transfer of {name}: there is a new leader or a newer snapshot");
                        return PeerReply::Refused("the transfer was superseded by another one".into());
                    }
                };
                match fetched {
                    Ok(file) => file,
                    Err(e) => return self.failed(e),
                }
            }
        };
        match self.pass_to_raft(file).await {
            Ok(vote) => PeerReply::SnapshotInstalled { vote: vote.into() },
            Err(answer) => answer,
        }
    }

    /// Installs the snapshot in openraft. Checks it again, because the vote or log may have changed during the
    /// transfer.
    async fn pass_to_raft(&self, file: SnapshotFile) -> Result<Vote, PeerReply> {
        self.inner.check(&self.vote, &self.offer).await?;
        let snapshot = SnapshotOf::<TypeConfig, SnapshotFile> { meta: file.meta.clone(), snapshot: file };
        raftlet_disk::failpoint!("transfer.before-install");
        let installed = self.inner.raft.install_full_snapshot(self.vote, snapshot).await;
        raftlet_disk::failpoint!("transfer.after-install");
        let response = installed.map_err(|e| PeerReply::Refused(format!("Raft has stopped: {e}")))?;
        tracing::info!("the snapshot {} from node {} is installed", self.offer.name, self.source.node);
        self.inner.stale_transfers.lock().expect("no code panics under this lock").installed =
            self.offer.meta.last_log_id;
        Ok(response.vote)
    }

    fn failed(&self, error: FetchError) -> PeerReply {
        tracing::warn!("{error}");
        match error {
            FetchError::Damaged { .. } => {
                if self.inner.arrived_damaged(&self.offer.name) < DAMAGED_MAX {
                    return PeerReply::Refused(error.to_string());
                }
                PeerReply::SnapshotDamaged(error.to_string())
            }
            error => PeerReply::Refused(error.to_string()),
        }
    }
}

impl Inner {
    /// Records the start of a transfer, and warns if no entry was committed since the previous snapshot.
    fn begins(&self, committed: Option<LogId>) {
        let mut stale_transfers = self.stale_transfers.lock().expect("no code panics under this lock");
        let got_nothing_since = stale_transfers.installed.is_some() && stale_transfers.installed == committed;
        stale_transfers.times = if got_nothing_since { stale_transfers.times + 1 } else { 0 };
        drop(stale_transfers);
        if let Some(why) = self.stale_transfers() {
            tracing::warn!("{why}");
        }
    }

    /// Returns a warning if transfers were too slow more than once in a row.
    fn stale_transfers(&self) -> Option<String> {
        let times = self.stale_transfers.lock().expect("no code panics under this lock").times;
        let help = "the cluster writes faster than snapshots can be transferred. Raise snapshot-bandwidth on all nodes";
        (times > 1).then(|| format!("{times} snapshots in a row were out of date when they arrived: {help}"))
    }

    fn is_damaged(&self, name: &str) -> bool {
        let mut damaged = self.damaged.lock().expect("no code panics under this lock");
        damaged.retain(|_, (_, last)| last.elapsed() < DAMAGED_FOR);
        damaged.get(name).is_some_and(|(times, _)| *times >= DAMAGED_MAX)
    }

    fn arrived_damaged(&self, name: &str) -> u32 {
        let mut damaged = self.damaged.lock().expect("no code panics under this lock");
        let (times, last) = damaged.entry(name.to_owned()).or_insert((0, Instant::now()));
        *times += 1;
        *last = Instant::now();
        *times
    }
}
