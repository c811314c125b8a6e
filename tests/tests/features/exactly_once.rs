//! Idempotency keys on real nodes: a command that is retried, on any node and after any fault, is applied once and
//! returns its original response.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::http::Outcome;
use raftlet_tests::idempotency::{KEY, REPLAYED, RETRY_TIMEOUT, replayed_parts, retry_request};
use raftlet_tests::process::run;
use raftlet_tests::{Cluster, paths, prerequisites, wait, wall_clock};

const BENCH_TIMEOUT: Duration = wait::LONG;

fn with_module(name: &str) -> Cluster {
    let module: Option<PathBuf> = Some(paths::guest(name));
    Cluster::start_with(3, Options { module, ..Options::default() })
}

#[test]
fn a_retry_gets_the_original_response_on_every_node_despite_faults() {
    let mut cluster = Cluster::start(3);
    let nodes = cluster.addresses();
    let leader = cluster.leader();
    let first = retry_request(&nodes, 0, "PUT", "/kv/a", "one", b"first");
    assert_eq!(first.status, 201, "{first}");
    let missed = retry_request(&nodes, 1, "DELETE", "/kv/none", "two", b"");
    assert_eq!(missed.status, 404, "{missed}");
    let over = cluster.client(2).put("/kv/a", b"second").expect("an answer");
    assert!(over.is_success(), "{over}");

    let repeat = |when: &str| {
        for node in 0..nodes.len() {
            // Quoted, as the draft has it, or bare: the same key.
            for key in ["one", "\"one\""] {
                let again = retry_request(&nodes, node, "PUT", "/kv/a", key, b"first");
                assert_eq!(replayed_parts(&again), replayed_parts(&first), "{when}: {again}");
                assert_eq!(again.header(REPLAYED), Some("true"), "{when}: {again}");
                assert!(again.number("raftlet-index") > first.number("raftlet-index"), "{when}: {again}");
            }
            assert_eq!(
                replayed_parts(&retry_request(&nodes, node, "DELETE", "/kv/none", "two", b"")),
                replayed_parts(&missed),
                "{when}"
            );
        }
    };
    repeat("at once");
    cluster.kill(leader);
    repeat("after the leader's end");
    cluster.restart_all();
    repeat("after its return");
    cluster.kill_all();
    cluster.restart_all();
    repeat("after a restart of all");
    cluster.wait_converged();
    for node in cluster.ids() {
        let read = cluster.client(node).get("/kv/a").expect("an answer");
        assert_eq!((read.body.as_slice(), read.header("etag")), (&b"second"[..], over.header("etag")), "node {node}");
        let status = cluster.client(node).get("/_/status").expect("an answer").json();
        let idempotency = &status["modules"][0]["idempotency"];
        assert_eq!((&idempotency["keys"], &idempotency["window_ms"]), (&2.into(), &600_000.into()), "{idempotency}");
        assert!(
            idempotency["bytes"].as_u64() > Some(100) && idempotency["bytes_max"].as_u64() > Some(1 << 20),
            "{idempotency}"
        );
        let metrics = cluster.client(node).get("/_/metrics").expect("an answer").body;
        let metrics = String::from_utf8(metrics).expect("text");
        assert!(metrics.contains("raftlet_idempotency_keys{module=\"/\"} 2\n"), "{metrics}");
    }
}

#[test]
fn one_clock_that_jumps_ahead_expires_no_key() {
    const HOUR_MS: i64 = 3_600_000;
    let mut cluster = Cluster::start_with(3, Options { clocks: true, ..Options::default() });
    let nodes = cluster.addresses();
    let first = retry_request(&nodes, 0, "PUT", "/kv/a", "one", b"first");
    // Keys are kept for ten minutes by the clock of the cluster.
    for turn in 1..=2 {
        let leader = cluster.leader();
        wall_clock::set(cluster.directory(), leader, turn * HOUR_MS);
        for number in 0..5 {
            let put = cluster.client(leader).put(&format!("/kv/{turn}/{number}"), b"").expect("an answer");
            assert!(put.is_success(), "{put}");
        }
        let again = retry_request(&nodes, 0, "PUT", "/kv/a", "one", b"first");
        assert_eq!((again.header(REPLAYED), replayed_parts(&again)), (Some("true"), replayed_parts(&first)), "{again}");
        wall_clock::set(cluster.directory(), leader, 0);
        cluster.kill(leader);
        cluster.restart(leader);
        cluster.wait_ready(leader);
    }
}

#[test]
fn idempotency_key_must_be_well_formed_and_match_its_request() {
    let cluster = Cluster::start(3);
    let mut client = cluster.client(1);
    let mut send = |method: &str, target: &str, keys: &[&str], body: &[u8]| {
        let headers: Vec<_> = keys.iter().map(|key| (KEY, *key)).collect();
        client.request(method, target, &headers, body).expect("an answer")
    };
    assert_eq!(send("PUT", "/kv/a", &["k"], b"1").status, 201);
    for (method, target, body) in
        [("PUT", "/kv/a", &b"2"[..]), ("PUT", "/kv/b", b"1"), ("POST", "/kv/a", b"1"), ("PUT", "/kv/a?x", b"1")]
    {
        let reused = send(method, target, &["k"], body);
        assert_eq!((reused.status, reused.problem_outcome()), (422, Some(Outcome::Rejected)), "{reused}");
        assert_eq!(reused.json()["type"], "/_/problems/idempotency-key-reused");
    }
    let long = "k".repeat(256);
    for keys in [&[""][..], &["a b"], &["\"a"], &["\"\""], &[&long], &["a", "b"], &["a", "a"]] {
        let bad = send("PUT", "/kv/c", keys, b"1");
        assert_eq!((bad.status, bad.problem_outcome()), (400, Some(Outcome::Rejected)), "{keys:?}: {bad}");
        assert_eq!(bad.json()["type"], "/_/problems/bad-idempotency-key");
    }
    assert_eq!(send("GET", "/kv/c", &["a b"], b"").status, 404, "a read needs no key, and none was written");
    assert_eq!(send("GET", "/kv/a", &["k"], b"").body, b"1");
    assert_eq!(send("PUT", "/kv/c", &[&long[1..]], b"1").status, 201);
    cluster.wait_converged();
}

#[test]
fn a_failed_commands_response_is_recorded_too() {
    let cluster = with_module("hostile");
    let nodes = cluster.addresses();
    for name in ["trap", "panic", "loop"] {
        let first = retry_request(&nodes, 0, "POST", &format!("/{name}"), name, b"");
        assert_eq!((first.status, first.problem_outcome()), (500, Some(Outcome::Rejected)), "{first}");
        for node in 0..nodes.len() {
            let again = retry_request(&nodes, node, "POST", &format!("/{name}"), name, b"");
            assert_eq!(replayed_parts(&again), replayed_parts(&first));
            assert_eq!(again.header(REPLAYED), Some("true"));
        }
    }
    let other = retry_request(&nodes, 0, "POST", "/put/x", "trap", b"");
    assert_eq!(other.status, 422, "{other}");
    cluster.wait_converged();
}

#[test]
fn bench_with_retry_survives_a_killed_leader() {
    const OPS: &str = "6000";
    let mut cluster = Cluster::start(3);
    let urls = cluster.addresses().into_iter().flat_map(|a| ["--url".to_owned(), format!("http://{a}")]);
    let args = ["bench", "--ops", OPS, "--clients", "20", "--retry", "--verify", "--json"];
    let args: Vec<OsString> = args.into_iter().map(Into::into).chain(urls.map(Into::into)).collect();
    let finished = std::thread::scope(|scope| {
        let bench = scope.spawn(|| run(&args, BENCH_TIMEOUT));
        wait::until("the bench has written a part", RETRY_TIMEOUT, || {
            let status = cluster.client(1).get("/_/status").ok()?;
            (status.json()["commands"].as_u64()? > 500).then_some(())
        });
        assert!(!bench.is_finished(), "the bench ended before the leader was killed; it proves nothing");
        let leader = cluster.leader();
        cluster.kill(leader);
        cluster.restart(leader);
        bench.join().expect("the bench ran")
    });
    assert!(finished.status.success(), "{finished:?}");
    let result: serde_json::Value = serde_json::from_str(&finished.stdout).expect("one JSON object");
    assert_eq!((&result["errors"], &result["verified"]), (&0.into(), &6000.into()), "{result}");
    assert!(result["retries"].as_u64() > Some(0), "a leader died: something was sent again: {result}");
    cluster.restart_all();
    cluster.wait_converged();
}

#[test]
fn idempotency_limits_are_enforced_and_stay_with_the_path() {
    let cluster = Cluster::start_with(1, Options::with_admin());
    let module = |args: &[&str]| cluster.cli(&[&["module"], args, &["--at", "/a"]].concat());
    let limits = || {
        let status = cluster.client(1).get("/_/status").expect("an answer").json();
        ["window_ms", "keys_max", "bytes_max"].map(|name| status["modules"][1]["idempotency"][name].as_u64().unwrap())
    };
    module(&["deploy", "kv", "--limit", "store_bytes_max=64MiB"]);
    assert_eq!(limits(), [600_000, 62_500, 16 << 20]);
    module(&["deploy", "--limit", "fuel_per_command=40000000", "--limit", "store_bytes_max=1GiB"]);
    assert_eq!(limits(), [600_000, 62_500, 16 << 20], "only a new module gets defaults");
    module(&["deploy", "--limit", "idempotency_keys_max=1", "--limit", "idempotency_bytes_max=2KiB"]);
    module(&["deploy", "--limit", "idempotency_window_ms=900000"]);
    for change in [&[&["rollback"][..]][..], &[&["remove"], &["deploy", "kv"]]] {
        change.iter().for_each(|args| drop(module(args)));
        assert_eq!(limits(), [900_000, 1, 2048], "{change:?}");
    }
    let put = |key| cluster.client(1).request("PUT", "/a/kv/a", &[(KEY, key)], b"").expect("an answer").status;
    assert_eq!([put("first"), put("second")], [201, 503]);
    let zero = cluster.try_cli(&["module", "deploy", "--at", "/a", "--limit", "idempotency_window_ms=0"]);
    assert!(zero.stderr.contains("must be at least 1"));
}

#[test]
fn the_javascript_client_uses_a_session_and_replaces_it() {
    prerequisites::require(&[prerequisites::NODE]);
    let cluster = Cluster::start_with(1, Options::with_admin());
    cluster.cli(&["module", "deploy", "--limit", "idempotency_keys_max=4"]);
    let script = r#"
        const [, worker, url, admin] = process.argv;
        const client = new (await import(worker)).Client(url);
        const put = async (path) => (await client.fetch(path, { method: 'PUT', signal: AbortSignal.timeout(20_000) })).status;
        const statuses = [];
        for (let n = 0; n < 5; n++) statuses.push(...(await Promise.all([put(`/kv/a${n}`), put(`/kv/b${n}`)])));
        const body = (await import('node:fs')).readFileSync(process.argv[4]);
        await fetch(`${admin}/_/modules?at=/new`, { method: 'POST', body });
        console.log([...new Set([...statuses, await put('/new/kv/a')])].join());
    "#;
    let status = || cluster.client(1).get("/_/status").expect("an answer").json();
    let urls = [cluster.address(1).to_string(), status()["admin_address"].as_str().expect("an address").into()];
    let mut node = std::process::Command::new("node");
    node.args(["--input-type=module", "-e", script, concat!(env!("CARGO_MANIFEST_DIR"), "/../wit/js/tasks/worker.js")]);
    let output = node.args(urls.map(|address| format!("http://{address}"))).arg(paths::guest("kv")).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "201\n", "{}", String::from_utf8_lossy(&output.stderr));
    let status = status();
    assert_eq!([0, 1].map(|at| &status["modules"][at]["idempotency"]["client_sessions"]), [1, 1], "{status}");
}
