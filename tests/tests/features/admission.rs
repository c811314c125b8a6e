//! What happens between a write's arrival and the log: it is authorized and prepared for the module that runs it, `before` hooks see every
//! acknowledged write, and a retry of a write that was applied is never rejected.

use raftlet_tests::cluster::{LONG_TIMEOUTS, Options};
use raftlet_tests::http::{Outcome, Response, encode};
use raftlet_tests::proxy::Flow;
use raftlet_tests::transports::{Call, Transport};
use raftlet_tests::{Client, Cluster, paths, released, wait};
use serde_json::json;

const JSON: (&str, &str) = ("content-type", "application/json");

fn start(nodes: u64, more: &[&str], options: Options) -> Cluster {
    let args = [&["--admin-listen", "127.0.0.1:0"], &LONG_TIMEOUTS[..], more].concat();
    Cluster::start_with(nodes, Options { args: args.into_iter().map(Into::into).collect(), ..options })
}

fn deploy(cluster: &Cluster, guest: &str, more: &[&str]) {
    cluster.cli(&[&["module", "deploy", paths::guest(guest).to_str().expect("text")], more].concat());
}

fn account(path: &str, password: &str) -> Call {
    Call::new(&format!("POST {path}"), json!({ "name": "ann", "password": password })).with_header(JSON.0, JSON.1)
}

fn send(cluster: &Cluster, node: u64, call: &Call) -> Response {
    Transport::Http1.send(cluster.address(node), call)
}

/// Runs `meanwhile` while a follower receives nothing from the leader, and gives it the follower's id. Then the follower catches up.
fn while_lagging<T>(cluster: &Cluster, token: &str, during_lag: impl FnOnce(u64) -> T) -> T {
    cluster.wait_applied(token);
    let leader = cluster.status_with_token(1, token)["leader_id"].as_u64().expect("a leader");
    let follower = if leader == 3 { 2 } else { 3 };
    // Opens the follower's connection for forwarding, whose handshake couldn't complete afterwards.
    assert!(send(cluster, follower, &Call::new("PUT /still/kv/earlier", "").with_token(Some(token))).is_success());
    cluster.network().set_one_way(leader, follower, Flow::Held);
    let result = during_lag(follower);
    cluster.network().heal();
    result
}

/// Sends a request without waiting for its response.
fn send_without_waiting(cluster: &Cluster, node: u64, line: &str, headers: &[(&str, &str)], body: &str) -> Client {
    let (method, target) = line.split_once(' ').expect("a method and a target");
    let mut client = cluster.client(node).response_timeout(wait::blocking());
    client.send(&encode(method, target, headers, body.as_bytes())).expect("it is sent");
    client
}

/// Waits until the leader has seen what this follower has queued: a later write of the follower's to another module is applied there.
fn wait_forwarded(cluster: &Cluster, follower: u64, token: &str) {
    wait::until("the write is queued", wait::LONG, || {
        (cluster.status_with_token(follower, token)["queue_bytes"] != 0).then_some(())
    });
    let _later = send_without_waiting(
        cluster,
        follower,
        "PUT /still/kv/later",
        &[("authorization", &format!("Bearer {token}"))],
        "1",
    );
    let later = Call::new("GET /still/kv/later", "").with_token(Some(token));
    wait::until("the later write is applied", wait::LONG, || send(cluster, 1, &later).is_success().then_some(()));
}

fn lagging_cluster() -> (Cluster, String) {
    let cluster = start(3, &["--tokens"], Options { proxied: true, ..Options::default() });
    cluster.cli(&["module", "deploy", "kv", "--at", "/still"]);
    let token = cluster.token("operator", "admin", "/");
    (cluster, token)
}

#[test]
fn anonymous_request_never_reaches_private_module_that_takes_over_its_path() {
    let (cluster, token) = lagging_cluster();
    cluster.cli(&["module", "deploy", "kv", "--at", "/kv/guest", "--public"]);
    let [mut write, mut read] = while_lagging(&cluster, &token, |follower| {
        cluster.cli(&["module", "remove", "--at", "/kv/guest"]);
        assert!(send(&cluster, 1, &Call::new("PUT /kv/guest/private", "secret").with_token(Some(&token))).is_success());
        let read = send_without_waiting(&cluster, follower, "GET /kv/guest/private", &[], "");
        let write = send_without_waiting(&cluster, follower, "PUT /kv/guest/planted", &[], "from a visitor");
        wait_forwarded(&cluster, follower, &token);
        [write, read]
    });
    assert_eq!([&mut write, &mut read].map(|client| client.receive(false).expect("a response").status), [401, 401]);
    assert_eq!(send(&cluster, 1, &Call::new("GET /kv/guest/planted", "").with_token(Some(&token))).status, 404);
}

#[test]
fn a_node_that_has_not_applied_a_deployment_logs_no_password() {
    let (cluster, token) = lagging_cluster();
    // So that all nodes have compiled it.
    deploy(&cluster, "members", &["--at", "/warm"]);
    let (sign_up, authorization) = (account("/shop/signup", "Canary-7Qx2-Lm9v"), format!("Bearer {token}"));
    let mut waiting = while_lagging(&cluster, &token, |follower| {
        deploy(&cluster, "members", &["--at", "/shop"]);
        let waiting = send_without_waiting(
            &cluster,
            follower,
            "POST /shop/signup",
            &[JSON, ("authorization", &authorization)],
            &sign_up.body,
        );
        wait_forwarded(&cluster, follower, &token);
        waiting
    });
    assert_eq!(waiting.receive(false).expect("a response").status, 201);
    for entry in std::fs::read_dir(cluster.data(1).join("raft-log")).expect("the log") {
        let bytes = std::fs::read(entry.expect("an entry").path()).unwrap_or_default();
        assert!(memchr::memmem::find(&bytes, b"Canary-7Qx2-Lm9v").is_none());
    }
}

#[test]
fn a_hook_sees_every_acknowledged_write() {
    let (cluster, token) = lagging_cluster();
    deploy(&cluster, "members", &["--at", "/shop", "--public"]);
    let log_in = account("/shop/login", "correct horse");
    let mut waiting = while_lagging(&cluster, &token, |follower| {
        assert_eq!(send(&cluster, 1, &account("/shop/signup", "correct horse")).status, 201);
        let waiting = send_without_waiting(&cluster, follower, "POST /shop/login", &[JSON], &log_in.body);
        // A stale hook on the follower would be done by the time this one is.
        assert_eq!(send(&cluster, 1, &log_in).status, 200);
        waiting
    });
    assert_eq!(waiting.receive(false).expect("a response").status, 200);
}

#[track_caller]
fn assert_unverifiable(response: &Response) {
    assert!(
        response.problem_outcome() == Some(Outcome::Unknown) && response.to_string().contains("unverifiable"),
        "{response}"
    );
}

#[test]
fn a_retry_gets_the_recorded_response_or_an_unknown_outcome() {
    let cluster = start(3, &[], Options::default());
    deploy(&cluster, "members", &["--at", "/shop"]);
    let backup = cluster.directory().join("shop.snapshot");
    let backup = backup.to_str().expect("text");
    let changes = [&["node", "rekey"][..], &["module", "restore", backup, "--at", "/shop"]];
    for (round, change) in changes.into_iter().enumerate() {
        let keyed = |call: Call, key: &str| call.with_header("idempotency-key", format!("{key}-{round}"));
        assert!(send(&cluster, 1, &account("/shop/signup", "correct horse")).is_success());
        let log_in = keyed(account("/shop/login", "correct horse"), "login");
        let set = send(&cluster, 1, &log_in).header("set-cookie").expect("a session").to_owned();
        let cookie = set.split(';').next().expect("a cookie");
        let (me, leave) = (
            Call::new("GET /shop/me", "").with_header("cookie", cookie),
            keyed(Call::new("DELETE /shop/me", "").with_header("cookie", cookie), "leave"),
        );
        let plain = keyed(Call::new("PUT /kv/a", round), "plain");
        let created = send(&cluster, 1, &plain).status;
        cluster.cli(&["snapshot", "save", backup, "--at", "/shop", "--force"]);
        // From here on, the login's hook would fail.
        assert_eq!(send(&cluster, 1, &leave).status, 200);
        for (node, transport) in cluster.ids().zip([Transport::Http1, Transport::Http2, Transport::Lines]) {
            assert_eq!(
                transport.send(cluster.address(node), &log_in).header("set-cookie"),
                Some(&*set),
                "{transport:?}"
            );
        }
        assert_eq!(send(&cluster, 2, &keyed(account("/shop/login", "another horse"), "login")).status, 422);

        cluster.cli(change);
        for (node, transport) in cluster.ids().zip([Transport::Http1, Transport::Http2, Transport::Archive]) {
            let retried = transport.send(cluster.address(node), &log_in);
            assert!(
                retried.status == 500 && retried.json()["outcome"] == "unknown",
                "{change:?} {transport:?}: {retried}"
            );
            assert_eq!(send(&cluster, node, &me).status, 401, "{change:?} ends sessions");
        }
        if round == 0 {
            assert_unverifiable(&send(&cluster, 2, &leave));
        }
        let retried = send(&cluster, 3, &plain);
        assert_eq!((retried.status, retried.header("idempotent-replayed")), (created, Some("true")));
    }
    cluster.wait_converged();
}

#[test]
fn retry_of_write_applied_by_last_release_is_not_rejected() {
    if !released::can_run() {
        return;
    }
    let mut cluster = start(1, &["--tokens"], Options { binary: Some(released::binary()), ..Options::default() });
    cluster.cli(&["module", "deploy", "etcd", "--at", "/etcd"]);
    let token = cluster.token("writer", "write", "/");
    let put = |key: &str| {
        Call::new("POST /etcd/v3/kv/put", json!({ "key": "YQ==" }))
            .with_header("idempotency-key", key)
            .with_token(Some(&token))
    };
    let first = send(&cluster, 1, &put("old"));
    assert_eq!(first.status, 200);
    cluster.terminate(1);
    cluster.set_binary(1, &paths::raftlet());
    cluster.restart_all();
    assert_eq!(send(&cluster, 1, &put("old")).body, first.body);
    cluster.cli(&["cluster", "upgrade"]);
    assert_eq!(send(&cluster, 1, &put("old")).body, first.body);
}
