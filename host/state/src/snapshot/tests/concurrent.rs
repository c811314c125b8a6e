//! A snapshot is written in the background, from a state that apply keeps changing.

use super::round_trip::assert_same;
use super::*;
use crate::overlay::Overlay;
use crate::snapshot::Snapshots;
use raftlet_program::CommandStore;

const KEYS: u32 = 20_000;
const WRITES: u32 = 50;

fn initial() -> ConsistentState {
    full(1, 7, map((0..KEYS).map(|i| (i.to_be_bytes().to_vec(), noise(100, i.into())))), b"module")
}

fn apply(state: &mut ConsistentState, batch: u32) {
    let mut overlay = Overlay::new(state.mounts[0].map.clone());
    for i in 0..WRITES {
        let key = (batch.wrapping_mul(WRITES) + i).wrapping_mul(2_654_435_761) % KEYS;
        overlay.set(&key.to_be_bytes(), &[batch as u8; 100]);
    }
    Arc::make_mut(&mut state.state.mounts[0]).map = overlay.finish().0;
}

#[test]
fn snapshot_has_no_write_that_was_applied_while_it_was_written() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = Snapshots::open(dir.path()).unwrap();
    let mut state = initial();
    let frozen = Arc::new(state.clone());
    apply(&mut state, 0);
    std::thread::scope(|scope| {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let snapshots = &snapshots;
        let writer = scope.spawn(move || runtime.block_on(snapshots.build_in_background(frozen)).unwrap());
        (1..).take_while(|_| !writer.is_finished()).for_each(|batch| apply(&mut state, batch));
    });
    // Built again, so that it shares no memory with the state that has changed.
    assert_same(&initial(), &snapshots.load(&snapshots.retained()[0]).unwrap());
}
