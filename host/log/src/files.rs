//! The files in the log directory that aren't sled's: the lock, the marker and the watermark. This file defines their
//! formats, and `open.rs` interprets them.
//!
//! ```text
//! DIR/lock        locked with flock while the log is open
//! DIR/log.json    the marker: format, sizes, random identity and feature level. Created last, when all else is durable
//! DIR/watermark   two 512-byte slots: sequence number and next index of a durable commit, as `meta` in `record.rs`
//! DIR/journal     the newest commits, until sled is synced (`journal.rs`)
//! DIR/journal.new only while the journal is enlarged (`writer/enlargement.rs`)
//! DIR/sled/       db, conf, snap.*, and blobs/, which stays empty
//! DIR/sled.new    only during compaction, like sled.old (`rewrite.rs`)
//! DIR/trial/      only during the compaction of a stopped node's log (`offline_compaction.rs`)
//! ```

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::record::{seal, u64_at, unseal};
use raftlet_disk::write_durably;
use raftlet_entry::{FIRST_LEVEL, LEVEL};

/// Version of the directory layout.
const LAYOUT_VERSION: u32 = 4;
/// The same layout, but the log may contain entries that need a feature level above the first.
const LAYOUT_VERSION_UPGRADED: u32 = 5;

/// Each watermark slot fills a sector, so that a torn write can't damage the other slot.
const SLOT_BYTES: usize = 512;
const SLOT_USED_BYTES: usize = 21;
const WATERMARK: &[u8] = b"watermark";
const MARKER: &str = "log.json";

pub(super) struct Paths {
    pub dir: PathBuf,
    pub lock: PathBuf,
    pub marker: PathBuf,
    /// The marker of a log whose creation has not finished.
    pub marker_creating: PathBuf,
    pub watermark: PathBuf,
    pub journal: PathBuf,
    pub journal_new: PathBuf,
    pub sled: PathBuf,
    pub sled_new: PathBuf,
    pub sled_old: PathBuf,
    pub trial: PathBuf,
    pub db: PathBuf,
    pub conf: PathBuf,
    pub blobs: PathBuf,
}

impl Paths {
    pub(super) fn new(dir: &Path) -> Self {
        Paths::with(dir, dir.join("sled"))
    }

    /// The paths of the compacted copy (`rewrite.rs`).
    pub(super) fn copy(&self) -> Self {
        Paths::with(&self.dir, self.sled_new.clone())
    }

    fn with(dir: &Path, sled: PathBuf) -> Self {
        Paths {
            dir: dir.to_owned(),
            lock: dir.join("lock"),
            marker: dir.join(MARKER),
            marker_creating: dir.join("log.json.creating"),
            watermark: dir.join("watermark"),
            journal: dir.join("journal"),
            journal_new: dir.join("journal.new"),
            sled_new: dir.join("sled.new"),
            sled_old: dir.join("sled.old"),
            trial: dir.join("trial"),
            db: sled.join("db"),
            conf: sled.join("conf"),
            blobs: sled.join("blobs"),
            sled,
        }
    }

    /// Whether the directory contains any log data, complete or not.
    pub(super) fn has_data(&self) -> bool {
        self.sled.exists() || self.watermark.exists()
    }
}

/// The contents of the marker file. Everything except the level is fixed when the log is created, because sled can't
/// change its segment size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Marker {
    pub format: u32,
    /// A random hex string that is also stored in sled, to detect a marker and a database from different logs.
    pub identity: String,
    pub segment_bytes: usize,
    pub chunk_bytes: usize,
    /// The highest feature level that any entry needs (see [`raftlet_entry::LEVEL`]).
    #[serde(default = "first_level", skip_serializing_if = "is_first")]
    pub level: u32,
}

fn first_level() -> u32 {
    FIRST_LEVEL
}

fn is_first(level: &u32) -> bool {
    *level == FIRST_LEVEL
}

impl Marker {
    pub(super) fn generate(segment_bytes: usize, chunk_bytes: usize) -> io::Result<Self> {
        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(io::Error::other)?;
        let identity = hex::encode(random);
        Ok(Marker { format: LAYOUT_VERSION, identity, segment_bytes, chunk_bytes, level: FIRST_LEVEL })
    }

    pub(super) fn read(path: &Path) -> io::Result<Option<Self>> {
        match fs::read(path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(io::Error::from),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// # Errors
    /// This binary doesn't support the log's format or feature level.
    pub(super) fn check(&self) -> Result<(), String> {
        match (self.format, self.level) {
            (LAYOUT_VERSION, _) | (LAYOUT_VERSION_UPGRADED, ..=LEVEL) => Ok(()),
            (LAYOUT_VERSION_UPGRADED, level) => Err(format!(
                "its cluster was upgraded to feature level {level}, but this binary supports only up to {LEVEL}; \
                 install a newer release"
            )),
            (other, _) => Err(format!(
                "it has format version {other}, but this binary supports only {LAYOUT_VERSION} and {LAYOUT_VERSION_UPGRADED}"
            )),
        }
    }

    /// Durably raises the marker's feature level, so that older binaries refuse to open the log.
    pub(super) fn raise(&mut self, dir: &Path, level: u32) -> io::Result<()> {
        if level > self.level {
            let raised = Marker { format: LAYOUT_VERSION_UPGRADED, level, ..self.clone() };
            write_durably(dir, MARKER, &serde_json::to_vec_pretty(&raised)?)?;
            *self = raised;
        }
        Ok(())
    }

    /// Writes and syncs the file. The caller must also call [`sync_dir`].
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        let mut file = File::create(path)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.write_all(b"\n")?;
        file.sync_all()
    }
}

/// Takes an exclusive lock that lasts until the file is dropped. Returns `None` if another process holds it.
pub(super) fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(e) => Err(e.into()),
    }
}

/// Makes the creation, renaming and deletion of files in a directory durable.
pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Makes updates of a directory synchronous, as `chattr +D` does. sled renames its new snapshot and then overwrites
/// data that only the old one needs, without syncing the directory in between. After a power failure it could find the
/// old snapshot or none. Best effort: this works only on Linux, and not on XFS.
pub(super) fn enable_dirsync(dir: &Path) -> io::Result<()> {
    let dir = File::open(dir)?;
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
        let set = ioctl_getflags(&dir).and_then(|flags| ioctl_setflags(&dir, flags | IFlags::DIRSYNC));
        if let Err(error) = set {
            tracing::debug!(%error, "the file system doesn't support synchronous directory updates");
        }
    }
    drop(dir);
    Ok(())
}

/// Deletes sled's unfinished snapshots, which can keep it from opening the database (sled issue 1527).
pub(super) fn delete_unfinished_snapshots(sled: &Path) -> io::Result<()> {
    for file in fs::read_dir(sled)? {
        let file = file?;
        let name = file.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            fs::remove_file(file.path())?;
        }
    }
    Ok(())
}

/// The sequence number of a durable commit, stored outside sled to detect that sled has lost commits.
///
/// It is written after each commit but not synced. A process crash loses nothing, and a power failure leaves an older
/// value, which is still a valid lower bound. The file isn't memory-mapped, because the power-failure tests wouldn't
/// see those writes.
pub(super) struct Watermark {
    file: File,
    pub sequence: u64,
    /// Index of the next entry as of that commit.
    pub next: u64,
    /// The slot to write next. The two slots alternate, so that one is always intact.
    next_slot: u64,
}

impl Watermark {
    pub(super) fn create(path: &Path, sequence: u64, next: u64) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?;
        file.set_len(2 * SLOT_BYTES as u64)?;
        let mut watermark = Watermark { file, sequence: 0, next: 0, next_slot: 0 };
        watermark.raise(sequence, next)?;
        watermark.sync()?;
        Ok(watermark)
    }

    /// Returns `None` if the file is missing or both slots are damaged.
    pub(super) fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = match OpenOptions::new().read(true).write(true).open(path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e),
        };
        let mut newest = None;
        for slot in 0..2 {
            let mut bytes = [0; SLOT_USED_BYTES];
            if file.read_exact_at(&mut bytes, slot * SLOT_BYTES as u64).is_ok()
                && let Some(data) = unseal(WATERMARK, &bytes, 16)
            {
                newest = newest.max(Some((u64_at(data, 0), u64_at(data, 8), 1 - slot)));
            }
        }
        Ok(newest.map(|(sequence, next, next_slot)| Watermark { file, sequence, next, next_slot }))
    }

    pub(super) fn raise(&mut self, sequence: u64, next: u64) -> io::Result<()> {
        assert!(sequence > self.sequence, "the watermark only rises");
        let mut data = [0; 16];
        data[..8].copy_from_slice(&sequence.to_le_bytes());
        data[8..].copy_from_slice(&next.to_le_bytes());
        self.file.write_all_at(&seal(WATERMARK, &data), self.next_slot * SLOT_BYTES as u64)?;
        (self.sequence, self.next) = (sequence, next);
        self.next_slot = 1 - self.next_slot;
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watermark_survives_one_damaged_slot() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watermark");
        assert!(Watermark::open(&path).unwrap().is_none());
        let mut watermark = Watermark::create(&path, 1, 0).unwrap();
        watermark.raise(2, 7).unwrap();
        watermark.raise(5, 9).unwrap();
        assert_eq!(Watermark::open(&path).unwrap().unwrap().sequence, 5);
        watermark.file.write_all_at(b"x", 3).unwrap();
        let mut watermark = Watermark::open(&path).unwrap().unwrap();
        assert_eq!((watermark.sequence, watermark.next, watermark.next_slot), (2, 7, 0));
        watermark.raise(6, 3).unwrap();
        assert_eq!(Watermark::open(&path).unwrap().unwrap().sequence, 6);
        watermark.file.write_all_at(b"x", 3).unwrap();
        watermark.file.write_all_at(b"x", SLOT_BYTES as u64 + 3).unwrap();
        assert!(Watermark::open(&path).unwrap().is_none());
    }

    #[test]
    fn only_unfinished_snapshots_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["db", "snap.00F1", "snap.00F2.generating"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        delete_unfinished_snapshots(dir.path()).unwrap();
        let mut left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|f| f.unwrap().file_name()).collect();
        left.sort();
        assert_eq!(left, ["db", "snap.00F1"]);
    }
}
