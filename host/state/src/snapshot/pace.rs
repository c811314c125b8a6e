//! Lets a snapshot yield the CPU to requests, without being starved by them.
//!
//! A thread can't raise its priority again. So the work is done in slices: each on a new thread of low priority, or on the
//! caller's if the snapshot has fallen behind.

use raftlet_platform::thread;
use std::io;
use std::time::{Duration, Instant};

/// The size of a slice. A thread with a fiftieth of a core needs about half a second for it.
pub(super) const SLICE_BYTES: u64 = 4 << 20;
/// A snapshot has fallen behind if it is this much later than at [`BYTES_PER_SECOND_MIN`].
const GRACE: Duration = Duration::from_secs(1);
const BYTES_PER_SECOND_MIN: f64 = 64e6;

pub(super) struct Pace {
    /// None if the work always runs on the caller's thread.
    began: Option<Instant>,
    bytes: u64,
}

impl Pace {
    pub(super) fn none() -> Pace {
        Pace { began: None, bytes: 0 }
    }

    pub(super) fn yielding() -> Pace {
        Pace { began: Some(Instant::now()), bytes: 0 }
    }

    fn may_yield(&self) -> bool {
        let allowed = GRACE + Duration::from_secs_f64(self.bytes as f64 / BYTES_PER_SECOND_MIN);
        self.began.is_some_and(|began| began.elapsed() < allowed)
    }

    /// Calls `slice` until it has processed less than [`SLICE_BYTES`], which it returns.
    pub(super) fn run(&mut self, mut slice: impl FnMut() -> io::Result<u64> + Send) -> io::Result<()> {
        loop {
            let bytes = if self.may_yield() { at_low_priority(&mut slice)? } else { slice()? };
            self.bytes += bytes;
            if bytes < SLICE_BYTES {
                return Ok(());
            }
        }
    }
}

fn at_low_priority<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let result = thread::run("snapshot", thread::DEFAULT_STACK_BYTES, || {
        thread::lower_priority();
        work()
    });
    result?.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_that_has_fallen_behind_stops_yielding_until_it_has_caught_up() {
        let caller = std::thread::current().id();
        let has_yielded = |pace: &mut Pace| {
            let mut worker = caller;
            let slice = || {
                worker = std::thread::current().id();
                Ok(0)
            };
            pace.run(slice).unwrap();
            worker != caller
        };
        let mut late = Pace { began: Instant::now().checked_sub(2 * GRACE), bytes: 0 };
        assert!(!has_yielded(&mut late) && !has_yielded(&mut Pace::none()));
        late.bytes = 1 << 40;
        assert!(has_yielded(&mut late));
    }
}
