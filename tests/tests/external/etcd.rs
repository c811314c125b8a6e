//! Differential tests of the `etcd` module: it and a real etcd get the same requests, and all responses must be equal.
//! The test programs are in `tests/etcd`, written in Go like etcd's client.
//!
//! `RAFTLET_ETCD_REQUESTS`: the number of random requests, 3,000 by default. `RAFTLET_SEED` reproduces them.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use raftlet_tests::cluster::Options;
use raftlet_tests::etcd::{bin_dir, start};
use raftlet_tests::{Cluster, http, seed, settings, wait};

fn compare(cluster: &Cluster, args: &[&str]) {
    let nodes: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let compared =
        Command::new(bin_dir().join("compare")).args(args).arg(nodes.join(",")).output().expect("it was built");
    let output = [compared.stdout, compared.stderr].concat();
    let output = String::from_utf8_lossy(&output);
    println!("{output}");
    assert!(compared.status.success(), "etcd and the module differ");
}

#[test]
fn random_requests_get_the_same_responses_as_from_etcd() {
    let requests = settings::number("RAFTLET_ETCD_REQUESTS", 3_000).to_string();
    let seed = seed::rng("random_requests_get_the_same_responses_as_from_etcd").u32(..).to_string();
    compare(&start(3, Options::long_timeouts()), &["random", "-requests", &requests, "-seed", &seed]);
}

#[test]
fn streams_with_hundreds_of_watches_get_every_event_in_order() {
    let (cluster, seed) = (start(3, Options::long_timeouts()), seed::rng("watches").u32(..).to_string());
    let nodes: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let checked =
        Command::new(bin_dir().join("watches")).args(["-seed", &seed, "-endpoints", &nodes.join(",")]).output();
    let checked = checked.expect("it was built");
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
}

/// The node that it watches, the one that it writes to, and the leader are each killed once.
#[test]
fn an_etcd_client_loses_nothing_when_nodes_are_killed() {
    let mut cluster = start(3, Options::default());
    let nodes: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let mut client = Command::new(bin_dir().join("compare"))
        .args(["follow", "-requests", "2000", &nodes.join(",")])
        .stdout(Stdio::piped())
        .spawn()
        .expect("it was built");
    let lines = BufReader::new(client.stdout.take().expect("it is piped")).lines().map(|line| line.expect("text"));
    let mut ended = cluster.ids();
    for line in lines {
        println!("{line}");
        if line.starts_with("written") {
            let node = ended.next().expect("three such lines");
            cluster.kill(node);
            cluster.restart(node);
            cluster.wait_ready(node);
        }
    }
    assert!(client.wait().expect("it is our child").success());
    assert_eq!(ended.next(), None);
}

#[test]
fn etcdctl_output_matches_etcd() {
    let etcdctl = bin_dir().join("etcdctl");
    compare(
        &start(1, Options::long_timeouts()),
        &["commands", "-etcdctl", etcdctl.to_str().expect("a path of this workspace")],
    );
}

/// As etcd's members do.
#[test]
fn leaderless_node_serves_requests_that_need_no_leader() {
    let mut cluster = start(3, Options::default());
    let survivor = cluster.follower();
    let mut client = cluster.client(survivor);
    let mut post = |path: &str, request: &str| {
        let reply = client.request("POST", path, &[], request.as_bytes()).expect("an answer");
        (reply.status, String::from_utf8(reply.body).expect("JSON"))
    };
    assert_eq!(post("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).0, 200);
    for id in cluster.ids().filter(|id| *id != survivor) {
        cluster.kill(id);
    }
    wait::until("the node knows of no leader", wait::LONG, || {
        let (status, text) = post("/v3/maintenance/status", "{}");
        (status == 200 && text.contains(r#""errors":["etcdserver: no leader"]"#)).then_some(())
    });
    let health = cluster.client(survivor).get("/health").expect("an answer");
    assert_eq!(String::from_utf8_lossy(&health.body).trim_end(), r#"{"health":"false","reason":"RAFT NO LEADER"}"#);
    for (path, request, expected) in [
        ("/v3/kv/range", r#"{"key":"Zm9v","serializable":true}"#, r#""value":"YmFy""#),
        ("/v3/cluster/member/list", "{}", r#""name":"node-3""#),
    ] {
        let (status, text) = post(path, request);
        assert!(status == 200 && text.contains(expected), "{path}: {status} {text}");
    }
    let (status, text) = post("/v3/kv/range", r#"{"key":"Zm9v"}"#);
    assert!(status == 503 && text.contains(r#""code":14"#), "{text}");
    let mut watch = TcpStream::connect(client.address()).expect("the node runs");
    watch.set_read_timeout(Some(wait::blocking())).expect("a time");
    let create = br#"{"create_request":{"key":"Zm9v","start_revision":1}}"#;
    watch.write_all(&http::encode("POST", "/v3/watch", &[], create)).expect("it is connected");
    let mut events = BufReader::new(watch).lines().map_while(Result::ok);
    assert!(events.any(|line| line.contains(r#""value":"YmFy""#)), "a watch is told of what was written before");
}

/// A client that requires a leader abandons a watch that is rejected for lack of one, so the request must wait.
#[test]
fn a_request_that_requires_a_leader_waits_for_the_election() {
    // Longer than a node waits before it serves requests that need no leader.
    let args = ["--election-min=3s", "--election-max=4s", "--request-timeout=5m"];
    let mut cluster = start(3, Options { args: args.map(Into::into).into(), ..Options::default() });
    let (leader, follower) = cluster.leader_and_follower();
    cluster.kill(leader);
    for path in ["/v3/kv/range", "/v3/maintenance/status"] {
        let mut client = cluster.client(follower);
        let reply = client.request("POST", path, &[("hasleader", "true")], br#"{"key":"Zm9v"}"#).expect("an answer");
        assert_eq!(reply.status, 200, "{path}: {}", String::from_utf8_lossy(&reply.body));
    }
}
