//! Disk utilities: crash-safe file writes (`durable.rs`), free-space monitoring (`space.rs`), gradual freeing of
//! large files (`scratch.rs`), file ownership for commands that run as root (`owner.rs`), and failpoints for tests
//! (`failpoint.rs`).

mod durable;
pub mod failpoint;
#[cfg(target_os = "linux")]
mod owner;
mod scratch;
mod space;

pub use durable::{checked, create_durably, read_checked, remove_durably, temporary, write_checked, write_durably};
#[cfg(target_os = "linux")]
pub use owner::make_files_for_owner;
pub use scratch::{FREE_BYTES, ScratchFile, truncate_gradually};
pub use space::{Growth, Shortage, Space, SpaceState};

/// Advises the kernel to drop a range of the file from the page cache. A `length` of `None` extends to the end of the
/// file. Does nothing except on Linux.
pub fn drop_page_cache(file: &std::fs::File, start: u64, length: Option<std::num::NonZeroU64>) -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(file, start, length, rustix::fs::Advice::DontNeed)?;
    let _ = (file, start, length);
    Ok(())
}

/// Does nothing except on Linux, so files that root creates belong to root.
#[cfg(not(target_os = "linux"))]
pub fn make_files_for_owner(_: &std::path::Path) {}

/// For the macros.
#[doc(hidden)]
pub use {fail, raftlet_platform::reached};
