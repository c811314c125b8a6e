//! Counters and latency histograms that all clients of a benchmark phase share, on one thread.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

/// How many error messages are kept for the report.
const ERROR_SAMPLES_MAX: usize = 5;
/// The histogram's largest value, microseconds: longer than any time limit of a client.
const LATENCY_US_MAX: u64 = 120_000_000;

pub struct Tally {
    total: u64,
    /// No operation begins after this.
    until: Option<Instant>,
    /// Operations of one request.
    bulk: u64,
    next: Cell<u64>,
    done: Cell<u64>,
    errors: Cell<u64>,
    retries: Cell<u64>,
    rejected: Cell<u64>,
    error_samples: RefCell<Vec<String>>,
    read_us: RefCell<Histogram<u64>>,
    write_us: RefCell<Histogram<u64>>,
}

/// What a request did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Read,
    Write,
}

impl Tally {
    /// A tally for `total` operations, or as many as begin within `duration`; `bulk` of them make one request.
    pub fn new(total: u64, duration: Option<Duration>, bulk: u64) -> Rc<Tally> {
        let histogram = || RefCell::new(Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("constant bounds"));
        Rc::new(Tally {
            total,
            until: duration.map(|duration| Instant::now() + duration),
            bulk,
            next: Cell::new(0),
            done: Cell::new(0),
            errors: Cell::new(0),
            retries: Cell::new(0),
            rejected: Cell::new(0),
            error_samples: RefCell::default(),
            read_us: histogram(),
            write_us: histogram(),
        })
    }

    /// The operations of the next request; None when all are taken or the time is over.
    pub fn take(&self) -> Option<Range<u64>> {
        let first = self.next.get();
        if first >= self.total || self.until.is_some_and(|until| Instant::now() >= until) {
            return None;
        }
        let end = first.saturating_add(self.bulk).min(self.total);
        self.next.set(end);
        Some(first..end)
    }

    /// One request with so many operations.
    pub fn succeeded(&self, operation: Operation, ops: u64, elapsed: Duration) {
        self.done.set(self.done.get() + ops);
        let histogram = match operation {
            Operation::Read => &self.read_us,
            Operation::Write => &self.write_us,
        };
        histogram.borrow_mut().saturating_record(elapsed.as_micros() as u64);
    }

    /// Counts operations that were rejected because of overload.
    pub fn rejected(&self, ops: u64) {
        self.done.set(self.done.get() + ops);
        self.rejected.set(self.rejected.get() + ops);
    }

    pub fn failed(&self, ops: u64, error: &anyhow::Error) {
        self.done.set(self.done.get() + ops);
        self.errors.set(self.errors.get() + ops);
        let mut error_samples = self.error_samples.borrow_mut();
        if error_samples.len() < ERROR_SAMPLES_MAX {
            error_samples.push(format!("{error:#}"));
        }
    }

    pub fn retried(&self) {
        self.retries.set(self.retries.get() + 1);
    }

    /// Finished operations, whether successful or not.
    pub fn done(&self) -> u64 {
        self.done.get()
    }

    pub fn errors(&self) -> u64 {
        self.errors.get()
    }

    /// How often a request was sent again.
    pub fn retries(&self) -> u64 {
        self.retries.get()
    }

    /// Operations that were rejected because of overload.
    pub fn rejections(&self) -> u64 {
        self.rejected.get()
    }

    /// The first few errors.
    pub fn error_samples(&self) -> Vec<String> {
        self.error_samples.borrow().clone()
    }

    /// The latencies of requests with reads that were answered.
    pub fn read_us(&self) -> Histogram<u64> {
        self.read_us.borrow().clone()
    }

    /// The latencies of requests with writes that were answered.
    pub fn write_us(&self) -> Histogram<u64> {
        self.write_us.borrow().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_split_into_requests_until_exhausted() {
        let tally = Tally::new(25, None, 10);
        let taken: Vec<_> = std::iter::from_fn(|| tally.take()).collect();
        assert_eq!(taken, [0..10, 10..20, 20..25]);
        tally.succeeded(Operation::Write, 10, Duration::from_millis(1));
        tally.rejected(10);
        tally.failed(5, &anyhow::anyhow!("oh"));
        assert_eq!((tally.done(), tally.errors(), tally.rejections(), tally.write_us().len()), (25, 5, 10, 1));
        assert_eq!(tally.error_samples(), ["oh"]);
        tally.succeeded(Operation::Read, 1, Duration::from_millis(1));
        assert_eq!((tally.read_us().len(), tally.write_us().len()), (1, 1));
    }

    #[test]
    fn no_operation_starts_after_deadline() {
        assert_eq!(Tally::new(u64::MAX, Some(Duration::ZERO), 1).take(), None);
        assert_eq!(Tally::new(u64::MAX, Some(Duration::from_secs(1000)), 1).take(), Some(0..1));
    }
}
