//! What all modules of a node run on: wasmtime's engines with their instance pools, and the timer for query deadlines.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use raftlet_program::{Limits, LocalFault};

use super::config;
use super::pool::{self, Pools};

/// How often query deadlines are checked while queries run.
pub(super) const TICK: Duration = Duration::from_millis(5);

pub(super) struct Runtime {
    engines: Engines,
    pub pools: Pools,
    pub worker: Option<Worker>,
    /// The identities of native code with and without depth counting. They include the target.
    code: [String; 2],
    queries: Arc<Queries>,
}

/// One wasmtime engine for modules that count their call depth, and one for clusters below feature level 3, where
/// wasmtime enforces a smaller stack. The second one is created on first use.
struct Engines {
    counted: wasmtime::Engine,
    uncounted: OnceLock<Result<wasmtime::Engine, String>>,
}

/// Configures compilation in a child process.
#[derive(Debug, Clone)]
pub struct Worker {
    /// A binary that calls `native::run_worker` when it is started with the subcommand `native::WORKER`.
    pub executable: PathBuf,
    /// The directory of the code cache. Its files are executed, so no other user may be able to write there.
    pub cache: Option<PathBuf>,
}

/// Counts the running queries. The timer thread sleeps while there are none, so that an idle node uses no CPU.
struct Queries {
    state: Mutex<QueryState>,
    changed: Condvar,
}

#[derive(Default)]
struct QueryState {
    running: u32,
    closed: bool,
}

impl Runtime {
    pub(super) fn start(worker: Option<Worker>) -> Result<Runtime, String> {
        let (wasmtime, pools) =
            pool::largest(|pools| config::engine(pools, true)).map_err(|error| format!("{error:#}"))?;
        let queries = Arc::new(Queries { state: Mutex::default(), changed: Condvar::new() });
        tick(&queries, &wasmtime)?;
        let code = |counts_depth| config::identity(pools, counts_depth).map_err(|error| format!("{error:#}"));
        let engines = Engines { counted: wasmtime, uncounted: OnceLock::new() };
        Ok(Runtime { engines, pools, worker, code: [code(true)?, code(false)?], queries })
    }

    /// The wasmtime engine for modules with these limits.
    pub(super) fn wasmtime(&self, limits: &Limits) -> Result<&wasmtime::Engine, LocalFault> {
        let Runtime { engines, pools, queries, .. } = self;
        if limits.counts_depth {
            return Ok(&engines.counted);
        }
        let begin = || {
            // SQL needs feature level 4, where the depth is always counted.
            let (started, _) =
                config::engine(Pools { has_sql: false, ..*pools }, false).map_err(|error| format!("{error:#}"))?;
            tick(queries, &started).map(|()| started)
        };
        let started = engines.uncounted.get_or_init(begin).as_ref();
        started.map_err(|reason| {
            LocalFault(format!("can't start the WebAssembly engine for feature levels 1 and 2: {reason}"))
        })
    }

    pub(super) fn code_identity(&self, counts_depth: bool) -> &str {
        &self.code[usize::from(!counts_depth)]
    }

    /// Whether the pool has small slots, which need code with bounds checks.
    pub(super) fn is_small(&self) -> bool {
        self.pools.small
    }

    /// Waits until a slot of the query pool is free and keeps the ticker awake until the guard is dropped.
    pub(super) fn query_slot(&self) -> QuerySlot {
        let queries = Arc::clone(&self.queries);
        let mut state = queries.lock();
        while state.running >= self.pools.queries {
            queries.changed.wait(&mut state);
        }
        state.running += 1;
        drop(state);
        queries.changed.notify_all();
        QuerySlot { queries }
    }
}

pub(super) struct QuerySlot {
    queries: Arc<Queries>,
}

impl Drop for QuerySlot {
    fn drop(&mut self) {
        self.queries.lock().running -= 1;
        self.queries.changed.notify_all();
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        self.queries.lock().closed = true;
        self.queries.changed.notify_all();
    }
}

impl Queries {
    fn lock(&self) -> parking_lot::MutexGuard<'_, QueryState> {
        self.state.lock()
    }

    fn tick(&self, engine: &wasmtime::Engine) {
        loop {
            let mut state = self.lock();
            while state.running == 0 && !state.closed {
                self.changed.wait(&mut state);
            }
            if state.closed {
                return;
            }
            drop(state);
            thread::sleep(TICK);
            engine.increment_epoch();
        }
    }
}

/// Starts the thread that advances an engine's epoch, which enforces query deadlines.
fn tick(queries: &Arc<Queries>, engine: &wasmtime::Engine) -> Result<(), String> {
    let (ticked, seen) = (engine.clone(), Arc::clone(queries));
    let thread = thread::Builder::new().name("query-ticker".into()).spawn(move || seen.tick(&ticked));
    thread.map(drop).map_err(|error| format!("can't start the query timer thread: {error}"))
}
