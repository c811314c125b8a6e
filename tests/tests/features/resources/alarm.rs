//! Near a node's memory limit, data stops growing, everything else works, and writes resume by themselves.

use raftlet_tests::released;

use super::*;

const LIMIT: u64 = 400 << 20;

/// Three nodes, of which the second has little memory.
fn start(first: &std::path::Path) -> Cluster {
    let mut cluster = Cluster::prepare(3, Options::with_admin());
    cluster.set_binary(1, first);
    cluster.set_env(2, "RAFTLET_MEMORY_LIMIT", &LIMIT.to_string());
    cluster.restart_all();
    cluster.cli(&["module", "deploy", "etcd", "--at=/etcd"]);
    cluster
}

/// Writes through this node until it is refused, and returns the number of keys.
fn fill(cluster: &Cluster, id: u64) -> usize {
    let (mut client, value, mut keys) = (cluster.client(id), vec![1; MIB], 0);
    let peak = peak_memory(cluster.pid(2), || {
        loop {
            let response = client.put(&format!("/kv/{keys}"), &value).expect("a response");
            if response.status == 507 {
                break assert!(
                    response.is_problem("store-full") && response.to_string().contains("low on memory"),
                    "{response}"
                );
            }
            keys += usize::from(response.is_success());
            assert!(keys < 400, "the data keeps growing");
            // The small node keeps up.
            drop(cluster.client(2).get("/kv/none"));
        }
    });
    assert!(peak < LIMIT, "{peak}");
    keys
}

fn etcd(cluster: &Cluster, call: &str) -> Response {
    cluster.client(2).request("POST", &format!("/etcd/v3/kv/{call}"), &[], br#"{"key":"YQ=="}"#).expect("a response")
}

fn check_full_and_recover(cluster: &Cluster, keys: usize) {
    let mut client = cluster.client(2);
    assert!(["/_/ready", "/kv/0"].iter().all(|target| client.get(target).expect("a response").is_success()));
    assert!(
        String::from_utf8_lossy(&client.get("/_/metrics").expect("metrics").body).contains("raftlet_memory_alarm 1")
    );
    assert!(!etcd(cluster, "put").is_success());
    assert_eq!(etcd(cluster, "deleterange").json()["deleted"], "1");
    let backup = cluster.directory().join("backup").display().to_string();
    for command in [
        &["snapshot", "save", &backup][..],
        &["token", "create", "--name=a", "--role=read"],
        &["module", "deploy", "--limit=store_bytes_max=1GiB"],
    ] {
        assert!(cluster.try_cli_on(2, command).status.success(), "{command:?}");
    }
    (0..keys)
        .step_by(2)
        .for_each(|key| assert!(client.delete(&format!("/kv/{key}")).expect("a response").is_success()));
    wait::until("writes resume", wait::LONG, || etcd(cluster, "put").is_success().then_some(()));
    cluster.wait_converged();
}

#[test]
fn one_node_stops_the_growth_on_all_until_data_is_deleted() {
    let mut cluster = start(&paths::raftlet());
    assert!(etcd(&cluster, "put").is_success());
    let keys = fill(&cluster, 1);
    // The alarm is in snapshots.
    assert!(
        Client::new(cluster.admin_address(3, ""))
            .request("POST", "/_/snapshot", &[], b"")
            .expect("a response")
            .is_success()
    );
    cluster.kill(3);
    cluster.restart_all();
    assert_eq!(cluster.client(3).put("/kv/new", b"1").expect("a response").status, 507);
    assert_eq!(cluster.status_with_token(3, "")["memory"]["alarm"], serde_json::json!([2]));
    check_full_and_recover(&cluster, keys);
    // More memory ends it too.
    fill(&cluster, 3);
    cluster.terminate(2);
    cluster.restart_all();
    wait::until("writes resume", wait::LONG, || {
        cluster.client(1).put("/kv/new", &[1; MIB]).ok().filter(Response::is_success)
    });
}

#[test]
fn below_level_5_a_node_rejects_its_own_clients() {
    if !released::can_run() {
        return;
    }
    let cluster = start(&released::binary());
    assert!(etcd(&cluster, "put").is_success());
    check_full_and_recover(&cluster, fill(&cluster, 2));
}
