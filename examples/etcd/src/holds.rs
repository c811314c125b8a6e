//! Snapshots in progress, for which compaction waits. Otherwise a deleted key could reappear in a snapshot, if its tombstone
//! were removed before it was written to the file. They are listed under the store key `y`.
//!
//! A hold ends with its snapshot, or at a deadline if the client has gone away.

use prost::Message;
use raftlet_machine::guest::{Context, Schedule, Store, StoreView};

use crate::write::Kv;
use crate::{compaction, schedule_at};

const TABLE: &[u8] = b"y";
/// The path of the deferred write that ends a hold. Its query string is the hold's ID.
pub const ENDED: &str = "/snapshot/ended";
/// The path of the steps of a compaction that has waited; its revision follows.
const WAITED: &str = "/compact/waited/";

#[derive(Clone, PartialEq, Message)]
pub struct Holds {
    /// No snapshot with a higher ID has begun.
    #[prost(uint64, tag = "1")]
    pub last_id: u64,
    #[prost(message, repeated, tag = "2")]
    holds: Vec<Hold>,
    /// The revisions of the compactions that wait.
    #[prost(int64, repeated, tag = "3")]
    waiting: Vec<i64>,
}

#[derive(Clone, PartialEq, Message)]
struct Hold {
    /// The number of the command that has begun the snapshot.
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    until_ms: u64,
}

impl Holds {
    /// Without those that have expired.
    pub fn load(ctx: &Context, store: &StoreView) -> Holds {
        let mut all = Holds::decode(&*store.get(TABLE).unwrap_or_default()).expect("it was written here");
        all.holds.retain(|hold| hold.until_ms > ctx.time_ms);
        all
    }

    fn save(&self, store: &mut Store) {
        store.set(TABLE, &self.encode_to_vec());
    }

    /// Makes compactions wait for at most this long. Returns the hold's ID.
    pub fn begin(ctx: &Context, store: &mut Store, timeout_ms: u64) -> u64 {
        let (mut all, id) = (Holds::load(ctx, store), ctx.command_number);
        all.holds.push(Hold { id, until_ms: ctx.time_ms + timeout_ms });
        Holds { last_id: id, ..all }.save(store);
        id
    }

    /// Ends a hold. After the last one, the compactions that have waited continue at once.
    pub fn end(ctx: &Context, store: &mut Store, id: &str) {
        let mut all = Holds::load(ctx, store);
        all.holds.retain(|hold| Ok(hold.id) != id.parse());
        if all.holds.is_empty() {
            for revision in all.waiting.drain(..) {
                Schedule::new(ctx, store).cancel(&format!("POST {WAITED}{revision}"));
                schedule_at(ctx, store, ctx.time_ms, &format!("{}/{revision}", compaction::PATH));
            }
        }
        all.save(store);
    }

    /// Drops the holds of a backup.
    pub fn clear(ctx: &Context, store: &mut Store) {
        Holds { last_id: ctx.command_number, ..Holds::default() }.save(store);
    }
}

impl Kv<'_> {
    /// Runs a step of a compaction, unless it has to wait for a snapshot, or belongs to the history from before an import.
    pub(crate) fn compact_if_free(&mut self, path: &str) {
        let revision = path.rsplit('/').next().and_then(|revision| revision.parse().ok());
        let (revision, mut all) = (revision.unwrap_or(self.meta.compacted), Holds::load(self.ctx, self.store));
        let was_waiting = all.waiting.contains(&revision);
        all.waiting.retain(|other| *other != revision);
        // It waits only once, or overlapping snapshots could stop it forever.
        if let Some(until_ms) = all.holds.iter().map(|hold| hold.until_ms).max().filter(|_| !path.starts_with(WAITED)) {
            all.waiting.push(revision);
            all.save(self.store);
            return schedule_at(self.ctx, self.store, until_ms, &format!("{WAITED}{revision}"));
        }
        if was_waiting {
            all.save(self.store);
        }
        if revision <= self.meta.compacted {
            self.compact_step(path);
        }
    }
}
