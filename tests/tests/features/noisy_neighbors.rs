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
const QUOTA_BYTES: usize = 300_000;
const KILLS: usize = 4;
/// Between two requests of a tenant.
const PACE: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Behavior {
    Honest,
    /// Requests the other tenants' data.
    Snooping,
    /// Writes as much as it can.
    Greedy,
    /// Its commands burn all the fuel they have.
    Slow,
    /// Its token is revoked during the test.
    Revoked,
}

struct Tenant {
    number: u64,
    behavior: Behavior,
    token: String,
    /// What was acknowledged.
    written: BTreeMap<u64, String>,
}

/// What a tenant's values begin with.
fn value_prefix(number: u64) -> String {
    format!("of-tenant-{number}-")
}

impl Tenant {
    fn path(&self) -> String {
        format!("/team-{}", self.number)
    }

    /// Goes on until the time is over, at any node.
    fn run_load(&mut self, all: u64, nodes: &[SocketAddr], stop: &AtomicBool) {
        let access = format!("Bearer {}", self.token);
        let headers = [("authorization", &*access)];
        for (turn, node) in (0..).zip(nodes.iter().cycle()).take_while(|_| !stop.load(Relaxed)) {
            let mut client = Client::new(*node);
            let value = format!("{}{turn}", value_prefix(self.number));
            let path = format!("{}/kv/{turn}", self.path());
            match self.behavior {
                Behavior::Honest | Behavior::Revoked => {
                    let reply = client.request("PUT", &path, &headers, value.as_bytes());
                    if reply.is_ok_and(|reply| reply.is_success()) {
                        self.written.insert(turn, value);
                    }
                }
                Behavior::Greedy => {
                    drop(client.request("PUT", &path, &headers, "v".repeat(QUOTA_BYTES / 20).as_bytes()))
                }
                Behavior::Slow => drop(client.request("POST", &format!("{}/loop", self.path()), &headers, b"")),
                Behavior::Snooping => {
                    let other = (self.number + 1 + turn % (all - 1)) % all;
                    for path in ["/_/status", "/_/openapi.json", &format!("/team-{other}/kv/0")] {
                        let Ok(reply) = client.request("GET", path, &headers, b"") else { continue };
                        let text = String::from_utf8_lossy(&reply.body).into_owned();
                        let is_leaked = text.contains("of-tenant-") || text.contains(&format!("/team-{other}\""));
                        assert!(!is_leaked, "tenant {} has seen at {path}: {text}", self.number);
                    }
                }
            }
            sleep(PACE);
        }
    }
}

fn cli(cluster: &Cluster, command: &[&str]) -> String {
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
    cli(cluster, &["module", "deploy", "--at", path, "--limit", &format!("store_bytes_max={QUOTA_BYTES}")]);
}

#[test]
fn well_behaved_tenants_are_unaffected_by_the_others() {
    run_tenants("neighbours", false);
}

#[test]
fn tenants_stay_isolated_during_an_upgrade() {
    if released::can_run() {
        run_tenants("neighbours_of_two_releases", true);
    }
}

/// `is_mixed`: the nodes change between the last release and this one, until they are upgraded.
fn run_tenants(name: &str, is_mixed: bool) {
    let mut rng = seed::rng(name);
    let count = settings::number("RAFTLET_TENANTS", TENANTS_DEFAULT);
    let args = ["--tokens", "--admin-listen", "127.0.0.1:0"].map(Into::into).into();
    let kills = if is_mixed { KILLS / 2 } else { KILLS };
    let binary = is_mixed.then(released::binary);
    let mut cluster = Cluster::start_with(3, Options { args, binary, ..Options::default() });
    let hostile = paths::guest("hostile");
    let admin_token = cli(&cluster, &["token", "create", "--name", "boss", "--role", "admin"]);
    let create_tenant = |number: u64| {
        let behavior = match number % 5 {
            1 => Behavior::Snooping,
            2 => Behavior::Greedy,
            3 => Behavior::Slow,
            4 => Behavior::Revoked,
            _ => Behavior::Honest,
        };
        let module = if behavior == Behavior::Slow { hostile.to_str().expect("text") } else { "kv" };
        let (path, name) = (format!("/team-{number}"), format!("t{number}"));
        // A restarted node replays the endless loops, and must be able to catch up with them.
        let fuel = ["--limit", "fuel_per_command=10000000", "--limit", "fuel_frame=10000000"];
        cli(&cluster, &[&["module", "deploy", module, "--at", &path], &fuel[..]].concat());
        limit(&cluster, &path);
        let token = cli(&cluster, &["token", "create", "--name", &name, "--role", "write", "--path", &path]);
        Tenant { number, behavior, token, written: BTreeMap::new() }
    };
    let mut tenants: Vec<Tenant> = (0..count).map(create_tenant).collect();
    let (nodes, stop) = (cluster.addresses(), AtomicBool::new(false));
    scope(|scope| {
        let _stop = wait::Stop(&stop);
        let (nodes, stop) = (&nodes[..], &stop);
        for tenant in &mut tenants {
            scope.spawn(move || tenant.run_load(count, nodes, stop));
        }
        for kill in 0..kills {
            let node = rng.u64(1..=3);
            cluster.kill(node);
            if is_mixed {
                cluster.set_binary(node, &if rng.bool() { paths::raftlet() } else { released::binary() });
            }
            cluster.restart(node);
            cluster.wait_ready(node);
            if kill == kills / 2 {
                cli(&cluster, &["node", "rekey"]);
                (4..count)
                    .step_by(5)
                    .for_each(|number| drop(cli(&cluster, &["token", "revoke", &format!("t{number}")])));
            }
        }
        if is_mixed {
            for node in cluster.ids() {
                cluster.kill(node);
                cluster.set_binary(node, &paths::raftlet());
                cluster.restart(node);
                cluster.wait_ready(node);
            }
            cli(&cluster, &["cluster", "upgrade"]);
        }
    });
    let access = format!("Bearer {admin_token}");
    let headers = [("authorization", &*access)];
    let get = |node: u64, path: &str| {
        wait::until("it is answered", wait::LONG, || {
            cluster.client(node).request("GET", path, &headers, b"").ok().filter(|reply| reply.status < 500)
        })
    };
    for tenant in &tenants {
        println!("{} {:?}: {} values", tenant.path(), tenant.behavior, tenant.written.len());
        assert_eq!(tenant.written.is_empty(), !matches!(tenant.behavior, Behavior::Honest | Behavior::Revoked));
        for (turn, value) in &tenant.written {
            let read = get(1 + turn % 3, &format!("{}/kv/{turn}", tenant.path()));
            assert_eq!(String::from_utf8_lossy(&read.body), *value, "{}/{turn}", tenant.path());
        }
    }
    let status = |node| get(node, "/_/status").json();
    for module in status(1)["modules"].as_array().expect("a list") {
        assert!(module["bytes"].as_u64().is_some_and(|bytes| bytes <= QUOTA_BYTES as u64), "{module}");
    }
    wait::until("all nodes have the same state", wait::LONG, || {
        let seen: Vec<_> =
            cluster.ids().map(status).map(|s| (s["applied_index"].clone(), s["state_digest"].clone())).collect();
        (seen[0].1 != "" && seen.iter().all(|one| *one == seen[0])).then_some(())
    });
}
