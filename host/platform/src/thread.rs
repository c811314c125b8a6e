//! Threads, and the ways in which they wait. Simulated threads share one real thread, so none may hold a lock while it waits.

use std::io;
use std::pin::pin;
use std::thread::Builder;
use std::time::Duration;

use parking_lot::MutexGuard;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::{Simulator, simulator};

/// The standard library's default.
pub const DEFAULT_STACK_BYTES: usize = 2 << 20;
/// The nice increment of background threads.
const NICENESS: i32 = 10;

/// Starts a detached thread.
pub fn spawn(name: &str, main: impl FnOnce() + Send + 'static) -> io::Result<()> {
    spawn_with_stack(name, DEFAULT_STACK_BYTES, main)
}

pub fn spawn_with_stack(name: &str, stack_bytes: usize, main: impl FnOnce() + Send + 'static) -> io::Result<()> {
    match simulator() {
        Some(simulator) => simulator.spawn(name, Box::new(main)),
        None => drop(Builder::new().name(name.into()).stack_size(stack_bytes).spawn(main)?),
    }
    Ok(())
}

/// Runs `work` on a new thread, and waits for it. The inner error is a panic.
pub fn run<T: Send>(
    name: &str,
    stack_bytes: usize,
    work: impl FnOnce() -> T + Send,
) -> io::Result<std::thread::Result<T>> {
    if simulator().is_some() {
        return Ok(Ok(work()));
    }
    std::thread::scope(|scope| {
        Ok(Builder::new().name(name.into()).stack_size(stack_bytes).spawn_scoped(scope, work)?.join())
    })
}

/// As [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let Some(simulator) = simulator() else { return tokio::task::spawn_blocking(work) };
    let (done, result) = oneshot::channel();
    simulator.spawn("blocking", Box::new(move || drop(done.send(work()))));
    tokio::spawn(async { result.await.expect("a panic ends the simulation") })
}

/// As [`Handle::block_on`].
pub fn block_on<T>(runtime: &Handle, future: impl Future<Output = T>) -> T {
    match simulator() {
        Some(simulator) => suspend(simulator, future),
        None => runtime.block_on(future),
    }
}

pub(crate) fn suspend<T>(simulator: &dyn Simulator, future: impl Future<Output = T>) -> T {
    let mut output = None;
    simulator.block_on(pin!(async { output = Some(future.await) }));
    output.expect("the future is ready")
}

pub fn sleep(duration: Duration) {
    match simulator() {
        Some(simulator) => suspend(simulator, tokio::time::sleep(duration)),
        None => std::thread::sleep(duration),
    }
}

/// How many threads can run at once. At least 1.
pub fn cpus() -> usize {
    if simulator().is_some() { 1 } else { std::thread::available_parallelism().map_or(1, usize::from) }
}

/// Lowers this thread's priority, as a best effort. Only on Linux, because elsewhere `nice` affects the whole process.
pub fn lower_priority() {
    if cfg!(target_os = "linux") && simulator().is_none() {
        let _ = rustix::process::nice(NICENESS);
    }
}

/// As [`parking_lot::Condvar`], but with spurious wake-ups.
#[derive(Default)]
pub struct Condvar {
    real: parking_lot::Condvar,
    simulated: Notify,
}

impl Condvar {
    #[inline]
    pub fn notify_one(&self) {
        if simulator().is_some() { self.simulated.notify_one() } else { _ = self.real.notify_one() }
    }

    pub fn notify_all(&self) {
        if simulator().is_some() { self.simulated.notify_waiters() } else { _ = self.real.notify_all() }
    }

    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        match simulator() {
            Some(simulator) => MutexGuard::unlocked(guard, || suspend(simulator, self.simulated.notified())),
            None => self.real.wait(guard),
        }
    }

    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, limit: Duration) {
        match simulator() {
            Some(simulator) => {
                _ = MutexGuard::unlocked(guard, || suspend(simulator, timeout(limit, self.simulated.notified())))
            }
            None => _ = self.real.wait_for(guard, limit),
        }
    }
}
