//! Workers in Rust and JavaScript take the tasks of the `calls` module and call an external provider.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;

use fastrand::Rng;
use parking_lot::Mutex;
use raftlet_client::{Client, Error, Task};
use raftlet_tests::cluster::Options;
use raftlet_tests::idempotency::retry_json;
use raftlet_tests::process::{Process, Signal, run};
use raftlet_tests::{Cluster, paths, prerequisites, seed, wait};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::Notify;

/// When the provider makes the charge.
const FAILURES_MAX: u32 = 3;

/// A provider of payments. It fails half of the time, before or after it has charged.
#[derive(Clone)]
struct Provider {
    address: SocketAddr,
    seen: Arc<Mutex<ProviderState>>,
}

struct ProviderState {
    rng: Rng,
    /// By idempotency key.
    charges: BTreeMap<String, Charge>,
}

#[derive(Clone, Default)]
struct Charge {
    order: String,
    failures: u32,
    is_charged: bool,
}

enum ChargeResult {
    Charged,
    Declined,
    /// Charged, but the response arrives after the worker has given up.
    Late,
}

impl Provider {
    fn start(rng: Rng) -> Provider {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("it is bound");
        let provider =
            Provider { address, seen: Arc::new(Mutex::new(ProviderState { rng, charges: BTreeMap::new() })) };
        let own = provider.clone();
        std::thread::spawn(move || {
            for socket in listener.incoming().map_while(Result::ok) {
                let provider = own.clone();
                // A client that was killed breaks off.
                std::thread::spawn(move || drop(provider.respond(&socket)));
            }
        });
        provider
    }

    fn charges(&self) -> Vec<Charge> {
        self.seen.lock().charges.values().cloned().collect()
    }

    fn respond(&self, mut socket: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(socket);
        let (mut length, mut key, mut line) = (0, String::new(), String::new());
        while reader.read_line(&mut line)? > 2 {
            let (name, value) = line.trim().split_once(": ").unwrap_or_default();
            match name.to_ascii_lowercase().as_str() {
                "content-length" => length = value.parse().unwrap_or(0),
                "idempotency-key" => value.clone_into(&mut key),
                _ => {}
            }
            line.clear();
        }
        if key.is_empty() {
            // It was opened for a worker that is gone.
            return Ok(());
        }
        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        let status = match self.charge(key, &String::from_utf8_lossy(&body)) {
            ChargeResult::Charged => "200 OK",
            ChargeResult::Declined => "500 Not Now",
            ChargeResult::Late => {
                drop(reader.read_to_end(&mut Vec::new()));
                "200 OK"
            }
        };
        write!(socket, "HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
    }

    fn charge(&self, key: String, order: &str) -> ChargeResult {
        let mut seen = self.seen.lock();
        let ProviderState { rng, charges } = &mut *seen;
        let charge = charges.entry(key).or_default();
        order.clone_into(&mut charge.order);
        let result = match rng.u8(0..4) {
            0 if charge.failures < FAILURES_MAX => ChargeResult::Declined,
            1 if charge.failures < FAILURES_MAX => ChargeResult::Late,
            _ => ChargeResult::Charged,
        };
        charge.failures += u32::from(!matches!(result, ChargeResult::Charged));
        charge.is_charged |= !matches!(result, ChargeResult::Declined);
        result
    }
}

/// A cluster with the module `calls`, and a token for workers.
struct Fixture {
    cluster: Cluster,
    token: String,
}

impl Fixture {
    fn start() -> Fixture {
        let args = vec!["--admin-listen=127.0.0.1:0".into()];
        let cluster =
            Cluster::start_with(3, Options { module: Some(paths::guest("calls")), args, ..Options::default() });
        let dir = cluster.data(1);
        let create = ["token", "create", "--name", "worker", "--role", "write", "--path", "/calls", "--dir"];
        let made = run(&[&create[..], &[dir.to_str().expect("text")]].concat(), wait::LONG);
        assert!(made.status.success(), "{made:?}");
        Fixture { token: made.stdout.trim().into(), cluster }
    }

    /// `name`: also that of its output.
    fn worker(&self, name: &str, is_js: bool) -> Process {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("guests/calls/worker.mjs");
        let binary = if is_js { "node" } else { env!("CARGO_BIN_EXE_cron_worker") };
        let urls = self.cluster.addresses().into_iter().map(|address| format!("http://{address}").into());
        let args: Vec<OsString> = is_js.then(|| script.into()).into_iter().chain(urls).collect();
        let token = [("RAFTLET_TOKEN".into(), self.token.clone())];
        Process::start_binary(Path::new(binary), name, self.cluster.directory(), &args, &token, Signal::KILL)
    }

    fn send(&self, line: &str, body: &Value) {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let response =
            retry_json(&self.cluster.addresses(), 0, method, path, &format!("{:x}", fastrand::u128(..)), body);
        assert!(response.is_success(), "{line}: {response}");
    }

    /// None: this node doesn't know now.
    fn get(&self, path: &str) -> Option<Value> {
        let token = format!("Bearer {}", self.token);
        let headers: &[(&str, &str)] = if path.starts_with("/calls") { &[("authorization", &token)] } else { &[] };
        let node = self.cluster.follower();
        let response = self.cluster.client(node).request("GET", path, headers, b"").ok()?;
        (response.status == 200).then(|| response.json()["items"].take())
    }

    fn kill_leader(&mut self) {
        let leader = self.cluster.leader();
        self.cluster.kill(leader);
        self.cluster.leader();
        self.cluster.restart(leader);
        self.cluster.wait_ready(leader);
    }

    fn wait_until_no_calls(&self) {
        wait::until("no call is left", wait::LONG, || (self.get("/calls")? == json!([])).then_some(()));
        wait::until("an answer", wait::LONG, || {
            let failed = self.get("/calls/failed")?;
            assert_eq!(failed, json!([]));
            Some(())
        });
    }
}

#[test]
fn two_workers_share_tasks_and_each_is_reported_once() {
    prerequisites::require(&[prerequisites::NODE]);
    const ORDERS: usize = 200;
    let mut rng = seed::rng("two_workers_share_tasks");
    let mut fixture = Fixture::start();
    let provider = Provider::start(rng.fork());
    let mut workers = [fixture.worker("rust", false), fixture.worker("js", true)];
    std::thread::scope(|scope| {
        for part in 0..8 {
            let (fixture, provider) = (&fixture, &provider);
            scope.spawn(move || {
                for order in (part..ORDERS).step_by(8) {
                    // It is only triggered manually.
                    let job = json!({ "pattern": "0 0 29 2 *", "url": format!("http://{}/charges", provider.address), "body": order, "seconds": 2 });
                    fixture.send(&format!("PUT /jobs/{order}"), &job);
                    fixture.send(&format!("POST /jobs/{order}/run"), &Value::Null);
                }
            });
        }
    });
    wait::until("both have made calls", wait::LONG, || {
        workers.iter_mut().for_each(|worker| assert!(worker.exited().is_none(), "{}", worker.stderr()));
        workers.iter().all(|worker| !worker.stdout().is_empty()).then_some(())
    });
    let killed = rng.usize(0..2);
    workers[killed].kill();
    fixture.kill_leader();
    wait::until("all orders are paid", wait::LONG, || {
        fixture.get("/jobs?limit=1000")?.as_array()?.iter().all(|job| job["status"] == 200).then_some(())
    });
    fixture.wait_until_no_calls();
    let survivor = &mut workers[1 - killed];
    survivor.signal(Signal::TERM);
    assert!(survivor.wait(wait::LONG).success(), "{}", survivor.stderr());
    let jobs = wait::until("an answer", wait::LONG, || fixture.get("/jobs?limit=1000"));
    assert_eq!(jobs.as_array().map(Vec::len), Some(ORDERS));
    let twice: Vec<&Value> = jobs.as_array().expect("a list").iter().filter(|job| job["calls"] != 1).collect();
    assert!(twice.is_empty(), "not reported once: {twice:?}");
    let charges = provider.charges();
    let orders: BTreeSet<&str> = charges.iter().map(|charge| &*charge.order).collect();
    assert!(charges.iter().all(|charge| charge.is_charged), "it was reported as paid");
    assert_eq!((charges.len(), orders.len()), (ORDERS, ORDERS), "an order has one idempotency key");
    println!("{} troubles", charges.iter().map(|charge| charge.failures).sum::<u32>());
}

#[test]
fn cron_makes_each_call_while_leaders_and_workers_are_killed() {
    prerequisites::require(&[prerequisites::NODE]);
    let mut rng = seed::rng("cron_makes_each_call");
    let mut fixture = Fixture::start();
    let provider = Provider::start(rng.fork());
    let url = format!("http://{}/tick", provider.address);
    fixture.send("PUT /jobs/tick", &json!({ "pattern": "* * * * * *", "url": url, "body": "tick", "seconds": 2 }));
    for round in 0..3 {
        let mut worker = fixture.worker("worker", rng.bool());
        let seen = provider.charges().len();
        wait::until("more calls", wait::LONG, || (provider.charges().len() >= seen + 2).then_some(()));
        if rng.bool() {
            fixture.kill_leader();
        }
        if round < 2 {
            worker.kill();
            continue;
        }
        fixture.send("DELETE /jobs/tick", &Value::Null);
        fixture.wait_until_no_calls();
    }
    assert!(provider.charges().iter().all(|charge| charge.is_charged));
}

#[test]
fn a_stopping_worker_releases_its_tasks_and_a_panic_is_a_failure() {
    let fixture = Fixture::start();
    for name in ["panics", "hangs"] {
        fixture.send(&format!("PUT /jobs/{name}"), &json!({ "pattern": "0 0 29 2 *", "url": "http://localhost/" }));
        fixture.send(&format!("POST /jobs/{name}/run"), &Value::Null);
    }
    let urls: Vec<String> = fixture.cluster.addresses().iter().map(|address| format!("http://{address}")).collect();
    let runtime = Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let client = Client::builder(&urls).build().expect("a client");
        let rejected = client.work("/calls", 1, async |_: Task<Value>| Ok::<_, String>(200)).await;
        assert!(matches!(&rejected, Err(Error::Rejected(reason)) if reason.status == Some(401)), "{rejected:?}");
        let client = Client::builder(&urls).token(&fixture.token).build().expect("a client");
        let begun = Arc::new(Notify::new());
        let (hangs, stop) = (begun.clone(), begun.clone());
        let work = async move |task: Task<Value>| {
            assert!(task.data["job"] != "panics", "this one can't be done");
            hangs.notify_one();
            std::future::pending::<Result<u16, String>>().await
        };
        // It can be in a task of its own.
        let worker =
            tokio::spawn(
                async move { client.work_until("/calls", 2, work, async move { stop.notified().await }).await },
            );
        worker.await.expect("no panic gets out").expect("it was told to stop");
    });
    let calls = wait::until("an answer", wait::LONG, || fixture.get("/calls"));
    let of = |name: &str| {
        calls.as_array().expect("a list").iter().find(|call| call["data"]["job"] == name).expect("it is open")
    };
    assert!(of("panics")["error"].as_str().is_some_and(|error| error.contains("can't be done")), "{calls}");
    assert_eq!((&of("hangs")["claim"], &of("hangs")["attempts"]), (&Value::Null, &json!(1)), "{calls}");
}
