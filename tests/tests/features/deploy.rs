//! Deploys, replaces and removes modules on a running cluster. Each operation preserves the data, or has no effect.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use raftlet_tests::cluster::Options;
use raftlet_tests::process::{Finished, run};
use raftlet_tests::{Cluster, paths, seed, settings, wait};
use serde_json::Value;

const COMMAND_TIMEOUT: Duration = wait::LONG;
const ADMIN: [&str; 2] = ["--admin-listen", "127.0.0.1:0"];
const PROGRESS_TIMEOUT: Duration = wait::LONG;

fn counters(nodes: u64, more: &[&str]) -> Cluster {
    let args: Vec<OsString> = ADMIN.iter().chain(more).map(Into::into).collect();
    Cluster::start_with(nodes, Options { module: Some(paths::guest("counter")), args, ..Options::default() })
}

fn module(cluster: &Cluster, node: u64, command: &[&str]) -> Finished {
    let status: Value = cluster.client(node).get("/_/status").expect("a status").json();
    let admin = status["admin_address"].as_str().expect("an admin listener").to_owned();
    run(&[&["module"], command, &["--admin", &admin]].concat(), COMMAND_TIMEOUT)
}

fn deploy(cluster: &Cluster, node: u64, name: &str, more: &[&str]) -> Finished {
    module(cluster, node, &[&["deploy", paths::guest(name).to_str().expect("text")], more].concat())
}

#[track_caller]
fn assert_success(finished: &Finished) -> &str {
    assert!(finished.status.success(), "{}", finished.stderr);
    &finished.stdout
}

#[track_caller]
fn assert_fails(finished: &Finished, reason: &str) {
    assert!(!finished.status.success() && finished.stderr.contains(reason), "{reason}: {finished:?}");
}

#[track_caller]
fn add(cluster: &Cluster, node: u64, counter: &str, step: i64) -> i64 {
    let reply = cluster.client(node).request("POST", &format!("/counter/{counter}"), &[], step.to_string().as_bytes());
    let reply = reply.expect("an answer");
    assert_eq!(reply.status, 200, "{reply}");
    String::from_utf8_lossy(&reply.body).trim().parse().expect("a number")
}

fn version(cluster: &Cluster, node: u64) -> String {
    cluster.status(node).and_then(|s| Some(s.modules.first()?.version.clone())).unwrap_or_default()
}

fn wait_migrated(cluster: &Cluster, node: u64) {
    wait::until("the data is migrated", PROGRESS_TIMEOUT, || {
        let status: Value = cluster.client(node).get("/_/status").ok()?.json();
        status["modules"][0]["migration"].is_null().then_some(())
    });
}

#[test]
fn a_new_module_takes_over_the_data_while_clients_write() {
    const COUNTERS: i64 = 2_500;
    let mut cluster = counters(3, &["--snapshot-log-bytes", "256KiB"]);
    let lines: String = (0..COUNTERS)
        .map(|n| format!("{{\"method\":\"POST\",\"path\":\"/counter/c{n}\",\"body\":\"{n}\"}}\n"))
        .collect();
    let filled =
        cluster.client(1).request("POST", "/_/batch", &[("content-type", "application/x-ndjson")], lines.as_bytes());
    assert_eq!(filled.expect("an answer").status, 200);
    let follower = cluster.follower();
    let (stop, adds) = (AtomicBool::new(false), AtomicI64::new(0));
    std::thread::scope(|scope| {
        let _stop = wait::Stop(&stop);
        for node in cluster.ids() {
            let (cluster, stop, adds) = (&cluster, &stop, &adds);
            scope.spawn(move || {
                let mut longest = Duration::ZERO;
                while !stop.load(Relaxed) {
                    let started = Instant::now();
                    add(cluster, node, "shared", 1);
                    longest = longest.max(started.elapsed());
                    adds.fetch_add(1, Relaxed);
                }
                println!("the longest answer of node {node} took {longest:?}");
            });
        }
        let deployed = deploy(&cluster, follower, "counter2", &[]);
        wait_migrated(&cluster, follower);
        stop.store(true, Relaxed);
        let output = assert_success(&deployed);
        // The migration may be finished when the node responds.
        assert!(output.contains("counter 2.0.0") && output.contains("its migration "), "{output}");
    });
    cluster.wait_converged();
    for node in cluster.ids() {
        assert_eq!(version(&cluster, node), "2.0.0");
        assert_eq!(add(&cluster, node, "c2499", 0), 2499);
    }
    assert_eq!(add(&cluster, 1, "shared", 0), adds.load(Relaxed));
    // It is the cluster's after a restart.
    cluster.kill_all();
    cluster.restart_all();
    assert_eq!(add(&cluster, 2, "c7", 1), 8);
    assert!(assert_success(&deploy(&cluster, 1, "counter2", &[])).contains("nothing has changed"));
    // The old version reports that it can't read the new data.
    let rollback = module(&cluster, follower, &["rollback"]);
    assert_fails(&rollback, "the previous version's migration from schema 2 failed");
    assert_fails(&rollback, "no migration from schema 2 to 1. Nothing has changed at /; deploy a build");
    assert_eq!(add(&cluster, 2, "c7", 1), 9);
}

/// As `raftlet dev` does.
#[test]
fn a_module_can_be_deployed_during_the_bootstrap() {
    let options =
        Options { module: Some(paths::guest("counter")), args: ADMIN.map(Into::into).into(), ..Options::default() };
    let mut cluster = Cluster::prepare(1, options);
    cluster.restart(1);
    wait::until("the node listens", PROGRESS_TIMEOUT, || cluster.client(1).get("/_/status").ok());
    assert_success(&deploy(&cluster, 1, "counter", &[]));
    cluster.wait_ready(1);
    assert_eq!(add(&cluster, 1, "a", 1), 1);
}

#[test]
fn a_migration_that_fails_changes_nothing() {
    let cluster = counters(3, &[]);
    // Each comes earlier in the order of names than the one before it.
    for (name, reason) in [("refuse", "called refuse"), ("panic", "trap"), ("forever", "fuel")] {
        add(&cluster, 1, name, 7);
        let failed = deploy(&cluster, 2, "counter2", &[]);
        for text in [reason, "the new version's migration", "Nothing has changed at /; correct"] {
            assert_fails(&failed, text);
        }
        assert_eq!((add(&cluster, 1, name, 1), version(&cluster, 3)), (8, env!("CARGO_PKG_VERSION").to_owned()));
        cluster.wait_converged();
    }
    assert_fails(&deploy(&cluster, 2, "kv", &[]), "the data at / belongs to the module \"counter\"");
    // The name is checked first: this module's code is invalid, and only its custom section can be read.
    let named = cluster.directory().join("named.wasm");
    fs::write(
        &named,
        wat::parse_str(r#"(module (func i32.add) (@custom "raftlet:module" "\01\00\00\00other"))"#).unwrap(),
    )
    .unwrap();
    assert_fails(&module(&cluster, 2, &["deploy", named.to_str().unwrap()]), "so \"other\" can't be deployed there");
}

#[test]
fn a_stuck_migration_resumes_when_its_cause_is_deleted() {
    let cluster = counters(1, &[]);
    // The first step ends before the counter that stops the migration.
    let line = |name: String| format!("{{\"method\":\"POST\",\"path\":\"/counter/{name}\",\"body\":\"1\"}}\n");
    let lines: String = (0..1_000).map(|n| format!("c{n}")).chain(["refuse".into()]).map(line).collect();
    cluster
        .client(1)
        .request("POST", "/_/batch", &[("content-type", "application/x-ndjson")], lines.as_bytes())
        .unwrap();
    assert_success(&deploy(&cluster, 1, "counter2", &[]));
    let is_stuck = || cluster.cli(&["module", "list"]).contains("is stuck").then_some(());
    wait::until("the migration is stuck", PROGRESS_TIMEOUT, is_stuck);
    assert!(!assert_success(&deploy(&cluster, 1, "counter2", &[])).contains("nothing has changed"));
    wait::until("it is stuck again", PROGRESS_TIMEOUT, is_stuck);
    cluster.cli(&["data", "delete", "refuse"]);
    wait_migrated(&cluster, 1);
}

#[test]
fn a_backup_from_the_middle_of_a_migration_is_not_resumed_under_another_schema() {
    let cluster = counters(1, &[]);
    add(&cluster, 1, "endless", 1);
    assert_success(&deploy(&cluster, 1, "counter", &["--at", "/first"]));
    assert_success(&deploy(&cluster, 1, "counter2", &[]));
    let backup = cluster.directory().join("migrating.snapshot");
    let backup = backup.to_str().unwrap();
    cluster.cli(&["snapshot", "save", backup, "--at", "/"]);
    assert_fails(&cluster.try_cli(&["data", "export"]), "is being migrated from schema 1 to 2");
    assert_fails(
        &module(&cluster, 1, &["restore", backup, "--at", "/first"]),
        "taken during the migration from schema 1 to 2",
    );
    assert_success(&module(&cluster, 1, &["restore", backup, "--at", "/unused"]));
}

#[test]
fn nodes_that_were_down_get_the_same_modules() {
    let mut cluster = counters(3, &["--snapshot-log-bytes", "256KiB"]);
    add(&cluster, 1, "a", 5);
    let down = cluster.follower();
    cluster.kill(down);
    let leader = cluster.leader();
    assert_success(&deploy(&cluster, leader, "counter2", &[]));
    assert_success(&deploy(&cluster, leader, "kv", &["--at", "/store"]));
    let put = cluster.client(leader).put("/store/kv/a", &[7; 300_000]).expect("an answer");
    assert!(put.is_success(), "{put}");
    cluster.restart(down);
    cluster.wait_ready(down);
    wait::until("it has the new modules", PROGRESS_TIMEOUT, || {
        (cluster.status(down)?.modules.len() == 2 && version(&cluster, down) == "2.0.0").then_some(())
    });
    assert_eq!(add(&cluster, down, "a", 1), 6);
    assert_eq!(cluster.client(down).get("/store/kv/a").expect("an answer").body, [7; 300_000]);
    cluster.wait_converged();
}

#[test]
fn modules_at_different_paths_are_isolated() {
    let mut cluster = counters(3, &[]);
    add(&cluster, 1, "a", 5);
    for path in ["/store", "/other"] {
        assert!(assert_success(&deploy(&cluster, 2, "kv", &["--at", path])).contains(path));
    }
    assert_fails(&deploy(&cluster, 2, "kv", &["--at", "/_/x"]), "is reserved for built-in endpoints");
    assert_fails(&deploy(&cluster, 2, "kv", &["--at", "/store", "--limit", "fuel=1"]), "no limit \"fuel\"");
    let get = |cluster: &Cluster, path: &str| {
        let reply = cluster.client(3).get(path).expect("an answer");
        (reply.status, String::from_utf8_lossy(&reply.body).trim().to_owned())
    };
    for (path, value) in [("/store/kv/a", "one"), ("/other/kv/a", "two")] {
        assert!(cluster.client(1).put(path, value.as_bytes()).expect("an answer").is_success());
    }
    // One batch for three modules, and a path that has none.
    let lines = [("PUT", "/store/kv/b"), ("POST", "/counter/a"), ("PUT", "/other/kv/b"), ("PUT", "/kv/b")]
        .map(|(method, path)| format!("{{\"method\":\"{method}\",\"path\":\"{path}\",\"body\":\"3\"}}\n"))
        .concat();
    let batch =
        cluster.client(2).request("POST", "/_/batch", &[("content-type", "application/x-ndjson")], lines.as_bytes());
    let statuses: Vec<u64> = String::from_utf8_lossy(&batch.expect("an answer").body)
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok()?["status"].as_u64())
        .collect();
    assert_eq!(statuses, [201, 200, 201, 404]);
    cluster.wait_converged();
    assert_eq!(get(&cluster, "/store/kv/a"), (200, "one".into()));
    assert_eq!(get(&cluster, "/other/kv/a"), (200, "two".into()));
    assert_eq!(get(&cluster, "/counter/a"), (200, "8".into()));
    assert_eq!(get(&cluster, "/kv/a").0, 404, "the counter's answer");

    let list = module(&cluster, 3, &["list"]);
    assert!(["/store", "/other", "counter"].iter().all(|text| assert_success(&list).contains(text)), "{}", list.stdout);
    let limited = deploy(&cluster, 2, "kv", &["--at", "/store", "--limit", "value_bytes_max=100"]);
    assert_success(&limited);
    let too_long = cluster.client(1).put("/store/kv/c", &[b'x'; 200]).expect("an answer");
    assert_eq!(too_long.status, 500, "{too_long}");
    // The client's error and the nodes' logs have the same id.
    let id = too_long.json()["id"].as_str().expect("an id").to_owned();
    let logged =
        |node| cluster.log(node).lines().any(|l| l.contains(&id) && l.contains("PUT /kv/c") && l.contains("100 are"));
    wait::until("every node says why", PROGRESS_TIMEOUT, || cluster.ids().all(logged).then_some(()));
    assert!(assert_success(&module(&cluster, 3, &["logs"])).contains(&id));
    assert!(cluster.client(1).put("/other/kv/c", &[b'x'; 200]).expect("an answer").is_success());
    // Three values, and for each a place in the order of changes.
    assert!(assert_success(&module(&cluster, 1, &["remove", "--at", "/other"])).contains("and its 6 keys"));
    assert_fails(&module(&cluster, 1, &["remove", "--at", "/other"]), "no module is deployed at /other");
    assert_eq!(get(&cluster, "/other/kv/a").0, 404);
    // Without a module at /, the host responds to paths outside of all modules.
    assert_success(&module(&cluster, 1, &["remove", "--at", "/"]));
    let reply = cluster.client(3).get("/counter/a").expect("an answer");
    assert!(reply.status == 404 && reply.is_problem("no-module"), "{reply}");
    cluster.kill_all();
    cluster.restart_all();
    assert_eq!(get(&cluster, "/store/kv/a"), (200, "one".into()));
    cluster.wait_converged();
    for node in cluster.ids() {
        let log = cluster.log(node);
        let lines: Vec<&str> = log.lines().filter(|line| line.contains(&format!("id=\"{id}\""))).collect();
        assert!(lines.len() == 1 && lines[0].contains("WARN"), "it isn't said again at the next start: {lines:?}");
    }
}

#[test]
fn module_is_routed_by_its_host_names() {
    let mut cluster = counters(3, &["--snapshot-log-bytes", "256KiB"]);
    let names = ["--at", "/store", "--host", "Store.example", "--host", "store2.example"];
    assert_success(&deploy(&cluster, 2, "kv", &names));
    let value = vec![b'x'; 100_000];
    let put = cluster.client(1).put("http://store.example:80/kv/a", &value).expect("an answer");
    assert_eq!(put.status, 201, "{put}");
    let is_same = |cluster: &Cluster| {
        for (node, target) in [(2, "http://STORE2.example/kv/a"), (3, "http://store.example/kv/a"), (1, "/store/kv/a")]
        {
            let read = cluster.client(node).get(target).expect("an answer");
            assert!(read.status == 200 && read.body == value, "{target}: {}", read.status);
        }
    };
    cluster.wait_converged();
    is_same(&cluster);
    assert_eq!(cluster.client(1).get("http://store3.example/kv/a").expect("an answer").status, 403);
    assert_fails(
        &deploy(&cluster, 1, "kv", &["--at", "/other", "--host", "store.example"]),
        "already used by the module at /store",
    );
    assert_fails(&deploy(&cluster, 1, "kv", &["--at", "/other", "--host", "localhost"]), "invalid host name");
    // They stay with another version, in snapshots too.
    assert_success(&deploy(&cluster, 1, "kv", &["--at", "/store", "--limit", "keys_per_command_max=1000"]));
    wait::until("there is a snapshot", PROGRESS_TIMEOUT, || {
        let put = cluster.client(1).put("/store/kv/b", &value).expect("an answer");
        assert!(put.is_success(), "{put}");
        let status: Value = cluster.client(1).get("/_/status").ok()?.json();
        status["snapshot_index"].is_u64().then_some(())
    });
    cluster.kill_all();
    cluster.restart_all();
    is_same(&cluster);
    assert!(assert_success(&module(&cluster, 3, &["list"])).contains("store.example, store2.example"));
    assert_success(&deploy(&cluster, 1, "kv", &["--at", "/store", "--host="]));
    assert_eq!(cluster.client(1).get("http://store.example/kv/a").expect("an answer").status, 403);
    assert_success(&deploy(&cluster, 1, "kv", &["--at", "/other", "--host", "store.example"]));
    assert_eq!(cluster.client(1).get("http://store.example/kv/a").expect("an answer").status, 404);
    cluster.wait_converged();
}

/// Whether any file below this directory has these bytes.
fn is_on_disk(directory: &Path, text: &str) -> bool {
    let entries: Vec<_> = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    entries.iter().any(|path| {
        let found = || memchr::memmem::find(&fs::read(path).unwrap_or_default(), text.as_bytes()).is_some();
        if path.is_dir() { is_on_disk(path, text) } else { found() }
    })
}

#[test]
fn only_the_module_can_read_its_settings() {
    const SECRET: &str = "correct-horse-battery";
    let mut cluster = counters(3, &["--snapshot-log-bytes", "256KiB"]);
    let token = format!("token={SECRET}");
    assert_success(&deploy(&cluster, 2, "counter2", &["--set", &token, "--set", "colour=green"]));
    let setting = |cluster: &Cluster, node, name: &str| {
        let reply = cluster.client(node).get(&format!("/setting/{name}")).expect("an answer");
        (reply.status == 200).then(|| String::from_utf8_lossy(&reply.body).trim().to_owned())
    };
    cluster.wait_converged();
    for node in cluster.ids() {
        assert_eq!(setting(&cluster, node, "token").as_deref(), Some(SECRET));
    }
    // Settings that aren't named keep their values.
    assert!(assert_success(&deploy(&cluster, 1, "counter2", &["--set", "colour="])).contains("active"));
    cluster.kill_all();
    cluster.restart_all();
    assert_eq!((setting(&cluster, 3, "token").as_deref(), setting(&cluster, 3, "colour")), (Some(SECRET), None));
    let status: Value = cluster.client(1).get("/_/status").expect("a status").json();
    let listed = module(&cluster, 1, &["list", "--json"]);
    assert!(!status.to_string().contains(SECRET) && !assert_success(&listed).contains(SECRET));
    assert!(cluster.ids().all(|node| !cluster.log(node).contains(SECRET) && !is_on_disk(&cluster.data(node), SECRET)));
}

#[test]
fn a_dry_run_reports_the_effects_and_changes_nothing() {
    let cluster = counters(3, &[]);
    for number in 0..30 {
        add(&cluster, 1 + number % 3, &format!("c{number}"), 1);
    }
    // The new version responds differently to an empty body.
    let odd = cluster.client(1).request("POST", "/counter/odd", &[], b"").expect("an answer");
    assert_eq!(odd.status, 200);
    let dry_run = deploy(&cluster, 2, "counter2", &["--dry-run"]);
    let text = assert_success(&dry_run);
    assert!(text.contains("nothing was changed") && text.contains("ms"), "{text}");
    assert!(text.contains("1 of the last 31 commands would have received"), "{text}");
    // Of the present state, whenever the last one was written.
    assert!(text.contains("its migration would change 31 keys"), "{text}");
    assert!(text.contains("`raftlet module rollback` couldn't undo it"), "{text}");
    cluster.wait_converged();
    assert_ne!(version(&cluster, 1), "2.0.0");
    add(&cluster, 1, "refuse", 1);
    cluster.wait_converged();
    assert_fails(&deploy(&cluster, 2, "counter2", &["--dry-run"]), "there is a counter called refuse");
    assert_fails(&deploy(&cluster, 2, "kv", &["--dry-run"]), "the data at / belongs to");
}

#[test]
fn a_module_that_exhausts_its_fuel_does_not_block_others() {
    let cluster = counters(3, &[]);
    assert_success(&deploy(&cluster, 2, "hostile", &["--at", "/h"]));
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = wait::Stop(&stop);
        for client in 0..12 {
            let (cluster, stop) = (&cluster, &stop);
            scope.spawn(move || {
                // The second takes 100 times as long for the same fuel.
                let path = ["/h/loop", "/h/chase/4"][client as usize % 2];
                while !stop.load(Relaxed) {
                    let response = cluster.client(1 + client % 3).request("POST", path, &[], b"").expect("an answer");
                    // Out of fuel, or the module was busy with other commands the whole time.
                    assert!([500, 503, 504].contains(&response.status), "{response}");
                }
            });
        }
        let mut took: Vec<Duration> = (1..=200)
            .map(|count| {
                let started = Instant::now();
                assert_eq!(add(&cluster, 1 + count % 3, "a", 1), count as i64);
                started.elapsed()
            })
            .collect();
        stop.store(true, Relaxed);
        took.sort_unstable();
        println!("beside it writes took {:?}, and {:?} at most", took[100], took[199]);
    });
    // It has a long backlog, and until that is applied no node has a complete state to compare.
    for node in cluster.ids() {
        assert_eq!(add(&cluster, node, "a", 0), 200);
    }
}

#[test]
fn a_node_stops_and_starts_promptly_despite_a_modules_backlog() {
    let mut cluster = counters(1, &[]);
    assert_success(&deploy(&cluster, 1, "hostile", &["--at", "/h", "--limit", "fuel_per_batch=100000000000"]));
    // One entry that takes the module a minute or more. The client doesn't wait for the response.
    let chases = "{\"method\":\"POST\",\"path\":\"/h/chase/4\"}\n".repeat(200);
    let lines = [("content-type", "application/x-ndjson")];
    let mut impatient = cluster.client(1).response_timeout(Duration::from_secs(1));
    impatient.request("POST", "/_/batch", &lines, chases.as_bytes()).expect_err("no answer yet");
    let started = Instant::now();
    assert!(cluster.terminate(1).success());
    println!("it ended after {:?}", started.elapsed());
    cluster.restart(1);
    cluster.wait_ready(1);
    assert_eq!(add(&cluster, 1, "a", 1), 1, "what was left to do holds up nobody now");
}

#[test]
fn a_backup_is_restored_with_a_newer_module() {
    let cluster = counters(1, &[]);
    for number in 0..30 {
        add(&cluster, 1, &format!("c{number}"), number);
    }
    let path = |name: &str| cluster.directory().join(name).to_str().expect("text").to_owned();
    let (file, dir, newer) = (path("one.snapshot"), path("restored"), paths::guest("counter2"));
    let data = cluster.data(1);
    // The node is found by its directory.
    assert_success(&run(&["snapshot", "save", &file, "--dir", data.to_str().expect("text")], COMMAND_TIMEOUT));
    let restore = ["snapshot", "restore", &file, "--id", "1", "--dir", &dir, "--module"];
    assert_fails(
        &run(&[&restore[..], &[paths::guest("kv").to_str().expect("text")]].concat(), COMMAND_TIMEOUT),
        "counter",
    );
    assert_success(&run(&[&restore[..], &[newer.to_str().expect("text")]].concat(), COMMAND_TIMEOUT));
    let mut restored = Cluster::start(1);
    restored.kill_all();
    fs::remove_dir_all(restored.data(1)).expect("its directory");
    fs::rename(&dir, restored.data(1)).expect("the directory of a node");
    restored.restart_all();
    assert_eq!(version(&restored, 1), "2.0.0");
    assert_eq!(add(&restored, 1, "c29", 1), 30);
}

#[test]
fn nodes_that_are_killed_during_deployments_end_with_the_same_modules() {
    let mut rng = seed::rng("killed_during_deployments");
    let mut cluster = counters(3, &["--snapshot-log-bytes", "256KiB"]);
    add(&cluster, 1, "a", 1);
    for round in 0..6_u64 {
        let (via, killed) = (1 + round % 3, 1 + (round + rng.u64(1..3)) % 3);
        let at = format!("/m{}", round % 2);
        let status: Value = cluster.client(via).get("/_/status").expect("a status").json();
        let admin = status["admin_address"].as_str().expect("an admin listener").to_owned();
        let file = paths::guest("kv").to_str().expect("text").to_owned();
        let limit = format!("fuel_per_command={}", 100_000_000 + round);
        let command = ["module", "deploy", &file, "--at", &at, "--limit", &limit, "--admin", &admin];
        let wait = Duration::from_millis(rng.u64(0..400));
        std::thread::scope(|scope| {
            let deploying = scope.spawn(|| run(&command, COMMAND_TIMEOUT));
            std::thread::sleep(wait);
            cluster.kill(killed);
            let deployed = deploying.join().expect("no panic");
            println!("node {killed} was killed after {wait:?}: {}{}", deployed.stdout, deployed.stderr);
        });
        cluster.restart(killed);
        cluster.wait_ready(killed);
        cluster.wait_converged();
        let modules = cluster.ids().map(|node| cluster.status(node).expect("a status").modules).collect::<Vec<_>>();
        assert!(modules.windows(2).all(|pair| pair[0] == pair[1]), "{modules:?}");
    }
    assert_eq!(add(&cluster, 2, "a", 1), 2);
}

/// `RAFTLET_DEPLOY_SECONDS`: for how long; then there are 50 clients.
#[test]
fn deployments_are_transparent_to_clients() {
    let long = Duration::from_secs(settings::number("RAFTLET_DEPLOY_SECONDS", 0));
    let clients = if long.is_zero() { 20 } else { 50 };
    let cluster = counters(3, &[]);
    let (stop, longest) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let _stop = wait::Stop(&stop);
        for number in 0..clients {
            let (cluster, stop, longest) = (&cluster, &stop, &longest);
            scope.spawn(move || {
                let mut client = cluster.client(1 + number % 3);
                let path = format!("/counter/c{number}");
                for total in 1.. {
                    let started = Instant::now();
                    let added = client.request("POST", &path, &[], b"1").expect("an answer");
                    let read = client.get(&path).expect("an answer");
                    longest.fetch_max(started.elapsed().as_millis() as u64, Relaxed);
                    for reply in [added, read] {
                        assert_eq!(String::from_utf8_lossy(&reply.body).trim(), total.to_string(), "{reply}");
                    }
                    if stop.load(Relaxed) {
                        break;
                    }
                }
            });
        }
        // Another digest, the same code: an empty custom section after it.
        let other = cluster.directory().join("other.wasm");
        let module_bytes = fs::read(paths::guest("counter2")).expect("a module");
        fs::write(&other, [&module_bytes[..], &[0, 2, 1, b'x']].concat()).expect("a file");
        let (own, other) = (paths::guest("counter2"), other.to_str().expect("text").to_owned());
        let mut all = Vec::new();
        for round in 0..10 {
            let file = if round % 2 == 0 { own.to_str().expect("text") } else { &other };
            all.push(module(&cluster, 1 + round % 3, &["deploy", file]));
            std::thread::sleep(long / 10);
        }
        all.push(deploy(&cluster, 2, "kv", &["--at", "/store"]));
        all.push(module(&cluster, 2, &["rollback"]));
        all.push(module(&cluster, 2, &["remove", "--at", "/store"]));
        stop.store(true, Relaxed);
        all.iter()
            .for_each(|finished| assert!(assert_success(finished).contains("(log entry "), "{}", finished.stdout));
    });
    println!("the longest pair of write and read took {} ms", longest.load(Relaxed));
    cluster.wait_converged();
}

#[test]
fn a_rolling_restart_changes_the_engine_by_failpoint() {
    let mut cluster = counters(3, &[]);
    let mut total = 0;
    for node in cluster.ids() {
        let others: Vec<u64> = cluster.ids().filter(|other| *other != node).collect();
        assert!(cluster.terminate(node).success());
        cluster.set_env(node, "FAILPOINTS", "engine.other=return");
        for other in &others {
            total = add(&cluster, *other, "a", 1);
        }
        cluster.restart(node);
        cluster.wait_ready(node);
        cluster.wait_for_log(node, 0, "this node has another engine");
        assert_eq!(add(&cluster, node, "a", 0), total);
    }
    assert_eq!(total, 6);
    cluster.wait_converged();
    // The same module again, for the new engine.
    assert!(assert_success(&deploy(&cluster, 2, "counter", &[])).contains("(log entry "));
    assert!(assert_success(&deploy(&cluster, 2, "counter", &[])).contains("nothing has changed"));
    for node in cluster.ids() {
        let status: Value = cluster.client(node).get("/_/status").expect("a status").json();
        assert!(status["quarantine"].is_null() && status["hold"].is_null(), "{status}");
    }
}
