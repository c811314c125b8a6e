//! Checks that the disk has space for another snapshot, before one is written or fetched. A snapshot that fills the
//! disk would also consume the log's reserve, and a failed log write stops the node.

use std::fmt;
use std::io;
use std::sync::OnceLock;

/// Returns an error if this many more bytes should not be written now. The second argument is true for the node's own
/// snapshot, which allows older files to be deleted.
pub type HasSpace = Box<dyn Fn(u64, bool) -> io::Result<()> + Send + Sync>;

/// Allows all writes until a [`HasSpace`] is installed.
#[derive(Default)]
pub(super) struct SpaceCheck(OnceLock<HasSpace>);

impl SpaceCheck {
    pub(super) fn install(&self, has_space: HasSpace) {
        assert!(self.0.set(has_space).is_ok(), "set once, when the node starts");
    }

    pub(super) fn check(&self, bytes: u64, frees_space: bool) -> io::Result<()> {
        let Some(has_space) = self.0.get() else { return Ok(()) };
        has_space(bytes, frees_space)
    }
}

impl fmt::Debug for SpaceCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SpaceCheck")
    }
}
