//! Shared helpers for the snapshot tests: sample states and in-memory files.

mod concurrent;
mod corruption;
mod dir;
mod golden;
mod install;
mod parts;
mod round_trip;

use std::sync::Arc;

use crate::idempotency::IdempotencyTable;
use crate::map::{Entry, Map};
use crate::testing::{installed, mount};
use crate::{ClusterState, ConsistentState, Installed, Migration, Mount, State, Upload, Uploads};
use raftlet_entry::BatchId;
use raftlet_entry::codec::log_id;

use super::read::{ReadError, Reader};
use super::write::write_state;
use super::{Header, LoadedSnapshot, Summary, load};

pub(super) fn empty(term: u64, index: u64) -> ConsistentState {
    let cluster = ClusterState { applied: Some(log_id(term, index)), highest_node: 7, ..ClusterState::default() };
    ConsistentState { state: State { cluster, ..State::default() }, digest: [0; 32] }
}

/// A state in which nothing is empty.
pub(super) fn full(term: u64, index: u64, map: Map, module: &[u8]) -> ConsistentState {
    let members = [(1, Default::default()), (2, Default::default())];
    let membership = openraft::Membership::new(vec![[1, 2].into()], std::collections::BTreeMap::from(members)).unwrap();
    let first_chunk = BatchId { node: 2, boot: 77, sequence: 5 };
    let upload = |bytes: Vec<u8>| {
        Arc::new(Upload { first: first_chunk, next_sequence: 8, time_ms: 6, chunks: vec![bytes.into()] })
    };
    let old = installed("/", b"older").active;
    let first = Mount {
        map,
        idempotency: IdempotencyTable::sample(3),
        ..Mount::new(Installed { previous: Some(old), ..installed("/", module) }, 98, 1)
    };
    let migration = Migration { from_schema: 3, cursor: vec![7], steps: 9, failed: None };
    let second = Mount {
        idempotency: IdempotencyTable::sample(1),
        migration: Some(migration),
        ..mount("/second", self::map([(vec![0], vec![1]), (vec![1], vec![2])]))
    };
    let cluster = ClusterState {
        membership: raftlet_entry::StoredMembership::new(Some(log_id(1, 3)), membership).into(),
        time_ms: 1_700_000_000_123,
        leadership: crate::Leadership { term: 1, since_ms: 1_700_000_000_001 },
        first_command: 99,
        cluster_id: 0xc1,
        uploads: Uploads(vec![upload(module.repeat(2)), upload(b"another".to_vec())]),
        ..empty(term, index).state.cluster
    };
    let mounts = [first, mount("/idle", Map::new()), second].into();
    ConsistentState { state: State { cluster, mounts, ..State::default() }, digest: [7; 32] }
}

pub(super) fn map(entries: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) -> Map {
    let mut map = Map::new();
    for (key, value) in entries {
        map.insert(Entry::new(&key, &value));
    }
    map
}

/// Bytes that LZ4 can't make smaller.
pub(super) fn noise(bytes: usize, seed: u64) -> Vec<u8> {
    let mut out = vec![0; bytes];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut out);
    out
}

pub(super) fn file_of(state: &ConsistentState) -> Vec<u8> {
    write_state(Vec::new(), Header::of(state).unwrap(), state).unwrap().0
}

pub(super) fn read(bytes: &[u8]) -> Result<LoadedSnapshot, ReadError> {
    let mut loading = load::LoadSink::default();
    let summary = Reader::open(bytes)?.walk(&mut loading)?;
    Ok(loading.finish(summary))
}

pub(super) fn summary(bytes: &[u8]) -> Result<Summary, ReadError> {
    Reader::open(bytes)?.walk(&mut ())
}

pub(super) fn entries(map: &Map) -> Vec<Entry<'_>> {
    map.iter().collect()
}
