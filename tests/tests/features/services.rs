//! Tests the ready-to-use services in `examples/` while leaders are killed.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use raftlet_tests::cluster::Options;
use raftlet_tests::http::Response;
use raftlet_tests::idempotency::retry_json;
use raftlet_tests::{Cluster, paths, prerequisites, seed, wait};
use serde_json::{Value, json};

const TIMEOUT: Duration = wait::LONG;

fn start(module: &str) -> Cluster {
    Cluster::start_with(3, Options { module: Some(paths::guest(module)), ..Options::default() })
}

/// One of the cluster's clients, with idempotency keys of its own.
struct Caller {
    nodes: Vec<SocketAddr>,
    name: String,
    sent: AtomicU64,
}

impl Caller {
    fn new(cluster: &Cluster, name: &str) -> Caller {
        Caller { nodes: cluster.addresses(), name: name.into(), sent: AtomicU64::new(0) }
    }

    fn send(&self, line: &str, body: &Value) -> Response {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let number = self.sent.fetch_add(1, Relaxed);
        retry_json(&self.nodes, number as usize, method, path, &format!("{}-{number}", self.name), body)
    }
}

fn kill_leaders(cluster: &mut Cluster, times: usize) {
    for _ in 0..times {
        let leader = cluster.leader();
        cluster.kill(leader);
        cluster.leader();
        cluster.restart(leader);
        cluster.wait_ready(leader);
    }
}

#[test]
fn every_job_of_a_queue_is_done() {
    const JOBS: u64 = 200;
    let mut cluster = start("queue");
    let producer = Caller::new(&cluster, "producer");
    let workers: Vec<Caller> = (0..4).map(|number| Caller::new(&cluster, &format!("worker{number}"))).collect();
    let done = Mutex::new(BTreeMap::<u64, u32>::new());
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = wait::Stop(&stop);
        for worker in &workers {
            scope.spawn(|| {
                while !stop.load(Relaxed) {
                    let job = worker.send("POST /queues/mail?seconds=3", &Value::Null).json();
                    let Some(id) = job["id"].as_u64() else {
                        std::thread::sleep(Duration::from_millis(20));
                        continue;
                    };
                    // One in ten is forgotten, and comes back.
                    if id % 10 == 0 && job["attempt"] == 1 {
                        continue;
                    }
                    let response =
                        worker.send(&format!("DELETE /queues/mail/jobs/{id}?attempt={}", job["attempt"]), &Value::Null);
                    if response.status == 204 {
                        *done.lock().entry(job["job"].as_u64().expect("a number")).or_default() += 1;
                    }
                }
            });
        }
        for number in 0..JOBS {
            assert_eq!(producer.send("POST /queues/mail/jobs", &json!(number)).status, 201);
        }
        kill_leaders(&mut cluster, 3);
        wait::until("all jobs are done", TIMEOUT, || (done.lock().len() as u64 == JOBS).then_some(()));
    });
    assert!(done.lock().values().all(|times| *times == 1), "a job was done twice");
}

#[test]
fn a_lock_has_one_holder_and_its_tokens_grow() {
    const TURNS: usize = 60;
    let mut cluster = start("lock");
    let clients: Vec<Caller> = (0..4).map(|number| Caller::new(&cluster, &format!("client{number}"))).collect();
    // The protected resource, which rejects a fencing token that is lower than the last one.
    let turns = Mutex::new(Vec::<u64>::new());
    std::thread::scope(|scope| {
        for client in &clients {
            scope.spawn(|| {
                while turns.lock().len() < TURNS {
                    let before = turns.lock().iter().max().copied();
                    let locked = client.send(&format!("PUT /locks/one?seconds=2&holder={}", client.name), &Value::Null);
                    if locked.status != 200 {
                        std::thread::sleep(Duration::from_millis(5));
                        continue;
                    }
                    let token = locked.json()["token"].as_u64().expect("a token");
                    assert!(before.is_none_or(|before| before < token), "token {token} was granted after {before:?}");
                    turns.lock().push(token);
                    let newest = turns.lock().iter().max().copied();
                    // Too late, if somebody else has it by now.
                    let freed = client.send(&format!("DELETE /locks/one?token={token}"), &Value::Null);
                    assert!(matches!(freed.status, 204 | 404 | 409), "{freed}");
                    assert!(
                        freed.status != 204 || newest == Some(token),
                        "{token} and {newest:?} held the lock together"
                    );
                }
            });
        }
        kill_leaders(&mut cluster, 3);
    });
    let turns = turns.into_inner();
    assert_eq!(
        std::collections::BTreeSet::from_iter(&turns).len(),
        turns.len(),
        "a token was granted twice: {turns:?}"
    );
}

#[test]
fn a_rate_limit_is_exact_across_nodes() {
    const BURST: usize = 100;
    let mut cluster = start("limits");
    let clients: Vec<Caller> = (0..4).map(|number| Caller::new(&cluster, &format!("client{number}"))).collect();
    // Slow enough that nothing is added while the test runs.
    let limit = json!({ "per_minute": 1, "burst": BURST });
    assert_eq!(clients[0].send("PUT /limits/mail", &limit).status, 200);
    let granted = AtomicU64::new(0);
    let started = std::time::Instant::now();
    std::thread::scope(|scope| {
        for client in &clients {
            scope.spawn(|| {
                for _ in 0..BURST / 2 {
                    let response = client.send("POST /limits/mail/ann", &Value::Null);
                    assert!(matches!(response.status, 200 | 429), "{response}");
                    granted.fetch_add(u64::from(response.status == 200), Relaxed);
                }
            });
        }
        kill_leaders(&mut cluster, 2);
    });
    let added = started.elapsed().as_secs() / 60 + 1;
    let granted = granted.into_inner();
    assert!((BURST as u64..=BURST as u64 + added).contains(&granted), "{granted} were granted");
}

/// The called site, which records the idempotency keys.
fn site(keys: Arc<Mutex<Vec<String>>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("it is bound");
    std::thread::spawn(move || {
        for socket in listener.incoming().map_while(Result::ok) {
            let mut reader = BufReader::new(&socket);
            let (mut length, mut line) = (0, String::new());
            while reader.read_line(&mut line).is_ok_and(|bytes| bytes > 2) {
                let (name, value) = line.trim().split_once(": ").unwrap_or_default();
                match name.to_ascii_lowercase().as_str() {
                    "content-length" => length = value.parse().unwrap_or(0),
                    "idempotency-key" => keys.lock().push(value.to_owned()),
                    _ => {}
                }
                line.clear();
            }
            let _ = reader.take(length).read_to_end(&mut Vec::new());
            let _ = (&socket).write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        }
    });
    address
}

struct Worker(Child);

impl Worker {
    fn start(cluster: &Cluster) -> Worker {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/cron/worker.py");
        let nodes = cluster.addresses().into_iter().map(|address| format!("http://{address}"));
        let child = Command::new("python3").arg(script).args(nodes).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        Worker(child.expect("python3 starts"))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn cron_makes_each_call_while_leaders_and_workers_are_killed() {
    prerequisites::require(&[prerequisites::PYTHON]);
    let mut rng = seed::rng("cron_makes_each_call");
    let mut cluster = start("cron");
    let client = Caller::new(&cluster, "client");
    let keys = Arc::<Mutex<Vec<String>>>::default();
    let url = format!("http://{}/tick", site(keys.clone()));
    let job = json!({ "pattern": "* * * * * *", "url": url, "body": { "hello": "there" } });
    assert_eq!(client.send("PUT /jobs/tick", &job).status, 200);
    let mut worker = Worker::start(&cluster);
    for _ in 0..3 {
        let seen = keys.lock().len();
        wait::until("more calls", TIMEOUT, || (keys.lock().len() >= seen + 2).then_some(()));
        if rng.bool() {
            kill_leaders(&mut cluster, 1);
        }
        drop(worker);
        worker = Worker::start(&cluster);
    }
    assert_eq!(client.send("DELETE /jobs/tick", &Value::Null).status, 204);
    wait::until("nothing is left to call", TIMEOUT, || {
        (cluster.client(1).get("/calls").ok().filter(|calls| calls.status == 200)?.json() == json!([])).then_some(())
    });
    drop(worker);
    let keys = keys.lock();
    let different: BTreeSet<&String> = keys.iter().collect();
    // Only a call that was in flight when its worker was killed may be repeated.
    assert!(keys.len() - different.len() <= 3, "{keys:?}");
}
