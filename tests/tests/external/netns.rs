//! Nodes on separate machines, simulated with network namespaces (`tests/src/netns.rs`).
//!
//! The first test replaces, adds and removes members under the load of 50 clients. The history of 8 clients is checked for
//! linearizability; the others use the client library, and none of their writes may fail. The second test runs the commands of
//! `docs/operations/running.md` as printed.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use raftlet_client::Client as RaftletClient;
use raftlet_tests::checker::{CheckResult, check};
use raftlet_tests::netns::{Lan, Machine};
use raftlet_tests::process::Process;
use raftlet_tests::workload::{Workload, WorkloadConfig, keys, prefix};
use raftlet_tests::{Client, node, prerequisites, seed, wait};
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

const CHECKED_CLIENTS: u32 = 8;
const LIBRARY_CLIENTS: u32 = 42;
const TIMEOUT: Duration = wait::LONG;
const OPERATIONS: u64 = 500;

/// Starts a node on this machine, on the usual ports.
fn start(machine: &Machine, directory: &Path, name: &str, more: &[&str]) -> Process {
    let mut arguments = node::command_line(&directory.join(name), machine.at(8080), machine.at(9080));
    arguments.extend(["--insecure".into(), format!("--admin-listen={}", machine.at(7080)).into()]);
    arguments.extend(more.iter().map(Into::into));
    let mut node = Process::start_on(machine, name, directory, &arguments);
    let healthy = wait::poll(TIMEOUT, || {
        let response = Client::new(machine.at(8080)).get("/_/health").ok();
        (node.exited().is_some() || response.is_some_and(|response| response.status == 200)).then_some(())
    });
    assert!(healthy.is_some() && node.exited().is_none(), "{name}: {}", node.stderr());
    node
}

/// `raftlet node ...`, typed on the first machine.
#[track_caller]
fn node(first: &Machine, command: &[&str]) -> String {
    let directory = tempfile::tempdir().expect("a directory");
    let admin = first.at(7080).to_string();
    let arguments = [&["node"], command, &["--admin", &admin]].concat();
    let arguments: Vec<OsString> = arguments.iter().map(Into::into).collect();
    let mut process = Process::start_on(first, "command", directory.path(), &arguments);
    assert!(process.wait(TIMEOUT).success(), "{}", process.stderr());
    process.stdout()
}

#[track_caller]
fn wait_voters(first: &Machine, expected: &[u64]) {
    wait::until(&format!("{expected:?} vote"), TIMEOUT, || {
        let list: Value = serde_json::from_str(&node(first, &["list", "--json"])).expect("JSON");
        let votes = |member: &&Value| member["state"] == "voter" || member["state"] == "leader";
        let voters = list.as_array().expect("a list").iter().filter(votes).map(|member| member["id"].as_u64().unwrap());
        voters.eq(expected.iter().copied()).then_some(())
    });
}

#[test]
fn replace_add_and_remove_members_under_load() {
    let lan = match Lan::new() {
        Ok(lan) => lan,
        Err(e) => return prerequisites::skip(&format!("this user can't create network namespaces: {e}")),
    };
    let mut rng = seed::rng("machines");
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    let machines: Vec<Machine> = (1..=5).map(|number| lan.machine(number)).collect();
    let peers: Vec<String> = (0..3).map(|at| format!("{}={}", at + 1, machines[at].at(9080))).collect();
    let peers = peers.join(",");
    let mut nodes: Vec<Process> = (1..=3)
        .map(|id| {
            let (name, id) = (format!("node-{id}"), id.to_string());
            let more = [&["--id", &id, "--peers", &peers][..], if id == "1" { &["--bootstrap"] } else { &[] }].concat();
            start(&machines[id.parse::<usize>().unwrap() - 1], directory, &name, &more)
        })
        .collect();
    wait_voters(&machines[0], &[1, 2, 3]);

    let config = WorkloadConfig { clients: CHECKED_CLIENTS, retries: true, stale: false };
    let clients: Vec<_> = machines[..3].iter().map(|machine| machine.at(8080)).collect();
    let runtime = Runtime::new().expect("a runtime");
    let library = RaftletClient::builder(clients.iter().map(|address| format!("http://{address}")));
    let library = runtime
        .block_on(async { library.idempotency_keys(true).deadline(wait::blocking()).build() })
        .expect("addresses");
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for writer in 0..LIBRARY_CLIENTS {
        let (library, stop) = (library.clone(), stop.clone());
        let write = async move {
            let mut written = 0_u64;
            while !stop.load(Relaxed) {
                let reply = library.put(&format!("/kv/w{writer}.{written}"), "x").await.expect("no write fails");
                assert_eq!(reply.status(), 201);
                written += 1;
            }
            written
        };
        writers.spawn_on(write, runtime.handle());
    }
    let load = Workload::on(clients, config, &mut rng);
    load.wait_for_more(OPERATIONS, TIMEOUT);
    let join = |printed: String| printed.split_whitespace().last().expect("an invitation").to_owned();

    nodes[2].kill();
    fs::remove_dir_all(directory.join("node-3")).expect("its directory");
    let invitation = join(node(&machines[0], &["replace", "3"]));
    nodes[2] = start(&machines[2], directory, "node-3", &["--join", &invitation]);
    wait_voters(&machines[0], &[1, 2, 4]);
    load.wait_for_more(OPERATIONS, TIMEOUT);

    for (machine, name) in machines[3..].iter().zip(["node-4", "node-5"]) {
        nodes.push(start(machine, directory, name, &["--join", &join(node(&machines[0], &["invite"]))]));
    }
    wait_voters(&machines[0], &[1, 2, 4, 5, 6]);
    load.wait_for_more(OPERATIONS, TIMEOUT);

    ["5", "6"].iter().for_each(|id| drop(node(&machines[0], &["remove", id])));
    wait_voters(&machines[0], &[1, 2, 4]);
    load.wait_for_more(OPERATIONS, TIMEOUT);

    stop.store(true, Relaxed);
    let written: u64 = runtime.block_on(writers.join_all()).into_iter().sum();
    let (history, generations) = load.stop();
    for generation in 0..generations {
        let in_generation = |key: &str| key.starts_with(&prefix(generation));
        let part: Vec<_> = history.iter().filter(|operation| in_generation(operation.action.key())).cloned().collect();
        let (result, _) = check(&part, &keys(generation));
        assert!(matches!(result, CheckResult::Linearizable), "{result:?}");
    }
    println!("{} operations are linearizable, and {written} writes beside them succeeded", history.len());
}

/// The code blocks of a section of `docs/operations/running.md`, in their order.
fn code_blocks(section: &str) -> Vec<String> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/operations/running.md");
    let page = fs::read_to_string(page).expect("the page can be read");
    let (_, section) = page.split_once(&format!("\n## {section}\n")).expect("the section is there");
    let section = section.split("\n## ").next().expect("a first part");
    section.split("```sh\n").skip(1).map(|block| block.split("```").next().expect("its code").to_owned()).collect()
}

/// Like a reader, the test substitutes only addresses, the data directory and the invitation.
#[test]
fn documented_cluster_setup_works() {
    prerequisites::require(&[prerequisites::CURL]);
    let lan = match Lan::new() {
        Ok(lan) => lan,
        Err(e) => return prerequisites::skip(&format!("this user can't create network namespaces: {e}")),
    };
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    let machines: Vec<Machine> = (1..=3).map(|number| lan.machine(number)).collect();
    let run_shell_on = |number: usize, name: &str, lines: &str| {
        let own = directory.join(format!("machine-{number}"));
        let lines = lines.replace("10.0.0.", "10.77.0.").replace("/var/lib/raftlet", own.to_str().expect("a path"));
        Process::run_shell_on(&machines[number - 1], name, directory, &lines)
    };
    let start = |number: usize, lines: &str| {
        let mut node = run_shell_on(number, &format!("node-{number}"), &format!("exec {lines}"));
        let ready = || (node.exited().is_some() || node.stderr().contains("this node is ready")).then_some(());
        assert!(wait::poll(TIMEOUT, ready).is_some() && node.exited().is_none(), "{}", node.stderr());
        node
    };
    let first = |name: &str, lines: &str| {
        let mut shell = run_shell_on(1, name, lines);
        assert!(shell.wait(TIMEOUT).success(), "{lines}\n{}", shell.stderr());
        shell.stdout()
    };

    let blocks = code_blocks("Start a three-node cluster");
    let [bootstrap, invite, join, write] = &blocks[..] else { panic!("the steps have changed: {blocks:#?}") };
    let mut nodes = vec![start(1, bootstrap)];
    for number in [2, 3] {
        let printed = first(&format!("invite-{number}"), invite);
        let invitation = printed.split_whitespace().last().expect("an invitation");
        let join = join.replace("10.0.0.2", &format!("10.0.0.{number}")).replace("INVITATION", invitation);
        nodes.push(start(number, &join));
    }
    let written = first("write", write);
    assert!(written.contains("voter") && written.ends_with("hello"), "{written}");

    // The first machine's disk is lost, and its service restarts with the same command line.
    nodes[0].kill();
    fs::remove_dir_all(directory.join("machine-1")).expect("its directory");
    let again = run_shell_on(1, "node-1-again", &format!("exec {bootstrap}"));
    let is_rejected = || again.stderr().contains("`raftlet node replace 1`").then_some(());
    assert!(wait::poll(TIMEOUT, is_rejected).is_some(), "{}", again.stderr());
    assert!(!again.stderr().contains("this node is ready"), "it has bootstrapped a second cluster");
}
