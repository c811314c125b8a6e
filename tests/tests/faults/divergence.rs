//! State divergence and poison entries. A diverged node stops serving while the others continue; if no node can be
//! shown to be correct, all stop. The faults are injected with failpoints, which need a debug build.

use std::time::Duration;

use raftlet_tests::cluster::{ELECTION_TIMEOUT, Options, START_TIMEOUT};
use raftlet_tests::http::{Outcome, encode};
use raftlet_tests::process::run;
use raftlet_tests::snapshots::{purged, write};
use raftlet_tests::{Client, Cluster, Response, paths, wait};
use serde_json::Value;

/// How long a divergence may take to be found and dealt with: some audits, and an election if it is the leader's.
const DETECTION_TIMEOUT: Duration = wait::LONG;
/// How long some snapshots may take to be made and fetched.
const PURGE_TIMEOUT: Duration = wait::LONG;
/// How long to wait for a response that doesn't matter.
const TRIGGER_TIMEOUT: Duration = Duration::from_secs(15);

/// Starts three ready nodes, some of them with faults that a command can trigger.
fn cluster(faults: &[(u64, &str)], options: Options) -> Cluster {
    let args = ["--audit-interval", "200ms"].map(Into::into).into_iter().chain(options.args);
    let options = Options { args: args.collect(), ..options };
    let mut cluster = Cluster::prepare(3, options);
    for (id, fault) in faults {
        cluster.set_env(*id, "FAILPOINTS", fault);
    }
    cluster.restart_all();
    cluster
}

#[track_caller]
fn status(cluster: &Cluster, id: u64) -> Value {
    cluster.client(id).response_timeout(wait::blocking()).get("/_/status").expect("a status").json()
}

#[track_caller]
fn wait_for(cluster: &Cluster, id: u64, what: &str, field: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait::until(&format!("node {id} is {what}"), DETECTION_TIMEOUT, || {
        // A node that is starting doesn't respond yet.
        let status = cluster.client(id).response_timeout(wait::blocking()).get("/_/status").ok()?.json();
        condition(&status[field]).then(|| status[field].clone())
    })
}

/// Waits until the node is in quarantine, and returns that part of its status.
#[track_caller]
fn wait_quarantined(cluster: &Cluster, id: u64) -> Value {
    wait_for(cluster, id, "in quarantine", "quarantine", Value::is_object)
}

#[track_caller]
fn wait_held(cluster: &Cluster, id: u64, reason: &str) -> Value {
    wait_for(cluster, id, &format!("held ({reason})"), "hold", |hold| hold["reason"] == reason)
}

#[track_caller]
fn put(cluster: &Cluster, id: u64, path: &str, value: &[u8]) {
    wait::until(&format!("node {id} acknowledges a write of {path}"), ELECTION_TIMEOUT, || {
        cluster.client(id).response_timeout(wait::blocking()).put(path, value).ok().filter(Response::is_success)
    });
}

/// Sends a command that triggers the fault. Ignores the response, because the node may be quarantined meanwhile.
fn trigger_fault(cluster: &Cluster, id: u64, fault: &str) {
    let path = format!("/kv/fault/{fault}");
    let _ = cluster.client(id).response_timeout(TRIGGER_TIMEOUT).put(&path, format!("failpoint:{fault}").as_bytes());
}

/// A node that may have diverged serves no data.
#[track_caller]
fn assert_rejects_all(cluster: &Cluster, id: u64, kind: &str) {
    let client = || cluster.client(id).response_timeout(wait::blocking());
    let rejected = [
        client().put("/kv/refused", b"x").expect("an answer"),
        client().get("/kv/before").expect("an answer"),
        client().get("/kv/before?consistency=stale").expect("an answer"),
    ];
    for reply in rejected {
        assert_eq!((reply.status, reply.problem_outcome()), (503, Some(Outcome::Rejected)), "{reply}");
        assert_eq!(reply.json()["type"], format!("/_/problems/{kind}"), "{reply}");
    }
    let ready = client().get("/_/ready").expect("an answer");
    assert_eq!(ready.status, 503, "{ready}");
}

#[track_caller]
fn metric(cluster: &Cluster, id: u64, name: &str) -> u64 {
    let text = cluster.client(id).get("/_/metrics").expect("metrics").body;
    let text = String::from_utf8_lossy(&text).into_owned();
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|v| v.parse().ok()).unwrap_or_else(|| panic!("no {name} in\n{text}"))
}

/// Checks everything that a quarantined node reports, and that the two digests differ.
#[track_caller]
fn assert_reports_divergence(cluster: &Cluster, id: u64, quarantine: &Value, digest_kind: &str) {
    assert_eq!(quarantine["what"], digest_kind);
    let digest = |field: &str| quarantine[field].as_str().expect("a digest").to_owned();
    let (ours, theirs) = (digest("ours"), digest("theirs"));
    assert!(ours != theirs && ours.len() == 32 && theirs.len() == 32, "{quarantine}");
    let index = quarantine["index"].as_u64().expect("an index");
    let has_details =
        |text: &str| text.contains(&format!("index {index}")) && text.contains(&ours) && text.contains(&theirs);
    wait::until("the log says why", DETECTION_TIMEOUT, || {
        cluster.log(id).lines().any(|l| l.contains("ERROR") && has_details(l)).then_some(())
    });
    let ready = cluster.client(id).get("/_/ready").expect("an answer");
    assert!(has_details(&String::from_utf8_lossy(&ready.body)), "{ready}");
    wait::until("the metric shows the quarantine", DETECTION_TIMEOUT, || {
        (metric(cluster, id, "raftlet_quarantined") == 1).then_some(())
    });
}

/// The nodes respond and agree, and none of them is held.
#[track_caller]
fn assert_healthy(cluster: &Cluster, ids: &[u64]) {
    for id in ids {
        put(cluster, *id, &format!("/kv/after/{id}"), b"on");
    }
    wait::until("the sound nodes agree", DETECTION_TIMEOUT, || {
        let all: Vec<Value> = ids.iter().map(|id| status(cluster, *id)).collect();
        let same =
            |s: &Value| s["state_digest"] == all[0]["state_digest"] && s["applied_index"] == all[0]["applied_index"];
        let is_healthy = |s: &Value| s["quarantine"].is_null() && s["hold"].is_null();
        all.iter().all(|s| same(s) && is_healthy(s)).then_some(())
    });
}

/// Makes `id` lead, or not lead. A node that is stopped for it is started with its fault again.
fn set_leadership(cluster: &mut Cluster, id: u64, should_lead: bool, faults: &[(u64, &str)]) {
    for _ in 0..10 {
        let leader = cluster.leader();
        if (leader == id) == should_lead {
            return;
        }
        assert!(cluster.terminate(leader).success());
        for (_, fault) in faults.iter().filter(|(id, _)| *id == leader) {
            cluster.set_env(leader, "FAILPOINTS", fault);
        }
        cluster.restart(leader);
        cluster.wait_ready(leader);
    }
    panic!("the lead doesn't come to a node that should have it");
}

#[test]
fn a_diverged_follower_is_quarantined_across_restarts() {
    const FAULT: &str = "apply.corrupt-write=return";
    let mut cluster = cluster(&[(3, FAULT)], Options::default());
    set_leadership(&mut cluster, 3, false, &[(3, FAULT)]);
    put(&cluster, 1, "/kv/before", b"here");
    trigger_fault(&cluster, 1, "corrupt-write");
    // With nothing written after it, only the audit can find it.
    let quarantine = wait_quarantined(&cluster, 3);
    assert_reports_divergence(&cluster, 3, &quarantine, "digest chain");
    assert_rejects_all(&cluster, 3, "quarantined");
    assert_healthy(&cluster, &[1, 2]);

    // A restart, even without the fault, must not end the quarantine.
    let stopped_at = status(&cluster, 3)["applied_index"].clone();
    assert!(cluster.terminate(3).success(), "a node in quarantine stops when it is asked to");
    assert!(cluster.data(3).join("quarantine.json").exists());
    cluster.restart(3);
    wait::until("node 3 follows again", START_TIMEOUT, || cluster.status(3).filter(|s| s.leader_id.is_some()));
    assert_eq!(status(&cluster, 3)["quarantine"], quarantine);
    assert_rejects_all(&cluster, 3, "quarantined");
    assert!(status(&cluster, 3)["applied_index"] != stopped_at, "after a restart nothing is applied");

    // It still counts for the log: with one of the others down, nothing is committed without it.
    let leader = cluster.leader();
    let other = [1, 2].into_iter().find(|id| *id != leader).expect("two are sound");
    cluster.kill(other);
    let before = status(&cluster, 3)["last_log_index"].as_u64();
    put(&cluster, leader, "/kv/with-its-help", b"committed");
    wait::until("its log grows", DETECTION_TIMEOUT, || {
        (status(&cluster, 3)["last_log_index"].as_u64() > before).then_some(())
    });
    cluster.restart(other);
    cluster.wait_ready(other);
    assert_healthy(&cluster, &[1, 2]);
}

/// Otherwise the node's log would grow without bound, because it takes no snapshots.
#[test]
fn the_log_of_a_node_in_quarantine_is_purged_too() {
    const FAULT: &str = "apply.corrupt-write=return";
    let args = ["--snapshot-log-bytes", "256KiB"].map(Into::into).into();
    let mut cluster = cluster(&[(3, FAULT)], Options { args, ..Options::default() });
    set_leadership(&mut cluster, 3, false, &[(3, FAULT)]);
    trigger_fault(&cluster, 1, "corrupt-write");
    let quarantine = wait_quarantined(&cluster, 3);
    let mut count = 0;
    let mut purges_twice = |cluster: &Cluster| {
        for _ in 0..2 {
            let before = purged(cluster, 3);
            wait::until("its log is purged", PURGE_TIMEOUT, || {
                // Reuse the keys: a growing state would postpone the next snapshot.
                write(cluster, 1, count % 40..count % 40 + 10);
                count += 10;
                (purged(cluster, 3) > before).then_some(())
            });
        }
    };
    purges_twice(&cluster);
    assert_eq!(status(&cluster, 3)["quarantine"], quarantine, "it stays there");
    assert_rejects_all(&cluster, 3, "quarantined");
    // The same after a restart, with the state of a peer.
    assert!(cluster.terminate(3).success());
    cluster.restart(3);
    wait::until("node 3 follows again", START_TIMEOUT, || cluster.status(3).filter(|s| s.leader_id.is_some()));
    assert_rejects_all(&cluster, 3, "quarantined");
    purges_twice(&cluster);
    assert_healthy(&cluster, &[1, 2]);
}

#[test]
fn a_diverged_follower_is_detected_under_load_by_the_digests_in_entries() {
    const FAULT: &str = "apply.corrupt-write=return";
    let mut options = Options::long_timeouts();
    // Divergence checks run only after a digest mismatch.
    options.args.push("--audit-interval=1h".into());
    let mut cluster = Cluster::prepare(3, options);
    cluster.set_env(3, "FAILPOINTS", FAULT);
    cluster.restart_all();
    set_leadership(&mut cluster, 3, false, &[(3, FAULT)]);
    put(&cluster, 1, "/kv/before", b"here");
    trigger_fault(&cluster, 1, "corrupt-write");
    let mut number = 0;
    wait::until("node 3 is in quarantine", DETECTION_TIMEOUT, || {
        number += 1;
        let _ = cluster.client(1 + number % 2).put(&format!("/kv/load/{number}"), b"x");
        status(&cluster, 3)["quarantine"].is_object().then_some(())
    });
    // The leader's digest in a log entry revealed the divergence.
    cluster.wait_for_log(3, 0, "waiting for the divergence check");
    assert_rejects_all(&cluster, 3, "quarantined");
    assert_healthy(&cluster, &[1, 2]);
}

#[test]
fn a_diverged_leader_transfers_leadership_and_is_quarantined() {
    const FAULT: &str = "apply.corrupt-write=return";
    let mut cluster = cluster(&[(1, FAULT)], Options::long_timeouts());
    set_leadership(&mut cluster, 1, true, &[(1, FAULT)]);
    put(&cluster, 1, "/kv/before", b"here");
    trigger_fault(&cluster, 2, "corrupt-write");
    let quarantine = wait_quarantined(&cluster, 1);
    assert_reports_divergence(&cluster, 1, &quarantine, "digest chain");
    assert_rejects_all(&cluster, 1, "quarantined");
    cluster.wait_for_log(1, 0, "transferring leadership");
    assert_healthy(&cluster, &[2, 3]);
    assert_ne!(cluster.leader(), 1);
    // With only one healthy node left, that one must be the leader, even after an election.
    let leader = cluster.leader();
    cluster.kill(leader);
    let survivor = [2, 3].into_iter().find(|id| *id != leader).expect("two are sound");
    assert_eq!(cluster.leader(), survivor);
    assert_healthy(&cluster, &[survivor]);
}

#[test]
fn checkpoint_detects_bit_flip_in_unread_value() {
    const FAULT: &str = "apply.corrupt-map=return";
    let options = Options { args: ["--checkpoint-interval", "300ms"].map(Into::into).into(), ..Options::default() };
    let mut cluster = cluster(&[(3, FAULT)], options);
    set_leadership(&mut cluster, 3, false, &[(3, FAULT)]);
    put(&cluster, 1, "/kv/before", b"here");
    trigger_fault(&cluster, 1, "corrupt-map");
    let quarantine = wait_quarantined(&cluster, 3);
    assert_reports_divergence(&cluster, 3, &quarantine, "content digest");
    assert_rejects_all(&cluster, 3, "quarantined");
    assert_healthy(&cluster, &[1, 2]);
}

#[test]
fn nondeterminism_on_one_node_quarantines_that_node() {
    // Modules can't see a node's own clock. Here a fault exposes it on one node.
    let hostile = || Options { module: Some(paths::guest("hostile")), ..Options::default() };
    let mut cluster = cluster(&[(3, "apply.own-clock=return")], hostile());
    set_leadership(&mut cluster, 3, false, &[(3, "apply.own-clock=return")]);
    let reply = cluster.client(1).request("POST", "/context", &[], b"").expect("an answer");
    assert_eq!(reply.status, 200, "{reply}");
    let quarantine = wait_quarantined(&cluster, 3);
    assert_reports_divergence(&cluster, 3, &quarantine, "digest chain");
    let reply = cluster.client(2).put("/put/after", b"on").expect("an answer");
    assert!(reply.is_success(), "{reply}");
}

#[test]
fn nondeterminism_on_every_node_suspends_all_nodes() {
    const FAULT: &str = "apply.own-clock=return";
    let hostile = Options { module: Some(paths::guest("hostile")), ..Options::default() };
    let cluster = cluster(&[(1, FAULT), (2, FAULT), (3, FAULT)], hostile);
    let _ = cluster.client(1).response_timeout(TRIGGER_TIMEOUT).request("POST", "/context", &[], b"");
    for id in cluster.ids() {
        wait_held(&cluster, id, "no-majority");
        assert_rejects_all(&cluster, id, "held");
    }
}

#[test]
fn two_nodes_that_disagree_are_suspended_until_the_third_decides() {
    const FAULT: &str = "apply.corrupt-write=return";
    let mut cluster = cluster(&[(2, FAULT)], Options::default());
    set_leadership(&mut cluster, 1, true, &[(2, FAULT)]);
    put(&cluster, 1, "/kv/before", b"here");
    cluster.wait_converged();
    cluster.kill(3);
    trigger_fault(&cluster, 1, "corrupt-write");
    for id in [1, 2] {
        let hold = wait_held(&cluster, id, "no-majority");
        assert!(hold["detail"].as_str().is_some_and(|d| d.contains("no majority agrees")), "{hold}");
        assert_rejects_all(&cluster, id, "held");
        wait::until("the metric shows the hold", DETECTION_TIMEOUT, || {
            (metric(&cluster, id, "raftlet_held") == 1).then_some(())
        });
    }
    cluster.restart(3);
    let quarantine = wait_quarantined(&cluster, 2);
    assert_reports_divergence(&cluster, 2, &quarantine, "digest chain");
    assert_healthy(&cluster, &[1, 3]);
}

/// Node 3 has the fault `corrupt-write`. A second module never finishes its first batch, so the cluster's digest chain
/// stops before it.
fn with_a_stuck_module() -> (Cluster, Client) {
    const STUCK: &str = "apply.stuck=return";
    let both = format!("{STUCK};apply.corrupt-write=return");
    let cluster = cluster(&[(1, STUCK), (2, STUCK), (3, &both)], Options::with_admin());
    cluster.cli(&["module", "deploy", "kv", "--at", "/stuck"]);
    let mut client = cluster.client(1);
    client.send(&encode("PUT", "/stuck/kv/a", &[], b"failpoint:stuck")).expect("it is sent");
    for id in cluster.ids() {
        wait::until("the module is stuck", DETECTION_TIMEOUT, || {
            (metric(&cluster, id, "raftlet_module_queued_tasks{module=\"/stuck\"}") > 0).then_some(())
        });
    }
    put(&cluster, 1, "/kv/before", b"here");
    (cluster, client)
}

#[test]
fn a_diverged_module_is_found_while_another_module_is_stuck() {
    let (cluster, _client) = with_a_stuck_module();
    trigger_fault(&cluster, 1, "corrupt-write");
    let quarantine = wait_quarantined(&cluster, 3);
    assert_reports_divergence(&cluster, 3, &quarantine, "digest chain");
    assert_rejects_all(&cluster, 3, "quarantined");
    [1, 2].into_iter().for_each(|id| put(&cluster, id, "/kv/after", b"on"));
}

#[test]
fn two_nodes_that_disagree_are_suspended_while_another_module_is_stuck() {
    let (mut cluster, _client) = with_a_stuck_module();
    cluster.kill(2);
    put(&cluster, 1, "/kv/with-two", b"here");
    trigger_fault(&cluster, 1, "corrupt-write");
    for id in [1, 3] {
        wait_held(&cluster, id, "no-majority");
        assert_rejects_all(&cluster, id, "held");
    }
}

#[test]
fn a_poison_entry_is_held_and_can_be_skipped() {
    const FAULT: &str = "apply.poison=return";
    let mut cluster = cluster(&[(1, FAULT), (2, FAULT), (3, FAULT)], Options::default());
    put(&cluster, 1, "/kv/before", b"here");
    trigger_fault(&cluster, 1, "poison");
    let skip = wait_all_held(&mut cluster, FAULT);

    // Replication and voting continue.
    let leader = cluster.leader();
    cluster.kill(leader);
    let before = cluster.statuses().iter().filter_map(|s| s.last_log_index).max();
    assert_ne!(cluster.leader(), leader);
    wait::until("the log grows", DETECTION_TIMEOUT, || {
        (cluster.statuses().iter().filter_map(|s| s.last_log_index).min() > before).then_some(())
    });
    let held = cluster.leader();
    let client = || cluster.client(held).response_timeout(wait::blocking());
    for reply in [client().put("/kv/refused", b"x"), client().get("/kv/before")] {
        let reply = reply.expect("an answer");
        assert_eq!((reply.status, reply.problem_outcome()), (503, Some(Outcome::Rejected)), "{reply}");
        assert!(String::from_utf8_lossy(&reply.body).contains(&format!("--skip-entry {skip}")), "{reply}");
    }
    let stale = client().get("/kv/before?consistency=stale").expect("an answer");
    assert_eq!((stale.status, stale.body.as_slice()), (200, b"here".as_slice()), "what was applied before is right");
    assert_eq!(metric(&cluster, held, "raftlet_held"), 1);

    // A wrong checksum changes nothing.
    let (index, _) = skip.split_once(':').expect("INDEX:CHECKSUM");
    restart_with(&mut cluster, held, FAULT, Some(&format!("{index}:00000000000000ff")));
    let hold = wait_held(&cluster, held, "entry");
    assert!(hold["detail"].as_str().is_some_and(|d| d.contains("has the wrong checksum")), "{hold}");
    cluster.wait_for_log(held, 0, "is rejected: the checksum does not match");

    for id in cluster.ids() {
        restart_with(&mut cluster, id, FAULT, Some(&skip));
    }
    assert_skipped_on_all_nodes(&mut cluster, "one");
    // The skip is persistent: the log is replayed with the fault still there, and without the flag.
    for id in cluster.ids() {
        restart_with(&mut cluster, id, FAULT, None);
    }
    assert_skipped_on_all_nodes(&mut cluster, "two");
}

/// Several entries are being applied when a process dies, and only one of them is the poison entry.
#[test]
fn a_poison_entry_is_identified_while_another_module_is_slow() {
    const FAULT: &str = "apply.poison=return;apply.slow=return";
    let args = ["--admin-listen", "127.0.0.1:0"].map(Into::into).into();
    let mut cluster = cluster(&[(1, FAULT), (2, FAULT), (3, FAULT)], Options { args, ..Options::default() });
    put(&cluster, 1, "/kv/before", b"here");
    let (admin, module) = (status(&cluster, 1), paths::guest("hostile"));
    let admin = admin["admin_address"].as_str().expect("an admin listener");
    let module = module.to_str().expect("text");
    let deployed = run(&["module", "deploy", module, "--at", "/slow", "--admin", admin], DETECTION_TIMEOUT);
    assert!(deployed.status.success(), "{deployed:?}");
    // Gives up while the module is still busy.
    let _ = cluster.client(2).response_timeout(Duration::from_millis(500)).put("/slow/put/a", b"failpoint:slow");
    trigger_fault(&cluster, 1, "poison");
    let skip = wait_all_held(&mut cluster, FAULT);
    for id in cluster.ids() {
        restart_with(&mut cluster, id, FAULT, Some(&skip));
    }
    assert_skipped_on_all_nodes(&mut cluster, "one");
}

/// Restarts crashed nodes until none crashes any more. Returns the value for `--skip-entry`.
fn wait_all_held(cluster: &mut Cluster, fault: &str) -> String {
    let mut crashes = [0; 4];
    let skips = wait::until("all nodes hold the entry", DETECTION_TIMEOUT, || {
        for id in cluster.ids() {
            if let Some(status) = cluster.exited(id) {
                assert!(!status.success());
                crashes[id as usize] += 1;
                cluster.wait_exit(id);
                cluster.set_env(id, "FAILPOINTS", fault);
                cluster.restart(id);
            }
        }
        let holds: Vec<String> = cluster.ids().filter_map(|id| held_entry(cluster, id)).collect();
        (holds.len() == 3).then_some(holds)
    });
    assert_eq!(crashes[1..], [3, 3, 3], "each node gives it three lives");
    assert!(skips.iter().all(|s| *s == skips[0]), "{skips:?}");
    skips[0].clone()
}

fn held_entry(cluster: &Cluster, id: u64) -> Option<String> {
    let status = cluster.client(id).response_timeout(Duration::from_secs(2)).get("/_/status").ok()?.json();
    let hold = status["hold"].as_object().filter(|hold| hold["reason"] == "entry")?;
    hold["skip"].as_str().map(Into::into)
}

fn restart_with(cluster: &mut Cluster, id: u64, fault: &str, skip: Option<&str>) {
    if cluster.exited(id).is_none() && cluster.is_running(id) {
        assert!(cluster.terminate(id).success(), "a node that is held stops when it is asked to");
    }
    cluster.set_env(id, "FAILPOINTS", fault);
    let mut args = cluster.arguments(id, false);
    args.extend(skip.iter().flat_map(|skip| ["--skip-entry".into(), (*skip).into()]));
    cluster.restart_with_args(id, &args);
}

fn assert_skipped_on_all_nodes(cluster: &mut Cluster, name: &str) {
    for id in cluster.ids() {
        cluster.wait_ready(id);
        put(cluster, id, &format!("/kv/{name}/{id}"), b"on");
        let client = || cluster.client(id).response_timeout(wait::blocking());
        assert_eq!(client().get("/kv/before").expect("an answer").body, b"here");
        assert_eq!(client().get("/kv/fault/poison").expect("an answer").status, 404, "it has no effect");
    }
    cluster.wait_converged();
}
