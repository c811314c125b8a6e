//! Histograms whose buckets are part of their type, so that the structs that contain them can derive `Default`.

use std::ops::Deref;

use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

/// A histogram with 20 buckets that double in size. The first ends at `MILLIONTHS` / 1,000,000.
#[derive(Debug)]
pub struct ExponentialHistogram<const MILLIONTHS: u64>(Histogram);

/// Buckets from 10 µs to 5 s.
pub type Latency = ExponentialHistogram<10>;
/// Buckets from 1 to 524,288.
pub type Size = ExponentialHistogram<1_000_000>;

impl<const MILLIONTHS: u64> Default for ExponentialHistogram<MILLIONTHS> {
    fn default() -> Self {
        ExponentialHistogram(Histogram::new(exponential_buckets(MILLIONTHS as f64 / 1e6, 2.0, 20)))
    }
}

impl<const MILLIONTHS: u64> Deref for ExponentialHistogram<MILLIONTHS> {
    type Target = Histogram;

    fn deref(&self) -> &Histogram {
        &self.0
    }
}
