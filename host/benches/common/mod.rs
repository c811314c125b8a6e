//! What the benchmarks share: a state of many keys, batches of writes to it, the built-in module, and the module's own
//! source compiled natively over the same map. Everything follows from fixed seeds.

#![allow(dead_code, reason = "each benchmark uses a part")]

use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use raftlet_contract::{Batch, Method, Request};
use raftlet_entry::codec::log_id;
use raftlet_entry::{BatchId, Entry, EntryHeader, Kind, LEVEL, Proposal};
use raftlet_guest::{Engine, Module};
use raftlet_native_sdk::guest::{Backend, Entry as Scanned, KeyRange};
use raftlet_program::{
    BatchReplies, CommandStore, CompiledModule as _, Compiler as _, Context, Limits, ModuleReplies, ReadStore,
    ValidBatch,
};
use raftlet_state::map::{Entry as Pair, Map};
use raftlet_state::overlay::{Overlay, Writes};
use raftlet_state::{Activation, Replica};

pub const KV: &[u8] = include_bytes!("../../modules/kv.wasm");

/// SplitMix64 (Steele, Lea, Flood 2014): a fixed sequence without a crate.
pub fn mix(x: u64) -> u64 {
    let x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// The key as clients write it, after `/kv/`.
pub fn key(number: u64) -> String {
    format!("key-{number:010}")
}

/// The key as the module stores it.
pub fn stored_key(number: u64) -> Vec<u8> {
    format!("k{}", key(number)).into_bytes()
}

/// A state with so many keys, and values of so many bytes after their revisions.
pub fn map(keys: u64, value_bytes: usize) -> Map {
    let value = vec![b'v'; 8 + value_bytes];
    let mut map = Map::new();
    for number in 0..keys {
        map.insert(Pair::new(&stored_key(number), &value));
    }
    map
}

/// A batch of PUTs to keys below `keys`. Two of the same `seed` are equal.
pub fn batch(commands: u64, keys: u64, value_bytes: usize, seed: u64) -> Bytes {
    let put = |at: u64| {
        let path = format!("/kv/{}", key(mix(seed << 32 | at) % keys));
        let body = vec![b'a' + (at % 26) as u8; value_bytes];
        Request { method: Method::Put, path, query: String::new(), headers: Vec::new(), body }
    };
    Batch { commands: (0..commands).map(put).collect() }.to_bytes().into()
}

pub fn module(engine: &Engine) -> Module {
    engine.load(KV, Limits::default(), false).expect("the built-in module compiles")
}

pub type ApplyOutput = (BatchReplies, Map, Writes);

/// The batch through the module, as the state machine does it, without digest and sessions.
pub fn apply_wasm(module: &Module, map: Map, batch: &[u8], first_command: u64) -> ApplyOutput {
    let context = Context {
        log_index: 1,
        term: 1,
        time_ms: 0,
        leading_since_ms: 0,
        first_command,
        level: LEVEL,
        seed: 0,
        store_bytes_max: 0,
        alarm_bytes: None,
        secrets: None,
    };
    let batch = ValidBatch::new(batch).expect("the batch is valid");
    let store = Box::new(Overlay::new(map));
    let raftlet_program::ApplyOutput { replies, store, .. } =
        module.apply(&context, batch, &[], store).expect("this machine is sound");
    let store: Box<dyn std::any::Any> = store;
    let (map, writes) = store.downcast::<Overlay>().expect("it comes back").finish();
    (replies, map, writes)
}

/// The same logic natively: validated batch, overlay, archived replies, and these taken apart.
pub fn apply_native(map: Map, batch: &[u8], first_command: u64) -> ApplyOutput {
    Batch::access(batch).expect("the batch is valid");
    let mut native = Native(Overlay::new(map));
    let archive = raftlet_native_kv::apply(first_command, batch, &mut native);
    let replies = BatchReplies::Whole(ModuleReplies::new(archive.into()).expect("the replies are valid"));
    let (map, writes) = native.0.finish();
    (replies, map, writes)
}

struct Native(Overlay);

impl Backend for Native {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        ReadStore::get(&self.0, key).map(<[u8]>::to_vec)
    }

    fn scan(&self, _: &KeyRange, _: u32, _: u32) -> Vec<Scanned> {
        unimplemented!("no command scans")
    }

    fn set(&mut self, key: &[u8], value: &[u8]) -> Option<u64> {
        self.0.set(key, value)
    }

    fn delete(&mut self, key: &[u8]) -> bool {
        self.0.delete(key)
    }

    fn begin(&mut self) {
        self.0.begin();
    }
}

/// A replica with the built-in module and this map. The next entry is `entry(replica, ...)`.
pub fn replica(engine: &Engine, map: Map) -> Replica {
    let mut replica = Replica::new(Arc::new(engine.clone()), Arc::default());
    let activation = Activation::of(KV, 7, Limits::default(), engine.identity(LEVEL));
    for (kind, bytes) in [(Kind::ModuleChunk, Bytes::from_static(KV)), (Kind::ActivateModule, activation.to_bytes())] {
        let entry = entry(&replica, kind, bytes);
        replica.apply(&entry).expect("the module compiles");
    }
    let state = &mut replica.state;
    state.cluster.applied = state.applied.map(|id| log_id(1, id.index + 1));
    Arc::make_mut(&mut state.mounts[0]).map = map;
    replica
}

/// The entry that this replica expects next.
pub fn entry(replica: &Replica, kind: Kind, bytes: Bytes) -> Entry {
    let index = replica.state().applied.map_or(0, |id| id.index + 1);
    entry_at(index, kind, bytes)
}

pub fn entry_at(index: u64, kind: Kind, bytes: Bytes) -> Entry {
    let id = BatchId { node: 1, boot: 1, sequence: index };
    let header = EntryHeader { kind, id, time_ms: 1_000_000 + index, digest_index: 0, digest: [0; 16] };
    Entry { log_id: log_id(1, index), payload: EntryPayload::Normal(Proposal { header, bytes }) }
}
