//! Catches and silences panics while a simulation searches for the shortest failing sequence.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Once;

thread_local! {
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
    /// Where this thread has panicked last.
    static LOCATION: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// # Errors
/// The panic's message, without its place.
pub fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous_hook = take_hook();
        set_hook(Box::new(move |panic| {
            if IS_QUIET.get() {
                LOCATION.set(panic.location().map(|location| format!(" ({}:{})", location.file(), location.line())));
            } else {
                previous_hook(panic);
            }
        }));
    });
    LOCATION.take();
    let before = IS_QUIET.replace(true);
    let result = catch_unwind(AssertUnwindSafe(run));
    IS_QUIET.set(before);
    result.map_err(|panic| message(&*panic).to_owned())
}

/// Whether the module's log messages should be suppressed.
pub fn is_quiet() -> bool {
    IS_QUIET.get()
}

/// Returns the location of the last panic inside [`catch_panic`], even if the test host caught it first. Empty if there was
/// none.
pub fn location() -> String {
    LOCATION.take().unwrap_or_default()
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message")
}
