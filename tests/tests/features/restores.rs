//! Restores of etcd tenants, alone and with the cluster: no revision is issued twice, watches end, and a backup of any size
//! can be restored. `examples/etcd/src/tests/restores.rs` checks random histories.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use age::secrecy::ExposeSecret as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use raftlet_tests::cluster::Options;
use raftlet_tests::process::run;
use raftlet_tests::proxy::Flow;
use raftlet_tests::{Client, Cluster, Launcher, etcd, http, paths, wait, wall_clock};
use serde_json::{Value, json};

fn start(nodes: u64) -> Cluster {
    start_with(nodes, Options::long_timeouts())
}

fn start_with(nodes: u64, mut options: Options) -> Cluster {
    options.args.push("--admin-listen=127.0.0.1:0".into());
    let cluster = etcd::start(nodes, options);
    let deployed = cluster.try_cli(&["module", "deploy", "etcd", "--at", "/a"]);
    assert!(deployed.stderr.contains("warning: the module at /a has no quota"), "{deployed:?}");
    cluster
}

fn post(client: &mut Client, path: &str, request: &Value) -> Value {
    let response = client.request("POST", path, &[], request.to_string().as_bytes()).expect("a response");
    assert_eq!(response.status, 200, "{path}: {}", String::from_utf8_lossy(&response.body));
    response.json()
}

fn number(text: &Value) -> u64 {
    text.as_str().and_then(|text| text.parse().ok()).expect("a number")
}

/// Returns the revision.
fn put(client: &mut Client, key: &str, value: &[u8]) -> u64 {
    let request = json!({ "key": STANDARD.encode(key), "value": STANDARD.encode(value) });
    number(&post(client, "/a/v3/kv/put", &request)["header"]["revision"])
}

fn get(client: &mut Client, at: &str, key: &str) -> (Vec<u8>, Value) {
    let mut found = post(client, &format!("{at}/v3/kv/range"), &json!({ "key": STANDARD.encode(key) }));
    (STANDARD.decode(found["kvs"][0]["value"].as_str().unwrap_or_default()).expect("base64"), found["header"].take())
}

/// A megabyte that can't be compressed.
fn value(seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; 1_000_000];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a plain path")
}

#[test]
fn a_restored_tenant_ends_its_watches_and_reuses_no_revision() {
    let cluster = start(3);
    let (mut client, file) = (cluster.client(2), cluster.directory().join("a.snapshot"));
    put(&mut client, "k", b"saved");
    cluster.cli(&["snapshot", "save", text(&file), "--at", "/a"]);
    let id = get(&mut client, "/a", "k").1["cluster_id"].take();
    let watch_from = |revision: u64| {
        let mut watch = TcpStream::connect(cluster.address(3)).expect("the node runs");
        watch.set_read_timeout(Some(wait::blocking())).expect("a time");
        let request = json!({ "create_request": { "key": "aw==", "start_revision": revision } }).to_string();
        watch.write_all(&http::encode("POST", "/a/v3/watch", &[], request.as_bytes())).expect("sent");
        BufReader::new(watch).lines().map_while(Result::ok)
    };
    for _ in 0..2 {
        let seen = put(&mut client, "k", b"lost");
        let mut lines = watch_from(seen + 1);
        assert!(lines.any(|line| line.contains(r#""created":true"#)));

        let restored = cluster.try_cli(&["module", "restore", text(&file), "--at", "/a"]);
        assert!(restored.status.success() && !restored.stderr.contains("not told"), "{restored:?}");
        let is_compacted = |line: &str| line.contains(r#""canceled":true"#) && line.contains("compact_revision");
        // After code 14, `Unavailable`, an etcd client resumes its watch.
        assert!(lines.any(|line| line.contains(r#""code":14"#) || is_compacted(&line)));
        assert!(watch_from(seen + 1).any(|line| is_compacted(&line)));
        let (value, header) = get(&mut client, "/a", "k");
        assert!(value == b"saved" && number(&header["revision"]) > seen && header["cluster_id"] == id, "{header}");
        assert!((seen + 1..1 << 53).contains(&put(&mut client, "k", b"new")));
        let stale = json!({ "compare": [{ "key": "aw==", "target": "MOD", "mod_revision": seen }] });
        assert_eq!(post(&mut client, "/a/v3/kv/txn", &stale)["succeeded"], Value::Null);
    }
    cluster.cli(&["module", "restore", text(&file), "--at", "/copy"]);
    let [root, copy] = ["", "/copy"].map(|at| get(&mut client, at, "k").1["cluster_id"].take());
    assert!(root != id && copy != id && root != copy, "each tenant has an ID of its own");
    cluster.wait_converged();
}

#[test]
fn a_tenant_that_is_created_from_a_backup_is_never_empty() {
    let cluster = start(3);
    let file = cluster.directory().join("a.snapshot");
    cluster.cli(&["module", "deploy", "--at", "/a", "--host", "a.example"]);
    put(&mut cluster.client(1), "k", b"saved");
    cluster.cli(&["snapshot", "save", text(&file), "--at", "/a"]);
    cluster.cli(&["module", "remove", "--at", "/a"]);
    cluster.wait_converged();
    let gone = cluster.client(1).request("POST", "/a/v3/kv/range", &[], b"{}").expect("a response");
    assert_eq!(String::from_utf8_lossy(&gone.body), "no etcd module is deployed at /a");
    let restored = std::thread::scope(|scope| {
        for (node, serializable) in [(1, true), (2, false), (3, true)] {
            let mut client = cluster.client(node);
            let request = json!({ "key": "aw==", "serializable": serializable }).to_string();
            scope.spawn(move || {
                let first = wait::until("the tenant responds", wait::LONG, || {
                    let mut responses =
                        (0..1_000).map(|_| client.request("POST", "/a/v3/kv/range", &[], request.as_bytes()));
                    responses.find_map(|response| response.ok().filter(|response| response.status == 200))
                });
                assert_eq!(first.json()["count"], "1", "node {node}");
            });
        }
        cluster.try_cli(&["module", "restore", text(&file), "--at", "/a"])
    });
    assert!(restored.status.success() && restored.stderr.contains("--at /a --host a.example"), "{restored:?}");

    // A restore that the module rejects creates nothing.
    let keyed = [("idempotency-key", "1"), ("idempotency-key", "2")];
    for header in keyed {
        assert!(
            cluster
                .client(1)
                .request("POST", "/a/v3/kv/put", &[header], br#"{"key":"aw=="}"#)
                .expect("a response")
                .is_success()
        );
    }
    cluster.cli(&["snapshot", "save", text(&file), "--at", "/a", "--force"]);
    cluster.cli(&["module", "deploy", "etcd", "--at", "/b", "--limit", "idempotency_keys_max=1"]);
    cluster.cli(&["module", "remove", "--at", "/b"]);
    cluster.cli(&["token", "create", "--name", "of-b", "--role", "read", "--path", "/b"]);
    let rejected = cluster.try_cli(&["module", "restore", text(&file), "--at", "/b", "--revoke-tokens"]);
    assert!(cluster.cli(&["token", "list"]).contains("of-b"));
    assert!(
        rejected.stderr.contains("idempotency") && !cluster.cli(&["module", "list"]).contains("/b"),
        "{rejected:?}"
    );

    cluster.cli(&["module", "deploy", "--at", "/a", "--host", "a.example", "--host-only"]);
    cluster.cli(&["snapshot", "save", text(&file), "--at", "/a", "--force"]);
    cluster.cli(&["token", "create", "--name", "of-a", "--role", "read", "--path", "/a"]);
    cluster.cli(&["module", "remove", "--at", "/a"]);
    let restored = cluster.try_cli(&["module", "restore", text(&file), "--at", "/a", "--revoke-tokens"]);
    assert!(restored.stderr.contains("--host a.example --host-only"), "{restored:?}");
    assert!(!cluster.cli(&["token", "list"]).contains("of-a"));
    cluster.wait_converged();
}

#[test]
fn restoring_a_cluster_twice_from_one_backup_reuses_no_revision() {
    let cluster = start(1);
    let file = cluster.directory().join("all.snapshot");
    // A module without the export `restore`.
    cluster.cli(&["module", "deploy", text(&paths::guest("hostile")), "--at", "/old"]);
    put(&mut cluster.client(1), "k", b"saved");
    cluster.cli(&["snapshot", "save", text(&file)]);
    let mut seen = put(&mut cluster.client(1), "k", b"lost");

    let old = cluster.directory().join("old.snapshot");
    cluster.cli(&["snapshot", "save", text(&old), "--at", "/old"]);
    let warned = cluster.try_cli(&["module", "restore", text(&old), "--at", "/old"]);
    assert!(warned.status.success() && warned.stderr.contains("because it was built before 0.4.0"), "{warned:?}");

    let backup_dir = tempfile::tempdir().expect("a directory");
    let backup = backup_dir.path().join("all.snapshot");
    std::fs::copy(&file, &backup).expect("copied");
    drop(cluster);
    // What a killed restore leaves behind doesn't block the next one, which here fails for its settings.
    let dir = backup_dir.path().join("node");
    std::fs::create_dir_all(dir.join("log")).expect("created");
    for file in ["restore.partial", "cluster-key.json"] {
        std::fs::write(dir.join(file), "").expect("written");
    }
    let flags =
        "node start --listen=127.0.0.1:0 --peer-listen=127.0.0.1:0 --advertise=127.0.0.1:1 --set=MAX_REQUEST_BYTES=2MB";
    let rejected =
        run(&Vec::from_iter(flags.split(' ').chain(["--dir", text(&dir), "--restore", text(&backup)])), wait::LONG);
    assert!(rejected.stderr.contains("invalid settings: MAX_REQUEST_BYTES"), "{rejected:?}");

    for _ in 0..2 {
        let mut restored = Launcher::new(1);
        restored.start(&["--restore", text(&backup)]);
        assert!(restored.output().contains("is not told about the restore (/old)"), "{}", restored.output());
        assert_eq!(restored.client(1).get("/_/status").expect("a status").json()["schedule_paused"], true);
        let (value, header) = get(&mut restored.client(1), "/a", "k");
        assert!(value == b"saved" && number(&header["revision"]) > seen, "{header} after {seen}");
        seen = put(&mut restored.client(1), "k", b"lost");
    }
}

#[test]
fn a_recovery_reuses_no_revision_of_a_lost_write() {
    let mut cluster = start(3);
    put(&mut cluster.client(1), "k", b"kept");
    cluster.cli(&["node", "transfer-leadership", "1"]);
    cluster.wait_converged();
    cluster.kill(3);
    let seen = (0..5).map(|_| put(&mut cluster.client(1), "k", b"lost")).max().expect("five");
    (1..=2).for_each(|node| cluster.kill(node));
    let recovered = run(&["node", "recover", "--accept-loss", "--dir", text(&cluster.data(3))], wait::LONG);
    assert!(recovered.status.success() && recovered.stdout.contains("Modules are told"), "{recovered:?}");
    cluster.restart(3);
    cluster.wait_ready(3);
    let (value, header) = get(&mut cluster.client(3), "/a", "k");
    assert!(value == b"kept" && number(&header["revision"]) > seen, "{header} after {seen}");
}

/// Larger than the limit of feature level 3, which is also the size from which an upload is treated as large.
#[test]
fn a_large_backup_is_restored_while_leadership_changes() {
    const VALUES: u64 = 70;
    let cluster = start(3);
    let (mut client, file) = (cluster.client(1), cluster.directory().join("a.snapshot"));
    (0..VALUES).for_each(|at| _ = put(&mut client, &at.to_string(), &value(at)));
    cluster.cli(&["snapshot", "save", text(&file), "--at", "/a"]);
    put(&mut client, "0", b"lost");
    let cluster_backup = cluster.directory().join("whole.snapshot");
    cluster.cli(&["snapshot", "save", text(&cluster_backup)]);
    let cluster_backup_bytes = cluster_backup.metadata().expect("a file").len();

    cluster.cli(&["module", "deploy", "--at", "/a", "--limit", "store_bytes_max=10MiB"]);
    let restore = ["module", "restore", text(&file), "--at", "/a"];
    assert!(cluster.try_cli(&restore).stderr.contains("raise store_bytes_max"));
    // Far beyond the quota, the backup isn't even received.
    cluster.cli(&[
        "module",
        "deploy",
        "--at",
        "/a",
        "--limit",
        "store_bytes_max=100KiB",
        "--limit",
        "idempotency_bytes_max=1MiB",
    ]);
    assert!(cluster.try_cli(&restore).stderr.contains("can't fit into the module's quota"));
    cluster.cli(&["module", "deploy", "--at", "/a", "--limit", "store_bytes_max=100MiB"]);
    let applied = || cluster.status(1).and_then(|status| status.applied_index).unwrap_or(0);
    let before = applied();
    std::thread::scope(|scope| {
        let restoring = scope.spawn(|| cluster.cli(&restore));
        wait::until("the upload has begun", wait::LONG, || {
            (applied() > before + 20 || restoring.is_finished()).then_some(())
        });
        let all = cluster.directory().join("all.snapshot");
        cluster.cli(&["snapshot", "save", text(&all)]);
        let excess = all.metadata().expect("a file").len().saturating_sub(cluster_backup_bytes);
        assert!(excess < 2 << 20, "the upload adds {excess} bytes to a backup of the cluster");
        for _ in 0..3 {
            cluster.cli(&["node", "transfer-leadership"]);
            post(&mut client, "/v3/kv/put", &json!({ "key": "aw==" }));
        }
    });
    for at in [0, VALUES - 1] {
        assert!(get(&mut cluster.client(3), "/a", &at.to_string()).0 == value(at), "key {at}");
    }
    cluster.wait_converged();
}

#[test]
fn a_restore_is_rejected_if_the_tenant_fails_to_keep_its_users() {
    let cluster = start(1);
    let (mut client, file) = (cluster.client(1), cluster.directory().join("a.snapshot"));
    cluster.cli(&["snapshot", "save", text(&file), "--at", "/a"]);
    for role in 0..400 {
        post(&mut client, "/a/v3/auth/role/add", &json!({ "name": role.to_string() }));
    }
    post(&mut client, "/a/v3/auth/role/add", &json!({ "name": "root" }));
    post(&mut client, "/a/v3/auth/user/add", &json!({ "name": "root", "options": { "no_password": true } }));
    post(&mut client, "/a/v3/auth/user/grant", &json!({ "user": "root", "role": "root" }));
    post(&mut client, "/a/v3/auth/enable", &json!({}));
    let mut is_open =
        || client.request("POST", "/a/v3/kv/put", &[], br#"{"key":"aw=="}"#).expect("a response").is_success();
    for (fuel, succeeds) in [(500_000, false), (100_000_000, true)] {
        let [batch, command] = ["batch", "command"].map(|unit| format!("--limit=fuel_per_{unit}={fuel}"));
        cluster.cli(&["module", "deploy", "--at", "/a", &batch, &command]);
        let restored = cluster.try_cli(&["module", "restore", text(&file), "--at", "/a"]);
        assert!(
            if succeeds { restored.status.success() } else { restored.stderr.contains("what it keeps") },
            "{restored:?}"
        );
        assert!(!is_open());
    }
}

#[test]
fn a_restore_does_not_bring_back_a_tenant_that_is_removed_meanwhile() {
    let cluster = start(1);
    let file = cluster.directory().join("a.snapshot");
    cluster.cli(&["snapshot", "save", text(&file), "--at", "/a"]);
    let status: Value = cluster.client(1).get("/_/status").expect("a response").json();
    let mut admin = TcpStream::connect(status["admin_address"].as_str().expect("an address")).expect("the node runs");
    admin.set_read_timeout(Some(wait::blocking())).expect("a time");
    let backup = std::fs::read(&file).expect("it was saved");
    let request = http::encode("POST", "/_/modules/restore?at=/a", &[("accept", "application/x-ndjson")], &backup);
    let (start, end) = request.split_at(request.len() - 1);
    admin.write_all(start).expect("sent");
    let mut lines = BufReader::new(&admin).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.contains("receiving")));
    cluster.cli(&["module", "remove", "--at", "/a"]);
    (&admin).write_all(end).expect("sent");
    let last = lines.find(|line| line.contains(r#""error""#) || line.contains(r#""result""#)).expect("a result");
    assert!(last.contains("another command has removed") && !cluster.cli(&["module", "list"]).contains("/a"), "{last}");
}

#[test]
fn a_tenant_is_created_even_if_the_upload_of_its_code_has_expired() {
    let cluster = start_with(1, Options { clocks: true, ..Options::long_timeouts() });
    let (mut client, file) = (cluster.client(1), cluster.directory().join("a.snapshot"));
    (0..30).for_each(|at| _ = put(&mut client, &at.to_string(), &value(at)));
    cluster.cli(&["snapshot", "save", text(&file), "--at", "/a"]);
    let applied = || cluster.status(1).and_then(|status| status.applied_index).unwrap_or(0);
    let before = applied();
    std::thread::scope(|scope| {
        let restoring = scope.spawn(|| cluster.cli(&["module", "restore", text(&file), "--at", "/b"]));
        wait::until("the backup's upload has begun", wait::LONG, || {
            (applied() > before + 20 || restoring.is_finished()).then_some(())
        });
        wall_clock::set(cluster.directory(), 1, 2 * 3_600_000);
    });
    assert!(get(&mut client, "/b", "29").0 == value(29));
}

#[test]
fn backup_respects_disk_reserve() {
    let mut cluster = start(1);
    let file = cluster.directory().join("a.snapshot");
    (0..3).for_each(|at| _ = put(&mut cluster.client(1), &at.to_string(), &value(at)));
    cluster.kill(1);
    cluster.restart_with_args(1, &[cluster.arguments(1, false), vec!["--disk-free-min=1000000GiB".into()]].concat());
    wait::until("the node responds", wait::LONG, || {
        cluster.try_cli(&["module", "list"]).status.success().then_some(())
    });
    let saved = cluster.try_cli(&["snapshot", "save", text(&file), "--at", "/a"]);
    assert!(saved.stderr.contains("too little free disk space"), "{saved:?}");
}

#[test]
fn restore_is_paced_by_slowest_voter() {
    let cluster = start_with(3, Options { proxied: true, ..Options::long_timeouts() });
    let (mut client, file) = (cluster.client(1), cluster.directory().join("a.snapshot"));
    (0..40).for_each(|at| _ = put(&mut client, &at.to_string(), &value(at)));
    cluster.cli(&["snapshot", "save", text(&file), "--at", "/a"]);
    cluster.wait_converged();
    let leader = cluster.leader();
    let slow = if leader == 3 { 2 } else { 3 };
    cluster.network().set_one_way(leader, slow, Flow::Slow { latency: Duration::ZERO, bytes_per_second: 8 << 20 });
    let applied = |node| cluster.status(node).and_then(|status| status.applied_index).expect("the node runs");
    let mut lag = 0;
    std::thread::scope(|scope| {
        let restoring = scope.spawn(|| cluster.cli(&["module", "restore", text(&file), "--at", "/a"]));
        wait::until("the restore has ended", wait::LONG, || {
            lag = lag.max(applied(leader).saturating_sub(applied(slow)));
            restoring.is_finished().then_some(())
        });
    });
    // Two rounds of four chunks, and a few other entries.
    assert!(lag <= 12, "node {slow} was {lag} entries behind");
    cluster.wait_converged();
}

#[test]
fn tenants_have_separate_scheduled_and_encrypted_backups() {
    let identity = age::x25519::Identity::generate();
    let cluster = start(1);
    let (directory, key) = (tempfile::tempdir().expect("a directory"), cluster.directory().join("key.txt"));
    std::fs::write(&key, identity.to_string().expose_secret()).expect("written");
    let (destination, mut client) = (text(directory.path()), cluster.client(1));
    let save = |more: &[&str]| cluster.cli(&[&["snapshot", "save", destination, "--keep", "2"], more].concat());
    save(&[]);
    save(&["--at", "/"]);
    for value in ["1", "2", "3"] {
        put(&mut client, "k", value.as_bytes());
        save(&["--at", "/a", "--recipient", &identity.to_public().to_string()]);
    }
    let count = |more: &[&str]| {
        run(&[&["snapshot", "list", destination], more].concat(), wait::LONG).stdout.matches(".snapshot").count()
    };
    assert_eq!([count(&[]), count(&["--at", "/"]), count(&["--at", "/a"])], [1, 1, 2]);

    put(&mut client, "k", b"lost");
    for (more, cause) in [(["--at", "/b"], "no backup of the module at /b"), (["--at", "/a"], "--identity")] {
        let rejected = cluster.try_cli(&[&["module", "restore", destination], &more[..]].concat());
        assert!(rejected.stderr.contains(cause), "{rejected:?}");
    }
    cluster.cli(&["module", "restore", destination, "--at", "/a", "--identity", text(&key)]);
    assert_eq!(get(&mut client, "/a", "k").0, b"3");
}

#[test]
fn invalid_settings_are_rejected_by_deploy_and_startup() {
    let cluster = start(1);
    for command in [&["--at", "/a"][..], &["etcd", "--at", "/new"], &["--at", "/a", "--dry-run"]] {
        let rejected =
            cluster.try_cli(&[&["module", "deploy", "--set=AUTO_COMPACTION_RETENTION=1d"], command].concat());
        assert!(!rejected.status.success() && rejected.stderr.contains("such as 1h30m, not \"1d\""), "{rejected:?}");
    }
    assert!(!cluster.cli(&["module", "list"]).contains("/new"));
    let warned = cluster.try_cli(&["module", "deploy", "--at", "/a", "--set=AUTO_COMPACTION_RETENSION=1h"]);
    assert!(warned.status.success() && warned.stderr.contains("warning: etcd has no setting"), "{warned:?}");
    let dir = format!("--dir={}", cluster.directory().join("new").display());
    let flags =
        "node start --bootstrap --module=etcd --listen=127.0.0.1:0 --peer-listen=127.0.0.1:0 --advertise=127.0.0.1:1";
    let args: Vec<&str> = flags.split(' ').chain([&*dir, "--set=MAX_REQUEST_BYTES=2MB"]).collect();
    assert!(run(&args, wait::LONG).stderr.contains("invalid settings: MAX_REQUEST_BYTES"));
}
