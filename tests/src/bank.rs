//! A bank in the example `sql`, whose clients move money while another test injects faults.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use fastrand::Rng;
use serde_json::{Value, json};

use crate::idempotency::retry_json;
use crate::{Cluster, paths};

const ACCOUNTS: u32 = 10;
const BALANCE: u32 = 100;
const CLIENTS: usize = 2;
/// It leaves most of the CPU to the test.
const PACE: Duration = Duration::from_millis(50);

pub struct Bank {
    stop: Arc<AtomicBool>,
    /// Each returns the names of its committed transfers.
    clients: Vec<JoinHandle<Vec<String>>>,
}

fn transaction(nodes: &[SocketAddr], node: usize, key: &str, statements: &Value) -> Value {
    let response = retry_json(nodes, node, "POST", "/bank/db/request?transaction", key, statements);
    assert_eq!(response.status, 200, "{response}");
    response.json()["results"].take()
}

/// Returns whether it was committed. The credit comes first, so that an overdraft has to undo it.
fn transfer(nodes: &[SocketAddr], name: &str, rng: &mut Rng) -> bool {
    let (from, to, amount) = (rng.u32(..ACCOUNTS), rng.u32(..ACCOUNTS), rng.u32(1..BALANCE));
    let statements = json!([
        ["insert into transfers values (?, ?, ?, ?, randomblob(500), current_timestamp)", name, from, to, amount],
        ["update accounts set balance = balance + ? where id = ?", amount, to],
        ["update accounts set balance = balance - ? where id = ?", amount, from],
        "select sum(balance) from accounts",
    ]);
    let results = transaction(nodes, rng.usize(..nodes.len()), name, &statements);
    let is_overdraft = results[2]["error"].as_str().is_some_and(|error| error.starts_with("CHECK constraint failed"));
    assert!(is_overdraft || results[3]["values"][0][0] == ACCOUNTS * BALANCE, "{name}: {results}");
    !is_overdraft
}

impl Bank {
    pub fn start(cluster: &Cluster, rng: &mut Rng) -> Bank {
        cluster.cli(&["module", "deploy", paths::guest("sql").to_str().expect("text"), "--at", "/bank"]);
        let accounts = Vec::from_iter((0..ACCOUNTS).map(|id| format!("({id}, {BALANCE})"))).join(", ");
        let schema = json!([
            "create table accounts (id integer primary key, balance integer check (balance >= 0))",
            "create table transfers (name text primary key, source, target, amount, receipt, time)",
            format!("insert into accounts values {accounts}"),
        ]);
        transaction(&cluster.addresses(), 0, "schema", &schema);
        let stop = Arc::new(AtomicBool::new(false));
        let client = |client| {
            let (nodes, stop, mut rng) = (cluster.addresses(), stop.clone(), rng.fork());
            thread::spawn(move || {
                let names = (0..).take_while(|_| !stop.load(Relaxed)).map(|number| format!("{client}-{number}"));
                names.inspect(|_| thread::sleep(PACE)).filter(|name| transfer(&nodes, name, &mut rng)).collect()
            })
        };
        Bank { clients: (0..CLIENTS).map(client).collect(), stop }
    }

    /// Stops the clients. Every node must have exactly the committed transfers, balances that follow from them, and an intact file.
    #[track_caller]
    pub fn audit(mut self, cluster: &Cluster) {
        self.stop.store(true, Relaxed);
        let mut committed =
            Vec::from_iter(self.clients.drain(..).flat_map(|client| client.join().expect("it has ended")));
        committed.sort();
        assert!(!committed.is_empty(), "no transfer was committed");
        let checks = json!([
            "select group_concat(name order by name) from transfers",
            format!(
                "select count(*) from accounts where balance = {BALANCE} + \
                 (select total(amount * ((target = id) - (source = id))) from transfers)"
            ),
            "pragma integrity_check",
        ]);
        for node in cluster.addresses() {
            let results = retry_json(&[node], 0, "POST", "/bank/db/query", "audit", &checks).json();
            let found = [0, 1, 2].map(|at| &results["results"][at]["values"][0][0]);
            assert_eq!(found, [&json!(committed.join(",")), &json!(ACCOUNTS), &json!("ok")], "on {node}");
        }
    }
}

impl Drop for Bank {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
    }
}
