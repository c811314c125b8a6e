//! Custom modules, both well-behaved and hostile.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::http::Outcome;
use raftlet_tests::process::run;
use raftlet_tests::{Client, Cluster, paths, seed, wait};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

const TIMEOUT: Duration = raftlet_tests::wait::LONG;

fn with_module(nodes: u64, name: &str) -> Cluster {
    Cluster::start_with(nodes, Options { module: Some(paths::guest(name)), ..Options::long_timeouts() })
}

#[test]
fn the_counter_example_is_hosted_and_keeps_its_state() {
    const CLIENTS: u64 = 6;
    const ADDITIONS: u64 = 40;
    let mut rng = seed::rng("the_counter_example");
    let mut cluster = with_module(3, "counter");
    let module = cluster.statuses()[0].modules.clone();
    assert_eq!(module[0].name, "counter");
    let steps: Vec<u64> = (0..CLIENTS).map(|_| rng.u64(1..100)).collect();
    std::thread::scope(|scope| {
        for (number, step) in (0..).zip(&steps) {
            let mut client = cluster.client(1 + number % 3);
            scope.spawn(move || {
                for _ in 0..ADDITIONS {
                    let added = client.request("POST", "/counter/shared", &[], step.to_string().as_bytes());
                    let added = added.expect("an answer");
                    assert_eq!(added.status, 200, "{added}");
                }
            });
        }
    });
    let total = (steps.iter().sum::<u64>() * ADDITIONS).to_string();
    cluster.wait_converged();
    for node in cluster.ids() {
        let read = cluster.client(node).get("/counter/shared").expect("an answer");
        assert_eq!(String::from_utf8_lossy(&read.body).trim(), total, "node {node}");
    }
    cluster.kill_all();
    cluster.restart_all();
    let read = cluster.client(2).get("/counter/shared").expect("an answer");
    assert_eq!(String::from_utf8_lossy(&read.body).trim(), total, "after a restart without --module");
    assert_eq!(cluster.status(2).map(|s| s.modules), Some(module));
}

#[test]
fn mismatched_module_is_rejected_at_startup() {
    let mut cluster = Cluster::start(3);
    let put = cluster.client(1).put("/kv/a", b"kept").expect("an answer");
    assert!(put.is_success(), "{put}");
    let before = cluster.status(1).map(|s| s.modules);
    let own = Path::new(env!("CARGO_MANIFEST_DIR")).join("../host/modules/kv.wasm");
    let other = paths::guest("counter");
    for (id, module, is_right) in [(1, &other, false), (2, &other, false), (3, &own, true)] {
        assert!(cluster.terminate(id).success());
        let module = vec!["--module".into(), module.into()];
        cluster.restart_with_args(id, &[cluster.arguments(id, false), module].concat());
        if !is_right {
            assert!(!cluster.wait_exit(id).success());
            assert!(cluster.log(id).contains("raftlet module deploy"), "{}", cluster.log(id));
            cluster.restart(id);
        }
        cluster.wait_ready(id);
    }
    cluster.wait_converged();
    for id in cluster.ids() {
        assert_eq!(cluster.status(id).map(|s| s.modules), before);
        assert_eq!(cluster.client(id).get("/kv/a").expect("an answer").body, b"kept");
    }
}

#[test]
fn a_module_counts_keys_and_reads_heads_of_values() {
    let cluster = with_module(1, "ranges");
    let request = |method: &str, path: &str, body: &[u8]| {
        let reply = cluster.client(1).request(method, path, &[], body).expect("an answer");
        assert_eq!(reply.status, 200, "{reply}");
        String::from_utf8_lossy(&reply.body).trim().to_owned()
    };
    // Each command counts its own write.
    for (number, key) in ["a1", "a2", "a3", "a4", "b"].into_iter().enumerate() {
        assert_eq!(request("PUT", &format!("/{key}"), key.repeat(100).as_bytes()), (number + 1).to_string());
    }
    assert_eq!(request("PUT", "/b", b""), "5");
    for (prefix, count) in [("a", "4"), ("b", "1"), ("c", "0"), ("", "5")] {
        assert_eq!(request("GET", &format!("/count/{prefix}"), b""), count);
    }
    assert_eq!(request("GET", "/heads/a", b""), "a1=a1a a2=a2a a3=a3a");
    assert_eq!(request("GET", "/heads/b", b""), "b=");
    assert_eq!(request("GET", "/heads/c", b""), "");
    assert_eq!(request("DELETE", "/a", b""), "1");
}

#[test]
fn module_check_describes_module() {
    for name in ["kv", "counter"] {
        let check = run(&["module".into(), "check".into(), paths::guest(name).into_os_string()], TIMEOUT);
        assert!(check.status.success(), "{check:?}");
        for word in [name, "store", "apply", "query"] {
            assert!(check.stdout.contains(word), "no {word:?}: {}", check.stdout);
        }
    }
}

/// Commands that trap, burn all fuel, exhaust the stack or the memory, or break the contract for their whole batch.
/// Without `count-short`: in one batch with `count-wrong`, one reply too few and one too many make the right number.
const HOSTILE: [&str; 8] = ["trap", "panic", "loop", "recurse", "alloc", "count-wrong", "garbage", "begin-wrong"];

#[test]
fn hostile_commands_do_not_affect_other_commands() {
    const CLIENTS: u64 = 12;
    const ROUNDS: u64 = 12;
    let mut rng = seed::rng("hostile_commands");
    let cluster = with_module(3, "hostile");
    cluster.leader();
    let terms_before: Vec<u64> = cluster.statuses().iter().map(|s| s.term).collect();
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let (mut client, mut rng) = (cluster.client(1 + number % 3), rng.fork());
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    if rng.u8(0..3) == 0 {
                        send_hostile_command(&mut client, rng.choice(HOSTILE).expect("there are some"));
                    }
                    write_with_retries(&mut client, &format!("{number}-{round}"));
                }
            });
        }
    });
    send_hostile_command(&mut cluster.client(1), "count-short");
    cluster.wait_converged();
    for (node, number) in cluster.ids().flat_map(|node| (0..CLIENTS).map(move |number| (node, number))) {
        let mut client = cluster.client(node);
        for round in 0..ROUNDS {
            let key = format!("{number}-{round}");
            let read = client.get(&format!("/get/{key}")).expect("an answer");
            assert_eq!(String::from_utf8_lossy(&read.body), key, "node {node}: {read}");
        }
    }
    for undone in ["trap", "panic", "loop"] {
        let read = cluster.client(2).get(&format!("/get/{undone}")).expect("an answer");
        assert_eq!(read.status, 404, "what /{undone} wrote before its end must be dropped: {read}");
    }
    let failed = |_| cluster.client(1).get("/trap").expect("an answer").json()["id"].to_string();
    let ids: BTreeSet<String> = (0..3).map(failed).collect();
    assert_eq!(ids.len(), 3, "each query that fails has an id of its own: {ids:?}");
    for id in ids {
        cluster.wait_for_log(1, 0, id.trim_matches('"'));
    }
    let terms: Vec<u64> = cluster.statuses().iter().map(|s| s.term).collect();
    assert_eq!(terms, terms_before, "hostile commands caused an election");
}

/// A command that must get its own error response.
fn send_hostile_command(client: &mut Client, name: &str) {
    let reply = client.request("POST", &format!("/{name}"), &[], b"").expect("an answer");
    assert_eq!(reply.problem_outcome(), Some(Outcome::Rejected), "{name}: {reply}");
    // 503: the batch's fuel was used up by others before it.
    assert!(matches!(reply.status, 500 | 503), "{name}: {reply}");
}

/// Writes in the same batches. They may fail only if their batch ran out of fuel, and are then retried.
fn write_with_retries(client: &mut Client, key: &str) {
    const TRIES: usize = 200;
    for _ in 0..TRIES {
        let reply = client.put(&format!("/put/{key}"), key.as_bytes()).expect("an answer");
        if reply.is_success() {
            return;
        }
        assert_eq!((reply.status, reply.problem_outcome()), (503, Some(Outcome::Rejected)), "{key}: {reply}");
    }
    panic!("{key} was refused {TRIES} times");
}

#[test]
fn hostile_queries_get_errors() {
    let cluster = with_module(3, "hostile");
    cluster.leader();
    let term = cluster.status(1).map(|s| s.term);
    std::thread::scope(|scope| {
        for (node, name) in cluster.ids().flat_map(|node| HOSTILE.into_iter().chain(["write"]).map(move |n| (node, n)))
        {
            let mut client = cluster.client(node);
            scope.spawn(move || {
                let reply = client.get(&format!("/{name}")).expect("an answer");
                assert!(reply.status >= 500 && reply.problem_outcome().is_some(), "{name} on node {node}: {reply}");
            });
        }
    });
    for node in cluster.ids() {
        write_with_retries(&mut cluster.client(node), "after");
        assert_eq!(cluster.client(node).get("/get/after").expect("an answer").body, b"after");
        assert_eq!(cluster.client(node).get("/get/write").expect("an answer").status, 404);
    }
    cluster.wait_converged();
    assert_eq!(cluster.status(1).map(|s| s.term), term, "hostile queries caused an election");
}

#[test]
fn clients_leave_file_descriptors_for_modules_and_operators() {
    const LIMIT: u64 = 674;
    /// What the node doesn't reserve for itself.
    const SHARED: usize = 350;
    let mut options = Options::long_timeouts();
    options.args.push("--admin-listen=127.0.0.1:0".into());
    let cluster = Cluster::start_with(1, options);
    for name in ["counter", "counter2", "hostile", "later", "ranges", "watch"] {
        cluster.cli(&["module", "deploy", &paths::guest(name).display().to_string(), "--at", &format!("/{name}")]);
    }
    let status = cluster.client(1).get("/_/status").expect("a status").json();
    let (pid, admin) = (cluster.pid(1), status["admin_address"].as_str().expect("an admin listener").to_owned());
    let limit = Rlimit { current: Some(LIMIT), maximum: Some(LIMIT) };
    prlimit(Pid::from_raw(pid as i32), Resource::Nofile, limit).expect("the limit can be lowered");
    let count = |kind: &str| {
        let open = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("the node runs").flatten();
        open.filter(|file| file.path().read_link().is_ok_and(|target| target.to_string_lossy().contains(kind))).count()
    };
    let (own_sockets, images) = (count("socket:"), count("memfd:"));
    assert!(images >= 7, "each module holds a descriptor");

    let clients: Vec<_> = (0..SHARED).map(|_| TcpStream::connect(cluster.address(1)).expect("it is queued")).collect();
    let used = || count("socket:") - own_sockets + images;
    wait::until("the clients have their share", TIMEOUT, || (used() + 2 >= SHARED).then_some(()));
    let file = cluster.directory().join("all.snapshot");
    let saved = run(&["snapshot", "save", &file.display().to_string(), "--admin", &admin], TIMEOUT);
    assert!(saved.status.success(), "{saved:?}");
    assert!(used() <= SHARED + 2, "{} descriptors, of which {images} are for modules", used());
    drop(clients);
}
