//! The file `quarantine.json` in the data directory, which records that this node's state has diverged.
//!
//! The quarantine survives restarts, because a restart may not remove the cause. The file keeps both digests for
//! diagnosis. It is removed only after `raftlet node rejoin` has replaced the state with a peer's.

use std::io;
use std::path::Path;

use raftlet_disk::{read_checked, write_checked};
use raftlet_state::health::Quarantine;

pub const FILE: &str = "quarantine.json";

/// Returns `None` if the node is not in quarantine.
///
/// # Errors
/// The file is unreadable or damaged. The node may be in quarantine, so it must not start.
pub fn read(dir: &Path) -> io::Result<Option<Quarantine>> {
    read_checked(dir, FILE)
}

pub(crate) fn write(dir: &Path, quarantine: &Quarantine) -> io::Result<()> {
    raftlet_disk::failpoint!("quarantine.before-marker", io);
    write_checked(dir, FILE, quarantine)?;
    raftlet_disk::failpoint!("quarantine.after-marker", io);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use raftlet_state::health::DigestKind;

    #[test]
    fn marker_round_trips_and_damaged_marker_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        let text = |c: char| c.to_string().repeat(32);
        let quarantine =
            Quarantine { what: DigestKind::Chain, index: 7, ours: text('a'), theirs: text('b'), time_ms: 1 };
        write(dir.path(), &quarantine).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(quarantine));
        fs::write(dir.path().join(FILE), "{").unwrap();
        let error = read(dir.path()).unwrap_err().to_string();
        assert!(error.contains(FILE), "{error}");
    }
}
