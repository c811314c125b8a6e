//! Tests that acknowledged commits survive a crash before sled has synced them. Copying the directory of an open log
//! simulates a SIGKILL, because sled keeps its newest commits in memory.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;
use tokio::sync::oneshot::error::TryRecvError;

use super::support::{Gate, append, entries, entry, open, open_with, options, queue, read, read_indices};
use crate::flusher::FlushEvent;
use crate::journal::{LARGE_LEVEL, Layout};
use crate::{LogOptions, OpenError, inspect};
use raftlet_entry::Vote;
use raftlet_entry::codec::log_id;

/// What the disk would have if the process died now.
pub(super) fn crash_copy(dir: &Path) -> tempfile::TempDir {
    let to = tempfile::tempdir().unwrap();
    copy(dir, to.path());
    to
}

fn copy(from: &Path, to: &Path) {
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        let to = to.join(file.file_name());
        if file.file_type().unwrap().is_dir() {
            fs::create_dir(&to).unwrap();
            copy(&file.path(), &to);
        } else {
            fs::copy(file.path(), &to).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn journal_only_commits_survive_kill() {
    for enlarged_at in [0, 34, u64::MAX] {
        survives_kills(enlarged_at).await;
    }
}

fn journal_bytes(dir: &Path) -> usize {
    fs::read(dir.join("journal")).unwrap().len()
}

async fn survives_kills(enlarged_at: u64) {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path());
    let (mut last, mut term) = (0, 1);
    // Sizes from one sector to several, a commit that is too large for the journal, cuts, votes, purges; the halves
    // change every thirty commits or so.
    for round in 0..75_u64 {
        log.raise(LARGE_LEVEL - u32::from(round < enlarged_at)).await.unwrap();
        let bytes = [50, 700, 3_000, 20_000][(round % 9).min(3) as usize];
        append(&log, entries(term, last..last + 1 + round % 3, bytes)).await;
        last += 1 + round % 3;
        let layout = if round < enlarged_at { Layout::small } else { Layout::large };
        assert_eq!(journal_bytes(dir.path()), layout(options().segment_bytes).file_bytes());
        if round % 31 == 30 {
            term += 1;
            log.save_vote(&Vote::new(term, 2)).await.unwrap();
            log.truncate_after(Some(log_id(term - 1, last - 2))).await.unwrap();
            last -= 1;
        }
        if round % 50 == 49 {
            log.purge(log_id(term, last - 10)).await.unwrap();
        }
        if round % 7 == 6 {
            let expected =
                (log.get_log_state().await.unwrap(), log.read_vote().await.unwrap(), read(&log, 0..999).await);
            let crash_copy = crash_copy(dir.path());
            let mut again = open(crash_copy.path());
            let found =
                (again.get_log_state().await.unwrap(), again.read_vote().await.unwrap(), read(&again, 0..999).await);
            assert_eq!(found.2, expected.2, "round {round}");
            assert_eq!(found, expected, "round {round}");
            again.close().await.unwrap();
        }
    }
    log.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn journal_is_replayed_after_repeated_kills() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    append(&log, entries(1, 0..5, 100)).await;
    let mut newest = crash_copy(dir.path());
    for index in 5..25 {
        // Each starts from what the one before had written when it was killed.
        let log = open(newest.path());
        append(&log, vec![entry(1, index, 100)]).await;
        let next = crash_copy(newest.path());
        log.close().await.unwrap();
        newest = next;
    }
    assert_eq!(read_indices(&open(newest.path())).await, (0..25).collect::<Vec<_>>());
    log.close().await.unwrap();
}

/// A journal half may be overwritten only once its commits are durable in sled, however long that takes.
#[tokio::test(flavor = "multi_thread")]
async fn half_is_overwritten_only_after_sled_sync() {
    let dir = tempfile::tempdir().unwrap();
    let gate = Gate::default();
    let (observed, awaited) = (gate.clone(), Arc::new(AtomicBool::new(false)));
    let sees = awaited.clone();
    let on_flush = move |event| match event {
        FlushEvent::Started => observed.pass().unwrap(),
        FlushEvent::WriterBlocked => sees.store(true, Relaxed),
    };
    let log = open_with(dir.path(), LogOptions { on_flush: Some(Arc::new(on_flush)), ..options() }).unwrap();
    gate.hold();
    // Each half has room for 16 commits of one sector.
    let mut acknowledged = 0;
    let mut waiting = None;
    while acknowledged < 100 && waiting.is_none() {
        let mut done = queue(&log, entries(1, acknowledged..acknowledged + 1, 100)).await;
        let result = loop {
            match done.try_recv() {
                Err(TryRecvError::Empty) if !awaited.load(Relaxed) => tokio::task::yield_now().await,
                result => break result,
            }
        };
        match result {
            Ok(result) => result.unwrap(),
            Err(TryRecvError::Empty) => waiting = Some(done),
            Err(TryRecvError::Closed) => panic!("the writer is gone"),
        }
        acknowledged += u64::from(waiting.is_none());
    }
    let crash_copy = crash_copy(dir.path());
    assert_eq!(read_indices(&open(crash_copy.path())).await, (0..acknowledged).collect::<Vec<_>>());
    assert!((30..40).contains(&acknowledged), "{acknowledged}");
    gate.release();
    waiting.expect("the writer waited").await.unwrap().unwrap();
    log.close().await.unwrap();
}

/// Deletions after a purge have sequences, but no records. A torn record that was never acknowledged may have one that
/// is higher than what the restarted log knows of.
#[tokio::test(flavor = "multi_thread")]
async fn a_torn_record_never_comes_after_a_later_commit() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    append(&log, entries(1, 0..3, 100)).await;
    append(&log, entries(1, 3..4, 100)).await;
    let path = dir.path().join("journal");
    let mut bytes = fs::read(&path).unwrap();
    // As if a record after these two (of two sectors and one) had been torn: a whole header, and nothing after it.
    let identity: serde_json::Value = serde_json::from_slice(&fs::read(dir.path().join("log.json")).unwrap()).unwrap();
    let header = crate::journal::torn_header(identity["identity"].as_str().unwrap().as_bytes(), 106, 4);
    bytes[1536..1536 + header.len()].copy_from_slice(&header);
    fs::write(&path, &bytes).unwrap();
    let crash_copy = crash_copy(dir.path());
    let again = open(crash_copy.path());
    append(&again, entries(1, 4..5, 100)).await;
    let twice = self::crash_copy(crash_copy.path());
    assert_eq!(read_indices(&open(twice.path())).await, [0, 1, 2, 3, 4]);
    again.close().await.unwrap();
    log.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn journal_missing_newest_commits_prevents_open() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    for index in 0..5 {
        append(&log, vec![entry(1, index, 100)]).await;
    }
    let damaged = |change: &dyn Fn(&mut Vec<u8>)| {
        let crash_copy = crash_copy(dir.path());
        let path = crash_copy.path().join("journal");
        let mut bytes = fs::read(&path).unwrap();
        change(&mut bytes);
        fs::write(&path, bytes).unwrap();
        let error = open_with(crash_copy.path(), options()).expect_err("it was acknowledged");
        let report = inspect(crash_copy.path(), 0..99, |_| {}).unwrap();
        assert!(!report.damage.is_empty(), "inspect names it too: {error}");
        error
    };
    // The last record, one in the middle, all of them: each takes one sector.
    let last = damaged(&|bytes| bytes[4 * 512 + 40] ^= 1);
    assert!(matches!(&last, OpenError::RolledBack { lost, .. } if *lost == (4..5)), "{last}");
    let middle = damaged(&|bytes| bytes[2 * 512 + 40] ^= 1);
    assert!(matches!(&middle, OpenError::Damaged { .. }), "{middle}");
    let all = damaged(&|bytes| bytes.fill(0));
    assert!(matches!(&all, OpenError::RolledBack { lost, .. } if *lost == (0..5)), "{all}");
    let none = damaged(&|bytes| bytes.clear());
    assert!(matches!(&none, OpenError::DataMissing { .. }), "{none}");
    log.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_journal_that_cannot_be_enlarged_stays_in_use_until_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let (log, small) = (open(dir.path()), journal_bytes(dir.path()));
    fs::create_dir(dir.path().join("journal.new")).unwrap();
    log.raise(LARGE_LEVEL).await.unwrap();
    append(&log, entries(1, 0..2, 100)).await;
    let copy = crash_copy(dir.path());
    assert_eq!(journal_bytes(copy.path()), small);
    fs::remove_dir(copy.path().join("journal.new")).unwrap();
    let again = open(copy.path());
    append(&again, entries(1, 2..3, 100)).await;
    assert!(journal_bytes(copy.path()) > small);
    assert_eq!(read_indices(&open(crash_copy(copy.path()).path())).await, [0, 1, 2]);
}
