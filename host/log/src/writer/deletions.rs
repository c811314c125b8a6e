//! Deletes values that are no longer part of the log. Purged values are deleted gradually and without a sync, because a
//! lost deletion is simply repeated. Truncated values are deleted durably before anything else is written.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use super::{Writer, sled_error};
use raftlet_disk::failpoint;

/// The minimum number of purged values per deletion: about one sled leaf, which has to be rewritten anyway. More would
/// delay commits: deleting a hundred values of 64 KiB was measured at 8 ms.
const PURGE_VALUES: usize = 16;
/// Under load, purged values are deleted after this many commits, twice as many as those commits wrote, so that the
/// backlog shrinks. An idle writer deletes continuously.
pub(super) const COMMITS_PER_PURGE: u32 = 4;

impl Writer {
    pub(super) fn purge_when_idle(&mut self) -> io::Result<()> {
        self.purge_some(PURGE_VALUES)
    }

    pub(super) fn purge_under_load(&mut self) -> io::Result<()> {
        if self.commits_since_purge < COMMITS_PER_PURGE {
            return Ok(());
        }
        // Delete the full amount, even if it takes several writes. Otherwise the backlog could grow.
        let mut left = PURGE_VALUES.max(2 * self.pending.values_written());
        while left > 0 {
            let round = left.min(self.parts.deletions_max);
            self.purge_some(round)?;
            left = if self.disk.backlog { left - round } else { 0 };
        }
        Ok(())
    }

    /// Deletes some purged values. The deletion becomes durable with sled's next sync.
    fn purge_some(&mut self, values_max: usize) -> io::Result<()> {
        self.commits_since_purge = 0;
        self.pending.reset_values_written();
        if !self.disk.backlog {
            return Ok(());
        }
        let (oldest, more) = {
            let _guard = self.shared.backlog.tree()?;
            let (from, end) = (self.disk.oldest, self.disk.bounds.first);
            let count = values_max.min(self.parts.deletions_max);
            self.pending.remove(&self.disk.db, from, end, count).map_err(sled_error)?
        };
        failpoint!("log.purge-values", io);
        self.shared.metrics.values_purged.fetch_add(self.pending.removals() as u64, Relaxed);
        if !self.pending.is_empty() {
            let (write, _) = self.take();
            self.apply(write)?;
        }
        (self.disk.oldest, self.disk.backlog) = (oldest, more);
        Ok(())
    }

    /// Durably deletes all values after the last entry, so that they can't be mixed up with the entries that replace
    /// them.
    pub(super) fn delete_beyond(&mut self) -> io::Result<()> {
        loop {
            let any = {
                let _guard = self.shared.backlog.tree()?;
                let next = self.disk.bounds.next();
                self.pending.remove_beyond(&self.disk.db, next, self.parts.deletions_max).map_err(sled_error)?
            };
            if !any {
                return Ok(());
            }
            failpoint!("log.delete-beyond", io);
            let (write, _) = self.take();
            self.apply(write)?;
            self.sync_sled()?;
        }
    }
}
