//! Scheduled requests take effect exactly once despite node failures, and the replicated clock advances without client
//! traffic.

use std::time::{Duration, Instant};

use raftlet_tests::cluster::Options;
use raftlet_tests::process::run;
use raftlet_tests::{Cluster, paths, seed, settings, wait};
use serde_json::{Value, json};

const TIMEOUT: Duration = wait::LONG;

fn options(module: &str) -> Options {
    let args = ["--admin-listen", "127.0.0.1:0", "--snapshot-log-bytes", "64KiB"].map(Into::into).into();
    Options { module: Some(paths::guest(module)), args, ..Options::default() }
}

fn start(module: &str) -> Cluster {
    Cluster::start_with(3, options(module))
}

/// What `raftlet COMMAND` prints.
#[track_caller]
fn cli(cluster: &Cluster, command: &[&str]) -> String {
    let status: Value = cluster.client(1).get("/_/status").expect("a status").json();
    let admin = status["admin_address"].as_str().expect("an admin listener");
    let done = run(&[command, &["--admin", admin]].concat(), TIMEOUT);
    assert!(done.status.success(), "{}", done.stderr);
    done.stdout
}

/// The module's scheduled requests.
fn requests(cluster: &Cluster) -> Value {
    let list: Value = serde_json::from_str(&cli(cluster, &["schedule", "list", "--json"])).expect("JSON");
    list["modules"][0].clone()
}

#[test]
fn a_key_with_a_ttl_expires_without_traffic() {
    let cluster = start("kv");
    let started = Instant::now();
    let put = cluster.client(1).put("/kv/a?ttl=2s", b"x").expect("an answer");
    assert!(put.is_success(), "{put}");
    for node in cluster.ids() {
        wait::until("the key is gone", TIMEOUT, || {
            (cluster.client(node).get("/kv/a").ok()?.status == 404).then_some(())
        });
    }
    println!("gone after {:.2?}", started.elapsed());
    assert!(started.elapsed() >= Duration::from_millis(1_900), "it went too early");
    // What stays: that it was written and deleted, and the revision.
    wait::until("its memory is free", TIMEOUT, || {
        (cluster.client(1).get("/_/status").ok()?.json()["modules"][0]["keys"].as_u64()? <= 3).then_some(())
    });
}

/// Each of many scheduled requests increments its own counter. Meanwhile leaders are killed, the module is replaced,
/// and nodes install snapshots. A cluster that is restored from a backup continues from that point. `RAFTLET_REQUESTS`
/// sets the number of requests.
#[test]
fn each_scheduled_request_takes_effect_once_despite_faults() {
    let count: u64 = settings::number("RAFTLET_REQUESTS", 300);
    let (begin, span, kills) = if count > 1_000 { (10_000, 60_000, 5) } else { (3_000, 15_000, 2) };
    let mut rng = seed::rng("each_request_that_was_put_off");
    let mut cluster = start("later");
    let started = Instant::now();
    let line = |number| {
        let delay = begin + rng.u64(0..span);
        format!("{{\"method\":\"POST\",\"path\":\"/later/{number}?ms={delay}\"}}\n")
    };
    let lines: String = (0..count).map(line).collect();
    let kind = [("content-type", "application/x-ndjson")];
    let put = cluster.client(1).request("POST", "/_/batch", &kind, lines.as_bytes()).expect("an answer");
    assert_eq!(
        (put.status, String::from_utf8_lossy(&put.body).matches("\"status\":200").count()),
        (200, count as usize)
    );

    let (backup, other) = (cluster.directory().join("backup.snapshot"), cluster.directory().join("other.wasm"));
    let [backup, other] = [&backup, &other].map(|path| path.to_str().expect("text"));
    for kill in 1..=kills {
        let at = Duration::from_millis(begin + span * kill / (kills + 1));
        std::thread::sleep(at.saturating_sub(started.elapsed()));
        if kill == 1 {
            cli(&cluster, &["snapshot", "save", backup]);
        }
        let leader = cluster.leader();
        cluster.kill(leader);
        cluster.restart(leader);
        cluster.wait_ready(leader);
        if kill == 1 {
            // The same with a note: another module for the cluster.
            let mut module = std::fs::read(paths::guest("later")).expect("a module");
            module.extend(b"\0\x05\x04note");
            std::fs::write(other, module).expect("room for it");
            cli(&cluster, &["module", "deploy", other]);
        }
    }
    assert_all_ran_once(&cluster, count);
    cluster.wait_converged();
    println!("late, in ms: {}", String::from_utf8_lossy(&cluster.client(1).get("/late").expect("an answer").body));

    let mut restored = Cluster::prepare(1, options("later"));
    let dir = restored.data(1);
    let dir = dir.to_str().expect("text");
    let done = run(&["snapshot", "restore", backup, "--id", "1", "--dir", dir], TIMEOUT);
    assert!(done.status.success(), "{}", done.stderr);
    restored.restart_all();
    assert!(total(&restored).expect("an answer").0 < count, "the backup was taken too late");
    cli(&restored, &["schedule", "resume"]);
    assert_all_ran_once(&restored, count);
}

/// How many counters there are, and the highest of them.
fn total(cluster: &Cluster) -> Option<(u64, u64)> {
    let response = cluster.client(1).get("/total").ok()?;
    let text = String::from_utf8_lossy(&response.body).into_owned();
    let (count, most) = text.trim().split_once(' ')?;
    Some((count.parse().ok()?, most.parse().ok()?))
}

#[track_caller]
fn assert_all_ran_once(cluster: &Cluster, count: u64) {
    wait::until("all have run", TIMEOUT, || (total(cluster)?.0 == count).then_some(()));
    assert_eq!(requests(cluster)["pending"], json!([]), "one would run again");
    // One that ran twice would have added two.
    assert_eq!(total(cluster), Some((count, 1)));
}

#[test]
fn a_failed_scheduled_request_is_kept_for_the_operator() {
    let cluster = start("later");
    let put = cluster.client(1).request("POST", "/fail?ms=0", &[], b"").expect("an answer");
    assert_eq!(put.status, 200, "{put}");
    let failed = || Some(requests(&cluster)["failed"][0].clone()).filter(|one| !one.is_null());
    let first = wait::until("it has failed", TIMEOUT, failed);
    assert!(first["error"].as_str().expect("a reason").contains("409 no luck"), "{first}");
    cli(&cluster, &["schedule", "run", first["id"].as_str().expect("an id")]);
    let second = wait::until("it has failed again", TIMEOUT, || failed().filter(|one| one["id"] != first["id"]));
    cli(&cluster, &["schedule", "drop", second["id"].as_str().expect("an id")]);
    assert_eq!(failed(), None);
}
