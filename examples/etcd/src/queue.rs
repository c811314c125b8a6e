//! The first-in, first-out wait queue behind the `Lock` and `Election` services. Each waiter has a key under the lock's
//! name, named after its lease, and the oldest key holds the lock. Clients that implement the same recipe with
//! transactions share the queue.

use raftlet_machine::guest::percent_encode;

use crate::answer::{Answer, Call};
use crate::errors::{self, Failure};
use crate::history::Pointer;
use crate::keys::{Keys, View};
use crate::proto::pb;
use crate::write::Kv;

/// The TTL in seconds of the lease that is granted if the client has none.
const TTL: i64 = 60;

/// A waiter in the queue.
pub struct Place {
    pub key: Vec<u8>,
    pub created: i64,
    /// The revision at which it joined or last changed its value.
    pub revision: i64,
}

fn below(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

impl Place {
    /// Joins the queue, or finds this lease's existing entry.
    pub fn join(kv: &mut Kv, name: &[u8], lease: i64, value: &[u8]) -> Result<Place, Failure> {
        let grant = pb::LeaseGrantRequest { ttl: TTL, id: 0 };
        let lease = if lease == 0 { kv.lease_grant(&grant)?.id } else { lease };
        let key = [&*below(name), format!("{lease:x}").as_bytes()].concat();
        kv.caller.may_read(&key, b"")?;
        let there = kv.view().newest(&key);
        let is_new = there.is_none_or(|there| {
            let version = kv.view().version(there.at).expect("it is the newest");
            version.value() != value
        });
        if is_new {
            kv.put(pb::PutRequest { key: key.clone(), value: value.into(), lease, ..Default::default() })?;
        }
        let revision = kv.view().meta.revision;
        let created = there.map_or(revision, |there| there.created);
        Ok(Place { key, created, revision })
    }

    /// Responds once this waiter is first. Until then, the host keeps polling.
    pub fn wait<M: Into<Answer>>(&self, view: &View, answer: impl FnOnce(Pointer) -> M) -> Result<Answer, Failure> {
        let name = self.name();
        let all = Keys::prefix(&below(name));
        let mut is_first = true;
        view.pointers(b'k', &all, |_, other| {
            is_first = other.created >= self.created;
            is_first
        });
        if !is_first {
            let Place { key, created, revision } = self;
            let query = format!("place={}&created={created}&revision={revision}", percent_encode(key));
            return Ok(Answer::default().follow(query).changes_with(&[all.stored(b'k')]));
        }
        // Its lease may have ended meanwhile.
        let mine = view.newest(&self.key).filter(|mine| mine.created == self.created);
        Ok(answer(mine.ok_or(errors::SESSION_EXPIRED)?).into())
    }

    /// Restores the waiter from the host's poll.
    pub fn of(view: &View, call: &Call) -> Result<Place, Failure> {
        let place = || {
            let key = call.parameter("place")?;
            Some(Place { key, created: call.number("created")?, revision: call.number("revision")? })
        };
        let place = place().ok_or(errors::UNREADABLE)?;
        view.caller.may_read(&place.key, b"")?;
        Ok(place)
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
    view.pointers(b'k', &Keys::prefix(&below(name)), |_, pointer| {
        if first.is_none_or(|first| pointer.created < first.created) {
            first = Some(pointer);
        }
        true
    });
    Some(view.version(first?.at).expect("it is the newest").pair())
}
