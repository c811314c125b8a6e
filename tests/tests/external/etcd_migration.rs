//! Migrates a live etcd into a module while nodes are killed, then exports it to a snapshot file from which another
//! etcd starts. All three must have the same keys at every revision. The other tests make an operator's usual mistakes.
//!
//! They run against etcd 3.4 and 3.7. `RAFTLET_ETCD_SERVERS` adds the paths of other versions' servers, separated by colons.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use raftlet_tests::cluster::Options;
use raftlet_tests::ports::Reserved;
use raftlet_tests::process::{Finished, Signal, run, run_binary};
use raftlet_tests::{Client, Cluster, Process, etcd, prerequisites, wait};
use serde_json::{Value, json};
use tempfile::TempDir;

/// An etcd of one member.
struct EtcdServer {
    process: Process,
    ports: [Reserved; 2],
    directory: TempDir,
    url: String,
    client: Client,
}

fn current_server() -> PathBuf {
    etcd::bin_dir().join("server")
}

impl EtcdServer {
    /// `restored`: the arguments of `etcdutl snapshot restore`, if it is to start from a snapshot.
    fn start(server: &Path, restored: &[&str]) -> EtcdServer {
        EtcdServer::start_at([(); 2].map(|()| Reserved::any().expect("a free port")), server, restored)
    }

    fn start_at(ports: [Reserved; 2], server: &Path, restored: &[&str]) -> EtcdServer {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let [url, peer] = ports.each_ref().map(|port| format!("http://{}", port.address()));
        let data = directory.path().join("data").display().to_string();
        let cluster = format!("old={peer}");
        let own = ["--name", "old", "--data-dir", &data, "--initial-cluster", &cluster];
        let own = [&own[..], &["--initial-advertise-peer-urls", &peer]].concat();
        if !restored.is_empty() {
            let args = [&["snapshot", "restore"], restored, &own[..]].concat();
            assert_success(&run_binary(&etcd::bin_dir().join("etcdutl"), &args, wait::LONG));
        }
        let listen = ["--listen-client-urls", &url, "--advertise-client-urls", &url, "--listen-peer-urls", &peer];
        let args: Vec<OsString> = own.into_iter().chain(listen).map(Into::into).collect();
        let process = Process::start_binary(server, "etcd", directory.path(), &args, &[], Signal::KILL);
        let mut client = Client::new(ports[0].address());
        wait::until("etcd answers", wait::LONG, || client.get("/health").ok().filter(|reply| reply.status == 200));
        EtcdServer { process, ports, directory, url, client }
    }

    /// The same member, with the same cluster ID, after it has lost its data.
    fn wiped(mut self, server: &Path) -> EtcdServer {
        self.process.kill();
        EtcdServer::start_at(self.ports, server, &[])
    }

    fn put(&mut self, key: &str, value: &str, lease: u64) {
        post(
            &mut self.client,
            "/v3/kv/put",
            &json!({ "key": STANDARD.encode(key), "value": STANDARD.encode(value), "lease": lease }),
        );
    }

    /// Returns the file's path.
    fn save(&self) -> String {
        let file = self.directory.path().join("saved.db").display().to_string();
        let save = ["--endpoints", &self.url, "snapshot", "save", &file];
        assert_success(&run_binary(&etcd::bin_dir().join("etcdctl"), &save, wait::LONG));
        file
    }
}

#[track_caller]
fn assert_success(done: &Finished) {
    assert!(done.status.success(), "{}\n{}", done.stdout, done.stderr);
}

fn post(client: &mut Client, path: &str, request: &Value) -> Value {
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
    let mut response = post(client, "/v3/kv/range", &json!({ "key": all, "range_end": all, "revision": revision }));
    let newest = response["header"]["revision"].as_str().and_then(|revision| revision.parse().ok()).expect("a number");
    (response["kvs"].take(), newest)
}

/// Writes, deletes and grants until it is told to stop.
fn write(client: &mut Client, until: &AtomicBool) {
    let lease = post(client, "/v3/lease/grant", &json!({ "TTL": 3600 }))["ID"].clone();
    for number in 0.. {
        let key = STANDARD.encode(format!("/things/{}", number % 200));
        let put = json!({ "key": key, "value": STANDARD.encode(vec![b'x'; number % 900]), "lease": lease });
        match number % 10 {
            3 => post(client, "/v3/kv/deleterange", &json!({ "key": key })),
            7 => post(
                client,
                "/v3/kv/txn",
                &json!({ "success": [{ "request_put": put }, { "request_delete_range": { "key": STANDARD.encode("/things/1") } }] }),
            ),
            _ => post(client, "/v3/kv/put", &put),
        };
        if until.load(Relaxed) {
            return;
        }
    }
}

#[test]
fn a_live_etcd_is_migrated_and_exported_again() {
    prerequisites::require(&[prerequisites::GO]);
    let mut old = EtcdServer::start(&current_server(), &[]);
    let mut cluster = etcd::start(3, Options { args: vec!["--admin-listen=127.0.0.1:0".into()], ..Options::default() });
    for (path, request) in [
        ("/v3/auth/user/add", json!({ "name": "root", "password": "of root" })),
        ("/v3/auth/user/grant", json!({ "user": "root", "role": "root" })),
        ("/v3/lease/grant", json!({ "ID": 77, "TTL": 500 })),
    ] {
        post(&mut old.client, path, &request);
    }
    let directory = cluster.directory().display().to_string();
    let follow = ["etcd", "follow", &old.url, "--dir", &directory];
    let (stop, mut writer) = (AtomicBool::new(false), Client::new(old.client.address()));
    thread::scope(|scope| {
        let _stop = wait::Stop(&stop);
        scope.spawn(|| write(&mut writer, &stop));
        let args: Vec<OsString> = follow.iter().map(Into::into).collect();
        let mut following = Process::start("follow", cluster.directory(), &args, Signal::KILL);
        for id in cluster.ids() {
            wait::until("the module follows", wait::LONG, || following.stdout().contains("Mirroring").then_some(()));
            cluster.kill(id);
            cluster.restart(id);
            cluster.wait_ready(id);
        }
        let rejected = cluster.client(1).request("POST", "/v3/kv/range", &[], br#"{"key":"AA=="}"#).expect("an answer");
        assert!(String::from_utf8_lossy(&rejected.body).contains("is moving in"), "others wait");
        following.kill();
    });
    // A quota that is too small is an error, and the migration can continue after it was raised.
    let set_quota = |bytes| cluster.cli(&["module", "deploy", "--limit", &format!("store_bytes_max={bytes}")]);
    set_quota(1);
    post(&mut old.client, "/v3/kv/put", &json!({ "key": "bGF0ZQ==", "value": "bGF0ZQ==" }));
    let full = run(&follow, wait::LONG);
    assert!(!full.status.success() && full.stderr.contains("--limit store_bytes_max"), "{full:?}");
    set_quota(0);
    let switched = run(&[&follow[..], &["--switch", "--quiet-period=0s"]].concat(), wait::LONG);
    assert_success(&switched);
    assert!(switched.stdout.contains("Both have the same"), "{}", switched.stdout);
    let again = run(&[&follow[..], &["--cutover"]].concat(), wait::LONG);
    assert!(again.stderr.contains("the migration is complete") && !again.stderr.contains("delete"), "{again:?}");

    let file = cluster.directory().join("back.db");
    let (endpoint, back) = (cluster.address(2).to_string(), file.display().to_string());
    let save = ["--endpoints", &endpoint, "snapshot", "save", &back];
    assert_success(&run_binary(&etcd::bin_dir().join("etcdctl"), &save, wait::LONG));
    let mut out = EtcdServer::start(&current_server(), &[&back]);

    let newest = keys(&mut old.client, 0).1;
    assert!(newest > 10, "{newest}");
    for revision in [2, newest / 3, newest / 2, newest - 1, newest] {
        let expected = keys(&mut old.client, revision);
        assert_eq!(keys(&mut cluster.client(1), revision), expected, "revision {revision}");
        assert_eq!(keys(&mut out.client, revision), expected, "revision {revision}, from the module's snapshot");
    }
    for client in [&mut cluster.client(3), &mut out.client] {
        let leases = post(client, "/v3/lease/leases", &json!({}))["leases"].clone();
        assert!(leases.as_array().expect("a list").contains(&json!({ "ID": "77" })), "{leases}");
        post(client, "/v3/auth/enable", &json!({}));
        post(client, "/v3/auth/authenticate", &json!({ "name": "root", "password": "of root" }));
    }
}

fn start_target() -> Cluster {
    let mut options = Options::long_timeouts();
    options.args.push("--admin-listen=127.0.0.1:0".into());
    etcd::start(1, options)
}

#[track_caller]
fn assert_fails(cluster: &Cluster, command: &[&str], causes: &[&str]) {
    let done = cluster.try_cli(command);
    assert!(!done.status.success() && causes.iter().all(|cause| done.stderr.contains(cause)), "{command:?}: {done:?}");
}

fn mirror(cluster: &Cluster, old: &EtcdServer) -> Process {
    let args = ["etcd", "mirror", &old.url, "--dir", &cluster.data(1).display().to_string()].map(Into::into);
    let mut mirror = Process::start(&format!("mirror-{}", fastrand::u64(..)), cluster.directory(), &args, Signal::KILL);
    wait::until("the module mirrors", wait::LONG, || {
        assert!(mirror.exited().is_none(), "{}", mirror.stderr());
        mirror.stdout().contains("Mirroring").then_some(())
    });
    mirror
}

fn gauge(cluster: &Cluster, name: &str) -> Option<u64> {
    let metrics = String::from_utf8(cluster.client(1).get("/metrics").ok()?.body).ok()?;
    metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

#[test]
fn each_version_of_etcd_is_imported_and_cut_over() {
    let others = std::env::var_os("RAFTLET_ETCD_SERVERS").map(|paths| Vec::from_iter(std::env::split_paths(&paths)));
    let servers = [prerequisites::binary(prerequisites::ETCD_3_4, "etcd"), current_server()]
        .into_iter()
        .chain(others.into_iter().flatten());
    let cluster = start_target();
    let renew =
        || [&["module", "remove", "--at=/"][..], &["module", "deploy", "etcd"]].map(|command| cluster.cli(command));
    for server in servers {
        println!("{}", server.display());
        let mut old = EtcdServer::start(&server, &[]);
        let url = old.url.clone();
        let (check, cutover) = (["etcd", "check", &url], ["etcd", "mirror", &url, "--cutover", "--quiet-period=1s"]);
        post(&mut old.client, "/v3/lease/grant", &json!({ "ID": 77, "TTL": 5_000 }));
        (0..20).for_each(|at| old.put(&format!("key-{}", at % 7), &"x".repeat(10_000), 77));
        let alarm = |action| json!({ "action": action, "memberID": 1, "alarm": "NOSPACE" });
        post(&mut old.client, "/v3/maintenance/alarm", &alarm("ACTIVATE"));
        let file = old.save();
        post(&mut old.client, "/v3/maintenance/alarm", &alarm("DEACTIVATE"));

        // A quota that is too small is found before the module is closed.
        cluster.cli(&["module", "deploy", "--limit=store_bytes_max=200000"]);
        for command in [&check[..], &["etcd", "import", &file], &cutover] {
            assert_fails(&cluster, command, &["--limit store_bytes_max"]);
            assert_eq!(keys(&mut cluster.client(1), 0), (Value::Null, 1));
        }
        cluster.cli(&["module", "deploy", "--limit=store_bytes_max=1MiB"]);
        assert!(cluster.cli(&check).contains("It can be migrated"));
        let imported = cluster.try_cli(&["etcd", "import", &file]);
        assert!(
            imported.status.success() && imported.stderr.contains("NOSPACE alarm, which is not imported"),
            "{imported:?}"
        );
        assert_eq!(keys(&mut cluster.client(1), 0), keys(&mut old.client, 0));
        post(&mut cluster.client(1), "/v3/kv/put", &json!({ "key": "aw==" }));
        renew();

        let mirroring = mirror(&cluster, &old);
        old.put("later", "v", 0);
        let revision = keys(&mut old.client, 0).1;
        wait::until("the module has the write", wait::LONG, || {
            gauge(&cluster, "etcd_debugging_mvcc_current_revision")
                .filter(|now| now.to_string() == revision.to_string())
        });
        post(&mut old.client, "/v3/kv/compaction", &json!({ "revision": revision }));
        wait::until("the module is compacted", wait::LONG, || {
            gauge(&cluster, "etcd_mvcc_db_total_size_in_bytes").filter(|bytes| *bytes < 100_000)
        });
        drop(mirroring);
        post(&mut old.client, "/v3/auth/user/add", &json!({ "name": "late", "password": "p" }));
        // A lease that expires during the quiet period is no writer.
        post(&mut old.client, "/v3/lease/grant", &json!({ "ID": 78, "TTL": 2 }));
        drop(old.client.request("POST", "/v3/kv/put", &[], br#"{"key":"ZXZlbnQ=","lease":78}"#));
        let done = cluster.cli(&[&cutover[..4], &["--quiet-period=3s"]].concat());
        assert!(done.contains("Both have the same") && done.contains("No client has written"), "{done}");
        assert_eq!(post(&mut cluster.client(1), "/v3/auth/user/list", &json!({}))["users"], json!(["late"]));
        wait::until("both have the same keys", wait::LONG, || {
            (keys(&mut cluster.client(1), 0) == keys(&mut old.client, 0)).then_some(())
        });

        assert!(cluster.cli(&check).contains("No client has written"));
        old.put("forgotten", "v", 0);
        assert_fails(&cluster, &check, &["\"forgotten\"", "the module lacks these writes"]);
        renew();
    }
}

#[test]
fn a_cutover_rejects_another_source_and_a_forgotten_writer() {
    let (cluster, server) = (start_target(), current_server());
    let (mut old, mut other) = (EtcdServer::start(&server, &[]), EtcdServer::start(&server, &[]));
    let (url, other_url) = (old.url.clone(), other.url.clone());
    let cutover = |url, period| ["etcd", "mirror", url, "--cutover", period];
    post(&mut old.client, "/v3/lease/grant", &json!({ "ID": 77, "TTL": 5_000 }));
    (0..5).for_each(|at| old.put(&at.to_string(), "v", 77));
    assert_fails(&cluster, &["etcd", "check", &format!("http://{}", cluster.address(1))], &["itself"]);
    drop(mirror(&cluster, &old));
    (0..9).for_each(|at| other.put(&at.to_string(), "v", 0));
    assert_fails(
        &cluster,
        &cutover(&other_url, "--quiet-period=0s"),
        &["its cluster ID is", "raftlet etcd cancel --at /"],
    );

    // As leader election does, with a key or only with a lease.
    for (path, request, cause) in [
        ("/v3/kv/put", json!({ "key": STANDARD.encode("leader") }), "\"leader\""),
        ("/v3/lease/keepalive", json!({ "ID": 77 }), "still renews the lease 4d"),
        // Shorter than the quiet period.
        ("/v3/lease/keepalive", json!({ "ID": 78 }), "still renews the lease 4e"),
    ] {
        if request["ID"] == 78 {
            post(&mut old.client, "/v3/lease/grant", &json!({ "ID": 78, "TTL": 6 }));
        }
        let stop = AtomicBool::new(false);
        let rejected = thread::scope(|scope| {
            let _stop = wait::Stop(&stop);
            scope.spawn(|| {
                while !stop.load(Relaxed) {
                    post(&mut old.client, path, &request);
                    thread::sleep(Duration::from_millis(500));
                }
            });
            cluster.try_cli(&cutover(&url, "--quiet-period=8s"))
        });
        assert!(!rejected.status.success() && rejected.stderr.contains(cause), "{rejected:?}");
    }

    let mut old = old.wiped(&server);
    assert_fails(&cluster, &cutover(&url, "--quiet-period=0s"), &["may have lost its data"]);
    let revision = gauge(&cluster, "etcd_debugging_mvcc_current_revision").expect("a revision");
    (0..=revision).for_each(|at| old.put(&at.to_string(), "other", 0));
    assert_fails(&cluster, &cutover(&url, "--quiet-period=0s"), &["differs at revision"]);
    post(&mut old.client, "/v3/kv/compaction", &json!({ "revision": revision + 1 }));
    assert_fails(&cluster, &cutover(&url, "--quiet-period=0s"), &["differs at revision"]);
    post(&mut old.client, "/v3/kv/deleterange", &json!({ "key": "AA==", "range_end": "AA==" }));
    assert_fails(&cluster, &cutover(&url, "--quiet-period=0s"), &["no key shows"]);
    assert_eq!(gauge(&cluster, "etcd_debugging_mvcc_current_revision"), Some(revision));
}

#[test]
fn source_with_bumped_revision_is_migrated_and_compressed_file_is_rejected() {
    let (cluster, server) = (start_target(), current_server());
    let mut first = EtcdServer::start(&server, &[]);
    first.put("a", "1", 0);
    let file = first.save();
    let mut old = EtcdServer::start(&server, &[&file, "--bump-revision=1000000", "--mark-compacted"]);
    std::fs::write(&file, b"\x1f\x8b\x08\0").expect("written");
    assert_fails(&cluster, &["etcd", "import", &file], &["gunzip"]);

    // First without, and then with a revision after the bump.
    for is_live in [false, true] {
        if is_live {
            drop(mirror(&cluster, &old));
            old.put("b", "2", 0);
            cluster.cli(&["etcd", "mirror", &old.url, "--cutover", "--quiet-period=0s"]);
        } else {
            cluster.cli(&["etcd", "import", &old.save()]);
        }
        assert_eq!(keys(&mut cluster.client(1), 0), keys(&mut old.client, 0));
        cluster.cli(&["module", "remove", "--at=/"]);
        cluster.cli(&["module", "deploy", "etcd"]);
    }
}

/// Also shows that the host delivers the deferred write that ends the snapshot's hold.
#[test]
fn a_finished_snapshot_does_not_delay_compaction() {
    let cluster = start_target();
    let mut client = cluster.client(1);
    (0..5).for_each(|_| {
        _ = post(&mut client, "/v3/kv/put", &json!({ "key": "aw==", "value": STANDARD.encode([0; 100_000]) }))
    });
    let (endpoint, file) = (cluster.address(1).to_string(), cluster.directory().join("saved.db").display().to_string());
    assert_success(&run_binary(
        &etcd::bin_dir().join("etcdctl"),
        &["--endpoints", &endpoint, "snapshot", "save", &file],
        wait::LONG,
    ));
    post(&mut client, "/v3/kv/compaction", &json!({ "revision": 6 }));
    wait::until("the history is removed", wait::LONG, || {
        assert!(!cluster.cli(&["schedule", "list"]).contains("waited"));
        gauge(&cluster, "etcd_mvcc_db_total_size_in_bytes").filter(|bytes| *bytes < 200_000)
    });
}
