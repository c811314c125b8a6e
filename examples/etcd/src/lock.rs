//! The `Lock` and `Election` services, for clients whose library doesn't implement them. Both are built on the wait
//! queue in `wait_queue.rs`.

use crate::call::{Call, Response};
use crate::errors::{self, Failure};
use crate::history::Pointer;
use crate::keys::{Keys, View};
use crate::proto::pb;
use crate::wait_queue::{Waiter, first};
use crate::write::Kv;

pub fn lock(kv: &mut Kv, request: &pb::LockRequest) -> Result<Response, Failure> {
    let waiter = Waiter::join(kv, &request.name, request.lease, b"")?;
    locked(&kv.view(), &waiter)
}

/// Handles the host's poll for a client that waits for a lock.
pub fn poll_lock(view: &View, call: &Call) -> Result<Response, Failure> {
    end_stream(locked(view, &Waiter::of(view, call)?))
}

fn locked(view: &View, waiter: &Waiter) -> Result<Response, Failure> {
    waiter.wait(view, |_| pb::LockResponse { header: view.header(), key: waiter.key.clone() })
}

/// Ends the stream: a waiting client gets exactly one response.
fn end_stream(response: Result<Response, Failure>) -> Result<Response, Failure> {
    response.map(|response| if response.is_empty() { response } else { response.follow("") })
}

pub fn unlock(kv: &mut Kv, request: pb::UnlockRequest) -> Result<pb::PlainResponse, Failure> {
    kv.delete_range(&pb::DeleteRangeRequest { key: request.key, ..Default::default() })?;
    Ok(kv.plain())
}

pub fn campaign(kv: &mut Kv, request: &pb::CampaignRequest) -> Result<Response, Failure> {
    let waiter = Waiter::join(kv, &request.name, request.lease, &request.value)?;
    elected(&kv.view(), &waiter)
}

/// Handles the host's poll for a waiting candidate.
pub fn poll_campaign(view: &View, call: &Call) -> Result<Response, Failure> {
    end_stream(elected(view, &Waiter::of(view, call)?))
}

fn elected(view: &View, waiter: &Waiter) -> Result<Response, Failure> {
    waiter.wait(view, |Pointer { created, lease, .. }| {
        let leader = pb::LeaderKey { name: waiter.name().into(), key: waiter.key.clone(), rev: created, lease };
        let header = view.header().map(|header| pb::ResponseHeader { revision: waiter.revision, ..header });
        pb::CampaignResponse { header, leader: Some(leader) }
    })
}

/// Returns the leader's key, if it still has the same creation revision.
fn current_leader_key(kv: &Kv, leader: &pb::LeaderKey) -> Result<Option<Pointer>, Failure> {
    kv.caller.may_read(&leader.key, b"")?;
    Ok(kv.view().newest(&leader.key).filter(|pointer| pointer.created == leader.rev))
}

pub fn proclaim(kv: &mut Kv, request: pb::ProclaimRequest) -> Result<pb::PlainResponse, Failure> {
    let leader = request.leader.ok_or(errors::LEADER_KEY_MISSING)?;
    current_leader_key(kv, &leader)?.ok_or(errors::NOT_LEADER)?;
    kv.put(pb::PutRequest { key: leader.key, value: request.value, lease: leader.lease, ..Default::default() })?;
    Ok(kv.plain())
}

pub fn resign(kv: &mut Kv, request: pb::ResignRequest) -> Result<pb::PlainResponse, Failure> {
    let leader = request.leader.ok_or(errors::LEADER_KEY_MISSING)?;
    if current_leader_key(kv, &leader)?.is_some() {
        kv.delete_range(&pb::DeleteRangeRequest { key: leader.key, ..Default::default() })?;
    }
    Ok(kv.plain())
}

pub fn leader(view: &View, request: &pb::LeaderRequest) -> Result<pb::LeaderResponse, Failure> {
    let kv = current_leader(view, &request.name)?.ok_or(errors::NO_LEADER)?;
    Ok(pb::LeaderResponse { header: view.header(), kv: Some(kv) })
}

fn current_leader(view: &View, name: &[u8]) -> Result<Option<pb::KeyValue>, Failure> {
    let Keys { start, end } = Keys::prefix(&[name, b"/"].concat());
    view.caller.may_read(&start, &end.unwrap_or_default())?;
    Ok(first(view, name))
}

/// `Observe`: streams each new leader and each proclaimed value.
pub fn observe(view: &View, call: &Call, request: &pb::LeaderRequest) -> Result<Response, Failure> {
    let seen: i64 = call.number("seen").unwrap_or_default();
    let new = current_leader(view, &request.name)?.filter(|kv| kv.mod_revision != seen);
    let seen = new.as_ref().map_or(seen, |kv| kv.mod_revision);
    let new = new.map(|kv| pb::LeaderResponse { header: view.header(), kv: Some(kv) });
    let keys = Keys::prefix(&[&*request.name, b"/"].concat());
    Ok(Response::several(new.as_slice()).follow(format!("seen={seen}")).changes_with(&[keys.stored(b'k')]))
}
