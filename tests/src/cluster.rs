//! A cluster of `raftlet node start` processes in a temporary directory. A test starts, kills, pauses and restarts the
//! nodes, and observes them through `/_/status`. Node ids are 1 to N. A failing test prints the end of each node's log,
//! and a node's panic fails the test.

use std::collections::HashMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;

use crate::http::Client;
use crate::node::{Node, TAIL_LINES};
use crate::ports::Reserved;
use crate::process::{Process, Signal, Usage, tail, usage};
use crate::proxy::{self, Network};
use crate::{paths, wait, wall_clock};

/// A node compiles its modules when it starts, and a JavaScript module takes the longest.
pub const START_TIMEOUT: Duration = wait::LONG.saturating_mul(4);
/// The timeout for an election and its effects.
pub const ELECTION_TIMEOUT: Duration = wait::LONG;
/// How long all nodes may take to apply what they have, on a slow machine, and with a module that takes long.
const APPLY_TIMEOUT: Duration = wait::LONG;
/// How long a graceful stop may take.
pub const STOP_TIMEOUT: Duration = wait::LONG;
/// How long a node may take to detect or do something by itself, and to log it.
const LOG_TIMEOUT: Duration = wait::LONG;
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Arguments that prevent spurious elections and request timeouts on a busy machine. Real elections take longer too.
pub const LONG_TIMEOUTS: [&str; 3] = ["--election-min=10s", "--election-max=15s", "--request-timeout=5m"];

#[derive(Debug)]
pub struct Cluster {
    // Dropped first, so that nobody writes into the directory when it goes.
    nodes: Vec<Member>,
    peers: Vec<(u64, SocketAddr)>,
    /// Stay reserved, so that no other test's node listens where this cluster's still dial.
    retired_ports: Vec<Reserved>,
    network: Option<Network>,
    options: Options,
    directory: TempDir,
}

/// How the nodes are started.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// `--module FILE` for the node that bootstraps.
    pub module: Option<PathBuf>,
    /// More arguments for every node.
    pub args: Vec<OsString>,
    /// The nodes reach each other through a [`Network`] that can be cut and slowed.
    pub proxied: bool,
    /// Each node has its own wall clock (`wall_clock.rs`).
    pub clocks: bool,
    /// The nodes' initial binary, if it isn't the one under test.
    pub binary: Option<PathBuf>,
}

#[derive(Debug)]
struct Member {
    node: Node,
    paused: bool,
    /// A node bootstraps the cluster only at its first start.
    started_before: bool,
    /// The length of its stderr output before its last start.
    log_len_at_start: usize,
}

/// The response of `/_/status`.
#[derive(Debug, Clone, Deserialize)]
pub struct Status {
    pub node_id: u64,
    pub role: String,
    pub leader_id: Option<u64>,
    pub term: u64,
    pub last_log_index: Option<u64>,
    pub applied_index: Option<u64>,
    pub snapshot_index: Option<u64>,
    pub modules: Vec<Module>,
    /// `None` while a slow module makes it unavailable.
    pub state_digest: Option<String>,
    pub members: Value,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Module {
    pub path: String,
    pub name: String,
    pub version: String,
    pub digest: String,
}

impl Options {
    /// Options for a cluster that loses no node: see [`LONG_TIMEOUTS`].
    pub fn long_timeouts() -> Options {
        Options { args: LONG_TIMEOUTS.map(Into::into).into(), ..Options::default() }
    }

    /// Options for nodes with an admin listener.
    pub fn with_admin() -> Options {
        Options { args: ["--admin-listen", "127.0.0.1:0"].map(Into::into).into(), ..Options::default() }
    }
}

impl Cluster {
    /// N nodes with the built-in module, all ready.
    pub fn start(nodes: u64) -> Cluster {
        Self::start_with(nodes, Options::default())
    }

    pub fn start_with(nodes: u64, options: Options) -> Cluster {
        let mut cluster = Self::prepare(nodes, options);
        cluster.restart_all();
        cluster
    }

    /// Reserves ports and creates directories, without starting a process.
    pub fn prepare(nodes: u64, options: Options) -> Cluster {
        let directory = tempfile::Builder::new().prefix("raftlet-test-").tempdir().expect("a temporary directory");
        let member = |id| {
            let mut node = Node::new(directory.path(), &format!("node-{id}"));
            node.binary = options.binary.clone().unwrap_or_else(paths::raftlet);
            Member { node, paused: false, started_before: false, log_len_at_start: 0 }
        };
        let nodes: Vec<Member> = (1..=nodes).map(member).collect();
        let peers: Vec<(u64, SocketAddr)> =
            (1..).zip(&nodes).map(|(id, member)| (id, member.node.peer.address())).collect();
        let network = options.proxied.then(|| Network::between(&peers).expect("ports for the links"));
        Cluster { peers, retired_ports: Vec::new(), network, nodes, options, directory }
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        1..=self.nodes.len() as u64
    }

    pub fn address(&self, id: u64) -> SocketAddr {
        self.node(id).listen.address()
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.ids().map(|id| self.address(id)).collect()
    }

    /// Where the other nodes reach it.
    pub fn peer_address(&self, id: u64) -> SocketAddr {
        self.node(id).peer.address()
    }

    pub fn client(&self, id: u64) -> Client {
        Client::new(self.address(id))
    }

    /// The node's data directory.
    pub fn data(&self, id: u64) -> PathBuf {
        self.node(id).dir.clone()
    }

    /// The whole cluster's temporary directory.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the node's stderr output from all its runs. A background thread writes the log, so a line may appear
    /// after its effect; use `wait_for_log` to wait for one.
    pub fn log(&self, id: u64) -> String {
        self.node(id).log()
    }

    /// Whether the node has written anything to stderr since its last start.
    pub fn has_logged(&self, id: u64) -> bool {
        self.log(id).len() > self.member(id).log_len_at_start
    }

    /// Waits until the node's log contains the text after this byte offset.
    #[track_caller]
    pub fn wait_for_log(&self, id: u64, from: usize, text: &str) {
        let is_logged = || self.log(id).get(from..).is_some_and(|log| log.contains(text)).then_some(());
        if wait::poll(LOG_TIMEOUT, is_logged).is_none() {
            panic!("node {id} doesn't say {text:?}:\n{}", tail(&self.log(id), TAIL_LINES));
        }
    }

    /// The command line of a node.
    pub fn arguments(&self, id: u64, bootstrap: bool) -> Vec<OsString> {
        let mut args = self.node(id).command_line();
        args.extend(["--id".into(), id.to_string().into()]);
        args.extend(["--peers".into(), proxy::peer_list(self.network.as_ref(), &self.peers, id).into()]);
        if bootstrap {
            args.push("--bootstrap".into());
            if let Some(module) = &self.options.module {
                args.extend(["--module".into(), module.into()]);
            }
        }
        args.extend(self.options.args.iter().cloned());
        args
    }

    /// The network between the nodes.
    ///
    /// # Panics
    /// If the cluster was started without [`Options::proxied`].
    #[track_caller]
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("the cluster is proxied")
    }

    /// Starts a node that does not run. Node 1 bootstraps at its first start. Does not wait.
    pub fn restart(&mut self, id: u64) {
        let bootstrap = id == 1 && !self.member(id).started_before;
        let args = self.arguments(id, bootstrap);
        self.restart_with_args(id, &args);
    }

    /// Starts a member without `--id` and `--peers`, so that it uses its stored membership. Does not wait.
    pub fn restart_without_peers(&mut self, id: u64) {
        let mut args = self.arguments(id, false);
        for flag in ["--id", "--peers"] {
            let at = args.iter().position(|arg| arg == flag).expect("every node has it");
            args.drain(at..at + 2);
        }
        self.restart_with_args(id, &args);
    }

    /// Gives a stopped node a new peer port, of which the other nodes' `--peers` know nothing.
    pub fn move_peer_port(&mut self, id: u64) {
        let old = std::mem::replace(&mut self.node_mut(id).peer, Reserved::any().expect("a free port"));
        self.retired_ports.push(old);
    }

    /// Sets a variable in the environment of the node's next start, and of that one only.
    pub fn set_env(&mut self, id: u64, name: &str, value: &str) {
        self.node_mut(id).environment.push((name.to_owned(), value.to_owned()));
    }

    /// Sets the node's binary for its next and later starts.
    pub fn set_binary(&mut self, id: u64, binary: &Path) {
        self.node_mut(id).binary = binary.to_owned();
    }

    /// Starts a node that does not run with these arguments.
    pub fn restart_with_args(&mut self, id: u64, args: &[OsString]) {
        assert!(!self.is_running(id), "node {id} runs already");
        let clock = self.options.clocks.then(|| wall_clock::environment(self.directory(), id)).into_iter().flatten();
        let member = self.member_mut(id);
        (member.started_before, member.log_len_at_start, member.paused) = (true, member.node.log().len(), false);
        member.node.environment.extend(clock);
        member.node.run_as(args);
    }

    /// Starts all nodes that do not run and waits until all are ready.
    #[track_caller]
    pub fn restart_all(&mut self) {
        for id in self.ids() {
            if !self.is_running(id) {
                self.restart(id);
            }
        }
        for id in self.ids() {
            self.wait_ready(id);
        }
    }

    /// SIGKILL.
    pub fn kill(&mut self, id: u64) {
        self.running(id).kill();
        self.node_mut(id).kill();
    }

    /// SIGKILL for all, one right after the other.
    pub fn kill_all(&mut self) {
        for member in self.nodes.iter_mut().filter(|member| member.node.is_started()) {
            member.node.process().signal(Signal::KILL);
        }
        self.nodes.iter_mut().for_each(|member| member.node.kill());
    }

    /// SIGSTOP: the process stays alive but doesn't respond.
    #[track_caller]
    pub fn pause(&mut self, id: u64) {
        self.running(id).pause();
        self.member_mut(id).paused = true;
    }

    /// SIGCONT.
    pub fn resume(&mut self, id: u64) {
        self.running(id).signal(Signal::CONT);
        self.member_mut(id).paused = false;
    }

    /// Any other signal.
    pub fn signal(&mut self, id: u64, signal: Signal) {
        self.running(id).signal(signal);
    }

    /// Sends SIGTERM and waits for the process to exit.
    #[track_caller]
    pub fn terminate(&mut self, id: u64) -> ExitStatus {
        self.signal(id, Signal::TERM);
        self.wait_exit(id)
    }

    /// Waits until the node exits.
    #[track_caller]
    pub fn wait_exit(&mut self, id: u64) -> ExitStatus {
        let status = self.running(id).wait(STOP_TIMEOUT);
        self.node_mut(id).kill();
        status
    }

    /// Returns the node's exit status, if it has exited.
    pub fn exited(&mut self, id: u64) -> Option<ExitStatus> {
        self.node_mut(id).exited()
    }

    pub fn is_paused(&self, id: u64) -> bool {
        self.member(id).paused
    }

    pub fn is_running(&self, id: u64) -> bool {
        self.node(id).is_started()
    }

    #[track_caller]
    pub fn pid(&self, id: u64) -> u32 {
        self.node(id).pid()
    }

    /// Returns a running node's resource usage.
    #[track_caller]
    pub fn usage(&self, id: u64) -> Usage {
        usage(self.pid(id))
    }

    /// None if the node is stopped or paused, or doesn't respond.
    pub fn status(&self, id: u64) -> Option<Status> {
        if !self.is_running(id) || self.member(id).paused {
            return None;
        }
        let response = self.client(id).response_timeout(STATUS_TIMEOUT).get("/_/status").ok()?;
        if response.status != 200 {
            return None;
        }
        let status = serde_json::from_slice::<Status>(&response.body);
        let mut status = status.unwrap_or_else(|e| panic!("status of node {id}: {e}: {response}"));
        status.state_digest.take_if(|digest| digest.is_empty());
        Some(status)
    }

    /// The statuses of the nodes that respond.
    pub fn statuses(&self) -> Vec<Status> {
        self.ids().filter_map(|id| self.status(id)).collect()
    }

    #[track_caller]
    pub fn wait_ready(&mut self, id: u64) {
        self.node_mut(id).wait_ready();
    }

    /// Waits until a quorum follows one leader in one term, and returns the leader's id.
    #[track_caller]
    pub fn leader(&self) -> u64 {
        wait::until("a majority follows one leader", ELECTION_TIMEOUT, || {
            let statuses = self.statuses();
            let leader = statuses.iter().filter(|s| s.role == "leader").max_by_key(|s| s.term)?;
            let follows = |s: &&Status| s.term == leader.term && s.leader_id == Some(leader.node_id);
            let following = statuses.iter().filter(follows).count();
            (following > self.nodes.len() / 2).then_some(leader.node_id)
        })
    }

    /// A node that is not the leader.
    #[track_caller]
    pub fn follower(&self) -> u64 {
        self.leader_and_follower().1
    }

    /// Returns the leader and another node from the same observation, because the leader can change between two.
    #[track_caller]
    pub fn leader_and_follower(&self) -> (u64, u64) {
        let leader = self.leader();
        (leader, self.ids().find(|id| *id != leader).expect("there is more than one node"))
    }

    /// Waits until all running nodes have applied the same last entry; the common digest.
    ///
    /// # Panics
    /// As soon as two nodes, or one node at two times, show different digests at the same index.
    #[track_caller]
    pub fn wait_converged(&self) -> String {
        let running = self.nodes.iter().filter(|n| n.node.is_started() && !n.paused).count();
        let mut seen: HashMap<u64, (u64, String)> = HashMap::new();
        let converged = wait::poll(APPLY_TIMEOUT, || {
            let statuses = self.statuses();
            for s in &statuses {
                let (Some(index), Some(reported)) = (s.applied_index, &s.state_digest) else { continue };
                let (node, digest) = seen.entry(index).or_insert_with(|| (s.node_id, reported.clone()));
                assert_eq!(digest, reported, "nodes {node} and {} differ at index {index}", s.node_id);
            }
            let first = statuses.first()?;
            let same = |s: &Status| {
                s.applied_index == first.applied_index
                    && s.last_log_index == s.applied_index
                    && s.state_digest.is_some()
            };
            (statuses.len() == running && statuses.iter().all(same)).then(|| first.state_digest.clone())?
        });
        converged.unwrap_or_else(|| panic!("not all of {running} nodes applied the same index: {:#?}", self.statuses()))
    }

    fn member(&self, id: u64) -> &Member {
        &self.nodes[id as usize - 1]
    }

    fn member_mut(&mut self, id: u64) -> &mut Member {
        &mut self.nodes[id as usize - 1]
    }

    fn node(&self, id: u64) -> &Node {
        &self.member(id).node
    }

    fn node_mut(&mut self, id: u64) -> &mut Node {
        &mut self.member_mut(id).node
    }

    #[track_caller]
    fn running(&mut self, id: u64) -> &mut Process {
        self.node_mut(id).process()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // All at once, so that no node logs the death of another.
        self.kill_all();
    }
}
