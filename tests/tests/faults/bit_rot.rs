//! Bit rot: flips bytes in each kind of file of a stopped follower or leader, then restarts all nodes. The node must
//! either refuse to start or serve, naming the damaged file or log entry, or recover correct data locally or from its
//! peers. It must never serve wrong data, fail silently or panic without an explanation.
//!
//! `RAFTLET_ROTS`: the rounds per kind of file and per node, 1 by default. `RAFTLET_ROT_KIND`: tests one kind only, for
//! example `identity.json`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fastrand::Rng;
use raftlet_tests::cluster::Options;
use raftlet_tests::process::tail;
use raftlet_tests::{Cluster, Ledger, Load, WriteOutcome, corruption, poison, seed, settings, wait};

const ROTS_DEFAULT: u64 = 1;
/// sled's file is most of a node's data and has many kinds of places.
const DB: &str = "raft-log/sled/db";
const DB_TIMES: u64 = 4;
/// Other kinds that must be among those that are found.
const KINDS: [&str; 3] = ["identity.json", "applying", SNAPSHOT];
const SNAPSHOT: &str = "snapshots/*.snapshot";
const SKIPS: &str = "skip.json";
const QUARANTINE: &str = "quarantine.json";
/// A small file in which every byte matters is damaged more often.
const QUARANTINE_TIMES: u64 = 3;
/// With the failpoint of this name, a node corrupts its state when a command contains this text.
const CORRUPT: &str = "apply.corrupt-write=return";
const CORRUPTING: &[u8] = b"failpoint:corrupt-write";
const WRITERS: usize = 8;
const WRITES: u64 = 250;
const PROGRESS_TIMEOUT: Duration = wait::LONG;
/// The time that a node has to repair damage that it has reported.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(40);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

#[test]
fn corrupted_files_are_detected_or_repaired_and_never_served() {
    let mut rng = seed::rng("bit_rot");
    let args = settings::frequent_snapshots("128KiB");
    let mut cluster = Cluster::prepare(3, Options { args, ..Options::default() });
    if cfg!(debug_assertions) {
        skip_one(&mut cluster);
    }
    cluster.restart_all();
    let load = Load::start(&cluster, WRITERS, &mut rng);
    load.wait_for_more(WRITES, PROGRESS_TIMEOUT);
    for id in cluster.ids() {
        let has_snapshot = || corruption::kinds(&cluster.data(id)).contains_key(SNAPSHOT).then_some(());
        wait::until("each node has a snapshot", PROGRESS_TIMEOUT, has_snapshot);
    }
    let (leader, follower) = cluster.leader_and_follower();
    // As a machine that lost power would: the leader has seen no orderly end.
    cluster.kill(leader);
    for id in cluster.ids().filter(|id| *id != leader) {
        assert!(cluster.terminate(id).success(), "node {id} ends in good order");
    }
    let mut fixture = Fixture { ledger: load.stop(), cluster, served: 0, not_served: 0 };
    fixture.back_up();

    let only = std::env::var("RAFTLET_ROT_KIND").ok();
    let times = settings::number("RAFTLET_ROTS", ROTS_DEFAULT);
    for node in [follower, leader] {
        fixture.restore();
        let kinds = corruption::kinds(&fixture.cluster.data(node));
        let skips = if cfg!(debug_assertions) { &[SKIPS][..] } else { &[] };
        let expected = KINDS.iter().chain(&[DB]).chain(skips);
        assert!(expected.clone().all(|kind| kinds.contains_key(*kind)), "{kinds:?}");
        println!("node {node} has {:?}", kinds.keys().collect::<Vec<_>>());
        for (kind, files) in kinds.into_iter().filter(|(kind, _)| only.as_ref().is_none_or(|o| o == kind)) {
            let times = if kind == DB { times * DB_TIMES } else { times };
            for _ in 0..times {
                let file = rng.choice(&files).expect("a kind has a file");
                fixture.damage_and_check(node, &kind, file, &mut rng);
            }
        }
    }
    fixture.restore();
    fixture.cluster.restart_all();
    if cfg!(debug_assertions) && only.is_none_or(|kind| kind == QUARANTINE) {
        fixture.quarantine(follower);
        let file = fixture.cluster.data(follower).join(QUARANTINE);
        (0..times * QUARANTINE_TIMES).for_each(|_| fixture.damage_and_check(follower, QUARANTINE, &file, &mut rng));
    }
    println!("{} refused, {} served right data", fixture.not_served, fixture.served);
}

/// All nodes have an entry that they skip, and a file that says so.
fn skip_one(cluster: &mut Cluster) {
    let skip = poison::hold_on_all_nodes(cluster);
    for id in cluster.ids() {
        cluster.kill(id);
        poison::start_skipping(cluster, id, &skip, poison::FAILPOINT);
    }
    cluster.ids().for_each(|id| cluster.wait_ready(id));
}

struct Fixture {
    cluster: Cluster,
    ledger: Ledger,
    served: usize,
    not_served: usize,
}

/// What a node with a damaged file does.
#[derive(Debug, PartialEq, Eq)]
enum Reaction {
    Exited,
    /// The node runs but serves no requests, and its log or `/_/ready` names the damage.
    NotServing,
    Serves,
}

impl Fixture {
    fn backup_dir(&self, id: u64) -> PathBuf {
        self.cluster.directory().join(format!("kept-{id}"))
    }

    fn back_up(&self) {
        for id in self.cluster.ids() {
            corruption::copy(&self.cluster.data(id), &self.backup_dir(id)).expect("the directory can be copied");
        }
    }

    fn restore(&self) {
        for id in self.cluster.ids() {
            corruption::copy(&self.backup_dir(id), &self.cluster.data(id)).expect("the directory can be copied");
        }
    }

    /// The node has a file that says that it is in quarantine; all are stopped.
    fn quarantine(&mut self, node: u64) {
        self.cluster.kill(node);
        self.cluster.set_env(node, "FAILPOINTS", CORRUPT);
        self.cluster.restart(node);
        self.cluster.wait_ready(node);
        let healthy = self.cluster.ids().find(|id| *id != node).expect("there are others");
        let _ = self.cluster.client(healthy).response_timeout(RESPONSE_TIMEOUT).put("/kv/call", CORRUPTING);
        let file = self.cluster.data(node).join(QUARANTINE);
        wait::until("the node is in quarantine", PROGRESS_TIMEOUT, || file.exists().then_some(()));
        self.cluster.kill_all();
        self.back_up();
    }

    fn damage_and_check(&mut self, node: u64, kind: &str, file: &Path, rng: &mut Rng) {
        self.restore();
        let damage = corruption::damage(file, rng).expect("the file can be damaged");
        let context = format!("node {node}, {kind}: {damage}");
        println!("{context}");
        let others: Vec<u64> = self.cluster.ids().filter(|id| *id != node).collect();
        // In half of the cases, start it with only one other node first, so that it can be elected.
        let first = if rng.bool() { vec![node, others[0]] } else { vec![others[0], others[1]] };
        first.iter().for_each(|id| self.cluster.restart(*id));
        self.cluster.ids().filter(|id| !first.contains(id)).for_each(|id| self.cluster.restart(id));
        others.iter().for_each(|id| self.cluster.wait_ready(*id));
        let reaction = self.reaction(node, file, &context);
        println!("    {reaction:?}");
        if reaction == Reaction::Exited {
            self.cluster.wait_exit(node);
        }
        if reaction == Reaction::Serves {
            assert_ne!(kind, QUARANTINE, "{context}: a wrong state is served");
            self.served += 1;
            self.cluster.wait_converged();
            self.ledger.verify_on(&self.cluster, &[node]);
            self.stale_reads(node, &context);
        } else {
            self.not_served += 1;
            self.ledger.verify_on(&self.cluster, &others[..1]);
        }
        self.cluster.kill_all();
        self.check_panics(node, &context);
    }

    fn reaction(&mut self, node: u64, file: &Path, context: &str) -> Reaction {
        let started = Instant::now();
        wait::until(&format!("node {node} ends, serves, or says what is damaged ({context})"), wait::LONG, || {
            if let Some(status) = self.cluster.exited(node) {
                let log = self.cluster.log(node);
                assert!(status.code().is_some_and(|c| c != 0), "{context}: it ended with {status}\n{}", tail(&log, 30));
                assert!(names_damage(&log, file), "{context}: it doesn't name what is damaged\n{}", tail(&log, 30));
                println!("    {}", tail(&log, 1));
                return Some(Reaction::Exited);
            }
            let ready = self.cluster.client(node).response_timeout(RESPONSE_TIMEOUT).get("/_/ready").ok()?;
            if ready.status == 200 {
                return Some(Reaction::Serves);
            }
            let ready = format!("HTTP {ready}");
            let log = || {
                names_damage(&self.cluster.log(node), file)
                    || names_damage(&ready, file)
                    || ready.contains("in quarantine")
            };
            (started.elapsed() > REPAIR_TIMEOUT && log()).then(|| {
                println!("    {ready}");
                Reaction::NotServing
            })
        })
    }

    /// A stale read shows the node's own data.
    fn stale_reads(&self, node: u64, context: &str) {
        let mut client = self.cluster.client(node);
        for write in self.ledger.writes.iter().filter(|w| w.outcome == WriteOutcome::Acknowledged) {
            let read = client.get(&format!("{}?consistency=stale", write.path)).expect("an answer");
            let is_correct = read.status == 200 && read.body == write.value;
            assert!(is_correct, "{context}: wrong data for {}: {read}", write.path);
        }
    }

    /// The undamaged nodes must not panic. The damaged one may, if it reports the damaged file. Then the logs are set
    /// aside.
    fn check_panics(&self, node: u64, context: &str) {
        for id in self.cluster.ids() {
            let log = self.cluster.log(id);
            if let Some((_, after)) = log.rsplit_once("panicked") {
                let explained = id == node && after.contains("damaged");
                assert!(explained, "{context}: node {id} panicked\n{}", tail(&log, 40));
            }
            let path = self.cluster.directory().join(format!("node-{id}.err"));
            fs::remove_file(path).expect("the log can be removed");
        }
    }
}

/// A warning or an error names the file, a directory it is in (below the node's), or a log entry.
fn names_damage(text: &str, file: &Path) -> bool {
    let is_diagnostic = |line: &&str| line.contains("rror") || line.contains("WARN") || line.contains("HTTP");
    let below = |path: &&Path| path.file_name().is_some_and(|name| !name.to_string_lossy().starts_with("node-"));
    let paths: Vec<String> = file.ancestors().take_while(below).map(|path| path.display().to_string()).collect();
    let numbered = |line: &str| line.split("entry ").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    text.lines()
        .filter(is_diagnostic)
        .any(|line| numbered(line) || paths.iter().any(|path| line.contains(path.as_str())))
}
