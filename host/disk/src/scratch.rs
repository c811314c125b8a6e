//! Frees the space of large files gradually. On a file system that is mounted with `discard`, freeing gigabytes at once
//! stalls the log's syncs for longer than an election timeout.

use raftlet_platform::thread;
use std::fs::File;
use std::io;
use std::ops::Deref;

/// A file is truncated in steps of this size.
pub const FREE_BYTES: u64 = 4 << 20;

/// Truncates a file to nothing, in steps. Blocks.
pub fn truncate_gradually(file: &File) -> io::Result<()> {
    let mut left = file.metadata()?.len();
    while left > 0 {
        left = left.saturating_sub(FREE_BYTES);
        file.set_len(left)?;
        file.sync_data()?;
    }
    Ok(())
}

/// An unnamed temporary file that is truncated in the background when it is dropped. No memory map of it may outlive it.
pub struct ScratchFile(File);

impl From<File> for ScratchFile {
    fn from(file: File) -> Self {
        ScratchFile(file)
    }
}

impl Deref for ScratchFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        // After any error, closing the file frees the rest at once.
        if self.metadata().is_ok_and(|found| found.len() > FREE_BYTES)
            && let Ok(file) = self.try_clone()
        {
            drop(thread::spawn("scratch-free", move || drop(truncate_gradually(&file))));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn a_large_file_is_truncated_after_it_is_dropped() {
        let file = ScratchFile::from(tempfile::tempfile().unwrap());
        file.set_len(2 * FREE_BYTES + 1).unwrap();
        let (observer, started) = (file.try_clone().unwrap(), Instant::now());
        drop(file);
        while observer.metadata().unwrap().len() > 0 {
            assert!(started.elapsed() < Duration::from_secs(60), "it wasn't truncated");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}
