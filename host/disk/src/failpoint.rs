//! Failpoints: named places at which a test can crash the process or inject an error. They are configured in the
//! environment with the syntax of the `fail` crate, for example `FAILPOINTS="log.before-sync=3*off->return(crash)"`.
//! Release builds don't contain them.

/// Defines a failpoint.
///
/// With `failpoint!("area.step")`, the actions `return` and `return(crash)` kill the process with SIGKILL. With
/// `failpoint!("area.step", io)`, the actions `return(enospc)` and `return(eio)` also make the enclosing function
/// return that [`std::io::Error`], converted with `Into`.
#[macro_export]
macro_rules! failpoint {
    ($name:literal) => {
        $crate::reached($name);
        #[cfg(debug_assertions)]
        $crate::fail::fail_point!($name, |_| $crate::failpoint::die());
    };
    ($name:literal, io) => {
        $crate::reached($name);
        #[cfg(debug_assertions)]
        $crate::fail::fail_point!($name, |how: Option<String>| Err($crate::failpoint::error(how.as_deref()).into()));
    };
    // A failpoint that is active only if the condition holds.
    ($name:literal, if $condition:expr) => {
        $crate::reached($name);
        #[cfg(debug_assertions)]
        $crate::fail::fail_point!($name, $condition, |_| $crate::failpoint::die());
    };
}

/// Evaluates to whether the named failpoint is set to `return`. For faults other than crashes and I/O errors. Debug
/// builds only.
#[cfg(debug_assertions)]
#[macro_export]
macro_rules! failpoint_hit {
    ($name:literal) => {{
        fn hit() -> bool {
            $crate::fail::fail_point!($name, |_| true);
            false
        }
        hit()
    }};
}

/// Reads `FAILPOINTS`. Called once, when the process starts.
pub fn setup() {
    #[cfg(debug_assertions)]
    {
        // Dropping the scenario would disarm all of them.
        std::mem::forget(fail::FailScenario::setup());
    }
}

/// Kills the process immediately, without running destructors or flushing anything.
#[cfg(debug_assertions)]
pub fn die() -> ! {
    use rustix::process::{Signal, getpid, kill_process};
    eprintln!("failpoint: the process dies here");
    let _ = kill_process(getpid(), Signal::KILL);
    // Wait for the signal to be delivered.
    loop {
        std::thread::park();
    }
}

/// Returns the error that a failpoint's argument names. Any other argument kills the process.
#[cfg(debug_assertions)]
pub fn error(how: Option<&str>) -> std::io::Error {
    match how {
        Some("enospc") => std::io::Error::from_raw_os_error(rustix::io::Errno::NOSPC.raw_os_error()),
        Some("eio") => std::io::Error::from_raw_os_error(rustix::io::Errno::IO.raw_os_error()),
        _ => die(),
    }
}
