//! Puts and deletes. All changes of one command share a revision, which becomes current only on commit.

use raftlet_machine::guest::{Context, Store};

use crate::auth::Caller;
use crate::errors::{self, Failure};
use crate::history::{KEY_BYTES_MAX, Meta, Pointer, Position, Version};
use crate::keys::{Keys, View};
use crate::lease;
use crate::proto::pb;

/// A command's read-write view of the keys.
pub struct Kv<'a> {
    pub(crate) ctx: &'a Context,
    pub(crate) store: &'a mut Store,
    pub(crate) meta: Meta,
    pub(crate) caller: &'a Caller,
    changes: u32,
}

impl<'a> Kv<'a> {
    pub(crate) fn new(ctx: &'a Context, store: &'a mut Store, caller: &'a Caller) -> Self {
        let meta = Meta::shared(store);
        Kv { ctx, store, meta, caller, changes: 0 }
    }

    /// Returns a view that includes the changes so far.
    pub(crate) fn view(&self) -> View<'_> {
        let revision = self.meta.revision + i64::from(self.changes > 0);
        let meta = Meta { revision, ..self.meta };
        View { ctx: self.ctx, store: self.store, meta, caller: self.caller, member: 0 }
    }

    pub(crate) fn header(&self) -> Option<pb::ResponseHeader> {
        self.view().header()
    }

    pub(crate) fn plain(&self) -> pb::PlainResponse {
        pb::PlainResponse { header: self.header() }
    }

    /// Returns this command's changes so far, in order.
    pub(crate) fn changed(&self) -> impl Iterator<Item = Version> {
        let revision = self.meta.revision + 1;
        (0..self.changes).map(move |sub| self.view().version(Position { revision, sub }).expect("it was just written"))
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.changes > 0
    }

    /// Commits the changes.
    pub(crate) fn commit(mut self) {
        if self.changes > 0 && !self.meta.retention_scheduled {
            self.schedule_retention_check();
        }
        self.view().meta.share();
    }

    /// Rolls back the changes.
    pub(crate) fn undo(self) {
        self.store.rollback();
    }

    /// The call `Put`.
    pub(crate) fn put(&mut self, request: pb::PutRequest) -> Result<pb::PutResponse, Failure> {
        check_put(&request)?;
        self.meta.ensure_not_corrupt()?;
        self.meta.ensure_space(self.ctx)?;
        self.may_put(&request)?;
        let before = self.check_put_now(&request)?;
        let reply = self.write(request, before);
        Ok(pb::PutResponse { header: self.header(), ..reply })
    }

    pub(crate) fn may_put(&self, request: &pb::PutRequest) -> Result<(), Failure> {
        self.caller.may_write(&request.key, b"")?;
        if request.lease != 0 {
            lease::may_change(self, request.lease)?;
        }
        if request.prev_kv { self.caller.may_read(&request.key, b"") } else { Ok(()) }
    }

    /// The validation that depends on the state: the lease must exist, and so must the key if the request reuses its
    /// value or lease.
    pub(crate) fn check_put_now(&self, request: &pb::PutRequest) -> Result<Option<Pointer>, Failure> {
        if request.lease != 0 && !lease::exists(self.store, request.lease) {
            return Err(errors::LEASE_NOT_FOUND);
        }
        let before = self.view().newest(&request.key);
        if (request.ignore_value || request.ignore_lease) && before.is_none() {
            return Err(errors::KEY_NOT_FOUND);
        }
        Ok(before)
    }

    fn next(&mut self) -> Position {
        let at = Position { revision: self.meta.revision + 1, sub: self.changes };
        self.changes += 1;
        at
    }

    /// Writes a key whose newest version is `before`.
    pub(crate) fn write(&mut self, request: pb::PutRequest, before: Option<Pointer>) -> pb::PutResponse {
        let pb::PutRequest { key, mut value, mut lease, prev_kv, ignore_value, ignore_lease } = request;
        let previous = before.filter(|_| prev_kv || ignore_value);
        let previous = previous.map(|before| self.view().version(before.at).expect("it is the newest").pair());
        if let (true, Some(previous)) = (ignore_value, &previous) {
            value.clone_from(&previous.value);
        }
        if let (true, Some(before)) = (ignore_lease, before) {
            lease = before.lease;
        }
        let at = self.next();
        let (created, version, last) = match before {
            Some(before) => (before.created, before.version + 1, before.at),
            None => (at.revision, 1, self.take_deletion(&key)),
        };
        let pointer = Pointer { at, created, version, lease };
        self.store.set(&at.key(), &Version::write(&pointer, last, &key, &value));
        self.store.set(&[b"k", &*key].concat(), &pointer.bytes());
        let old_lease = before.map_or(0, |before| before.lease);
        if old_lease != lease {
            lease::attach(self.store, &key, old_lease, lease);
        }
        pb::PutResponse { header: None, prev_kv: previous.filter(|_| prev_kv) }
    }

    /// Removes the tombstone of a key that is being recreated, and returns its position.
    pub(crate) fn take_deletion(&mut self, key: &[u8]) -> Position {
        let deleted = [b"t", key].concat();
        let Some(bytes) = self.store.get(&deleted) else { return Position::default() };
        self.store.delete(&deleted);
        Pointer::read(&bytes).at
    }

    /// The call `DeleteRange`.
    pub(crate) fn delete_range(
        &mut self,
        request: &pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Failure> {
        if request.key.is_empty() {
            return Err(errors::EMPTY_KEY);
        }
        self.meta.ensure_not_corrupt()?;
        self.may_delete(request)?;
        let reply = self.remove_range(request);
        Ok(pb::DeleteRangeResponse { header: self.header(), ..reply })
    }

    pub(crate) fn may_delete(&self, request: &pb::DeleteRangeRequest) -> Result<(), Failure> {
        self.caller.may_write(&request.key, &request.range_end)?;
        if request.prev_kv { self.caller.may_read(&request.key, &request.range_end) } else { Ok(()) }
    }

    pub(crate) fn remove_range(&mut self, request: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let keys = Keys::of(&request.key, &request.range_end);
        let mut found = Vec::new();
        self.view().pointers(b'k', &keys, |key, pointer| {
            found.push((key.to_vec(), pointer));
            true
        });
        let mut prev_kvs = Vec::new();
        for (key, before) in &found {
            if request.prev_kv {
                prev_kvs.push(self.view().version(before.at).expect("it is the newest").pair());
            }
            self.remove(key, before);
        }
        pb::DeleteRangeResponse { header: None, deleted: found.len() as i64, prev_kvs }
    }

    /// Deletes a key whose newest version is `before`.
    pub(crate) fn remove(&mut self, key: &[u8], before: &Pointer) {
        let at = self.next();
        let deletion = Pointer { at, created: 0, version: 0, lease: 0 };
        self.store.set(&at.key(), &Version::write(&deletion, before.at, key, b""));
        self.store.delete(&[b"k", key].concat());
        self.store.set(&[b"t", key].concat(), &deletion.bytes());
        if before.lease != 0 {
            lease::attach(self.store, key, before.lease, 0);
        }
    }
}

/// The validation that doesn't depend on the state.
pub fn check_put(request: &pb::PutRequest) -> Result<(), Failure> {
    match request {
        _ if request.key.is_empty() => Err(errors::EMPTY_KEY),
        _ if request.ignore_value && !request.value.is_empty() => Err(errors::VALUE_PROVIDED),
        _ if request.ignore_lease && request.lease != 0 => Err(errors::LEASE_PROVIDED),
        _ if request.key.len() > KEY_BYTES_MAX => Err(errors::TOO_LARGE),
        _ => Ok(()),
    }
}
