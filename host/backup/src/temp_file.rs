//! Temporary files for incomplete backups and for downloaded or decrypted copies. None accumulates, however the process
//! exits: anonymous files vanish with it, and named ones are deleted by the next backup.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use tempfile::TempPath;

const SUFFIX: &str = ".partial";
/// The number of random characters before the suffix.
const RANDOM_CHARS: usize = 6;

#[derive(Debug)]
pub struct TempFile {
    file: File,
    /// `None` for an anonymous file, which disappears when it is closed.
    path: Option<TempPath>,
    /// The directory that contains the file.
    pub directory: PathBuf,
}

impl TempFile {
    /// Creates an anonymous file, for use within this process.
    pub fn anonymous(directory: &Path) -> io::Result<TempFile> {
        if !cfg!(target_os = "linux") {
            let (file, path) = tempfile::NamedTempFile::new_in(directory)?.into_parts();
            return Ok(TempFile { file, path: Some(path), directory: directory.to_owned() });
        }
        Ok(TempFile { file: tempfile::tempfile_in(directory)?, path: None, directory: directory.to_owned() })
    }

    /// Creates a file with the prefix `name` that [`Self::finish`] can rename, and deletes stale ones with that prefix.
    pub fn named(directory: &Path, name: &OsStr) -> io::Result<TempFile> {
        delete_stale(directory, name);
        loop {
            let temp_file =
                tempfile::Builder::new().prefix(name).suffix(SUFFIX).rand_bytes(RANDOM_CHARS).tempfile_in(directory)?;
            let (file, path) = temp_file.into_parts();
            // The lock marks the file as in use. On file systems without locks, stale files are never deleted.
            let _ = file.lock();
            // Another process may have deleted it as stale before it was locked.
            if file.metadata()?.nlink() > 0 {
                return Ok(TempFile { file, path: Some(path), directory: directory.to_owned() });
            }
        }
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// A path by which this process can open the file.
    pub fn path(&self) -> PathBuf {
        match &self.path {
            Some(path) => path.to_path_buf(),
            None => format!("/proc/self/fd/{}", self.file.as_raw_fd()).into(),
        }
    }

    /// Renames the file durably. `replace` allows overwriting an existing file.
    pub fn finish(self, path: &Path, replace: bool) -> io::Result<()> {
        let temp_file = self.path.ok_or_else(|| io::Error::other("an anonymous file can't be renamed"))?;
        self.file.sync_all()?;
        if replace { temp_file.persist(path) } else { temp_file.persist_noclobber(path) }.map_err(|e| e.error)?;
        let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(directory)?.sync_all()
    }
}

/// Deletes the unlocked temporary files of killed processes. Errors are ignored.
fn delete_stale(directory: &Path, name: &OsStr) {
    let is_temp_file = |path: &Path| {
        let middle = path.file_name()?.to_str()?.strip_prefix(name.to_str()?)?.strip_suffix(SUFFIX)?;
        (middle.len() == RANDOM_CHARS && fs::symlink_metadata(path).ok()?.is_file()).then_some(())
    };
    for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if is_temp_file(&path).is_none() {
            continue;
        }
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits();
        let Ok(file) = File::options().write(true).custom_flags(flags as i32).open(&path) else { continue };
        if file.try_lock().is_ok() {
            let _ = fs::remove_file(&path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<_> =
            fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn next_backup_deletes_stale_temp_files() {
        let dir = tempfile::tempdir().unwrap();
        let others = ["backup.partial", "backupabc123.snapshot", "backupabcd123.partial", "otherabc123.partial"];
        for name in others.iter().chain(&["backupabc123.partial"]) {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        let running = TempFile::named(dir.path(), "backup".as_ref()).unwrap();
        let next = TempFile::named(dir.path(), "backup".as_ref()).unwrap();
        assert!(!dir.path().join("backupabc123.partial").exists());
        assert!(running.path().exists() && others.iter().all(|name| dir.path().join(name).exists()));
        next.finish(&dir.path().join("a"), false).unwrap();
        assert!(running.finish(&dir.path().join("a"), false).is_err());
        assert_eq!(names(dir.path()), [&["a"], &others[..]].concat());
    }

    #[test]
    fn anonymous_file_has_no_directory_entry() {
        let dir = tempfile::tempdir().unwrap();
        let temp_file = TempFile::anonymous(dir.path()).unwrap();
        io::Write::write_all(&mut temp_file.file(), b"secret").unwrap();
        assert!(names(dir.path()).is_empty());
        assert_eq!(fs::read(temp_file.path()).unwrap(), b"secret");
    }
}
