//! Imports another etcd's data. The migration tool sends `BEGIN`, any number of `TAKE` steps, and then `OPEN` or
//! `GIVE_UP`. It resends a step while the response says `again`. Revisions, versions and leases are preserved.
//!
//! | position of a change | result |
//! |---|---|
//! | at or before the latest one stored | skipped as a duplicate, so retries are safe |
//! | the next revision, or a later position in the latest one | imported |
//! | a later revision | imported up to the compacted revision, where gaps are expected; otherwise rejected |
//!
//! The store key `i` has the source's cluster ID, and the revision at which the module was opened. Each is 0 if unknown.

use raftlet_machine::guest::{KeyRange, StoreView};

use crate::call::Call;
use crate::errors::{self, Failure};
use crate::history::{KEY_BYTES_MAX, Meta, Pointer, Position, Version};
use crate::keys::PAGE_BYTES;
use crate::proto::pb::{self, AlarmAction, ImportStep};
use crate::write::Kv;
use crate::{compaction, lease, retention, schedule_at, service};

/// The number of store entries that one request deletes. More could exceed a command's fuel.
const DELETES_PER_REQUEST: u32 = 20_000;

const ORIGIN: &[u8] = b"i";

fn origin(store: &StoreView) -> (u64, i64) {
    match store.get(ORIGIN).unwrap_or_default().as_chunks().0 {
        [source, opened] => (u64::from_le_bytes(*source), i64::from_le_bytes(*opened)),
        _ => (0, 0),
    }
}

pub fn take(kv: &mut Kv, call: &Call) -> Result<pb::ImportResponse, Failure> {
    if !service::is_operator(kv.ctx, call.request) {
        return Err(errors::PERMISSION_DENIED);
    }
    let request: pb::ImportRequest = call.message()?;
    let step = request.step();
    let again = match step {
        ImportStep::Begin => !kv.begin_import()?,
        ImportStep::GiveUp => kv.meta.importing && !kv.delete_all(),
        ImportStep::Take | ImportStep::Open => false,
    };
    if step != ImportStep::GiveUp && !again {
        kv.import(request)?;
    }
    if !again && matches!(step, ImportStep::Open | ImportStep::GiveUp) && kv.meta.importing {
        kv.meta.importing = false;
        kv.meta.opened_ms = kv.ctx.time_ms;
        if step == ImportStep::Open {
            kv.set_origin(origin(kv.store).0, kv.meta.revision);
        }
        kv.skip_revisions();
    }
    let (Meta { revision, importing, .. }, (source, opened)) = (kv.meta, origin(kv.store));
    Ok(pb::ImportResponse { revision, importing, again, source, opened })
}

impl Kv<'_> {
    fn set_origin(&mut self, source: u64, opened: i64) {
        self.store.set(ORIGIN, &[source.to_le_bytes(), opened.to_le_bytes()].concat());
    }

    /// Returns false if there is still data to delete.
    fn begin_import(&mut self) -> Result<bool, Failure> {
        let is_used = [b"k", b"u"].iter().any(|table| self.store.count(&KeyRange::prefix(*table)) > 0);
        if is_used && !self.meta.importing {
            let text = "etcdserver: there are keys or users already: delete them first, or import into a new module";
            return Err(Failure::rule(text.into()));
        }
        Ok(self.delete_all())
    }

    /// Deletes everything, or as much as one request can. The revision is 0 until that is complete. The history is
    /// deleted last, because the rest points to it.
    fn delete_all(&mut self) -> bool {
        let mut left = DELETES_PER_REQUEST;
        let Meta { retention_scheduled, cluster_id, .. } = self.meta;
        // After a restore during an import, the jump of the revision is still due.
        let restored = if self.meta.importing { self.meta.restored } else { 0 };
        self.meta = Meta { revision: 0, importing: true, retention_scheduled, cluster_id, restored, ..Meta::NEW };
        // All but `m`.
        for (start, end) in [("", "h"), ("i", "m"), ("n", "{"), ("h", "i")] {
            let mut range = KeyRange { start: Some(start.into()), end: Some(end.into()), descending: false };
            let page = self.store.scan_heads(&range, left, PAGE_BYTES, 0);
            let Some(last) = page.last() else { continue };
            let rest = range.clone().after(&last.key);
            range.end.clone_from(&rest.start);
            self.store.delete_range(&range);
            left -= page.len() as u32;
            if left == 0 || self.store.count(&rest) > 0 {
                return false;
            }
        }
        self.meta.revision = Meta::NEW.revision;
        retention::mark_new(self.store);
        true
    }

    fn import(&mut self, request: pb::ImportRequest) -> Result<(), Failure> {
        let has_nothing = request == pb::ImportRequest { step: request.step, ..Default::default() };
        // Somebody asks how far it is, or repeats the last step.
        if has_nothing && (request.step() == ImportStep::Take || !self.meta.importing) {
            return Ok(());
        }
        if !self.meta.importing || self.meta.revision == 0 {
            return Err(Failure::rule("etcdserver: no import has begun: send the step BEGIN until it is over".into()));
        }
        if request.compacted > self.meta.compacted.max(0) {
            self.meta.compacted = request.compacted;
            self.store.set(b"c", &request.compacted.to_le_bytes());
        }
        if request.source != 0 {
            self.set_origin(request.source, 0);
        }
        if !request.changes.is_empty() && !self.meta.retention_scheduled {
            self.schedule_retention_check();
        }
        self.take_changes(request.changes)?;
        self.meta.revision = self.meta.revision.max(request.revision);
        for pb::ImportLease { id, ttl } in request.leases {
            lease::import(self, id, ttl);
        }
        if let Some(auth) = request.auth {
            self.replace_users(auth);
        }
        if !request.alarms.is_empty() {
            self.replace_alarms(request.alarms)?;
        }
        // It goes through all that there is up to its revision, once.
        let Meta { compacted, revision, removed, .. } = self.meta;
        if compacted <= revision && removed < (Position { revision: compacted, sub: 0 }) {
            schedule_at(self.ctx, self.store, self.ctx.time_ms, &format!("{}/{compacted}", compaction::PATH));
        }
        Ok(())
    }

    fn take_changes(&mut self, changes: Vec<pb::ImportChange>) -> Result<(), Failure> {
        let newest = self.store.scan_heads(&KeyRange::prefix(b"h").reversed(), 1, PAGE_BYTES, 0).pop();
        let mut newest = newest.map_or(Position::default(), |entry| Position::of_key(&entry.key));
        for pb::ImportChange { kv, deleted, sub } in changes {
            let kv = kv.unwrap_or_default();
            let at = Position { revision: kv.mod_revision, sub: sub.try_into().map_err(|_| errors::UNREADABLE)? };
            let Meta { revision, compacted, .. } = self.meta;
            // Where the newest revision was compacted, no place of it is known.
            if at <= newest || at.revision == revision && newest.revision < revision && revision <= compacted {
                continue;
            }
            let is_next = at.revision > revision && at.revision <= revision.max(compacted) + 1;
            if !is_next && (at.revision != revision || revision != newest.revision) {
                let text = format!("etcdserver: revision {} can't follow {revision}: changes are missing", at.revision);
                return Err(Failure::rule(text));
            }
            self.replay_change(at, deleted, kv)?;
            self.meta.revision = at.revision;
            newest = at;
        }
        Ok(())
    }

    /// Replays a change from the source cluster.
    fn replay_change(&mut self, at: Position, is_deletion: bool, change: pb::KeyValue) -> Result<(), Failure> {
        let pb::KeyValue { key, value, create_revision: created, version, lease, .. } = change;
        if key.is_empty() || key.len() > KEY_BYTES_MAX || version < 1 && !is_deletion {
            let (revision, bytes) = (at.revision, key.len());
            let text = format!("etcdserver: a key of revision {revision} has {bytes} bytes: 1 to {KEY_BYTES_MAX} fit");
            return Err(Failure::rule(text));
        }
        let before = self.view().newest(&key);
        let last = before.map_or_else(|| self.take_deletion(&key), |before| before.at);
        let pointer_key = [b"k", &*key].concat();
        let pointer = if is_deletion {
            let deletion = Pointer { at, created: 0, version: 0, lease: 0 };
            self.store.delete(&pointer_key);
            self.store.set(&[b"t", &*key].concat(), &deletion.bytes());
            deletion
        } else {
            let pointer = Pointer { at, created, version, lease };
            self.store.set(&pointer_key, &pointer.bytes());
            pointer
        };
        self.store.set(&at.key(), &Version::write(&pointer, last, &key, &value));
        let old_lease = before.map_or(0, |before| before.lease);
        if old_lease != pointer.lease {
            lease::attach(self.store, &key, old_lease, pointer.lease);
        }
        Ok(())
    }

    /// Alarms of type `NONE` are ignored, so that the sender can use one to clear all alarms.
    fn replace_alarms(&mut self, alarms: Vec<pb::AlarmMember>) -> Result<(), Failure> {
        let old = self.alarm(&pb::AlarmRequest::default())?.alarms.into_iter();
        let new = alarms.into_iter().map(|alarm| (alarm, AlarmAction::Activate));
        for (pb::AlarmMember { member_id, alarm }, action) in old.map(|old| (old, AlarmAction::Deactivate)).chain(new) {
            self.alarm(&pb::AlarmRequest { action: action.into(), member_id, alarm })?;
        }
        Ok(())
    }
}
