//! The module that the simulated nodes run, in native code: a register for each path. A write stores its unique id and responds
//! with the previous one, so each response shows the order of two writes.

use std::cell::RefCell;
use std::sync::Arc;

use raftlet_contract::{Method, Replies, Reply, Request};
use raftlet_program::Rejection;
use raftlet_program::schedule::{self, ScheduledRequest};
use raftlet_program::{
    ApplyOutput, BatchReplies, CommandStore, CompiledModule, Compiler, Context, Description, Limits, LocalFault,
    QueryBounds, ReadStore, Settings, StepContext, StepResult, ValidBatch,
};

use crate::system::{node, threads};

/// The file of the first module.
pub const FILE: &str = "module";
/// A read of this path returns the module's version.
pub const VERSION: &str = "/version";
/// Added to the id of a write for the id of the write that it schedules.
pub const SCHEDULED: u64 = 1_000_000;

thread_local! {
    /// The writes that have run outside of any node: each one's id and the value that it has replaced.
    pub static EXECUTED: RefCell<Vec<(u64, u64)>> = RefCell::default();
}

/// The bytes of a module are its version, padded to take several chunks.
pub fn build(version: u64) -> Vec<u8> {
    format!("{version:<150}").into()
}

/// 0 stands for no value.
pub fn number(bytes: &[u8]) -> u64 {
    String::from_utf8_lossy(bytes).trim().parse().unwrap_or(0)
}

pub fn read(path: &str) -> Request {
    Request { method: Method::Get, path: path.into(), query: String::new(), headers: Vec::new(), body: Vec::new() }
}

/// With `repeat_ms`, it also schedules another write.
pub fn write(path: &str, id: u64, repeat_ms: Option<u64>) -> Request {
    let query = repeat_ms.map(|ms| ms.to_string()).unwrap_or_default();
    // Large enough that a few writes make a snapshot due.
    Request { method: Method::Put, query, body: format!("{id:<300}").into(), ..read(path) }
}

pub struct Engine;

impl Compiler for Engine {
    fn identity(&self, _: u32) -> &str {
        "simulated"
    }

    fn runs_max(&self) -> usize {
        8
    }

    fn compile(&self, module: &[u8], limits: Limits) -> Result<Arc<dyn CompiledModule>, Rejection> {
        let version = number(module);
        if module != build(version) {
            return Err("this is no module".into());
        }
        let (name, schema) = ("registers".into(), 1 + version as u32 % 2);
        let description = Description { name, version: version.to_string(), schema, ..Description::default() };
        Ok(Arc::new(Registers { digest: *blake3::hash(module).as_bytes(), limits, description }))
    }
}

#[derive(Clone)]
struct Registers {
    digest: [u8; 32],
    limits: Limits,
    description: Description,
}

fn respond(batch: ValidBatch<'_>, run: &[u32], mut handle: impl FnMut(u32, Request) -> u64) -> BatchReplies {
    threads::compute();
    let requests = (0..).zip(batch.get().commands.iter()).filter(|(at, _)| run.is_empty() || run.contains(at));
    let reply = |value: u64| Reply {
        status: 200,
        content_type: String::new(),
        headers: Vec::new(),
        body: value.to_string().into(),
    };
    let replies = requests.map(|(at, request)| reply(handle(at, request.to_request()))).collect();
    BatchReplies::from_archive(Replies { replies }.to_bytes().into()).unwrap()
}

impl CompiledModule for Registers {
    fn digest(&self) -> &[u8; 32] {
        &self.digest
    }

    fn description(&self) -> &Description {
        &self.description
    }

    fn limits(&self) -> &Limits {
        &self.limits
    }

    fn with_settings(&self, _: Settings) -> Arc<dyn CompiledModule> {
        Arc::new(self.clone())
    }

    fn apply(
        &self,
        context: &Context,
        batch: ValidBatch<'_>,
        run: &[u32],
        mut store: Box<dyn CommandStore>,
    ) -> Result<ApplyOutput, LocalFault> {
        let replies = respond(batch, run, |_, Request { path, query, body, .. }| {
            store.begin();
            let (id, previous) = (number(&body), store.get(path.as_bytes()).map_or(0, number));
            store.set(path.as_bytes(), id.to_string().as_bytes());
            if let Ok(repeat_ms) = query.parse::<u64>() {
                let request = ScheduledRequest::new(id.to_string(), write(&path, id + SCHEDULED, None));
                schedule::put(&mut *store, context.time_ms + repeat_ms, &request);
            }
            if node::current().is_none() {
                EXECUTED.with_borrow_mut(|executed| executed.push((id, previous)));
            }
            previous
        });
        Ok(ApplyOutput { replies, store })
    }

    /// Takes three steps, and changes nothing.
    fn migrate(
        &self,
        _: u32,
        cursor: &[u8],
        _: &StepContext,
        store: Box<dyn CommandStore>,
    ) -> StepResult<Option<Vec<u8>>> {
        Ok((Ok((cursor.len() < 2).then(|| vec![0; cursor.len() + 1])), store))
    }

    fn query(
        &self,
        _: &Context,
        batch: ValidBatch<'_>,
        run: &[u32],
        store: Box<dyn ReadStore>,
        _: QueryBounds,
    ) -> Result<BatchReplies, LocalFault> {
        Ok(respond(batch, run, |at, Request { path, .. }| {
            store.begin_query(at);
            if path == VERSION {
                number(self.description.version.as_bytes())
            } else {
                store.get(path.as_bytes()).map_or(0, number)
            }
        }))
    }
}
