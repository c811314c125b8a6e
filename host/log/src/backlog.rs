//! Access to sled's tree. Journaled commits wait here, and sled receives them in groups: before it is synced, or when somebody needs
//! the tree. That keeps sled's work off the writer's thread. `parts.rs` bounds how much waits.

use std::io;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use sled::Tree;

use super::pending::Write;
use super::sled_error;
use super::walk::Touch;

#[derive(Default)]
pub(super) struct Backlog {
    writes: Mutex<Vec<Write>>,
    /// Serializes access to the tree, except for flushes, because sled can hang with many threads (sled issue 1412).
    /// `None` after the log is closed, or once sled has missed a write.
    tree: Mutex<Option<(Tree, Touch)>>,
}

impl Backlog {
    pub(super) fn set_tree(&self, tree: Option<Tree>) {
        *self.tree.lock() = tree.map(|tree| (tree, Touch::default()));
    }

    pub(super) fn push(&self, write: Write) {
        self.writes.lock().push(write);
    }

    /// Locks the tree, which then has all commits that were pushed before the call.
    pub(super) fn tree(&self) -> io::Result<MappedMutexGuard<'_, Tree>> {
        let mut guard = self.tree.lock();
        let closed = || io::Error::new(io::ErrorKind::BrokenPipe, "the log is closed, or sled has failed");
        let (tree, mut touch) = guard.take().ok_or_else(closed)?;
        let writes = std::mem::take(&mut *self.writes.lock());
        for write in writes {
            write.apply(&tree).map_err(sled_error)?;
            for (key, value) in &write.changes {
                let bytes = value.as_ref().map_or(0, |value| value.len());
                touch.read(&tree, key, bytes).map_err(sled_error)?;
            }
        }
        Ok(MutexGuard::map(guard, |slot| &mut slot.insert((tree, touch)).0))
    }
}
