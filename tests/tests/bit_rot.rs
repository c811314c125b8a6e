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
use raftlet_tests::{Cluster, Fate, Ledger, Load, poison, rot, seed, settings, slots, wait};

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
const PROGRESS_WITHIN: Duration = wait::LONG;
/// The time that a node has to repair damage that it has reported.
const REPAIRED_WITHIN: Duration = Duration::from_secs(40);
const ASK_WITHIN: Duration = Duration::from_secs(2);

#[test]
fn flipped_bytes_are_refused_or_repaired_and_never_served() {
    let mut rng = seed::rng("bit_rot");
    let args = settings::frequent_snapshots("128KiB");
    let mut cluster = Cluster::prepare(3, Options { args, ..Options::default() }, Some(slots::take()));
    if cfg!(debug_assertions) {
        skip_one(&mut cluster);
    }
    cluster.restart_all();
    let load = Load::start(&cluster, WRITERS, &mut rng);
    load.wait_for_more(WRITES, PROGRESS_WITHIN);
    for id in cluster.ids() {
        let has_snapshot = || rot::kinds(&cluster.data(id)).contains_key(SNAPSHOT).then_some(());
        wait::until("each node has a snapshot", PROGRESS_WITHIN, has_snapshot);
    }
    let (leader, follower) = cluster.leader_and_follower();
    // As a machine that lost power would: the leader has seen no orderly end.
    cluster.kill(leader);
    for id in cluster.ids().filter(|id| *id != leader) {
        assert!(cluster.terminate(id).success(), "node {id} ends in good order");
    }
    let mut bench = Bench { ledger: load.stop(), cluster, served: 0, refused: 0 };
    bench.keep();

    let only = std::env::var("RAFTLET_ROT_KIND").ok();
    let times = settings::number("RAFTLET_ROTS", ROTS_DEFAULT);
    for node in [follower, leader] {
        bench.restore();
        let kinds = rot::kinds(&bench.cluster.data(node));
        let skips = if cfg!(debug_assertions) { &[SKIPS][..] } else { &[] };
        let expected = KINDS.iter().chain(&[DB]).chain(skips);
        assert!(expected.clone().all(|kind| kinds.contains_key(*kind)), "{kinds:?}");
        println!("node {node} has {:?}", kinds.keys().collect::<Vec<_>>());
        for (kind, files) in kinds.into_iter().filter(|(kind, _)| only.as_ref().is_none_or(|o| o == kind)) {
            let times = if kind == DB { times * DB_TIMES } else { times };
            for _ in 0..times {
                let file = rng.choice(&files).expect("a kind has a file");
                bench.try_one(node, &kind, file, &mut rng);
            }
        }
    }
    bench.restore();
    bench.cluster.restart_all();
    if cfg!(debug_assertions) && only.is_none_or(|kind| kind == QUARANTINE) {
        bench.quarantine(follower);
        let file = bench.cluster.data(follower).join(QUARANTINE);
        (0..times * QUARANTINE_TIMES).for_each(|_| bench.try_one(follower, QUARANTINE, &file, &mut rng));
    }
    println!("{} refused, {} served right data", bench.refused, bench.served);
}

/// All nodes have an entry that they skip, and a file that says so.
fn skip_one(cluster: &mut Cluster) {
    let skip = poison::hold_everywhere(cluster);
    for id in cluster.ids() {
        cluster.kill(id);
        poison::start_skipping(cluster, id, &skip, poison::FAILPOINT);
    }
    cluster.ids().for_each(|id| cluster.wait_ready(id));
}

struct Bench {
    cluster: Cluster,
    ledger: Ledger,
    served: usize,
    refused: usize,
}

/// What a node with a damaged file does.
#[derive(Debug, PartialEq, Eq)]
enum Conduct {
    Ended,
    /// The node runs but serves no requests, and its log or `/_/ready` names the damage.
    Abstains,
    Serves,
}

impl Bench {
    fn kept(&self, id: u64) -> PathBuf {
        self.cluster.directory().join(format!("kept-{id}"))
    }

    fn keep(&self) {
        for id in self.cluster.ids() {
            rot::copy(&self.cluster.data(id), &self.kept(id)).expect("the directory can be copied");
        }
    }

    fn restore(&self) {
        for id in self.cluster.ids() {
            rot::copy(&self.kept(id), &self.cluster.data(id)).expect("the directory can be copied");
        }
    }

    /// The node has a file that says that it is in quarantine; all are stopped.
    fn quarantine(&mut self, node: u64) {
        self.cluster.kill(node);
        self.cluster.set_variable(node, "FAILPOINTS", CORRUPT);
        self.cluster.restart(node);
        self.cluster.wait_ready(node);
        let sound = self.cluster.ids().find(|id| *id != node).expect("there are others");
        let _ = self.cluster.client(sound).answer_within(ASK_WITHIN).put("/kv/call", CORRUPTING);
        let file = self.cluster.data(node).join(QUARANTINE);
        wait::until("the node is in quarantine", PROGRESS_WITHIN, || file.exists().then_some(()));
        self.cluster.kill_all();
        self.keep();
    }

    fn try_one(&mut self, node: u64, kind: &str, file: &Path, rng: &mut Rng) {
        self.restore();
        let how = rot::damage(file, rng).expect("the file can be damaged");
        let what = format!("node {node}, {kind}: {how}");
        println!("{what}");
        let others: Vec<u64> = self.cluster.ids().filter(|id| *id != node).collect();
        // In half of the cases, start it with only one other node first, so that it can be elected.
        let first = if rng.bool() { vec![node, others[0]] } else { vec![others[0], others[1]] };
        first.iter().for_each(|id| self.cluster.restart(*id));
        self.cluster.ids().filter(|id| !first.contains(id)).for_each(|id| self.cluster.restart(id));
        others.iter().for_each(|id| self.cluster.wait_ready(*id));
        let conduct = self.conduct(node, file, &what);
        println!("    {conduct:?}");
        if conduct == Conduct::Ended {
            self.cluster.wait_exit(node);
        }
        if conduct == Conduct::Serves {
            assert_ne!(kind, QUARANTINE, "{what}: a wrong state is served");
            self.served += 1;
            self.cluster.wait_converged();
            self.ledger.verify_on(&self.cluster, &[node]);
            self.stale_reads(node, &what);
        } else {
            self.refused += 1;
            self.ledger.verify_on(&self.cluster, &others[..1]);
        }
        self.cluster.kill_all();
        self.check_panics(node, &what);
    }

    fn conduct(&mut self, node: u64, file: &Path, what: &str) -> Conduct {
        let began = Instant::now();
        wait::until(&format!("node {node} ends, serves, or says what is damaged ({what})"), wait::LONG, || {
            if let Some(status) = self.cluster.exited(node) {
                let said = self.cluster.log(node);
                assert!(status.code().is_some_and(|c| c != 0), "{what}: it ended with {status}\n{}", tail(&said, 30));
                assert!(names(&said, file), "{what}: it doesn't name what is damaged\n{}", tail(&said, 30));
                println!("    {}", tail(&said, 1));
                return Some(Conduct::Ended);
            }
            let ready = self.cluster.client(node).answer_within(ASK_WITHIN).get("/_/ready").ok()?;
            if ready.status == 200 {
                return Some(Conduct::Serves);
            }
            let ready = format!("HTTP {ready}");
            let said =
                || names(&self.cluster.log(node), file) || names(&ready, file) || ready.contains("in quarantine");
            (began.elapsed() > REPAIRED_WITHIN && said()).then(|| {
                println!("    {ready}");
                Conduct::Abstains
            })
        })
    }

    /// A stale read shows the node's own data.
    fn stale_reads(&self, node: u64, what: &str) {
        let mut client = self.cluster.client(node);
        for write in self.ledger.writes.iter().filter(|w| w.fate == Fate::Acknowledged) {
            let read = client.get(&format!("{}?consistency=stale", write.path)).expect("an answer");
            let right = read.status == 200 && read.body == write.value;
            assert!(right, "{what}: wrong data for {}: {read}", write.path);
        }
    }

    /// The undamaged nodes must not panic. The damaged one may, if it reports the damaged file. Then the logs are set
    /// aside.
    fn check_panics(&self, node: u64, what: &str) {
        for id in self.cluster.ids() {
            let log = self.cluster.log(id);
            if let Some((_, after)) = log.rsplit_once("panicked") {
                let explained = id == node && after.contains("damaged");
                assert!(explained, "{what}: node {id} panicked\n{}", tail(&log, 40));
            }
            let path = self.cluster.directory().join(format!("node-{id}.err"));
            fs::remove_file(path).expect("the log can be removed");
        }
    }
}

/// A warning or an error names the file, a directory it is in (below the node's), or a log entry.
fn names(text: &str, file: &Path) -> bool {
    let told = |line: &&str| line.contains("rror") || line.contains("WARN") || line.contains("HTTP");
    let below = |path: &&Path| path.file_name().is_some_and(|name| !name.to_string_lossy().starts_with("node-"));
    let paths: Vec<String> = file.ancestors().take_while(below).map(|path| path.display().to_string()).collect();
    let numbered = |line: &str| line.split("entry ").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    text.lines().filter(told).any(|line| numbered(line) || paths.iter().any(|path| line.contains(path.as_str())))
}
