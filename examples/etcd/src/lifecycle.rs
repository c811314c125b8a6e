//! A new instance, and a restored one.
//!
//! After a restore, clients still hold revisions of writes that are gone. So the revision moves beyond all that can have been
//! issued, and everything before it counts as compacted, as after `etcdutl snapshot restore --bump-revision
//! --mark-compacted`. Watches end with the error that makes their clients list the keys again.

use prost::Message as _;
use raftlet_machine::guest::{Context, Level, Restore, Store, StoreView, log};

use crate::auth::{Caller, users};
use crate::history::Meta;
use crate::holds::Holds;
use crate::proto::pb;
use crate::write::Kv;

/// How far the revision moves if the clock doesn't bound it, because the clock was set back.
const REVISIONS_SKIPPED: i64 = 1 << 40;

/// Gives the instance an ID of its own.
pub fn create(ctx: &Context, store: &mut Store) {
    Meta { cluster_id: u64::from_le_bytes(ctx.random()), ..Meta::shared(store) }.share();
    Meta::flush(store);
}

/// The revision and the ID of the instance whose data is about to be replaced, and its users if it has authentication.
pub fn before_restore(store: &StoreView) -> Vec<u8> {
    let Meta { revision, restored, cluster_id, auth, .. } = Meta::load(store);
    let users = if auth { users::export(store).encode_to_vec() } else { Vec::new() };
    [&revision.max(restored).to_le_bytes()[..], &cluster_id.to_le_bytes(), &users].concat()
}

pub fn after_restore(ctx: &Context, restore: &Restore, store: &mut Store) {
    let mut kv = Kv::new(ctx, store, &Caller::Unrestricted);
    let mut live_revision = 0;
    if let [revision, cluster_id, ..] = restore.live.as_chunks().0 {
        // The ID belongs to the endpoint, so that a copy at another path has another one.
        (live_revision, kv.meta.cluster_id) = (i64::from_le_bytes(*revision), u64::from_le_bytes(*cluster_id));
        let users = pb::ImportAuth::decode(&restore.live[16..]).unwrap_or_default();
        // Otherwise the restore would give every client access to all keys.
        if users.enabled && !kv.meta.auth {
            kv.replace_users(users);
            log(Level::Warn, "the backup has authentication disabled, so the present users and roles were kept");
        }
    }
    let (floor, in_backup) = (restore.counter_floor as i64, kv.meta.revision.max(kv.meta.restored));
    let bound = if in_backup < floor { floor } else { in_backup + REVISIONS_SKIPPED };
    // A current watch continues at the live revision plus one, which has to be compacted.
    kv.meta.restored = bound.max(live_revision + 2);
    // An unfinished import needs its source's revisions, so it skips when it ends.
    if !kv.meta.importing {
        kv.skip_revisions();
    }
    kv.commit();
    Meta::flush(store);
}

impl Kv<'_> {
    /// Continues at the revision that a restore has chosen, unless that has been reached.
    pub(crate) fn skip_revisions(&mut self) {
        let revision = self.meta.restored;
        if revision <= self.meta.revision {
            return;
        }
        self.meta.revision = revision;
        self.compact(&pb::CompactionRequest { revision, physical: false }).expect("it is the latest revision");
        // Leases get their full TTL, as in etcd.
        self.meta.opened_ms = self.ctx.time_ms;
        users::raise_revision(self.store, self.ctx.command_number);
        Holds::clear(self.ctx, self.store);
    }
}
