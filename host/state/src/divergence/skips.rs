//! The file `skip.json` in the data directory, which lists the entries that this node has skipped. When the log is
//! replayed after a restart, the same entries must be skipped again.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use crate::health::Checksum;
use raftlet_config::SkipEntry;
use raftlet_disk::{checked, read_checked, write_checked};

pub const FILE: &str = "skip.json";

/// # Errors
/// The file is unreadable or damaged. Ignoring it could make this node apply an entry that all others have skipped.
pub fn read(dir: &Path) -> io::Result<BTreeMap<u64, Checksum>> {
    let wrong =
        |reason: String| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {reason}", dir.join(FILE).display()));
    let entries: Vec<String> = read_checked(dir, FILE)?.unwrap_or_default();
    let read = |text: String| text.parse().map(|SkipEntry { index, checksum }| (index, Checksum(checksum)));
    entries.into_iter().map(|text| read(text).map_err(|e| wrong(e.to_string()))).collect()
}

pub fn write(dir: &Path, skips: BTreeMap<u64, Checksum>) -> io::Result<()> {
    raftlet_disk::failpoint!("skip.before-write", io);
    let entries: Vec<String> = skips.into_iter().map(|(index, c)| format!("{index}:{}", hex::encode(c.0))).collect();
    if fs::read(dir.join(FILE)).is_ok_and(|old| old == checked(&entries)) {
        return Ok(());
    }
    write_checked(dir, FILE, &entries)?;
    raftlet_disk::failpoint!("skip.after-write", io);
    Ok(())
}
