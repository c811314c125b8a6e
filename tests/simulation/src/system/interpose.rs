//! Replaces four functions of the C library in this executable, for the simulation's thread. So every clock is virtual and every
//! random number is seeded, in dependencies too: hash order, `select!`, election timeouts. Only TLS gets real randomness, which
//! changes no packet's timing.

use std::cell::Cell;
use std::time::{Duration, Instant};

use libc::{c_int, c_uint, c_void, clockid_t, timespec};

use super::{node, now_ms};

/// Both clocks start at this many seconds.
const START: Duration = Duration::from_secs(1_800_000_000);

thread_local! {
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
    static RANDOM_STATE: Cell<u64> = const { Cell::new(0) };
}

pub fn start() {
    RANDOM_STATE.set(fastrand::u64(..));
    IS_SIMULATED.set(true);
    STARTED.set(Some(Instant::now()));
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if !IS_SIMULATED.get() {
        // SAFETY: the caller's arguments.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    }
    let now = START
        + match node::current().zip(STARTED.get()) {
            Some((node, _)) if clock == libc::CLOCK_REALTIME => {
                Duration::from_millis(now_ms() + node.clock_ahead_ms.get())
            }
            Some((_, started)) if tokio::runtime::Handle::try_current().is_ok() => {
                tokio::time::Instant::now().into_std() - started
            }
            _ => Duration::from_millis(now_ms()),
        };
    // SAFETY: the caller passes a valid pointer.
    unsafe { time.write(timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos().into() }) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    if !IS_SIMULATED.get() {
        // SAFETY: the caller's arguments.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    }
    let mut random = fastrand::Rng::with_seed(RANDOM_STATE.get());
    // SAFETY: the caller passes a buffer of this length.
    (0..length).for_each(|at| unsafe { buffer.cast::<u8>().add(at).write(random.u8(..)) });
    RANDOM_STATE.set(random.get_seed());
    length as isize
}

#[unsafe(no_mangle)]
extern "C" fn fsync(descriptor: c_int) -> c_int {
    if let Some(node) = node::current() {
        node.reached("file.before-sync");
        if node.is_alive() {
            node.files.borrow_mut().sync(descriptor);
        }
        node.reached("file.after-sync");
    }
    0
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    fsync(descriptor)
}
