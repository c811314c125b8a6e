//! A request for a host name is served by the module that has the name, or is rejected, even by a node that is behind.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use raftlet_tests::cluster::Options;
use raftlet_tests::{Cluster, seed, wait};

/// HTTP/1 accepts such a name even while no module has it.
const NAME: &str = "moving.localhost";

fn by_name(method: &str, target: &str, headers: &str) -> Vec<u8> {
    format!("{method} {target} HTTP/1.1\r\nHost: {NAME}\r\nContent-Length: 0\r\n{headers}\r\n").into_bytes()
}

/// Deploys the key-value module, whose key `who` then has its path.
fn deploy(cluster: &Cluster, path: &str, host: &str) {
    cluster.cli(&["module", "deploy", "kv", "--at", path, &format!("--host={host}")]);
    assert!(cluster.client(1).put(&format!("{path}/kv/who"), path.as_bytes()).expect("a response").is_success());
}

#[test]
fn a_node_that_is_behind_never_routes_by_an_old_host_name() {
    let mut rng = seed::rng("host names");
    let mut cluster = Cluster::start_with(3, Options::with_admin());
    assert!(cluster.client(1).put("/kv/who", b"").expect("a response").is_success());
    let (mut paths, mut owner) = (vec![String::new()], String::new());
    for round in 0..10 {
        let behind = if cluster.leader() == 2 { 3 } else { 2 };
        cluster.pause(behind);
        if !owner.is_empty() {
            deploy(&cluster, &owner, "");
        }
        // The name goes to a new module, to an existing one, or to none, which leaves its requests to the module at `/`.
        if round == 0 || rng.u8(..3) == 0 {
            paths.push(format!("/m{round}"));
        }
        let others: Vec<&String> = paths.iter().filter(|path| **path != owner).collect();
        owner = rng.choice(others).expect("there are two").clone();
        if !owner.is_empty() {
            deploy(&cluster, &owner, NAME);
        }

        let key = format!("/kv/{round}");
        let mut clients = [by_name("GET", "/kv/who", ""), by_name("PUT", &key, "")].map(|request| {
            let mut client = cluster.client(behind);
            client.send(&request).expect("the kernel accepts it");
            client
        });
        cluster.resume(behind);
        let [read, written] = clients.each_mut().map(|client| client.receive(false).expect("a response"));
        assert!(read.status == 503 || read.status == 200 && read.body == owner.as_bytes(), "{owner}: {read}");
        assert!(written.status == 503 || written.is_success(), "{written}");
        for path in &paths {
            let found = cluster.client(1).get(&format!("{path}{key}")).expect("a response").status == 200;
            assert!(if *path == owner { found || written.status == 503 } else { !found }, "{path}, {owner}: {written}");
        }
        cluster.wait_converged();
    }
}

#[test]
fn a_subscription_ends_when_its_host_name_moves() {
    let cluster = Cluster::start_with(1, Options::with_admin());
    deploy(&cluster, "/a", "");
    assert!(cluster.client(1).put("/kv/who", b"/").expect("a response").is_success());
    for (served_by, next) in [("/", NAME), ("/a", "")] {
        let mut stream = TcpStream::connect(cluster.address(1)).expect("a connection");
        stream.set_read_timeout(Some(wait::blocking())).expect("a timeout");
        stream.write_all(&by_name("GET", "/kv/who", "Accept: text/event-stream\r\n")).expect("it is sent");
        let mut events = BufReader::new(stream).lines().take(40).map(|line| line.expect("a line"));
        let mut next_data = || events.find(|line| line.starts_with("data:")).expect("an event");
        next_data();
        deploy(&cluster, "/a", next);
        let ended = next_data();
        assert!(ended.contains("stream-ended") && ended.contains(NAME), "{served_by}: {ended}");
    }
}
