//! Feature level checks. A log entry raises the level, so all nodes change their behaviour at the same index.
//! `program/src/feature.rs` lists what each level enables.

use raftlet_program::Feature;
use raftlet_program::Rejection;

use crate::{ClusterState, EntryContext};

/// The `subject` of [`ClusterState::check_level`] for a module that needs a higher level.
pub const MODULE_IMPORTS: &str = "some functions that the module imports are";

impl EntryContext {
    pub fn has(&self, feature: Feature) -> bool {
        feature.is_enabled_at(self.level)
    }
}

impl ClusterState {
    pub fn has(&self, feature: Feature) -> bool {
        feature.is_enabled_at(self.level)
    }

    /// Checks that the cluster is at the `needed` feature level. `subject` begins the error message, for example "store
    /// quotas are".
    ///
    /// # Errors
    /// The cluster has to be upgraded first.
    pub fn check_level(&self, needed: u32, subject: &str) -> Result<(), Rejection> {
        check_level(self.level, needed, subject)
    }
}

/// See [`ClusterState::check_level`].
pub(crate) fn check_level(level: u32, needed: u32, subject: &str) -> Result<(), Rejection> {
    if needed <= level {
        return Ok(());
    }
    Err(format!(
        "{subject} only available at feature level {needed} or later, but this cluster is at level {level}; run \
         `raftlet cluster upgrade` first"
    )
    .into())
}
