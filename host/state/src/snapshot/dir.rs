//! A node's `snapshots/` directory: which snapshots are kept, how new ones are added, and how damaged ones are handled.
//! A file gets its final name only when it is complete and durable. `raft/src/snapshots/compaction.rs` decides when to
//! take a snapshot.
//!
//! ```text
//! {term:016x}-{index:016x}-{id:08x}.snapshot   complete; the two newest are kept
//! NAME.building                                 being written; deleted at the next start
//! NAME.partial                                  being fetched; at most one, kept for the next attempt
//! damaged-NAME                                  no longer used; kept for inspection
//! ```

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use super::file::{BUILDING, Unlinked, sync_dir, write_unnamed};
use super::load::{Loaded, Loading};
use super::read::ReadError;
use super::space::{HasSpace, SpaceCheck};
use super::write::write_state;
use super::{Header, SnapshotError, Summary, file_name, open, reader, walk};
use crate::{ConsistentState, Installed, Mount};
use raftlet_disk::failpoint;
use raftlet_entry::SnapshotFile;

const DIR: &str = "snapshots";
const COMPLETE: &str = ".snapshot";
const PARTIAL: &str = ".partial";
const DAMAGED: &str = "damaged-";
/// The number of snapshots to keep. The log is purged only up to the oldest one, so the state can be rebuilt from any
/// of them.
const KEPT: usize = 2;
/// The nice increment of the threads that write and delete snapshots.
const NICENESS: i32 = 10;

/// The snapshot directory.
#[derive(Debug)]
pub struct Snapshots {
    dir: PathBuf,
    /// Newest first.
    kept: Mutex<Vec<SnapshotFile>>,
    /// Held while a snapshot is written: one at a time.
    building: Mutex<()>,
    /// The names of the files that were found damaged since the directory was opened, and the reasons.
    damaged: Mutex<Vec<(String, String)>>,
    /// The content of the newest snapshot, cached from startup until the first [`Snapshots::load`].
    loaded: Mutex<Option<(PathBuf, Loaded)>>,
    space: Arc<SpaceCheck>,
}

/// A snapshot that is being fetched from a peer, as `NAME.partial`. It survives a restart, so that the transfer can
/// resume.
#[derive(Debug)]
pub struct Incoming {
    /// The name of the finished file.
    pub name: String,
    pub path: PathBuf,
    /// Open for reading and writing. The transfer resumes at offset `have`.
    pub file: File,
    /// The file's size when it was opened.
    pub have: u64,
}

/// The log has been purged beyond the newest usable snapshot, so the state can't be rebuilt from local data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Gap {
    /// Entries up to here are not in the log any more.
    pub purged: u64,
    /// The newest usable snapshot ends here.
    pub snapshot: Option<u64>,
    text: String,
}

impl Snapshots {
    /// Opens or creates the directory, and verifies its snapshots. Damaged files are renamed to `damaged-NAME` with a
    /// warning, and unfinished writes are deleted.
    ///
    /// Blocks for some seconds per gigabyte, because it loads the newest snapshot for the first [`Snapshots::load`].
    /// The older one is only a fallback, so only its checksums are verified.
    ///
    /// # Errors
    /// An I/O error, or a file has a newer format. A damaged file is not an error.
    pub fn open(node_dir: &Path) -> Result<Arc<Snapshots>, SnapshotError> {
        let dir = node_dir.join(DIR);
        let io = |error| SnapshotError::Io { path: dir.clone(), error };
        if !dir.exists() {
            fs::create_dir(&dir).and_then(|()| sync_dir(node_dir)).map_err(io)?;
        }
        let mut names = Vec::new();
        for file in fs::read_dir(&dir).map_err(io)? {
            let name = file.map_err(io)?.file_name().to_string_lossy().into_owned();
            if name.ends_with(BUILDING) {
                fs::remove_file(dir.join(&name)).map_err(io)?;
            } else if is_name(&name) {
                names.push(name);
            }
        }
        let snapshots = Snapshots {
            dir: dir.clone(),
            kept: Mutex::default(),
            building: Mutex::default(),
            damaged: Mutex::default(),
            loaded: Mutex::default(),
            space: Arc::default(),
        };
        // Term and index come first in a name, both of fixed length.
        names.sort_unstable_by(|a, b| b.cmp(a));
        for name in names {
            let path = dir.join(&name);
            if lock(&snapshots.kept).len() == KEPT {
                fs::remove_file(&path).map_err(io)?;
                continue;
            }
            let is_newest = lock(&snapshots.kept).is_empty();
            match if is_newest { snapshots.read(&path, &name) } else { verify_checksums(&path, &name) } {
                Ok(file) => lock(&snapshots.kept).push(file),
                Err(SnapshotError::Damaged { why, .. }) => snapshots.rename_damaged(&name, &why).map_err(io)?,
                Err(e) => return Err(e),
            }
        }
        Ok(Arc::new(snapshots))
    }

    /// Installs the free-space check that runs before and while a snapshot is written. Call it only once.
    pub fn set_space_check(&self, has_space: HasSpace) {
        self.space.install(has_space);
    }

    /// Checks that the disk has space for this many more bytes.
    ///
    /// # Errors
    /// `StorageFull`, with the reason.
    pub fn check_room(&self, bytes: u64) -> io::Result<()> {
        self.space.check(bytes, false)
    }

    /// Newest first, at most two, all verified.
    pub fn kept(&self) -> Vec<SnapshotFile> {
        lock(&self.kept).clone()
    }

    /// Checks for a gap between the newest snapshot and the log, which was purged up to `purged`. Call it before Raft
    /// starts, which would otherwise begin with an empty state.
    pub fn gap(&self, purged: Option<u64>) -> Option<Gap> {
        let purged = purged?;
        let snapshot = lock(&self.kept).first().and_then(index);
        if snapshot.is_some_and(|index| index >= purged) {
            return None;
        }
        let dir = self.dir.display();
        let has = match snapshot {
            Some(index) => format!("the newest usable snapshot in {dir} ends at entry {index}"),
            None => format!("there is no usable snapshot in {dir}"),
        };
        let damaged: Vec<String> = lock(&self.damaged)
            .iter()
            .map(|(name, why)| format!("{} is damaged: {why}", self.dir.join(format!("{DAMAGED}{name}")).display()))
            .collect();
        let damaged = if damaged.is_empty() { String::new() } else { format!(" ({})", damaged.join("; ")) };
        let text = format!(
            "the log begins after entry {purged}, but {has}{damaged}; this node can't rebuild its state locally: \
             restore the snapshot file, or let the node fetch a snapshot from a peer"
        );
        Some(Gap { purged, snapshot, text })
    }

    /// Durably writes a snapshot of this state, or returns the existing snapshot of the same entry. Blocks, and only
    /// one call runs at a time.
    ///
    /// # Errors
    /// The state is empty, the write failed, or the disk lacks space. No partial file remains.
    pub fn build(&self, state: &ConsistentState) -> Result<SnapshotFile, SnapshotError> {
        self.build_unless(state, None)
    }

    /// Like [`Snapshots::build`], but never returns the file `damaged` as the existing snapshot.
    fn build_unless(&self, state: &ConsistentState, damaged: Option<&Path>) -> Result<SnapshotFile, SnapshotError> {
        let _one_at_a_time = lock(&self.building);
        let Some(header) = Header::of(state) else {
            let error = io::Error::new(io::ErrorKind::InvalidInput, "can't take a snapshot of an empty state");
            return Err(SnapshotError::Io { path: self.dir.clone(), error });
        };
        if let Some(same) = lock(&self.kept)
            .iter()
            .find(|kept| kept.meta.last_log_id == Some(header.last) && Some(kept.path.as_path()) != damaged)
        {
            return Ok(same.clone());
        }
        let name = file_name(header.last, header.id);
        let building = self.dir.join(format!("{name}{BUILDING}"));
        let meta = header.meta();
        let io = |error| SnapshotError::Io { path: building.clone(), error };
        self.space.check(self.expected_bytes(state), true).map_err(io)?;
        let result = write_unnamed(&building, Some(self.space.clone()), |out| {
            write_state(out, header, state).map_err(ReadError::Io)
        });
        let (file, summary) = result.map_err(|e| e.at(&building))?;
        let path = self.name_durably(&building, &name).map_err(io)?;
        let file = SnapshotFile { meta, path, file: Arc::new(file), bytes: summary.file_bytes };
        self.keep(file)
    }

    /// Estimates an upper bound for the snapshot's size. A snapshot is due when the log has grown by the size of the
    /// last one, so it is rarely more than twice as large. That doesn't hold after the first snapshot, which may have
    /// been taken early.
    fn expected_bytes(&self, state: &ConsistentState) -> u64 {
        let modules = |mount: &Arc<Mount>| {
            let Installed { active, previous, .. } = &*mount.module;
            mount.idempotency.bytes() + std::iter::once(active).chain(previous).map(|a| a.activation.bytes).sum::<u64>()
        };
        let plain = state.bytes() + state.mounts.iter().map(modules).sum::<u64>();
        match lock(&self.kept).as_slice() {
            [last, _, ..] => plain.min(2 * last.bytes),
            _ => plain,
        }
    }

    /// Runs [`Snapshots::build`] on a low-priority thread. The state is dropped there too, which can take a while.
    pub async fn build_apart(self: &Arc<Self>, state: Arc<ConsistentState>) -> Result<SnapshotFile, SnapshotError> {
        self.build_on_thread(state, None).await
    }

    /// Replaces a damaged snapshot: writes a new one even if it is of the same entry.
    pub async fn build_in_place_of(
        self: &Arc<Self>,
        state: Arc<ConsistentState>,
        damaged: &SnapshotFile,
    ) -> Result<SnapshotFile, SnapshotError> {
        self.build_on_thread(state, Some(damaged.path.clone())).await
    }

    async fn build_on_thread(
        self: &Arc<Self>,
        state: Arc<ConsistentState>,
        damaged: Option<PathBuf>,
    ) -> Result<SnapshotFile, SnapshotError> {
        let (tx, rx) = oneshot::channel();
        let snapshots = self.clone();
        let build = move || {
            lower_priority();
            let _ = tx.send(snapshots.build_unless(&state, damaged.as_deref()));
        };
        let io = |error| SnapshotError::Io { path: self.dir.clone(), error };
        std::thread::Builder::new().name("snapshot".into()).spawn(build).map_err(io)?;
        rx.await.unwrap_or_else(|_| Err(io(io::Error::other("the snapshot writer thread panicked"))))
    }

    /// Deletes the partial file of an unfinished transfer.
    pub fn discard_incoming(&self, name: &str) -> io::Result<()> {
        if !is_name(name) {
            return Ok(());
        }
        match fs::remove_file(self.dir.join(format!("{name}{PARTIAL}"))) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
            _ => Ok(()),
        }
    }

    /// Creates or opens the partial file for the peer's snapshot `name` ([`file_name`]), and deletes all other partial
    /// files.
    ///
    /// # Errors
    /// `InvalidInput` if `name` is not a valid snapshot name.
    pub fn incoming(&self, name: &str) -> io::Result<Incoming> {
        if !is_name(name) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{name:?} is not a valid snapshot name")));
        }
        let partial = format!("{name}{PARTIAL}");
        for file in fs::read_dir(&self.dir)? {
            let file = file?;
            let other = file.file_name().to_string_lossy().into_owned();
            if other.ends_with(PARTIAL) && other != partial {
                fs::remove_file(file.path())?;
            }
        }
        let path = self.dir.join(partial);
        let file = OpenOptions::new().create(true).truncate(false).read(true).write(true).open(&path)?;
        let have = file.metadata()?.len();
        Ok(Incoming { name: name.into(), path, file, have })
    }

    /// Adds a fetched snapshot: verifies it completely, makes it durable, and deletes all but the two newest. It
    /// replaces a snapshot with the same last entry. Blocks.
    ///
    /// # Errors
    /// `Damaged`: the partial file has been deleted, so the next transfer starts from the beginning. `Obsolete`: two
    /// newer snapshots exist.
    pub fn adopt(&self, incoming: Incoming) -> Result<SnapshotFile, SnapshotError> {
        let Incoming { name, path: partial, file, .. } = incoming;
        let io = |error| SnapshotError::Io { path: partial.clone(), error };
        adopting().map_err(io)?;
        let checked = check_file(&file, &partial, &name);
        if let Err(SnapshotError::Damaged { .. }) = &checked {
            fs::remove_file(&partial).map_err(io)?;
        }
        let summary = checked?;
        if let Err(error) = synced(&file) {
            // After a failed sync the kernel drops the dirty pages, so a second sync would falsely succeed.
            fs::remove_file(&partial).map_err(io)?;
            return Err(io(error));
        }
        let path = self.name_durably(&partial, &name).map_err(io)?;
        let meta = summary.header.meta();
        self.keep(SnapshotFile { meta, path, file: Arc::new(file), bytes: summary.file_bytes })
    }

    /// Renames a kept snapshot to `damaged-NAME`: it isn't used any more.
    pub fn set_aside(&self, file: &SnapshotFile, why: &str) -> io::Result<()> {
        let Some(name) = file.path.file_name().map(|name| name.to_string_lossy().into_owned()) else { return Ok(()) };
        lock(&self.kept).retain(|kept| kept.path != file.path);
        self.rename_damaged(&name, why)
    }

    /// Loads a snapshot into memory, and verifies it while reading. Blocks.
    pub fn load(&self, file: &SnapshotFile) -> Result<Loaded, SnapshotError> {
        if let Some((_, loaded)) = lock(&self.loaded).take().filter(|(path, _)| *path == file.path) {
            return Ok(loaded);
        }
        let mut loading = Loading::default();
        let summary = walk(&file.file, &file.path, &mut loading)?;
        Ok(loading.finish(summary))
    }

    /// Verifies a file, and caches its content for [`Snapshots::load`].
    fn read(&self, path: &Path, name: &str) -> Result<SnapshotFile, SnapshotError> {
        let file = open(path)?;
        let mut loading = Loading::default();
        let summary = walk(&file, path, &mut loading)?;
        check_name(&summary.header, path, name)?;
        let (meta, bytes) = (summary.header.meta(), summary.file_bytes);
        *lock(&self.loaded) = Some((path.into(), loading.finish(summary)));
        Ok(SnapshotFile { meta, path: path.into(), file: Arc::new(file), bytes })
    }

    /// Renames a synced file to its final name, and syncs the directory.
    fn name_durably(&self, unnamed: &Path, name: &str) -> io::Result<PathBuf> {
        failpoint!("snapshot.before-rename");
        let path = self.dir.join(name);
        fs::rename(unnamed, &path)?;
        failpoint!("snapshot.after-rename");
        sync_dir(&self.dir)?;
        Ok(path)
    }

    /// Adds a durable file and deletes those that it makes superfluous.
    fn keep(&self, file: SnapshotFile) -> Result<SnapshotFile, SnapshotError> {
        failpoint!("snapshot.before-delete");
        let mut kept = lock(&self.kept);
        let at = kept.partition_point(|other| other.meta.last_log_id > file.meta.last_log_id);
        kept.insert(at, file.clone());
        let most = kept.len().min(KEPT);
        let mut superfluous = kept.split_off(most);
        // Two snapshots of the same entry count as one, so that an older fallback is kept.
        if let [first, second] = kept.as_slice()
            && first.meta.last_log_id == second.meta.last_log_id
        {
            let replaced = kept.remove(1);
            let older = (!superfluous.is_empty()).then(|| superfluous.remove(0));
            kept.extend(older);
            superfluous.push(replaced);
        }
        let obsolete = superfluous.iter().any(|other| other.path == file.path);
        drop(kept);
        self.delete(superfluous);
        if obsolete { Err(SnapshotError::Obsolete { path: file.path }) } else { Ok(file) }
    }

    /// Deletes snapshots. Current readers are not affected, because they have the file open, and the next start deletes
    /// any leftovers. The space is freed at once if the disk is nearly full, and otherwise gradually.
    fn delete(&self, superfluous: Vec<SnapshotFile>) {
        let (mut unlinked, mut bytes) = (Vec::new(), 0);
        for other in superfluous {
            match Unlinked::new(&other.path) {
                Ok(gone) => {
                    bytes += other.bytes;
                    unlinked.push(gone);
                }
                Err(e) => tracing::warn!(
                    "can't delete the old snapshot {}: {e}; the next start will try again",
                    other.path.display()
                ),
            }
        }
        if unlinked.is_empty() || self.check_room(bytes).is_err() {
            return;
        }
        if let Err(e) = sync_dir(&self.dir) {
            tracing::warn!("can't sync the directory {}: {e}", self.dir.display());
            return;
        }
        let free = move || {
            lower_priority();
            unlinked.into_iter().for_each(Unlinked::free_when_alone);
        };
        if let Err(e) = std::thread::Builder::new().name("snapshot-free".into()).spawn(free) {
            tracing::debug!("can't free a deleted snapshot gradually: {e}");
        }
    }

    fn rename_damaged(&self, name: &str, why: &str) -> io::Result<()> {
        let aside = self.dir.join(format!("{DAMAGED}{name}"));
        fs::rename(self.dir.join(name), &aside)?;
        sync_dir(&self.dir)?;
        tracing::warn!("a snapshot is damaged: {why}; it was renamed to {} and is no longer used", aside.display());
        lock(&self.damaged).push((name.into(), why.into()));
        Ok(())
    }
}

/// The index of the last entry in a snapshot.
fn index(file: &SnapshotFile) -> Option<u64> {
    file.meta.last_log_id.map(|last| last.index)
}

fn adopting() -> io::Result<()> {
    failpoint!("snapshot.adopt", io);
    Ok(())
}

fn synced(file: &File) -> io::Result<()> {
    failpoint!("snapshot.adopt-sync", io);
    file.sync_all()
}

fn check_file(file: &File, path: &Path, name: &str) -> Result<Summary, SnapshotError> {
    let summary = walk(file, path, &mut ())?;
    check_name(&summary.header, path, name)?;
    Ok(summary)
}

fn check_name(header: &Header, path: &Path, name: &str) -> Result<(), SnapshotError> {
    let own = file_name(header.last, header.id);
    if own == name {
        return Ok(());
    }
    Err(SnapshotError::Damaged {
        path: path.into(),
        why: format!("the file name does not match its content, which is {own}"),
    })
}

/// Verifies a file's checksums without decoding its content.
fn verify_checksums(path: &Path, name: &str) -> Result<SnapshotFile, SnapshotError> {
    let file = open(path)?;
    let (header, bytes) = reader(&file).and_then(|reader| reader.verify_checksums()).map_err(|e| e.at(path))?;
    check_name(&header, path, name)?;
    Ok(SnapshotFile { meta: header.meta(), path: path.into(), file: Arc::new(file), bytes })
}

/// Accepts exactly `{16 hex}-{16 hex}-{8 hex}.snapshot`. The check is strict because names also come from peers.
fn is_name(name: &str) -> bool {
    let Some(stem) = name.strip_suffix(COMPLETE) else { return false };
    let is_hex = |part: &str| part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let parts: Vec<&str> = stem.split('-').collect();
    parts.iter().map(|part| part.len()).eq([16, 16, 8]) && parts.iter().all(|part| is_hex(part))
}

/// Ignores poisoning, because a panic can't leave the guarded data inconsistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Lowers this thread's priority, as a best effort. Only on Linux, because elsewhere `nice` affects the whole process.
fn lower_priority() {
    if cfg!(target_os = "linux") {
        let _ = rustix::process::nice(NICENESS);
    }
}
