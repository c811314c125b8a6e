//! Tenant isolation on a cluster that requires tokens. Some tenants probe for others' data, overuse resources, are slow
//! or are evicted, while nodes are killed and the cluster key is rotated. Well-behaved tenants notice only the killed
//! nodes, and no tenant sees another's data. The test also runs on a mixed-release cluster during its upgrade.
//!
//! `RAFTLET_TENANTS`: the number of tenants, 10 by default. `RAFTLET_SEED` reproduces a run's random choices.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::process::run;
use raftlet_tests::{Client, Cluster, paths, released, seed, settings, wait};

const TENANTS_DEFAULT: u64 = 10;
/// The quota of each greedy tenant.
const ROOM: usize = 300_000;
const KILLS: usize = 4;
/// Between two requests of a tenant.
const PACE: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Habit {
    Honest,
    /// Requests the other tenants' data.
    Curious,
    /// Writes as much as it can.
    Greedy,
    /// Its commands burn all the fuel they have.
    Slow,
    /// Its token is revoked during the test.
    Revoked,
}

struct Tenant {
    number: u64,
    habit: Habit,
    token: String,
    /// What was acknowledged.
    written: BTreeMap<u64, String>,
}

/// What a tenant's values begin with.
fn mark(number: u64) -> String {
    format!("of-tenant-{number}-")
}

impl Tenant {
    fn path(&self) -> String {
        format!("/team-{}", self.number)
    }

    /// Goes on until the time is over, at any node.
    fn live(&mut self, all: u64, nodes: &[SocketAddr], is_over: &AtomicBool) {
        let access = format!("Bearer {}", self.token);
        let headers = [("authorization", &*access)];
        for (turn, node) in (0..).zip(nodes.iter().cycle()).take_while(|_| !is_over.load(Relaxed)) {
            let mut client = Client::new(*node);
            let value = format!("{}{turn}", mark(self.number));
            let path = format!("{}/kv/{turn}", self.path());
            match self.habit {
                Habit::Honest | Habit::Revoked => {
                    let reply = client.request("PUT", &path, &headers, value.as_bytes());
                    if reply.is_ok_and(|reply| reply.is_success()) {
                        self.written.insert(turn, value);
                    }
                }
                Habit::Greedy => drop(client.request("PUT", &path, &headers, "v".repeat(ROOM / 20).as_bytes())),
                Habit::Slow => drop(client.request("POST", &format!("{}/loop", self.path()), &headers, b"")),
                Habit::Curious => {
                    let other = (self.number + 1 + turn % (all - 1)) % all;
                    for path in ["/_/status", "/_/openapi.json", &format!("/team-{other}/kv/0")] {
                        let Ok(reply) = client.request("GET", path, &headers, b"") else { continue };
                        let text = String::from_utf8_lossy(&reply.body).into_owned();
                        let is_told = text.contains("of-tenant-") || text.contains(&format!("/team-{other}\""));
                        assert!(!is_told, "tenant {} has seen at {path}: {text}", self.number);
                    }
                }
            }
            sleep(PACE);
        }
    }
}

fn operate(cluster: &Cluster, command: &[&str]) -> String {
    let done = wait::until("it is done", wait::LONG, || {
        // Any node that runs.
        let dir = cluster.ids().map(|node| cluster.data(node)).find(|dir| {
            let list = run(&["module", "list", "--dir", dir.to_str().expect("text")], wait::LONG);
            list.status.success()
        })?;
        let done = run(&[command, &["--dir", dir.to_str().expect("text")]].concat(), wait::LONG);
        // The command may have succeeded without a response.
        (done.status.success() || done.stderr.contains("there is no token")).then_some(done)
    });
    done.stdout.trim().to_owned()
}

fn limit(cluster: &Cluster, path: &str) {
    operate(cluster, &["module", "deploy", "--at", path, "--limit", &format!("store_bytes_max={ROOM}")]);
}

#[test]
fn well_behaved_tenants_are_unaffected_by_the_others() {
    live_together("neighbours", false);
}

#[test]
fn tenants_stay_isolated_during_an_upgrade() {
    if released::can_run() {
        live_together("neighbours_of_two_releases", true);
    }
}

/// `is_mixed`: the nodes change between the last release and this one, until they are upgraded.
fn live_together(name: &str, is_mixed: bool) {
    let mut rng = seed::rng(name);
    let count = settings::number("RAFTLET_TENANTS", TENANTS_DEFAULT);
    let args = ["--tokens", "--admin-listen", "127.0.0.1:0"].map(Into::into).into();
    let kills = if is_mixed { KILLS / 2 } else { KILLS };
    let program = is_mixed.then(released::program);
    let mut cluster = Cluster::start_with(3, Options { args, program, ..Options::default() });
    let hostile = paths::guest("hostile");
    let boss = operate(&cluster, &["token", "create", "--name", "boss", "--role", "admin"]);
    let settle = |number: u64| {
        let habit = match number % 5 {
            1 => Habit::Curious,
            2 => Habit::Greedy,
            3 => Habit::Slow,
            4 => Habit::Revoked,
            _ => Habit::Honest,
        };
        let module = if habit == Habit::Slow { hostile.to_str().expect("text") } else { "kv" };
        let (path, name) = (format!("/team-{number}"), format!("t{number}"));
        // A restarted node replays the endless loops, and must be able to catch up with them.
        let fuel = ["--limit", "fuel_per_command=10000000", "--limit", "fuel_frame=10000000"];
        operate(&cluster, &[&["module", "deploy", module, "--at", &path], &fuel[..]].concat());
        limit(&cluster, &path);
        let token = operate(&cluster, &["token", "create", "--name", &name, "--role", "write", "--path", &path]);
        Tenant { number, habit, token, written: BTreeMap::new() }
    };
    let mut tenants: Vec<Tenant> = (0..count).map(settle).collect();
    let (nodes, is_over) = (cluster.addresses(), AtomicBool::new(false));
    scope(|scope| {
        let (nodes, is_over) = (&nodes[..], &is_over);
        for tenant in &mut tenants {
            scope.spawn(move || tenant.live(count, nodes, is_over));
        }
        for kill in 0..kills {
            let node = rng.u64(1..=3);
            cluster.kill(node);
            if is_mixed {
                cluster.set_program(node, &if rng.bool() { paths::raftlet() } else { released::program() });
            }
            cluster.restart(node);
            cluster.wait_ready(node);
            if kill == kills / 2 {
                operate(&cluster, &["node", "rekey"]);
                (4..count)
                    .step_by(5)
                    .for_each(|number| drop(operate(&cluster, &["token", "revoke", &format!("t{number}")])));
            }
        }
        if is_mixed {
            for node in cluster.ids() {
                cluster.kill(node);
                cluster.set_program(node, &paths::raftlet());
                cluster.restart(node);
                cluster.wait_ready(node);
            }
            operate(&cluster, &["cluster", "upgrade"]);
        }
        is_over.store(true, Relaxed);
    });
    let access = format!("Bearer {boss}");
    let headers = [("authorization", &*access)];
    let ask = |node: u64, path: &str| {
        wait::until("it is answered", wait::LONG, || {
            cluster.client(node).request("GET", path, &headers, b"").ok().filter(|reply| reply.status < 500)
        })
    };
    for tenant in &tenants {
        println!("{} {:?}: {} values", tenant.path(), tenant.habit, tenant.written.len());
        assert_eq!(tenant.written.is_empty(), !matches!(tenant.habit, Habit::Honest | Habit::Revoked));
        for (turn, value) in &tenant.written {
            let read = ask(1 + turn % 3, &format!("{}/kv/{turn}", tenant.path()));
            assert_eq!(String::from_utf8_lossy(&read.body), *value, "{}/{turn}", tenant.path());
        }
    }
    let status = |node| ask(node, "/_/status").json();
    for module in status(1)["modules"].as_array().expect("a list") {
        assert!(module["bytes"].as_u64().is_some_and(|bytes| bytes <= ROOM as u64), "{module}");
    }
    wait::until("all nodes have the same state", wait::LONG, || {
        let seen: Vec<_> =
            cluster.ids().map(status).map(|s| (s["applied_index"].clone(), s["state_digest"].clone())).collect();
        (seen[0].1 != "" && seen.iter().all(|one| *one == seen[0])).then_some(())
    });
}
