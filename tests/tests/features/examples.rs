//! The examples on real clusters, and the CLI commands that a module's author uses.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::http::{Client, Response};
use raftlet_tests::idempotency::retry_json;
use raftlet_tests::process::{Finished, run, run_binary};
use raftlet_tests::{Cluster, paths, prerequisites, seed, wait};
use serde_json::{Value, json};

const COMMAND_TIMEOUT: Duration = wait::LONG;
const RESPONSE_TIMEOUT: Duration = wait::LONG;
const JSON: (&str, &str) = ("content-type", "application/json");

fn with_example(name: &str) -> Cluster {
    let args = ["--admin-listen", "127.0.0.1:0"].map(Into::into).into();
    Cluster::start_with(3, Options { module: Some(paths::guest(name)), args, ..Options::default() })
}

fn example(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").join(file)
}

/// Sends a command to each node in turn until one responds.
fn send(cluster: &Cluster, first: usize, key: &str, method: &str, path: &str, body: &Value) -> Response {
    retry_json(&cluster.addresses(), first, method, path, key, body)
}

fn get(cluster: &Cluster, node: u64, path: &str) -> Value {
    let response = cluster.client(node).get(path).expect("an answer");
    assert_eq!(response.status, 200, "{response}");
    response.json()
}

#[test]
fn no_money_appears_or_vanishes_while_nodes_are_killed() {
    const CLIENTS: usize = 8;
    const ACCOUNTS: [&str; 5] = ["world", "ann", "bob", "eve", "joe"];
    const KILLS: usize = 4;
    const PACE: Duration = Duration::from_millis(10);
    let mut rng = seed::rng("no_money_appears_or_vanishes");
    let mut cluster = with_example("ledger");
    let stop = AtomicBool::new(false);
    let mut balances = [0_i64; ACCOUNTS.len()];
    let clients: Vec<_> = (0..CLIENTS).map(|_| rng.fork()).collect();
    // Clients keep their own list of addresses: the cluster is changed meanwhile.
    let addresses = cluster.addresses();
    std::thread::scope(|scope| {
        let _stop = wait::Stop(&stop);
        let clients: Vec<_> = clients
            .into_iter()
            .enumerate()
            .map(|(number, mut rng)| {
                let (addresses, stop) = (&addresses, &stop);
                scope.spawn(move || {
                    let mut done = Vec::new();
                    while !stop.load(Relaxed) {
                        let (from, to) = (rng.usize(..ACCOUNTS.len()), rng.usize(..ACCOUNTS.len()));
                        let amount = rng.u32(1..100);
                        let order = json!({ "from": ACCOUNTS[from], "to": ACCOUNTS[to], "amount": amount }).to_string();
                        let key = format!("{number}-{}", rng.u64(..));
                        let mut node = number;
                        let response = wait::until("an answer", RESPONSE_TIMEOUT, || {
                            node += 1;
                            let address = addresses[node % addresses.len()];
                            let mut client = Client::new(address).response_timeout(Duration::from_secs(5));
                            let headers = [JSON, ("idempotency-key", key.as_str())];
                            let response = client.request("POST", "/transfers", &headers, order.as_bytes()).ok()?;
                            (!matches!(response.status, 502..=504)).then_some(response)
                        });
                        match response.status {
                            201 => done.push((from, to, i64::from(amount))),
                            400 | 409 => {}
                            _ => panic!("{response}"),
                        }
                        std::thread::sleep(PACE);
                    }
                    done
                })
            })
            .collect();
        for _ in 0..KILLS {
            let victim = rng.u64(1..=3);
            cluster.kill(victim);
            std::thread::sleep(Duration::from_millis(rng.u64(50..500)));
            cluster.restart(victim);
            cluster.wait_ready(victim);
        }
        stop.store(true, Relaxed);
        for (from, to, amount) in clients.into_iter().flat_map(|client| client.join().expect("a client")) {
            balances[from] -= amount;
            balances[to] += amount;
        }
    });
    assert!(balances[1..].iter().any(|balance| *balance > 0), "nothing was transferred");
    cluster.wait_converged();
    for node in cluster.ids() {
        let found = ACCOUNTS.map(|name| {
            let account = cluster.client(node).get(&format!("/accounts/{name}")).expect("an answer");
            if account.status == 404 { 0 } else { account.json()["balance"].as_i64().expect("a number") }
        });
        assert_eq!(found, balances, "node {node}");
        assert_eq!(found.iter().sum::<i64>(), 0);
    }
}

#[test]
fn seats_upgrade_keeps_existing_data() {
    const SEATS: u32 = 20;
    let cluster = with_example("seats");
    send(&cluster, 0, "event", "POST", "/events", &json!({ "name": "concert", "seats": SEATS }));
    for number in 1..=10_u32 {
        let place = format!("/events/concert/seats/{number}?customer=ann");
        assert_eq!(send(&cluster, number as usize, &format!("h{number}"), "POST", &place, &Value::Null).status, 200);
        if number <= 4 {
            assert_eq!(send(&cluster, 0, &format!("c{number}"), "PUT", &place, &Value::Null).status, 200);
        }
    }
    let status = get(&cluster, 1, "/_/status");
    let admin = status["admin_address"].as_str().expect("an admin listener");
    let new = paths::guest("seats2");
    let deployed = run(&["module", "deploy", new.to_str().expect("text"), "--admin", admin], COMMAND_TIMEOUT);
    assert!(deployed.status.success(), "{}", deployed.stderr);
    for node in cluster.ids() {
        let report = json!({ "free": 10, "held": 6, "sold": 4, "income": 0 });
        assert_eq!(get(&cluster, node, "/events/concert"), report, "node {node}");
    }
}

/// A JavaScript module with Hono's router has the same guarantees.
#[test]
fn javascript_service_replicates_and_survives_restart() {
    prerequisites::require(&[prerequisites::NODE]);
    let mut cluster = with_example("todo-js");
    let page = cluster.client(1).get("/").expect("an answer");
    assert!(String::from_utf8_lossy(&page.body).contains("<title>To do</title>"), "{page}");
    let texts = ["milk", "bread", "salt"];
    for (node, text) in texts.into_iter().enumerate() {
        let added = send(&cluster, node, text, "POST", "/lists/ann", &json!({ "text": text }));
        assert_eq!(added.status, 201, "{added}");
    }
    assert_eq!(send(&cluster, 0, "none", "POST", "/lists/ann", &json!({})).status, 400);
    cluster.wait_converged();
    cluster.kill_all();
    cluster.restart_all();
    for node in cluster.ids() {
        let list = get(&cluster, node, "/lists/ann");
        let found: Vec<&str> =
            list.as_array().expect("a list").iter().filter_map(|item| item["text"].as_str()).collect();
        assert_eq!(found, texts, "node {node}");
    }
}

/// A metric that no node exports would never show any data.
#[test]
fn the_dashboard_and_the_alerts_use_metrics_that_exist() {
    let cluster = Cluster::start(1);
    assert!(cluster.client(1).put("/kv/a", b"x").expect("an answer").is_success());
    let metrics = cluster.client(1).get("/_/metrics").expect("an answer");
    let metrics = String::from_utf8(metrics.body).expect("text");
    let known: BTreeSet<&str> = metrics
        .lines()
        .filter_map(|line| line.split(['{', ' ']).next().filter(|name| !name.starts_with('#')))
        // A single node has no samples of these.
        .chain(include_str!("../../../docs/reference/metrics.md").split('`').filter(|name| name.contains("_peer_")))
        .collect();
    for file in ["monitoring/alerts.yml", "monitoring/dashboard.json"] {
        let text = fs::read_to_string(example(file)).expect("a file");
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let referenced: BTreeSet<&str> = words.filter(|word| word.starts_with("raftlet_")).collect();
        assert!(referenced.len() > 5 && referenced.is_subset(&known), "{file}: {:?}", referenced.difference(&known));
    }
}

#[test]
fn the_alerts_fire_only_when_they_should() {
    prerequisites::require(&[prerequisites::PROMETHEUS]);
    let test = example("monitoring/alerts-test.yml");
    let command = ["test", "rules", test.to_str().expect("text")];
    let done = run_binary(Path::new("promtool"), &command, COMMAND_TIMEOUT);
    assert!(done.status.success(), "{}{}", done.stdout, done.stderr);
}

fn module_test(module: &str, script: &Path, more: &[&str]) -> Finished {
    let (module, script) = (paths::guest(module), script.to_str().expect("text"));
    run(&[&["module", "test", module.to_str().expect("text"), script], more].concat(), COMMAND_TIMEOUT)
}

#[test]
fn module_test_compares_with_recorded_responses() {
    let recorded = module_test("seats", &example("seats/requests.http"), &[]);
    assert!(recorded.status.success(), "{}", recorded.stderr);
    let directory = tempfile::tempdir().expect("a directory");
    let script = directory.path().join("requests.http");
    fs::write(&script, "POST /counter/a\n\n2\n\n###\nGET /counter/a\n").expect("written");
    assert!(module_test("counter", &script, &["--bless"]).status.success());
    assert!(module_test("counter", &script, &[]).stdout.contains("2 requests"));
    fs::write(&script, "POST /counter/a\n\n3\n\n###\nGET /counter/a\n").expect("written");
    let other = module_test("counter", &script, &[]);
    assert!(!other.status.success() && other.stderr.contains("- 2\n  + 3"), "{other:?}");
}

#[test]
fn module_test_detects_state_outside_the_store() {
    let directory = tempfile::tempdir().expect("a directory");
    let script = directory.path().join("requests.http");
    fs::write(&script, "POST /static\n###\nPOST /static\n").expect("written");
    let found = module_test("hostile", &script, &[]);
    assert!(!found.status.success() && found.stderr.contains("in one batch"), "{found:?}");
}

#[test]
fn module_test_takes_settings_and_lets_a_module_finish_its_batches() {
    let directory = tempfile::tempdir().expect("a directory");
    let script = directory.path().join("requests.http");
    fs::write(directory.path().join("one.txt"), "one").expect("written");
    fs::write(&script, "PUT /kv/a\n\n< one.txt\n###\nPUT /kv/b\n\ntwo\n###\nGET /kv/a\n").expect("written");
    let written = module_test("kv", &script, &[]);
    assert!(written.status.success(), "{written:?}");
    let recorded = directory.path().join("requests.http.answers");
    let responses = fs::read_to_string(&recorded).expect("recorded");
    assert!(responses.ends_with("\n\none\n\n"), "{responses}");
    fs::write(&recorded, responses.replace('\n', "\r\n")).expect("written");
    assert!(module_test("kv", &script, &[]).status.success());
    fs::write(
        &script,
        "GET /setting/colour\n###\nGET /caller\nraftlet-caller: ann\n###\nGET /groups\nraftlet-groups: refunds,staff\n",
    )
    .expect("written");
    let set = module_test("counter2", &script, &["--bless", "--set", "colour=red"]);
    assert!(set.status.success(), "{set:?}");
    let responses = fs::read_to_string(&recorded).expect("recorded");
    assert!(
        responses.contains("red") && responses.contains("ann") && responses.contains("refunds staff"),
        "{responses}"
    );
}
