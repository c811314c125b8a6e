//! A custom backend for the crate `getrandom`, and so for `rand` and `uuid`. It needs the compiler flag
//! `--cfg getrandom_backend="custom"`, which new projects have in `.cargo/config.toml`.

use std::{ptr, slice};

use getrandom::Error;

/// The symbol that `getrandom` 0.3 and later links to.
///
/// # Safety
/// `bytes` must be valid for exclusive writes of `count` bytes.
#[unsafe(no_mangle)]
unsafe extern "Rust" fn __getrandom_v03_custom(bytes: *mut u8, count: usize) -> Result<(), Error> {
    // SAFETY: guaranteed by the caller. The bytes may be uninitialized, so they are zeroed first.
    let bytes = unsafe {
        ptr::write_bytes(bytes, 0, count);
        slice::from_raw_parts_mut(bytes, count)
    };
    super::random::fill_for_current(bytes);
    Ok(())
}
