//! Operator commands and service calls on a mixed-release cluster, one at a time, through any node and with either
//! release's CLI. Each is retried until it succeeds, because faults are being injected.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use fastrand::Rng;
use raftlet_tests::cluster::Options;
use raftlet_tests::history::Clock;
use raftlet_tests::idempotency::{ReplayedParts, replayed_parts, retry_request};
use raftlet_tests::node::{Node, state};
use raftlet_tests::process::run_binary;
use raftlet_tests::{Client, Cluster, paths, wait};
use serde_json::Value;

use super::Release;

const COMMAND_TIMEOUT: Duration = raftlet_tests::cluster::START_TIMEOUT;
const COMPLETION_TIMEOUT: Duration = raftlet_tests::cluster::START_TIMEOUT;
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// A key is kept for ten minutes. At the end, the original responses of the last five minutes are checked.
const RESPONSE_MAX_AGE: Duration = Duration::from_secs(300);
/// Paths of `tests/guests/hostile`. The host words their responses, which are recorded and count in the digest.
const FAILURES: [&str; 8] = ["trap", "panic", "loop", "recurse", "alloc", "bad-header", "count-wrong", "garbage"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// A module is deployed, migrated in several steps by its next version, and removed.
    Module,
    Token,
    /// A module with a quota fills up, is saved, and is restored.
    Tenant,
    /// Scheduled requests: some run, and some fail and are kept.
    Schedule,
    /// Commands with keys that the module fails at.
    Failures,
    /// A node joins with one binary, switches to the other, and is removed.
    Member,
    /// The cluster key is rotated.
    Rekey,
    /// A backup is verified by both programs and restored.
    Backup,
}

const ALL: [Operation; 8] = [
    Operation::Module,
    Operation::Token,
    Operation::Tenant,
    Operation::Schedule,
    Operation::Failures,
    Operation::Member,
    Operation::Rekey,
    Operation::Backup,
];

/// Works until it is told to finish, and has then done everything at least once.
pub struct Operator {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<OperatorLog>,
}

pub struct OperatorLog {
    pub count: BTreeMap<Operation, u32>,
    /// The timeline of operations, for the report.
    pub timeline: Vec<(u64, String)>,
    /// The paths of commands, which are also their idempotency keys, and their responses.
    responses: Vec<(Instant, String, ReplayedParts)>,
    scheduled: u64,
}

struct Worker {
    nodes: Vec<SocketAddr>,
    directory: PathBuf,
    clock: Clock,
    rng: Rng,
    /// Makes names unique.
    number: u32,
    done: OperatorLog,
}

impl Operator {
    pub fn start(cluster: &Cluster, clock: Clock, rng: Rng) -> Operator {
        let stop = Arc::new(AtomicBool::new(false));
        let done = OperatorLog { count: BTreeMap::new(), timeline: Vec::new(), responses: Vec::new(), scheduled: 0 };
        let (nodes, directory) = (cluster.addresses(), cluster.directory().to_owned());
        let worker = Worker { nodes, directory, clock, rng, number: 0, done };
        let worker_stop = stop.clone();
        Operator { stop, thread: std::thread::spawn(move || worker.run(&worker_stop)) }
    }

    pub fn finish(self) -> OperatorLog {
        self.stop.store(true, Ordering::Release);
        self.thread.join().expect("the operator did not panic")
    }
}

impl Worker {
    fn run(mut self, stop: &AtomicBool) -> OperatorLog {
        // In a restored cluster they wait.
        self.cli(&["schedule", "resume"], None);
        self.deploy("later", "/later");
        // With little fuel, its endless loops end soon.
        let file = paths::guest("hostile");
        let file = file.to_str().expect("a test's path is text");
        self.cli(&["module", "deploy", file, "--at", "/hostile", "--limit", "fuel_per_command=1000000"], None);
        while !stop.load(Ordering::Acquire) || self.done.count.len() < ALL.len() {
            let mut all = ALL;
            self.rng.shuffle(&mut all);
            for operation in all {
                if stop.load(Ordering::Acquire) && self.done.count.contains_key(&operation) {
                    continue;
                }
                self.number += 1;
                self.done.timeline.push((self.clock.now(), format!("{operation:?} begins")));
                self.perform(operation);
                self.done.timeline.push((self.clock.now(), format!("{operation:?} is done")));
                *self.done.count.entry(operation).or_default() += 1;
            }
        }
        self.done
    }

    fn perform(&mut self, operation: Operation) {
        match operation {
            Operation::Module => self.module(),
            Operation::Token => self.token(),
            Operation::Tenant => self.tenant(),
            Operation::Schedule => self.schedule(),
            Operation::Failures => self.failures(),
            Operation::Member => self.member(),
            Operation::Rekey => drop(self.cli(&["node", "rekey"], None)),
            Operation::Backup => self.backup(),
        }
    }

    fn module(&mut self) {
        /// More counters than one step of the next version's migration takes.
        const COUNTERS: u32 = 1_100;
        let at = format!("/module{}", self.number);
        self.deploy("counter", &at);
        let line = |n| format!("{{\"method\":\"POST\",\"path\":\"{at}/counter/{n}\",\"body\":\"{n}\"}}\n");
        let lines: String = (0..COUNTERS).map(line).collect();
        let kind = [("content-type", "application/x-ndjson")];
        wait::until("there are many counters", COMPLETION_TIMEOUT, || {
            let filled = self.client().request("POST", "/_/batch", &kind, lines.as_bytes()).ok()?;
            filled.is_success().then_some(())
        });
        assert_eq!(self.send("POST", &format!("{at}/counter/a"), "first"), "1");
        self.deploy("counter2", &at);
        assert_eq!(self.send("POST", &format!("{at}/counter/a"), "second"), "2");
        self.cli(&["module", "remove", "--at", &at], Some("no module is "));
    }

    fn token(&mut self) {
        let (name, number) = (format!("token{}", self.number), self.number);
        self.cli(
            &["token", "create", "--name", &name, "--role", "read", "--path", "/kv/", "--group", "staff"],
            Some("already"),
        );
        // Every second one stays.
        if number % 2 == 0 {
            self.cli(&["token", "revoke", &name], Some("there is no token"));
        }
    }

    fn tenant(&mut self) {
        let at = format!("/tenant{}", self.number);
        let file = self.directory.join(format!("tenant-{}", self.number));
        let file = file.to_str().expect("a test's path is text");
        self.cli(&["module", "deploy", "kv", "--at", &at, "--limit", "store_bytes_max=2000"], None);
        self.cli(&["snapshot", "save", file, "--at", &at, "--force"], None);
        assert_eq!(self.put_large(&format!("{at}/kv/first")), 201);
        assert_eq!(self.put_large(&format!("{at}/kv/over-quota")), 507);
        self.cli(&["module", "restore", file, "--at", &at], None);
        assert_eq!(self.put_large(&format!("{at}/kv/after-restore")), 201);
        self.cli(&["module", "remove", "--at", &at], Some("no module is "));
    }

    /// Writes a value that takes more than half of a tenant's quota, and returns the status.
    fn put_large(&mut self, path: &str) -> u16 {
        retry_request(&self.nodes, self.rng.usize(..), "PUT", path, path, &[b'x'; 1_500]).status
    }

    fn schedule(&mut self) {
        const REQUESTS: u64 = 20;
        for _ in 0..REQUESTS {
            let delay = self.rng.u32(0..3_000);
            let path = format!("/later/later/{}?ms={delay}", self.done.scheduled);
            self.send("POST", &path, "once");
            self.done.scheduled += 1;
        }
        self.send("POST", &format!("/later/fail?ms={}", self.number), "once");
        let failed = wait::until("a scheduled request has failed", COMPLETION_TIMEOUT, || {
            let list: Value = serde_json::from_str(&self.cli(&["schedule", "list", "--json"], None)).ok()?;
            let modules = list["modules"].as_array()?;
            modules.iter().find_map(|module| module["failed"][0]["id"].as_str().map(str::to_owned))
        });
        self.cli(&["schedule", "drop", &failed, "--at", "/later"], Some("no such failed request"));
    }

    fn failures(&mut self) {
        for name in FAILURES {
            let path = format!("/hostile/{name}?{}", self.number);
            let response = retry_request(&self.nodes, self.rng.usize(..), "POST", &path, &path, b"");
            assert_eq!(response.status, 500, "{response}");
            self.done.responses.push((Instant::now(), path, replayed_parts(&response)));
        }
        // The engines' stacks end at some 10,880 calls, but not at the same one.
        let depth = if self.rng.bool() { 10_800 } else { 11_000 };
        let path = format!("/hostile/dive/{depth}?{}", self.number);
        let response = retry_request(&self.nodes, self.rng.usize(..), "POST", &path, &path, b"");
        self.done.responses.push((Instant::now(), path, replayed_parts(&response)));
    }

    fn member(&mut self) {
        let learner: &[&str] = if self.rng.bool() { &["--learner"] } else { &[] };
        let printed = self.cli(&[&["node", "invite"], learner].concat(), None);
        let invitation = printed.split_whitespace().last().expect("an invitation");
        let first = self.random_release();
        let name = format!("new-{}", self.number);
        let mut new = Node::join_with(&first.binary(), &self.directory, &name, invitation);
        self.assert_caught_up(&mut new);
        new.process().kill();
        new.binary = first.other().binary();
        new.run(&[]);
        self.assert_caught_up(&mut new);
        let id = wait::until("it says who it is", COMPLETION_TIMEOUT, || {
            new.client().get("/_/status").ok()?.json()["node_id"].as_u64()
        });
        self.cli(&["node", "remove", &id.to_string()], None);
        assert!(!new.process().wait(COMPLETION_TIMEOUT).success(), "a node that was removed ends by itself");
    }

    /// Makes sure that the node serves, and that its state is that of the others.
    fn assert_caught_up(&mut self, new: &mut Node) {
        new.wait_ready();
        wait::until("the new node has the state of another one", COMPLETION_TIMEOUT, || {
            (state(new.client())? == state(self.client())?).then_some(())
        });
    }

    fn backup(&mut self) {
        let file = self.directory.join(format!("backup-{}", self.number));
        let file = file.to_str().expect("a test's path is text");
        self.cli(&["snapshot", "save", file, "--force"], None);
        for release in [Release::Old, Release::New] {
            let verified = run_binary(&release.binary(), &["snapshot", "verify", file], COMMAND_TIMEOUT);
            assert!(verified.status.success(), "{release:?}: {}", verified.stderr);
        }
        let restoring_release = self.random_release();
        let options = Options { binary: Some(self.random_release().binary()), ..Options::default() };
        let mut restored = Cluster::prepare(1, options);
        let dir = restored.data(1);
        let dir = dir.to_str().expect("a test's path is text");
        let command = ["snapshot", "restore", file, "--id", "1", "--dir", dir];
        let done = run_binary(&restoring_release.binary(), &command, COMMAND_TIMEOUT);
        assert!(done.status.success(), "{restoring_release:?}: {}", done.stderr);
        restored.restart_all();
    }

    fn deploy(&mut self, guest: &str, at: &str) {
        let file = paths::guest(guest);
        let file = file.to_str().expect("a test's path is text");
        self.cli(&["module", "deploy", file, "--at", at, "--set", "colour=green"], None);
    }

    /// Retries a CLI command until it succeeds. `already` is in the error if an earlier attempt succeeded without a
    /// response.
    #[track_caller]
    fn cli(&mut self, command: &[&str], already: Option<&str>) -> String {
        let mut last = String::new();
        let done = wait::poll(COMPLETION_TIMEOUT, || {
            let status = self.client().get("/_/status").ok()?.json();
            let admin = status["admin_address"].as_str()?;
            let release = self.random_release();
            let finished = run_binary(&release.binary(), &[command, &["--admin", admin]].concat(), COMMAND_TIMEOUT);
            if finished.status.success() || already.is_some_and(|words| finished.stderr.contains(words)) {
                return Some(finished.stdout);
            }
            last = format!("{release:?}, node {}: {}", status["node_id"], finished.stderr);
            None
        });
        done.unwrap_or_else(|| panic!("{command:?} is never done; at last: {last}"))
    }

    /// Retries a command with its own idempotency key until it gets a response, and returns the body.
    fn send(&mut self, method: &str, path: &str, which: &str) -> String {
        let key = format!("{path} {which}").replace(' ', "-");
        let response = retry_request(&self.nodes, self.rng.usize(..), method, path, &key, b"1");
        assert!(response.is_success(), "{response}");
        String::from_utf8_lossy(&response.body).trim().to_owned()
    }

    fn random_release(&mut self) -> Release {
        if self.rng.bool() { Release::Old } else { Release::New }
    }

    /// A client of any node.
    fn client(&mut self) -> Client {
        Client::new(self.nodes[self.rng.usize(0..self.nodes.len())]).response_timeout(STATUS_TIMEOUT)
    }
}

impl OperatorLog {
    /// All nodes run, and nothing disturbs them any more.
    pub fn verify(&self, cluster: &Cluster) {
        for id in cluster.ids() {
            wait::until("all scheduled requests have run once", COMPLETION_TIMEOUT, || {
                let total = cluster.client(id).get("/later/total").ok()?;
                let total = String::from_utf8_lossy(&total.body).trim().to_owned();
                (total == format!("{} 1", self.scheduled)).then_some(())
            });
            for (_, path, first) in self.responses.iter().filter(|(at, ..)| at.elapsed() < RESPONSE_MAX_AGE) {
                let again = retry_request(&[cluster.address(id)], 0, "POST", path, path, b"");
                assert_eq!(replayed_parts(&again), *first, "node {id}, {path}: {again}");
            }
        }
        let modules: Vec<_> = cluster.statuses().into_iter().map(|status| status.modules).collect();
        assert!(modules.windows(2).all(|pair| pair[0] == pair[1]), "{modules:?}");
    }
}
