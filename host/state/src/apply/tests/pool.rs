//! Tests the state machine with its real threads.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use openraft::storage::RaftStateMachine;
use raftlet_entry::{LEVEL, LogId};

use super::*;
use crate::snapshot::Snapshots;
use crate::{ApplyControl, ApplyObserver, Gate, StateHandles, StateMachine, digest};

struct Sink(Sender<(u64, Vec<String>)>);

impl ApplyObserver for Sink {
    fn applied(&self, id: BatchId, _: LogId, replies: BatchReplies) {
        let _ = self.0.send((id.sequence, texts(replies)));
    }

    fn changed(&self, _: crate::ChangeResult) {}

    fn term_began(&self, _: u64, _: &[BatchId]) {}

    fn withheld(&self, id: BatchId) {
        panic!("{id} is in doubt");
    }

    fn replaced(&self) {}
}

struct Node {
    machine: StateMachine,
    handles: StateHandles,
    responses: Receiver<(u64, Vec<String>)>,
    log: Log,
    /// Until it is dropped, the compiler's hook blocks for the modules that [`Node::new`] was told about.
    block: Option<Sender<()>>,
    _dir: tempfile::TempDir,
}

impl Node {
    fn new(blocked: &'static str) -> Node {
        let (dir, log, (respond, responses)) = (tempfile::tempdir().unwrap(), Log::at_level(LEVEL), channel());
        let (block, unblocked) = channel();
        let unblocked = Mutex::new(unblocked);
        let hook = move |input: &[u8]| {
            if input.starts_with(blocked.as_bytes()) {
                let _ = unblocked.lock().recv();
            }
        };
        let gate = Gate::open(dir.path(), &[], None).unwrap();
        let control = ApplyControl { gate, backlog: Box::new(log.clone()), last_index_at_start: 0 };
        let (compiler, snapshots) = (Arc::new(TestCompiler(Arc::new(hook))), Snapshots::open(dir.path()).unwrap());
        let (machine, handles) =
            StateMachine::start(compiler, snapshots, Arc::new(Sink(respond)), Arc::default(), control).unwrap();
        Node { machine, handles, responses, log, block: Some(block), _dir: dir }
    }

    /// Delivers the entries that were logged since the last call.
    async fn commit(&mut self) {
        let next = self.handles.view.borrow().next_index();
        let entries = self.log.read(next, self.log.len()).unwrap().into_iter().map(|entry| Ok((entry, None)));
        self.machine.apply(futures_util::stream::iter(entries)).await.unwrap();
    }

    /// Waits for the next responses, checks them, and returns their index.
    fn next_response(&self) -> u64 {
        let (index, texts) = self.responses.recv_timeout(Duration::from_secs(60)).expect("a batch is applied");
        assert_eq!(Some(texts), self.log.lock().entries[index as usize].responses);
        index
    }

    async fn finish(mut self) {
        self.block = None;
        let state = self.machine.loader().consistent_state().await.unwrap();
        assert_eq!(digest::content(&state), digest::content(&self.log.state(self.log.len() - 1)));
    }
}

#[tokio::test]
async fn a_module_is_served_while_more_modules_than_cpus_are_busy() {
    let mut node = Node::new("slow");
    node.log.deploy("/fast", "fast");
    for path in (0..6).map(|n| format!("/slow{n}")) {
        node.log.deploy(&path, "slow");
        node.log.batch(&[(&path, "a")]);
    }
    for _ in 0..100 {
        let index = node.log.batch(&[("/fast", "a")]);
        node.commit().await;
        assert_eq!(node.next_response(), index);
    }
    node.finish().await;
}

#[tokio::test]
async fn a_module_is_served_while_a_new_one_compiles() {
    let mut node = Node::new("compile new");
    node.log.deploy("/", "old");
    node.commit().await;
    node.log.deploy("/new", "new");
    node.log.batch(&[("/new", "a")]);
    let index = node.log.batch(&[("/", "a")]);
    node.commit().await;
    assert_eq!(node.next_response(), index);
    let state = node.handles.view.borrow().clone();
    assert!(!state.mount("/new").unwrap().is_compiled());
    assert!(state.changed_since(state.basis("/new/x"), "/new/x"), "a request for it has to wait");
    node.finish().await;
}

#[tokio::test]
async fn no_job_is_lost_while_modules_are_deployed_and_removed() {
    let mut node = Node::new("none");
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..300 {
        let mut batches = 0;
        for _ in 0..rng.usize(1..10) {
            let path = format!("/{}", rng.u8(..4));
            match rng.u8(..8) {
                0 => node.log.deploy(&path, "module"),
                1 => node.log.append(Kind::RemoveModule, path.into()),
                _ => {
                    batches += 1;
                    node.log.batch(&[(&path, "a")])
                }
            };
        }
        node.commit().await;
        (0..batches).for_each(|_| _ = node.next_response());
    }
    node.finish().await;
}
