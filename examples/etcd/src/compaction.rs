//! Compaction. The compacted revision takes effect immediately, so older revisions can no longer be read. Their data is
//! deleted later, in steps, so that other commands can run in between. No scan is needed: each change points to the
//! key's previous version.

use raftlet_machine::guest::KeyRange;

use crate::errors::{self, Failure};
use crate::history::{Pointer, Position};
use crate::keys::heads;
use crate::proto::pb;
use crate::schedule_at;
use crate::write::Kv;

/// The path of the scheduled request for the next step, followed by a slash and the revision. Earlier builds omitted
/// the revision.
pub const PATH: &str = "/compact";
/// The number of versions that one step processes.
const STEP: u32 = 4_000;
/// The delay before data is deleted. It lets watches receive recent changes with their previous values, and lets idle
/// watches advance.
const GRACE_MS: u64 = 5_000;

impl Kv<'_> {
    /// The call `Compact`.
    pub(crate) fn compact(&mut self, request: &pb::CompactionRequest) -> Result<pb::PlainResponse, Failure> {
        self.caller.ensure_admin()?;
        if request.revision <= self.meta.compacted {
            return Err(errors::COMPACTED);
        }
        if request.revision > self.meta.revision {
            return Err(errors::FUTURE_REVISION);
        }
        self.meta.compacted = request.revision;
        self.store.set(b"c", &request.revision.to_le_bytes());
        schedule_at(self.ctx, self.store, self.ctx.time_ms + GRACE_MS, &format!("{PATH}/{}", request.revision));
        Ok(self.plain())
    }

    /// Resumes after the previous step. For each change, deletes the key's previous version, and also the change itself
    /// if it is a tombstone.
    pub(crate) fn compact_step(&mut self, path: &str) {
        let revision = path.rsplit('/').next().and_then(|revision| revision.parse().ok());
        let revision = revision.unwrap_or(self.meta.compacted);
        let end = Position { revision: revision + 1, sub: 0 };
        if self.meta.removed >= end {
            return;
        }
        let range = KeyRange {
            start: Some(self.meta.removed.key().to_vec()),
            end: Some(end.key().to_vec()),
            descending: false,
        };
        let page = heads(self.store, &range, STEP);
        let Some(last) = page.last().map(|(at, _)| *at) else {
            // The next compaction begins with this revision's deletions: who watches from there must see them until then.
            self.meta.removed = Position { revision, sub: 0 };
            return;
        };
        for (at, version) in page {
            if let Some(before) = version.before() {
                self.store.delete(&before.key());
            }
            if version.is_deletion() && at.revision < revision {
                self.store.delete(&at.key());
                let deleted = [b"t", version.key()].concat();
                if self.store.get(&deleted).is_some_and(|bytes| Pointer::read(&bytes).at == at) {
                    self.store.delete(&deleted);
                }
            }
        }
        self.meta.removed = Position { sub: last.sub + 1, ..last };
        schedule_at(self.ctx, self.store, self.ctx.time_ms, path);
    }
}
