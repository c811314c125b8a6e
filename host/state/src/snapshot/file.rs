//! Writes and deletes snapshot files. A file is durable before it gets its final name. Both operations are paced, so
//! that they don't stall the log's syncs on the same disk. This file never interprets a snapshot's content.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::num::NonZeroU64;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::read::ReadError;
use super::space::{HasSpace, SpaceCheck};
use raftlet_disk::{failpoint, truncate_gradually};
use raftlet_platform::thread;

/// The suffix of a file that is still being written.
pub(super) const BUILDING: &str = ".building";
/// A file is synced after this many bytes, which bounds how long the log's own syncs have to wait.
const SYNC_BYTES: u64 = 1 << 20;
/// How often to check whether a deleted file still has readers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLLS_MAX: u32 = 60;

/// Writes a file atomically: it gets its name only when it is complete and durable.
pub(super) fn write_file<T>(
    path: &Path,
    write: impl FnOnce(PacedFile) -> Result<(PacedFile, T), ReadError>,
) -> Result<T, ReadError> {
    let mut building = path.as_os_str().to_owned();
    building.push(BUILDING);
    let building = PathBuf::from(building);
    let (_, written) = write_unnamed(&building, None, write)?;
    fs::rename(&building, path)?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    sync_dir(dir.unwrap_or(Path::new(".")))?;
    Ok(written)
}

/// Writes and syncs a file. Deletes it if that fails, or if the disk runs low on space.
pub(super) fn write_unnamed<T>(
    path: &Path,
    space: Option<Arc<SpaceCheck>>,
    write: impl FnOnce(PacedFile) -> Result<(PacedFile, T), ReadError>,
) -> Result<(File, T), ReadError> {
    let result = begin(path, space).map_err(ReadError::Io).and_then(write).and_then(|(out, written)| {
        let file = out.finish().map_err(ReadError::Io)?;
        Ok((file, written))
    });
    if result.is_err() {
        let _ = fs::remove_file(path);
    }
    result
}

fn begin(path: &Path, space: Option<Arc<SpaceCheck>>) -> io::Result<PacedFile> {
    failpoint!("snapshot.begin", io);
    let file = OpenOptions::new().create(true).truncate(true).read(true).write(true).open(path)?;
    Ok(PacedFile { file, space, written: 0, synced: 0 })
}

/// A file that is synced every [`SYNC_BYTES`] and dropped from the page cache, because it won't be read soon.
pub struct PacedFile {
    file: File,
    space: Option<Arc<SpaceCheck>>,
    written: u64,
    synced: u64,
}

impl PacedFile {
    /// For a temporary file, whose writes must not stall the log or fill the disk either.
    pub fn new(file: File, has_space: HasSpace) -> PacedFile {
        let space = SpaceCheck::default();
        space.install(has_space);
        PacedFile { file, space: Some(Arc::new(space)), written: 0, synced: 0 }
    }

    fn sync(&mut self) -> io::Result<()> {
        failpoint!("snapshot.before-sync", io);
        self.file.sync_data()?;
        if let Some(length) = NonZeroU64::new(self.written - self.synced) {
            // This is only a hint to the kernel.
            let _ = raftlet_disk::drop_page_cache(&self.file, self.synced, Some(length));
        }
        self.synced = self.written;
        self.space.as_ref().map_or(Ok(()), |space| space.check(SYNC_BYTES, true))
    }

    fn finish(mut self) -> io::Result<File> {
        self.sync()?;
        self.file.sync_all()?;
        Ok(self.file)
    }
}

impl Write for PacedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        failpoint!("snapshot.block", io);
        let written = self.file.write(bytes)?;
        self.written += written as u64;
        if self.written - self.synced >= SYNC_BYTES {
            self.sync()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// An unlinked file that is still open. Its space is freed all at once when the last descriptor is closed, or gradually
/// by [`Unlinked::free_when_unused`]. Holds None if the file could not be opened.
pub(super) struct Unlinked(Option<File>);

impl Unlinked {
    /// Opens the file and unlinks it.
    pub(super) fn new(path: &Path) -> io::Result<Unlinked> {
        let file = OpenOptions::new().read(true).write(true).open(path).ok();
        fs::remove_file(path)?;
        Ok(Unlinked(file))
    }

    /// Frees the file's space gradually once it has no other readers. If it still has one after a minute, it is just
    /// closed. Blocks.
    ///
    /// Sync the directory first, or a power failure could bring back the name of a truncated file.
    pub(super) fn free_when_unused(self) {
        for _ in 0..POLLS_MAX {
            // Sleep first, so that a reader that found the name just before the unlink has time to open the file.
            thread::sleep(POLL_INTERVAL);
            match self.free() {
                Ok(0) => {}
                Ok(_) => return,
                Err(e) => {
                    return tracing::warn!(
                        "can't free a deleted snapshot gradually, so log writes may stall briefly: {e}"
                    );
                }
            }
        }
    }

    /// Returns the number of bytes freed. Frees nothing if the file has another link or is open elsewhere, in any
    /// process, or if that can't be determined.
    pub(super) fn free(&self) -> io::Result<u64> {
        let Unlinked(Some(file)) = self else { return Ok(0) };
        let found = file.metadata()?;
        if found.nlink() > 0 || !is_open_once(file) {
            return Ok(0);
        }
        truncate_gradually(file)?;
        Ok(found.len())
    }
}

/// Runs `free` on a thread of low priority.
pub(super) fn free_gradually(free: impl FnOnce() + Send + 'static) {
    let thread = thread::spawn("snapshot-free", || {
        thread::lower_priority();
        free();
    });
    if let Err(e) = thread {
        tracing::debug!("can't free a deleted snapshot gradually: {e}");
    }
}

/// Whether only the caller has the file open, which is when the kernel grants a write lease. Returns false on network,
/// overlay and FUSE file systems, where the kernel doesn't see all users of a file.
#[cfg(target_os = "linux")]
fn is_open_once(file: &File) -> bool {
    /// From fcntl(2). The libc crate lacks this constant.
    const F_SETSIG: libc::c_int = 10;
    if !has_leases(file) {
        return false;
    }
    let fd = std::os::fd::AsRawFd::as_raw_fd(file);
    // SAFETY: these system calls use an open descriptor and take no pointers.
    unsafe {
        // Opening a leased file sends the holder SIGIO, which would kill this process. SIGURG is ignored by default.
        if libc::fcntl(fd, F_SETSIG, libc::SIGURG) != 0 || libc::fcntl(fd, libc::F_SETLEASE, libc::F_WRLCK) != 0 {
            return false;
        }
        libc::fcntl(fd, libc::F_SETLEASE, libc::F_UNLCK);
    }
    true
}

#[cfg(not(target_os = "linux"))]
fn is_open_once(_: &File) -> bool {
    false
}

/// Whether the file is on a local file system whose leases can be trusted.
#[cfg(target_os = "linux")]
fn has_leases(file: &File) -> bool {
    const LOCAL_FILE_SYSTEMS: [libc::c_long; 5] = [
        libc::EXT4_SUPER_MAGIC,
        libc::XFS_SUPER_MAGIC,
        libc::BTRFS_SUPER_MAGIC,
        libc::F2FS_SUPER_MAGIC,
        libc::TMPFS_MAGIC,
    ];
    rustix::fs::fstatfs(file).is_ok_and(|found| LOCAL_FILE_SYSTEMS.contains(&found.f_type))
}

pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::time::Instant;

    use super::*;

    const BYTES: usize = 2 * raftlet_disk::FREE_BYTES as usize + 1;

    fn create_file(dir: &Path) -> PathBuf {
        let path = dir.join("old");
        fs::write(&path, vec![7; BYTES]).unwrap();
        path
    }

    fn assert_intact(mut file: &File) {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes, vec![7; BYTES]);
    }

    /// Another test's child has this process's files until its exec.
    fn assert_freed(unlinked: &Unlinked) {
        let begun = Instant::now();
        while unlinked.free().unwrap() != BYTES as u64 {
            assert!(begun.elapsed() < Duration::from_secs(10), "somebody has the file");
            std::thread::yield_now();
        }
    }

    #[test]
    fn unlinked_file_space_is_freed() {
        let dir = tempfile::tempdir().unwrap();
        let path = create_file(dir.path());
        let unlinked = Unlinked::new(&path).unwrap();
        assert!(!path.exists());
        if !has_leases(unlinked.0.as_ref().unwrap()) {
            return println!("SKIPPED: the file system of {} has no leases", path.display());
        }
        assert_freed(&unlinked);
        assert_eq!(unlinked.0.unwrap().metadata().unwrap().len(), 0);
    }

    #[test]
    fn file_open_elsewhere_is_not_truncated() {
        let dir = tempfile::tempdir().unwrap();
        for writes in [false, true] {
            let path = create_file(dir.path());
            let reader = OpenOptions::new().read(true).write(writes).open(&path).unwrap();
            let unlinked = Unlinked::new(&path).unwrap();
            assert_eq!(unlinked.free().unwrap(), 0);
            assert_intact(&reader);
            drop(reader);
            if has_leases(unlinked.0.as_ref().unwrap()) {
                assert_freed(&unlinked);
            }
        }
    }

    /// `cp -l` is a way to keep one.
    #[test]
    fn hard_linked_file_is_not_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let path = create_file(dir.path());
        let other = dir.path().join("kept");
        fs::hard_link(&path, &other).unwrap();
        assert_eq!(Unlinked::new(&path).unwrap().free().unwrap(), 0);
        assert_intact(&File::open(&other).unwrap());
    }
}
