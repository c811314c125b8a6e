//! Compacts sled's file, which never shrinks on its own. The live data is copied to a new directory, which is verified,
//! synced and then swapped in. The original is untouched until then. After a crash, the directories that exist show how
//! far it got:
//!
//! ```text
//! sled      sled.new   the copy may be incomplete, and is discarded
//! sled.old  sled.new   the copy is complete, and must still be renamed
//! sled.old  sled       only the old data must still be deleted
//! ```

use std::fs;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use super::files::{Marker, Paths, sync_dir, try_lock};
use super::keys;
use super::open::{self, OpenError, drop_db, open_sled, panicked, sled_error};
use super::parts::Parts;
use super::walk;
use super::writer::DiskState;
use raftlet_disk::failpoint;

/// sled's cache size for the copy, which is read only once.
const CACHE_BYTES: u64 = 16 << 20;
/// How long sled's threads may take to release a file.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether compaction would free at least `freed_bytes_min` and three quarters of the file. Always true for a minimum
/// of 0.
pub(super) fn is_due(file_bytes: u64, content_bytes: u64, freed_bytes_min: u64) -> bool {
    freed_bytes_min == 0 || file_bytes / 4 >= content_bytes && file_bytes - content_bytes >= freed_bytes_min
}

/// Completes or rolls back an interrupted compaction.
pub(super) fn recover(paths: &Paths) -> io::Result<()> {
    if !paths.sled.exists() && paths.sled_old.exists() {
        fs::rename(&paths.sled_new, &paths.sled)?;
        sync_dir(&paths.dir)?;
    }
    for left in [&paths.sled_new, &paths.sled_old, &paths.trial] {
        if left.exists() {
            fs::remove_dir_all(left)?;
        }
    }
    Ok(())
}

/// Compacts a log that was just opened, and closes it. Returns whether the copy replaced the original. The original
/// stays if copying fails, or if the copy isn't smaller, which can happen with large values.
pub(super) fn rewrite(paths: &Paths, marker: &Marker, start: DiskState) -> Result<bool, OpenError> {
    let copied = catch_unwind(AssertUnwindSafe(|| copy(paths, marker, &start)));
    drop_db(start.db);
    let io = |error| OpenError::Io { dir: paths.dir.clone(), error };
    if let Err(reason) = copied.unwrap_or_else(|_| Err(panicked(paths))) {
        recover(paths).map_err(io)?;
        return Err(reason);
    }
    for db in [&paths.db, &paths.copy().db] {
        wait_until_released(db).map_err(io)?;
    }
    let bytes = |paths: &Paths| fs::metadata(&paths.db).map(|file| file.len()).map_err(io);
    if bytes(&paths.copy())? >= bytes(paths)? {
        recover(paths).map_err(io)?;
        return Ok(false);
    }
    replace(paths).map_err(io)?;
    Ok(true)
}

fn copy(paths: &Paths, marker: &Marker, DiskState { db, watermark, bounds, .. }: &DiskState) -> Result<(), OpenError> {
    let io = |error| OpenError::Io { dir: paths.dir.clone(), error };
    let old = |e| sled_error(paths, e);
    let copy = paths.copy();
    fs::create_dir(&copy.sled).map_err(io)?;
    let new = open_sled(&copy, CACHE_BYTES, marker)?;
    let parts = Parts::new(marker.segment_bytes, marker.chunk_bytes);
    let mut unsynced = 0;
    // Purged values that haven't been deleted yet are not copied.
    let entries = walk::range(db, bounds.first, bounds.next()).map_err(old)?;
    for item in db.range(entries).chain(db.range(keys::ENTRY_END..)) {
        let (key, value) = item.map_err(old)?;
        unsynced += value.len();
        new.insert(key, value).map_err(|e| sled_error(&copy, e))?;
        if unsynced > parts.bytes_max {
            new.flush().map_err(|e| sled_error(&copy, e))?;
            unsynced = 0;
        }
    }
    // Verify and sync the copy, as at startup.
    let verified = open::replay_and_verify(&copy, marker, watermark, &new).map(drop);
    drop_db(new);
    verified
}

pub(super) fn replace(paths: &Paths) -> io::Result<()> {
    fs::rename(&paths.sled, &paths.sled_old)?;
    failpoint!("log.rewritten");
    fs::rename(&paths.sled_new, &paths.sled)?;
    sync_dir(&paths.dir)?;
    fs::remove_dir_all(&paths.sled_old)
}

/// Waits for sled's threads to release the file. Until then they may still write to its directory.
pub(super) fn wait_until_released(db: &std::path::Path) -> io::Result<()> {
    let started = Instant::now();
    while try_lock(db)?.is_none() {
        if started.elapsed() > RELEASE_TIMEOUT {
            return Err(io::Error::other(format!("timed out waiting for sled to release {}", db.display())));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}
