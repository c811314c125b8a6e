//! A public sale on the `tickets` example: logged-in customers buy all seats while leaders are killed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use fastrand::Rng;
use parking_lot::Mutex;
use raftlet_client::{Client, Task};
use raftlet_tests::cluster::Options;
use raftlet_tests::http::Response;
use raftlet_tests::idempotency::{KEY, retry_with_headers};
use raftlet_tests::process::run;
use raftlet_tests::{Cluster, paths, seed, wait};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::Notify;

const SEATS: usize = 40;
const CUSTOMERS: usize = 8;

/// A browser, or somebody with a token.
struct Visitor {
    nodes: Vec<SocketAddr>,
    rng: Rng,
    headers: Vec<(&'static str, String)>,
}

impl Visitor {
    fn new(nodes: &[SocketAddr], rng: Rng) -> Visitor {
        Visitor { nodes: nodes.into(), rng, headers: Vec::new() }
    }

    fn with_token(cluster: &Cluster, token: &str, rng: Rng) -> Visitor {
        let mut visitor = Visitor::new(&cluster.addresses(), rng);
        visitor.headers.push(("authorization", format!("Bearer {token}")));
        visitor
    }

    fn send(&mut self, line: &str, body: &Value) -> Response {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let key = format!("{:x}", self.rng.u128(..));
        let mut headers: Vec<_> = self.headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        if method != "GET" {
            headers.extend([(KEY, key.as_str()), ("content-type", "application/json")]);
        }
        let body = if method == "GET" { String::new() } else { body.to_string() };
        retry_with_headers(&self.nodes, self.rng.usize(0..self.nodes.len()), method, path, &headers, body.as_bytes())
    }

    /// Returns the cookie's value.
    fn log_in(&mut self, name: &str) -> String {
        let customer = json!({ "name": name, "password": password(name) });
        assert_eq!(self.send("POST /signup", &customer).status, 201);
        let welcome = self.send("POST /login", &customer);
        assert!(welcome.is_success(), "{welcome}");
        let cookie = welcome.header("set-cookie").and_then(|cookie| cookie.split(';').next()).expect("a session");
        self.headers.push(("cookie", cookie.into()));
        cookie.split_once('=').expect("it has a name").1.into()
    }
}

fn password(name: &str) -> String {
    format!("the secret of {name}")
}

fn token(cluster: &Cluster, name: &str, more: [&str; 2]) -> String {
    let dir = cluster.data(1);
    let create = ["token", "create", "--name", name, "--role", "write", "--dir", dir.to_str().expect("text")];
    let made = run(&[&create[..], &more].concat(), wait::LONG);
    assert!(made.status.success(), "{made:?}");
    made.stdout.trim().into()
}

/// Whether a file of the directory has this.
fn any_file_contains(directory: &Path, text: &str) -> bool {
    std::fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").path()).any(|path| {
        let found = |bytes: Vec<u8>| memchr::memmem::find(&bytes, text.as_bytes()).is_some();
        if path.is_dir() { any_file_contains(&path, text) } else { std::fs::read(&path).is_ok_and(found) }
    })
}

#[test]
fn each_seat_is_sold_once_and_no_log_contains_a_credential() {
    let mut rng = seed::rng("a_sale");
    let args = vec!["--admin-listen=127.0.0.1:0".into()];
    let module = Some(paths::guest("tickets"));
    let mut cluster = Cluster::start_with(3, Options { module, args, ..Options::default() });
    let mut staff = Visitor::with_token(&cluster, &token(&cluster, "eve", ["--group", "staff"]), rng.fork());
    let concert = json!({ "name": "concert", "seats": SEATS, "cents": 2500 });
    let opened = staff.send("POST /events", &concert);
    assert_eq!(opened.status, 201, "{opened}");

    // What the provider has charged, by the tasks' ids. Half of the calls fail, some after it has charged.
    let charges = Arc::new(Mutex::new((rng.fork(), BTreeMap::<String, u64>::new())));
    let (provider, end) = (charges.clone(), Arc::new(Notify::new()));
    let charge = async move |task: Task<Value>| {
        let (rng, charges) = &mut *provider.lock();
        // It is retried after one second, then two, then four.
        let mut works = || task.attempt > 3 || rng.bool();
        if works() {
            charges.insert(task.id.clone(), task.data["order"].as_u64().expect("a number"));
        }
        if charges.contains_key(&task.id) && works() { Ok(task.id) } else { Err("not now") }
    };
    let urls: Vec<String> = cluster.addresses().iter().map(|address| format!("http://{address}")).collect();
    let worker = Client::builder(&urls).token(token(&cluster, "worker", ["--path", "/charges"]));
    let runtime = Runtime::new().expect("a runtime");
    let stop = end.clone();
    let working = runtime.spawn(async move {
        let client = worker.build().expect("a client");
        client.work_until("/charges", 8, charge, async move { stop.notified().await }).await
    });

    let nodes = cluster.addresses();
    let cookies: Vec<String> = std::thread::scope(|scope| {
        let customers: Vec<_> = (0..CUSTOMERS)
            .map(|number| {
                let mut rng = rng.fork();
                let mut browser = Visitor::new(&nodes, rng.fork());
                scope.spawn(move || {
                    let cookie = browser.log_in(&format!("customer-{number}"));
                    let mut seats: Vec<usize> = (1..=SEATS).collect();
                    rng.shuffle(&mut seats);
                    for seat in seats {
                        let held = browser.send(&format!("POST /events/concert/seats/{seat}"), &Value::Null);
                        if held.status == 409 {
                            continue;
                        }
                        assert!(held.is_success(), "{held}");
                        let pay = browser.send(&format!("POST /orders/{}/pay", held.json()["id"]), &Value::Null);
                        assert_eq!(pay.status, 202, "{pay}");
                    }
                    cookie
                })
            })
            .collect();
        for _ in 0..3 {
            let leader = cluster.leader();
            cluster.kill(leader);
            cluster.leader();
            cluster.restart(leader);
            cluster.wait_ready(leader);
        }
        customers.into_iter().map(|customer| customer.join().expect("a customer is content")).collect()
    });

    let orders = wait::until("all seats are paid", wait::LONG, || {
        let of =
            |number| staff.send(&format!("GET /customers/customer-{number}/orders?limit=100"), &Value::Null).json();
        let orders: Vec<Value> = (0..CUSTOMERS)
            .map(of)
            .flat_map(|mut page| page["items"].as_array_mut().map(std::mem::take))
            .flatten()
            .collect();
        orders.iter().all(|order| order["receipt"].is_string()).then_some(orders)
    });
    let seats: BTreeSet<u64> = orders.iter().filter_map(|order| order["seat"].as_u64()).collect();
    assert_eq!((orders.len(), seats.len()), (SEATS, SEATS), "each seat is sold, and once");
    end.notify_one();
    runtime.block_on(working).expect("no panic").expect("it was told to stop");
    let charged = &charges.lock().1;
    let paid: BTreeMap<&str, u64> = orders
        .iter()
        .map(|order| (order["receipt"].as_str().expect("text"), order["id"].as_u64().expect("a number")))
        .collect();
    assert!(charged.iter().all(|(id, order)| paid.get(&**id) == Some(order)), "{charged:?} {paid:?}");
    assert_eq!(charged.len(), SEATS, "each order is charged once");

    cluster.wait_converged();
    for id in cluster.ids() {
        cluster.terminate(id);
        let directory = cluster.data(id);
        for (number, cookie) in cookies.iter().enumerate() {
            let (session, signature) = cookie.split_at(32);
            assert!(any_file_contains(&directory, session), "a command has its session");
            assert!(!any_file_contains(&directory, signature), "node {id} has a cookie");
            assert!(
                !any_file_contains(&directory, &password(&format!("customer-{number}"))),
                "node {id} has a password"
            );
        }
    }
}
