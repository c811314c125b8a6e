//! Writes snapshots and reads them back.

use proptest::prelude::*;

use super::*;
use crate::digest;
use crate::snapshot::{SnapshotError, rewrite, verify};
use crate::{Exposure, Token};
use raftlet_entry::LEVEL;
use raftlet_program::{Access, Caller};

fn at_level(level: u32) -> ConsistentState {
    let mut state = full(1, 1, map([]), b"module");
    state.state.cluster.level = level;
    state
}

pub(super) fn assert_same(state: &ConsistentState, loaded: &LoadedSnapshot) {
    let header = Header { id: loaded.header.id, parts: loaded.header.parts.clone(), ..Header::of(state).unwrap() };
    assert_eq!(loaded.header, header);
    assert_eq!(loaded.stores.len(), state.mounts.len());
    for ((map, records), mount) in loaded.stores.iter().zip(state.mounts.iter()) {
        assert_eq!(entries(map), entries(&mount.map));
        assert_eq!(entries(records), entries(mount.idempotency.records()));
    }
    let of = |mount: &Arc<Mount>| {
        std::iter::once(&mount.module.active).chain(&mount.module.previous).cloned().collect::<Vec<_>>()
    };
    state.mounts.iter().flat_map(of).for_each(|active| assert_eq!(loaded.module(&active.activation), active.module));
    let upload_data: Vec<u8> = state.uploads.0.iter().flat_map(|upload_data| upload_data.chunks.concat()).collect();
    assert_eq!(loaded.upload_data, upload_data);
}

fn check(state: &ConsistentState) {
    let bytes = file_of(state);
    assert_same(state, &read(&bytes).unwrap());
    let summary = summary(&bytes).unwrap();
    assert_eq!((summary.keys, summary.bytes), (state.keys(), state.bytes()));
    assert_eq!(summary.idempotency_keys, state.mounts.iter().map(|mount| mount.idempotency.keys()).sum::<u64>());
    assert_eq!(summary.digest, digest::content(state));
    assert_eq!(summary.file_bytes, bytes.len() as u64);
}

#[test]
fn empty_state_round_trips() {
    check(&empty(1, 1));
}

/// An older binary can read the snapshots of a cluster whose feature level has not been raised.
#[test]
fn format_version_follows_feature_level() {
    for level in 1..=LEVEL {
        let mut state = at_level(level);
        if level > 1 {
            let reach = Exposure::of(&["a.example"], true);
            Arc::make_mut(&mut state.state.mounts[1]).reach = Arc::new(reach);
        }
        if level > 2 {
            let caller = Caller::new("ann", Access::Read, "/").unwrap().in_groups(["staff".into()].into()).unwrap();
            state.state.cluster.tokens = Arc::new([([1; 32], Token { caller, created_ms: 1, used_ms: None })].into());
        }
        if level > 3 {
            Arc::make_mut(&mut state.state.mounts[1]).digest = crate::ModuleDigest([4; 16]);
            let limits = raftlet_program::Limits { store_bytes_max: 7, fuel_frame: 8, ..Default::default() };
            state.state.cluster.retained =
                Arc::new([("/gone".into(), crate::Retained::new(limits, Default::default(), true))].into());
        }
        check(&state);
        assert_eq!(read(&file_of(&state)).unwrap().header.retained, *state.retained);
        assert_eq!(file_of(&state)[8], level as u8, "version of the file");
    }
}

#[test]
fn header_of_several_mebibytes_round_trips() {
    let token = |number: u16| {
        let caller = Caller::new("ann", Access::Read, &format!("/{}", "x".repeat(300))).unwrap();
        (*blake3::hash(&number.to_le_bytes()).as_bytes(), Token { caller, created_ms: 1, used_ms: None })
    };
    let mut state = at_level(1);
    state.state.cluster.tokens = Arc::new((0..10_000).map(token).collect());
    check(&state);
}

#[test]
fn header_without_host_names_is_decoded() {
    let header = Header::of(&at_level(2)).unwrap();
    let bytes = [postcard::to_allocvec(&header).unwrap(), vec![2]].concat();
    assert_eq!(Header::decode(2, &bytes), Ok((header, &[][..])));
}

#[test]
fn large_values_and_many_keys_round_trip() {
    // Records begin and end anywhere in a block, and go over many of them.
    let large = (0..4).map(|i| (vec![i], noise(1_500_000 + usize::from(i) * 77_777, i.into())));
    let small = (0..30_000_u32).map(|i| (i.to_be_bytes().to_vec(), vec![b'v'; (i % 50) as usize]));
    let largest = (vec![b'k'; 4 << 10], vec![1; raftlet_contract::limits::VALUE_BYTES_MAX]);
    check(&full(5, 1_000, map(large.chain(small).chain([largest])), &noise(700_000, 1)));
}

#[test]
fn data_at_block_boundary_round_trips() {
    use crate::snapshot::block::DATA_BYTES_MAX;
    for bytes in [DATA_BYTES_MAX - 1, DATA_BYTES_MAX, DATA_BYTES_MAX + 1, 2 * DATA_BYTES_MAX] {
        // 8 bytes of lengths and 1 of the key.
        check(&full(1, 9, map([(vec![1], noise(bytes - 9, 3)), (vec![2], vec![])]), &noise(bytes, 4)));
    }
}

#[test]
fn a_rewritten_snapshot_has_the_new_header_and_the_old_content() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("from"), dir.path().join("to"));
    let mut state = full(5, 1_000, map([(vec![1], noise(500_000, 3))]), b"module");
    std::fs::write(&from, file_of(&state)).unwrap();
    let summary = rewrite(&from, &to, |header| {
        header.cluster = 9;
        header.membership = Default::default();
    });
    (state.state.cluster.cluster_id, state.state.cluster.membership) = (9, Default::default());
    assert_eq!(summary.unwrap(), verify(&to).unwrap());
    let bytes = std::fs::read(&to).unwrap();
    assert_same(&state, &read(&bytes).unwrap());
    assert_eq!(verify(&to).unwrap().digest, digest::content(&state));
    assert_ne!(verify(&to).unwrap().header.id, verify(&from).unwrap().header.id);

    std::fs::write(&from, &bytes[..bytes.len() - 1]).unwrap();
    let error = rewrite(&from, &dir.path().join("third"), |_| {}).unwrap_err();
    assert!(matches!(&error, SnapshotError::Damaged { path, .. } if *path == from), "{error}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "nothing is left of a copy that failed");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn arbitrary_state_round_trips(
        entries in prop::collection::btree_map(prop::collection::vec(any::<u8>(), 0..20), prop::collection::vec(any::<u8>(), 0..3_000), 0..300),
        module in prop::collection::vec(any::<u8>(), 1..2_000),
    ) {
        check(&full(3, 17, map(entries), &module));
    }
}
