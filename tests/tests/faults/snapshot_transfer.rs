//! Snapshot transfers on real nodes: to a node that was down for too long, over interrupted connections, to a node that
//! lost its own snapshots, and from one cluster into a new one. A small `--snapshot-log-bytes` makes snapshots and
//! purges frequent, and a bandwidth limit makes a transfer slow enough to interrupt.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use raftlet_tests::cluster::{LONG_TIMEOUTS, Options};
use raftlet_tests::process::{Finished, run};
use raftlet_tests::snapshots::{
    assert_values, files, flip_byte, partial_bytes, purged, usable_snapshots, write, write_until_purged,
};
use raftlet_tests::{Client, Cluster, Launcher, Load, WriteOutcome, seed, wait, wall_clock};
use serde_json::Value;

const TIMEOUT: Duration = wait::LONG;
const COMMAND_TIMEOUT: Duration = wait::LONG;
const DAY_MS: i64 = 86_400_000;
/// The chunk size of a transfer (`raft/src/snapshots/serving.rs`).
const CHUNK_BYTES: u64 = 256 << 10;
/// Bytes per second. A transfer in these tests takes a few seconds.
const SLOW: u64 = 512 << 10;

fn start(nodes: u64, more: &[&str]) -> Cluster {
    Cluster::start_with(nodes, options(more))
}

fn options(more: &[&str]) -> Options {
    let always = ["--snapshot-log-bytes", "256KiB", "--admin-listen", "127.0.0.1:0"];
    Options { args: LONG_TIMEOUTS.iter().chain(&always).chain(more).map(Into::into).collect(), ..Options::default() }
}

fn status(client: &mut Client) -> Value {
    let found = client.get("/_/status").expect("a status");
    serde_json::from_slice(&found.body).expect("JSON")
}

/// Where operators connect.
#[track_caller]
fn admin(cluster: &Cluster, id: u64) -> String {
    let status = status(&mut cluster.client(id));
    status["admin_address"].as_str().expect("an admin listener").to_owned()
}

#[track_caller]
fn assert_succeeds<A: Into<OsString> + Clone>(args: &[A]) -> Finished {
    let finished = run(args, COMMAND_TIMEOUT);
    assert!(finished.status.success(), "{} {}", finished.status, finished.stderr);
    finished
}

#[track_caller]
fn assert_fails<A: Into<OsString> + Clone>(args: &[A], expected: &[&str]) {
    let finished = run(args, COMMAND_TIMEOUT);
    assert!(finished.status.code().is_some_and(|c| c != 0), "{} {}", finished.status, finished.stdout);
    for word in expected {
        assert!(finished.stderr.contains(word), "no {word:?} in: {}", finished.stderr);
    }
}

fn text(path: &Path) -> String {
    path.to_str().expect("a test's path is text").to_owned()
}

/// The revision of a key: the number of the command that wrote it.
fn put_revision(client: &mut Client, key: &str) -> u64 {
    let found = client.put(&format!("/kv/{key}"), b"x").expect("an answer");
    assert!(found.is_success(), "{found}");
    found.header("etag").and_then(|e| e.trim_matches('"').parse().ok()).expect("a number as ETag")
}

#[test]
fn a_node_that_was_down_for_too_long_gets_the_snapshot() {
    let mut cluster = start(3, &[]);
    write(&cluster, 1, 0..20);
    let (up, down) = cluster.leader_and_follower();
    cluster.kill(down);
    let count = write_until_purged(&cluster, down, up, 20);
    // Its clients are served as before, and writes go on while it fetches.
    let load = Load::start(&cluster, 4, &mut seed::rng("a_node_that_was_down_for_too_long_gets_the_snapshot"));
    cluster.restart(down);
    cluster.wait_ready(down);
    load.wait_for_more(50, TIMEOUT);
    let ledger = load.stop();
    cluster.wait_converged();
    cluster.wait_for_log(down, 0, "was received and verified");
    cluster.wait_for_log(down, 0, "is installed");
    assert_values(&mut cluster.client(down), count);
    ledger.verify(&cluster);
    // And it starts from what it got.
    cluster.kill(down);
    cluster.restart_all();
    cluster.wait_converged();
    assert_values(&mut cluster.client(down), count);
}

#[test]
fn a_snapshot_with_parts_is_transferred_reloaded_saved_and_restored() {
    let mut cluster = start(3, &[]);
    let (up, down) = cluster.leader_and_follower();
    cluster.kill(down);
    assert_succeeds(&["module", "deploy", "kv", "--at", "/idle", "--admin", &admin(&cluster, up)]);
    let idle = vec![7; 400 << 10];
    assert!(cluster.client(up).put("/idle/kv/large", &idle).expect("an answer").is_success());
    let count = write_until_purged(&cluster, down, up, 0);
    let check = |mut client: Client| {
        assert_values(&mut client, count);
        assert!(client.get("/idle/kv/large").expect("an answer").body == idle);
    };
    assert!(!files(&cluster.data(up), |name| name.ends_with(".parts")).is_empty());
    cluster.restart(down);
    cluster.wait_for_log(down, 0, "is installed");
    cluster.kill_all();
    cluster.restart_all();
    cluster.wait_converged();
    cluster.ids().for_each(|id| check(cluster.client(id)));
    let directory = tempfile::tempdir().expect("a directory");
    let file = text(&directory.path().join("all.snapshot"));
    assert_succeeds(&["snapshot", "save", &file, "--admin", &admin(&cluster, up)]);
    drop(cluster);
    let mut launcher = Launcher::new(1);
    launcher.start(&["--restore", &file]);
    check(launcher.client(1));
}

#[cfg(debug_assertions)]
#[test]
fn an_interrupted_transfer_resumes() {
    let mut cluster = start(3, &[]);
    let (up, down) = cluster.leader_and_follower();
    cluster.kill(down);
    let count = write_until_purged(&cluster, down, up, 0);
    wait::until("it died while it fetched the newest snapshot", TIMEOUT, || {
        cluster.set_env(down, "FAILPOINTS", "transfer.chunk=2*off->return");
        cluster.restart(down);
        cluster.wait_exit(down);
        assert_eq!(partial_bytes(&cluster.data(down)), Some(3 * CHUNK_BYTES));
        // The leader may first offer an older snapshot, whose transfer correctly starts from the beginning.
        let newest = usable_snapshots(&cluster.data(up)).swap_remove(0);
        let partial = format!("{}.partial", newest.file_name().expect("a file").display());
        (!files(&cluster.data(down), |name| name == partial).is_empty()).then_some(())
    });
    // Died once more, with all of it here and not yet verified.
    cluster.set_env(down, "FAILPOINTS", "transfer.before-adopt=return");
    cluster.restart(down);
    cluster.wait_exit(down);
    cluster.restart_all();
    cluster.wait_converged();
    cluster.wait_for_log(down, 0, &format!("resuming at {} of", 3 * CHUNK_BYTES));
    assert_values(&mut cluster.client(down), count);
}

#[cfg(debug_assertions)]
#[test]
fn node_with_damaged_snapshots_fetches_state_from_peer() {
    let mut cluster = start(3, &["--snapshot-bandwidth", &SLOW.to_string()]);
    let (up, bad) = cluster.leader_and_follower();
    let mut count = 0;
    wait::until("the node has purged its log", TIMEOUT, || {
        write(&cluster, up, count..count + 20);
        count += 20;
        (usable_snapshots(&cluster.data(bad)).len() == 2 && count >= 120 && purged(&cluster, bad) > 0).then_some(())
    });
    let digest = cluster.wait_converged();
    cluster.kill(bad);
    let damaged = usable_snapshots(&cluster.data(bad));
    damaged.iter().for_each(|path| flip_byte(path));
    cluster.restart(bad);
    // Meanwhile it is alive, and reports what it is doing.
    wait::until("it says how far it is", TIMEOUT, || {
        let response = cluster.client(bad).get("/_/ready").ok()?;
        let body = String::from_utf8_lossy(&response.body).into_owned();
        (response.status == 503 && body.contains("reloading the state from node") && body.contains(" %")).then_some(())
    });
    assert_eq!(cluster.client(bad).get("/_/health").expect("it is alive").status, 200);
    let rejection = cluster.client(bad).put("/kv/early", b"x");
    assert_eq!(WriteOutcome::of(&rejection), WriteOutcome::Rejected);
    cluster.wait_ready(bad);
    assert_eq!(cluster.wait_converged(), digest);
    cluster.wait_for_log(bad, 0, "fetching the state from a peer; the vote and the log are kept");
    for path in damaged {
        let name = format!("damaged-{}", path.file_name().unwrap_or_default().to_string_lossy());
        cluster.wait_for_log(bad, 0, &name);
        assert!(path.with_file_name(&name).exists(), "{name} is not kept for study");
    }
    assert_values(&mut cluster.client(bad), count);
}

#[test]
fn renode_takes_peer_state_and_keeps_its_vote_and_log() {
    let mut cluster = start(3, &[]);
    let (up, node) = cluster.leader_and_follower();
    write(&cluster, up, 0..60);
    let dir = text(&cluster.data(node));
    assert_fails(&["node", "rejoin", "--dir", &dir], &["in use"]);
    let digest = cluster.wait_converged();
    assert!(cluster.terminate(node).success());
    let quarantine = cluster.data(node).join("quarantine.json");
    let value = r#"{"index":7,"ours":"aa","theirs":"bb","time_ms":1,"what":"chain"}"#;
    let text = format!(r#"{{"crc32":2738162045,"value":{value}}}"#);
    fs::write(&quarantine, text).expect("a file");
    let stdout = assert_succeeds(&["node", "rejoin", "--dir", &dir]).stdout;
    assert!(
        stdout.contains(&format!("node {node} is marked")) && stdout.contains("At least one peer must be running"),
        "{stdout}"
    );
    // The mark and the quarantine stay until the state is durable here.
    if cfg!(debug_assertions) {
        cluster.set_env(node, "FAILPOINTS", "transfer.after-adopt=return");
        cluster.restart(node);
        cluster.wait_exit(node);
        assert!(quarantine.exists() && cluster.data(node).join("rejoin").exists());
    }
    cluster.restart(node);
    cluster.wait_ready(node);
    assert_eq!(cluster.wait_converged(), digest);
    assert!(!quarantine.exists() && !cluster.data(node).join("rejoin").exists());
    cluster.wait_for_log(node, 0, "the state up to entry");
    assert_values(&mut cluster.client(node), 60);
    // A second start is an ordinary one.
    let reloads = |cluster: &Cluster| cluster.log(node).matches("fetching the state from a peer").count();
    let before = reloads(&cluster);
    cluster.kill(node);
    cluster.restart(node);
    cluster.wait_ready(node);
    assert_eq!(reloads(&cluster), before);
}

#[test]
fn backup_under_load_restores_into_new_cluster() {
    let mut rng = seed::rng("backup_under_load_restores_into_new_cluster");
    let cluster = start(3, &[]);
    let before = Load::start(&cluster, 6, &mut rng);
    before.wait_for_more(200, TIMEOUT);
    let acknowledged = before.stop();
    let during = Load::start(&cluster, 6, &mut rng);
    during.wait_for_more(50, TIMEOUT);
    let revision = put_revision(&mut cluster.client(1), "last");
    let file = cluster.directory().join("backup.snapshot");
    // From a follower, which must have all that any node has acknowledged.
    let saved = assert_succeeds(&["snapshot", "save", &text(&file), "--admin", &admin(&cluster, cluster.follower())]);
    during.wait_for_more(50, TIMEOUT);
    drop(during);
    assert!(saved.stdout.contains("saved "), "{}", saved.stdout);
    let summary = assert_succeeds(&["snapshot", "verify", &text(&file), "--json"]).stdout;
    let summary: Value = serde_json::from_str(&summary).expect("JSON");
    assert!(summary["keys"].as_u64().expect("keys") > 250, "{summary}");
    assert!(summary["first_command"].as_u64().expect("a number") > revision, "{summary}");

    let mut new = Cluster::prepare(3, options(&[]));
    let arguments = new.arguments(1, false);
    let peers = arguments.iter().position(|a| a == "--peers").expect("--peers");
    let peers = arguments[peers + 1].to_str().expect("text").to_owned();
    let own = peers.split(',').next().and_then(|p| p.strip_prefix("1=")).expect("the first node").to_owned();
    let dir = text(&new.data(1));
    assert_succeeds(&["snapshot", "restore", &text(&file), "--dir", &dir, "--id", "1", "--address", &own]);
    new.restart_all();
    new.wait_converged();
    acknowledged.verify(&new);
    // Clients may hold revisions that the old cluster gave after the backup.
    assert!(put_revision(&mut new.client(2), "next") > revision + (1 << 39), "command numbers go on far beyond");
    let (old, own) = (status(&mut cluster.client(1)), status(&mut new.client(3)));
    assert_ne!(old["cluster_id"], own["cluster_id"], "it is a cluster of its own");
    assert_eq!(own["members"].as_array().map(Vec::len), Some(3));
    // All of it survives the end of all its processes.
    new.kill_all();
    new.restart_all();
    acknowledged.verify(&new);
}

/// As when one backup takes longer than the time until the next.
#[test]
fn concurrent_backups_to_one_file_do_not_corrupt_it() {
    let cluster = start(1, &[]);
    let mut client = cluster.client(1);
    client.put("/kv/large", &vec![7; 900_000]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("latest.snapshot").into_os_string().into_string().unwrap();
    let save = || assert_succeeds(&["snapshot", "save", &file, "--force", "--admin", &admin(&cluster, 1)]);
    for _ in 0..5 {
        std::thread::scope(|scope| [0, 1].map(|_| scope.spawn(save)).map(|save| save.join().unwrap()));
        assert_succeeds(&["snapshot", "verify", &file]);
    }
}

/// The time that the state in a snapshot's file has, in days from now.
#[track_caller]
fn days_ahead(file: &Path) -> i64 {
    let summary = assert_succeeds(&["snapshot", "verify", &text(file), "--json"]).stdout;
    let summary: Value = serde_json::from_str(&summary).expect("JSON");
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_millis() as i64;
    (summary["time_ms"].as_i64().expect("a time") - now) / DAY_MS
}

#[test]
fn a_wrong_clock_at_the_bootstrap_does_not_set_the_clusters_time() {
    let mut cluster = Cluster::prepare(3, Options { clocks: true, ..options(&[]) });
    wall_clock::set(cluster.directory(), 1, 400 * DAY_MS);
    cluster.restart_all();
    write(&cluster, 1, 0..5);
    let file = cluster.directory().join("founded.snapshot");
    assert_succeeds(&["snapshot", "save", &text(&file), "--admin", &admin(&cluster, 1)]);
    assert_eq!(days_ahead(&file), 0);
}

#[test]
fn a_restore_can_correct_the_clock() {
    let mut cluster = Cluster::prepare(1, Options { clocks: true, ..options(&[]) });
    wall_clock::set(cluster.directory(), 1, 400 * DAY_MS);
    cluster.restart_all();
    let key = [("idempotency-key", "one")];
    let written = cluster.client(1).request("PUT", "/kv/a", &key, b"first").expect("an answer");
    assert!(written.is_success(), "{written}");
    let file = cluster.directory().join("ahead.snapshot");
    assert_succeeds(&["snapshot", "save", &text(&file), "--admin", &admin(&cluster, 1)]);
    // The machine's clock is corrected. The cluster's clock can't go back, which the node reports.
    wall_clock::set(cluster.directory(), 1, 0);
    cluster.wait_for_log(1, 0, "the cluster's clock is 1year");
    let output = run(&["cluster", "status", "--url", &format!("http://{}", cluster.address(1))], COMMAND_TIMEOUT);
    assert!(output.status.success() && output.stdout.contains("nothing expires until"), "{output:?}");
    for (more, days) in [(vec![], 399), (vec!["--reset-clock"], 0)] {
        let dir = cluster.directory().join(format!("restored-{days}"));
        let command = ["snapshot", "restore", &text(&file), "--id", "1", "--dir", &text(&dir)];
        assert_succeeds(&[&command[..], &more].concat());
        let restored = usable_snapshots(&dir);
        assert_eq!(days_ahead(&restored[0]), days, "{more:?}");
    }
}

#[test]
fn the_launcher_restores_a_whole_cluster() {
    let cluster = start(1, &[]);
    write(&cluster, 1, 0..20);
    let directory = tempfile::tempdir().expect("a directory");
    let file = text(&directory.path().join("one.snapshot"));
    assert_succeeds(&["snapshot", "save", &file, "--admin", &admin(&cluster, 1)]);
    // It has the slot that the launcher takes.
    drop(cluster);
    let mut launcher = Launcher::new(3);
    launcher.start(&["--restore", &file]);
    for id in launcher.ids() {
        assert_values(&mut launcher.client(id), 20);
    }
    let admin = status(&mut launcher.client(1))["admin_address"].as_str().unwrap_or_default().to_owned();
    assert!(launcher.stdout().contains(&admin) && admin.starts_with("127.0.0.1:"), "{}", launcher.stdout());
    launcher.stop_with(|process| process.signal(raftlet_tests::process::Signal::TERM));
    let dir = text(&launcher.dir());
    let port = launcher.port().to_string();
    assert_fails(
        &["cluster", "start", "--dir", &dir, "--port", &port, "--restore", &file],
        &["already contains a cluster"],
    );
    let absent = text(&directory.path().join("absent"));
    let bad = ["cluster", "start", "--dir", &absent, "--port", &port, "--restore", "/nowhere/x.snapshot"];
    assert_fails(&bad, &["/nowhere/x.snapshot"]);
    assert_fails(&["cluster", "start", "--restore", &file, "--module", "m.wasm"], &["m.wasm"]);
}

#[test]
fn outgoing_snapshots_respect_the_bandwidth_limit() {
    let cluster = start(1, &["--snapshot-bandwidth", &SLOW.to_string()]);
    write(&cluster, 1, 0..100);
    let mut operator = Client::new(admin(&cluster, 1).parse().expect("an address"));
    let made = operator.request("POST", "/_/snapshot", &[], b"").expect("an answer");
    let made: Value = serde_json::from_slice(&made.body).expect("JSON");
    let bytes = made["bytes"].as_u64().expect("a number");
    assert!(bytes > 3 * SLOW, "the state is large enough to tell: {bytes}");
    let file = cluster.directory().join("slow.snapshot");
    let started = Instant::now();
    assert_succeeds(&["snapshot", "save", &text(&file), "--admin", &admin(&cluster, 1)]);
    // The bandwidth limit applies to all chunks but the last.
    let least = Duration::from_secs_f64((bytes - CHUNK_BYTES) as f64 / SLOW as f64);
    assert!(started.elapsed() >= least, "{bytes} bytes in {:?}", started.elapsed());
}

#[test]
fn admin_listener_is_separate_from_client_listener() {
    let cluster = start(1, &[]);
    let mut operator = Client::new(admin(&cluster, 1).parse().expect("an address"));
    for path in ["/", "/kv/a", "/_/status", "/_/snapshot/1"] {
        let found = operator.get(path).expect("an answer");
        assert_eq!((found.status, found.problem_outcome().is_some()), (404, true), "{path}: {found}");
    }
    assert_eq!(operator.get("/_/metrics").expect("an answer").status, 200);
    let found = operator.put("/_/snapshot", b"").expect("an answer");
    assert_eq!(found.status, 405, "{found}");
    let found = cluster.client(1).get("/_/snapshot").expect("an answer");
    assert_eq!(found.status, 404, "clients can't copy the state: {found}");
    let made = operator.request("POST", "/_/snapshot", &[], b"").expect("an answer");
    let made: Value = serde_json::from_slice(&made.body).expect("JSON");
    let found = operator.get("/_/snapshot").expect("an answer");
    assert_eq!(found.header("etag").map(|e| e.trim_matches('"').to_owned()).as_deref(), made["name"].as_str());
    assert_eq!(found.header("content-length").and_then(|l| l.parse().ok()), made["bytes"].as_u64());
    assert_eq!(found.body.len() as u64, made["bytes"].as_u64().expect("a number"));
}

#[test]
fn non_snapshot_file_is_rejected_with_its_name() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = |name: &str| text(&directory.path().join(name));
    assert_fails(&["snapshot", "verify", &path("absent")], &["absent"]);
    fs::write(path("text"), "this is no snapshot, but it is long enough to be read as the beginning of one").expect("");
    assert_fails(&["snapshot", "verify", &path("text")], &["text is not a Raftlet backup"]);
    let bad = ["snapshot", "restore", &path("text"), "--dir", &path("new"), "--id", "1"];
    assert_fails(&bad, &["text is not a Raftlet backup"]);
    assert!(!Path::new(&path("new")).exists(), "nothing is left of a refused restore");
    assert_fails(&["snapshot", "restore", &path("text"), "--dir", &path("new"), "--id", "0"], &["1 or higher"]);
    assert_fails(
        &["snapshot", "restore", &path("text"), "--dir", &path("new"), "--id", "1", "--address", "x"],
        &["HOST:PORT"],
    );
    assert_fails(
        &["snapshot", "restore", &path("text"), "--dir", directory.path().to_str().expect(""), "--id", "1"],
        &["not empty"],
    );
    assert_fails(&["snapshot", "save", &path("text")], &["--force"]);
    assert_fails(&["snapshot", "save", directory.path().to_str().expect("")], &["directory"]);
    assert_fails(&["snapshot", "save", &path("new"), "--admin", "127.0.0.1:1"], &["can't connect"]);
    assert!(!Path::new(&path("new")).exists() && !Path::new(&path("new.partial")).exists());
    assert_fails(&["snapshot", "save", &path("new"), "--admin", "127.0.0.1"], &["127.0.0.1"]);
    assert_fails(&["node", "rejoin", "--dir", &path("absent")], &["identity.json"]);
    assert_fails(&["node", "rejoin"], &["--dir"]);
}

#[test]
fn a_damaged_backup_and_a_backup_from_a_client_port_are_rejected() {
    let cluster = start(1, &[]);
    write(&cluster, 1, 0..10);
    let file = cluster.directory().join("good.snapshot");
    assert_succeeds(&["snapshot", "save", &text(&file), "--admin", &admin(&cluster, 1)]);
    let saved = fs::read(&file).expect("the file");
    assert_fails(&["snapshot", "save", &text(&file), "--admin", &admin(&cluster, 1)], &["--force"]);
    let client = cluster.address(1).to_string();
    assert_fails(&["snapshot", "save", &text(&file), "--force", "--admin", &client], &["is a client port"]);
    assert_eq!(fs::read(&file).expect("the file"), saved, "a failed save leaves the old file");
    assert_succeeds(&["snapshot", "save", &text(&file), "--force", "--admin", &admin(&cluster, 1)]);
    let (cut, bad) = (cluster.directory().join("cut.snapshot"), cluster.directory().join("bad.snapshot"));
    fs::write(&cut, &saved[..saved.len() - 1]).expect("a file");
    fs::write(&bad, &saved).expect("a file");
    flip_byte(&bad);
    let dir = text(&cluster.directory().join("new"));
    for file in [&cut, &bad] {
        assert_fails(&["snapshot", "verify", &text(file)], &[&text(file), "damaged"]);
        assert_fails(&["snapshot", "restore", &text(file), "--dir", &dir, "--id", "1"], &[&text(file), "damaged"]);
        assert!(!Path::new(&dir).exists());
    }
}

#[test]
fn a_node_that_cannot_catch_up_logs_the_remedy() {
    let mut cluster = start(3, &["--snapshot-bandwidth", &SLOW.to_string()]);
    let (up, down) = (cluster.leader(), cluster.follower());
    let mut is_behind = false;
    wait::until("it says why it doesn't get on", TIMEOUT, || {
        if !is_behind {
            cluster.kill(down);
            write_until_purged(&cluster, down, up, 0);
            cluster.restart(down);
            is_behind = true;
        }
        std::thread::scope(|writers| {
            for first in (0..120).step_by(30) {
                let cluster = &cluster;
                writers.spawn(move || write(cluster, up, first..first + 20));
            }
        });
        let ready = cluster.client(down).get("/_/ready").ok()?;
        // On a slow machine the writes may not outrun it the first time.
        is_behind = ready.status != 200;
        String::from_utf8_lossy(&ready.body).contains("Raise snapshot-bandwidth").then_some(())
    });
}
