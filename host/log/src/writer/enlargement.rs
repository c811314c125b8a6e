//! Replaces the small journal with a large one, once the log's feature level keeps older releases from opening it.
//!
//! sled is synced first, so that neither journal has a commit that is needed. After a crash, the log opens with either.

use std::{fs, io};

use super::Writer;
use crate::files::{Paths, sync_dir};
use crate::journal::{Journal, LARGE_LEVEL, Layout};
use raftlet_disk::failpoint;

impl Writer {
    /// Must be called between two commits.
    pub(super) fn enlarge_journal_if_due(&mut self) -> io::Result<()> {
        let layout = Layout::large(self.disk.segment_bytes);
        if self.disk.journal.layout == layout
            || self.keeps_small_journal
            || self.shared.marker.lock().level < LARGE_LEVEL
        {
            return Ok(());
        }
        let (paths, identity) = (Paths::new(&self.shared.dir), self.shared.marker.lock().identity.clone());
        if let Err(error) = Journal::create(&paths.journal_new, layout) {
            tracing::warn!("can't enlarge the log's journal, so writes are slower until the next start: {error}");
            drop(fs::remove_file(&paths.journal_new));
            self.keeps_small_journal = true;
            return Ok(());
        }
        self.sync_sled()?;
        failpoint!("log.enlarge-before-rename");
        fs::rename(&paths.journal_new, &paths.journal)?;
        failpoint!("log.enlarge-after-rename");
        sync_dir(&paths.dir)?;
        self.disk.journal = Journal::open(&paths.journal, layout, identity.as_bytes(), self.disk.sequence)?;
        Ok(())
    }
}
