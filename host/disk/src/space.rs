//! Monitors disk space, and reports a shortage before a write can fail, because a failed log write stops the node.
//! Callers decide what to reject.
//!
//! The threshold leaves a reserve, which small essential writes such as votes and commit metadata may still use.

use std::collections::HashSet;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::watch;

use raftlet_config::DiskConfig;
use raftlet_platform::thread;

/// The interval between measurements. At 200 MB/s, 50 MB are written in this time, a fifth of the default reserve.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval near a limit. A fast disk writes tens of megabytes in [`POLL_INTERVAL`], and the reserve may be that
/// small.
const POLL_INTERVAL_NEAR_LIMIT: Duration = Duration::from_millis(20);
/// Hysteresis: a shortage ends only when the node is this fraction of the limit away from it.
const MARGIN: u64 = 16;

/// The latest measurement, which is about 250 ms old at most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpaceState {
    /// The file system's free space that is available to this process.
    pub free_bytes: u64,
    /// The disk space that the data directory uses.
    pub used_bytes: u64,
    /// If set, no batch may be logged.
    pub shortage: Option<Shortage>,
}

impl SpaceState {
    /// The shortage, unless it will end with the next snapshot. A lasting shortage is a reason to transfer leadership.
    pub fn persistent_shortage(&self) -> Option<Shortage> {
        self.shortage.filter(|reason| !matches!(reason, Shortage::Growth { .. }))
    }
}

/// Why a node is low on disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortage {
    Disk {
        free_bytes: u64,
        min_bytes: u64,
    },
    Quota {
        used_bytes: u64,
        quota_bytes: u64,
    },
    /// The log has grown too much since the last snapshot, and needs a new one so that it can be purged.
    Growth {
        grown_bytes: u64,
        max_bytes: u64,
    },
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Shortage::Disk { free_bytes, min_bytes } => {
                write!(f, "{free_bytes} bytes are free, and {min_bytes} are reserved (--disk-free-min)")
            }
            Shortage::Quota { used_bytes, quota_bytes } => {
                write!(f, "the data directory uses {used_bytes} bytes, and its quota is {quota_bytes} (--disk-quota)")
            }
            Shortage::Growth { grown_bytes, max_bytes } => write!(
                f,
                "the log has grown by {grown_bytes} bytes since the last snapshot, and the quota allows {max_bytes} \
                 (--disk-quota); writes resume after the next snapshot"
            ),
        }
    }
}

/// Tracks the log's growth. The log adds to it, compaction marks snapshots, and [`Space`] compares it with the quota.
#[derive(Debug, Default)]
pub struct Growth {
    total: AtomicU64,
    at_snapshot: AtomicU64,
}

impl Growth {
    /// Starts from a log that contains `bytes` of entries.
    pub fn new(bytes: u64) -> Growth {
        Growth { total: bytes.into(), at_snapshot: bytes.into() }
    }

    pub fn add(&self, bytes: u64) {
        self.total.fetch_add(bytes, Relaxed);
    }

    /// The size of the entries that the log had when it was opened, plus all that were appended since.
    pub fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// The bytes appended since the newest snapshot.
    pub fn since_snapshot(&self) -> u64 {
        self.total().saturating_sub(self.at_snapshot.load(Relaxed))
    }

    /// Records a snapshot of the state as of the given [`Growth::total`].
    pub fn snapshot_at(&self, total: u64) {
        self.at_snapshot.store(total, Relaxed);
    }
}

/// A handle to the disk monitor, which runs as long as any handle exists. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Space {
    state: watch::Receiver<SpaceState>,
    limits: Arc<DiskConfig>,
    log: Arc<Growth>,
}

impl Space {
    /// Measures once, and starts a task that keeps measuring. Must be called inside a Tokio runtime.
    pub fn start(dir: &Path, limits: DiskConfig, log: Arc<Growth>) -> io::Result<Space> {
        let (sender, state) = watch::channel(measure(dir, &limits, false)?);
        if let Some(reason) = state.borrow().shortage {
            tracing::warn!("the disk is nearly full: {reason}; writes are rejected until space is freed");
        }
        let limits = Arc::new(limits);
        tokio::spawn(watch_disk(dir.to_owned(), limits.clone(), sender));
        Ok(Space { state, limits, log })
    }

    pub fn state(&self) -> SpaceState {
        let mut state = *self.state.borrow();
        state.shortage = state.shortage.or_else(|| self.growth());
        state
    }

    /// Computed on demand, because a fast disk can exceed a small quota's share between two measurements.
    fn growth(&self) -> Option<Shortage> {
        let (grown_bytes, max_bytes) = (self.log.since_snapshot(), self.limits.growth_max()?);
        (grown_bytes >= max_bytes).then_some(Shortage::Growth { grown_bytes, max_bytes })
    }

    pub fn has_quota(&self) -> bool {
        self.limits.quota_bytes > 0
    }

    pub fn is_low(&self) -> bool {
        self.state().shortage.is_some()
    }

    /// Checks whether a snapshot of `bytes` may be written. Half of the reserve must remain for the log.
    ///
    /// The file may exceed the quota temporarily, because older files are deleted afterwards. If the quota is already
    /// reached, only this node's own snapshot (`frees_space`) is allowed, up to one and a half times the quota, because
    /// nothing else frees space.
    ///
    /// # Errors
    /// There is too little space. The message contains no changing measurements, so that callers can log it once.
    pub fn check_space(&self, bytes: u64, frees_space: bool) -> io::Result<()> {
        match self.state().shortage {
            Some(Shortage::Quota { used_bytes, quota_bytes })
                if frees_space && used_bytes.saturating_add(bytes) <= quota_bytes + quota_bytes / 2 => {}
            Some(Shortage::Disk { .. }) => {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is nearly full (--disk-free-min)"));
            }
            Some(Shortage::Quota { .. }) => {
                return Err(io::Error::new(
                    io::ErrorKind::StorageFull,
                    "the data directory has reached its quota (--disk-quota)",
                ));
            }
            None | Some(Shortage::Growth { .. }) => {}
        }
        self.check_reserve(bytes)
    }

    /// Checks only that half of the reserve remains for the log. A backup is worth taking during a shortage too.
    ///
    /// # Errors
    /// As for [`Space::check_space`].
    pub fn check_reserve(&self, bytes: u64) -> io::Result<()> {
        if self.state().free_bytes < bytes.saturating_add(self.limits.free_min_bytes / 2) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!("writing {bytes} bytes would leave too little free disk space (--disk-free-min)"),
            ));
        }
        Ok(())
    }

    /// Waits until there is no shortage.
    pub async fn wait_for_space(&self) {
        loop {
            self.until(|state| state.shortage.is_none()).await;
            if !self.is_low() {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL_NEAR_LIMIT).await;
        }
    }

    /// Waits until there is a [lasting](SpaceState::lasting) shortage.
    pub async fn wait_for_shortage(&self) {
        self.until(|state| state.shortage.is_some()).await
    }

    async fn until(&self, mut condition: impl FnMut(&SpaceState) -> bool) {
        let mut state = self.state.clone();
        if state.wait_for(|s| condition(s)).await.is_err() {
            std::future::pending().await
        }
    }
}

async fn watch_disk(dir: PathBuf, limits: Arc<DiskConfig>, sender: watch::Sender<SpaceState>) {
    let mut failed = false;
    loop {
        tokio::select! {
            () = tokio::time::sleep(if is_near(&sender.borrow(), &limits) { POLL_INTERVAL_NEAR_LIMIT } else { POLL_INTERVAL }) => {}
            () = sender.closed() => return,
        }
        let before = *sender.borrow();
        let (dir, limits, was_low) = (dir.clone(), limits.clone(), before.shortage.is_some());
        // A hanging disk must not block the runtime.
        let measured = thread::spawn_blocking(move || measure(&dir, &limits, was_low)).await;
        let state = match measured.map_err(io::Error::other).and_then(|measured| measured) {
            Ok(state) => state,
            Err(e) => {
                if !std::mem::replace(&mut failed, true) {
                    tracing::warn!("can't measure free disk space: {e}");
                }
                continue;
            }
        };
        failed = false;
        match (before.shortage, state.shortage) {
            (None, Some(reason)) => {
                tracing::warn!("the disk is nearly full: {reason}; writes are rejected until space is freed");
            }
            (Some(_), None) => tracing::info!("the disk has enough free space again ({} bytes free)", state.free_bytes),
            _ => {}
        }
        sender.send_replace(state);
    }
}

/// Whether the node is close enough to a limit to need more frequent measurements.
fn is_near(state: &SpaceState, limits: &DiskConfig) -> bool {
    let disk = state.free_bytes < limits.free_min_bytes.saturating_mul(4);
    let quota = limits.quota_bytes > 0 && state.used_bytes >= limits.quota_bytes / 2;
    disk || quota
}

fn measure(dir: &Path, limits: &DiskConfig, was_low: bool) -> io::Result<SpaceState> {
    let disk = rustix::fs::statvfs(dir)?;
    let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
    let used_bytes = used(dir, &mut HashSet::new())?;
    Ok(SpaceState { free_bytes, used_bytes, shortage: shortage(free_bytes, used_bytes, limits, was_low) })
}

/// Returns the current shortage, with hysteresis if the node was already low on space.
fn shortage(free_bytes: u64, used_bytes: u64, limits: &DiskConfig, was_low: bool) -> Option<Shortage> {
    let margin = |limit: u64| if was_low { limit / MARGIN } else { 0 };
    let min_bytes = limits.free_min_bytes;
    if free_bytes < min_bytes.saturating_add(margin(min_bytes)) {
        return Some(Shortage::Disk { free_bytes, min_bytes });
    }
    let quota_bytes = limits.quota_bytes;
    if quota_bytes > 0 && used_bytes >= quota_bytes - margin(quota_bytes) {
        return Some(Shortage::Quota { used_bytes, quota_bytes });
    }
    None
}

/// The disk space that a directory's files use. Files that disappear during the scan are ignored. `counted` has the
/// devices and inodes of files with several hard links, such as reused parts of snapshots.
fn used(dir: &Path, counted: &mut HashSet<(u64, u64)>) -> io::Result<u64> {
    /// The unit of `st_blocks`, whatever the file system's own blocks are (stat(3type)).
    const BLOCK_BYTES: u64 = 512;
    let mut bytes = 0;
    for file in fs::read_dir(dir)? {
        let meta = file.and_then(|file| Ok((file.metadata()?, file.path())));
        bytes += match meta {
            Ok((meta, path)) if meta.is_dir() => used(&path, counted).unwrap_or(0),
            Ok((meta, _)) if meta.nlink() > 1 && !counted.insert((meta.dev(), meta.ino())) => 0,
            Ok((meta, _)) => meta.blocks() * BLOCK_BYTES,
            Err(e) if e.kind() == io::ErrorKind::NotFound => 0,
            Err(e) => return Err(e),
        };
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortage_has_hysteresis() {
        let limits = DiskConfig { free_min_bytes: 1600, quota_bytes: 3200 };
        let low = |free, used, was_low| shortage(free, used, &limits, was_low).is_some();
        assert!(!low(1600, 3199, false));
        assert!(low(1599, 0, false) && low(1699, 0, true) && !low(1700, 0, true));
        assert!(low(9999, 3200, false) && low(9999, 3000, true) && !low(9999, 2999, true));
        let unlimited = DiskConfig { free_min_bytes: 0, quota_bytes: 0 };
        assert_eq!(shortage(0, u64::MAX, &unlimited, true), None);
    }

    #[test]
    fn hard_linked_file_counts_once() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("deep")).unwrap();
        fs::write(dir.path().join("part"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(dir.path().join("part"), dir.path().join("deep/part")).unwrap();
        let limits = DiskConfig { free_min_bytes: 0, quota_bytes: 1 << 30 };
        assert_eq!(measure(dir.path(), &limits, false).unwrap().used_bytes >> 20, 1);
    }

    #[tokio::test]
    async fn a_directory_over_its_quota_is_low_until_files_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("deep")).unwrap();
        let limits = DiskConfig { free_min_bytes: 0, quota_bytes: 1 << 20 };
        let space = Space::start(dir.path(), limits, Arc::default()).unwrap();
        assert!(!space.is_low());
        fs::write(dir.path().join("deep/ballast"), vec![1; 1 << 20]).unwrap();
        space.wait_for_shortage().await;
        let state = space.state();
        assert!(matches!(state.shortage, Some(Shortage::Quota { .. })) && state.used_bytes >= 1 << 20, "{state:?}");
        assert!(space.check_space(1, false).unwrap_err().to_string().contains("--disk-quota"));
        assert!(space.check_space(1 << 18, true).is_ok());
        assert!(space.check_space(1 << 20, true).unwrap_err().to_string().contains("--disk-quota"));
        fs::remove_file(dir.path().join("deep/ballast")).unwrap();
        space.wait_for_space().await;
        assert_eq!(space.state().shortage, None);
    }

    #[tokio::test]
    async fn log_exceeding_its_quota_share_waits_for_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let limits = DiskConfig { free_min_bytes: 0, quota_bytes: 800 << 20 };
        let log = Arc::new(Growth::default());
        let space = Space::start(dir.path(), limits, log.clone()).unwrap();
        log.add(100 << 20);
        let state = space.state();
        assert!(
            matches!(state.shortage, Some(Shortage::Growth { .. })) && state.persistent_shortage().is_none(),
            "{state:?}"
        );
        assert!(space.check_space(1 << 20, false).is_ok(), "the snapshot is what it waits for");
        log.snapshot_at(1);
        space.wait_for_space().await;
    }

    #[tokio::test]
    async fn a_large_file_must_leave_half_of_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let unlimited = DiskConfig { free_min_bytes: 0, quota_bytes: 0 };
        let free = measure(dir.path(), &unlimited, false).unwrap().free_bytes;
        // Others write to the same disk meanwhile.
        let min = free / 2;
        let start = |free_min_bytes| {
            Space::start(dir.path(), DiskConfig { free_min_bytes, quota_bytes: 0 }, Arc::default()).unwrap()
        };
        let space = start(min);
        assert!(space.check_space(min / 2, false).is_ok());
        assert!(space.check_space(free - min / 4, false).unwrap_err().to_string().contains("--disk-free-min"));
        let full = start(u64::MAX);
        assert!(full.check_space(0, true).unwrap_err().to_string().contains("nearly full"));
    }
}
