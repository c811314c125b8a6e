//! Migrates a live etcd into a module while nodes are killed, then exports it to a snapshot file from which another
//! etcd starts. All three must have the same keys at every revision.

use std::ffi::OsString;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use raftlet_tests::cluster::Options;
use raftlet_tests::ports::Reserved;
use raftlet_tests::process::{Finished, Signal, run, run_program};
use raftlet_tests::{Client, Process, etcd, needs, wait};
use serde_json::{Value, json};
use tempfile::TempDir;

/// An etcd of one member.
struct Old {
    _process: Process,
    _ports: [Reserved; 2],
    _directory: TempDir,
    url: String,
    client: Client,
}

impl Old {
    /// `restored`: from this file.
    fn start(restored: Option<&Path>) -> Old {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let ports = [(); 2].map(|()| Reserved::any().expect("a free port"));
        let [url, peer] = ports.each_ref().map(|port| format!("http://{}", port.address()));
        let data = directory.path().join("data").display().to_string();
        let cluster = format!("old={peer}");
        let own = ["--name", "old", "--data-dir", &data, "--initial-cluster", &cluster];
        let own = [&own[..], &["--initial-advertise-peer-urls", &peer]].concat();
        if let Some(file) = restored {
            let file = file.display().to_string();
            let args = [&["snapshot", "restore", &file], &own[..]].concat();
            succeed(&run_program(&etcd::programs().join("etcdutl"), &args, wait::LONG));
        }
        let listen = ["--listen-client-urls", &url, "--advertise-client-urls", &url, "--listen-peer-urls", &peer];
        let args: Vec<OsString> = own.into_iter().chain(listen).map(Into::into).collect();
        let server = etcd::programs().join("server");
        let process = Process::start_program(&server, "etcd", directory.path(), &args, &[], Signal::KILL);
        let mut client = Client::new(ports[0].address());
        wait::until("etcd answers", wait::LONG, || client.get("/health").ok().filter(|reply| reply.status == 200));
        Old { _process: process, _ports: ports, _directory: directory, url, client }
    }
}

#[track_caller]
fn succeed(done: &Finished) {
    assert!(done.status.success(), "{}\n{}", done.stdout, done.stderr);
}

fn ask(client: &mut Client, path: &str, request: &Value) -> Value {
    let request = request.to_string();
    // Nodes may have just been killed.
    let reply = wait::until(path, wait::LONG, || {
        client.request("POST", path, &[], request.as_bytes()).ok().filter(|reply| reply.status < 500)
    });
    assert_eq!(reply.status, 200, "{path} {request}: {}", String::from_utf8_lossy(&reply.body));
    serde_json::from_slice(&reply.body).expect("JSON")
}

/// All keys at that revision, and the newest revision.
fn keys(client: &mut Client, revision: u64) -> (Value, u64) {
    let all = STANDARD.encode([0]);
    let mut answer = ask(client, "/v3/kv/range", &json!({ "key": all, "range_end": all, "revision": revision }));
    let newest = answer["header"]["revision"].as_str().and_then(|revision| revision.parse().ok()).expect("a number");
    (answer["kvs"].take(), newest)
}

/// Writes, deletes and grants until it is told to stop.
fn write(client: &mut Client, until: &AtomicBool) {
    let lease = ask(client, "/v3/lease/grant", &json!({ "TTL": 3600 }))["ID"].clone();
    for number in 0.. {
        let key = STANDARD.encode(format!("/things/{}", number % 200));
        let put = json!({ "key": key, "value": STANDARD.encode(vec![b'x'; number % 900]), "lease": lease });
        match number % 10 {
            3 => ask(client, "/v3/kv/deleterange", &json!({ "key": key })),
            7 => ask(
                client,
                "/v3/kv/txn",
                &json!({ "success": [{ "request_put": put }, { "request_delete_range": { "key": STANDARD.encode("/things/1") } }] }),
            ),
            _ => ask(client, "/v3/kv/put", &put),
        };
        if until.load(Relaxed) {
            return;
        }
    }
}

#[test]
fn a_live_etcd_is_migrated_and_exported_again() {
    needs::require(&[needs::GO]);
    let mut old = Old::start(None);
    let mut cluster = etcd::start(3, Options { args: vec!["--admin-listen=127.0.0.1:0".into()], ..Options::default() });
    for (path, request) in [
        ("/v3/auth/user/add", json!({ "name": "root", "password": "of root" })),
        ("/v3/auth/user/grant", json!({ "user": "root", "role": "root" })),
        ("/v3/lease/grant", json!({ "ID": 77, "TTL": 500 })),
    ] {
        ask(&mut old.client, path, &request);
    }
    let directory = cluster.directory().display().to_string();
    let follow = ["etcd", "follow", &old.url, "--dir", &directory];
    let (is_over, mut writer) = (AtomicBool::new(false), Client::new(old.client.address()));
    thread::scope(|scope| {
        scope.spawn(|| write(&mut writer, &is_over));
        let args: Vec<OsString> = follow.iter().map(Into::into).collect();
        let mut following = Process::start("follow", cluster.directory(), &args, Signal::KILL);
        for id in cluster.ids() {
            wait::until("the module follows", wait::LONG, || following.stdout().contains("Mirroring").then_some(()));
            cluster.kill(id);
            cluster.restart(id);
            cluster.wait_ready(id);
        }
        let refused = cluster.client(1).request("POST", "/v3/kv/range", &[], br#"{"key":"AA=="}"#).expect("an answer");
        assert!(String::from_utf8_lossy(&refused.body).contains("is moving in"), "others wait");
        following.kill();
        is_over.store(true, Relaxed);
    });
    // A quota that is too small is an error, and the migration can continue after it was raised.
    let set_quota = |bytes| cluster.cli(&["module", "deploy", "--limit", &format!("store_bytes_max={bytes}")]);
    set_quota(1);
    ask(&mut old.client, "/v3/kv/put", &json!({ "key": "bGF0ZQ==", "value": "bGF0ZQ==" }));
    let full = run(&follow, wait::LONG);
    assert!(!full.status.success() && full.stderr.contains("--limit store_bytes_max"), "{full:?}");
    set_quota(0);
    let switched = run(&[&follow[..], &["--switch"]].concat(), wait::LONG);
    succeed(&switched);
    assert!(switched.stdout.contains("Both have the same"), "{}", switched.stdout);
    let again = run(&[&follow[..], &["--cutover"]].concat(), wait::LONG);
    assert!(again.stderr.contains("the migration is complete") && !again.stderr.contains("delete"), "{again:?}");
    let warned = run(&["module", "deploy", "--set=MAX_REQUEST_BYTES=2MB", "--dir", &directory], wait::LONG);
    assert!(warned.status.success() && warned.stderr.contains("warning: MAX_REQUEST_BYTES must be"), "{warned:?}");

    let file = cluster.directory().join("back.db");
    let (endpoint, back) = (cluster.address(2).to_string(), file.display().to_string());
    let save = ["--endpoints", &endpoint, "snapshot", "save", &back];
    succeed(&run_program(&etcd::programs().join("etcdctl"), &save, wait::LONG));
    let mut out = Old::start(Some(&file));

    let newest = keys(&mut old.client, 0).1;
    assert!(newest > 10, "{newest}");
    for revision in [2, newest / 3, newest / 2, newest - 1, newest] {
        let expected = keys(&mut old.client, revision);
        assert_eq!(keys(&mut cluster.client(1), revision), expected, "revision {revision}");
        assert_eq!(keys(&mut out.client, revision), expected, "revision {revision}, from the module's snapshot");
    }
    for client in [&mut cluster.client(3), &mut out.client] {
        let leases = ask(client, "/v3/lease/leases", &json!({}))["leases"].clone();
        assert!(leases.as_array().expect("a list").contains(&json!({ "ID": "77" })), "{leases}");
        ask(client, "/v3/auth/enable", &json!({}));
        ask(client, "/v3/auth/authenticate", &json!({ "name": "root", "password": "of root" }));
    }
}
