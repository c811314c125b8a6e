//! The apply thread must apply entries in log order with a real module, even after the gate has suspended apply.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::RaftStateMachine;
use parking_lot::Mutex;
use raftlet_contract::{Batch, Method};

use raftlet_entry::codec::log_id;
use raftlet_entry::{BatchId, Entry, EntryHeader, Kind, LEVEL, LogId, Proposal};
use raftlet_program::{BatchReplies, Compiler as _, Limits};
use raftlet_state::health::{DigestKind, DigestMismatch, MismatchCause};
use raftlet_state::snapshot::Snapshots;
use raftlet_state::{Activation, ApplyControl, ApplyObserver, Backlog, Gate, StateMachine};

use super::assemble::mark_and;
use super::{ENGINE, request};

/// Index, and a letter for each reply: T for a trap.
#[derive(Default)]
struct Recorder(Mutex<Vec<(u64, String)>>);

impl ApplyObserver for Recorder {
    fn applied(&self, id: BatchId, _: LogId, replies: BatchReplies) {
        let letters =
            replies.into_each().iter().map(|r| if format!("{r:?}").contains("Trap") { 'T' } else { '.' }).collect();
        self.0.lock().push((id.sequence, letters));
    }

    fn changed(&self, _: raftlet_state::ChangeResult) {}

    fn term_began(&self, _: u64, _: &[BatchId]) {}

    fn withheld(&self, _: BatchId) {
        panic!("nothing is withheld");
    }

    fn replaced(&self) {}
}

/// All entries there ever were, with two commands each.
struct Log;

impl Backlog for Log {
    fn read(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        Ok((start..end).map(|index| batch(index, 2)).collect())
    }
}

fn entry(index: u64, kind: Kind, bytes: Bytes) -> Entry {
    let id = BatchId { node: 1, boot: 1, sequence: index };
    let header = EntryHeader { kind, id, time_ms: 7, digest_index: 0, digest: [0; 16] };
    Entry::new(log_id(1, index), EntryPayload::Normal(Proposal { header, bytes }))
}

/// The second command of a batch traps.
fn batch(index: u64, commands: usize) -> Entry {
    let commands = vec![request(Method::Post, "/", b""); commands];
    entry(index, Kind::Batch, Batch { commands }.to_bytes().into())
}

struct Setup {
    machine: StateMachine,
    recorded: Arc<Recorder>,
    gate: Arc<Gate>,
    _dir: tempfile::TempDir,
}

impl Setup {
    /// With a module; the next index is 2.
    async fn new() -> Setup {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(dir.path()).unwrap();
        let recorded = Arc::new(Recorder::default());
        let gate = Gate::open(dir.path(), &[], None).unwrap();
        let control = ApplyControl { gate: gate.clone(), backlog: Box::new(Log), last_index_at_start: 0 };
        let (machine, ..) =
            StateMachine::start(Arc::new(ENGINE.clone()), snapshots, recorded.clone(), Default::default(), control)
                .unwrap();
        let mut setup = Setup { machine, recorded, gate, _dir: dir };
        let module = mark_and(&[1], "unreachable").core();
        let activation = Activation::of(&module, 7, Limits::default(), ENGINE.identity(LEVEL)).to_bytes();
        setup.apply([entry(0, Kind::ModuleChunk, module.into()), entry(1, Kind::ActivateModule, activation)]).await;
        setup
    }

    async fn apply(&mut self, entries: impl IntoIterator<Item = Entry>) {
        let entries: Vec<_> = entries.into_iter().map(|entry| Ok((entry, None))).collect();
        self.machine.apply(futures_util::stream::iter(entries)).await.unwrap();
    }

    /// Waits for this many events and returns them.
    async fn wait_for(&self, count: usize) -> Vec<(u64, String)> {
        let come = async {
            while self.recorded.0.lock().len() < count {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), come).await.expect("it comes soon");
        std::mem::take(&mut *self.recorded.0.lock())
    }
}

#[tokio::test]
async fn entries_are_applied_in_order() {
    let mut setup = Setup::new().await;
    setup.apply((2..200).map(|index| batch(index, 1))).await;
    let recorded = setup.wait_for(198).await;
    assert!(recorded.into_iter().eq((2..200).map(|index| (index, ".".to_owned()))));
}

#[tokio::test]
async fn entries_held_by_gate_are_applied_before_later_ones() {
    let mut setup = Setup::new().await;
    setup.gate.mismatch(DigestMismatch {
        what: DigestKind::Chain,
        index: 1,
        reason: MismatchCause::NoMajority { digests: String::new() },
    });
    setup.apply([batch(2, 1), batch(3, 1)]).await;
    setup.apply([batch(4, 1)]).await;
    // This queues up behind them.
    setup.machine.loader().consistent_state().await.unwrap();
    assert_eq!(setup.wait_for(0).await, []);
    setup.gate.clear_mismatch(DigestKind::Chain, 1);
    // Read from the log again, whose entries have two commands.
    assert_eq!(setup.wait_for(3).await, [2, 3, 4].map(|index| (index, ".T".to_owned())));
    setup.apply([batch(5, 1)]).await;
    assert_eq!(setup.wait_for(1).await, [(5, ".".to_owned())]);
}
