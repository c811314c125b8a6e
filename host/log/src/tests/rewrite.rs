//! Tests that compaction keeps all entries and shrinks the file, wherever it is interrupted.

use std::fs;
use std::path::Path;

use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;

use super::support::{append, entries, open, open_with, options, read, read_indices};
use crate::{LogOptions, SledLog};
use raftlet_entry::Vote;
use raftlet_entry::codec::log_id;

/// Closed, and much larger than the entries that it still has: 380 to 399.
async fn grown(dir: &Path) {
    let mut log = open(dir);
    log.save_vote(&Vote::new_committed(3, 2)).await.unwrap();
    for start in (0..400).step_by(40) {
        append(&log, entries(3, start..start + 40, 20_000)).await;
    }
    log.save_committed(Some(log_id(3, 399))).await.unwrap();
    log.purge(log_id(3, 379)).await.unwrap();
    log.close().await.unwrap();
}

fn file_bytes(dir: &Path) -> u64 {
    fs::metadata(dir.join("sled/db")).unwrap().len()
}

async fn assert_intact(dir: &Path) {
    let mut log = open(dir);
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new_committed(3, 2)));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(3, 399)));
    assert_eq!(read_indices(&log).await, (380..400).collect::<Vec<_>>());
    assert_eq!(read(&log, 380..400).await, entries(3, 380..400, 20_000));
    log.close().await.unwrap();
    let beside: Vec<_> = fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name()).collect();
    assert!(!beside.iter().any(|name| name == "sled.new" || name == "sled.old" || name == "trial"), "{beside:?}");
}

#[tokio::test]
async fn open_compacts_oversized_file() {
    let dir = tempfile::tempdir().unwrap();
    grown(dir.path()).await;
    let before = file_bytes(dir.path());
    let least = |freed_bytes_min| LogOptions { freed_bytes_min, ..options() };
    open_with(dir.path(), least(before)).unwrap().close().await.unwrap();
    assert!(file_bytes(dir.path()) > before / 2, "it isn't worth it");
    let log = open_with(dir.path(), least(1 << 20)).unwrap();
    assert!(file_bytes(dir.path()) < before / 4, "{} of {before} bytes", file_bytes(dir.path()));
    log.close().await.unwrap();
    assert_intact(dir.path()).await;
    let log = open(dir.path());
    append(&log, entries(3, 400..500, 3_000)).await;
    log.close().await.unwrap();
    let log = open(dir.path());
    assert_eq!(read_indices(&log).await, (380..500).collect::<Vec<_>>());
    log.close().await.unwrap();
}

#[tokio::test]
async fn stopped_log_is_compacted_on_request() {
    let dir = tempfile::tempdir().unwrap();
    grown(dir.path()).await;
    let (before, after) = SledLog::compact(dir.path()).unwrap();
    assert!(after < before / 4 && after == file_bytes(dir.path()), "{before} {after}");
    assert_intact(dir.path()).await;
    let running = open(dir.path());
    assert!(SledLog::compact(dir.path()).unwrap_err().to_string().contains("in use by another process"));
    running.close().await.unwrap();
    let none = dir.path().join("none");
    assert!(SledLog::compact(&none).unwrap_err().to_string().contains("there is no log"));
    assert!(!none.exists());
}

/// With nothing to free, sled's file of the copy can be larger than the old one.
#[tokio::test]
async fn a_log_never_grows_by_compacting() {
    for (count, value_bytes) in [(1, 1_000), (40, 20_000), (30, 200_000)] {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path());
        for index in 0..count {
            append(&log, entries(3, index..index + 1, value_bytes)).await;
        }
        log.close().await.unwrap();
        let (before, after) = SledLog::compact(dir.path()).unwrap();
        assert!(after <= before, "{count} of {value_bytes}: {before}, then {after}");
        let log = open(dir.path());
        assert_eq!(read_indices(&log).await, (0..count).collect::<Vec<_>>());
        log.close().await.unwrap();
    }
}

#[tokio::test]
async fn interrupted_compaction_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    grown(dir.path()).await;
    let [sled, new, old] = ["sled", "sled.new", "sled.old"].map(|name| dir.path().join(name));
    // The copy has begun.
    fs::create_dir(&new).unwrap();
    fs::write(new.join("db"), "half").unwrap();
    assert_intact(dir.path()).await;
    // The old data is aside, and the copy hasn't its name yet.
    fs::rename(&sled, &new).unwrap();
    fs::create_dir(&old).unwrap();
    fs::write(old.join("db"), "the old data").unwrap();
    assert_intact(dir.path()).await;
    // The old data is about to be deleted, or it was tried on a copy.
    fs::create_dir(&old).unwrap();
    fs::create_dir(dir.path().join("trial")).unwrap();
    assert_intact(dir.path()).await;
}
