//! Subscriptions on real clusters with faults: the last event is always the latest value, and a feed delivers each
//! change exactly once.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use raftlet_tests::cluster::Options;
use raftlet_tests::process::run;
use raftlet_tests::{Cluster, paths, seed, wait};

const TIMEOUT: Duration = wait::LONG;

/// A client that behaves like a browser's EventSource: it reconnects with the id of its last event.
struct EventSource {
    address: SocketAddr,
    path: String,
    events: Option<BufReader<TcpStream>>,
    id: String,
}

impl EventSource {
    fn new(address: SocketAddr, path: &str) -> EventSource {
        EventSource { address, path: path.into(), events: None, id: String::new() }
    }

    /// Name and data of the next event; None: the connection has ended.
    fn next(&mut self) -> Option<(String, String)> {
        if self.events.is_none() {
            let mut socket = TcpStream::connect(self.address).ok()?;
            socket.set_read_timeout(Some(wait::blocking())).expect("a socket has one");
            let EventSource { path, id, .. } = self;
            write!(
                socket,
                "GET {path} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\nLast-Event-ID: {id}\r\n\
                 Connection: close\r\n\r\n"
            )
            .ok()?;
            self.events = Some(BufReader::new(socket));
        }
        let event = self.read();
        if event.is_none() {
            self.events = None;
        }
        event
    }

    fn read(&mut self) -> Option<(String, String)> {
        let (mut name, mut data) = (String::new(), Vec::new());
        loop {
            let mut line = String::new();
            if self.events.as_mut()?.read_line(&mut line).ok()? == 0 {
                return None;
            }
            match line.trim_end().split_once(": ") {
                Some(("event", value)) => name = value.into(),
                Some(("data", value)) => data.push(value.to_owned()),
                Some(("id", value)) => self.id = value.into(),
                _ if line.trim().is_empty() && !data.is_empty() => return Some((name, data.join("\n"))),
                _ => {}
            }
        }
    }
}

/// A subscriber of a slow module gets its changes, and writes to other modules cause no extra queries.
#[test]
fn a_subscription_to_a_slow_module_works_while_others_are_written() {
    let args = ["--admin-listen", "127.0.0.1:0"].map(Into::into).into();
    let mut cluster = Cluster::prepare(1, Options { args, ..Options::default() });
    cluster.set_env(1, "FAILPOINTS", "apply.slow=return");
    cluster.restart_all();
    let status: serde_json::Value = cluster.client(1).get("/_/status").expect("a status").json();
    let (admin, module) = (status["admin_address"].as_str().expect("an admin listener"), paths::guest("hostile"));
    let command = ["module", "deploy", module.to_str().expect("text"), "--at", "/slow", "--admin", admin];
    assert!(run(&command, TIMEOUT).status.success());
    let rounds = |cluster: &Cluster| {
        let text = String::from_utf8(cluster.client(1).get("/_/metrics").expect("metrics").body).expect("text");
        let value = text.lines().find_map(|line| line.strip_prefix("raftlet_read_rounds_total "));
        value.expect("a figure").parse::<u64>().expect("a number")
    };
    assert!(cluster.client(1).put("/slow/put/a", b"0").expect("an answer").is_success());
    let mut source = EventSource::new(cluster.address(1), "/slow/get/a");
    assert_eq!(source.next().expect("an event").1, "0");
    for value in 1..4 {
        std::thread::scope(|scope| {
            scope.spawn(|| cluster.client(1).response_timeout(wait::blocking()).put("/slow/put/b", b"failpoint:slow"));
            scope.spawn(|| {
                wait::until("the slow module has written", TIMEOUT, || {
                    let put = cluster
                        .client(1)
                        .response_timeout(wait::blocking())
                        .put("/slow/put/a", value.to_string().as_bytes());
                    put.ok().filter(|response| response.is_success()).map(drop)
                });
            });
            let before = rounds(&cluster);
            for write in 0..300 {
                assert!(cluster.client(1).put(&format!("/kv/{write}"), b"x").expect("an answer").is_success());
            }
            let read_rounds = rounds(&cluster) - before;
            assert!(read_rounds < 100, "{read_rounds} rounds of queries beside 300 writes that concern nobody");
        });
        assert_eq!(source.next().expect("an event").1, value.to_string());
    }
    cluster.kill(1);
}

/// Nobody writes, so the replicated clock stands still.
#[test]
fn a_subscription_is_updated_at_the_declared_time() {
    let options = Options { module: Some(paths::guest("hostile")), ..Options::default() };
    let cluster = Cluster::start_with(3, options);
    let soon = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970") + Duration::from_secs(2);
    let path = format!("/until/{}", soon.as_millis());
    std::thread::scope(|scope| {
        for id in cluster.ids() {
            let mut source = EventSource::new(cluster.address(id), &path);
            scope.spawn(move || {
                wait::until("the update arrives", wait::LONG, || source.next().filter(|(_, data)| data == "now"))
            });
        }
    });
}

#[test]
fn last_event_is_latest_value_while_leaders_are_killed() {
    const ROUNDS: usize = 3;
    let mut rng = seed::rng("the_last_event");
    let mut cluster = Cluster::start(3);
    let addresses = cluster.addresses();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = wait::Stop(&stop);
        let followers: Vec<_> = addresses
            .iter()
            .map(|address| {
                scope.spawn(move || {
                    let mut source = EventSource::new(*address, "/kv/followed");
                    let (mut last, mut count) = (0_u64, 0_u64);
                    let started = Instant::now();
                    while last != u64::MAX {
                        assert!(started.elapsed() < wait::blocking(), "the last value never came; {last} did");
                        let Some((name, data)) = source.next() else {
                            std::thread::sleep(Duration::from_millis(20));
                            continue;
                        };
                        if name.is_empty() {
                            let value = data.parse().expect("a number");
                            assert!(value >= last, "{value} came after {last}");
                            (last, count) = (value, count + 1);
                        }
                    }
                    count
                })
            })
            .collect();
        let writer = scope.spawn(|| {
            let (mut value, mut node) = (0_u64, 0);
            loop {
                value = if stop.load(Relaxed) { u64::MAX } else { value + 1 };
                wait::until("a write", TIMEOUT, || {
                    let mut client =
                        raftlet_tests::Client::new(addresses[node % 3]).response_timeout(Duration::from_secs(5));
                    node += 1;
                    client.put("/kv/followed", value.to_string().as_bytes()).ok().filter(|reply| reply.is_success())
                });
                if value == u64::MAX {
                    return;
                }
            }
        });
        for _ in 0..ROUNDS {
            std::thread::sleep(Duration::from_millis(rng.u64(200..1_000)));
            let leader = cluster.leader();
            cluster.kill(leader);
            cluster.restart(leader);
            cluster.wait_ready(leader);
        }
        stop.store(true, Relaxed);
        writer.join().expect("the writer");
        let counts: Vec<u64> = followers.into_iter().map(|follower| follower.join().expect("a follower")).collect();
        println!("events on the nodes: {counts:?}");
        assert!(counts.iter().all(|count| *count > 1));
    });
}

fn start_watch_cluster(nodes: u64) -> Cluster {
    let args = ["--admin-listen", "127.0.0.1:0"].map(Into::into).into();
    Cluster::start_with(nodes, Options { module: Some(paths::guest("watch")), args, ..Options::default() })
}

#[test]
fn a_response_can_declare_the_keys_that_it_depends_on() {
    let cluster = start_watch_cluster(3);
    let put = |key: &str| {
        let put = cluster.client(1).put(key, b"x").expect("an answer");
        assert!(put.is_success(), "{put}");
    };
    let mut sources: Vec<EventSource> =
        cluster.addresses().iter().map(|address| EventSource::new(*address, "/count/a")).collect();
    for source in &mut sources {
        assert_eq!(source.next().expect("an event").1, "0");
    }
    (0..20).for_each(|other| put(&format!("/b{other}")));
    put("/a");
    for source in &mut sources {
        assert_eq!(source.next().expect("an event").1, "21", "it was asked again for other keys");
    }
}

/// The request on one node completes when a write on another node produces its result.
#[test]
fn plain_http_supports_blocking_requests_and_streaming_responses() {
    let cluster = start_watch_cluster(3);
    let post = |path: &str| {
        let mut socket = TcpStream::connect(cluster.address(2)).expect("it listens");
        socket.set_read_timeout(Some(wait::blocking())).expect("a socket has one");
        write!(socket, "POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n").expect("it reads");
        BufReader::new(socket)
    };
    let until = |reply: &mut BufReader<TcpStream>, line: &str| {
        let mut read = String::new();
        while !read.ends_with(line) {
            assert_ne!(reply.read_line(&mut read).expect("it goes on"), 0, "{read}");
        }
        read
    };
    let (mut blocking, mut streaming) = (post("/wait/a"), post("/hear/"));
    until(&mut streaming, "begun\n");
    for key in ["b", "a", "c"] {
        let put = cluster.client(1).put(&format!("/{key}"), key.as_bytes()).expect("an answer");
        assert!(put.is_success(), "{put}");
        until(&mut streaming, &format!("{key}\n"));
    }
    let reply = until(&mut blocking, "\r\n0\r\n");
    assert!(reply.starts_with("HTTP/1.1 200") && reply.contains("\r\na\n"), "{reply}");
    assert!(!reply.contains("raftlet-follow"), "{reply}");
}

#[test]
fn a_read_can_trigger_a_deferred_write() {
    let cluster = start_watch_cluster(3);
    let reads = |node: u64| cluster.client(node).get("/reads").expect("an answer");
    assert_eq!(reads(2).body, b"0\n");
    wait::until("the first read counts", TIMEOUT, || (reads(1).body != b"0\n").then_some(()));
    assert!(reads(1).headers.iter().all(|(name, _)| name != "raftlet-then"));
    let response = cluster.client(1).request("POST", "/reads", &[("raftlet-again", "")], b"").expect("an answer");
    assert_eq!(response.status, 403, "a client says that it is the host");
    // A module at `/` can't send host-initiated requests to a module below it.
    let deployed = cluster.data(1);
    let watch = paths::guest("watch");
    let args = ["module", "deploy", watch.to_str().expect("text"), "--at", "/below", "--dir"];
    let done = run(&[&args[..], &[deployed.to_str().expect("text")]].concat(), TIMEOUT);
    assert!(done.status.success(), "{}", done.stderr);
    assert!(cluster.client(1).get("/reads?then=/below/reads").expect("an answer").is_success());
    let below = |node: u64| cluster.client(node).get("/below/reads?then=/none").expect("an answer").body;
    wait::never("the other module takes it", Duration::from_secs(1), || (below(1) != b"0\n").then(String::new));
    // A subscription doesn't loop on the deferred writes that it triggers.
    let mut source = EventSource::new(cluster.address(3), "/reads");
    let first: u32 = source.next().expect("an event").1.parse().expect("a number");
    let second: u32 = source.next().expect("an event").1.parse().expect("a number");
    assert!(second > first);
    cluster.wait_converged();
    let index = || cluster.statuses().iter().filter_map(|status| status.applied_index).max().unwrap_or_default();
    let before = index();
    wait::never("it goes round", Duration::from_secs(2), || {
        let now = index();
        (now > before + 3).then(|| format!("{before} became {now}"))
    });
}

#[test]
fn queries_receive_information_about_the_cluster() {
    let mut cluster = start_watch_cluster(3);
    let cluster_info = |cluster: &Cluster, node: u64| -> serde_json::Value {
        let reply = cluster.client(node).get("/cluster").expect("an answer");
        serde_json::from_slice(&reply.body).unwrap_or_else(|error| panic!("{error}: {reply}"))
    };
    for node in cluster.ids() {
        let is_known = |cluster_info: &serde_json::Value| {
            let members = cluster_info["members"].as_array().expect("a list");
            let is_right = |member: &serde_json::Value| {
                let address = cluster.address(member["id"].as_u64().expect("a number"));
                member["address"] == format!("http://{address}") && member["learner"] == false
            };
            members.len() == 3 && members.iter().all(is_right) && cluster_info["leader"].is_u64()
        };
        let cluster_info =
            wait::until("all addresses", TIMEOUT, || Some(cluster_info(&cluster, node)).filter(is_known));
        assert_eq!(cluster_info["node"], node);
        assert!(cluster_info["term"].as_u64() > Some(0) && cluster_info["index"].as_u64() > Some(0), "{cluster_info}");
        let status = cluster.client(node).get("/_/status").expect("an answer").body;
        let status: serde_json::Value = serde_json::from_slice(&status).expect("a document");
        assert_eq!(cluster_info["cluster"], status["cluster_id"], "{cluster_info}");
    }
    // A client's own header of that name is dropped.
    let response =
        cluster.client(1).request("POST", "/number", &[("raftlet-cluster", "mine")], b"").expect("an answer");
    assert!(response.status == 200 && response.body.len() > 2, "{response}");
    for node in cluster.ids() {
        assert_eq!(cluster.client(node).get("/number").expect("an answer").body, response.body);
    }
    // It comes back with another address, and the others learn that.
    let elsewhere = "https://kv.example.com";
    cluster.kill(2);
    cluster.set_env(2, "RAFTLET_CLIENT_URL", elsewhere);
    cluster.restart(2);
    cluster.wait_ready(2);
    for node in cluster.ids() {
        let is_known = |cluster_info: &serde_json::Value| cluster_info["members"][1]["address"] == elsewhere;
        wait::until("the new address", TIMEOUT, || Some(cluster_info(&cluster, node)).filter(is_known));
    }
}

#[test]
fn a_subscriber_gets_no_events_for_other_keys() {
    let cluster = Cluster::start_with(3, Options::long_timeouts());
    let mut sources: Vec<EventSource> =
        cluster.addresses().iter().map(|address| EventSource::new(*address, "/kv?prefix=a%2F&limit=10")).collect();
    for source in &mut sources {
        assert!(source.next().is_some());
    }
    for (path, is_seen) in [("/kv/b", false), ("/kv/a%2F1", true), ("/kv/a0", false), ("/kv/a%2F2", true)] {
        let put = cluster.client(1).put(path, b"x").expect("an answer");
        assert!(put.is_success(), "{put}");
        if is_seen {
            for source in &mut sources {
                let (_, data) = source.next().expect("an event");
                assert!(data.contains(path.trim_start_matches("/kv/")) || data.contains("a/"), "{path}: {data}");
            }
        }
    }
}
