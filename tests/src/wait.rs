//! Waits for a condition instead of sleeping for a fixed time.
//!
//! A timeout of [`LONG`] or more only ends a test that has failed. So it stretches while the machine has more runnable threads than
//! cores, and by the factor in `RAFTLET_WAIT_FACTOR`, for slow machines. Shorter timeouts are exact.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use crate::settings;

/// The timeout for something that must happen.
pub const LONG: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);
const LOAD_MAX: f64 = 10.0;

/// By how much a long timeout is stretched at the moment.
fn slowdown() -> f64 {
    static FACTOR: LazyLock<f64> = LazyLock::new(|| settings::number("RAFTLET_WAIT_FACTOR", 1).max(1) as f64);
    static CORES: LazyLock<f64> = LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from) as f64);
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load: f64 = load.split(' ').next().and_then(|average| average.parse().ok()).unwrap_or(0.0);
    *FACTOR * (load / *CORES).clamp(1.0, LOAD_MAX)
}

/// The timeout for a call that blocks, such as a read from a socket. It exceeds a node's own timeouts, so that those fire first.
pub fn blocking() -> Duration {
    LONG.mul_f64(4.0 * slowdown())
}

/// Polls until `probe` gives something.
///
/// # Panics
/// When `timeout` has passed; the message has `what`.
#[track_caller]
pub fn until<T>(what: &str, timeout: Duration, probe: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    match poll(timeout, probe) {
        Some(found) => found,
        None => panic!("timed out after {:.1?} waiting until {what}", started.elapsed()),
    }
}

/// Polls until `probe` gives something or `timeout` has passed.
#[track_caller]
pub fn poll<T>(timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let (mut waited, mut last) = (Duration::ZERO, Instant::now());
    loop {
        if let Some(found) = probe() {
            if timeout >= LONG && waited > timeout / 3 {
                println!("slow wait at {}: {waited:.1?} of {timeout:?}", std::panic::Location::caller());
            }
            return Some(found);
        }
        let step = std::mem::replace(&mut last, Instant::now()).elapsed();
        waited += if timeout >= LONG { step.div_f64(slowdown()) } else { step };
        if waited >= timeout {
            return None;
        }
        thread::sleep(POLL);
    }
}

/// Polls to check that something does not happen. `probe` returns the reason if it did.
#[track_caller]
pub fn never(what: &str, during: Duration, probe: impl FnMut() -> Option<String>) {
    if let Some(reason) = poll(during, probe) {
        panic!("{what} must not happen, but: {reason}");
    }
}

/// Sets the flag when dropped, including on a panic. Otherwise a thread scope, and its test, would hang.
pub struct Stop<'a>(pub &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}
