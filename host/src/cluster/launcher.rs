//! Runs the nodes of a local cluster as child processes: starts them, waits until they are ready, and stops them. Used
//! by `cluster start` and `bench`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::bail;
use futures_util::future::join_all;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::dir::{ClusterDir, Manifest};
use super::ports::Ports;
use super::process::{DesiredState, Event, NodeSpec, supervise_node};
use crate::config_sources::SharedSettings;
use crate::node_status::{brief_status, is_ready, status};
use raftlet_admin::Status;
use raftlet_client::Url;
use raftlet_config::BootstrapOptions;

/// How long all nodes may take to become ready.
pub const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of one status request.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Polling interval while nodes are starting.
const START_POLL: Duration = Duration::from_millis(50);
/// How many lines of a failed node's log an error message quotes.
const TAIL_LINES: usize = 12;

/// What to start.
#[derive(Debug, Clone)]
pub struct Plan {
    pub executable: PathBuf,
    pub cluster_dir: ClusterDir,
    /// Node 1 first.
    pub ports: Vec<Ports>,
    /// Whether node 1 bootstraps the cluster. Only one node may: two would create two clusters.
    pub bootstrap: bool,
    pub module: Option<PathBuf>,
    /// The module's initial configuration.
    pub bootstrap_options: BootstrapOptions,
    pub settings: SharedSettings,
    /// Whether to restart nodes that exit.
    pub restart: bool,
    /// IDs of nodes that have been removed.
    pub gone: BTreeSet<u64>,
}

/// The running child processes. Dropping it kills them.
#[derive(Debug)]
pub struct Cluster {
    plan: Plan,
    cluster_dir: ClusterDir,
    nodes: Nodes,
    desired: watch::Sender<DesiredState>,
    /// Weak, so that the channel closes when the last supervisor task has finished.
    report: mpsc::WeakUnboundedSender<Event>,
    events: mpsc::UnboundedReceiver<Event>,
    tasks: JoinSet<()>,
}

/// The client URLs of the nodes, in the order of their IDs.
#[derive(Debug, Clone)]
pub struct Nodes {
    pub urls: Vec<Url>,
}

impl Nodes {
    /// Each node's status, or `None` if it doesn't respond in time.
    pub async fn statuses(&self) -> Vec<Option<Status>> {
        join_all(self.urls.iter().map(|url| async { status(url, STATUS_TIMEOUT).await.ok() })).await
    }

    /// Like [`Nodes::statuses`], without the modules.
    pub async fn brief_statuses(&self) -> Vec<Option<Status>> {
        join_all(self.urls.iter().map(|url| async { brief_status(url, STATUS_TIMEOUT).await.ok() })).await
    }

    /// Whether each node is ready to serve requests.
    pub async fn ready(&self) -> Vec<bool> {
        join_all(self.urls.iter().map(|url| is_ready(url, STATUS_TIMEOUT))).await
    }
}

impl Cluster {
    /// Must be called on the main thread, inside a current-thread runtime: the parent-death signal fires when the
    /// *thread* that spawned the child exits.
    pub fn launch(plan: Plan) -> Cluster {
        let desired = watch::Sender::new(DesiredState::Run);
        let (report, events) = mpsc::unbounded_channel();
        let (cluster_dir, tasks) = (plan.cluster_dir.clone(), JoinSet::new());
        let nodes = Nodes { urls: Vec::new() };
        let ports = plan.ports.clone();
        let mut cluster = Cluster { plan, cluster_dir, nodes, desired, report: report.downgrade(), events, tasks };
        (1..).zip(ports).for_each(|(id, ports)| cluster.start(id, ports, None));
        cluster
    }

    /// Starts another node, which joins with this invitation. Must be called on the same thread as [`Cluster::launch`].
    pub fn add(&mut self, ports: Ports, invitation: String) {
        self.plan.ports.push(ports);
        self.start(self.plan.ports.len() as u64, ports, Some(invitation));
    }

    fn start(&mut self, id: u64, ports: Ports, join: Option<String>) {
        let Plan { executable, cluster_dir, bootstrap, module, bootstrap_options, settings, restart, gone, .. } =
            &self.plan;
        self.nodes.urls.push(Url::new("127.0.0.1", ports.client));
        if gone.contains(&id) {
            return;
        }
        let peers = (1..).zip(&self.plan.ports).filter(|(id, _)| !gone.contains(id));
        let peers = peers.map(|(id, ports)| format!("{id}=127.0.0.1:{}", ports.peer));
        let bootstraps = *bootstrap && id == 1;
        let spec = NodeSpec {
            id,
            executable: executable.clone(),
            cluster_dir: cluster_dir.clone(),
            ports,
            bootstrap: bootstraps,
            join,
            peers: peers.collect::<Vec<_>>().join(","),
            module: module.clone().filter(|_| bootstraps),
            bootstrap_options: if bootstraps { bootstrap_options.clone() } else { BootstrapOptions::default() },
            shared: settings.child_flags(self.plan.ports.len()),
            restart: *restart,
        };
        // If all children have exited, the channel is closed and `next_event` reports that.
        if let Some(report) = self.report.upgrade() {
            self.tasks.spawn(supervise_node(spec, self.desired.subscribe(), report));
        }
    }

    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// IDs of the current members. Removed nodes keep their slot in [`Nodes::urls`].
    pub fn members(&self) -> impl Iterator<Item = u64> {
        (1..=self.nodes.urls.len() as u64).filter(|id| !self.plan.gone.contains(id))
    }

    /// The manifest to write once all nodes are ready.
    pub fn manifest(&self) -> Manifest {
        Manifest { nodes: self.nodes.urls.len() as u64, founded: true, gone: self.plan.gone.clone() }
    }

    /// Waits for the next event of a child. Returns `None` when all have exited and none will be restarted.
    pub async fn next_event(&mut self) -> Option<Event> {
        let event = self.events.recv().await;
        if let Some(Event::Removed { id }) = &event {
            self.plan.gone.insert(*id);
        }
        event
    }

    /// Waits until there is a leader and all nodes are ready. Fails with the end of a node's log if that node exits or
    /// the timeout expires.
    pub async fn wait_until_ready(&mut self, timeout: Duration) -> anyhow::Result<Vec<Status>> {
        let started = Instant::now();
        loop {
            let poll = async {
                let (ready, statuses) = (self.nodes.ready().await, self.nodes.statuses().await);
                tokio::time::sleep(START_POLL).await;
                (ready, statuses)
            };
            let waiting = tokio::select! {
                (ready, statuses) = poll => {
                    let all: Vec<_> = statuses.iter().flatten().cloned().collect();
                    let has_leader = !all.is_empty() && all.iter().all(|s| s.leader_id.is_some());
                    let waiting: Vec<u64> = self.members().filter(|id| !ready[*id as usize - 1]).collect();
                    if has_leader && waiting.is_empty() {
                        return Ok(all);
                    }
                    waiting
                }
                event = self.events.recv() => match event {
                    Some(Event::Removed { id }) => {
                        self.plan.gone.insert(id);
                        continue;
                    }
                    event => bail!("{}", self.explain(event.as_ref())),
                },
            };
            if started.elapsed() > timeout {
                let id = waiting.first().copied().unwrap_or(1);
                let (log, tail) = (self.cluster_dir.log_file(id), self.cluster_dir.log_tail(id, TAIL_LINES));
                let seconds = timeout.as_secs();
                bail!("not ready within {seconds} s: nodes {waiting:?}; last lines of {}:\n{tail}", log.display());
            }
        }
    }

    /// Describes an unexpected event, with the end of the node's log.
    pub fn explain(&self, event: Option<&Event>) -> String {
        let (id, description) = match event {
            None => return "all nodes have exited".into(),
            Some(Event::Exited { id, description, .. }) => (*id, description.clone()),
            Some(Event::SpawnFailed { reason, .. }) => return reason.clone(),
            Some(Event::Killed { id }) => (*id, "killed".into()),
            Some(Event::Removed { id }) => (*id, "was removed from the cluster".into()),
        };
        let (log, tail) = (self.cluster_dir.log_file(id), self.cluster_dir.log_tail(id, TAIL_LINES));
        format!("node {id} {description}; last lines of {}:\n{tail}", log.display())
    }

    /// The last line that a node printed.
    pub fn last_log_line(&self, id: u64) -> String {
        self.cluster_dir.log_tail(id, 1)
    }

    /// Shuts all nodes down gracefully, or kills them once `forced` resolves. Returns the IDs of the killed nodes.
    pub async fn stop(mut self, forced: impl Future<Output = ()>) -> Vec<u64> {
        self.desired.send_replace(DesiredState::Drain);
        let mut forced = std::pin::pin!(forced);
        loop {
            tokio::select! {
                node = self.tasks.join_next() => if node.is_none() { break },
                () = &mut forced, if *self.desired.borrow() != DesiredState::Kill => { self.desired.send_replace(DesiredState::Kill); }
            }
        }
        let mut killed = Vec::new();
        while let Ok(event) = self.events.try_recv() {
            if let Event::Killed { id } = event {
                killed.push(id);
            }
        }
        killed
    }
}
