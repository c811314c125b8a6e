//! The sending side of a snapshot transfer: offers a snapshot, and serves its chunks within the bandwidth limit. The
//! receiver (`fetch.rs`) requests each chunk, a few ahead, so neither side holds more than those in memory.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout};

use crate::Raft;
use crate::network::message::{Message, PeerResponse};
use crate::snapshots::bandwidth::Bandwidth;
use raftlet_entry::wire::{self, As};
use raftlet_entry::{SnapshotFile, SnapshotMeta};
use raftlet_platform::thread;
use raftlet_program::Rejection;
use raftlet_state::snapshot::{self, SnapshotError, Snapshots};
use raftlet_state::{ConsistentState, Loader, View};

/// The maximum size of a chunk.
pub const CHUNK_BYTES_MAX: u32 = 256 << 10;
/// How long an offer request waits for a new snapshot to be built. The peer then retries.
const BUILD_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to wait for this node to apply the requested entry. After that the peer should try another node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// A replaced snapshot stays available until no chunk of it has been requested for this long.
const HOLD_DURATION: Duration = Duration::from_secs(60);

/// A snapshot that is available for fetching. The name uniquely identifies its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub name: String,
    pub bytes: u64,
    #[serde(with = "As::<wire::SnapshotMeta>")]
    pub meta: SnapshotMeta,
}

impl Offer {
    pub fn of(file: &SnapshotFile) -> Offer {
        Offer { name: file_name(file), bytes: file.bytes, meta: file.meta.clone() }
    }

    /// The index of the snapshot's last entry.
    pub fn index(&self) -> u64 {
        self.meta.last_log_id.map_or(0, |l| l.index)
    }
}

/// The name that identifies a snapshot.
pub fn file_name(file: &SnapshotFile) -> String {
    file.path.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default()
}

type MayServe = Box<dyn Fn() -> Result<(), Rejection> + Send + Sync>;

/// Serves this node's snapshots to peers and backups.
pub struct SnapshotServer {
    pub snapshots: Arc<Snapshots>,
    view: View,
    loader: Loader,
    bandwidth: Bandwidth,
    /// Held while a snapshot is being built.
    build_lock: Arc<tokio::sync::Mutex<()>>,
    /// Returns an error with the reason if this node's state must not be served.
    may_serve: MayServe,
    /// Set once Raft runs, so that it can be notified of new snapshots.
    raft: OnceLock<Raft>,
    held: Arc<Mutex<HashMap<String, Held>>>,
    /// The snapshots that were recently verified because a peer reported them as damaged.
    rechecked: Mutex<HashMap<String, Instant>>,
}

struct Held {
    file: SnapshotFile,
    until: Instant,
}

impl SnapshotServer {
    /// `bytes_per_second` limits all transfers together. 0 means unlimited.
    pub fn new(
        snapshots: Arc<Snapshots>,
        view: View,
        loader: Loader,
        bytes_per_second: u64,
        may_serve: MayServe,
    ) -> Arc<SnapshotServer> {
        let bandwidth = Bandwidth::new(bytes_per_second);
        Arc::new(SnapshotServer {
            snapshots,
            view,
            loader,
            bandwidth,
            build_lock: Arc::default(),
            may_serve,
            raft: OnceLock::new(),
            held: Arc::default(),
            rechecked: Mutex::default(),
        })
    }

    pub fn set_raft(&self, raft: Raft) {
        assert!(self.raft.set(raft).is_ok(), "set once, when Raft starts");
    }

    /// Returns an error with the reason if this node's state must not be served, for example in quarantine.
    pub fn may_serve(&self) -> Result<(), Rejection> {
        (self.may_serve)()
    }

    /// Returns the current state, from which a snapshot could be built.
    pub async fn state(&self) -> Result<ConsistentState, Rejection> {
        let state = self.loader.consistent_state().await.map_err(|e| e.to_string())?;
        (self.may_serve)().map(|()| Arc::unwrap_or_clone(state))
    }

    /// Returns the newest snapshot if it includes the entry `index`. Otherwise builds one, and waits for it for at most
    /// `max_wait`.
    pub async fn at_least(&self, index: u64, max_wait: Duration) -> Result<SnapshotFile, Rejection> {
        (self.may_serve)()?;
        if let Some(file) = self.newest(0) {
            drop(timeout(max_wait, self.is_complete_or_replace(&file)).await);
        }
        if let Some(file) = self.newest(index) {
            let is_complete = self.is_complete(&file).await.is_ok();
            return if is_complete {
                Ok(file)
            } else {
                Err("the snapshot is damaged and isn't replaced yet; retry later".into())
            };
        }
        let raft = self.raft.get().ok_or("this node is starting")?;
        let mut view = self.view.clone();
        let applied = view.wait_for(|s| s.applied_index() >= index.max(1));
        let caught_up = timeout(CATCH_UP_TIMEOUT, applied).await.is_ok_and(|state| state.is_ok());
        if !caught_up {
            let applied = self.view.borrow().applied_index();
            return Err(format!("this node has applied only up to entry {applied}, not {index}").into());
        }
        match timeout(max_wait, self.build(index, raft.clone())).await {
            Ok(built) => built.map_err(Into::into),
            Err(_) => Err("a snapshot is being built; retry later".into()),
        }
    }

    /// Builds a snapshot, unless a concurrent call has just built a suitable one. The build continues if the caller is
    /// cancelled.
    async fn build(&self, index: u64, raft: Raft) -> Result<SnapshotFile, String> {
        let build_lock = self.build_lock.clone().lock_owned().await;
        if let Some(file) = self.newest(index) {
            return Ok(file);
        }
        let (snapshots, loader) = (self.snapshots.clone(), self.loader.clone());
        // Check again after waiting for the lock.
        (self.may_serve)()?;
        let building = tokio::spawn(async move {
            let _guard = build_lock;
            let state = loader.consistent_state().await.map_err(|e| e.to_string())?;
            let built = snapshots.build_in_background(state).await;
            // This fails only if openraft has stopped, in which case the node is exiting.
            let _ = raft.trigger().snapshot().await;
            Ok(built)
        });
        match building.await.map_err(|e| e.to_string()).flatten() {
            Ok(Ok(file)) => (self.may_serve)().map(|()| file).map_err(Into::into),
            // Newer snapshots were taken or fetched during the build.
            Ok(Err(SnapshotError::Obsolete { .. })) if let Some(newer) = self.newest(index) => Ok(newer),
            Ok(Err(e)) => Err(format!("can't take a snapshot: {e}")),
            Err(e) => Err(format!("can't take a snapshot: {e}")),
        }
    }

    fn newest(&self, index: u64) -> Option<SnapshotFile> {
        self.snapshots.retained().into_iter().next().filter(|s| s.meta.last_log_id.is_some_and(|l| l.index >= index))
    }

    /// Answers [`crate::network::message::Call::OfferSnapshot`].
    pub async fn offer(&self, at_least: u64) -> PeerResponse {
        match self.at_least(at_least, BUILD_TIMEOUT).await {
            Ok(file) => {
                let offer = Offer::of(&file);
                self.hold(file);
                PeerResponse::SnapshotOffered(Box::new(offer))
            }
            Err(reason) => PeerResponse::Refused(reason.into()),
        }
    }

    /// Keeps the file open, so that a transfer can finish even after newer snapshots have replaced it.
    pub fn hold(&self, file: SnapshotFile) {
        let (name, until) = (file_name(&file), Instant::now() + HOLD_DURATION);
        let before = self.held.lock().insert(name.clone(), Held { file, until });
        if before.is_none() {
            tokio::spawn(release_when_unused(Arc::downgrade(&self.held), name));
        }
    }

    fn find(&self, name: &str) -> Option<SnapshotFile> {
        let held = self.held.lock().get(name).map(|h| h.file.clone());
        let file = held.or_else(|| self.snapshots.retained().into_iter().find(|s| file_name(s) == name))?;
        self.hold(file.clone());
        Some(file)
    }

    /// Answers [`crate::network::message::Call::SnapshotChunk`]: the bytes from `offset`, when the bandwidth allows it.
    pub async fn chunk(self: &Arc<Self>, name: &str, offset: u64, bytes: u32) -> io::Result<Message> {
        let chunk = self.try_chunk(name, offset, bytes).await;
        chunk.inspect_err(|e| tracing::warn!("can't read the snapshot {name} at offset {offset}: {e}"))
    }

    async fn try_chunk(self: &Arc<Self>, name: &str, offset: u64, bytes: u32) -> io::Result<Message> {
        raftlet_disk::failpoint!("transfer.serve", io);
        if let Err(reason) = (self.may_serve)() {
            return Ok(Message::Response(PeerResponse::Refused(reason.into())));
        }
        let Some(file) = self.find(name) else {
            return Ok(Message::Response(PeerResponse::SnapshotGone));
        };
        let end = offset.checked_add(u64::from(bytes)).filter(|end| *end <= file.bytes);
        if end.is_none() || bytes == 0 || bytes > CHUNK_BYTES_MAX {
            let reason =
                format!("{bytes} bytes at offset {offset} are not a valid range in the {} bytes of {name}", file.bytes);
            return Ok(Message::Response(PeerResponse::Refused(reason)));
        }
        self.bandwidth.acquire(u64::from(bytes)).await;
        read_at(file.clone(), offset, bytes as usize).await.map(Message::Chunk).inspect_err(|_| {
            let this = self.clone();
            tokio::spawn(async move { this.recheck(file).await });
        })
    }

    /// Waits until the bandwidth limit allows `bytes` of a backup to be sent.
    pub async fn pace(&self, bytes: u64) {
        self.bandwidth.acquire(bytes).await;
    }

    /// Returns whether all files of a snapshot exist and have their length. If not, builds a new snapshot first.
    pub async fn is_complete_or_replace(&self, file: &SnapshotFile) -> bool {
        let Err(reason) = self.is_complete(file).await else { return true };
        self.replace(file, &reason).await;
        false
    }

    async fn is_complete(&self, file: &SnapshotFile) -> Result<(), String> {
        let (snapshots, file) = (self.snapshots.clone(), file.clone());
        thread::spawn_blocking(move || snapshots.check_lengths(&file)).await.unwrap_or(Ok(())).map_err(Into::into)
    }

    /// Verifies a snapshot that can't be read or that a peer has reported as damaged, and replaces it if it is.
    pub async fn recheck(&self, file: SnapshotFile) {
        {
            let mut rechecked = self.rechecked.lock();
            rechecked.retain(|_, at| at.elapsed() < HOLD_DURATION);
            if rechecked.insert(file_name(&file), Instant::now()).is_some() {
                return;
            }
        }
        let path = file.path.clone();
        match thread::spawn_blocking(move || snapshot::verify(&path)).await {
            Ok(Ok(_)) => {
                tracing::warn!("a transfer of {} has failed, but the local file is intact", file.path.display())
            }
            Ok(Err(e)) if e.is_permanent() => self.replace(&file, &e.to_string()).await,
            Ok(Err(e)) => tracing::warn!("can't verify a snapshot: {e}"),
            Err(e) => tracing::warn!("can't verify {}: {e}", file.path.display()),
        }
    }

    /// Builds a new snapshot and only then sets the damaged one aside. openraft stops a leader that has purged its log
    /// and has no snapshot to send.
    async fn replace(&self, damaged: &SnapshotFile, reason: &str) {
        if let Err(error) = self.try_replace(damaged.clone(), reason.to_owned()).await {
            tracing::warn!("can't replace the damaged snapshot yet: {error}");
        }
    }

    async fn try_replace(&self, damaged: SnapshotFile, reason: String) -> Result<(), String> {
        (self.may_serve)()?;
        let raft = self.raft.get().ok_or("this node is starting")?.clone();
        let build_lock = self.build_lock.clone().lock_owned().await;
        if self.snapshots.retained().iter().all(|retained| retained.path != damaged.path) {
            return Ok(());
        }
        tracing::error!("{reason}; building a new snapshot");
        let (snapshots, loader) = (self.snapshots.clone(), self.loader.clone());
        let replacing = tokio::spawn(async move {
            let _guard = build_lock;
            let state = loader.consistent_state().await.map_err(|e| e.to_string())?;
            snapshots.build_in_place_of(state, &damaged).await.map_err(|e| e.to_string())?;
            let _ = raft.trigger().snapshot().await;
            snapshots.mark_damaged(&damaged, &reason).map_err(|e| e.to_string())
        });
        replacing.await.map_err(|e| e.to_string())?
    }
}

/// Closes a held snapshot when its time is up. If it has been replaced, that frees its disk space.
async fn release_when_unused(held: Weak<Mutex<HashMap<String, Held>>>, name: String) {
    let extended_until = || {
        let held = held.upgrade()?;
        let mut held = held.lock();
        let until = held.get(&name).map(|own| own.until).filter(|until| *until > Instant::now());
        if until.is_none() {
            held.remove(&name);
        }
        until
    };
    while let Some(until) = extended_until() {
        sleep_until(until).await;
    }
}

/// Reads exactly `bytes` at `offset`, on a blocking thread.
pub async fn read_at(file: SnapshotFile, offset: u64, bytes: usize) -> io::Result<Bytes> {
    let read = thread::spawn_blocking(move || file.file.read_exactly(bytes, offset));
    read.await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unused_snapshot_is_closed_after_hold_duration() {
        let (open, started) = (Arc::new(tempfile::tempfile().unwrap()), Instant::now());
        let file = SnapshotFile { meta: SnapshotMeta::default(), path: "a".into(), file: open.clone(), bytes: 0 };
        let held =
            Arc::new(Mutex::new(HashMap::from([("a".to_owned(), Held { file, until: started + HOLD_DURATION })])));
        let use_again = async {
            sleep_until(started + HOLD_DURATION / 2).await;
            held.lock().get_mut("a").unwrap().until = Instant::now() + HOLD_DURATION;
        };
        tokio::join!(release_when_unused(Arc::downgrade(&held), "a".into()), use_again);
        assert_eq!((started.elapsed(), Arc::strong_count(&open)), (HOLD_DURATION * 3 / 2, 1));
    }
}
