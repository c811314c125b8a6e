//! Simulates power cuts. From a recording of a process's file operations (`tests/recorder`), it builds the directories
//! that a disk could hold at any point: everything that was synced, plus a part of the rest, chosen by the mode and a
//! seed. The tests in `tests/tests/faults/power_cut/` start nodes on the results.
//!
//! The disk model guarantees only what POSIX does, which is less than ext4:
//!
//! - A sync makes durable what was written to the file before the sync *began*, with the length; fdatasync too, because
//!   a length that is needed to read data back is data.
//! - Anything else may be there or not, by sectors of 512 bytes: a sector holds what it held at the last sync or after
//!   any of the writes since. A length may be there without its data: then there are zeros.
//! - A name is durable once its directory was synced after it was given, whatever was synced of the file. Before that each
//!   change of a directory may be there or not; a rename within a directory is there or not, but never half. Only in a directory with the
//!   flag of `chattr +D` each change is durable at once.
//! - `sync_file_range` promises nothing.
//!
//! Reading order: `disk_replay/record.rs` (parsing), `disk_replay/disk.rs` (pending and durable changes),
//! `disk_replay/build.rs` (what survives), `disk_replay/finish.rs` (checks the recording against the real directory).

pub mod build;
pub mod disk;
mod finish;
#[path = "../recorder/src/format.rs"]
#[allow(dead_code)]
mod format;
pub mod record;
#[cfg(test)]
mod tests;

pub use build::{MODES, Mode};
pub use disk::Disk;
pub use record::{Operation, Record};

use std::path::{Path, PathBuf};

use fastrand::Rng;

/// The records of all runs of one node, in order.
#[derive(Debug)]
pub struct Recording {
    /// The directory that was recorded.
    root: PathBuf,
    pub records: Vec<Record>,
    ignore_data_syncs: bool,
    /// Names of directories.
    dirsync: Vec<String>,
}

impl Recording {
    /// Before the first run. `root` must not be reached through a symbolic link.
    pub fn new(root: &Path) -> Recording {
        Recording { root: root.to_owned(), records: Vec::new(), ignore_data_syncs: false, dirsync: Vec::new() }
    }

    /// A directory in the root that was there, durably, before the first run.
    pub fn with_directory(mut self, name: &str) -> Recording {
        let path = self.root.join(name);
        let operations = [
            Operation::Mkdir { path },
            Operation::SyncStart { token: 0, target: record::SyncTarget::Directory(self.root.clone()) },
            Operation::SyncEnd { token: 0, data_only: false },
        ];
        self.records.extend(operations.map(|operation| Record { time_ns: 0, operation }));
        self
    }

    /// Each change of the names in directories of this name is durable at once: they have the flag of `chattr +D`.
    pub fn dirsync(mut self, name: &str) -> Recording {
        self.dirsync.push(name.to_owned());
        self
    }

    /// The variables of a process that is to be recorded into `out`, a new file for each run.
    pub fn environment(root: &Path, out: &Path) -> [(&'static str, String); 3] {
        let text = |path: &Path| path.to_str().expect("a path in UTF-8").to_owned();
        [
            ("LD_PRELOAD", text(&crate::paths::recorder())),
            ("RAFTLET_RECORD_ROOT", text(root)),
            ("RAFTLET_RECORD_OUT", text(out)),
        ]
    }

    /// Adds the recording of a run that has ended, and compares the result of all runs with the real directory `name`
    /// below the root.
    ///
    /// # Errors
    /// If the recording has an unsupported operation, or if the directory differs because an operation was missed.
    pub fn add_run(&mut self, out: &Path, name: &str) -> Result<(), String> {
        let bytes = std::fs::read(out).map_err(|e| format!("{}: {e}", out.display()))?;
        self.records.push(Record::start());
        let records = record::parse(&bytes)?;
        finish::add(self, records)?;
        self.disk_at(self.records.len()).compare(&self.root, name)
    }

    /// The recording as if fdatasync did nothing, to test the tests.
    pub fn ignoring_data_syncs(mut self) -> Recording {
        self.ignore_data_syncs = true;
        self
    }

    /// The disk after this many records.
    pub fn disk_at(&self, position: usize) -> Disk {
        let mut replay = self.replay();
        replay.advance(position);
        replay.disk
    }

    pub fn replay(&self) -> Replay<'_> {
        let mut disk = Disk::new(&self.root);
        disk.dirsync.clone_from(&self.dirsync);
        Replay { recording: self, disk, position: 0 }
    }

    /// How many records began before a time.
    pub fn position_at(&self, time_ns: u64) -> usize {
        self.records.partition_point(|r| r.time_ns < time_ns)
    }

    /// The latest time at which power can fail with only this many records written.
    pub fn time_of(&self, position: usize) -> u64 {
        self.records.get(position).map_or(u64::MAX, |r| r.time_ns)
    }
}

/// Goes forward through a recording, once for many cuts.
#[derive(Debug)]
pub struct Replay<'a> {
    recording: &'a Recording,
    disk: Disk,
    position: usize,
}

impl Replay<'_> {
    /// Goes to a position that is not before the last one.
    pub fn advance(&mut self, position: usize) {
        assert!(position >= self.position, "a replay only goes forward");
        for record in &self.recording.records[self.position..position] {
            let ignored = matches!(record.operation, Operation::SyncEnd { data_only: true, .. });
            if !(ignored && self.recording.ignore_data_syncs) {
                self.disk.apply(&record.operation);
            }
        }
        self.position = position;
    }

    /// Writes one possible disk state after a power cut at this position into the empty directory `target`.
    pub fn build(&self, mode: Mode, rng: &mut Rng, target: &Path) -> std::io::Result<()> {
        build::build(&self.disk, mode, rng, target)
    }
}
