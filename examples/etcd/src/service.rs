//! Dispatches each gRPC method to its handler.

use raftlet_machine::guest::{Context, Store, StoreView};
use raftlet_machine::{AGAIN, ArchivedRequest, BEFORE, ELECTING, OPERATOR, Reply, SCHEDULED, THEN, WITHOUT_LEADER};

use crate::auth::{Caller, token, users};
use crate::call::{Call, GATEWAY, Response};
use crate::errors::{self, Failure};
use crate::history::Meta;
use crate::holds::{self, Holds};
use crate::keys::View;
use crate::proto::{METHODS, pb};
use crate::rules::Rules;
use crate::write::Kv;
use crate::{
    cluster, compaction, hash, health, import, lease, lock, metrics, range_stream, retention, snapshot, watch,
};

/// The request header with which clients require a leader, so that they can fail over from a node without one. They wait
/// for a short election instead of being rejected, because they don't retry a rejected watch.
pub const WANTS_LEADER: &str = "hasleader";

/// Executes a command atomically.
pub fn command<R: Rules>(ctx: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply {
    let call = Call::of(ctx, request);
    if request.header(SCHEDULED).is_some() {
        scheduled(Kv::new(ctx, store, &Caller::Unrestricted), call.method);
        return Reply::status(204);
    }
    if call.method == token::USED && request.header(AGAIN).is_some() {
        token::record_use(ctx, store, &request.query);
        return Reply::status(204);
    }
    if call.method == holds::ENDED && request.header(AGAIN).is_some() {
        Holds::end(ctx, store, &request.query);
        return Reply::status(204);
    }
    let meta = Meta::shared(store);
    if meta.importing && !is_operator(ctx, request) {
        return call.reply(Err(errors::IMPORTING));
    }
    let caller = Caller::of(ctx, request, store, &meta);
    let mut kv = Kv::new(ctx, store, &caller);
    let reply = match custom_operation::<R>(&mut kv, &call) {
        Some(reply) => reply,
        None => run(&mut kv, &call).map(|response| call.reply(Ok(bind_subscriber(&kv.view(), &call, response)))),
    };
    let allowed = |kv: &Kv| if kv.has_changed() { R::check(kv).map_err(Failure::rule) } else { Ok(()) };
    let reply = match reply.and_then(|reply| allowed(&kv).map(|()| reply)) {
        Ok(reply) => {
            kv.commit();
            reply
        }
        Err(error) => {
            kv.undo();
            call.reply(Err(error))
        }
    };
    if let Some(claim) = caller.used() {
        token::record_use(ctx, store, claim);
    }
    reply
}

/// Executes a custom operation, on a path that etcd doesn't have.
fn custom_operation<R: Rules>(kv: &mut Kv, call: &Call) -> Option<Result<Reply, Failure>> {
    if call.method.starts_with("/etcdserverpb.") || METHODS.iter().any(|method| method.path == call.method) {
        return None;
    }
    let response = R::call(kv, call.request.path(), call.request.body())?;
    Some(response.map(Reply::json).map_err(Failure::rule))
}

/// Executes a request that the module scheduled. Rules don't apply, so they can't prevent a lease from expiring.
fn scheduled(mut kv: Kv, path: &str) {
    match path.strip_prefix(lease::PATH).and_then(|id| id.parse().ok()) {
        Some(id) => kv.lease_due(id),
        None if path.starts_with(compaction::PATH) => kv.compact_if_free(path),
        None if path == retention::PATH => kv.retain(),
        None => {}
    }
    kv.commit();
}

fn run(kv: &mut Kv, call: &Call) -> Result<Response, Failure> {
    // The commonest first.
    Ok(match call.method {
        "/etcdserverpb.KV/Put" => kv.put(call.message()?)?.into(),
        "/etcdserverpb.KV/Txn" => kv.txn(call.message()?)?.into(),
        "/etcdserverpb.KV/DeleteRange" => kv.delete_range(&call.message()?)?.into(),
        "/etcdserverpb.Lease/LeaseKeepAlive" => {
            let responses: Result<Vec<_>, _> = call.messages()?.iter().map(|one| kv.lease_keep_alive(one)).collect();
            Response::several(&responses?)
        }
        "/etcdserverpb.Lease/LeaseGrant" => kv.lease_grant(&call.message()?)?.into(),
        "/etcdserverpb.Lease/LeaseRevoke" => kv.lease_revoke(&call.message()?)?.into(),
        "/etcdserverpb.KV/Compact" => kv.compact(&call.message()?)?.into(),
        "/v3lockpb.Lock/Lock" => lock::lock(kv, &call.message()?)?,
        "/v3lockpb.Lock/Unlock" => lock::unlock(kv, call.message()?)?.into(),
        "/v3electionpb.Election/Campaign" => lock::campaign(kv, &call.message()?)?,
        "/v3electionpb.Election/Proclaim" => lock::proclaim(kv, call.message()?)?.into(),
        "/v3electionpb.Election/Resign" => lock::resign(kv, call.message()?)?.into(),
        "/etcdserverpb.Maintenance/Alarm" => kv.alarm(&call.message()?)?.into(),
        "/etcdserverpb.Maintenance/Snapshot" => kv.snapshot()?,
        "/etcdserverpb.Auth/AuthEnable" => kv.auth_enable()?.into(),
        "/etcdserverpb.Auth/AuthDisable" => kv.auth_disable()?.into(),
        users::ADD => {
            let request: pb::AuthUserAddRequest = call.message()?;
            let hashed_password = call.if_prepared(request.hashed_password);
            kv.user_add(pb::AuthUserAddRequest { hashed_password, ..request })?.into()
        }
        "/etcdserverpb.Auth/UserDelete" => kv.user_delete(&call.message()?)?.into(),
        users::CHANGE => {
            let request: pb::AuthUserChangePasswordRequest = call.message()?;
            let hashed_password = call.if_prepared(request.hashed_password);
            kv.user_change_password(&pb::AuthUserChangePasswordRequest { hashed_password, ..request })?.into()
        }
        "/etcdserverpb.Auth/UserGrantRole" => kv.user_grant_role(call.message()?)?.into(),
        "/etcdserverpb.Auth/UserRevokeRole" => kv.user_revoke_role(&call.message()?)?.into(),
        "/etcdserverpb.Auth/RoleAdd" => kv.role_add(call.message()?)?.into(),
        "/etcdserverpb.Auth/RoleDelete" => kv.role_delete(&call.message()?)?.into(),
        "/etcdserverpb.Auth/RoleGrantPermission" => kv.role_grant_permission(call.message()?)?.into(),
        "/etcdserverpb.Auth/RoleRevokePermission" => kv.role_revoke_permission(&call.message()?)?.into(),
        "/raftlet.Import/Take" => import::take(kv, call)?.into(),
        path if path.starts_with(GATEWAY) => return Err(errors::NO_PATH),
        method => return Err(cluster::unsupported(method)),
    })
}

/// Returns whether the caller is a cluster operator. Below feature level 3, any caller could claim to be one.
pub fn is_operator(ctx: &Context, request: &ArchivedRequest) -> bool {
    request.header(OPERATOR).is_some() && ctx.has_secret()
}

pub fn query(ctx: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
    let leaderless = request.header(WITHOUT_LEADER);
    let has_leader = leaderless.is_none();
    match request.path() {
        "/version" => return Reply::json(cluster::version()),
        path if health::is_probe(path) => return health::response(ctx, request, store),
        "/metrics" => return metrics::response(ctx, request, store),
        _ => {}
    }
    let (call, meta) = (Call::of(ctx, request), Meta::load(store));
    let wants_leader = request.header(WANTS_LEADER) == Some(b"true");
    if wants_leader && leaderless.is_some_and(|reason| reason != ELECTING.as_bytes()) {
        return call.reply(Err(errors::LEADERLESS));
    }
    if !has_leader && (wants_leader || needs_leader(&call)) {
        return Reply::status(503).with_header(WITHOUT_LEADER, "true");
    }
    if meta.importing && !is_operator(ctx, request) {
        return call.reply(Err(errors::IMPORTING));
    }
    let caller = Caller::of(ctx, request, store, &meta);
    let view = View { ctx, store, meta, caller: &caller, member: cluster::member(request) };
    if request.header(BEFORE).is_some() {
        return call.prepared(view.prepared(&call));
    }
    let reply = call.reply(response(&view, &call).map(|response| bind_subscriber(&view, &call, response)));
    match caller.used() {
        Some(claim) => reply.with_header(THEN, format!("{}?{claim}", token::USED)),
        None => reply,
    }
}

/// Returns whether the call needs a leader. Any node serves the others, even without one.
fn needs_leader(call: &Call) -> bool {
    match call.method {
        "/etcdserverpb.KV/Range" => call.message().is_ok_and(|range: pb::RangeRequest| !range.serializable),
        "/etcdserverpb.Cluster/MemberList" => {
            call.message().is_ok_and(|request: pb::MemberListRequest| request.linearizable)
        }
        "/grpc.health.v1.Health/Check"
        | "/etcdserverpb.Watch/Watch"
        | "/etcdserverpb.Lease/LeaseLeases"
        | "/etcdserverpb.Maintenance/Status"
        | "/etcdserverpb.Maintenance/Defragment"
        | "/etcdserverpb.Maintenance/Hash"
        | "/etcdserverpb.Maintenance/HashKV" => false,
        _ => true,
    }
}

/// If authentication is enabled, binds the subscription to the calling user. A stream whose token has expired stays bound to
/// its user, so that its watches continue, as in etcd.
fn bind_subscriber(view: &View, call: &Call, response: Response) -> Response {
    if !view.meta.auth {
        return response;
    }
    let earlier = matches!(view.caller, Caller::InvalidToken).then(|| token::previous_subscriber(call)).flatten();
    response.with_subscriber(|query| token::with_subscriber(query, earlier.as_deref().unwrap_or(view.caller.name())))
}

fn response(view: &View, call: &Call) -> Result<Response, Failure> {
    Ok(match call.method {
        "/etcdserverpb.KV/Range" => view.range(&call.message()?)?.into(),
        "/etcdserverpb.KV/RangeStream" => range_stream::range_stream(view, call)?,
        "/etcdserverpb.Watch/Watch" => watch::watch(view, call)?,
        "/etcdserverpb.Lease/LeaseTimeToLive" => view.lease_time_to_live(&call.message()?)?.into(),
        "/etcdserverpb.Lease/LeaseLeases" => view.lease_leases()?.into(),
        "/v3lockpb.Lock/Lock" => lock::poll_lock(view, call)?,
        "/v3electionpb.Election/Campaign" => lock::poll_campaign(view, call)?,
        "/v3electionpb.Election/Leader" => lock::leader(view, &call.message()?)?.into(),
        "/v3electionpb.Election/Observe" => lock::observe(view, call, &call.message()?)?,
        "/etcdserverpb.Cluster/MemberList" => cluster::member_list(view, call)?.into(),
        "/grpc.health.v1.Health/Check" => cluster::check(&call.message()?)?.into(),
        "/etcdserverpb.Maintenance/Status" => cluster::status(view, call)?.into(),
        "/etcdserverpb.Maintenance/Defragment" => cluster::defragment(view)?.into(),
        "/etcdserverpb.Maintenance/Hash" => cluster::hash(view)?.into(),
        "/etcdserverpb.Maintenance/Snapshot" => snapshot::resume(view, call)?,
        "/etcdserverpb.Maintenance/HashKV" => hash::hash_kv(view, call)?,
        "/etcdserverpb.Auth/Authenticate" => view.authenticate(&call.message()?)?.into(),
        "/etcdserverpb.Auth/AuthStatus" => view.auth_status()?.into(),
        "/etcdserverpb.Auth/UserGet" => view.user_get(&call.message()?)?.into(),
        "/etcdserverpb.Auth/UserList" => view.user_list()?.into(),
        "/etcdserverpb.Auth/RoleGet" => view.role_get(&call.message()?)?.into(),
        "/etcdserverpb.Auth/RoleList" => view.role_list()?.into(),
        path if path.starts_with(GATEWAY) => return Err(errors::NO_PATH),
        method => return Err(cluster::unsupported(method)),
    })
}
