//! The CLI commands that operators run on a node's machine, and notifications to service managers.

use std::ffi::OsString;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftlet_client::{Access, Url, http};
use raftlet_tests::cluster::{Options, START_WITHIN};
use raftlet_tests::process::{Finished, run};
use raftlet_tests::{Cluster, needs, paths, wait};
use serde_json::Value;

const WITHIN: Duration = START_WITHIN;
const ADMIN: &str = "--admin-listen=127.0.0.1:0";

fn text(path: &Path) -> &str {
    path.to_str().expect("a plain path")
}

/// A command that finds the node by its directory.
fn on(cluster: &Cluster, id: u64, command: &[&str]) -> Finished {
    run(&[command, &["--dir", text(&cluster.data(id))]].concat(), WITHIN)
}

#[track_caller]
fn done(finished: Finished) -> String {
    assert!(finished.status.success(), "{finished:?}");
    finished.stdout
}

/// Replaces the certificate and its key. Its name differs from the address that CLI commands use.
fn certify(certificate: &Path, key: &Path) {
    needs::require(&[needs::OPENSSL]);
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
    certify(&certificate, &key);
    let own = [format!("--tls-cert={}", certificate.display()), format!("--tls-key={}", key.display())];
    let args = own.iter().map(|arg| arg.into()).chain(["--tokens".into(), ADMIN.into()]).collect();
    let mut cluster = Cluster::prepare(1, Options { args, ..Options::default() }, None);
    cluster.restart(1);
    wait::until("the node is ready", WITHIN, || on(&cluster, 1, &["cluster", "status"]).status.success().then_some(()));
    let token = done(on(&cluster, 1, &["token", "create", "--name", "first", "--role", "admin"]));
    assert!(token.starts_with("raftlet_"), "{token}");

    // Commands work at any time while the certificate is renewed.
    certify(&certificate, &key);
    let renewed = fs::read(&certificate).expect("the certificate");
    let access = Access::default().certificates(&renewed).expect("it is one");
    let node: Url = format!("https://{}", cluster.address(1)).parse().expect("a URL");
    let node = node.with_access(&access);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    wait::until("the node shows the new certificate", WITHIN, || {
        done(on(&cluster, 1, &["token", "list"]));
        runtime.block_on(http::get(&node, "/_/health", WITHIN)).ok().map(drop)
    });
    done(on(&cluster, 1, &["token", "list"]));
}

/// The tests' ports are any that are free.
#[test]
fn status_finds_members_wherever_they_listen() {
    let cluster = Cluster::start_with(3, Options::calm());
    for id in cluster.ids() {
        let shown = done(on(&cluster, id, &["cluster", "status", "--json"]));
        let shown: Value = serde_json::from_str(&shown).expect("JSON");
        for node in shown["nodes"].as_array().expect("there are some") {
            let at = node["node_id"].as_u64().expect("an id");
            assert_eq!(node["url"], format!("http://{}", cluster.address(at)), "{shown}");
            assert_eq!(node["status"]["node_id"], at, "{shown}");
        }
    }
}

#[test]
fn the_first_nodes_service_starts_without_waiting_for_its_peers() {
    let mut cluster = Cluster::prepare(3, Options::default(), None);
    let place = cluster.directory().join("notify");
    let manager = UnixDatagram::bind(&place).expect("a socket");
    manager.set_read_timeout(Some(WITHIN)).expect("a time");
    cluster.set_variable(1, "NOTIFY_SOCKET", text(&place));
    cluster.restart(1);
    let mut told = String::new();
    while !told.contains("READY=1") {
        let mut message = [0; 4096];
        let bytes = manager.recv(&mut message).unwrap_or_else(|e| panic!("{e}: the node has only said {told:?}"));
        told.push_str(&String::from_utf8_lossy(&message[..bytes]));
    }
    assert!(told.contains("the cluster is still bootstrapping"), "it says what it waits for: {told}");
    assert_eq!(cluster.client(1).get("/_/ready").expect("an answer").status, 503);
}

#[test]
fn a_restore_takes_no_other_clusters_backup() {
    let options = || Options { args: vec![ADMIN.into()], ..Options::default() };
    let cluster = Cluster::start_with(1, options());
    let backups = cluster.directory().join("backups");
    fs::create_dir(&backups).expect("a directory");
    let save = |cluster: &Cluster| done(on(cluster, 1, &["snapshot", "save", text(&backups), "--keep", "9"]));
    assert!(cluster.client(1).put("/kv/a", b"precious").expect("an answer").is_success());
    save(&cluster);
    let id = |cluster: &Cluster| {
        cluster.client(1).get("/_/status").expect("an answer").json()["cluster_id"].as_str().expect("an id").to_owned()
    };
    let verify = |more: &[&str]| run(&[&["snapshot", "verify", text(&backups), "--json"], more].concat(), WITHIN);

    // As after a lost disk: a new cluster continues from the backups.
    let other = Cluster::start_beside_with(&cluster, 1, options());
    save(&other);
    let refused = verify(&[]);
    let named = [&cluster, &other].map(|cluster| format!("--cluster-id {}", id(cluster)));
    assert!(!refused.status.success() && named.iter().all(|flag| refused.stderr.contains(flag)), "{refused:?}");

    let mut restored = Cluster::prepare(1, options(), None);
    let mut args = restored.arguments(1, false);
    args.extend(["--restore", text(&backups), "--of-cluster", &id(&cluster)].map(Into::into));
    restored.restart_as(1, &args);
    restored.wait_ready(1);
    assert_eq!(restored.client(1).get("/kv/a").expect("an answer").body, b"precious");

    // The restored cluster's backups continue those that it came from.
    for entry in fs::read_dir(&backups).expect("a directory").map(|entry| entry.expect("a file")) {
        if entry.file_name().to_string_lossy().contains(&id(&other)) {
            fs::remove_file(entry.path()).expect("it goes");
        }
    }
    save(&restored);
    let newest: Value = serde_json::from_str(&done(verify(&[]))).expect("JSON");
    assert_eq!(newest["cluster_id"], id(&restored).as_str());
}

/// Whether any file in this directory has these bytes.
fn has(directory: &Path, bytes: &[u8]) -> bool {
    fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").path()).any(|path| {
        match path.is_dir() {
            true => has(&path, bytes),
            // It may be a file that the node has just replaced.
            false => fs::read(&path).is_ok_and(|file| memchr::memmem::find(&file, bytes).is_some()),
        }
    })
}

#[test]
fn the_first_start_configures_a_new_clusters_module() {
    let mut cluster =
        Cluster::prepare(1, Options { module: Some(paths::guest("counter2")), ..Options::default() }, None);
    let secret = cluster.directory().join("secret");
    fs::write(&secret, "precious").expect("written");
    let config = cluster.directory().join("node.toml");
    fs::write(&config, "public = true\nset = { colour = \"red, or green\" }\n").expect("written");
    let from_file = format!("token={}", secret.display());
    let more = ["--tokens", "--config", text(&config), "--set-file", &from_file].map(OsString::from);
    let arguments = |cluster: &Cluster| [cluster.arguments(1, true), more.to_vec()].concat();
    cluster.restart_as(1, &arguments(&cluster));
    let setting = |cluster: &Cluster, name: &str| {
        wait::until("the module answers, without a token", WITHIN, || {
            let answer = cluster.client(1).get(&format!("/setting/{name}")).ok()?;
            // 404 is the module's own, for what it doesn't have.
            [200, 404].contains(&answer.status).then(|| String::from_utf8_lossy(&answer.body).trim().to_owned())
        })
    };
    assert_eq!(setting(&cluster, "colour"), "red, or green");
    assert_eq!(setting(&cluster, "token"), "precious");
    assert_eq!(cluster.client(1).get("/_/status").expect("an answer").status, 401);
    assert_eq!(cluster.client(1).request("POST", "/counter/visible", &[], b"7").expect("an answer").status, 200);
    assert!(has(&cluster.data(1), b"/counter/visible"), "what isn't secret can be found");
    assert!(!has(&cluster.data(1), b"precious"));

    // Later starts are the same, and secrets may be gone by then.
    let begins = cluster.data(1).join("bootstrap.wasm");
    wait::until("the cluster is complete", WITHIN, || (!begins.exists()).then_some(()));
    fs::remove_file(&secret).expect("it can be removed");
    fs::write(&config, "public = false\nset = { colour = \"blue\" }\n").expect("written");
    cluster.terminate(1);
    cluster.restart_as(1, &arguments(&cluster));
    assert_eq!(setting(&cluster, "colour"), "red, or green");
}

#[test]
fn a_restored_clusters_module_gets_its_settings() {
    let options = || Options { args: vec![ADMIN.into()], module: Some(paths::guest("counter2")), ..Options::default() };
    let cluster = Cluster::start_with(1, options());
    assert_eq!(cluster.client(1).request("POST", "/counter/a", &[], b"7").expect("an answer").status, 200);
    let backup = cluster.directory().join("backup");
    done(on(&cluster, 1, &["snapshot", "save", text(&backup)]));
    let mut other = Cluster::prepare(1, options(), None);
    let more = ["--restore", text(&backup), "--set", "colour=red"].map(OsString::from);
    other.restart_as(1, &[other.arguments(1, false), more.to_vec()].concat());
    other.wait_ready(1);
    for (path, expected) in [("/setting/colour", "red"), ("/counter/a", "7")] {
        let answer = other.client(1).get(path).expect("an answer");
        assert_eq!(String::from_utf8_lossy(&answer.body).trim(), expected, "{path}");
    }
}
