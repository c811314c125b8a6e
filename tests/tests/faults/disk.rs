//! Full, failing and corrupted disks, and inspection of a stopped node's log. Acknowledged writes survive; a node that
//! can't write reports that, and resumes when it can.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use raftlet_tests::cluster::{ELECTION_TIMEOUT, LONG_TIMEOUTS, Options, START_TIMEOUT, STOP_TIMEOUT};
use raftlet_tests::node::Node;
use raftlet_tests::process::run;
use raftlet_tests::{Cluster, Response, prerequisites, snapshots, wait};

/// How long a node may take to look at its disk.
const DETECTION_TIMEOUT: Duration = wait::LONG;
const QUOTA: u64 = 64 << 20;

fn with_quota() -> Options {
    Options { args: vec![format!("--disk-quota={QUOTA}").into()], ..Options::default() }
}

/// A file in the node's directory that counts like its own.
fn ballast(cluster: &Cluster, id: u64) -> PathBuf {
    let path = cluster.data(id).join("ballast");
    fs::write(&path, vec![7; QUOTA as usize]).unwrap();
    path
}

#[track_caller]
fn wait_low(cluster: &Cluster, id: u64, low: bool) {
    wait::until(&format!("node {id} says low: {low}"), DETECTION_TIMEOUT, || {
        let status = cluster.client(id).get("/_/status").ok()?.json();
        (status["disk"]["low"] == low).then_some(())
    });
}

fn put(cluster: &Cluster, id: u64, key: &str) -> Response {
    cluster.client(id).put(&format!("/kv/{key}"), key.as_bytes()).unwrap_or_else(|e| panic!("{key} on {id}: {e:?}"))
}

#[track_caller]
fn put_until_done(cluster: &Cluster, id: u64, key: &str) {
    wait::until(&format!("{key} is written on {id}"), ELECTION_TIMEOUT, || {
        put(cluster, id, key).is_success().then_some(())
    });
}

#[track_caller]
fn assert_disk_full(response: &Response) {
    assert_eq!(response.status, 503, "{response}");
    let problem = response.json();
    assert_eq!(problem["type"], "/_/problems/disk-full", "{response}");
    assert_eq!(problem["outcome"], "rejected", "{response}");
}

#[track_caller]
fn assert_reads(cluster: &Cluster, id: u64, key: &str) {
    let response = cluster.client(id).get(&format!("/kv/{key}")).unwrap();
    assert!(response.is_success() && response.body == key.as_bytes(), "{key} on {id}: {response}");
}

#[test]
fn a_node_without_disk_space_rejects_writes_serves_reads_and_recovers() {
    let cluster = Cluster::start_with(1, with_quota());
    put_until_done(&cluster, 1, "before");
    let ballast = ballast(&cluster, 1);
    wait_low(&cluster, 1, true);
    assert_disk_full(&put(&cluster, 1, "refused"));
    assert_reads(&cluster, 1, "before");
    let ready = cluster.client(1).get("/_/ready").unwrap();
    assert!(ready.status == 503 && ready.json()["detail"].as_str().unwrap().contains("--disk-quota"), "{ready}");
    let metrics = String::from_utf8(cluster.client(1).get("/_/metrics").unwrap().body).unwrap();
    assert!(metrics.contains("raftlet_disk_low 1"), "{metrics}");
    let status = cluster.client(1).get("/_/status").unwrap().json();
    assert!(status["disk"]["used_bytes"].as_u64().unwrap() >= QUOTA && status["disk"]["quota_bytes"] == QUOTA);
    fs::remove_file(ballast).unwrap();
    wait_low(&cluster, 1, false);
    put_until_done(&cluster, 1, "after");
    assert_eq!(cluster.client(1).get("/kv/refused").unwrap().status, 404);
}

#[test]
fn the_smallest_quota_is_enough_for_any_number_of_overwrites() {
    let cluster = Cluster::start_with(1, Options { args: vec!["--disk-quota=32MiB".into()], ..Options::default() });
    let (mut client, body) = (cluster.client(1), (0..10).flat_map(snapshots::value).collect::<Vec<u8>>());
    for _ in 0..400 {
        let response = client.put("/kv/large", &body).expect("a response");
        assert!(response.is_success(), "{response}");
    }
}

#[test]
fn a_leader_without_disk_space_transfers_leadership() {
    let cluster = Cluster::start_with(3, with_quota());
    let full = cluster.leader();
    put_until_done(&cluster, full, "before");
    let ballast = ballast(&cluster, full);
    wait_low(&cluster, full, true);
    let other = wait::until("another one leads", ELECTION_TIMEOUT, || Some(cluster.leader()).filter(|id| *id != full));
    for (i, id) in cluster.ids().filter(|id| *id != full).enumerate() {
        put_until_done(&cluster, id, &format!("between{i}"));
    }
    assert_disk_full(&put(&cluster, full, "refused"));
    let stale = cluster.client(full).get("/kv/before?consistency=stale").unwrap();
    assert!(stale.is_success(), "{stale}");
    // The full node accepts no entry, and its rejections are cheap.
    let before = cluster.usage(other).cpu;
    wait::never("the full node has the entry", Duration::from_secs(3), || {
        let status = cluster.status(full)?;
        let leader = cluster.status(other)?;
        (status.last_log_index >= leader.last_log_index).then(|| format!("{status:?}"))
    });
    let busy = cluster.usage(other).cpu - before;
    assert!(busy < Duration::from_millis(1500), "the leader used {busy:?} of processor time in 3 s");
    fs::remove_file(ballast).unwrap();
    wait_low(&cluster, full, false);
    cluster.wait_converged();
    put_until_done(&cluster, full, "after");
    assert_reads(&cluster, full, "between0");
}

#[test]
fn a_leader_reports_that_a_majority_has_no_disk_space() {
    let mut options = with_quota();
    // A request that waits this long gets the reason.
    options.args.extend(LONG_TIMEOUTS.into_iter().chain(["--request-timeout=10s"]).map(Into::into));
    let cluster = Cluster::start_with(3, options);
    let leader = cluster.leader();
    put_until_done(&cluster, leader, "before");
    let full: Vec<u64> = cluster.ids().filter(|id| *id != leader).collect();
    let files: Vec<PathBuf> = full.iter().map(|id| ballast(&cluster, *id)).collect();
    full.iter().for_each(|id| wait_low(&cluster, *id, true));
    wait::until("the leader knows", DETECTION_TIMEOUT, || {
        (put(&cluster, leader, "refused").status == 503).then_some(())
    });
    let rejected = put(&cluster, leader, "refused");
    assert_disk_full(&rejected);
    assert!(rejected.json()["detail"].as_str().unwrap().contains("a majority is needed"), "{rejected}");
    assert_eq!(cluster.leader(), leader, "it still leads");
    for file in files {
        fs::remove_file(file).unwrap();
    }
    put_until_done(&cluster, leader, "after");
    cluster.wait_converged();
    assert_reads(&cluster, full[0], "after");
}

/// The only node of its cluster, with its data in `dir`, which may be another file system than that of its log.
fn single_node(logs: &Path, dir: &Path, args: &[&str]) -> Node {
    let mut node = Node::new(logs, "node");
    node.dir = dir.join("node");
    node.args = ["--id=1", "--bootstrap"].iter().chain(args).map(Into::into).collect();
    node.args.push(format!("--peers=1={}", node.peer.address()).into());
    node
}

/// Writes values of 50 kB until the node ends; the keys that were acknowledged.
fn write_until_exit(node: &mut Node) -> Vec<String> {
    let mut acknowledged = Vec::new();
    let value = |key: &str| key.repeat(50_000 / key.len());
    for number in 0..10_000 {
        let key = format!("key{number:04}");
        let client = node.client();
        match client.response_timeout(wait::blocking()).put(&format!("/kv/{key}"), value(&key).as_bytes()) {
            Ok(response) if response.is_success() => acknowledged.push(key),
            _ => break,
        }
    }
    let status = wait::until("the node ends", STOP_TIMEOUT, || node.exited());
    assert_eq!(status.code(), Some(1), "{}", node.log());
    acknowledged
}

#[track_caller]
fn verify(node: &Node, keys: &[String]) {
    for key in keys {
        let response = node.client().get(&format!("/kv/{key}")).unwrap();
        assert!(response.is_success() && response.body.starts_with(key.as_bytes()), "{key}: {}", response.status);
    }
}

#[test]
fn a_failed_sync_stops_the_node_and_loses_no_acknowledged_write() {
    for failpoint in ["log.before-sync=40*off->return(eio)", "log.before-write=40*off->return(enospc)"] {
        let temporary = tempfile::tempdir().unwrap();
        let mut node = single_node(temporary.path(), temporary.path(), &[]);
        node.environment.push(("FAILPOINTS".into(), failpoint.into()));
        node.run(&[]);
        node.wait_ready();
        let acknowledged = write_until_exit(&mut node);
        let log = node.log();
        assert!(log.contains("the log can't be written any more") && log.contains("os error"), "{failpoint}: {log}");
        node.run(&[]);
        node.wait_ready();
        assert!(!acknowledged.is_empty(), "{failpoint}");
        verify(&node, &acknowledged);
    }
}

/// A small private file system, unmounted on drop. None if the test isn't permitted to mount one.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: &Path) -> Option<SmallDisk> {
        fs::create_dir_all(path).unwrap();
        let options = ["-t", "tmpfs", "-o", "size=48m", "raftlet-test"];
        let done = Command::new("mount").args(options).arg(path).stderr(Stdio::null()).status();
        done.is_ok_and(|status| status.success()).then(|| SmallDisk(path.to_owned()))
    }

    fn enlarge(&self) {
        let status = Command::new("mount").args(["-o", "remount,size=512m"]).arg(&self.0).status().unwrap();
        assert!(status.success());
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(&self.0).status();
    }
}

#[test]
fn a_completely_full_disk_stops_the_node_and_loses_no_acknowledged_write() {
    let temporary = tempfile::tempdir().unwrap();
    let Some(disk) = SmallDisk::mount(&temporary.path().join("disk")) else {
        prerequisites::skip("this user can't mount a small file system");
        return;
    };
    // Without a reserve, so that sled meets the end of the disk.
    let mut node = single_node(temporary.path(), &disk.0, &["--disk-free-min=0"]);
    node.run(&[]);
    node.wait_ready();
    let acknowledged = write_until_exit(&mut node);
    assert!(acknowledged.len() > 20, "{} were acknowledged: {}", acknowledged.len(), node.log());
    let log = node.log();
    assert!(log.contains("the log can't be written any more"), "{log}");
    disk.enlarge();
    node.run(&[]);
    node.wait_ready();
    verify(&node, &acknowledged);
    node.kill();
    let verified = run(&["log", "verify", "--dir", node.dir.to_str().unwrap()], START_TIMEOUT);
    assert!(verified.status.success(), "{} {}", verified.stdout, verified.stderr);
}

#[test]
fn with_a_reserve_a_small_disk_never_stops_the_node() {
    let temporary = tempfile::tempdir().unwrap();
    let Some(disk) = SmallDisk::mount(&temporary.path().join("disk")) else {
        prerequisites::skip("this user can't mount a small file system");
        return;
    };
    let mut node = single_node(temporary.path(), &disk.0, &["--disk-free-min=16MiB"]);
    node.run(&[]);
    node.wait_ready();
    let mut acknowledged = Vec::new();
    let rejected = loop {
        let key = format!("key{:04}", acknowledged.len());
        let response = node.client().put(&format!("/kv/{key}"), key.repeat(7_000).as_bytes()).unwrap();
        if !response.is_success() {
            break response;
        }
        acknowledged.push(key);
        assert!(acknowledged.len() < 2_000, "more was taken than there is room for");
    };
    assert_disk_full(&rejected);
    verify(&node, &acknowledged);
    disk.enlarge();
    wait::until("it goes on", DETECTION_TIMEOUT, || {
        node.client().put("/kv/after", b"x").is_ok_and(|r| r.is_success()).then_some(())
    });
    assert!(node.exited().is_none());
}

#[test]
fn flipped_bits_in_a_data_directory_are_reported_or_harmless() {
    const FLIPS: usize = 8;
    let mut rng = raftlet_tests::seed::rng("flipped_bits_in_a_nodes_directory");
    let temporary = tempfile::tempdir().unwrap();
    let mut node = single_node(temporary.path(), temporary.path(), &[]);
    node.run(&[]);
    node.wait_ready();
    let keys: Vec<String> = (0..40).map(|number| format!("key{number:04}")).collect();
    for key in &keys {
        let value = key.repeat(rng.usize(1..3_000));
        assert!(node.client().put(&format!("/kv/{key}"), value.as_bytes()).unwrap().is_success());
    }
    node.kill();
    let names = ["raft-log/sled/db", "raft-log/watermark", "raft-log/log.json", "identity.json", "raft-log/sled/conf"];
    for flip in 0..FLIPS {
        let file = node.dir.join(names[flip % names.len()]);
        let original = fs::read(&file).unwrap();
        let mut bytes = original.clone();
        let written = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        let at = rng.usize(0..written);
        bytes[at] ^= 1 << rng.u32(0..8);
        fs::write(&file, bytes).unwrap();
        node.run(&[]);
        let what = format!("byte {at} of {}", file.display());
        if node.try_ready().is_ok() {
            verify(&node, &keys);
            node.kill();
        } else {
            let log = node.log();
            let name = file.file_name().unwrap().to_str().unwrap();
            let named =
                log.contains(name) || log.contains("sled/") || log.contains("raft-log") || log.contains("entry ");
            assert!(named && log.contains("can't start"), "{what}: {log}");
        }
        // sled may have written what it took from it; a fresh copy of everything would hide that.
        fs::write(&file, &original).unwrap();
    }
}

#[test]
fn the_log_of_a_stopped_node_can_be_inspected() {
    let mut cluster = Cluster::start(1);
    for key in ["a", "b", "c"] {
        put_until_done(&cluster, 1, key);
    }
    let dir = cluster.data(1);
    let dir = dir.to_str().unwrap();
    let rejected = run(&["log", "verify", "--dir", dir], START_TIMEOUT);
    assert!(rejected.status.code() == Some(1) && rejected.stderr.contains("in use"), "{}", rejected.stderr);
    assert!(cluster.terminate(1).success());
    let verified = run(&["log", "verify", "--dir", dir], START_TIMEOUT);
    assert!(
        verified.status.success() && verified.stdout.contains("\"last\":{"),
        "{} {}",
        verified.stdout,
        verified.stderr
    );
    let inspected = run(&["log", "inspect", "--dir", dir, "--commands"], START_TIMEOUT);
    assert!(inspected.status.success(), "{}", inspected.stderr);
    for text in ["\"batch\"", "\"path\":\"/kv/b\"", "activation", "membership", "\"vote\":{"] {
        assert!(inspected.stdout.contains(text), "no {text} in {}", inspected.stdout);
    }
    let lines = run(&["log", "inspect", "--dir", dir, "--limit", "2"], START_TIMEOUT);
    let lines: Vec<serde_json::Value> = lines.stdout.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
    assert_eq!(lines.len(), 3, "two entries and the summary");
    assert!(lines[1]["index"].is_u64() && lines[2]["damage"].as_array().unwrap().is_empty());

    // The last bytes of what was written are the newest entry's.
    fs::remove_file(cluster.data(1).join("raft-log/watermark")).unwrap();
    let damaged = run(&["log", "verify", "--dir", dir], START_TIMEOUT);
    assert_eq!(damaged.status.code(), Some(1));
    assert!(damaged.stdout.contains("watermark file is missing"), "{}", damaged.stdout);
    let nowhere = run(&["log", "verify", "--dir", "/nowhere"], START_TIMEOUT);
    assert!(nowhere.status.code() == Some(1) && nowhere.stderr.contains("/nowhere"), "{}", nowhere.stderr);
}
