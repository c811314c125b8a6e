//! Faults under load. Acknowledged writes survive, rejected writes never appear, and no read is stale.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use raftlet_tests::cluster::{ELECTION_TIMEOUT, Options};
use raftlet_tests::process::{Signal, run};
use raftlet_tests::proxy::Flow;
use raftlet_tests::{Cluster, Load, Response, Status, WriteOutcome, seed, wait};

/// How long writes may take to be acknowledged again after a fault: an election, and clients whose requests hung.
const PROGRESS_TIMEOUT: Duration = wait::LONG;
const WRITERS: usize = 10;

#[test]
fn a_killed_leader_loses_no_acknowledged_write() {
    const KILLS: usize = 3;
    let mut rng = seed::rng("a_killed_leader");
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster, WRITERS, &mut rng);
    for _ in 0..KILLS {
        load.wait_for_more(rng.u64(50..300), PROGRESS_TIMEOUT);
        let leader = cluster.leader();
        cluster.kill(leader);
        load.wait_for_more(rng.u64(50..200), PROGRESS_TIMEOUT);
        assert_ne!(cluster.leader(), leader);
        cluster.restart(leader);
        cluster.wait_ready(leader);
    }
    let ledger = load.stop();
    cluster.wait_converged();
    ledger.verify(&cluster);
    cluster.wait_converged();
}

#[test]
fn all_nodes_killed_lose_no_acknowledged_write() {
    const ROUNDS: usize = 2;
    let mut rng = seed::rng("all_nodes_killed");
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster, WRITERS, &mut rng);
    for _ in 0..ROUNDS {
        load.wait_for_more(rng.u64(50..300), PROGRESS_TIMEOUT);
        cluster.kill_all();
        cluster.restart_all();
    }
    load.wait_for_more(50, PROGRESS_TIMEOUT);
    // Once more at the very end, so that what was acknowledged last is also read from disk.
    cluster.kill_all();
    let ledger = load.stop();
    cluster.restart_all();
    cluster.wait_converged();
    ledger.verify(&cluster);
}

#[test]
fn nodes_stopped_one_after_the_other_lose_nothing() {
    let mut rng = seed::rng("nodes_stopped_one_after_the_other");
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster, WRITERS, &mut rng);
    for id in cluster.ids() {
        load.wait_for_more(rng.u64(50..150), PROGRESS_TIMEOUT);
        let status = cluster.terminate(id);
        assert!(status.success(), "SIGTERM ends node {id} with {status}");
        load.wait_for_more(rng.u64(50..150), PROGRESS_TIMEOUT);
        cluster.restart(id);
        cluster.wait_ready(id);
    }
    let ledger = load.stop();
    cluster.wait_converged();
    ledger.verify(&cluster);
}

/// The commands are neither delayed until the client gives up, nor logged twice.
#[test]
fn commands_on_a_broken_connection_are_resent() {
    const BREAKS: usize = 15;
    // Long timeouts, so that a request that waits for one fails the test.
    let args = ["--request-timeout", "60s", "--admin-listen", "127.0.0.1:0"].map(Into::into).into();
    let cluster = Cluster::start_with(3, Options { args, proxied: true, ..Options::default() });
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let stop = AtomicBool::new(false);
    let add = &|number: usize| {
        let (mut client, mut acknowledged) = (cluster.client(follower).response_timeout(wait::blocking() * 3), 0);
        while !stop.load(Relaxed) {
            let put = client.put(&format!("/kv/broken/{number}/{acknowledged}"), b"x").expect("an answer");
            assert!(put.is_success(), "{put}");
            acknowledged += 1;
        }
        acknowledged
    };
    let acknowledged: u64 = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..8).map(|number| scope.spawn(move || add(number))).collect();
        let _stop = wait::Stop(&stop);
        for _ in 0..BREAKS {
            std::thread::sleep(Duration::from_millis(100));
            cluster.network().reset(follower, leader);
        }
        // It breaks them all.
        let admin = cluster.client(leader).get("/_/status").expect("a status").json()["admin_address"].clone();
        let rekeyed = run(&["node", "rekey", "--admin", admin.as_str().expect("an address")], PROGRESS_TIMEOUT);
        assert!(rekeyed.status.success(), "{}", rekeyed.stderr);
        stop.store(true, Relaxed);
        clients.into_iter().map(|client| client.join().expect("all were served")).sum()
    });
    cluster.wait_converged();
    let status = cluster.client(follower).get("/_/status").expect("a status").json();
    assert_eq!(status["commands"].as_u64(), Some(acknowledged), "each is logged once");
}

#[test]
fn a_minority_rejects_requests_until_a_quorum_is_back() {
    let mut cluster = Cluster::start(3);
    write_until_acknowledged(&cluster, 1, "/kv/before", b"here");
    cluster.wait_converged();

    let leader = cluster.leader();
    let others: Vec<u64> = cluster.ids().filter(|id| *id != leader).collect();
    println!("leader {leader} alone, the others paused");
    others.iter().for_each(|id| cluster.pause(*id));
    let rejected = assert_rejections(&cluster, leader, "paused");
    others.iter().for_each(|id| cluster.resume(*id));
    assert_recovers(&cluster, &rejected);

    let leader = cluster.leader();
    let survivor = cluster.follower();
    let others: Vec<u64> = cluster.ids().filter(|id| *id != survivor).collect();
    println!("follower {survivor} alone, the others (leader {leader}) killed");
    others.iter().for_each(|id| cluster.kill(*id));
    let rejected = assert_rejections(&cluster, survivor, "killed");
    cluster.restart_all();
    assert_recovers(&cluster, &rejected);
}

/// Checks the responses of a node without a quorum, and returns the rejected writes.
fn assert_rejections(cluster: &Cluster, node: u64, name: &str) -> Vec<(String, WriteOutcome)> {
    const WRITES: usize = 4;
    let client = || cluster.client(node).response_timeout(wait::blocking());
    let write = |number: usize| {
        let path = format!("/kv/minority/{name}/{number}");
        let reply = client().put(&path, b"refused").expect("a refusal in time, not silence");
        let outcome = WriteOutcome::of(&Ok(reply.clone()));
        assert_ne!(outcome, WriteOutcome::Acknowledged, "a minority acknowledged a write: {reply}");
        let status = if outcome == WriteOutcome::Rejected { 503 } else { 504 };
        assert_eq!(reply.status, status, "{reply}");
        (path, outcome)
    };
    let read = || {
        let reply = client().get("/kv/before").expect("a refusal in time, not silence");
        assert!(
            matches!(reply.status, 503 | 504) && reply.problem_outcome().is_some(),
            "a read without a majority: {reply}"
        );
    };
    std::thread::scope(|scope| {
        let writes: Vec<_> = (0..WRITES).map(|number| scope.spawn(move || write(number))).collect();
        scope.spawn(read);
        let stale = client().get("/kv/before?consistency=stale").expect("an answer");
        assert_eq!((stale.status, stale.body.as_slice()), (200, b"here".as_slice()), "a stale read needs no majority");
        let rejected = writes.into_iter().map(|w| w.join().expect("the write did not panic")).collect();
        println!("{rejected:?}");
        rejected
    })
}

/// The cluster has recovered, and no rejected write was applied.
fn assert_recovers(cluster: &Cluster, rejected: &[(String, WriteOutcome)]) {
    for node in cluster.ids() {
        write_until_acknowledged(cluster, node, "/kv/after", b"again");
    }
    cluster.wait_converged();
    for (path, outcome) in rejected {
        let found: Vec<u16> = cluster.ids().map(|id| cluster.client(id).get(path).expect("an answer").status).collect();
        assert!(found.iter().all(|s| *s == found[0]), "{path}: the nodes disagree: {found:?}");
        assert!(
            matches!((outcome, found[0]), (_, 404) | (WriteOutcome::Unknown, 200)),
            "{outcome:?} write of {path}: {found:?}"
        );
    }
}

#[track_caller]
fn write_until_acknowledged(cluster: &Cluster, node: u64, path: &str, value: &[u8]) {
    let mut client = cluster.client(node);
    wait::until(&format!("a write through node {node} is acknowledged"), PROGRESS_TIMEOUT, || {
        (WriteOutcome::of(&client.put(path, value)) == WriteOutcome::Acknowledged).then_some(())
    });
}

/// A large entry is in flight for longer than the timeout for a silent follower.
#[test]
fn a_large_entry_passes_a_slow_link() {
    const BYTES: usize = 8 << 20;
    let args = vec!["--body-bytes-max=8MiB".into(), "--request-timeout=5m".into()];
    let cluster = Cluster::start_with(3, Options { args, proxied: true, ..Default::default() });
    let leader = cluster.leader();
    for follower in (1..=3).filter(|node| *node != leader) {
        let slow = Flow::Slow { latency: Duration::ZERO, bytes_per_second: (BYTES / 7) as u32 };
        cluster.network().set_one_way(leader, follower, slow);
    }
    let response = cluster.client(leader).response_timeout(wait::blocking()).put("/kv/large", &vec![7; BYTES - 1]);
    assert_eq!(response.expect("an answer").status, 201);
}

#[test]
fn empty_directories_never_elect_a_leader() {
    const OBSERVATION_PERIOD: Duration = Duration::from_secs(4);
    let mut cluster = Cluster::prepare(3, Options::default());
    for id in [2, 3] {
        cluster.restart(id);
        wait::until("the node answers", PROGRESS_TIMEOUT, || cluster.status(id));
    }
    assert_no_leader(&cluster, OBSERVATION_PERIOD);
    let write = cluster.client(2).response_timeout(wait::blocking()).put("/kv/a", b"1");
    assert_eq!(WriteOutcome::of(&write), WriteOutcome::Rejected, "{write:?}");
    let reason = wait_unready(&cluster, 3);
    assert!(reason.contains("start one of --peers with --bootstrap"), "{reason}");
    assert_eq!(cluster.client(3).get("/_/health").expect("an answer").status, 200);
    // They wait for the node that bootstraps.
    cluster.restart_all();
    write_until_acknowledged(&cluster, 2, "/kv/a", b"1");
    cluster.wait_converged();
}

#[test]
fn several_bootstrap_nodes_report_why_no_cluster_forms() {
    let mut cluster = Cluster::prepare(3, Options::default());
    for id in cluster.ids() {
        let arguments = cluster.arguments(id, true);
        cluster.restart_with_args(id, &arguments);
    }
    for id in cluster.ids() {
        wait::until("the node says why", PROGRESS_TIMEOUT, || {
            wait_unready(&cluster, id).contains("only one node bootstraps").then_some(())
        });
    }
}

#[test]
fn wiped_node_does_not_vote() {
    const OBSERVATION_PERIOD: Duration = Duration::from_secs(5);
    let mut rng = seed::rng("a_wiped_directory");
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster, WRITERS, &mut rng);
    load.wait_for_more(100, PROGRESS_TIMEOUT);
    // Node 1 is behind; nodes 2 and 3 alone know the last acknowledged writes.
    cluster.kill(1);
    load.wait_for_more(100, PROGRESS_TIMEOUT);
    cluster.kill_all();
    let ledger = load.stop();
    std::fs::remove_dir_all(cluster.data(3)).expect("the directory can be removed");
    // Nodes 1 and 3 both lack those writes, so node 3's vote would lose them.
    cluster.restart(1);
    cluster.restart(3);
    wait::until("node 1 answers", PROGRESS_TIMEOUT, || cluster.status(1));
    assert_no_leader(&cluster, OBSERVATION_PERIOD);
    let write = cluster.client(1).response_timeout(wait::blocking()).put("/kv/a", b"1");
    assert_ne!(WriteOutcome::of(&write), WriteOutcome::Acknowledged, "{write:?}");
    // With node 2 there is a quorum again; the wiped node may be rejected permanently.
    cluster.restart(2);
    cluster.wait_ready(2);
    write_until_acknowledged(&cluster, 2, "/kv/b", b"2");
    wait::until("node 3 says that it is refused", PROGRESS_TIMEOUT, || {
        wait_unready(&cluster, 3).contains("came back with another identity").then_some(())
    });
    if cluster.exited(3).is_none() {
        cluster.signal(3, Signal::KILL);
    }
    cluster.wait_exit(3);
    ledger.verify_on(&cluster, &[1, 2]);
}

#[test]
fn a_bootstrap_node_alone_acknowledges_nothing() {
    const OBSERVATION_PERIOD: Duration = Duration::from_secs(3);
    let mut cluster = Cluster::prepare(3, Options::default());
    cluster.restart(1);
    wait::until("the node answers", PROGRESS_TIMEOUT, || cluster.status(1));
    // One of three is a minority, also in the cluster's first second: its disk alone must not hold a write.
    wait::never("an acknowledged write on one of three nodes", OBSERVATION_PERIOD, || {
        let write = cluster.client(1).response_timeout(wait::blocking()).put("/kv/a", b"1");
        (WriteOutcome::of(&write) == WriteOutcome::Acknowledged).then(|| format!("{write:?}"))
    });
    assert_eq!(cluster.client(1).get("/_/ready").expect("an answer").status, 503);
    cluster.restart_all();
    write_until_acknowledged(&cluster, 3, "/kv/a", b"1");
    cluster.wait_converged();
}

#[test]
fn a_wiped_first_node_bootstraps_no_second_cluster() {
    const OBSERVATION_PERIOD: Duration = Duration::from_secs(4);
    let mut cluster = Cluster::start(3);
    write_until_acknowledged(&cluster, 2, "/kv/a", b"kept");
    cluster.kill(1);
    std::fs::remove_dir_all(cluster.data(1)).expect("the directory can be removed");
    // As a careless service file would.
    let args = cluster.arguments(1, true);
    cluster.restart_with_args(1, &args);
    wait::never("a second cluster", OBSERVATION_PERIOD, || {
        let mut client = cluster.client(1).response_timeout(wait::blocking());
        let read = client.get("/kv/a").ok().filter(|r| r.problem_outcome().is_none() && r.body != b"kept");
        let write = client.put("/kv/theirs", b"1").ok().filter(Response::is_success);
        read.or(write).map(|r| format!("node 1 answered for itself: {r}"))
    });
    write_until_acknowledged(&cluster, 3, "/kv/b", b"2");
    assert_eq!(cluster.client(2).get("/kv/a").expect("an answer").body, b"kept");
}

fn assert_no_leader(cluster: &Cluster, during: Duration) {
    wait::never("a leader", during, || {
        let led = |s: &Status| s.role == "leader";
        cluster.statuses().into_iter().find(led).map(|s| format!("{s:?}"))
    });
}

#[test]
fn directory_of_another_cluster_is_rejected() {
    let mut cluster = Cluster::start(3);
    let mut foreign = Cluster::start(3);
    write_until_acknowledged(&foreign, 1, "/kv/theirs", b"1");
    foreign.wait_converged();
    foreign.kill_all();
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.data(2)).expect("the directory can be removed");
    std::fs::rename(foreign.data(2), cluster.data(2)).expect("the directory can be moved");
    cluster.restart(2);
    let status = wait::until("the node ends", ELECTION_TIMEOUT, || cluster.exited(2));
    assert!(!status.success(), "{status}");
    assert!(cluster.log(2).contains("cluster"), "{}", cluster.log(2));
    // The others continue, and have no data of the other cluster.
    write_until_acknowledged(&cluster, 1, "/kv/ours", b"2");
    assert_eq!(cluster.client(3).get("/kv/theirs").expect("an answer").status, 404);
}

/// Node 1 led, and now reaches only node 2. Nodes 2, 3 and 4 reach each other, and nobody reaches node 5.
#[test]
fn a_connected_quorum_elects_a_leader() {
    let cluster = Cluster::start_with(5, Options { proxied: true, ..Default::default() });
    let old = cluster.leader();
    let others: Vec<u64> = cluster.ids().filter(|id| *id != old).collect();
    let [bridge, third, fourth, alone] = others[..] else { panic!("five nodes") };
    let network = cluster.network();
    network.partition(&[alone], &[old, bridge, third, fourth]);
    network.partition(&[old], &[third, fourth]);
    for node in [bridge, third, fourth] {
        write_until_acknowledged(&cluster, node, &format!("/kv/through/{node}"), b"elected");
    }
    wait_unready(&cluster, alone);
    network.heal();
    for node in cluster.ids() {
        write_until_acknowledged(&cluster, node, &format!("/kv/after/{node}"), b"whole");
    }
    cluster.wait_converged();
}

/// The reason why the node isn't ready, which its status must report too.
#[track_caller]
fn wait_unready(cluster: &Cluster, node: u64) -> String {
    wait::until(&format!("node {node} isn't ready"), ELECTION_TIMEOUT, || {
        let ready = cluster.client(node).response_timeout(wait::blocking()).get("/_/ready").ok()?;
        let status = cluster.client(node).response_timeout(wait::blocking()).get("/_/status").ok()?.json();
        let reason = status["unready"]["reason"].as_str().filter(|_| ready.status == 503)?;
        assert!(status["unready"]["since_ms"].as_u64() > Some(0), "{status}");
        Some(reason.to_owned())
    })
}

#[test]
fn a_node_is_not_ready_without_a_quorum() {
    let mut cluster = Cluster::start(3);
    for survives_leader in [true, false] {
        let leader = cluster.leader();
        let survivor = if survives_leader { leader } else { cluster.follower() };
        let others: Vec<u64> = cluster.ids().filter(|id| *id != survivor).collect();
        others.iter().for_each(|id| cluster.kill(*id));
        let reason = wait_unready(&cluster, survivor);
        assert!(reason.contains(" for ") && reason.ends_with(" s"), "{reason}");
        assert!(cluster.status(survivor).expect("a status").leader_id.is_none(), "there is no leader");
        others.iter().for_each(|id| cluster.restart(*id));
        cluster.ids().for_each(|id| cluster.wait_ready(id));
    }
}

#[cfg(debug_assertions)]
#[test]
fn a_node_whose_disk_hangs_is_not_ready() {
    let mut cluster = Cluster::start(3);
    let node = cluster.follower();
    cluster.kill(node);
    cluster.set_env(node, "FAILPOINTS", "log.before-sync=30*off->1*sleep(8000)->off");
    cluster.restart(node);
    let load = Load::start(&cluster, 2, &mut seed::rng("a_node_whose_disk_hangs"));
    // It may still be starting.
    wait::until("its disk hangs", ELECTION_TIMEOUT, || {
        wait_unready(&cluster, node).contains("a disk write has been stalled").then_some(())
    });
    cluster.wait_ready(node);
    load.stop().verify(&cluster);
}
