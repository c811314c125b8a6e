//! Tests of the apply path, and their fixtures: a test module, and a log that also applies its entries sequentially.

mod pool;
mod scenarios;
mod simulation;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use parking_lot::{Mutex, MutexGuard};
use raftlet_contract::{Batch, Method, Replies, Reply, Request};
use raftlet_entry::codec::log_id;
use raftlet_entry::{BatchId, Entry, EntryHeader, Kind, Proposal, Upgrade};
use raftlet_program::Rejection;
use raftlet_program::schedule::{self, ScheduledRequest};
use raftlet_program::{
    BatchReplies, CommandStore, CompiledModule, Compiler, Context, Limits, MigrationStepResult, ValidBatch,
};

use crate::divergence::gate::GateDecision;
use crate::testing::{Script, scripted_module};
use crate::{Activation, Backlog, ConsistentState, Replica, TaskContext};

/// Compiles any bytes to a [`Counter`]. The last digit of the bytes is its schema. The hook gets the bytes before
/// each compilation and each batch.
#[derive(Clone)]
struct TestCompiler(Arc<Hook>);

type Hook = dyn Fn(&[u8]) + Send + Sync;

impl Default for TestCompiler {
    fn default() -> Self {
        TestCompiler(Arc::new(|_| ()))
    }
}

impl TestCompiler {
    fn task_context(self) -> TaskContext {
        TaskContext { compiler: Arc::new(self), metrics: METRICS.with(Arc::clone), last_index_at_start: 0 }
    }
}

thread_local! {
    /// Creating the metrics takes longer than a whole simulation.
    static METRICS: Arc<raftlet_metrics::Metrics> = Arc::default();
}

impl Compiler for TestCompiler {
    fn identity(&self, _: u32) -> &str {
        "none"
    }

    fn runs_max(&self) -> usize {
        12
    }

    fn compile(&self, module: &[u8], limits: Limits) -> Result<Arc<dyn CompiledModule>, Rejection> {
        self.0(&[b"compile ", module].concat());
        let schema = module.last().and_then(|last| char::from(*last).to_digit(10)).unwrap_or(0);
        Ok(scripted_module(module, limits, schema, Counter { hook: self.0.clone(), module: module.to_vec(), schema }))
    }
}

/// Stores each command's number under its body, and responds with all that it sees. The body `later` schedules three
/// requests, which take command numbers too. A migration to schema 1 has three steps, one to schema 2 never ends, and
/// one to schema 3 fails.
struct Counter {
    hook: Arc<Hook>,
    module: Vec<u8>,
    schema: u32,
}

impl Script for Counter {
    fn apply(&self, context: &Context, batch: ValidBatch<'_>, store: &mut dyn CommandStore) -> BatchReplies {
        (self.hook)(&self.module);
        let mut replies = Vec::new();
        for (number, command) in (context.first_command..).zip(batch.get().commands.iter()) {
            store.begin();
            store.set(&command.body, &number.to_le_bytes());
            for n in (0..3).filter(|_| *command.body == *b"later") {
                let scheduled = ScheduledRequest::new(format!("{number}-{n}"), request("/", "now"));
                schedule::put(store, context.time_ms + 3, &scheduled);
            }
            let body = format!("{number} at {} in {} for {}", context.time_ms, context.log_index, command.path).into();
            replies.push(Reply { status: 200, content_type: String::new(), headers: Vec::new(), body });
        }
        BatchReplies::from_archive(Replies { replies }.to_bytes().into()).unwrap()
    }

    fn migrate(&self, cursor: &[u8], store: &mut dyn CommandStore) -> MigrationStepResult {
        let next = [cursor, b"."].concat();
        store.set(b"migrated", &next);
        match self.schema {
            3 => Err("no such migration".into()),
            schema => Ok((schema == 2 || next.len() < 3).then_some(next)),
        }
    }
}

fn request(path: &str, body: &str) -> Request {
    Request { method: Method::Post, path: path.into(), query: String::new(), headers: Vec::new(), body: body.into() }
}

/// The body of each response, or its failure.
fn texts(replies: BatchReplies) -> Vec<String> {
    let text = |reply| match reply {
        raftlet_program::ReplyView::Module(reply) => String::from_utf8_lossy(&reply.body).into_owned(),
        raftlet_program::ReplyView::Failed(failure) => format!("{failure:?}"),
        raftlet_program::ReplyView::Replayed(_) => unreachable!("no command has a key"),
    };
    replies.iter().map(text).collect()
}

/// The committed entries, with the results of their sequential execution. An entry's id has its index as its sequence
/// number.
#[derive(Clone)]
struct Log(Arc<Mutex<Logged>>);

struct Logged {
    term: u64,
    reference: Replica,
    entries: Vec<Expected>,
}

struct Expected {
    entry: Entry,
    decision: GateDecision,
    state: ConsistentState,
    responses: Option<Vec<String>>,
    change: Option<crate::ChangeResult>,
}

impl Backlog for Log {
    fn read(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        Ok(self.lock().entries[start as usize..end as usize].iter().map(|expected| expected.entry.clone()).collect())
    }
}

impl Log {
    fn at_level(level: u32) -> Log {
        let TaskContext { compiler, metrics, .. } = TestCompiler::default().task_context();
        let logged = Logged { term: 1, reference: Replica::new(compiler, metrics), entries: Vec::new() };
        let log = Log(Arc::new(Mutex::new(logged)));
        log.upgrade(level);
        log
    }

    fn lock(&self) -> MutexGuard<'_, Logged> {
        self.0.lock()
    }

    fn len(&self) -> u64 {
        self.lock().entries.len() as u64
    }

    fn state(&self, index: u64) -> ConsistentState {
        self.lock().entries[index as usize].state.clone()
    }

    /// Returns the entry's index.
    fn append(&self, kind: Kind, bytes: Bytes) -> u64 {
        self.append_as(kind, bytes, GateDecision::Apply)
    }

    fn append_as(&self, kind: Kind, bytes: Bytes, decision: GateDecision) -> u64 {
        let (index, mut log) = (self.len(), self.lock());
        let id = BatchId { node: 1, boot: 1, sequence: index };
        let header = EntryHeader { kind, id, time_ms: 1_000 + index, digest_index: 0, digest: [0; 16] };
        let entry =
            Entry { log_id: log_id(log.term, index), payload: EntryPayload::Normal(Proposal { header, bytes }) };
        let responses = log.reference.apply_or_skip(&entry, decision).unwrap().map(|response| texts(response.replies));
        let (state, change) = (log.reference.state(), log.reference.change.clone());
        log.entries.push(Expected { entry, decision, state, responses, change });
        index
    }

    fn batch(&self, commands: &[(&str, &str)]) -> u64 {
        let commands = commands.iter().map(|(path, body)| request(path, body)).collect();
        self.append(Kind::Batch, Batch { commands }.to_bytes().into())
    }

    fn deploy(&self, path: &str, module: &str) -> u64 {
        let activation = Activation::of(module.as_bytes(), 7, Limits::default(), "none");
        self.append(Kind::ModuleChunk, module.to_owned().into());
        self.append(Kind::ActivateModule, Activation { path: path.into(), ..activation }.to_bytes())
    }

    fn upgrade(&self, level: u32) -> u64 {
        self.append(Kind::Upgrade, Upgrade { level, engine: "none".into(), secret: Vec::new() }.to_bytes())
    }

    /// A new leader logs its first entry.
    fn elect(&self) -> u64 {
        self.lock().term += 1;
        self.append(Kind::Tick, Bytes::new())
    }
}
