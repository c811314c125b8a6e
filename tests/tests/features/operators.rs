//! The CLI commands that operators run on a node's machine, and notifications to service managers.

use std::ffi::OsString;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftlet_client::{Access, Url, http};
use raftlet_tests::cluster::{Options, START_TIMEOUT};
use raftlet_tests::process::{Finished, run};
use raftlet_tests::{Cluster, paths, prerequisites, wait};
use serde_json::Value;

const TIMEOUT: Duration = START_TIMEOUT;
const ADMIN: &str = "--admin-listen=127.0.0.1:0";

fn text(path: &Path) -> &str {
    path.to_str().expect("a plain path")
}

/// A command that finds the node by its directory.
fn cli_on(cluster: &Cluster, id: u64, command: &[&str]) -> Finished {
    run(&[command, &["--dir", text(&cluster.data(id))]].concat(), TIMEOUT)
}

#[track_caller]
fn assert_success(finished: Finished) -> String {
    assert!(finished.status.success(), "{finished:?}");
    finished.stdout
}

/// Replaces the certificate and its key. Its name differs from the address that CLI commands use.
fn generate_certificate(certificate: &Path, key: &Path) {
    prerequisites::require(&[prerequisites::OPENSSL]);
    let mut openssl = Command::new("openssl");
    openssl.args(["req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]);
    openssl.args(["-subj", "/CN=db.example", "-addext", "subjectAltName=DNS:db.example", "-days", "1"]);
    let made = openssl.arg("-keyout").arg(key).arg("-out").arg(certificate).output().expect("openssl runs");
    assert!(made.status.success(), "{made:?}");
}

#[test]
fn cli_commands_trust_a_node_with_a_custom_certificate() {
    let directory = tempfile::tempdir().expect("a directory");
    let (certificate, key) = (directory.path().join("cert.pem"), directory.path().join("key.pem"));
    generate_certificate(&certificate, &key);
    let tls_args = [format!("--tls-cert={}", certificate.display()), format!("--tls-key={}", key.display())];
    let args = tls_args.iter().map(|arg| arg.into()).chain(["--tokens".into(), ADMIN.into()]).collect();
    let mut cluster = Cluster::prepare(1, Options { args, ..Options::default() });
    cluster.restart(1);
    wait::until("the node is ready", TIMEOUT, || {
        cli_on(&cluster, 1, &["cluster", "status"]).status.success().then_some(())
    });
    let token = assert_success(cli_on(&cluster, 1, &["token", "create", "--name", "first", "--role", "admin"]));
    assert!(token.starts_with("raftlet_"), "{token}");

    // Commands work at any time while the certificate is renewed.
    generate_certificate(&certificate, &key);
    let renewed = fs::read(&certificate).expect("the certificate");
    let access = Access::default().certificates(&renewed).expect("it is one");
    let node: Url = format!("https://{}", cluster.address(1)).parse().expect("a URL");
    let node = node.with_access(&access);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    wait::until("the node shows the new certificate", TIMEOUT, || {
        assert_success(cli_on(&cluster, 1, &["token", "list"]));
        runtime.block_on(http::get(&node, "/_/health", TIMEOUT)).ok().map(drop)
    });
    assert_success(cli_on(&cluster, 1, &["token", "list"]));
}

/// The tests' ports are any that are free.
#[test]
fn status_finds_members_on_arbitrary_ports() {
    let cluster = Cluster::start_with(3, Options::long_timeouts());
    for id in cluster.ids() {
        let status = assert_success(cli_on(&cluster, id, &["cluster", "status", "--json"]));
        let status: Value = serde_json::from_str(&status).expect("JSON");
        for node in status["nodes"].as_array().expect("there are some") {
            let at = node["node_id"].as_u64().expect("an id");
            assert_eq!(node["url"], format!("http://{}", cluster.address(at)), "{status}");
            assert_eq!(node["status"]["node_id"], at, "{status}");
        }
    }
}

#[test]
fn the_first_nodes_service_starts_without_waiting_for_its_peers() {
    let mut cluster = Cluster::prepare(3, Options::default());
    let socket_path = cluster.directory().join("notify");
    let manager = UnixDatagram::bind(&socket_path).expect("a socket");
    manager.set_read_timeout(Some(TIMEOUT)).expect("a time");
    cluster.set_env(1, "NOTIFY_SOCKET", text(&socket_path));
    cluster.restart(1);
    let mut notifications = String::new();
    while !notifications.contains("READY=1") {
        let mut message = [0; 4096];
        let bytes =
            manager.recv(&mut message).unwrap_or_else(|e| panic!("{e}: the node has only said {notifications:?}"));
        notifications.push_str(&String::from_utf8_lossy(&message[..bytes]));
    }
    assert!(notifications.contains("the cluster is still bootstrapping"), "it says what it waits for: {notifications}");
    assert_eq!(cluster.client(1).get("/_/ready").expect("an answer").status, 503);
}

#[test]
fn restore_rejects_backups_of_another_cluster() {
    let options = || Options { args: vec![ADMIN.into()], ..Options::default() };
    let cluster = Cluster::start_with(1, options());
    let backups = cluster.directory().join("backups");
    fs::create_dir(&backups).expect("a directory");
    let save =
        |cluster: &Cluster| assert_success(cli_on(cluster, 1, &["snapshot", "save", text(&backups), "--keep", "9"]));
    assert!(cluster.client(1).put("/kv/a", b"precious").expect("an answer").is_success());
    save(&cluster);
    let id = |cluster: &Cluster| {
        cluster.client(1).get("/_/status").expect("an answer").json()["cluster_id"].as_str().expect("an id").to_owned()
    };
    let verify = |more: &[&str]| run(&[&["snapshot", "verify", text(&backups), "--json"], more].concat(), TIMEOUT);

    // As after a lost disk: a new cluster continues from the backups.
    let other = Cluster::start_with(1, options());
    save(&other);
    let rejected = verify(&[]);
    let named = [&cluster, &other].map(|cluster| format!("--cluster-id {}", id(cluster)));
    assert!(!rejected.status.success() && named.iter().all(|flag| rejected.stderr.contains(flag)), "{rejected:?}");

    let mut restored = Cluster::prepare(1, options());
    let mut args = restored.arguments(1, false);
    args.extend(["--restore", text(&backups), "--of-cluster", &id(&cluster)].map(Into::into));
    restored.restart_with_args(1, &args);
    restored.wait_ready(1);
    assert_eq!(restored.client(1).get("/kv/a").expect("an answer").body, b"precious");

    // The restored cluster's backups continue those that it came from.
    for entry in fs::read_dir(&backups).expect("a directory").map(|entry| entry.expect("a file")) {
        if entry.file_name().to_string_lossy().contains(&id(&other)) {
            fs::remove_file(entry.path()).expect("it goes");
        }
    }
    save(&restored);
    let newest: Value = serde_json::from_str(&assert_success(verify(&[]))).expect("JSON");
    assert_eq!(newest["cluster_id"], id(&restored).as_str());
}

/// Whether any file in this directory has these bytes.
fn any_file_contains(directory: &Path, bytes: &[u8]) -> bool {
    fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").path()).any(|path| {
        match path.is_dir() {
            true => any_file_contains(&path, bytes),
            // It may be a file that the node has just replaced.
            false => fs::read(&path).is_ok_and(|file| memchr::memmem::find(&file, bytes).is_some()),
        }
    })
}

#[test]
fn the_first_start_configures_a_new_clusters_module() {
    let mut cluster = Cluster::prepare(1, Options { module: Some(paths::guest("counter2")), ..Options::default() });
    let secret = cluster.directory().join("secret");
    fs::write(&secret, "precious").expect("written");
    let config = cluster.directory().join("node.toml");
    fs::write(&config, "public = true\nset = { colour = \"red, or green\" }\n").expect("written");
    let from_file = format!("token={}", secret.display());
    let more = ["--tokens", "--config", text(&config), "--set-file", &from_file].map(OsString::from);
    let arguments = |cluster: &Cluster| [cluster.arguments(1, true), more.to_vec()].concat();
    cluster.restart_with_args(1, &arguments(&cluster));
    let setting = |cluster: &Cluster, name: &str| {
        wait::until("the module answers, without a token", TIMEOUT, || {
            let response = cluster.client(1).get(&format!("/setting/{name}")).ok()?;
            // 404 is the module's own, for what it doesn't have.
            [200, 404].contains(&response.status).then(|| String::from_utf8_lossy(&response.body).trim().to_owned())
        })
    };
    assert_eq!(setting(&cluster, "colour"), "red, or green");
    assert_eq!(setting(&cluster, "token"), "precious");
    assert_eq!(cluster.client(1).get("/_/status").expect("an answer").status, 401);
    assert_eq!(cluster.client(1).request("POST", "/counter/visible", &[], b"7").expect("an answer").status, 200);
    assert!(any_file_contains(&cluster.data(1), b"/counter/visible"), "what isn't secret can be found");
    assert!(!any_file_contains(&cluster.data(1), b"precious"));

    // Later starts are the same, and secrets may be gone by then.
    let bootstrap_module = cluster.data(1).join("bootstrap.wasm");
    wait::until("the cluster is complete", TIMEOUT, || (!bootstrap_module.exists()).then_some(()));
    fs::remove_file(&secret).expect("it can be removed");
    fs::write(&config, "public = false\nset = { colour = \"blue\" }\n").expect("written");
    cluster.terminate(1);
    cluster.restart_with_args(1, &arguments(&cluster));
    assert_eq!(setting(&cluster, "colour"), "red, or green");
}

#[test]
fn a_restored_clusters_module_gets_its_settings() {
    let options = || Options { args: vec![ADMIN.into()], module: Some(paths::guest("counter2")), ..Options::default() };
    let cluster = Cluster::start_with(1, options());
    assert_eq!(cluster.client(1).request("POST", "/counter/a", &[], b"7").expect("an answer").status, 200);
    let backup = cluster.directory().join("backup");
    assert_success(cli_on(&cluster, 1, &["snapshot", "save", text(&backup)]));
    let mut other = Cluster::prepare(1, options());
    let more = ["--restore", text(&backup), "--set", "colour=red"].map(OsString::from);
    other.restart_with_args(1, &[other.arguments(1, false), more.to_vec()].concat());
    other.wait_ready(1);
    for (path, expected) in [("/setting/colour", "red"), ("/counter/a", "7")] {
        let response = other.client(1).get(path).expect("an answer");
        assert_eq!(String::from_utf8_lossy(&response.body).trim(), expected, "{path}");
    }
}
