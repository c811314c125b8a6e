//! Waits for a condition instead of sleeping for a fixed time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The timeout for something that must happen. It is long because it only ends tests that have failed, however busy the
/// machine is.
pub const LONG: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(20);

/// Polls until `probe` gives something.
///
/// # Panics
/// When `timeout` has passed; the message has `what`.
#[track_caller]
pub fn until<T>(what: &str, timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> T {
    match poll(timeout, &mut probe) {
        Some(found) => found,
        None => panic!("waited {timeout:?} in vain until {what}"),
    }
}

/// Polls until `probe` gives something or `timeout` has passed.
pub fn poll<T>(timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(found) = probe() {
            return Some(found);
        }
        if Instant::now() >= deadline {
            return None;
        }
        std::thread::sleep(POLL);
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
