//! Tests of `gate.rs`: what is applied, skipped and held, over restarts.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;

use super::*;
use raftlet_entry::codec::log_id;
use raftlet_entry::{BatchId, EntryHeader, Proposal};

/// The term that the gates of these tests follow.
const TERM: u64 = 4;

fn gate(dir: &Path, skips: &[SkipEntry]) -> Arc<Gate> {
    let gate = Gate::open(dir, skips, None).unwrap();
    gate.follow(Some(TERM));
    gate
}

fn stamped(kind: Kind, term: u64, index: u64, stamp: (u64, ShortDigest)) -> Entry {
    let id = BatchId { node: 1, boot: 2, sequence: index };
    let header = EntryHeader { kind, id, time_ms: 5, digest_index: stamp.0, digest: stamp.1 };
    let bytes = Bytes::from(format!("command {index}"));
    Entry::new(log_id(term, index), EntryPayload::Normal(Proposal { header, bytes }))
}

fn entry(index: u64) -> Entry {
    stamped(Kind::Batch, TERM, index, (0, [0; 16]))
}

fn digest(n: u8) -> [u8; 32] {
    [n; 32]
}

fn settle(gate: &Gate, index: u64) {
    gate.end(APPLY_THREAD);
    gate.settled(log_id(TERM, index), &digest(index as u8));
}

/// Lets the process die while it applies the entry, so often.
fn crash(dir: &Path, entry: &Entry, times: u32) {
    for _ in 0..times {
        assert_eq!(gate(dir, &[]).admit(entry), GateDecision::Apply);
    }
}

fn skip(entry: &Entry) -> SkipEntry {
    SkipEntry { index: entry.log_id().index, checksum: checksum(entry).0 }
}

#[test]
fn poison_entry_is_held_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    crash(dir.path(), &entry(9), CRASHES_MAX);
    let gate = gate(dir.path(), &[]);
    assert_eq!(gate.admit(&entry(8)), GateDecision::Apply);
    settle(&gate, 8);
    assert_eq!(gate.admit(&entry(9)), GateDecision::Hold);
    assert_eq!(gate.admit(&entry(10)), GateDecision::Hold);
    let poison = gate.health().poison.expect("it is held");
    let named = format!("--skip-entry 9:{}", checksum(&entry(9)));
    assert!(poison.to_string().contains(&named) && poison.to_string().contains("3 times"), "{poison}");
    // What was applied before is right, but nothing is vouched for while others go on.
    assert_eq!((gate.may_serve(), gate.is_open(), gate.stamp()), (Ok(()), false, (0, [0; 16])));
}

#[test]
fn entry_of_other_term_or_once_applied_is_not_poison() {
    let dir = tempfile::tempdir().unwrap();
    crash(dir.path(), &entry(9), CRASHES_MAX);
    assert_eq!(gate(dir.path(), &[]).admit(&stamped(Kind::Batch, TERM + 1, 9, (0, [0; 16]))), GateDecision::Apply);

    let dir = tempfile::tempdir().unwrap();
    crash(dir.path(), &entry(9), CRASHES_MAX - 1);
    let survivor = gate(dir.path(), &[]);
    assert_eq!(survivor.admit(&entry(9)), GateDecision::Apply);
    settle(&survivor, 9);
    drop(survivor);
    crash(dir.path(), &entry(9), CRASHES_MAX);
}

#[test]
fn activation_has_higher_crash_limit() {
    let dir = tempfile::tempdir().unwrap();
    let activation = stamped(Kind::ActivateModule, TERM, 3, (0, [0; 16]));
    crash(dir.path(), &activation, ACTIVATION_CRASHES_MAX);
    assert_eq!(gate(dir.path(), &[]).admit(&activation), GateDecision::Hold);
}

#[test]
fn matching_skip_is_applied_and_persisted() {
    let dir = tempfile::tempdir().unwrap();
    crash(dir.path(), &entry(9), CRASHES_MAX);
    assert_eq!(gate(dir.path(), &[skip(&entry(9))]).admit(&entry(9)), GateDecision::Skip);
    // The log is applied again, without the flag.
    let again = gate(dir.path(), &[]);
    assert_eq!(again.admit(&entry(9)), GateDecision::Skip);
    settle(&again, 9);
    assert!(again.is_open());
    assert_eq!(again.admit(&entry(10)), GateDecision::Apply);
    // Another one for the same index doesn't undo it.
    assert_eq!(
        gate(dir.path(), &[skip(&stamped(Kind::Batch, TERM + 7, 9, (0, [0; 16])))]).admit(&entry(9)),
        GateDecision::Skip
    );
}

#[test]
fn skip_with_wrong_checksum_is_rejected_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    crash(dir.path(), &entry(9), CRASHES_MAX);
    let wrong = SkipEntry { index: 9, checksum: [1; 8] };
    let held = gate(dir.path(), &[wrong]);
    assert_eq!(held.admit(&entry(9)), GateDecision::Hold);
    let text = held.health().poison.expect("it is held").to_string();
    assert!(text.contains("--skip-entry 9:0101010101010101 has the wrong checksum"), "{text}");
    assert!(!dir.path().join(skips::FILE).exists());
    // An innocent entry is not hurt by a typing error.
    assert_eq!(gate(dir.path(), &[SkipEntry { index: 5, ..wrong }]).admit(&entry(5)), GateDecision::Apply);
}

#[test]
fn skip_works_on_node_that_did_not_crash() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(gate(dir.path(), &[skip(&entry(9))]).admit(&entry(9)), GateDecision::Skip);
}

#[test]
fn damaged_skip_file_prevents_startup() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(skips::FILE), "[\"nine\"]").unwrap();
    let error = Gate::open(dir.path(), &[], None).err().expect("an error").to_string();
    assert!(error.contains("skip.json"), "{error}");
}

#[test]
fn snapshot_past_held_entry_opens_gate() {
    let dir = tempfile::tempdir().unwrap();
    crash(dir.path(), &entry(9), CRASHES_MAX);
    let gate = gate(dir.path(), &[]);
    assert_eq!(gate.admit(&entry(9)), GateDecision::Hold);
    settle(&gate, 20);
    assert!(gate.is_open());
}

#[test]
fn digest_mismatch_closes_gate_until_majority_agrees() {
    let dir = tempfile::tempdir().unwrap();
    let gate = gate(dir.path(), &[]);
    for index in 1..=6 {
        assert_eq!(gate.admit(&entry(index)), GateDecision::Apply);
        settle(&gate, index);
    }
    let right = stamped(Kind::Batch, TERM, 7, (6, [6; 16]));
    let unknown = stamped(Kind::Batch, TERM, 7, (99, [1; 16]));
    assert_eq!((gate.admit(&right), gate.admit(&unknown)), (GateDecision::Apply, GateDecision::Apply));
    // A leader of the past proves nothing about now.
    assert_eq!(gate.admit(&stamped(Kind::Batch, TERM - 1, 7, (6, [1; 16]))), GateDecision::Apply);

    let wrong = stamped(Kind::Batch, TERM, 7, (5, [1; 16]));
    assert_eq!(gate.admit(&wrong), GateDecision::Hold);
    assert!(gate.may_serve().unwrap_err().to_string().contains(&hex::encode([5; 16])));
    // Too early to tell, and about something else.
    gate.clear_mismatch(DigestKind::Chain, 4);
    gate.clear_mismatch(DigestKind::Content, 6);
    assert!(!gate.is_open());
    gate.clear_mismatch(DigestKind::Chain, 5);
    assert!(gate.is_open());
    // It was the leader that is wrong; its other stamps are not listened to.
    assert_eq!(gate.admit(&wrong), GateDecision::Apply);
}

#[test]
fn first_mismatch_is_retained_until_quarantine_replaces_it() {
    let dir = tempfile::tempdir().unwrap();
    let gate = gate(dir.path(), &[]);
    let split = |index| DigestMismatch {
        what: DigestKind::Chain,
        index,
        reason: MismatchCause::NoMajority { digests: String::new() },
    };
    gate.mismatch(split(5));
    gate.mismatch(split(8));
    assert_eq!(gate.health().mismatch.map(|d| d.index), Some(5));
    let text = |n: u8| hex::encode([n; 16]);
    let quarantine = Quarantine { what: DigestKind::Chain, index: 6, ours: text(1), theirs: text(2), time_ms: 0 };
    gate.quarantine(quarantine.clone());
    gate.mismatch(split(9));
    gate.clear_mismatch(DigestKind::Chain, 100);
    assert_eq!(gate.health(), Health { quarantine: Some(quarantine), ..Health::default() });
    assert_eq!(gate.admit(&entry(1)), GateDecision::Hold);
    let error = gate.may_serve().unwrap_err();
    assert!(
        error.to_string().contains(&text(1))
            && error.to_string().contains(&text(2))
            && error.to_string().contains("index 6"),
        "{error}"
    );
}

#[test]
fn persisted_quarantine_closes_gate_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let (ours, theirs) = (hex::encode([1; 16]), hex::encode([2; 16]));
    let quarantine = Quarantine { what: DigestKind::Content, index: 6, ours, theirs, time_ms: 0 };
    let gate = Gate::open(dir.path(), &[], Some(quarantine)).unwrap();
    assert_eq!((gate.admit(&entry(7)), gate.stamp()), (GateDecision::Hold, (0, [0; 16])));
    assert!(gate.may_serve().unwrap_err().to_string().contains("quarantine"));
}

#[test]
fn checkpoint_is_hashed_in_background() {
    let dir = tempfile::tempdir().unwrap();
    let gate = gate(dir.path(), &[]);
    let checkpoint = stamped(Kind::Checkpoint, TERM, 7, (0, [0; 16]));
    assert_eq!(gate.admit(&checkpoint), GateDecision::Checkpoint);
    let mut state = ConsistentState { digest: digest(7), ..Default::default() };
    state.state.cluster.applied = Some(log_id(TERM, 7));
    gate.checkpoint(state.clone());
    let expected = short(&crate::digest::content(&state));
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
    while gate.contents() != [(7, expected)] {
        assert!(std::time::Instant::now() < deadline, "{:?}", gate.contents());
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    assert_eq!(gate.last_checkpoint(), Some(7));
}
