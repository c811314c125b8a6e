//! Configures wasmtime. Every setting that can affect a module's results is chosen explicitly here, and is part of the
//! engine identity. Also owns the instance pool, the query deadline timer and background compilation.

use std::fmt::Write as _;
use std::hash::{Hash, Hasher};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use wasmtime::{Config, InstanceAllocationStrategy, ModuleVersionStrategy, OperatorCost, OptLevel};

use raftlet_program::{
    COUNTED_ENGINE_SUFFIX, CompiledModule, Compiler, Feature, Limits, LocalFault, MEMORY_BYTES_CAP, STACK_BYTES,
};

use super::code::LiveCode;
use super::function_cache::FunctionCache;
use super::module::{Module, ModuleError};
use super::pool::{self, Pools};
use super::sql::Sqlite;
use super::{cache, depth};

/// How often query deadlines are checked while queries run.
pub(super) const TICK: Duration = Duration::from_millis(5);

/// How long a precompiled module is kept. It is generous because an upgrade precompiles all modules, one after the
/// other.
const PREPARED_TTL: Duration = Duration::from_secs(1800);

/// Maximum number of frames in a logged backtrace.
const FRAMES_MAX: usize = 12;

/// Increase this when a change affects modules' results: the settings below, or the fuel prices in `host.rs`.
const SETTINGS_VERSION: u32 = 6;
/// The native stack limit for modules that don't count their call depth (below feature level 3).
const UNCOUNTED_STACK_BYTES: usize = 512 << 10;

/// The engine could not be set up on this machine.
#[derive(Debug, thiserror::Error)]
#[error("can't start the WebAssembly engine: {0}")]
pub struct EngineError(String);

/// The wasmtime implementation of [`Compiler`]. Cloning is cheap.
#[derive(Clone)]
pub struct Engine {
    shared: Arc<Shared>,
}

struct Shared {
    engines: Engines,
    pools: Pools,
    worker: Option<Worker>,
    /// The identities of native code with and without depth counting. They include the target.
    code: [String; 2],
    /// The replicated identity for modules that count their call depth. It doesn't depend on the target.
    counted_identity: String,
    queries: Arc<Queries>,
    prepared: Mutex<Vec<Arc<Prepared>>>,
    live_code: LiveCode,
    /// Compiled for the first module that uses it, with and without depth counting.
    sqlite: [Mutex<Option<Arc<Sqlite>>>; 2],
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
    /// A binary that calls [`super::native::run_worker`] when it is started with the subcommand [`super::native::WORKER`].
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

impl Engine {
    /// Reserves address space for the pool, and starts the query deadline timer. Modules are compiled in this process.
    pub fn new() -> Result<Self, EngineError> {
        Engine::start(None)
    }

    /// Like [`Engine::new`], but modules are compiled in child processes.
    pub fn with_worker(worker: Worker) -> Result<Self, EngineError> {
        Engine::start(Some(worker))
    }

    fn start(worker: Option<Worker>) -> Result<Self, EngineError> {
        let started = pool::largest(|pools| engine(pools, true));
        let (wasmtime, pools) = started.map_err(|error| EngineError(format!("{error:#}")))?;
        let queries = Arc::new(Queries { state: Mutex::default(), changed: Condvar::new() });
        tick(&queries, &wasmtime).map_err(EngineError)?;
        let code = |counts_depth| identity(pools, counts_depth).map_err(|error| EngineError(format!("{error:#}")));
        let code = [code(true)?, code(false)?];
        let version = ModuleVersionStrategy::WasmtimeVersion.as_str();
        let counted_identity =
            format!("wasmtime-{version} settings-{SETTINGS_VERSION}.{}{COUNTED_ENGINE_SUFFIX}", depth::VERSION);
        let engines = Engines { counted: wasmtime, uncounted: OnceLock::new() };
        let (prepared, live_code, sqlite) = Default::default();
        let shared = Shared { engines, pools, worker, code, counted_identity, queries, prepared, live_code, sqlite };
        Ok(Engine { shared: Arc::new(shared) })
    }

    /// The wasmtime engine for modules with these limits.
    pub(super) fn wasmtime(&self, limits: &Limits) -> Result<&wasmtime::Engine, LocalFault> {
        let Shared { engines, pools, queries, .. } = &*self.shared;
        if limits.counts_depth {
            return Ok(&engines.counted);
        }
        let begin = || {
            // SQL needs feature level 4, where the depth is always counted.
            let (started, _) =
                engine(Pools { has_sql: false, ..*pools }, false).map_err(|error| format!("{error:#}"))?;
            tick(queries, &started).map(|()| started)
        };
        let started = engines.uncounted.get_or_init(begin).as_ref();
        started.map_err(|reason| {
            LocalFault(format!("can't start the WebAssembly engine for feature levels 1 and 2: {reason}"))
        })
    }

    fn prepared(&self) -> MutexGuard<'_, Vec<Arc<Prepared>>> {
        self.shared.prepared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn live_code(&self) -> &LiveCode {
        &self.shared.live_code
    }

    pub(super) fn sqlite(&self, limits: &Limits) -> Result<Arc<Sqlite>, ModuleError> {
        if !self.shared.pools.has_sql {
            return Err(LocalFault("modules with SQL need 25 GiB of address space; raise `ulimit -v`".into()).into());
        }
        let mut sqlite =
            self.shared.sqlite[usize::from(limits.counts_depth)].lock().unwrap_or_else(PoisonError::into_inner);
        match &*sqlite {
            Some(compiled) => Ok(compiled.clone()),
            None => Ok(sqlite.insert(Arc::new(Sqlite::compile(self, limits)?)).clone()),
        }
    }

    /// Evicts code that isn't in use from the cache on disk. Only a deployment does this: while a node starts, it doesn't know
    /// yet which code it will use.
    fn trim_cache(&self) {
        if let Some(dir) = self.worker().and_then(|worker| worker.cache.as_ref())
            && let Err(error) = cache::evict(dir, &self.shared.live_code.cache_names(), cache::BYTES_MAX)
        {
            tracing::warn!("can't delete old code in {}: {error}", dir.display());
        }
    }

    pub(super) fn worker(&self) -> Option<&Worker> {
        self.shared.worker.as_ref()
    }

    pub(super) fn code_identity(&self, counts_depth: bool) -> &str {
        &self.shared.code[usize::from(!counts_depth)]
    }

    /// Whether the pool has small slots, which need code with bounds checks.
    pub(super) fn is_small(&self) -> bool {
        self.shared.pools.small
    }

    /// Waits until a slot of the query pool is free and keeps the ticker awake until the guard is dropped.
    pub(super) fn query_slot(&self) -> QuerySlot {
        let queries = Arc::clone(&self.shared.queries);
        let mut state = queries.lock();
        while state.running >= self.shared.pools.queries {
            state = queries.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        state.running += 1;
        drop(state);
        queries.changed.notify_all();
        QuerySlot { queries }
    }
}

impl Compiler for Engine {
    /// Includes wasmtime's version and our settings version. Below feature level 3 it also includes the target and a
    /// hash of the compiler's configuration, because native frame sizes then affect results.
    fn identity(&self, level: u32) -> &str {
        if Feature::CountedStack.is_enabled_at(level) {
            &self.shared.counted_identity
        } else {
            self.code_identity(false)
        }
    }

    fn runs_max(&self) -> usize {
        self.shared.pools.applies as usize
    }

    fn compile(&self, module: &[u8], limits: Limits) -> Result<Arc<dyn CompiledModule>, String> {
        let digest = *blake3::hash(module).as_bytes();
        let prepared = {
            let mut all = self.prepared();
            all.iter().position(|prepared| prepared.is(&digest, limits)).map(|at| all.swap_remove(at))
        };
        let module = match prepared {
            // Blocks if the background thread is still compiling.
            Some(prepared) => prepared.compiled(self, module).clone()?,
            None => Module::compile(self, module, limits, false).map_err(|e| e.to_string())?,
        };
        Ok(Arc::new(module))
    }

    fn prepare(&self, digest: &[u8; 32], limits: Limits, module: &dyn Fn() -> Option<Bytes>) -> bool {
        let mut all = self.prepared();
        if let Some(prepared) = all.iter().find(|prepared| prepared.is(digest, limits)) {
            return matches!(prepared.result.get(), Some(Ok(_)));
        }
        let Some(module) = module() else { return false };
        let (since, result) = (Instant::now(), OnceLock::new());
        let prepared = Arc::new(Prepared { digest: *digest, limits, since, result });
        all.retain(|prepared| prepared.since.elapsed() < PREPARED_TTL);
        all.push(prepared.clone());
        drop(all);
        let engine = self.clone();
        let work = move || {
            if let Err(e) = prepared.compiled(&engine, &module) {
                tracing::error!("the new module can't be compiled on this node: {e}");
            }
            engine.trim_cache();
        };
        // The thread needs a large stack because it also runs `describe`. If it can't be started, the first call to
        // `compile` does the work.
        let thread = thread::Builder::new().name("compile".into()).stack_size(STACK_BYTES + (4 << 20)).spawn(work);
        drop(thread.map_err(|e| tracing::warn!("can't start a thread to precompile the new module: {e}")));
        false
    }

    fn declared(&self, module: &[u8]) -> raftlet_program::DeclaredMetadata {
        super::inspect::declared(module)
    }

    fn check(&self, module: &[u8], limits: Limits) -> Result<u32, String> {
        let compiled = Module::compile(self, module, limits, true);
        self.trim_cache();
        compiled.map(|module| module.level_min()).map_err(|e| e.to_string())
    }
}

/// A module that is compiled in the background before its activation.
struct Prepared {
    digest: [u8; 32],
    limits: Limits,
    since: Instant,
    result: OnceLock<Result<Module, String>>,
}

impl Prepared {
    fn is(&self, digest: &[u8; 32], limits: Limits) -> bool {
        self.limits == limits && self.digest == *digest
    }

    fn compiled(&self, engine: &Engine, module: &[u8]) -> &Result<Module, String> {
        self.result.get_or_init(|| Module::compile(engine, module, self.limits, false).map_err(|e| e.to_string()))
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

impl Drop for Shared {
    fn drop(&mut self) {
        self.queries.lock().closed = true;
        self.queries.changed.notify_all();
    }
}

impl Queries {
    fn lock(&self) -> std::sync::MutexGuard<'_, QueryState> {
        // Poisoning is harmless, because a panic can't leave a counter half-written.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tick(&self, engine: &wasmtime::Engine) {
        loop {
            let mut state = self.lock();
            while state.running == 0 && !state.closed {
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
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

/// Creates an engine that only compiles. Its code runs on a node with the same slot size.
pub(super) fn compiler(
    small: bool,
    counts_depth: bool,
    functions: Option<Arc<FunctionCache>>,
) -> Result<wasmtime::Engine, EngineError> {
    let start = || {
        let mut config = config(1, small, counts_depth, false)?;
        if let Some(functions) = functions {
            config.enable_incremental_compilation(functions)?;
        }
        wasmtime::Engine::new(&config)
    };
    start().map_err(|error| EngineError(format!("{error:#}")))
}

fn engine(pools: Pools, counts_depth: bool) -> wasmtime::Result<(wasmtime::Engine, Pools)> {
    let mut config = config(pools.applies + pools.queries, pools.small, counts_depth, pools.has_sql)?;
    let stack_bytes = if counts_depth { STACK_BYTES } else { UNCOUNTED_STACK_BYTES };
    // Async stacks are not used, but wasmtime requires them to be at least as large.
    config.max_wasm_stack(stack_bytes).async_stack_size(stack_bytes);
    Ok((wasmtime::Engine::new(&config)?, pools))
}

/// Starts the thread that advances an engine's epoch, which enforces query deadlines.
fn tick(queries: &Arc<Queries>, engine: &wasmtime::Engine) -> Result<(), String> {
    let (ticked, seen) = (engine.clone(), Arc::clone(queries));
    let thread = thread::Builder::new().name("query-ticker".into()).spawn(move || seen.tick(&ticked));
    thread.map(drop).map_err(|error| format!("can't start the query timer thread: {error}"))
}

fn config(slots: u32, small: bool, counts_depth: bool, has_sql: bool) -> wasmtime::Result<Config> {
    let mut config = Config::new();
    // An explicit target disables the detection of CPU features, so all replicas run the same instructions.
    config.target(NATIVE_TARGET)?;
    // Cranelift's inlining stays off: with it, one module took ten minutes and 24 GB to compile. Modules arrive already
    // inlined by their own compilers.
    config.cranelift_opt_level(OptLevel::Speed);
    config.cranelift_nan_canonicalization(true);
    config.consume_fuel(true);
    config.operator_cost(operator_cost(counts_depth));
    // Only queries have a deadline, but separate code for commands would mean compiling every module twice.
    config.epoch_interruption(true);
    config.memory_init_cow(true);
    // Backtraces only go to the log, never into responses.
    config.wasm_backtrace_max_frames(NonZeroUsize::new(FRAMES_MAX));
    config.generate_address_map(false);
    // Relaxed SIMD results may differ between processors.
    config.wasm_relaxed_simd(false);
    // Composed components, such as JavaScript modules, have one memory for each part.
    config.wasm_multi_memory(true);
    config.wasm_memory64(false);
    config.wasm_wide_arithmetic(false);
    config.wasm_custom_page_sizes(false);
    config.concurrency_support(false);
    if small {
        config.memory_reservation(MEMORY_BYTES_CAP);
        config.memory_guard_size(0);
    }
    config.allocation_strategy(InstanceAllocationStrategy::Pooling(pool::config(slots, has_sql)));
    Ok(config)
}

/// The default prices (1 per instruction, 1 per byte or element of a bulk operation), but growing is not free.
fn operator_cost(counts_depth: bool) -> OperatorCost {
    let mut cost = OperatorCost::new();
    if counts_depth {
        // Depth counting adds many constants. They are safe to make free, unlike other instructions, because they can't
        // form a loop.
        cost.I32Const = 0;
    }
    // The kernel has to zero 64 KiB for each page. 255 is the highest price that wasmtime can express.
    cost.variable.memory_grow_per_page = u8::MAX;
    cost
}

/// The baseline target of this build's architecture.
const TARGET: &str = if cfg!(all(target_arch = "x86_64", target_os = "linux")) {
    "x86_64-unknown-linux-gnu"
} else if cfg!(all(target_arch = "aarch64", target_os = "linux")) {
    "aarch64-unknown-linux-gnu"
} else if cfg!(all(target_arch = "aarch64", target_os = "macos")) {
    "aarch64-apple-darwin"
} else {
    "x86_64-apple-darwin"
};

/// [`TARGET`] with this build's C library. wasmtime refuses to run code for any other target.
pub(super) const NATIVE_TARGET: &str = if !cfg!(target_env = "musl") {
    TARGET
} else if cfg!(target_arch = "x86_64") {
    "x86_64-unknown-linux-musl"
} else {
    "aarch64-unknown-linux-musl"
};

/// The identity of native code. It uses [`TARGET`], so glibc and musl builds, which generate the same code, agree.
fn identity(pools: Pools, counts_depth: bool) -> wasmtime::Result<String> {
    let shared = wasmtime::Engine::new(config(1, pools.small, counts_depth, false)?.target(TARGET)?)?;
    // The standard library's hasher may change between Rust versions.
    let mut hasher = Blake(blake3::Hasher::new());
    shared.precompile_compatibility_hash().hash(&mut hasher);
    let mut identity =
        format!("wasmtime-{} {TARGET} settings-{SETTINGS_VERSION} ", ModuleVersionStrategy::WasmtimeVersion.as_str());
    for byte in &hasher.0.finalize().as_bytes()[..8] {
        write!(identity, "{byte:02x}").expect("writing into a String can't fail");
    }
    Ok(identity)
}

struct Blake(blake3::Hasher);

impl Hasher for Blake {
    fn write(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finish(&self) -> u64 {
        let bytes = self.0.finalize();
        u64::from_le_bytes(bytes.as_bytes()[..8].try_into().expect("a BLAKE3 hash has 32 bytes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_engines_have_the_same_identity() {
        let (one, two) = (Engine::new().unwrap(), Engine::new().unwrap());
        for level in [2, 3] {
            assert_eq!(one.identity(level), two.identity(level));
        }
        // As 0.2.0's: a node that has another one says so.
        #[cfg(target_arch = "x86_64")]
        assert_eq!(one.identity(2), "wasmtime-48 x86_64-unknown-linux-gnu settings-6 af76c9862cca73f5");
        assert_eq!(one.identity(3), "wasmtime-48 settings-6.1 counted");
    }
}
