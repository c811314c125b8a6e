//! Compares a whole snapshot with the bytes that released nodes store and exchange.

use raftlet_entry::StoredMembership;
use raftlet_entry::testing::{assert_golden, case, membership};
use raftlet_program::{Access, Caller};

use super::*;
use crate::golden::activation;
use crate::snapshot::block::{BlockReader, Section};
use crate::snapshot::file_name;
use crate::testing::NoCompiler;
use crate::{Activation, Token, restore};

const ID: u32 = 0x1d;

/// A state in which every field is set. No four-byte sequence repeats, because another version of LZ4 might compress it
/// differently.
fn state() -> ConsistentState {
    let ConsistentState { mut state, digest } = full(5, 1_000, map([(vec![1], noise(20, 2))]), b"module");
    let mounts: Vec<Mount> = std::mem::take(&mut state.mounts).iter().map(|mount| Mount::clone(mount)).collect();
    let [mut first, idle, mut second] = mounts.try_into().ok().unwrap();
    let out_of_fuel = [&[1, 2][..], &noise(32, 1)].concat();
    first.idempotency = IdempotencyTable::restore(map([(b"key".to_vec(), out_of_fuel)])).unwrap();
    second.idempotency = IdempotencyTable::default();
    second.map = map([(vec![5, 6], vec![7, 8, 9])]);
    let mut mounts = vec![first, idle, second];
    for module in mounts.iter_mut().map(|mount| Arc::get_mut(&mut mount.module).unwrap()) {
        for active in std::iter::once(&mut module.active).chain(&mut module.previous) {
            let Activation { limits, idempotency, .. } = activation();
            active.activation = Activation { limits, idempotency, ..active.activation.clone() };
        }
    }
    let caller = Caller::new("ci", Access::Admin, "/").unwrap();
    let cluster = ClusterState {
        membership: StoredMembership::new(Some(log_id(4, 300)), membership()).into(),
        uploads: Uploads(state.cluster.uploads.0[1..].to_vec()),
        tokens: Arc::new([([1; 32], Token { caller, created_ms: 500, used_ms: Some(600) })].into()),
        revoked: Arc::new([(7, 900)].into()),
        is_paused: true,
        ..state.cluster
    };
    let mounts = mounts.into_iter().map(Arc::new).collect();
    ConsistentState { state: State { cluster, mounts, ..State::default() }, digest }
}

#[test]
fn snapshot_matches_golden_bytes() {
    let write = |state: &ConsistentState| {
        let header = Header { id: ID, ..Header::of(state).unwrap() };
        write_state(Vec::new(), header, state).unwrap().0
    };
    let file = case("file", &state(), write, |bytes| {
        restore(&NoCompiler, read(bytes).unwrap(), &crate::Mounts::default()).unwrap()
    });
    assert_golden("snapshot", [format!("name: {}", file_name(log_id(5, 1_000), ID)), file]);
}

#[test]
fn compressed_block_from_released_version_is_readable() {
    const PACKED: &[u8] = b"\x03\x01\0\0d\0\0\0\x0c\0\0\0\0\0\0\0\0\0\0\0n\xc5J\xaf\x1fa\x01\0J`aaaaaa";
    let mut reader = BlockReader::new(ID);
    let (section, data) = reader.read(&mut &PACKED[..]).unwrap();
    assert_eq!((section, data), (Section::Map, &[b'a'; 100][..]));
}
