//! A slow module delays only its own clients. These tests cover what the scheduler's simulation can't: admission,
//! readiness, the disk quota, migrations and deployments, on real nodes.

use std::thread;

use raftlet_tests::cluster::Options;
use raftlet_tests::http::encode;
use raftlet_tests::process::run;
use raftlet_tests::snapshots::{metric, purged, value};
use raftlet_tests::{Client, Cluster, paths, wait};

/// A batch with this body takes two seconds on the nodes that have the failpoint.
const SLOW: &str = "failpoint:slow";
const BEHIND: &str = "behind the other nodes";

fn with_admin(mut options: Options) -> Options {
    options.args.extend(["--admin-listen", "127.0.0.1:0"].map(Into::into));
    options
}

/// Three nodes, with a key-value module at `/` and another at `/slow`.
fn cluster(slow_nodes: &[u64], options: Options) -> Cluster {
    let mut cluster = Cluster::prepare(3, with_admin(options));
    slow_nodes.iter().for_each(|id| cluster.set_env(*id, "FAILPOINTS", "apply.slow=return"));
    cluster.restart_all();
    cli(&cluster, 1, &["module", "deploy", "kv", "--at", "/slow"]);
    cluster.wait_converged();
    cluster
}

fn cli(cluster: &Cluster, node: u64, command: &[&str]) {
    let done = run(&[command, &["--dir", cluster.data(node).to_str().expect("text")]].concat(), wait::LONG);
    assert!(done.status.success(), "{done:?}");
}

fn put(cluster: &Cluster, node: u64, path: &str, body: &str) {
    let response = cluster.client(node).put(path, body.as_bytes()).expect("a response");
    assert!(response.is_success(), "{path}: {response:?}");
}

fn queued_tasks(cluster: &Cluster, node: u64) -> u64 {
    metric(cluster, node, "raftlet_module_queued_tasks{module=\"/slow\"}")
}

/// A write to the module at this path, as a line of a batch request.
fn line(module: &str, body: &str) -> String {
    format!("{{\"method\":\"PUT\",\"path\":\"{module}/kv/a\",\"body\":\"{body}\"}}\n")
}

/// Doesn't wait for the response.
fn send_batch(cluster: &Cluster, node: u64, lines: &str) -> Client {
    let request = encode("POST", "/_/batch", &[("content-type", "application/x-ndjson")], lines.as_bytes());
    let mut client = cluster.client(node);
    client.send(&request).expect("it is sent");
    client
}

/// Sends a minute of work for the slow module.
fn burst(cluster: &Cluster, node: u64) -> Vec<Client> {
    (0..30).map(|_| send_batch(cluster, node, &line("/slow", SLOW))).collect()
}

#[test]
fn other_modules_are_served_through_a_burst_a_failover_and_a_removal() {
    let mut cluster = cluster(&[1, 2, 3], Options::default());
    let (leader, follower) = cluster.leader_and_follower();
    let clients = burst(&cluster, follower);
    wait::until("the slow module is busy", wait::LONG, || (queued_tasks(&cluster, follower) > 0).then_some(()));
    put(&cluster, follower, "/kv/before", "x");
    // One batch, one for a batch that has just completed, and perhaps a tick.
    assert!(queued_tasks(&cluster, follower) <= 3, "the burst waits outside the log");

    cluster.pause(leader);
    put(&cluster, follower, "/kv/during", "x");
    cluster.kill(leader);
    // After the removal, the rest of the burst would go to the module at `/`.
    drop(clients);
    thread::scope(|scope| {
        scope.spawn(|| cli(&cluster, follower, &["module", "remove", "--at", "/slow"]));
        wait::until("the slow module is removed", 4 * wait::LONG, || {
            put(&cluster, follower, "/kv/after", "x");
            (cluster.status(follower)?.modules.len() == 1).then_some(())
        });
        cli(&cluster, follower, &["module", "deploy", "kv", "--at", "/new"]);
        put(&cluster, follower, "/new/kv/a", "x");
    });
    assert!(!cluster.log(follower).contains(BEHIND), "a module that is slow everywhere makes no node unready");
    cluster.wait_converged();
}

/// The log can be purged only after a snapshot, which waits for the slow module's admitted batches.
#[test]
fn other_modules_keep_writing_under_disk_quota_during_burst() {
    const QUOTA: usize = 64 << 20;
    let mut options = Options::long_timeouts();
    options.args.push(format!("--disk-quota={QUOTA}").into());
    let cluster = cluster(&[1, 2, 3], options);
    let (leader, before) = (cluster.leader(), purged(&cluster, 1));
    let _clients: Vec<_> = cluster.ids().map(|node| burst(&cluster, node)).collect();
    wait::until("the slow module is busy", wait::LONG, || (queued_tasks(&cluster, leader) >= 3).then_some(()));
    // A batch from each node, and perhaps a tick.
    assert!(queued_tasks(&cluster, leader) <= 4, "the bursts wait outside the log");
    let (mut client, body) = (cluster.client(leader), (0..10).flat_map(value).collect::<Vec<u8>>());
    // The log may grow by an eighth of the quota between two snapshots.
    for _ in 0..QUOTA / 3 / body.len() {
        let response = client.put("/kv/large", &body).expect("a response");
        assert!(response.is_success(), "{response}");
    }
    wait::until("the log is purged", wait::LONG, || (purged(&cluster, 1) > before).then_some(()));
}

#[test]
fn batches_for_many_combinations_of_modules_wait_outside_the_log() {
    let cluster = cluster(&[1, 2, 3], Options::long_timeouts());
    let others = ["/a", "/b", "/c", "/d", "/e"];
    others.iter().for_each(|path| cli(&cluster, 1, &["module", "deploy", "kv", "--at", path]));
    let combination = |bits: usize| {
        let chosen = others.iter().enumerate().filter(|(at, _)| bits >> at & 1 == 1);
        send_batch(&cluster, 1, &[line("/slow", SLOW), chosen.map(|(_, path)| line(path, "x")).collect()].concat())
    };
    let _clients: Vec<Client> = (1..32).map(combination).collect();
    wait::until("a batch has been applied", wait::LONG, || {
        let queued = queued_tasks(&cluster, 1);
        assert!(queued <= 8, "{queued} batches are in the log");
        cluster.client(1).get("/slow/kv/a?consistency=stale").ok().filter(|response| response.is_success())
    });
}

#[test]
fn a_second_module_is_deployed_while_the_only_one_works_through_a_burst() {
    let mut cluster = Cluster::prepare(1, with_admin(Options::default()));
    cluster.set_env(1, "FAILPOINTS", "apply.slow=return");
    cluster.restart_all();
    let before = cluster.status(1).expect("a status").last_log_index.expect("an index");
    let _clients: Vec<Client> = (0..100).map(|_| send_batch(&cluster, 1, &line("", SLOW))).collect();
    wait::until("the burst is logged", wait::LONG, || (cluster.status(1)?.last_log_index? > before + 20).then_some(()));
    cli(&cluster, 1, &["module", "deploy", "kv", "--at", "/new"]);
    put(&cluster, 1, "/new/kv/a", "x");
    assert!(
        metric(&cluster, 1, "raftlet_module_queued_tasks{module=\"/\"}") > 0,
        "the deployment waited for the burst"
    );
}

#[test]
fn module_stuck_on_all_nodes_does_not_mask_lag_on_one_node() {
    let mut cluster = Cluster::prepare(3, with_admin(Options::default()));
    for (id, more) in [(1, ""), (2, ""), (3, ";apply.slow=return")] {
        cluster.set_env(id, "FAILPOINTS", &format!("apply.stuck=return{more}"));
    }
    cluster.restart_all();
    cli(&cluster, 1, &["module", "deploy", "kv", "--at", "/slow"]);
    let _client = send_batch(&cluster, 1, &line("", "failpoint:stuck"));
    wait::until("the module is stuck", wait::LONG, || {
        (metric(&cluster, 1, "raftlet_module_queued_tasks{module=\"/\"}") > 0).then_some(())
    });
    (0..300).for_each(|_| put(&cluster, 1, "/slow/kv/a", SLOW));
    cluster.wait_for_log(3, 0, BEHIND);
    let status = run(&["cluster", "status", "--dir", cluster.data(3).to_str().expect("text")], wait::LONG);
    assert!(status.stdout.contains("On node 3, the module at /"), "{status:?}");
    assert!([1, 2].into_iter().all(|id| !cluster.log(id).contains(BEHIND)));
}

#[test]
fn an_endless_migration_delays_no_other() {
    let cluster = Cluster::start_with(1, Options::with_admin());
    let file = |name| paths::guest(name).to_str().expect("text").to_owned();
    for (path, counter) in [("/a", "endless"), ("/b", "finite")] {
        cli(&cluster, 1, &["module", "deploy", &file("counter"), "--at", path]);
        let added = cluster.client(1).request("POST", &format!("{path}/counter/{counter}"), &[], b"1");
        assert!(added.expect("a response").is_success());
        cli(&cluster, 1, &["module", "deploy", &file("counter2"), "--at", path]);
    }
    wait::until("only the endless migration is left", wait::LONG, || {
        let modules = &cluster.client(1).get("/_/status").ok()?.json()["modules"];
        (modules[1]["migration"]["steps"].as_u64()? > 10 && modules[2]["migration"].is_null()).then_some(())
    });
}

#[test]
fn node_is_not_ready_while_module_lags_only_there() {
    let mut cluster = cluster(&[3], Options::default());
    (0..6).for_each(|_| put(&cluster, 1, "/slow/kv/a", SLOW));
    (0..10).for_each(|_| put(&cluster, 1, "/slow/kv/a", "a few tasks would not count"));
    cli(&cluster, 1, &["module", "deploy", "--at", "/slow", "--limit", "store_bytes_max=1000000"]);
    cluster.wait_for_log(3, 0, BEHIND);
    put(&cluster, 3, "/kv/a", "other modules are still served");
    // A change through the lagging node must not undo the one that it hasn't applied yet.
    cli(&cluster, 3, &["module", "deploy", "--at", "/slow", "--set", "colour=green"]);
    let status = cluster.client(3).get("/_/status").expect("a status").json();
    assert_eq!(status["modules"][1]["limits"]["store_bytes_max"], 1_000_000, "{status}");
    cluster.wait_ready(3);
    assert!([1, 2].into_iter().all(|id| !cluster.log(id).contains(BEHIND)));
    cluster.wait_converged();
}

#[test]
fn thirty_concurrent_deployments_succeed() {
    let cluster = Cluster::start_with(3, with_admin(Options::long_timeouts()));
    thread::scope(|scope| {
        for tenant in 0..30 {
            let (cluster, path) = (&cluster, format!("/tenant-{tenant}"));
            scope.spawn(move || cli(cluster, 1 + tenant % 3, &["module", "deploy", "kv", "--at", &path]));
        }
    });
    cluster.wait_converged();
    assert!(cluster.statuses().iter().all(|status| status.modules.len() == 31));
}
