//! What the cluster simulation (`tests/simulation`) replaces: peer sockets, threads, and the size of limits. Code that it runs must
//! use these instead of Tokio's sockets and the standard library's threads. Clocks, random numbers and files need no wrapper.
//!
//! A release build can't have a [`Simulator`], so there each function compiles to its plain implementation.

pub mod mpsc;
pub mod net;
pub mod task;
pub mod thread;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::OnceLock;
use std::time::Duration;

/// Each call is for the simulated node that is running.
pub trait Simulator: Sync {
    fn bind(&self, address: SocketAddr) -> io::Result<net::Listener>;

    fn connect(&self, address: &str) -> Pin<Box<dyn Future<Output = io::Result<net::Stream>> + Send>>;

    /// Starts a simulated thread. It is suspended only in [`Simulator::block_on`].
    fn spawn(&self, name: &str, main: Box<dyn FnOnce() + Send>);

    /// Suspends the calling simulated thread until the future is ready.
    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>);

    /// The value of a limit in this run, on all nodes.
    fn limit(&self, name: &'static str, min: u64, real: u64) -> u64;

    fn reached(&self, point: &'static str);
}

static SIMULATOR: OnceLock<&'static dyn Simulator> = OnceLock::new();

/// Makes the whole process a simulation.
///
/// # Panics
/// It is one already, or this is a release build.
pub fn simulate(with: &'static dyn Simulator) {
    assert!(
        SIMULATOR.set(with).is_ok() && simulator().is_some(),
        "a process has one simulation, and needs debug assertions for it"
    );
}

#[inline]
fn simulator() -> Option<&'static dyn Simulator> {
    if cfg!(debug_assertions) { SIMULATOR.get().copied() } else { None }
}

/// Marks a rare path. The simulation counts it, and may crash the node here. Each failpoint is such a mark too.
#[inline]
pub fn reached(point: &'static str) {
    if let Some(simulator) = simulator() {
        simulator.reached(point);
    }
}

/// The value of a constant that bounds a record, a queue or a wait. The simulation may shrink it, down to the second argument or 1.
#[macro_export]
macro_rules! limit {
    ($name:ident) => {
        $crate::limit!($name, 1)
    };
    ($name:ident, $min:expr) => {
        $crate::Limit::shrink($name, stringify!($name), $min)
    };
}

/// The types of [`limit`].
pub trait Limit {
    #[must_use]
    fn shrink(self, name: &'static str, min: Self) -> Self;
}

macro_rules! integer_limits {
    ($($integer:ty)*) => { $(impl Limit for $integer {
        #[inline]
        fn shrink(self, name: &'static str, min: Self) -> Self {
            simulator().map_or(self, |simulator| simulator.limit(name, min as u64, self as u64) as Self)
        }
    })* };
}

integer_limits!(u32 u64 usize);

impl Limit for Duration {
    #[inline]
    fn shrink(self, name: &'static str, min: Self) -> Self {
        Duration::from_millis((self.as_millis() as u64).shrink(name, min.as_millis() as u64))
    }
}
