//! The `Lock` and `Election` services, for clients whose library doesn't implement them. Both are built on the wait
//! queue in `queue.rs`.

use crate::answer::{Answer, Call};
use crate::errors::{self, Failure};
use crate::history::Pointer;
use crate::keys::{Keys, View};
use crate::proto::pb;
use crate::queue::{Place, first};
use crate::write::Kv;

pub fn lock(kv: &mut Kv, request: &pb::LockRequest) -> Result<Answer, Failure> {
    let place = Place::join(kv, &request.name, request.lease, b"")?;
    locked(&kv.view(), &place)
}

/// Handles the host's poll for a client that waits for a lock.
pub fn locked_yet(view: &View, call: &Call) -> Result<Answer, Failure> {
    ended(locked(view, &Place::of(view, call)?))
}

fn locked(view: &View, place: &Place) -> Result<Answer, Failure> {
    place.wait(view, |_| pb::LockResponse { header: view.header(), key: place.key.clone() })
}

/// Ends the stream: a waiting client gets exactly one response.
fn ended(answer: Result<Answer, Failure>) -> Result<Answer, Failure> {
    answer.map(|answer| if answer.is_empty() { answer } else { answer.follow("") })
}

pub fn unlock(kv: &mut Kv, request: pb::UnlockRequest) -> Result<pb::PlainResponse, Failure> {
    kv.delete_range(&pb::DeleteRangeRequest { key: request.key, ..Default::default() })?;
    Ok(kv.plain())
}

pub fn campaign(kv: &mut Kv, request: &pb::CampaignRequest) -> Result<Answer, Failure> {
    let place = Place::join(kv, &request.name, request.lease, &request.value)?;
    elected(&kv.view(), &place)
}

/// Handles the host's poll for a waiting candidate.
pub fn elected_yet(view: &View, call: &Call) -> Result<Answer, Failure> {
    ended(elected(view, &Place::of(view, call)?))
}

fn elected(view: &View, place: &Place) -> Result<Answer, Failure> {
    place.wait(view, |Pointer { created, lease, .. }| {
        let leader = pb::LeaderKey { name: place.name().into(), key: place.key.clone(), rev: created, lease };
        let header = view.header().map(|header| pb::ResponseHeader { revision: place.revision, ..header });
        pb::CampaignResponse { header, leader: Some(leader) }
    })
}

/// Returns the leader's key, if it still has the same creation revision.
fn present(kv: &Kv, leader: &pb::LeaderKey) -> Result<Option<Pointer>, Failure> {
    kv.caller.may_read(&leader.key, b"")?;
    Ok(kv.view().newest(&leader.key).filter(|pointer| pointer.created == leader.rev))
}

pub fn proclaim(kv: &mut Kv, request: pb::ProclaimRequest) -> Result<pb::PlainResponse, Failure> {
    let leader = request.leader.ok_or(errors::LEADER_KEY_MISSING)?;
    present(kv, &leader)?.ok_or(errors::NOT_LEADER)?;
    kv.put(pb::PutRequest { key: leader.key, value: request.value, lease: leader.lease, ..Default::default() })?;
    Ok(kv.plain())
}

pub fn resign(kv: &mut Kv, request: pb::ResignRequest) -> Result<pb::PlainResponse, Failure> {
    let leader = request.leader.ok_or(errors::LEADER_KEY_MISSING)?;
    if present(kv, &leader)?.is_some() {
        kv.delete_range(&pb::DeleteRangeRequest { key: leader.key, ..Default::default() })?;
    }
    Ok(kv.plain())
}

pub fn leader(view: &View, request: &pb::LeaderRequest) -> Result<pb::LeaderResponse, Failure> {
    let kv = leading(view, &request.name)?.ok_or(errors::NO_LEADER)?;
    Ok(pb::LeaderResponse { header: view.header(), kv: Some(kv) })
}

fn leading(view: &View, name: &[u8]) -> Result<Option<pb::KeyValue>, Failure> {
    let Keys { start, end } = Keys::prefix(&[name, b"/"].concat());
    view.caller.may_read(&start, &end.unwrap_or_default())?;
    Ok(first(view, name))
}

/// `Observe`: streams each new leader and each proclaimed value.
pub fn observe(view: &View, call: &Call, request: &pb::LeaderRequest) -> Result<Answer, Failure> {
    let seen: i64 = call.number("seen").unwrap_or_default();
    let new = leading(view, &request.name)?.filter(|kv| kv.mod_revision != seen);
    let seen = new.as_ref().map_or(seen, |kv| kv.mod_revision);
    let new = new.map(|kv| pb::LeaderResponse { header: view.header(), kv: Some(kv) });
    let keys = Keys::prefix(&[&*request.name, b"/"].concat());
    Ok(Answer::several(new.as_slice()).follow(format!("seen={seen}")).changes_with(&[keys.stored(b'k')]))
}
