//! A node's `snapshots/` directory: which snapshots are kept, how new ones are added, and how damaged ones are handled.
//! A file gets its final name only when it is complete and durable. `raft/src/snapshots/compaction.rs` decides when to
//! take a snapshot.
//!
//! ```text
//! {term:016x}-{index:016x}-{id:08x}.snapshot   complete; the two newest are kept
//! {term:016x}-{index:016x}-{id:08x}.parts/     its parts, if it has any; deleted at the next start if it is gone
//! NAME.building                                 being written; deleted at the next start
//! NAME.partial                                  being fetched; at most one, kept for the next attempt
//! damaged-NAME                                  no longer used; kept for inspection
//! ```

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::file::{BUILDING, Unlinked, free_gradually, sync_dir, write_unnamed};
use super::load::LoadedSnapshot;
use super::pace::Pace;
use super::parts::{self, StoredSnapshot};
use super::read::ReadError;
use super::space::{HasSpace, SpaceCheck};
use super::write::Data;
use super::write_parts::{KnownDigests, Plan};
use super::{Header, SnapshotError, file_name};
use crate::ConsistentState;
use raftlet_disk::{create_durably, failpoint};
use raftlet_entry::{LogId, SnapshotFile};
use raftlet_platform::thread;
use raftlet_program::Rejection;

const DIR: &str = "snapshots";
const COMPLETE: &str = ".snapshot";
const PARTIAL: &str = ".partial";
const DAMAGED: &str = "damaged-";
/// The number of snapshots to keep. The log is purged only up to the oldest one, so the state can be rebuilt from any
/// of them.
const RETAINED_SNAPSHOTS: usize = 2;
/// A larger fallback snapshot is verified in the background, so that it doesn't delay the start.
const VERIFIED_AT_START_BYTES_MAX: u64 = 64 << 20;

/// The snapshot directory.
#[derive(Debug)]
pub struct Snapshots {
    dir: PathBuf,
    /// Newest first.
    retained: Mutex<Vec<RetainedSnapshot>>,
    /// Held while a snapshot is written: one at a time.
    building: Mutex<()>,
    known: Mutex<KnownDigests>,
    /// The names of the files that were found damaged since the directory was opened, and the reasons.
    damaged: Mutex<Vec<(String, String)>>,
    /// The content of the newest snapshot, cached from startup until the first [`Snapshots::load`].
    loaded: Mutex<Option<(PathBuf, LoadedSnapshot)>>,
    space: Arc<SpaceCheck>,
}

#[derive(Debug, Clone)]
struct RetainedSnapshot {
    file: SnapshotFile,
    stored: Arc<StoredSnapshot>,
}

impl RetainedSnapshot {
    fn new(stored: StoredSnapshot, path: PathBuf) -> RetainedSnapshot {
        let stored = Arc::new(stored);
        RetainedSnapshot {
            file: SnapshotFile { meta: stored.header.meta(), path, file: stored.clone(), bytes: stored.bytes() },
            stored,
        }
    }

    fn last(&self) -> LogId {
        self.stored.header.last
    }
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
        create(&dir).map_err(io)?;
        let mut names = Vec::new();
        for file in fs::read_dir(&dir).map_err(io)? {
            let name = file.map_err(io)?.file_name().to_string_lossy().into_owned();
            if name.ends_with(BUILDING) {
                fs::remove_file(dir.join(&name)).map_err(io)?;
            } else if is_orphan(&dir, &name) {
                match fs::remove_dir_all(dir.join(&name)) {
                    // An earlier `Snapshots` of this process may still be deleting them.
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io(error)),
                    _ => {}
                }
            } else if is_name(&name) {
                names.push(name);
            }
        }
        let snapshots = Arc::new(Snapshots {
            dir: dir.clone(),
            retained: Mutex::default(),
            building: Mutex::default(),
            known: Mutex::default(),
            damaged: Mutex::default(),
            loaded: Mutex::default(),
            space: Arc::default(),
        });
        // Term and index come first in a name, both of fixed length.
        names.sort_unstable_by(|a, b| b.cmp(a));
        for name in names {
            let path = dir.join(&name);
            if snapshots.retained.lock().len() == RETAINED_SNAPSHOTS {
                fs::remove_file(&path).map_err(io)?;
                drop(fs::remove_dir_all(path.with_extension(parts::EXTENSION)));
                continue;
            }
            match snapshots.read(&path, &name).map_err(|e| e.at(&path)) {
                Ok(retained) => snapshots.retained.lock().push(retained),
                Err(SnapshotError::Damaged { reason, .. }) => snapshots.rename_damaged(&name, &reason).map_err(io)?,
                Err(e) => return Err(e),
            }
        }
        let older = snapshots.retained.lock().get(1).cloned();
        if let Some(older) = older.filter(|older| older.file.bytes > VERIFIED_AT_START_BYTES_MAX) {
            let snapshots = snapshots.clone();
            thread::spawn("snapshot-check", move || snapshots.check(&older)).map_err(io)?;
        }
        Ok(snapshots)
    }

    /// Verifies a snapshot at low priority, and sets it aside if it is damaged.
    fn check(&self, RetainedSnapshot { file, stored }: &RetainedSnapshot) {
        thread::lower_priority();
        let result =
            match stored.files().try_for_each(|file| stored.verify_checksums(file)).map_err(|e| e.at(&file.path)) {
                _ if stored.is_deleted.get().is_some() => Ok(()),
                Err(SnapshotError::Damaged { reason, .. }) => {
                    self.mark_damaged(file, &reason).map_err(|e| e.to_string())
                }
                other => other.map_err(|e| e.to_string()),
            };
        if let Err(reason) = result {
            tracing::warn!("can't verify the snapshot {}: {reason}", file.path.display());
        }
    }

    /// Installs the free-space check that runs before and while a snapshot is written. Call it only once.
    pub fn set_space_check(&self, has_space: HasSpace) {
        self.space.install(has_space);
    }

    /// Checks that the disk has space for this many more bytes.
    ///
    /// # Errors
    /// `StorageFull`, with the reason.
    pub fn check_space(&self, bytes: u64) -> io::Result<()> {
        self.space.check(bytes, false)
    }

    /// Newest first, at most two. The newest is verified.
    pub fn retained(&self) -> Vec<SnapshotFile> {
        self.retained.lock().iter().map(|retained| retained.file.clone()).collect()
    }

    /// A quick check, without reading them, that no file of a kept snapshot is missing or truncated. Blocks.
    ///
    /// # Errors
    /// Names the first such file.
    pub fn check_lengths(&self, file: &SnapshotFile) -> Result<(), Rejection> {
        let retained = self.retained.lock().iter().find(|retained| retained.file.path == file.path).cloned();
        retained.map_or(Ok(()), |retained| Ok(retained.stored.check_lengths(&file.path)?))
    }

    /// Checks for a gap between the newest snapshot and the log, which was purged up to `purged`. Call it before Raft
    /// starts, which would otherwise begin with an empty state.
    pub fn gap(&self, purged: Option<u64>) -> Option<Gap> {
        let purged = purged?;
        let snapshot = self.retained.lock().first().map(|retained| retained.last().index);
        if snapshot.is_some_and(|index| index >= purged) {
            return None;
        }
        let dir = self.dir.display();
        let has = match snapshot {
            Some(index) => format!("the newest usable snapshot in {dir} ends at entry {index}"),
            None => format!("there is no usable snapshot in {dir}"),
        };
        let damaged: Vec<String> = self
            .damaged
            .lock()
            .iter()
            .map(|(name, reason)| {
                format!("{} is damaged: {reason}", self.dir.join(format!("{DAMAGED}{name}")).display())
            })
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
        let _one_at_a_time = self.building.lock();
        let Some(mut header) = Header::of(state) else {
            let error = io::Error::new(io::ErrorKind::InvalidInput, "can't take a snapshot of an empty state");
            return Err(SnapshotError::Io { path: self.dir.clone(), error });
        };
        let retained = self.retained.lock().clone();
        if let Some(same) =
            retained.iter().find(|retained| retained.last() == header.last && Some(&*retained.file.path) != damaged)
        {
            return Ok(same.file.clone());
        }
        let name = file_name(header.last, header.id);
        let (building, directory) =
            (self.dir.join(format!("{name}{BUILDING}")), self.dir.join(&name).with_extension(parts::EXTENSION));
        let data = Data::of(state);
        let replaces_older = <&[RetainedSnapshot; RETAINED_SNAPSHOTS]>::try_from(&retained[..])
            .ok()
            .filter(|[newer, _]| newer.last() < header.last);
        let plan = Plan::new(
            &header,
            &data,
            &self.known.lock(),
            replaces_older.map(|both| both.each_ref().map(|retained| &*retained.stored)),
        );
        // A snapshot is due when the log has grown by the size of the last one, so it is rarely more than twice as large. That
        // doesn't hold after the first snapshot, which may have been taken early.
        let bytes_max = if let [last, _] = &retained[..] { 2 * last.file.bytes } else { u64::MAX };
        let write = || {
            self.space.check(plan.plain_bytes().min(bytes_max), true).map_err(ReadError::Io)?;
            // It may have been deleted while the node ran.
            create(&self.dir).map_err(ReadError::Io)?;
            let mut pace = Pace::yielding();
            if !plan.is_empty() {
                header.parts = plan.write(&directory, &self.space, &mut pace)?;
            }
            let write = |out| data.write(out, header, &mut pace).map_err(ReadError::Io);
            let (file, _) = write_unnamed(&building, Some(self.space.clone()), write)?;
            StoredSnapshot::of(file, Some(directory.clone()))
        };
        let stored = write().inspect_err(|_| drop(fs::remove_dir_all(&directory))).map_err(|e| e.at(&building))?;
        let path = self.name_durably(&building, &name).map_err(|error| SnapshotError::Io { path: building, error })?;
        *self.known.lock() = KnownDigests::of(&stored.header, &data.stores);
        drop(retained);
        self.keep(RetainedSnapshot::new(stored, path))
    }

    /// Runs [`Snapshots::build`] on a thread of its own. The state is dropped there too, which can take a while.
    pub async fn build_in_background(
        self: &Arc<Self>,
        state: Arc<ConsistentState>,
    ) -> Result<SnapshotFile, SnapshotError> {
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
            let _ = tx.send(snapshots.build_unless(&state, damaged.as_deref()));
            thread::lower_priority();
        };
        let io = |error| SnapshotError::Io { path: self.dir.clone(), error };
        thread::spawn("snapshot", build).map_err(io)?;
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
        // A peer may send back a snapshot that this node has. With another file under its name, the parts wouldn't be found.
        if let Some(same) = self.retained().into_iter().find(|retained| {
            retained.path == self.dir.join(&name) && retained.path.with_extension(parts::EXTENSION).is_dir()
        }) {
            return fs::remove_file(&partial).map(|()| same).map_err(io);
        }
        let check = || {
            let stored = StoredSnapshot::of(file.try_clone()?, None)?;
            stored.verify()?;
            check_name(&stored.header, &name).map(|()| stored)
        };
        let checked = check().map_err(|e| e.at(&partial));
        if let Err(SnapshotError::Damaged { .. }) = &checked {
            fs::remove_file(&partial).map_err(io)?;
        }
        let stored = checked?;
        if let Err(error) = synced(&file) {
            // After a failed sync the kernel drops the dirty pages, so a second sync would falsely succeed.
            fs::remove_file(&partial).map_err(io)?;
            return Err(io(error));
        }
        let path = self.name_durably(&partial, &name).map_err(io)?;
        self.keep(RetainedSnapshot::new(stored, path))
    }

    /// Renames a kept snapshot to `damaged-NAME`: it isn't used any more.
    pub fn mark_damaged(&self, file: &SnapshotFile, reason: &str) -> io::Result<()> {
        let Some(name) = file.path.file_name().map(|name| name.to_string_lossy().into_owned()) else { return Ok(()) };
        self.retained.lock().retain(|retained| retained.file.path != file.path);
        self.rename_damaged(&name, reason)
    }

    /// Loads a snapshot into memory, and verifies it while reading. Blocks.
    pub fn load(&self, file: &SnapshotFile) -> Result<LoadedSnapshot, SnapshotError> {
        let cached = self.loaded.lock().take().filter(|(path, _)| *path == file.path);
        let loaded = match cached {
            Some((_, loaded)) => loaded,
            None => StoredSnapshot::joined(file).and_then(|stored| stored.load()).map_err(|e| e.at(&file.path))?,
        };
        *self.known.lock() = KnownDigests::of(&loaded.header, &loaded.stores);
        Ok(loaded)
    }

    /// Opens a snapshot at startup. The newest is verified, and its content cached for [`Snapshots::load`].
    fn read(&self, path: &Path, name: &str) -> Result<RetainedSnapshot, ReadError> {
        let stored = StoredSnapshot::open(path)?;
        check_name(&stored.header, name)?;
        if self.retained.lock().is_empty() {
            *self.loaded.lock() = Some((path.into(), stored.load()?));
        } else if stored.bytes() <= VERIFIED_AT_START_BYTES_MAX {
            stored.files().try_for_each(|file| stored.verify_checksums(file))?;
        }
        Ok(RetainedSnapshot::new(stored, path.into()))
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
    fn keep(&self, new: RetainedSnapshot) -> Result<SnapshotFile, SnapshotError> {
        failpoint!("snapshot.before-delete");
        let (mut retained, file) = (self.retained.lock(), new.file.clone());
        let at = retained.partition_point(|other| other.last() > new.last());
        retained.insert(at, new);
        let count = retained.len().min(RETAINED_SNAPSHOTS);
        let mut superfluous = retained.split_off(count);
        // Two snapshots of the same entry count as one, so that an older fallback is kept.
        if let [first, second] = retained.as_slice()
            && first.last() == second.last()
        {
            let replaced = retained.remove(1);
            let older = (!superfluous.is_empty()).then(|| superfluous.remove(0));
            retained.extend(older);
            superfluous.push(replaced);
        }
        let obsolete = superfluous.iter().any(|other| other.file.path == file.path);
        drop(retained);
        self.delete(superfluous);
        if obsolete { Err(SnapshotError::Obsolete { path: file.path }) } else { Ok(file) }
    }

    /// Deletes snapshots. Current readers are not affected, because they have the file open, and the next start deletes
    /// any leftovers. The space is freed at once if the disk is nearly full, and otherwise gradually.
    fn delete(&self, superfluous: Vec<RetainedSnapshot>) {
        let mut unlinked = Vec::new();
        for other in superfluous {
            match Unlinked::new(&other.file.path) {
                Ok(file) => unlinked.push((file, other)),
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => tracing::warn!(
                    "can't delete the old snapshot {}: {e}; the next start will try again",
                    other.file.path.display()
                ),
            }
        }
        if unlinked.is_empty() {
            return;
        }
        // Otherwise a power failure could bring back a snapshot without its content.
        let synced =
            sync_dir(&self.dir).inspect_err(|e| tracing::warn!("can't sync the directory {}: {e}", self.dir.display()));
        let is_gradual = self.check_space(unlinked.iter().map(|(_, other)| other.file.bytes).sum()).is_ok();
        if synced.is_ok() {
            unlinked.iter().for_each(|(_, other)| _ = other.stored.is_deleted.set(is_gradual));
        }
        let unlinked: Vec<_> = unlinked.into_iter().map(|(file, _)| file).collect();
        if is_gradual && synced.is_ok() {
            free_gradually(|| unlinked.into_iter().for_each(Unlinked::free_when_unused));
        }
    }

    fn rename_damaged(&self, name: &str, reason: &str) -> io::Result<()> {
        let damaged_path = self.dir.join(format!("{DAMAGED}{name}"));
        match fs::rename(self.dir.join(name), &damaged_path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            renamed => renamed?,
        }
        // Most snapshots have no parts.
        drop(fs::rename(
            self.dir.join(name).with_extension(parts::EXTENSION),
            damaged_path.with_extension(parts::EXTENSION),
        ));
        sync_dir(&self.dir)?;
        tracing::warn!(
            "a snapshot is damaged: {reason}; it was renamed to {} and is no longer used",
            damaged_path.display()
        );
        self.damaged.lock().push((name.into(), reason.into()));
        Ok(())
    }
}

fn create(dir: &Path) -> io::Result<()> {
    if dir.exists() { Ok(()) } else { create_durably(dir) }
}

fn adopting() -> io::Result<()> {
    failpoint!("snapshot.adopt", io);
    Ok(())
}

fn synced(file: &File) -> io::Result<()> {
    failpoint!("snapshot.adopt-sync", io);
    file.sync_all()
}

fn check_name(header: &Header, name: &str) -> Result<(), ReadError> {
    let expected = file_name(header.last, header.id);
    if expected == name {
        return Ok(());
    }
    Err(ReadError::Damaged(format!("the file name does not match its content, which is {expected}")))
}

/// Whether these are the parts of a snapshot that was deleted, or never finished.
fn is_orphan(dir: &Path, name: &str) -> bool {
    let main = name
        .strip_suffix(parts::EXTENSION)
        .and_then(|stem| stem.strip_suffix('.'))
        .map(|stem| format!("{stem}{COMPLETE}"));
    main.is_some_and(|main| is_name(&main) && !dir.join(main).exists())
}

/// Accepts exactly `{16 hex}-{16 hex}-{8 hex}.snapshot`. The check is strict because names also come from peers.
fn is_name(name: &str) -> bool {
    let Some(stem) = name.strip_suffix(COMPLETE) else { return false };
    let is_hex = |part: &str| part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let parts: Vec<&str> = stem.split('-').collect();
    parts.iter().map(|part| part.len()).eq([16, 16, 8]) && parts.iter().all(|part| is_hex(part))
}
