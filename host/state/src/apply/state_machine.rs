//! openraft's interface to the state machine (step 6 of 8). Committed entries arrive here as a stream and go to the
//! thread `apply`, so that no module can delay an election.

use std::io;
use std::sync::{Arc, Weak};

use futures_util::{FutureExt, Stream, StreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use raftlet_disk::failpoint;
use raftlet_entry::{Entry, Kind, LogId, SnapshotFile, StoredMembership, TypeConfig};
use raftlet_metrics::Metrics;
use raftlet_platform::limit;
use raftlet_platform::{mpsc, thread};
use raftlet_program::{Compiler, STACK_BYTES};
use tokio::sync::{oneshot, watch};

use super::feed::{ENTRIES_MAX, Work};
use super::pool::{Pool, Ports};
use crate::snapshot::{Snapshots, restore};
use crate::{ApplyObserver, Backlog, ConsistentState, Gate, Mounts, Subscribers, TaskContext, View};

/// The stack size of threads that run or compile modules: the guest's limit, plus the host's own use.
pub(crate) const THREAD_STACK_BYTES: usize = STACK_BYTES + (4 << 20);

/// The limit on the batches in the apply thread's queue, apart from those that were submitted last.
const APPLY_QUEUE_BYTES: usize = 256 << 10;

/// The gate that may hold entries back, and the log from which they are then read.
pub struct ApplyControl {
    pub gate: Arc<Gate>,
    pub backlog: Box<dyn Backlog>,
    /// The last entry that was in the log when the node started.
    pub last_index_at_start: u64,
}

/// The node's read access to the state machine.
pub struct StateHandles {
    pub view: View,
    pub subscribers: Arc<Subscribers>,
    pub fault: ApplyFault,
}

pub struct StateMachine {
    loader: Loader,
    /// The only strong reference. When it is dropped, the apply threads exit.
    _work: Arc<mpsc::Sender<Work>>,
    /// An upper bound of what is in the apply thread's queue.
    queued_bytes: usize,
}

/// Installs snapshots, and obtains consistent states for new ones.
#[derive(Clone)]
pub struct Loader {
    compiler: Arc<dyn Compiler>,
    view: View,
    snapshots: Arc<Snapshots>,
    work: Weak<mpsc::Sender<Work>>,
}

/// Reports that apply has stopped, because this machine failed or a thread panicked.
#[derive(Clone)]
pub struct ApplyFault(watch::Receiver<Option<String>>);

impl ApplyFault {
    /// Resolves with the reason. Never resolves after a clean shutdown.
    pub async fn wait(mut self) -> String {
        let wait = self.0.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        match wait {
            Some(reason) => reason,
            None => std::future::pending().await,
        }
    }
}

impl StateMachine {
    /// Starts the apply thread, with an empty state: openraft installs the newest snapshot first.
    pub fn start(
        compiler: Arc<dyn Compiler>,
        snapshots: Arc<Snapshots>,
        sink: Arc<dyn ApplyObserver>,
        metrics: Arc<Metrics>,
        control: ApplyControl,
    ) -> io::Result<(StateMachine, StateHandles)> {
        let (publish, view) = watch::channel(Arc::default());
        let (work, incoming) = mpsc::channel();
        let (fail, fault) = watch::channel(None);
        let ApplyControl { gate, backlog, last_index_at_start } = control;
        let (subscribers, backlog) = (Arc::<Subscribers>::default(), backlog.into());
        let ports = Ports { view: publish, sink, subscribers: subscribers.clone(), gate, backlog, fault: fail };
        Pool::start(ports, TaskContext { compiler: compiler.clone(), metrics, last_index_at_start }, incoming)?;
        let work = Arc::new(work);
        let loader = Loader { compiler, view: view.clone(), snapshots, work: Arc::downgrade(&work) };
        let machine = StateMachine { loader, _work: work, queued_bytes: 0 };
        Ok((machine, StateHandles { view, subscribers, fault: ApplyFault(fault) }))
    }

    pub fn loader(&self) -> Loader {
        self.loader.clone()
    }

    /// The newest snapshot that openraft may know of: one that was fetched and not installed yet is beyond its log. At
    /// the start, when nothing is applied, it is about to be installed.
    fn newest(&self) -> Option<SnapshotOf<TypeConfig, SnapshotFile>> {
        let applied = self.loader.view.borrow().applied;
        let known = |file: &SnapshotFile| applied.is_none() || file.meta.last_log_id <= applied;
        let snapshot = self.loader.snapshots.retained().into_iter().find(known)?;
        Some(SnapshotOf::<TypeConfig, SnapshotFile> { meta: snapshot.meta.clone(), snapshot })
    }
}

impl Loader {
    /// The file is loaded on a thread of its own, while older entries are still applied; then the state is swapped
    /// between two of them, unless it is newer already. openraft must have given all entries that are in the snapshot, or
    /// be about to continue after them.
    pub async fn install(&self, snapshot: SnapshotFile) -> io::Result<()> {
        let (compiler, snapshots) = (self.compiler.clone(), self.snapshots.clone());
        let active = self.view.borrow().mounts.clone();
        let (tx, rx) = oneshot::channel();
        let load = move || {
            let _ = tx.send(load(&*compiler, &snapshots, &snapshot, &active));
        };
        // As much stack as the apply thread: a module describes itself when it is compiled.
        thread::spawn_with_stack("install", THREAD_STACK_BYTES, load)?;
        let state = rx.await.map_err(|_| io::Error::other("the thread that read the snapshot panicked"))??;
        self.replace(state).await
    }

    pub(super) async fn replace(&self, state: ConsistentState) -> io::Result<()> {
        let (replaced, done) = oneshot::channel();
        self.submit(Work::Install(Box::new(state), replaced))?;
        done.await.map_err(|_| stopped())
    }

    /// Waits until all modules have applied the entries that are routed now, and returns the state at that point.
    ///
    /// # Errors
    /// The state was replaced meanwhile, or the node is stopping.
    pub async fn consistent_state(&self) -> io::Result<Arc<ConsistentState>> {
        let (reached, state) = oneshot::channel();
        self.submit(Work::Barrier(Box::new(move |state| drop(reached.send(Arc::new(state))))))?;
        state.await.map_err(|_| io::Error::other("the state was replaced by a snapshot"))
    }

    fn submit(&self, work: Work) -> io::Result<()> {
        self.work.upgrade().ok_or_else(stopped)?.send(work).map_err(|_| stopped())
    }
}

fn batch_bytes(entry: &Entry) -> Option<usize> {
    let EntryPayload::Normal(proposal) = &entry.payload else { return None };
    (proposal.header.kind == Kind::Batch).then(|| size_of::<Entry>() + proposal.bytes.len())
}

fn stopped() -> io::Error {
    io::Error::other("the apply thread has stopped")
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = NewestSnapshot;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.loader.view.borrow();
        Ok((state.applied, StoredMembership::clone(&state.membership)))
    }

    /// Submits the entries that are ready. Waits until they are routed only if the queue is full, or if one isn't a batch:
    /// ticks and the bootstrap rely on openraft's report that an entry is applied.
    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(first) = entries.next().await {
            let (entry, responder) = first?;
            let mut ready = vec![entry];
            let mut responders = vec![responder];
            while ready.len() < limit!(ENTRIES_MAX)
                && let Some(Some(more)) = entries.next().now_or_never()
            {
                let (entry, responder) = more?;
                ready.push(entry);
                responders.push(responder);
            }
            let queued = ready.iter().try_fold(self.queued_bytes, |sum, entry| Some(sum + batch_bytes(entry)?));
            let queued = queued.filter(|bytes| *bytes < limit!(APPLY_QUEUE_BYTES, 200));
            let (done, is_routed) = queued.is_none().then(oneshot::channel).unzip();
            self.loader.submit(Work::Apply(ready, done))?;
            if let Some(is_routed) = is_routed {
                is_routed.await.map_err(|_| stopped())?;
            }
            self.queued_bytes = queued.unwrap_or(0);
            responders.into_iter().flatten().for_each(|responder| responder.send(()));
        }
        Ok(())
    }

    /// Snapshots are made elsewhere (`raft/src/snapshots/compaction.rs`), because an error here would stop the node, and a full disk is
    /// no reason to. openraft is given the newest one, and asks only after there is one.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<NewestSnapshot> {
        let newest = self.newest();
        (newest.is_some() || force).then_some(NewestSnapshot(newest))
    }

    async fn get_snapshot_builder(&mut self) -> NewestSnapshot {
        NewestSnapshot(self.newest())
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        self.loader.install(snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<TypeConfig, SnapshotFile>>, io::Error> {
        Ok(self.newest())
    }
}

fn load(
    compiler: &dyn Compiler,
    snapshots: &Snapshots,
    file: &SnapshotFile,
    active: &Mounts,
) -> io::Result<ConsistentState> {
    failpoint!("snapshot.install", io);
    let started = std::time::Instant::now();
    let loaded = snapshots.load(file).map_err(io::Error::other)?;
    let state = restore(compiler, loaded, active).map_err(|fault| io::Error::other(fault.to_string()))?;
    tracing::info!(
        index = state.applied_index(),
        keys = state.keys(),
        ms = started.elapsed().as_millis() as u64,
        "the state was read from {}",
        file.path.display()
    );
    Ok(state)
}

/// Gives openraft the newest snapshot there is.
pub struct NewestSnapshot(Option<SnapshotOf<TypeConfig, SnapshotFile>>);

impl RaftSnapshotBuilder<TypeConfig> for NewestSnapshot {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, SnapshotFile>, io::Error> {
        // openraft asks for one at the start when the log was purged and there is none: of an empty state, then. The
        // node's start refuses that before; this is the second line.
        self.0.take().ok_or_else(|| io::Error::other("the log was purged, but there is no usable snapshot"))
    }
}
