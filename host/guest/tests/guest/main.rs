//! Tests the sandbox with misbehaving modules: small ones in WebAssembly text, one behaviour each, and real ones.

mod apply_order;
mod assemble;
mod contract;
mod crypto;
mod depth;
mod exactly_once;
mod isolation;
mod limits;
mod modules;
mod sdk_modules;
mod sql;

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use raftlet_contract::{Batch, Method, Request};

use raftlet_guest::*;
use raftlet_program::*;

/// One for all tests: its pools take address space.
pub(crate) static ENGINE: LazyLock<Engine> = LazyLock::new(|| Engine::new().unwrap());

const CONTEXT: Context = Context {
    level: 3,
    log_index: 7,
    term: 2,
    time_ms: 1_000,
    leading_since_ms: 900,
    first_command: 100,
    seed: 3,
    store_bytes_max: 0,
    alarm_bytes: None,
    secrets: None,
};
const LOOSE_BOUNDS: QueryBounds = QueryBounds {
    id: RequestId::of_commands(7),
    timeout: Duration::from_secs(60),
    reply_bytes_max: usize::MAX,
    memory_bytes_max: None,
};

/// A simple model of a store.
#[derive(Clone, Default, Debug, PartialEq)]
pub(crate) struct ModelStore {
    base: BTreeMap<Vec<u8>, Vec<u8>>,
    saved: BTreeMap<Vec<u8>, Vec<u8>>,
    current: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl ModelStore {
    fn of(keys: impl IntoIterator<Item = u32>) -> Self {
        let base: BTreeMap<_, _> = keys.into_iter().map(|key| (key.to_le_bytes().to_vec(), vec![1])).collect();
        ModelStore { saved: base.clone(), current: base.clone(), base }
    }

    /// The keys that the text guests write: a position as four bytes.
    fn keys(&self) -> Vec<u32> {
        self.current.keys().filter_map(|key| Some(u32::from_le_bytes(key.as_slice().try_into().ok()?))).collect()
    }
}

impl ReadStore for ModelStore {
    fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.current.get(key).map(Vec::as_slice)
    }

    fn scan<'a>(&'a self, range: KeyRange<'a>) -> Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a> {
        let inside = move |key: &[u8]| range.start.is_none_or(|s| key >= s) && range.end.is_none_or(|e| key < e);
        let all = self.current.iter().map(|(k, v)| (k.as_slice(), v.as_slice())).filter(move |(k, _)| inside(k));
        match range.order {
            Order::Ascending => Box::new(all),
            Order::Descending => Box::new(all.rev()),
        }
    }
}

impl CommandStore for ModelStore {
    fn set(&mut self, key: &[u8], value: &[u8]) -> Option<u64> {
        self.current.insert(key.to_vec(), value.to_vec()).as_deref().map(head)
    }

    fn delete(&mut self, key: &[u8]) -> bool {
        self.current.remove(key).is_some()
    }

    fn delete_range(&mut self, range: KeyRange<'_>) -> u64 {
        let keys: Vec<Vec<u8>> = self.scan(range).map(|(key, _)| key.to_vec()).collect();
        keys.iter().for_each(|key| drop(self.current.remove(key)));
        keys.len() as u64
    }

    fn begin(&mut self) {
        self.saved = self.current.clone();
    }

    fn rollback(&mut self) {
        self.current = self.saved.clone();
    }

    fn discard(&mut self) {
        self.current = self.base.clone();
        self.saved = self.base.clone();
    }
}

/// On a thread with as much stack as a node's.
fn on_stack<T: Send>(run: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES + (4 << 20));
        thread.spawn_scoped(scope, run).unwrap().join().unwrap()
    })
}

/// [`CompiledModule::apply`] with this kind of store.
trait ApplyOn {
    fn apply_on(
        &self,
        batch: ValidBatch<'_>,
        run: &[u32],
        model: ModelStore,
    ) -> Result<(BatchReplies, ModelStore), LocalFault>;
}

impl ApplyOn for Module {
    fn apply_on(
        &self,
        batch: ValidBatch<'_>,
        run: &[u32],
        model: ModelStore,
    ) -> Result<(BatchReplies, ModelStore), LocalFault> {
        let ApplyOutput { replies, store, .. } = on_stack(|| self.apply(&CONTEXT, batch, run, Box::new(model)))?;
        let store: Box<dyn std::any::Any> = store;
        Ok((replies, *store.downcast().expect("the store comes back")))
    }
}

pub(crate) fn request(method: Method, path: &str, body: &[u8]) -> Request {
    Request { method, path: path.into(), query: String::new(), headers: Vec::new(), body: body.to_vec() }
}

fn batch_of(count: usize) -> Vec<u8> {
    Batch { commands: vec![request(Method::Post, "/", b""); count] }.to_bytes()
}

fn valid(batch: &[u8]) -> ValidBatch<'_> {
    ValidBatch::new(batch).unwrap()
}

/// Replies in one letter each, so that a whole batch is one line.
fn letters(replies: &BatchReplies) -> String {
    let letter = |reply: ReplyView| match reply {
        ReplyView::Module(_) => '.',
        ReplyView::Failed(Failure::Trap(_)) => 'T',
        ReplyView::Failed(Failure::OutOfFuel) => 'F',
        ReplyView::Failed(Failure::OutOfMemory) => 'M',
        ReplyView::Failed(Failure::BatchBudget) => 'B',
        ReplyView::Failed(Failure::InvalidReply(_)) => 'I',
        ReplyView::Failed(Failure::QueryTimeout) => 'Q',
        ReplyView::Failed(Failure::StoreFull) => 'S',
        ReplyView::Failed(other) => panic!("the guest room doesn't decide {other:?}"),
        ReplyView::Replayed(_) => panic!("the guest room knows no keys"),
    };
    replies.iter().map(letter).collect()
}

fn failure(reply: &CommandReply) -> String {
    match reply {
        CommandReply::Failed(failure) => failure.to_string(),
        CommandReply::Module(_) | CommandReply::Replayed(_) => panic!("the module replied"),
    }
}
