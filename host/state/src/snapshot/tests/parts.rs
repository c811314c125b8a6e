//! Snapshots with parts, on seeded histories of writes, restarts, damage and transfers. The invariants:
//!
//! - Each kept snapshot loads as the state that it was taken of, also as a single file.
//! - The two kept snapshots share no file, and the directory has nothing else.
//! - A module that has been unchanged for two snapshots isn't written again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use raftlet_entry::{LEVEL, SnapshotFile};

use super::round_trip::assert_same;
use super::*;
use crate::snapshot::{Content, Header, SnapshotError, Snapshots, header, read_module, rewrite, verify};
use crate::testing::NoCompiler;

const LARGE: usize = 300 << 10;

/// Six modules, of which four have large stores, and two the same large code.
fn state() -> ConsistentState {
    let (mut state, code) = (full(1, 1, map([(vec![1], noise(LARGE, 0))]), b"module"), vec![7; 2 << 20]);
    let large = |path, seed| mount(path, map([(vec![1], noise(LARGE, seed))]));
    let with_code = |path| Mount { module: Arc::new(installed(path, &code)), ..large(path, 1) };
    let more = [with_code("/t"), with_code("/u"), large("/v", 2)].map(Arc::new);
    state.state.mounts = state.mounts.iter().cloned().chain(more).collect();
    state.state.cluster.level = LEVEL;
    state
}

fn advance(state: &mut ConsistentState) {
    state.state.cluster.applied = Some(log_id(1, state.applied_index() + 1));
}

fn parts_of(file: &SnapshotFile) -> Vec<PathBuf> {
    (0..header(&file.path).unwrap().parts.len())
        .map(|at| file.path.with_extension("parts").join(at.to_string()))
        .collect()
}

fn inodes(file: &SnapshotFile) -> BTreeSet<u64> {
    parts_of(file).iter().filter_map(|path| Some(path.metadata().ok()?.ino())).collect()
}

fn flip(path: &Path, rng: &mut fastrand::Rng) {
    let mut bytes = fs::read(path).unwrap();
    let at = rng.usize(..bytes.len());
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn joined(file: &SnapshotFile) -> bytes::Bytes {
    file.file.read_exactly(file.bytes as usize, 0).unwrap()
}

#[test]
fn unchanged_modules_are_reused_and_the_two_snapshots_stay_independent() {
    let seed = std::env::var("RAFTLET_SEED").map_or_else(|_| fastrand::u64(..), |seed| seed.parse().unwrap());
    println!("RAFTLET_SEED={seed}");
    let (mut rng, dir) = (fastrand::Rng::with_seed(seed), tempfile::tempdir().unwrap());
    let (mut snapshots, mut state) = (Snapshots::open(dir.path()).unwrap(), state());
    // For each module, how many snapshots in a row have had its present content.
    let (mut unchanged, mut reused) = (BTreeMap::new(), 0);
    for _ in 0..30 {
        match (rng.u8(..10), &snapshots.retained()[..]) {
            (0, [newest, ..]) => {
                snapshots = Snapshots::open(dir.path()).unwrap();
                state =
                    crate::restore(&NoCompiler, snapshots.load(newest).unwrap(), &crate::Mounts::default()).unwrap();
            }
            (1, [_, older]) => {
                flip(rng.choice(&parts_of(older)).unwrap(), &mut rng);
                assert!(matches!(verify(&older.path), Err(SnapshotError::Damaged { .. })));
                unchanged.values_mut().for_each(|count| *count = 1.min(*count));
            }
            (2..6, _) => {
                let at = rng.usize(..state.mounts.len());
                let mount = Arc::make_mut(&mut state.state.mounts[at]);
                if rng.bool() {
                    mount.map.insert(Entry::new(&[rng.u8(2..5)], &noise(8, rng.u64(..))));
                } else {
                    mount.idempotency = IdempotencyTable::sample(rng.u8(..9));
                }
                unchanged.remove(&at);
            }
            _ => {}
        }
        advance(&mut state);
        let before = snapshots.retained();
        let older = before.get(1).map(|older| header(&older.path).unwrap().parts).unwrap_or_default();
        let file = snapshots.build(&state).unwrap();
        assert_same(&state, &crate::snapshot::load(&file.path).unwrap());
        assert_eq!(verify(&file.path).unwrap().bytes, state.bytes());
        assert!(before.first().is_none_or(|newer| inodes(newer).is_disjoint(&inodes(&file))));
        let parts = header(&file.path).unwrap().parts;
        assert_eq!(parts.len(), 5);
        for part in parts {
            let Content::Store(at) = part.content else { continue };
            let count = unchanged.entry(at).or_insert(0);
            let is_reused = older.iter().any(|old| old.id == part.id);
            assert!(is_reused || *count < 2, "module {at} was written again");
            (*count, reused) = (*count + 1, reused + u32::from(is_reused));
        }
    }
    assert!(reused > 20, "{reused}");
    drop(Snapshots::open(dir.path()).unwrap());
    assert_eq!(fs::read_dir(dir.path().join("snapshots")).unwrap().count(), 4);
}

#[test]
fn a_snapshot_is_one_file_for_peers_and_backups_even_after_it_was_replaced() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (snapshots, first) = (Snapshots::open(dir.path()).unwrap(), state());
    let (file, mut later) = (snapshots.build(&first).unwrap(), first.clone());
    let summary = verify(&file.path).unwrap();
    assert!(file.bytes < 5 * LARGE as u64, "the code is stored once");
    for _ in 0..2 {
        advance(&mut later);
        snapshots.build(&later).unwrap();
    }
    let (bytes, peer) = (joined(&file), Snapshots::open(other.path()).unwrap());
    let incoming = peer.incoming(file.path.file_name().unwrap().to_str().unwrap()).unwrap();
    fs::write(&incoming.path, &bytes).unwrap();
    let adopted = peer.adopt(incoming).unwrap();
    assert_eq!(verify(&adopted.path).unwrap(), summary);
    assert_same(&first, &Snapshots::open(other.path()).unwrap().load(&adopted).unwrap());
    let restored = other.path().join("restored");
    rewrite(&adopted.path, &restored, |_| {}).unwrap();
    assert_same(&first, &read(&fs::read(&restored).unwrap()).unwrap());
    assert!(read_module(&[&bytes], LEVEL, crate::snapshot::BackupBounds::NONE).is_err());
    let mut rng = fastrand::Rng::with_seed(1);
    for round in 0..40 {
        fs::write(&restored, &bytes[..if round % 2 == 0 { bytes.len() } else { rng.usize(..bytes.len()) }]).unwrap();
        if round % 2 == 0 {
            flip(&restored, &mut rng);
        }
        assert!(matches!(verify(&restored), Err(SnapshotError::Damaged { .. })), "round {round}");
    }
}

#[test]
fn a_missing_or_foreign_part_makes_the_node_use_the_older_snapshot() {
    let damages: [fn(&[PathBuf]); 3] = [
        |parts| fs::remove_file(&parts[1]).unwrap(),
        |parts| _ = fs::copy(&parts[0], &parts[3]).unwrap(),
        |parts| fs::remove_dir_all(parts[0].parent().unwrap()).unwrap(),
    ];
    for damage in damages {
        let dir = tempfile::tempdir().unwrap();
        let (snapshots, older) = (Snapshots::open(dir.path()).unwrap(), state());
        let mut newer = older.clone();
        advance(&mut newer);
        snapshots.build(&older).unwrap();
        damage(&parts_of(&snapshots.build(&newer).unwrap()));
        let snapshots = Snapshots::open(dir.path()).unwrap();
        let [retained] = &snapshots.retained()[..] else { panic!("only the older one is intact") };
        assert_same(&older, &snapshots.load(retained).unwrap());
    }
}

#[test]
fn a_backup_ends_with_an_error_at_a_missing_or_truncated_part() {
    let damages: [fn(&Path); 2] = [|part| fs::remove_file(part).unwrap(), |part| fs::write(part, b"short").unwrap()];
    for damage in damages {
        let dir = tempfile::tempdir().unwrap();
        let file = Snapshots::open(dir.path()).unwrap().build(&state()).unwrap();
        damage(&parts_of(&file)[1]);
        let error = file.file.read_exactly(file.bytes as usize, 0).map(drop).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
    }
}

/// Nodes of 0.3.0 read such a module backup too, and all nodes must decide alike.
#[test]
fn an_older_format_has_each_copy_of_the_code_whatever_level_it_claims() {
    let mut header = Header::of(&state()).unwrap();
    let (_, claims_level_4) = header.encode().unwrap();
    header.level = 3;
    for version in [2, 3] {
        let (decoded, _) = Header::decode(version, &claims_level_4).unwrap();
        assert_eq!(decoded.modules().count(), header.modules().count(), "version {version}");
    }
}
