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
    cluster.cli(&["module", "deploy", &paths::guest("sql").display().to_string(), "--at=/db"]);
    cluster.cli(&["sql", "--at=/db", "--write", "create table t as select 1"]);
    cluster
}

/// Fills the cluster through one node.
struct Filler {
    node: u64,
    keys: usize,
}

impl Filler {
    /// Writes until that is refused.
    fn fill(&mut self, cluster: &Cluster) {
        let (mut client, value) = (cluster.client(self.node), vec![1; MIB]);
        let peak = peak_memory(cluster.pid(2), || {
            loop {
                let response = client.put(&format!("/kv/{}", self.keys), &value).expect("a response");
                if response.status == 507 {
                    break assert!(response.is_problem("store-full") && is_refused(&response), "{response}");
                }
                self.keys += usize::from(response.is_success());
                assert!(self.keys < 600, "the data keeps growing");
                // The small node keeps up.
                drop(cluster.client(2).get("/kv/none"));
            }
        });
        assert!(peak < LIMIT, "{peak}");
    }

    /// At its threshold, the alarm can end by itself. So this has several attempts.
    fn check_full(&mut self, cluster: &Cluster, what: &str, check: impl Fn() -> bool) {
        let attempt = |_| {
            self.fill(cluster);
            check()
        };
        assert!((0..8).any(attempt), "{what}");
    }

    fn check_full_and_recover(&mut self, cluster: &Cluster) {
        let get = |target| cluster.client(2).get(target).expect("a response");
        let admin = cluster.admin_address(2, "");
        let post =
            |target, body: &str| Client::new(admin).request("POST", target, &[], body.as_bytes()).expect("a response");
        let sql = |statement| post("/_/sql?at=/db&write=true", statement);
        let line = |_| format!("{{\"key\":\"{}\",\"value\":\"{}\"}}\n", fastrand::u64(..), "x".repeat(500_000));
        self.check_full(cluster, "the metric", || {
            String::from_utf8_lossy(&get("/_/metrics").body).contains("raftlet_memory_alarm 1")
        });
        self.check_full(cluster, "etcd", || !etcd(cluster, "put").is_success());
        self.check_full(cluster, "SQL", || is_refused(&sql("insert into t values (randomblob(100000))")));
        self.check_full(cluster, "an import", || {
            is_refused(&post("/_/data?at=/db&force=true", &String::from_iter((0..3).map(line))))
        });
        let mut upload = Client::new(admin);
        upload
            .send(b"POST /_/data HTTP/1.1\r\nHost: localhost\r\nContent-Length: 67000000\r\n\r\n")
            .expect("it is sent");
        assert!(upload.receive(false).expect("a response").is_problem("overloaded"));

        assert!([get("/_/ready"), get("/kv/0"), sql("delete from t")].iter().all(Response::is_success));
        assert_eq!(etcd(cluster, "deleterange").json()["deleted"], "1");
        let backup = cluster.directory().join("backup").display().to_string();
        for command in [
            &["snapshot", "save", &backup][..],
            &["token", "create", "--name=a", "--role=read"],
            &["module", "deploy", "--limit=store_bytes_max=1GiB"],
        ] {
            assert!(cluster.try_cli_on(2, command).status.success(), "{command:?}");
        }
        for key in (0..self.keys).step_by(3) {
            assert!(cluster.client(2).delete(&format!("/kv/{key}")).expect("a response").is_success());
        }
        wait::until("writes resume", wait::LONG, || etcd(cluster, "put").is_success().then_some(()));
        cluster.wait_converged();
    }
}

fn is_refused(response: &Response) -> bool {
    response.to_string().contains("low on memory")
}

fn etcd(cluster: &Cluster, call: &str) -> Response {
    cluster.client(2).request("POST", &format!("/etcd/v3/kv/{call}"), &[], br#"{"key":"YQ=="}"#).expect("a response")
}

#[test]
fn one_node_stops_the_growth_on_all_until_data_is_deleted() {
    let (mut cluster, mut filler) = (start(&paths::raftlet()), Filler { node: 1, keys: 0 });
    assert!(etcd(&cluster, "put").is_success());
    filler.fill(&cluster);
    // The alarm is in snapshots, or this node would diverge.
    let snapshot = Client::new(cluster.admin_address(3, "")).request("POST", "/_/snapshot", &[], b"");
    assert!(snapshot.expect("a response").is_success());
    cluster.kill(3);
    cluster.restart_all();
    filler.node = 3;
    filler.check_full(&cluster, "the status", || {
        cluster.status_with_token(3, "")["memory"]["alarm"] == serde_json::json!([2])
    });
    let record_response = |_| {
        let headers = [("idempotency-key", &*fastrand::u64(..).to_string()), ("content-type", "application/json")];
        let response =
            cluster.client(1).request("POST", "/db/db/request", &headers, br#"["select hex(zeroblob(25000))"]"#);
        response.expect("a response").is_problem("idempotency-keys-full")
    };
    filler.check_full(&cluster, "idempotency records", || (0..30).any(record_response));
    filler.check_full_and_recover(&cluster);

    // More memory ends it too.
    filler.fill(&cluster);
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
    Filler { node: 2, keys: 0 }.check_full_and_recover(&cluster);
}

#[test]
fn a_leader_does_not_keep_the_log_that_it_sends_to_a_follower() {
    let mut cluster = Cluster::start_with(3, Options::long_timeouts());
    cluster.kill(3);
    for _ in 0..200 {
        assert!(cluster.client(1).put("/kv/a", &[1; MIB / 2]).expect("a response").is_success());
    }
    let before = memory(cluster.pid(1));
    let peak = peak_memory(cluster.pid(1), || {
        cluster.restart_all();
        cluster.wait_converged();
    });
    assert!(peak < before + (48 << 20), "from {before} to {peak}");
}
