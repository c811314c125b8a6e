//! Installs snapshots into a running state machine, and checks the order of its notifications.

use openraft::storage::RaftStateMachine;
use parking_lot::Mutex;

use super::*;
use crate::snapshot::Snapshots;
use crate::{ApplyControl, ApplyFault, ApplyObserver, Backlog, Gate, StateHandles, StateMachine, View, digest};
use raftlet_entry::{BatchId as Id, Entry, LogId, SnapshotFile};
use raftlet_program::BatchReplies;

/// Records each notification, with the index that was readable at that moment.
#[derive(Default)]
struct Recorder {
    events: Mutex<Vec<(String, u64)>>,
    view: std::sync::OnceLock<View>,
}

impl Recorder {
    fn record(&self, event: String) {
        let readable = self.view.get().map_or(0, |view| view.borrow().applied_index());
        self.events.lock().push((event, readable));
    }
}

impl ApplyObserver for Recorder {
    fn applied(&self, id: Id, _: LogId, _: BatchReplies) {
        self.record(format!("applied {}", id.sequence));
    }

    fn changed(&self, _: crate::ChangeResult) {}

    fn term_began(&self, term: u64, _: &[Id]) {
        self.record(format!("term {term}"));
    }

    fn withheld(&self, id: Id) {
        self.record(format!("withheld {}", id.sequence));
    }

    fn replaced(&self) {
        self.record("replaced".into());
    }
}

/// An empty backlog.
struct EmptyBacklog;

impl Backlog for EmptyBacklog {
    fn read(&self, _start: u64, _end: u64) -> std::io::Result<Vec<Entry>> {
        unreachable!("the gate stays open")
    }
}

struct Setup {
    machine: StateMachine,
    view: View,
    recorder: Arc<Recorder>,
    snapshots: Arc<Snapshots>,
    gate: Arc<Gate>,
    fault: ApplyFault,
    _dir: tempfile::TempDir,
}

fn setup() -> Setup {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = Snapshots::open(dir.path()).unwrap();
    let recorder = Arc::new(Recorder::default());
    let gate = Gate::open(dir.path(), &[], None).unwrap();
    let control = ApplyControl { gate: gate.clone(), backlog: Box::new(EmptyBacklog), last_index_at_start: 0 };
    let (machine, StateHandles { view, fault, .. }) = StateMachine::start(
        Arc::new(crate::testing::NoCompiler),
        snapshots.clone(),
        recorder.clone(),
        Default::default(),
        control,
    )
    .unwrap();
    let _ = recorder.view.set(view.clone());
    Setup { machine, view, recorder, snapshots, gate, fault, _dir: dir }
}

impl Setup {
    async fn install(&mut self, file: SnapshotFile) -> std::io::Result<()> {
        self.machine.install_snapshot(&file.meta.clone(), file).await
    }

    /// Waits for this many events and returns them.
    async fn wait_for(&self, count: usize) -> Vec<(String, u64)> {
        let arrived = async {
            while self.recorder.events.lock().len() < count {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(30), arrived).await.expect("it comes soon");
        self.events()
    }

    fn events(&self) -> Vec<(String, u64)> {
        std::mem::take(&mut *self.recorder.events.lock())
    }
}

fn state(term: u64, index: u64) -> ConsistentState {
    full(term, index, map([(vec![1], vec![2; 100_000])]), b"module")
}

#[tokio::test]
async fn pending_batches_fail_before_the_state_is_swapped_and_the_term_is_announced_after() {
    let mut setup = setup();
    let wanted = state(3, 40);
    let file = setup.snapshots.build(&wanted).unwrap();
    assert_eq!(setup.machine.applied_state().await.unwrap().0, None);
    setup.install(file).await.unwrap();
    assert_eq!(setup.events(), [("replaced".into(), 0), ("term 3".into(), 40)]);
    let installed = setup.machine.loader().consistent_state().await.unwrap();
    assert_eq!(digest::content(&installed), digest::content(&wanted));
    assert_eq!((installed.time_ms, installed.leadership), (wanted.time_ms, wanted.leadership));
    assert_eq!(installed.first_command, wanted.first_command);
    assert_eq!(
        (installed.digest, installed.cluster_id, &installed.uploads),
        (wanted.digest, wanted.cluster_id, &wanted.uploads)
    );
    assert_eq!(installed.mounts[0].idempotency.keys(), 3, "a repeated command must not happen again");
    assert_eq!(setup.machine.applied_state().await.unwrap(), (wanted.applied, (*wanted.membership).clone()));
}

#[tokio::test]
async fn apply_continues_after_a_snapshot() {
    use raftlet_entry::testing::entry;
    let mut setup = setup();
    let file = setup.snapshots.build(&state(3, 40)).unwrap();
    setup.install(file).await.unwrap();
    setup.events();
    let next = entry(3, 41, 0);
    setup.machine.apply(futures_util::stream::iter([Ok((next, None))])).await.unwrap();
    // The term is not told again.
    assert_eq!(setup.wait_for(1).await, [("applied 41".into(), 41)]);
}

#[tokio::test]
async fn a_panic_of_the_apply_thread_is_reported_to_openraft_and_to_the_node() {
    use raftlet_entry::testing::entry;
    let mut setup = setup();
    let file = setup.snapshots.build(&state(3, 40)).unwrap();
    setup.install(file).await.unwrap();
    // One is missing.
    setup.machine.apply(futures_util::stream::iter([Ok((entry(3, 42, 0), None))])).await.unwrap();
    let wait = tokio::time::timeout(std::time::Duration::from_secs(30), setup.fault.clone().wait()).await;
    assert!(wait.expect("the node is told").contains("panicked"));
    assert!(setup.machine.apply(futures_util::stream::iter([Ok((entry(3, 43, 0), None))])).await.is_err());
}

#[tokio::test]
async fn an_older_snapshot_changes_nothing() {
    let mut setup = setup();
    let (older, newer) = (setup.snapshots.build(&state(3, 30)).unwrap(), setup.snapshots.build(&state(3, 40)).unwrap());
    setup.install(newer).await.unwrap();
    setup.events();
    setup.install(older).await.unwrap();
    assert_eq!((setup.events(), setup.view.borrow().applied_index()), (vec![], 40));
}

#[tokio::test]
async fn openraft_is_not_given_a_snapshot_that_is_beyond_the_state() {
    let mut setup = setup();
    let first = setup.snapshots.build(&state(3, 30)).unwrap();
    let index = |found: Option<openraft::alias::SnapshotOf<raftlet_entry::TypeConfig, SnapshotFile>>| {
        found.map(|s| s.meta.last_log_id.unwrap().index)
    };
    assert_eq!(index(setup.machine.get_current_snapshot().await.unwrap()), Some(30));
    setup.install(first).await.unwrap();
    setup.snapshots.build(&state(3, 40)).unwrap();
    assert_eq!(index(setup.machine.get_current_snapshot().await.unwrap()), Some(30));
}

#[tokio::test]
async fn a_file_that_was_damaged_meanwhile_is_not_installed() {
    let mut setup = setup();
    let file = setup.snapshots.build(&state(3, 40)).unwrap();
    std::fs::OpenOptions::new().write(true).open(&file.path).unwrap().set_len(file.bytes - 1).unwrap();
    let (path, error) = (file.path.clone(), setup.install(file).await.unwrap_err().to_string());
    assert!(error.contains(path.to_str().unwrap()), "{error}");
    assert_eq!((setup.events(), setup.view.borrow().applied), (vec![], None));
}

/// The leader's digest differs from this node's, so one of the two has diverged.
#[tokio::test]
async fn response_is_withheld_on_digest_mismatch_before_term_is_announced() {
    use openraft::EntryPayload;
    use raftlet_entry::testing::entry;
    let mut setup = setup();
    let file = setup.snapshots.build(&state(3, 40)).unwrap();
    setup.install(file).await.unwrap();
    setup.events();
    setup.gate.follow(Some(4));
    let (batch, mut wrong) = (entry(4, 41, 0), entry(4, 42, 0));
    let EntryPayload::Normal(proposal) = &mut wrong.payload else { panic!("a batch") };
    (proposal.header.digest_index, proposal.header.digest) = (40, [0xee; 16]);
    setup.machine.apply(futures_util::stream::iter([Ok((batch, None)), Ok((wrong, None))])).await.unwrap();
    assert_eq!(setup.wait_for(2).await, [("withheld 41".into(), 41), ("term 4".into(), 41)]);
    assert!(setup.gate.may_serve().is_err());
}
