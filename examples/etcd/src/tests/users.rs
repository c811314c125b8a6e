//! Tokens.

use std::time::Duration;

use raftlet_machine::guest::KeyRange;

use super::*;

const TOKEN_TIME: Duration = Duration::from_secs(5 * 60);

/// Root and ann, each with its name as password.
pub(super) fn with_users() -> Host {
    let mut host = Host::default();
    let mut plain = |method: &str, request: Request| {
        let reply = host.send(Request { path: format!("/etcdserverpb.Auth/{method}"), ..request });
        assert_eq!(reply.status, 200, "{method}: {}", String::from_utf8_lossy(&reply.body));
    };
    for name in ["root", "ann"] {
        let user = pb::AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
        plain("UserAdd", request("/", &user));
    }
    plain("UserGrantRole", request("/", &pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }));
    plain("AuthEnable", request("/", &pb::Empty {}));
    host
}

pub(super) fn authenticate(host: &mut Host, name: &str) -> String {
    let request = pb::AuthenticateRequest { name: name.into(), password: name.into() };
    call::<pb::AuthenticateResponse>(host, "/etcdserverpb.Auth/Authenticate", &request).unwrap().token
}

pub(super) fn put_with(host: &mut Host, header: &str, token: &str) -> Result<(), String> {
    let put = pb::PutRequest { key: "a".into(), ..Default::default() };
    let reply = host.send(request("/etcdserverpb.KV/Put", &put).with_header(header, token));
    read::<pb::PutResponse>(&reply).map(drop)
}

#[test]
fn token_is_verified_and_expires_after_five_minutes() {
    let mut host = with_users();
    let (root, ann) = (authenticate(&mut host, "root"), authenticate(&mut host, "ann"));
    assert_eq!(put_with(&mut host, "token", &root), Ok(()));
    assert_eq!(put_with(&mut host, "authorization", &format!("Bearer {root}")), Ok(()));
    assert_eq!(put_with(&mut host, "token", &ann), Err("etcdserver: permission denied".into()));
    let invalid = Err("etcdserver: invalid auth token".to_owned());
    let (_, signature) = ann.rsplit_once('.').unwrap();
    let (claim, _) = root.rsplit_once('.').unwrap();
    assert_eq!(put_with(&mut host, "token", &format!("{claim}.{signature}")), invalid);
    host.advance(TOKEN_TIME);
    assert_eq!(put_with(&mut host, "token", &root), invalid);
}

#[test]
fn token_is_extended_while_in_use() {
    let mut host = with_users();
    let (read, written) = (authenticate(&mut host, "root"), authenticate(&mut host, "ann"));
    // Those of one moment are the same.
    host.advance(Duration::from_millis(1));
    let unused = authenticate(&mut host, "ann");
    let get = |host: &mut Host| {
        let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
        let reply = host.send(request("/etcdserverpb.KV/Range", &range).with_header("token", &*read));
        super::read::<pb::RangeResponse>(&reply).map(drop)
    };
    for _ in 0..10 {
        host.advance(TOKEN_TIME - Duration::from_secs(1));
        assert_eq!(get(&mut host), Ok(()));
        assert_eq!(put_with(&mut host, "token", &written), Err("etcdserver: permission denied".into()));
    }
    let invalid = Err("etcdserver: invalid auth token".to_owned());
    assert_eq!(put_with(&mut host, "token", &unused), invalid);
    host.advance(TOKEN_TIME);
    assert_eq!(get(&mut host), invalid);
    // Nothing stays of them but what the last one left.
    let last = authenticate(&mut host, "root");
    host.advance(TOKEN_TIME - Duration::from_secs(1));
    assert_eq!(put_with(&mut host, "token", &last), Ok(()));
    assert_eq!(host.store().count(&KeyRange::prefix(b"e")), 1);
    // No client can say so.
    let (claim, _) = last.rsplit_once('.').unwrap();
    host.advance(TOKEN_TIME - Duration::from_secs(1));
    assert!(host.send(Request::new(Method::Post, &format!("/raftlet/token-used?{claim}"))).status >= 400);
    host.advance(Duration::from_secs(1));
    assert_eq!(put_with(&mut host, "token", &last), invalid);
}

#[test]
fn a_watch_outlives_its_token_but_not_its_user() {
    let mut host = with_users();
    host.caller = Some("root".into());
    let perm = Some(pb::Permission { key: "b".into(), ..Default::default() });
    call_ok(&mut host, "/etcdserverpb.Auth/RoleAdd", &pb::AuthRoleAddRequest { name: "b".into() });
    let grant = pb::AuthRoleGrantPermissionRequest { name: "b".into(), perm };
    call_ok(&mut host, "/etcdserverpb.Auth/RoleGrantPermission", &grant);
    let grant = pb::AuthUserGrantRoleRequest { user: "ann".into(), role: "b".into() };
    call_ok(&mut host, "/etcdserverpb.Auth/UserGrantRole", &grant);
    host.caller = None;
    let token = authenticate(&mut host, "ann");
    let path = "/etcdserverpb.Watch/Watch";
    let create = pb::WatchCreateRequest { key: "b".into(), ..Default::default() };
    let message = pb::WatchRequest { watch_op: Some(pb::WatchOp::CreateRequest(create)) };
    let begun = host.send(request(path, &message).with_header("token", &*token));
    let query = header(&begun, FOLLOW).unwrap().to_owned();
    host.advance(TOKEN_TIME);
    let call = |host: &mut Host, is_hosts: bool| {
        let watch_request = request(&format!("{path}?{query}"), &message).with_header("token", &*token);
        let reply = host.send(if is_hosts { watch_request.with_header(AGAIN, "") } else { watch_request });
        (reply.status == 200).then(|| pb::WatchResponse::decode(&*reply.body).unwrap().cancel_reason)
    };
    assert_eq!(call(&mut host, true), None, "it goes on");
    let error = Some("rpc error: code = Unauthenticated desc = etcdserver: invalid auth token".to_owned());
    assert_eq!(call(&mut host, false), error, "a client can't go on with it");
    for (content_type, is_kept) in [("application/protobuf", true), ("application/octet-stream", false)] {
        let watch_request = request(path, &message).with_header("token", &*token).with_header(FOLLOW, &*query);
        let reply = host.send(watch_request.with_header("content-type", content_type));
        assert_eq!(Some(pb::WatchResponse::decode(&*reply.body).unwrap().cancel_reason), error);
        assert_eq!(header(&reply, FOLLOW) == Some(&query), is_kept, "only on gRPC does the first watch continue");
    }
    host.caller = Some("root".into());
    let delete = pb::AuthUserDeleteRequest { name: "ann".into() };
    call_ok(&mut host, "/etcdserverpb.Auth/UserDelete", &delete);
    host.caller = None;
    assert!(call(&mut host, true).unwrap().contains("permission denied"));
}

fn call_ok(host: &mut Host, path: &str, message: &impl Message) {
    assert_eq!(host.send(request(path, message)).status, 200, "{path}");
}

#[test]
fn password_is_hashed_before_replication() {
    let mut host = with_users();
    host.caller = Some("root".into());
    let add = |name: &str, password: &str, hashed: &str| pb::AuthUserAddRequest {
        name: name.into(),
        password: password.into(),
        hashed_password: hashed.into(),
        ..Default::default()
    };
    for (name, path, body) in [
        ("bob", "/etcdserverpb.Auth/UserAdd", add("bob", "a secret", "").encode_to_vec()),
        ("eve", "/v3/auth/user/add", br#"{"name":"eve","password":"a secret"}"#.to_vec()),
    ] {
        let command = Request::new(Method::Post, path).with_body(body);
        let hook_reply = host.query(vec![command.clone().with_header(BEFORE, "")]).remove(0);
        assert!(
            hook_reply.status == 200 && !hook_reply.body.windows(8).any(|part| part == b"a secret"),
            "{hook_reply:?}"
        );
        assert_eq!(host.apply(vec![command.with_body(hook_reply.body).with_header(BEFORE, "mark")])[0].status, 200);
        let request = pb::AuthenticateRequest { name: name.into(), password: "a secret".into() };
        call::<pb::AuthenticateResponse>(&mut host, "/etcdserverpb.Auth/Authenticate", &request).unwrap();
    }
    // What a client sends as a hash is none.
    call_ok(&mut host, "/etcdserverpb.Auth/UserAdd", &add("joe", "right", "AAAA"));
    let request = pb::AuthenticateRequest { name: "joe".into(), password: "right".into() };
    call::<pb::AuthenticateResponse>(&mut host, "/etcdserverpb.Auth/Authenticate", &request).unwrap();
    host.caller = None;
    let anonymous = request_of(&add("ann2", "x", "")).with_header(BEFORE, "");
    assert!(host.query(vec![anonymous])[0].status >= 400, "for strangers nothing is hashed");
}

fn request_of(message: &impl Message) -> Request {
    request("/etcdserverpb.Auth/UserAdd", message)
}

#[test]
fn password_change_invalidates_tokens() {
    let mut host = with_users();
    let root = authenticate(&mut host, "root");
    let change =
        pb::AuthUserChangePasswordRequest { name: "root".into(), password: "new".into(), ..Default::default() };
    let reply = host.send(request("/etcdserverpb.Auth/UserChangePassword", &change).with_header("token", &*root));
    assert_eq!(reply.status, 200);
    assert_eq!(put_with(&mut host, "token", &root), Err("etcdserver: invalid auth token".into()));
}

#[test]
fn client_certificate_identifies_user() {
    let mut host = with_users();
    host.caller = Some("root".into());
    assert_eq!(get(&mut host, "a"), None);
    host.caller = Some("ann".into());
    let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
    let error = call::<pb::RangeResponse>(&mut host, "/etcdserverpb.KV/Range", &range).unwrap_err();
    assert_eq!(error, "etcdserver: permission denied");
}

#[test]
fn cluster_status_requires_authentication() {
    let mut host = with_users();
    for path in ["/v3/maintenance/status", "/v3/cluster/member/list"] {
        assert_eq!(host.send(Request::new(Method::Post, path)).status, 400, "{path}");
        let token = authenticate(&mut host, "ann");
        assert_eq!(host.send(Request::new(Method::Post, path).with_header("token", &*token)).status, 200, "{path}");
    }
}

#[test]
fn token_use_does_not_detach_keys_from_leases() {
    let mut host = with_users();
    host.caller = Some("root".into());
    let _: pb::LeaseGrantResponse =
        call(&mut host, "/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: 600, id: 1 }).unwrap();
    put(&mut host, "a", "x", 1);
    host.caller = None;
    let token = authenticate(&mut host, "ann");
    host.advance(TOKEN_TIME - Duration::from_secs(1));
    assert_eq!(put_with(&mut host, "token", &token), Err("etcdserver: permission denied".into()));
    host.advance(Duration::from_secs(600));
    host.caller = Some("root".into());
    assert_eq!(get(&mut host, "a"), None);
}
