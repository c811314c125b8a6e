//! The crate's entry point: compiles modules, at once or in the background before their activation.

use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raftlet_program::Rejection;
use raftlet_program::{CompiledModule, Compiler, Feature, Limits, STACK_BYTES};

use super::code::LiveCode;
use super::error::ModuleError;
use super::module::Module;
use super::runtime::{Runtime, Worker};
use super::{cache, config};

/// How long a precompiled module is kept. It is generous because an upgrade precompiles all modules, one after the
/// other.
const PREPARED_TTL: Duration = Duration::from_secs(1800);
/// Bounds what failed deployments leave behind. An evicted module is loaded from the code cache.
const PREPARED_BYTES_MAX: usize = 128 << 20;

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
    runtime: Arc<Runtime>,
    counted_identity: String,
    prepared: Mutex<Vec<Arc<Prepared>>>,
    live_code: LiveCode,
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
        let runtime = Arc::new(Runtime::start(worker).map_err(EngineError)?);
        let (prepared, live_code) = Default::default();
        Ok(Engine {
            shared: Arc::new(Shared { runtime, counted_identity: config::counted_identity(), prepared, live_code }),
        })
    }

    /// Compiles a core module or a component on all cores, and calls its `describe`. Takes from 0.1 s to several
    /// seconds.
    ///
    /// `is_new` means that the module is not in the log yet. Only then do the limits on size and compilation cost
    /// apply, because a module in the log must compile on every node.
    pub fn load(&self, bytes: &[u8], limits: Limits, is_new: bool) -> Result<Module, ModuleError> {
        Module::compile(&self.shared.runtime, &self.shared.live_code, bytes, limits, is_new)
    }

    fn prepared(&self) -> MutexGuard<'_, Vec<Arc<Prepared>>> {
        self.shared.prepared.lock()
    }

    /// Evicts code that isn't in use from the cache on disk. Only a deployment does this: while a node starts, it doesn't know
    /// yet which code it will use.
    fn trim_cache(&self) {
        if let Some(dir) = self.shared.runtime.worker.as_ref().and_then(|worker| worker.cache.as_ref())
            && let Err(error) = cache::evict(dir, &self.shared.live_code.cache_names(), cache::BYTES_MAX)
        {
            tracing::warn!("can't delete old code in {}: {error}", dir.display());
        }
    }
}

impl Compiler for Engine {
    /// Includes wasmtime's version and our settings version. Below feature level 3 it also includes the target and a
    /// hash of the compiler's configuration, because native frame sizes then affect results.
    fn identity(&self, level: u32) -> &str {
        if Feature::CountedStack.is_enabled_at(level) {
            &self.shared.counted_identity
        } else {
            self.shared.runtime.code_identity(false)
        }
    }

    fn runs_max(&self) -> usize {
        self.shared.runtime.pools.applies as usize
    }

    fn compile(&self, module: &[u8], limits: Limits) -> Result<Arc<dyn CompiledModule>, Rejection> {
        let digest = *blake3::hash(module).as_bytes();
        let prepared = {
            let mut all = self.prepared();
            all.iter().position(|prepared| prepared.is(&digest, limits)).map(|at| all.remove(at))
        };
        let module = match prepared {
            // Blocks if the background thread is still compiling.
            Some(prepared) => prepared.compiled(self, module).clone()?,
            None => self.load(module, limits, false).map_err(|e| e.to_string())?,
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
        let prepared = Arc::new(Prepared { digest: *digest, limits, since, result, bytes: module.len() });
        all.retain(|prepared| prepared.since.elapsed() < PREPARED_TTL);
        all.push(prepared.clone());
        while all.iter().map(|prepared| prepared.bytes.max(1 << 20)).sum::<usize>() > PREPARED_BYTES_MAX
            && let Some(oldest) = all.iter().position(|prepared| prepared.result.get().is_some())
        {
            all.remove(oldest);
        }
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

    fn check(&self, module: &[u8], limits: Limits) -> Result<u32, Rejection> {
        let compiled = self.load(module, limits, true);
        self.trim_cache();
        compiled.map(|module| module.level_min()).map_err(|e| e.to_string().into())
    }
}

/// A module that is compiled in the background before its activation.
struct Prepared {
    digest: [u8; 32],
    limits: Limits,
    since: Instant,
    bytes: usize,
    result: OnceLock<Result<Module, Rejection>>,
}

impl Prepared {
    fn is(&self, digest: &[u8; 32], limits: Limits) -> bool {
        self.limits == limits && self.digest == *digest
    }

    fn compiled(&self, engine: &Engine, module: &[u8]) -> &Result<Module, Rejection> {
        self.result.get_or_init(|| engine.load(module, self.limits, false).map_err(|e| e.to_string().into()))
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
        // It includes wasmtime's patch version. Below level 3, a node that has another one logs a warning.
        #[cfg(target_arch = "x86_64")]
        assert_eq!(one.identity(2), "wasmtime-48 x86_64-unknown-linux-gnu settings-6 9dbff1cf6e8a9d74");
        assert_eq!(one.identity(3), "wasmtime-48 settings-6.1 counted");
    }
}
