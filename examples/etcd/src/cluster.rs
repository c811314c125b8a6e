//! The `Cluster` and `Maintenance` services. They report what a module knows about its cluster; unsupported calls name
//! the Raftlet equivalent.

use raftlet_machine::guest::{Context, KeyRange};
use raftlet_machine::{ArchivedRequest, CLUSTER};
use serde::Deserialize;

use crate::alarm;
use crate::call::Call;
use crate::errors::{self, Failure, UNIMPLEMENTED};
use crate::history::{Position, Version};
use crate::keys::{PAGE_BYTES, View};
use crate::proto::pb;

/// The etcd version that this module implements.
const VERSION: &str = "3.7.4";
const STORAGE_VERSION: &str = "3.7.0";

/// The quota reported if there is none. etcd always has one and alerts divide by it, so it must be nonzero and
/// unreachable.
const NO_QUOTA: i64 = i64::MAX;

/// The cluster information that the host passes to queries.
#[derive(Deserialize, Default)]
pub struct ClusterInfo {
    pub node: u64,
    pub leader: Option<u64>,
    index: u64,
    pub store_bytes: i64,
    members: Vec<Member>,
}

#[derive(Deserialize)]
struct Member {
    id: u64,
    address: Option<String>,
    peer_address: Option<String>,
    learner: bool,
}

impl ClusterInfo {
    pub fn of(request: &ArchivedRequest) -> ClusterInfo {
        request.header(CLUSTER).and_then(|info| serde_json::from_slice(info).ok()).unwrap_or_default()
    }

    pub fn is_learner(&self) -> bool {
        self.members.iter().any(|member| member.id == self.node && member.learner)
    }
}

/// The store's quota in bytes.
pub fn quota(ctx: &Context) -> i64 {
    ctx.store_usage().map_or(NO_QUOTA, |usage| usage.bytes_max as i64)
}

/// The id of the responding member. Every query's response contains it, so it must be cheap to get.
pub fn member(request: &ArchivedRequest) -> u64 {
    let info = request.header(CLUSTER).and_then(|info| std::str::from_utf8(info).ok()).unwrap_or_default();
    let rest = info.rsplit_once(r#""node":"#).map_or("", |(_, rest)| rest);
    rest.split([',', '}']).next().and_then(|id| id.parse().ok()).unwrap_or_default()
}

/// Returns whether the responding node is a learner.
pub fn is_learner(request: &ArchivedRequest) -> bool {
    ClusterInfo::of(request).is_learner()
}

pub fn member_list(view: &View, call: &Call) -> Result<pb::MemberListResponse, Failure> {
    view.caller.ensure_authenticated()?;
    let member = |member: Member| pb::Member {
        id: member.id,
        name: format!("node-{}", member.id),
        peer_ur_ls: member.peer_address.map(|address| format!("http://{address}")).into_iter().collect(),
        client_ur_ls: member.address.into_iter().collect(),
        is_learner: member.learner,
    };
    let members = ClusterInfo::of(call.request).members.into_iter().map(member).collect();
    Ok(pb::MemberListResponse { header: view.header(), members })
}

pub fn status(view: &View, call: &Call) -> Result<pb::StatusResponse, Failure> {
    view.caller.ensure_authenticated()?;
    let info = ClusterInfo::of(call.request);
    let is_learner = info.is_learner();
    let ClusterInfo { leader, index, store_bytes, .. } = info;
    let mut errors: Vec<String> = leader.is_none().then(|| errors::LEADERLESS.text.into()).into_iter().collect();
    errors.extend(alarm::all(view.ctx, view.store).iter().map(alarm::text));
    Ok(pb::StatusResponse {
        header: view.header(),
        version: VERSION.into(),
        db_size: store_bytes.max(1), // etcdctl divides by it
        db_size_in_use: store_bytes,
        leader: leader.unwrap_or_default(),
        raft_index: index.max(view.ctx.log_index),
        raft_applied_index: view.ctx.log_index,
        raft_term: view.ctx.term,
        errors,
        is_learner,
        storage_version: STORAGE_VERSION.into(),
        db_size_quota: quota(view.ctx),
        downgrade_info: Some(pb::DowngradeInfo::default()),
    })
}

/// The standard gRPC health check, for load balancers. Like etcd, it reports only on the server as a whole.
pub fn check(request: &pb::HealthCheckRequest) -> Result<pb::HealthCheckResponse, Failure> {
    if !request.service.is_empty() {
        return Err(errors::UNKNOWN_SERVICE);
    }
    Ok(pb::HealthCheckResponse { status: pb::ServingStatus::Serving.into() })
}

pub fn version() -> String {
    format!("{{\"etcdserver\":\"{VERSION}\",\"etcdcluster\":\"{STORAGE_VERSION}\",\"storage\":\"{STORAGE_VERSION}\"}}")
}

/// A no-op: the store frees the space of deleted data immediately.
pub fn defragment(view: &View) -> Result<pb::PlainResponse, Failure> {
    view.caller.ensure_admin()?;
    Ok(pb::PlainResponse { header: None })
}

/// The hash of the whole store.
pub fn hash(view: &View) -> Result<pb::HashResponse, Failure> {
    let pb::HashKvResponse { header, hash, .. } = hash_kv(view, &pb::HashKvRequest { revision: 0 })?;
    Ok(pb::HashResponse { header, hash })
}

/// A hash (FNV-1a) of all changes from the compacted revision to this one.
pub fn hash_kv(view: &View, request: &pb::HashKvRequest) -> Result<pb::HashKvResponse, Failure> {
    view.caller.ensure_admin()?;
    let revision = if request.revision == 0 { view.meta.revision } else { request.revision };
    if revision > view.meta.revision {
        return Err(errors::FUTURE_REVISION);
    }
    if revision < view.meta.compacted {
        return Err(errors::COMPACTED);
    }
    let start = Position { revision: view.meta.compacted.max(0) + 1, sub: 0 };
    let end = Position { revision: revision + 1, sub: 0 };
    let mut range = KeyRange { start: Some(start.key().to_vec()), end: Some(end.key().to_vec()), descending: false };
    let mut hash = 0xcbf2_9ce4_8422_2325;
    loop {
        let page = view.store.scan(&range, 10_000, PAGE_BYTES);
        let Some(last) = page.last() else { break };
        range = range.after(&last.key);
        for entry in page {
            let version = Version::of(entry.value);
            hash = [&*entry.key, version.key(), version.value()].iter().fold(hash, |hash, part| mix(hash, part));
        }
    }
    let compact_revision = view.meta.compacted;
    let hash = (hash >> 32) as u32 ^ hash as u32;
    Ok(pb::HashKvResponse { header: view.header(), hash, compact_revision, hash_revision: revision })
}

/// Hashes a word at a time, for speed on large stores.
fn mix(hash: u64, bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks();
    let words = words.iter().map(|word| u64::from_le_bytes(*word)).chain(rest.iter().map(|byte| u64::from(*byte)));
    words.fold(hash, |hash, word| (hash ^ word).wrapping_mul(0x0100_0000_01b3))
}

/// The error for an unsupported method, which names the Raftlet equivalent.
pub fn unsupported(method: &str) -> Failure {
    let hint = match method {
        "/etcdserverpb.Maintenance/MoveLeader" => "use `raftlet node transfer-leadership`",
        "/etcdserverpb.Maintenance/Downgrade" => "use `raftlet module rollback`",
        "/etcdserverpb.Cluster/MemberAdd" => "use `raftlet node invite`",
        "/etcdserverpb.Cluster/MemberPromote" => "use `raftlet node promote`",
        "/etcdserverpb.Cluster/MemberRemove" => "use `raftlet node remove`",
        "/etcdserverpb.Cluster/MemberUpdate" => "start the node with its new address",
        _ => {
            let (service, name) = method.trim_start_matches('/').split_once('/').unwrap_or((method, ""));
            let text = match method.split_once("/v3/").filter(|(prefix, _)| !prefix.is_empty()) {
                // The JSON gateway of an instance that was removed, whose path now belongs to this one.
                Some((prefix, _)) => format!("no etcd module is deployed at {prefix}"),
                None => format!("unknown method {name} for service {service}"),
            };
            return Failure { code: UNIMPLEMENTED, text: text.into() };
        }
    };
    Failure { code: UNIMPLEMENTED, text: format!("this is Raftlet: {hint}").into() }
}
