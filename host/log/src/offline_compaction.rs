//! Compacts a stopped node's log without opening the original, because each opening can make sled's file larger. The
//! whole directory is copied and compacted, and the result replaces the original only if it is smaller.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::files::{Paths, sync_dir};
use super::open::{self, OpenError};
use super::{LogOptions, SledLog, rewrite};

/// Returns false, without doing anything, if the disk has too little free space.
pub(super) fn rewrite(dir: &Path, options: &LogOptions) -> Result<bool, OpenError> {
    let io = |error| OpenError::Io { dir: dir.to_owned(), error };
    let _lock = SledLog::lock_dir(dir)?;
    let paths = Paths::new(dir);
    rewrite::recover(&paths).map_err(io)?;
    let disk = rustix::fs::statvfs(dir).map_err(|error| io(error.into()))?;
    // Allow for the copy, its compacted version, and as much again for other users of the disk.
    if disk.f_bavail.saturating_mul(disk.f_frsize) / 3 < file_bytes(&paths).map_err(io)? {
        return Ok(false);
    }
    let written = copy(&paths).map_err(io).and_then(|()| open::open(&paths.trial, options));
    let adopted = written.and_then(|opened| {
        open::drop_db(opened.start.db);
        adopt_if_smaller(&paths).map_err(io)
    });
    rewrite::recover(&paths).map_err(io)?;
    adopted.map(|()| true)
}

fn adopt_if_smaller(paths: &Paths) -> io::Result<()> {
    let trial = Paths::new(&paths.trial);
    rewrite::wait_until_released(&trial.db)?;
    if file_bytes(&trial)? < file_bytes(paths)? {
        for file in fs::read_dir(&trial.sled)? {
            File::open(file?.path())?.sync_all()?;
        }
        sync_dir(&trial.sled)?;
        fs::rename(&trial.sled, &paths.sled_new)?;
        rewrite::replace(paths)?;
    }
    Ok(())
}

fn file_bytes(paths: &Paths) -> io::Result<u64> {
    fs::metadata(&paths.db).map(|file| file.len())
}

fn copy(paths: &Paths) -> io::Result<()> {
    let to = &paths.trial;
    fs::create_dir(to)?;
    for file in fs::read_dir(&paths.dir)? {
        let file = file?;
        if file.file_type()?.is_file() {
            fs::copy(file.path(), to.join(file.file_name()))?;
        }
    }
    copy_all(&paths.sled, &to.join("sled"))
}

fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for file in fs::read_dir(from)? {
        let file = file?;
        let to = to.join(file.file_name());
        if file.file_type()?.is_dir() { copy_all(&file.path(), &to)? } else { fs::copy(file.path(), to).map(drop)? }
    }
    Ok(())
}
