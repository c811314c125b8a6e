//! The first-in, first-out wait queue behind the `Lock` and `Election` services. Each waiter has a key under the lock's
//! name, named after its lease, and the oldest key holds the lock. Clients that implement the same recipe with
//! transactions share the queue.

use raftlet_machine::guest::percent_encode;

use crate::call::{Call, Response};
use crate::errors::{self, Failure};
use crate::history::Pointer;
use crate::keys::{Keys, View};
use crate::proto::pb;
use crate::write::Kv;

/// The TTL in seconds of the lease that is granted if the client has none.
const TTL: i64 = 60;

/// A waiter in the queue.
pub struct Waiter {
    pub key: Vec<u8>,
    pub created: i64,
    /// The revision at which it joined or last changed its value.
    pub revision: i64,
}

fn key_prefix(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

impl Waiter {
    /// Joins the queue, or finds this lease's existing entry.
    pub fn join(kv: &mut Kv, name: &[u8], lease: i64, value: &[u8]) -> Result<Waiter, Failure> {
        let grant = pb::LeaseGrantRequest { ttl: TTL, id: 0 };
        let lease = if lease == 0 { kv.lease_grant(&grant)?.id } else { lease };
        let key = [&*key_prefix(name), format!("{lease:x}").as_bytes()].concat();
        kv.caller.may_read(&key, b"")?;
        let existing = kv.view().newest(&key);
        let is_new = existing.is_none_or(|existing| {
            let version = kv.view().version(existing.at).expect("it is the newest");
            version.value() != value
        });
        if is_new {
            kv.put(pb::PutRequest { key: key.clone(), value: value.into(), lease, ..Default::default() })?;
        }
        let revision = kv.view().meta.revision;
        let created = existing.map_or(revision, |existing| existing.created);
        Ok(Waiter { key, created, revision })
    }

    /// Responds once this waiter is first. Until then, the host keeps polling.
    pub fn wait<M: Into<Response>>(
        &self,
        view: &View,
        respond: impl FnOnce(Pointer) -> M,
    ) -> Result<Response, Failure> {
        let name = self.name();
        let all = Keys::prefix(&key_prefix(name));
        let mut is_first = true;
        view.pointers(b'k', &all, |_, other| {
            is_first = other.created >= self.created;
            is_first
        });
        if !is_first {
            let Waiter { key, created, revision } = self;
            let query = format!("place={}&created={created}&revision={revision}", percent_encode(key));
            return Ok(Response::default().follow(query).changes_with(&[all.stored(b'k')]));
        }
        // Its lease may have ended meanwhile.
        let pointer = view.newest(&self.key).filter(|pointer| pointer.created == self.created);
        Ok(respond(pointer.ok_or(errors::SESSION_EXPIRED)?).into())
    }

    /// Restores the waiter from the host's poll.
    pub fn of(view: &View, call: &Call) -> Result<Waiter, Failure> {
        let waiter = || {
            let key = call.parameter("place")?;
            Some(Waiter { key, created: call.number("created")?, revision: call.number("revision")? })
        };
        let waiter = waiter().ok_or(errors::UNREADABLE)?;
        view.caller.may_read(&waiter.key, b"")?;
        Ok(waiter)
    }

    /// The name of the lock or election.
    pub fn name(&self) -> &[u8] {
        let end = self.key.iter().rposition(|byte| *byte == b'/').unwrap_or_default();
        &self.key[..end]
    }
}

/// Returns the first waiter, which holds the lock.
pub fn first(view: &View, name: &[u8]) -> Option<pb::KeyValue> {
    let mut first: Option<Pointer> = None;
    view.pointers(b'k', &Keys::prefix(&key_prefix(name)), |_, pointer| {
        if first.is_none_or(|first| pointer.created < first.created) {
            first = Some(pointer);
        }
        true
    });
    Some(view.version(first?.at).expect("it is the newest").pair())
}
