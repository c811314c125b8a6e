//! Tests groups: a commit of small entries is one sled value, and truncation, purge or damage can hit the middle of it.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;

use super::support::{
    Gate, append, entries, entry, open, open_with, options, queue, read, read_indices, tamper, wait_until_written,
};
use crate::record::{Damage, KIND_GROUP};
use crate::{LogOptions, OpenError, SledLog, commit_meta, keys};
use raftlet_entry::codec::log_id;
use raftlet_entry::{Entry, Vote};

fn wide() -> LogOptions {
    LogOptions { chunk_bytes: 1_500, ..options() }
}

/// Three groups of five entries: 0 to 4, 5 to 9, 10 to 14.
async fn three_groups(dir: &Path) -> SledLog {
    let log = open_with(dir, wide()).unwrap();
    for first in [0, 5, 10] {
        append(&log, entries(1, first..first + 5, 100)).await;
    }
    log
}

fn group_keys(log: &SledLog) -> Vec<u64> {
    wait_until_written(log);
    let guard = log.shared.backlog.tree();
    let keys = guard.as_ref().unwrap().range(keys::range(0, None)).map(Result::unwrap);
    keys.map(|(key, value)| {
        assert_eq!(value[1], KIND_GROUP);
        keys::parse_chunk(&key).unwrap().0
    })
    .collect()
}

async fn until_groups_are(log: &SledLog, expected: &[u64]) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while group_keys(log) != expected {
        assert!(Instant::now() < deadline, "{:?} instead of {expected:?}", group_keys(log));
        tokio::task::yield_now().await;
    }
}

/// What is there now, and after each of two reopenings, the second with every entry read from sled.
async fn assert_contains(dir: &Path, log: SledLog, expected: &[Entry]) {
    assert_eq!(read(&log, 0..u64::MAX).await, expected);
    log.close().await.unwrap();
    let log = open_with(dir, LogOptions { tail_bytes_max: 0, ..wide() }).unwrap();
    assert_eq!(read(&log, 0..u64::MAX).await, expected);
    for entry in expected {
        let index = entry.log_id.index;
        assert_eq!(read(&log, index..index + 1).await, std::slice::from_ref(entry));
        assert_eq!(read(&log, index..index + 3).await[0], *entry);
    }
    log.close().await.unwrap();
}

fn open_error(dir: &Path) -> OpenError {
    open_with(dir, options()).expect_err("the log must be refused")
}

#[tokio::test(flavor = "multi_thread")]
async fn small_commits_are_one_value_without_sled_batch() {
    let dir = tempfile::tempdir().unwrap();
    let gate = Gate::default();
    let mut log =
        open_with(dir.path(), LogOptions { segment_bytes: 1 << 20, chunk_bytes: 5_000, ..gate.options() }).unwrap();
    gate.hold();
    let first = queue(&log, entries(1, 0..1, 100)).await;
    gate.wait_until_held();
    let mut waiting = Vec::new();
    for index in 1..21 {
        waiting.push(queue(&log, vec![entry(1, index, 100)]).await);
    }
    log.save_committed(Some(log_id(1, 0))).await.unwrap();
    gate.release();
    first.await.unwrap().unwrap();
    for rx in waiting {
        rx.await.unwrap().unwrap();
    }
    assert_eq!(group_keys(&log), [0, 1], "twenty appends and a committed id are one value");
    log.save_vote(&Vote::new(2, 1)).await.unwrap();
    log.truncate_after(Some(log_id(1, 18))).await.unwrap();
    assert_eq!(group_keys(&log), [0, 1]);
    let metrics = log.metrics();
    let counts = |log: &SledLog| {
        wait_until_written(log);
        (metrics.single_writes.load(Relaxed), metrics.fsyncs.load(Relaxed))
    };
    assert_eq!(counts(&log), (3, 4), "the vote too");
    append(&log, entries(2, 19..60, 100)).await;
    append(&log, entries(2, 60..61, 6_000)).await;
    log.truncate_after(Some(log_id(2, 20))).await.unwrap();
    assert_eq!(counts(&log), (3, 7), "two groups, chunks, removals: a Batch each");
    log.close().await.unwrap();
    let mut log = open(dir.path());
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(2, 1)));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 0)));
    assert_eq!(read(&log, 0..99).await, [entries(1, 0..19, 100), entries(2, 19..21, 100)].concat());
    log.close().await.unwrap();
}

#[tokio::test]
async fn truncation_inside_group_removes_later_entries() {
    for keep in 0..15u64 {
        let dir = tempfile::tempdir().unwrap();
        let mut log = three_groups(dir.path()).await;
        log.truncate_after(keep.checked_sub(1).map(|last| log_id(1, last))).await.unwrap();
        let mut expected = entries(1, 0..keep, 100);
        let mut firsts = vec![0, 5, 10];
        firsts.retain(|first| *first < keep);
        assert_eq!(group_keys(&log), firsts, "{keep}");
        assert_contains(dir.path(), log, &expected).await;

        let log = open_with(dir.path(), wide()).unwrap();
        append(&log, entries(2, keep..keep + 2, 10)).await;
        expected.extend(entries(2, keep..keep + 2, 10));
        firsts.push(keep);
        assert_eq!(group_keys(&log), firsts);
        assert_contains(dir.path(), log, &expected).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn truncations_and_purges_remove_truncated_group() {
    let dir = tempfile::tempdir().unwrap();
    let gate = Gate::default();
    let mut log = open_with(dir.path(), LogOptions { chunk_bytes: 1_500, ..gate.options() }).unwrap();
    append(&log, entries(1, 0..5, 100)).await;
    gate.hold();
    let inflight = queue(&log, entries(1, 5..10, 100)).await;
    gate.wait_until_held();
    let do_later = |after: Option<u64>, purge: Option<u64>, mut log: SledLog| {
        tokio::spawn(async move {
            if let Some(after) = after {
                log.truncate_after(Some(log_id(1, after))).await.unwrap();
            }
            if let Some(upto) = purge {
                log.purge(log_id(1, upto)).await.unwrap();
            }
        })
    };
    let last_is = |mut log: SledLog, last| async move {
        while log.get_log_state().await.unwrap().last_log_id != Some(last) {
            tokio::task::yield_now().await;
        }
    };
    let first = do_later(Some(7), None, log.clone());
    last_is(log.clone(), log_id(1, 7)).await;
    let queued = queue(&log, entries(1, 8..12, 50)).await;
    let second = do_later(Some(8), None, log.clone());
    last_is(log.clone(), log_id(1, 8)).await;
    let requeued = queue(&log, entries(3, 9..11, 10)).await;
    let third = do_later(None, Some(7), log.clone());
    while log.get_log_state().await.unwrap().last_purged_log_id.is_none() {
        tokio::task::yield_now().await;
    }
    gate.release();
    for rx in [inflight, queued, requeued] {
        rx.await.unwrap().unwrap();
    }
    for task in [first, second, third] {
        task.await.unwrap();
    }
    assert_eq!(gate.passed(), 6, "truncations are commits of their own");
    let expected = [entries(1, 8..9, 50), entries(3, 9..11, 10)].concat();
    assert_contains(dir.path(), log.clone(), &expected).await;
    log = open_with(dir.path(), wide()).unwrap();
    until_groups_are(&log, &[8, 9]).await;
    log.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn group_truncated_and_purged_together_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let gate = Gate::default();
    let log = open_with(dir.path(), LogOptions { chunk_bytes: 1_500, ..gate.options() }).unwrap();
    gate.hold();
    let inflight = queue(&log, entries(1, 0..10, 50)).await;
    gate.wait_until_held();
    let mut other = log.clone();
    let truncation = tokio::spawn(async move { other.truncate_after(Some(log_id(1, 7))).await });
    while log.clone().get_log_state().await.unwrap().last_log_id != Some(log_id(1, 7)) {
        tokio::task::yield_now().await;
    }
    let mut other = log.clone();
    let purge = tokio::spawn(async move { other.purge(log_id(1, 7)).await });
    while log.clone().get_log_state().await.unwrap().last_purged_log_id.is_none() {
        tokio::task::yield_now().await;
    }
    gate.release();
    inflight.await.unwrap().unwrap();
    truncation.await.unwrap().unwrap();
    purge.await.unwrap().unwrap();
    assert_eq!(gate.passed(), 3);
    // Neither what was cut off nor what was purged; the writer deletes when it has nothing else to do.
    until_groups_are(&log, &[]).await;
    assert_contains(dir.path(), log, &[]).await;
}

#[tokio::test]
async fn group_is_deleted_only_when_its_last_entry_is_purged() {
    for upto in 0..15 {
        let dir = tempfile::tempdir().unwrap();
        let mut log = three_groups(dir.path()).await;
        log.purge(log_id(1, upto)).await.unwrap();
        let mut left = vec![0, 5, 10];
        left.retain(|first| first + 4 > upto);
        until_groups_are(&log, &left).await;
        let mut expected = entries(1, upto + 1..15, 100);
        assert_contains(dir.path(), log, &expected).await;

        let mut log = open_with(dir.path(), wide()).unwrap();
        append(&log, entries(1, 15..17, 100)).await;
        expected.extend(entries(1, 15..17, 100));
        assert_eq!(read(&log, 0..99).await, expected);
        log.purge(log_id(1, 15)).await.unwrap();
        until_groups_are(&log, &[15]).await;
        assert_contains(dir.path(), log, &entries(1, 16..17, 100)).await;
    }
}

#[tokio::test]
async fn partly_purged_group_is_valid_after_truncation() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = three_groups(dir.path()).await;
    log.purge(log_id(1, 6)).await.unwrap();
    log.truncate_after(Some(log_id(1, 8))).await.unwrap();
    append(&log, entries(2, 9..11, 10)).await;
    let expected = [entries(1, 7..9, 100), entries(2, 9..11, 10)].concat();
    assert_contains(dir.path(), log, &expected).await;
    // Down to what is purged: nothing of the group can be read.
    let mut log = open_with(dir.path(), wide()).unwrap();
    log.truncate_after(Some(log_id(1, 6))).await.unwrap();
    assert_contains(dir.path(), log, &[]).await;
    let log = open_with(dir.path(), wide()).unwrap();
    append(&log, entries(3, 7..8, 10)).await;
    assert_contains(dir.path(), log, &entries(3, 7..8, 10)).await;
}

#[tokio::test]
async fn damaged_group_prevents_open_with_its_index() {
    for (first, at) in [(5, 3), (10, 1), (10, 4), (10, 8), (10, 96), (10, 150), (10, 500)] {
        let dir = tempfile::tempdir().unwrap();
        three_groups(dir.path()).await.close().await.unwrap();
        tamper(dir.path(), |db| {
            let mut value = db.get(keys::chunk(first, 0)).unwrap().unwrap().to_vec();
            value[at] ^= 1;
            db.insert(keys::chunk(first, 0), value).unwrap();
        });
        let error = open_error(dir.path());
        let OpenError::Damaged { damage, .. } = error else { panic!("{error}") };
        assert_eq!(damage, Damage::Checksum { index: first, chunk: 0 }, "byte {at}");
    }
}

#[tokio::test]
async fn missing_group_prevents_open_with_its_index() {
    for (first, words) in [(0, "entry 0 is missing"), (5, "entry 5 is missing"), (10, "entries 10 to 14 are missing")] {
        let dir = tempfile::tempdir().unwrap();
        three_groups(dir.path()).await.close().await.unwrap();
        tamper(dir.path(), |db| drop(db.remove(keys::chunk(first, 0)).unwrap().unwrap()));
        let error = open_error(dir.path());
        assert_eq!(matches!(error, OpenError::RolledBack { .. }), first == 10);
        assert!(error.to_string().contains(words), "{error}");
    }
    // Commit metadata that is newer than the group reveals the loss too, regardless of the watermark.
    let dir = tempfile::tempdir().unwrap();
    let mut log = three_groups(dir.path()).await;
    log.save_vote(&Vote::new(2, 1)).await.unwrap();
    log.close().await.unwrap();
    tamper(dir.path(), |db| drop(db.remove(keys::chunk(10, 0)).unwrap().unwrap()));
    let error = open_error(dir.path());
    assert!(matches!(error, OpenError::Damaged { damage: Damage::Missing(10), .. }), "{error}");
}

#[tokio::test]
async fn stale_version_of_truncated_group_prevents_open() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = three_groups(dir.path()).await;
    log.truncate_after(Some(log_id(1, 11))).await.unwrap();
    log.save_vote(&Vote::new(2, 1)).await.unwrap();
    log.close().await.unwrap();
    let older = tempfile::tempdir().unwrap();
    three_groups(older.path()).await.close().await.unwrap();
    let mut value = None;
    tamper(older.path(), |db| value = db.get(keys::chunk(10, 0)).unwrap());
    tamper(dir.path(), |db| {
        assert!(commit_meta::newest(db).unwrap().sequence > 4);
        db.insert(keys::chunk(10, 0), value.unwrap()).unwrap();
    });
    assert!(matches!(open_error(dir.path()), OpenError::Damaged { damage: Damage::Meta("last"), .. }));
}

#[tokio::test]
async fn reads_from_within_groups_are_bounded() {
    let dir = tempfile::tempdir().unwrap();
    three_groups(dir.path()).await.close().await.unwrap();
    let small = LogOptions { tail_bytes_max: 0, read_bytes_max: 3 * 188, ..wide() };
    let mut log = open_with(dir.path(), small).unwrap();
    for start in 0..15 {
        let some = log.limited_get_log_entries(start, 15).await.unwrap();
        assert_eq!(some, entries(1, start..(start + 3).min(15), 100));
    }
    assert_eq!(read_indices(&log).await, (0..15).collect::<Vec<_>>());
    log.close().await.unwrap();
}
