//! Assembles one Raft group on this node: the batcher, Raft, the log and the state machine.
//!
//! Writes flow from `batcher` to `raft`, openraft drives `log` and `state`, and responses return from the state machine
//! to the batcher's pending batches. A process could run several groups; what they would share is `Process`, in the
//! binary.
//!
//! This crate sees modules only through [`Compiler`] and `CompiledModule`. That way openraft's generic code, which is
//! instantiated here, compiles in parallel with wasmtime.

use std::future::Future;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use openraft::RaftLogReader as _;
use openraft::storage::RaftLogStorage as _;
use raftlet_batcher::{Batcher, MixedWindows, PendingBatches, ReadPort, Reads};
use raftlet_budget::Budget;
use raftlet_config::NodeConfig;
use raftlet_disk::Space;
use raftlet_entry::{BatchId, Entry, FIRST_LEVEL, LEVEL, LogId};
use raftlet_log::{LogOptions, SledLog};
use raftlet_metrics::Metrics;
use raftlet_platform::net::Listener;
use raftlet_platform::{mpsc, thread};
use raftlet_program::{BatchReplies, Compiler, RequestError};
use raftlet_raft::identity::{Identity, random};
use raftlet_raft::{Consensus, Contact, InFlightProposals, Parts, SnapshotThreshold, StateSummary, quarantine};
use raftlet_state::health::Health;
use raftlet_state::snapshot::Snapshots;
use raftlet_state::{
    ApplyControl, ApplyFault, ApplyObserver, Backlog, ChangeResult, ExitGuard, Gate, Queries, State, StateHandles,
    StateMachine, Subscribers, Uploads, View,
};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

use bootstrap::{module_mismatch, plan};
pub use built_in::{built_in_digest, read_module};
pub use deploy::{CheckedSettings, Deployer, NewModule};
use dry_run::RecentStates;
use port::Port;
pub use port::admitted_tasks;
pub use restore::CheckedBackup;
pub use settings::{SealingCompiler, merge_settings, seal};

mod bootstrap;
mod built_in;
pub mod data;
mod deploy;
mod dry_run;
mod memory;
mod migrations;
mod port;
mod propose;
mod rehearsal;
mod restore;
mod settings;
mod sql;
mod subscriptions;
mod ticker;
mod upgrade;
mod upload;

/// Delay between attempts to get the commit index from the leader.
const CATCH_UP_RETRY: Duration = Duration::from_millis(50);

/// The log's directory, relative to the data directory.
pub const LOG_DIR: &str = "raft-log";

/// Between attempts to confirm the leader.
const READ_INDEX_RETRY: Duration = Duration::from_millis(50);

/// A group's open on-disk storage.
pub struct Storage {
    pub log: SledLog,
    pub snapshots: Arc<Snapshots>,
}

/// A running group.
pub struct Group {
    config: NodeConfig,
    pub consensus: Arc<Consensus>,
    pub batcher: Batcher,
    pub reads: Reads,
    pub deployer: Arc<Deployer>,
    pub view: View,
    subscribers: Arc<Subscribers>,
    subscription_budget: Arc<Budget>,
    rejects_growth: AtomicBool,
    pub gate: Arc<Gate>,
    pub log: SledLog,
    pub space: Space,
    apply_fault: ApplyFault,
    /// The index that this node must apply before it serves requests. Set when [`catch_up`] returns.
    needed: Arc<OnceLock<u64>>,
    tasks: [AbortHandle; 7],
}

impl Storage {
    /// Opens and verifies the log and the snapshots. If `is_member`, the log must exist: a member that started with an
    /// empty one would have forgotten entries that it acknowledged.
    pub async fn open(config: &NodeConfig, is_member: bool, metrics: &Arc<Metrics>) -> anyhow::Result<Storage> {
        let (observed, quota_bytes) = (metrics.clone(), config.settings.disk.quota_bytes);
        // The log's lock also protects the snapshots. From then on, both are read at the same time.
        let (locked, is_locked) = mpsc::channel();
        let (dir, notify) = (config.dir.clone(), locked.clone());
        let snapshots = thread::spawn_blocking(move || is_locked.recv().map(|()| Snapshots::open(&dir)));
        let options = LogOptions {
            create: !is_member,
            on_locked: Some(Arc::new(move || _ = notify.send(()))),
            on_commit: Some(Arc::new(move |commit| observed.fsync_seconds.observe(commit.fsync_us as f64 / 1e6))),
            ..LogOptions::for_quota(quota_bytes)
        };
        let log_dir = config.dir.join(LOG_DIR);
        let opened = thread::spawn_blocking(move || SledLog::open(&log_dir, options)).await?;
        let log = opened.context("can't open the log")?;
        if (1..log.quota_bytes_min()).contains(&quota_bytes) {
            tracing::warn!(
                "this node's log was created for a larger --disk-quota, and its file may fill the quota permanently; \
                 raise the quota to at least {} MiB",
                log.quota_bytes_min() >> 20
            );
        }
        // For a log that was just created.
        _ = locked.send(());
        Ok(Storage { log, snapshots: snapshots.await??? })
    }
}

impl Group {
    /// Starts the group. `peers` is the listener for connections from other nodes. The guard must be dropped before
    /// the process exits.
    pub fn start(
        config: NodeConfig,
        compiler: Arc<dyn Compiler>,
        metrics: Arc<Metrics>,
        stored: Storage,
        identity: Identity,
        peers: Listener,
    ) -> BoxFuture<'static, anyhow::Result<(Group, ExitGuard)>> {
        // Boxing makes the compiler generate the future's code in this crate instead of the caller's.
        Box::pin(Group::begin(config, compiler, metrics, stored, identity, peers))
    }

    async fn begin(
        config: NodeConfig,
        compiler: Arc<dyn Compiler>,
        metrics: Arc<Metrics>,
        stored: Storage,
        mut identity: Identity,
        peers: Listener,
    ) -> anyhow::Result<(Group, ExitGuard)> {
        let Storage { log, snapshots } = stored;
        let compiler: Arc<dyn Compiler> = Arc::new(SealingCompiler { compiler, dir: config.dir.clone() });
        let log_growth = log.metrics().growth.clone();
        let gate = Gate::open(&config.dir, &config.skip, quarantine::read(&config.dir)?)?;
        let exit = ExitGuard(gate.clone());
        let space = Space::start(&config.dir, config.settings.disk.clone(), log_growth.clone())?;
        let checked_space = space.clone();
        snapshots.set_space_check(Box::new(move |bytes, makes_room| checked_space.check_space(bytes, makes_room)));

        let pending = PendingBatches::new(config.id, random(), metrics.clone());
        let log_reader = LogReader { log: log.clone(), runtime: Handle::current() };
        let backlog = Box::new(log_reader.clone());
        let last_index_at_start = log.clone().get_log_state().await?.last_log_id.map_or(0, |last| last.index);
        let control = ApplyControl { gate: gate.clone(), backlog, last_index_at_start };
        let in_flight = Arc::<InFlightProposals>::default();
        let sink = Arc::new(ApplyListener { pending: pending.clone(), in_flight: in_flight.clone() });
        let (state_machine, StateHandles { view, subscribers, fault: apply_fault }) =
            StateMachine::start(compiler.clone(), snapshots.clone(), sink, metrics.clone(), control)?;

        let bootstrap = plan(&config, &mut identity, &*compiler, &view)?;
        let (stamp_gate, serving_gate, stamped) = (gate.clone(), gate.clone(), view.clone());
        let (preparing, prepared_view) = (compiler.clone(), view.clone());
        let parts = Parts {
            dir: config.dir.clone(),
            identity,
            addresses: config.peers.clone(),
            advertised: config.advertise.clone(),
            client_url: config.client_url.clone(),
            timing: config.settings.raft.clone(),
            log: log.clone(),
            log_growth,
            space: space.clone(),
            loader: state_machine.loader(),
            state_machine,
            view: view.clone(),
            subscribers: subscribers.clone(),
            snapshots,
            due: SnapshotThreshold {
                min_bytes: config.settings.snapshots.log_bytes as u64,
                max_bytes: config.settings.disk.growth_due(),
            },
            metrics: metrics.clone(),
            listener: peers,
            in_flight,
            state_summary: Box::new(move || {
                let (index, digest) = stamp_gate.stamp();
                let state = stamped.borrow();
                StateSummary { index, digest, time_ms: state.is_bootstrapped().then_some(state.time_ms) }
            }),
            bootstrap,
            gate: gate.clone(),
            checks: config.settings.checks.clone(),
            snapshot_bandwidth: config.settings.snapshots.bandwidth as u64,
            may_serve: Box::new(move || serving_gate.may_serve()),
            prepare: Box::new(move |id, activation| deploy::prepare(&*preparing, &prepared_view, id, activation)),
        };
        let loader = parts.loader.clone();
        let consensus = Arc::new(consensus_runtime()?.spawn(Consensus::start(parts)).await??);

        let queries = Queries::start(thread::cpus().max(2))?;
        let (deadline, queue_bytes_max) =
            (config.settings.limits.request_timeout, config.settings.limits.queue_bytes_max);
        let proposals = consensus.proposals.clone();
        let port = Arc::new(Port {
            proposals,
            view: view.clone(),
            queries,
            pending: pending.clone(),
            gate: gate.clone(),
            mixed: MixedWindows::default(),
            deadline,
        });
        let batching = config.settings.batching.clone();
        let batcher = Batcher::start(batching, queue_bytes_max, deadline, port.clone(), pending, metrics.clone());
        let reads = Reads::start(port.clone(), queue_bytes_max, deadline, metrics.clone());
        let freeing = tokio::spawn(free_queues(batcher.clone(), reads.clone(), port.clone()));
        let needed = Arc::new(OnceLock::new());
        let (contact, known) = (consensus.contact.clone(), needed.clone());
        let committed = log.clone().read_committed().await?.map_or(0, |committed| committed.index);
        let catching_up = tokio::spawn(async move {
            let index = catch_up(&port, &contact, committed).await;
            known.get_or_init(|| index);
        });
        let recent_states = Arc::new(RecentStates::default());
        let retaining = tokio::spawn(recent_states.clone().retain_periodically(view.clone(), loader));
        let consensus_too = consensus.clone();
        let deployer = Arc::new(Deployer {
            consensus: consensus_too,
            compiler,
            view: view.clone(),
            recent_states,
            log: log_reader,
            large_restore: Default::default(),
            upload_slots: Semaphore::new(Uploads::capacity(LEVEL)),
        });
        let migrating = tokio::spawn(deployer.clone().migrate());
        let ticking = tokio::spawn(deployer.clone().tick());
        let polling = tokio::spawn(deployer.clone().poll_peers());
        let recording_levels = tokio::spawn(record_levels(log.clone(), view.clone()));
        let tasks = [catching_up, retaining, migrating, ticking, polling, recording_levels, freeing]
            .map(|task| task.abort_handle());
        let group = Group {
            subscription_budget: Budget::new(config.settings.limits.subscription_bytes_max),
            rejects_growth: AtomicBool::new(false),
            config,
            consensus,
            batcher,
            reads,
            deployer,
            view,
            subscribers,
            gate,
            log,
            space,
            apply_fault,
            needed,
            tasks,
        };
        Ok((group, exit))
    }

    /// Resolves with the reason when the group has a fatal fault. The node must then exit.
    pub fn failed(&self) -> impl Future<Output = String> + Send + 'static {
        let (raft, log, apply) = (self.consensus.failed(), self.log.clone(), self.apply_fault.clone().wait());
        let (config, view, needed) = (self.config.clone(), self.view.clone(), self.needed.clone());
        async move {
            tokio::select! {
                reason = raft => reason,
                reason = module_mismatch(&config, &view, &needed) => reason,
                reason = apply => format!("can't apply log entries: {reason}"),
                reason = log.failed() => format!("the log failed: {reason}"),
            }
        }
    }

    /// Waits until a leader confirms an index that includes all acknowledged writes.
    pub async fn read_index(&self) -> u64 {
        loop {
            match self.consensus.proposals.read_index().await {
                Some(index) => return index,
                None => tokio::time::sleep(READ_INDEX_RETRY).await,
            }
        }
    }

    /// False shortly after startup, while the state may lack writes that this node acknowledged before it stopped.
    pub fn has_caught_up(&self) -> bool {
        self.needed.get().is_some()
    }

    /// Like [`Group::has_caught_up`], for the module that serves this path. A slow module can still lag when the node
    /// is ready.
    pub fn has_module_caught_up(&self, path: &str) -> bool {
        self.needed.get().is_some_and(|index| *index == 0 || self.view.borrow().covers(&[path], *index))
    }

    /// Stops accepting writes, and waits up to `within` for those in flight.
    pub async fn drain(&self, timeout: Duration) {
        self.batcher.drain(timeout).await;
    }

    /// Stops what [`Group::start`] started, in reverse order.
    pub async fn stop(&self) {
        self.tasks.iter().for_each(AbortHandle::abort);
        self.consensus.shutdown().await;
        self.gate.begin_shutdown();
        if let Err(e) = self.log.close().await {
            tracing::warn!("the log was not closed cleanly: {e}");
        }
    }
}

/// A runtime with one worker, for openraft's tasks and the peer sockets. They wake each other many times in each round, and with
/// several workers each of those would wake another thread.
fn consensus_runtime() -> std::io::Result<Handle> {
    static OWN: OnceLock<Runtime> = OnceLock::new();
    if Handle::current().metrics().num_workers() == 1 {
        return Ok(Handle::current());
    }
    if OWN.get().is_none() {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("raft").enable_all().build()?;
        OWN.set(runtime).unwrap_or_else(Runtime::shutdown_background);
    }
    Ok(OWN.wait().handle().clone())
}

/// Forwards the state machine's events to the batcher and to the in-flight proposals.
struct ApplyListener {
    pending: Arc<PendingBatches>,
    in_flight: Arc<InFlightProposals>,
}

impl ApplyObserver for ApplyListener {
    fn applied(&self, id: BatchId, log_id: LogId, replies: BatchReplies) {
        self.pending.applied(id, log_id, replies);
    }

    fn changed(&self, result: ChangeResult) {
        self.in_flight.changed(result);
    }

    fn term_began(&self, term: u64, unfinished: &[BatchId]) {
        self.in_flight.term_began(term, unfinished);
    }

    fn withheld(&self, id: BatchId) {
        self.in_flight.withheld(id);
    }

    fn replaced(&self) {
        self.in_flight.replaced();
    }
}

/// Records each new feature level in the log's metadata. A level that arrives in a snapshot has no entry that would do
/// so. Errors are ignored here, because the log reports them on its next write.
async fn record_levels(log: SledLog, mut view: View) {
    let mut recorded_level = FIRST_LEVEL;
    // Waiting wakes this task for every entry, so it ends at the highest level.
    while recorded_level < LEVEL
        && let Ok(state) = view.wait_for(|state| state.level > recorded_level).await.map(|state| state.clone())
    {
        drop(log.raise(state.level).await);
        recorded_level = state.level;
    }
}

/// Background task: frees the request queues of removed modules and of combinations of modules, once the deadlines of
/// their last requests have passed.
async fn free_queues(batcher: Batcher, reads: Reads, port: Arc<Port>) {
    loop {
        let mut removed = [batcher.queue_keys(), reads.queue_keys()].concat();
        let current = port.view.borrow().queue_keys();
        port.mixed.retain(&current);
        removed.retain(|key| !current.contains(key));
        tokio::time::sleep(2 * port.deadline).await;
        for key in removed {
            batcher.free_queue(key);
            reads.free_queues(key);
        }
    }
}

/// Checks that this node may serve its state.
///
/// # Errors
/// The node is in quarantine, or its state may have diverged.
pub fn check_health(gate: &Gate) -> Result<(), RequestError> {
    let Health { quarantine, mismatch, .. } = gate.health();
    if let Some(quarantine) = quarantine {
        return Err(RequestError::Quarantined(quarantine.to_string()));
    }
    mismatch.map_or(Ok(()), |mismatch| Err(RequestError::Held(mismatch.to_string())))
}

/// Waits until this node has applied every entry that it may have acknowledged before it stopped, and returns that
/// index.
///
/// Only the leader knows the index. Without a leader, the local log's `committed` index is used. If a poison entry
/// blocks apply, the result is 0.
///
/// A module that was lagging on the leader too is slow on every node, so the node doesn't wait for it.
async fn catch_up(port: &Port, contact: &Contact, committed: u64) -> u64 {
    let has_applied = |state: &State, index: u64| {
        state.applied_index() >= index && state.covers(&[], index.min(state.leader_settled))
    };
    let newest = async {
        loop {
            match port.read_index().await {
                Some(index) => {
                    drop(port.view.clone().wait_for(|state| has_applied(state, index)).await);
                    return index;
                }
                None => tokio::time::sleep(CATCH_UP_RETRY).await,
            }
        }
    };
    let leaderless = async {
        loop {
            if port.gate.health().poison.is_some() {
                return 0;
            }
            if committed > 0 && contact.outage().is_some() && has_applied(&port.view.borrow(), committed) {
                return committed;
            }
            tokio::time::sleep(CATCH_UP_RETRY).await;
        }
    };
    tokio::select! { index = newest => index, index = leaderless => index }
}

/// Blocking access to the log, for entries that arrived while apply was suspended, and for dry runs.
#[derive(Clone)]
struct LogReader {
    log: SledLog,
    runtime: Handle,
}

impl Backlog for LogReader {
    fn read(&self, start: u64, end: u64) -> std::io::Result<Vec<Entry>> {
        let mut log = self.log.clone();
        thread::block_on(&self.runtime, log.limited_get_log_entries(start, end))
    }
}
