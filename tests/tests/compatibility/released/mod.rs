//! The current binary opens data written by earlier releases and returns the same responses. `tests/released/README.md`
//! describes the data; `expected.rs` compares the responses, and `nodes.rs` runs the nodes.

use std::cell::OnceCell;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use expected::{Expected, without_header};
use nodes::Nodes;
use raftlet_tests::process::run;
use raftlet_tests::{paths, released};
use serde_json::Value;

mod expected;
mod nodes;

const TIMEOUT: Duration = raftlet_tests::cluster::START_TIMEOUT;

#[test]
fn directories_of_the_first_release_return_the_recorded_responses() {
    compare_directories(released::clusters().into_iter().take(1));
}

#[test]
fn directories_of_later_releases_return_the_recorded_responses() {
    compare_directories(released::clusters().into_iter().skip(1));
}

fn compare_directories(clusters: impl Iterator<Item = PathBuf>) {
    let (projects, javascript_shop) = (tempfile::tempdir().expect("a directory"), OnceCell::new());
    for cluster in clusters {
        let mut expected = Expected::read(&cluster);
        let mut nodes = Nodes::new(&cluster, &[1, 2, 4]);
        released::unpack(&cluster, nodes.directory());
        compare_alone(&mut nodes, &mut expected);
        start_all(&mut nodes);
        // It was to leave while the cluster was stopped.
        let is_gone = |nodes: &Nodes| (nodes.send(1, "GET /people/badges/9 operator") == "200 []").then_some(());
        nodes.wait(1, "cid has left", is_gone);
        compare_queries(&nodes, &mut expected);
        for section in ["etcd", "operators", "clients", "lasting"] {
            compare(&nodes, &mut expected, section);
        }
        if !expected.requests("lasting").is_empty() {
            // Neither a new feature level nor a new SDK may end a session, or lose a password, an index or a task.
            upgrade(&mut nodes);
            compare(&nodes, &mut expected, "lasting");
            deploy_rebuilt_shops(&nodes, javascript_shop.get_or_init(|| build_javascript_shop(projects.path())));
            for (line, request) in [expected.requests("lasting"), expected.requests("finally")].concat() {
                expected.check_rebuilt(line, "rebuilt", &nodes.send(1, &request));
            }
        }
        compare_certificates(&mut nodes, &mut expected);
        expected.finish();
    }
}

/// Raises the cluster to the feature level of the current binary.
fn upgrade(nodes: &mut Nodes) {
    // Rejected while a member is slow to respond.
    nodes.wait(1, "it has raised the level", |nodes| {
        nodes.retry_request(1, "POST", "/_/upgrade", "operator", b"").is_success().then_some(())
    });
}

/// Replaces the shops that the released SDKs have built with the same source built by the present SDKs.
fn deploy_rebuilt_shops(nodes: &Nodes, javascript: &Path) {
    for (at, module) in [("/shop", paths::guest("shop")), ("/shop-js", javascript.to_owned())] {
        let module = fs::read(module).expect("the module can be read");
        let deployed = nodes.retry_request(1, "POST", &format!("/_/modules?at={at}"), "operator", &module);
        assert!(deployed.is_success(), "{at}: {deployed}");
    }
}

/// Builds `tests/released/shop.js` in a new project below this directory, and returns the module's path.
fn build_javascript_shop(directory: &Path) -> PathBuf {
    raftlet_tests::prerequisites::require(&[raftlet_tests::prerequisites::NODE]);
    let project = directory.join("shop-js");
    let created = run(&["module", "new", "shop-js", "--lang", "js", "--dir", project.to_str().expect("text")], TIMEOUT);
    assert!(created.status.success(), "{created:?}");
    fs::copy(released::directory("").join("shop.js"), project.join("src/index.js")).expect("the source can be copied");
    for args in [&["install", "--no-audit", "--no-fund", "--prefer-offline"][..], &["run", "build"]] {
        let done = Command::new("npm").args(args).current_dir(&project).output().expect("npm starts");
        assert!(done.status.success(), "npm {args:?}: {}", String::from_utf8_lossy(&done.stderr));
    }
    project.join("dist/shop-js.wasm")
}

fn compare_certificates(nodes: &mut Nodes, expected: &mut Expected) {
    let requests = expected.requests("certificates");
    if !requests.is_empty() {
        nodes.stop(4);
        nodes.start_with_client_ca(4, &paths::raftlet());
    }
    for (line, request) in requests {
        expected.check(line, "certificates", &nodes.get_with_certificate(4, &request));
    }
}

fn start_all(nodes: &mut Nodes) {
    for id in nodes.ids() {
        nodes.start(id, &paths::raftlet());
    }
    for id in nodes.ids() {
        nodes.wait_ready(id);
    }
}

/// Runs the old binary in a directory and kills it, so that the current one starts with its compiled code and other
/// leftovers.
fn leave_native_code(nodes: &mut Nodes) {
    if released::can_run() {
        nodes.start(1, &released::binary());
        nodes.wait_state(1);
        nodes.kill(1);
    }
}

/// Three nodes that run a module wrongly in the same way would agree. But a node alone applies what its log knows to be committed, and
/// nothing else. So its state must be the one that the released program has made of the same log. Where the logs end with an entry that
/// no node knows to be committed, the file hasn't this section.
fn compare_alone(nodes: &mut Nodes, expected: &mut Expected) {
    let alone = expected.requests("alone");
    if !alone.is_empty() {
        leave_native_code(nodes);
    }
    for (line, node_name) in alone {
        let id = node_name.strip_prefix("node ").and_then(|id| id.parse().ok()).expect("a node's id");
        nodes.start(id, &paths::raftlet());
        let state = nodes.wait_state(id);
        nodes.stop(id);
        expected.check(line, "alone", &state);
    }
}

fn compare_queries(nodes: &Nodes, expected: &mut Expected) {
    let requests = expected.requests("queries");
    let lines: String = requests.iter().map(|(_, request)| format!("{request}\n")).collect();
    for id in nodes.ids() {
        let responses = nodes.batch(id, &lines);
        assert_eq!(responses.len(), requests.len(), "{responses:?}");
        for ((line, _), response) in requests.iter().zip(responses) {
            expected.check(*line, &format!("node {id}"), &response);
        }
    }
}

/// Sends a section's requests to node 1.
fn compare(nodes: &Nodes, expected: &mut Expected, section: &str) {
    for (line, request) in expected.requests(section) {
        let response = nodes.send(1, &request);
        expected.check(line, section, &if section == "etcd" { without_header(&response) } else { response });
    }
}

#[test]
fn a_backup_is_intact_and_returns_the_recorded_responses() {
    for version in released::versions() {
        let directory = released::directory(&version);
        let (cluster, backup) = (directory.join("nodes"), directory.join("backup.snapshot"));
        let mut expected = Expected::read(&cluster);
        let raftlet = |command: &[&str], more: &[OsString]| {
            let args: Vec<OsString> = command.iter().map(Into::into).chain(more.iter().cloned()).collect();
            let done = run(&args, TIMEOUT);
            assert!(done.status.success(), "{done:?}");
            done.stdout
        };
        let summary = raftlet(&["snapshot", "verify", "--json"], &[backup.clone().into()]);
        let mut summary: Value = serde_json::from_str(&summary).expect("JSON");
        summary.as_object_mut().expect("an object").remove("file");
        let (line, _) = expected.requests("backup").remove(0);
        expected.check(line, "backup", &summary.to_string());

        let mut nodes = Nodes::new(&cluster, &[1]);
        let address = nodes.peer_address(1);
        let args = [backup.into(), "--dir".into(), nodes.data(1).into()];
        raftlet(&["snapshot", "restore", "--id", "1", "--address", &address], &args);
        nodes.start(1, &paths::raftlet());
        nodes.wait_ready(1);
        compare(&nodes, &mut expected, "restored");
        expected.finish();
    }
}

#[test]
fn a_module_backup_returns_the_recorded_responses_in_a_new_cluster() {
    let directories = released::versions().into_iter().map(|version| released::directory(&version));
    for directory in directories {
        let cluster = directory.join("nodes");
        let mut expected = Expected::read(&cluster);
        // Releases before 0.3.0 had no backups of modules.
        if expected.requests("module").is_empty() {
            continue;
        }
        let mut nodes = Nodes::new(&cluster, &[1]);
        nodes.bootstrap(1, &paths::raftlet());
        nodes.wait_ready(1);
        for (file, at) in [("module.snapshot", "/moved"), ("database.snapshot", "/books")] {
            // The requests fail if one is missing that the release had.
            let Ok(backup) = fs::read(directory.join(file)) else { continue };
            let restored = nodes.retry_request(1, "POST", &format!("/_/modules/restore?at={at}"), "-", &backup);
            assert!(restored.is_success(), "{restored}");
        }
        compare(&nodes, &mut expected, "module");
        expected.finish();
    }
}

/// A stopped cluster may skip releases. It has its old level until an operator raises it to the present one.
#[test]
fn the_first_releases_cluster_can_be_upgraded() {
    let cluster = released::clusters().remove(0);
    let mut nodes = Nodes::new(&cluster, &[1, 2, 4]);
    released::unpack(&cluster, nodes.directory());
    start_all(&mut nodes);
    let ranges = fs::read(paths::guest("ranges")).expect("the module can be read");
    let deploy = |nodes: &Nodes, query: &str| {
        nodes.retry_request(1, "POST", &format!("/_/modules?at=/ranges{query}"), "operator", &ranges)
    };
    for query in ["", "&public=true", "&host=a.example"] {
        let rejection = deploy(&nodes, query);
        let is_rejected = String::from_utf8_lossy(&rejection.body).contains("run `raftlet cluster upgrade` first");
        assert!(is_rejected && !rejection.is_success(), "{query}: {rejection}");
    }
    let groups = nodes.retry_request(1, "POST", "/_/tokens?name=ann&role=read&group=staff", "operator", b"");
    let is_rejected = String::from_utf8_lossy(&groups.body).contains("raftlet cluster upgrade");
    assert!(is_rejected && !groups.is_success(), "{groups}");
    upgrade(&mut nodes);
    let deployed = deploy(&nodes, "&public=true&host=a.example");
    assert!(deployed.is_success(), "{deployed}");
    assert_eq!(nodes.send(2, "GET /kv/a reader"), "200 three");
}
