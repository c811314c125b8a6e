//! What a running migration step can know about itself. It has no [`Context`](super::Context).

use std::cell::Cell;

use super::{Machine, Store};

thread_local! {
    static IS_RUNNING: Cell<bool> = const { Cell::new(false) };
    pub(super) static TIME_MS: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Returns the replicated time of the current [`Machine::migrate`] step, in milliseconds since the Unix epoch. Returns
/// `None` outside a migration, and on a cluster below feature level 4.
pub fn migration_time_ms() -> Option<u64> {
    TIME_MS.get().filter(|_| is_running())
}

pub(crate) fn is_running() -> bool {
    IS_RUNNING.get()
}

/// Runs one step.
pub(super) fn step<M: Machine>(from_schema: u32, cursor: &[u8], store: &mut Store) -> Result<Option<Vec<u8>>, String> {
    running(|| M::migrate(from_schema, cursor, store))
}

pub(crate) fn running<T>(step: impl FnOnce() -> T) -> T {
    /// Also ends the step after a panic in a test.
    struct Running;
    impl Drop for Running {
        fn drop(&mut self) {
            IS_RUNNING.set(false);
        }
    }
    IS_RUNNING.set(true);
    let _running = Running;
    step()
}

#[cfg(target_arch = "wasm32")]
#[unsafe(export_name = "raftlet:machine/clock@0.1.0#set-time")]
extern "C" fn set_time(time_ms: u64) {
    TIME_MS.set(Some(time_ms));
}
