//! Measures apply latency while a snapshot is written. It only prints the results, because the test machine may be
//! busy. `RAFTLET_SNAPSHOT_KEYS` sets the number of keys (default 20,000).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::*;
use crate::digest;
use crate::overlay::Overlay;
use crate::snapshot::Snapshots;
use raftlet_program::BatchReplies;
use raftlet_program::CommandStore;

const WRITES: u32 = 50;

/// What a batch costs besides the module: overlay, writes, digest, and the clone that is published.
fn apply(state: &mut ConsistentState, number: u32, keys: u32) -> (Duration, Arc<ConsistentState>) {
    let started = Instant::now();
    let mut overlay = Overlay::new(state.mounts[0].map.clone());
    for i in 0..WRITES {
        let key = (number * WRITES + i).wrapping_mul(2_654_435_761) % keys;
        overlay.set(&key.to_be_bytes(), &[number as u8; 100]);
    }
    let (map, writes) = overlay.finish();
    state.digest = digest::link(&state.digest, number.into(), &writes, &BatchReplies::Each(Vec::new()));
    Arc::make_mut(&mut state.state.mounts[0]).map = map;
    let published = Arc::new(state.clone());
    (started.elapsed(), published)
}

/// Returns the number of applies, and their median, 99th percentile and maximum latency.
fn run(state: &mut ConsistentState, keys: u32, until: impl Fn(u32) -> bool) -> (usize, Duration, Duration, Duration) {
    let mut times = Vec::new();
    let mut published = Arc::new(state.clone());
    while !until(times.len() as u32) {
        let (time, newer) = apply(state, times.len() as u32, keys);
        times.push(time);
        // As in the state machine: what was published before is dropped then.
        drop(std::mem::replace(&mut published, newer));
    }
    times.sort();
    (times.len(), times[times.len() / 2], times[times.len() * 99 / 100], times[times.len() - 1])
}

#[test]
fn apply_latency_during_snapshot() {
    let keys: u32 =
        std::env::var("RAFTLET_SNAPSHOT_KEYS").map_or(20_000, |text| text.parse().expect("a number of keys"));
    let dir = tempfile::tempdir().unwrap();
    let snapshots = Snapshots::open(dir.path()).unwrap();
    let mut state = full(1, 7, map((0..keys).map(|i| (i.to_be_bytes().to_vec(), noise(100, i.into())))), b"module");
    let baseline = run(&mut state, keys, |applies| applies == 2_000);
    let (done, frozen) = (AtomicBool::new(false), Arc::new(state.clone()));
    let concurrent = std::thread::scope(|scope| {
        scope.spawn(|| {
            let started = Instant::now();
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let file = runtime.block_on(snapshots.build_in_background(frozen)).unwrap();
            println!("{keys} keys: {} bytes in {:?}", file.bytes, started.elapsed());
            done.store(true, Ordering::Release);
        });
        run(&mut state, keys, |_| done.load(Ordering::Acquire))
    });
    println!(
        "applies of {WRITES} writes alone: {baseline:?} (number, p50, p99, max); beside the snapshot: {concurrent:?}"
    );
    let started = Instant::now();
    let loaded = snapshots.load(&snapshots.retained()[0]).unwrap();
    println!("loaded {} keys in {:?}", loaded.stores[0].0.len(), started.elapsed());
}
