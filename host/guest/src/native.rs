//! Compiles a component to native code. A pathological module can take minutes and gigabytes to compile, and
//! compilation can't be interrupted, so a node runs it in a child process with resource limits
//! (`raftlet compile-module`). An engine without a worker, as in tests, compiles in its own process.

mod template;

use std::borrow::Cow;
use std::env;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use wasmparser::Parser;
use wasmtime::Module;
use wasmtime::component::Component;

use self::template::Template;
use super::cache;
use super::config::compiler;
use super::depth;
use super::error::ModuleError;
use super::function_cache::FunctionCache;
use super::runtime::{self, Runtime};
use raftlet_budget::{Budget, Canceled, Job, Permit, memory};
use raftlet_program::{Limits, LocalFault};

/// The memory limit for compiling a new module. Once a module is in the log, no limit applies, because every node has
/// to compile it.
const DATA_BYTES_MAX: u64 = 3 << 30;

/// The CPU time limit for compiling a new module, summed over all cores. A 12 MiB JavaScript module takes 110 s on slow
/// cores, and longer under load.
fn seconds_max(component: &[u8]) -> u64 {
    30 + 20 * (component.len() as u64 >> 20)
}

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The subcommand that runs the worker.
pub const WORKER: &str = "compile-module";
/// The environment variable with the directory for the caches of `function_cache.rs` and `native/template.rs`. `raftlet dev` sets it.
pub const FUNCTIONS: &str = "RAFTLET_FUNCTIONS";
const BOUNDED: &str = "--bounded";
const SMALL: &str = "--small";
const COUNTING: &str = "--counting";

static CANCELED: AtomicBool = AtomicBool::new(false);

/// Cancels all compilation because the process is about to exit. Threads that wait for the compiler get an error at
/// once.
pub fn cancel_all() {
    CANCELED.store(true, Relaxed);
}

/// Compiles a component, or loads it from the cache. The worker's resource limits apply only if `is_new`.
pub(super) fn compile(
    runtime: &Runtime,
    (component, cache_name): (&[u8], &str),
    limits: &Limits,
    is_new: bool,
) -> Result<Component, ModuleError> {
    let (wasmtime, counts_depth) = (runtime.wasmtime(limits)?, limits.counts_depth);
    let Some(code) = compile_in_worker(runtime, (component, cache_name), counts_depth, is_new)? else {
        let counted = counted(component.into(), counts_depth).map_err(ModuleError::Invalid)?;
        return Component::from_binary(wasmtime, &counted).map_err(|error| ModuleError::Invalid(format!("{error:#}")));
    };
    // SAFETY: this same binary produced the bytes, for a compatible engine. They come either from memory that only the
    // two processes share, or from a file with a valid checksum in the node's own cache directory.
    let loaded = unsafe { Component::deserialize(wasmtime, code) };
    loaded.map_err(|error| match format!("{error:#}") {
        // The module needs more memories, tables or instances than the pool allows, which is the same on every node.
        reason if is_new && reason.contains("exceeds the") => ModuleError::Invalid(reason),
        reason => ModuleError::Local(LocalFault(reason)),
    })
}

/// Like [`compile`], for a core module that belongs to the host.
pub(super) fn compile_core(runtime: &Runtime, source: (&[u8], &str), limits: &Limits) -> Result<Module, ModuleError> {
    let (wasmtime, counts_depth) = (runtime.wasmtime(limits)?, limits.counts_depth);
    let module = match compile_in_worker(runtime, source, counts_depth, false)? {
        // SAFETY: as in `compile`.
        Some(code) => unsafe { Module::deserialize(wasmtime, code) },
        None => Module::from_binary(wasmtime, &counted(source.0.into(), counts_depth).map_err(ModuleError::Invalid)?),
    };
    Ok(module.map_err(|error| LocalFault(format!("{error:#}")))?)
}

/// Returns native code from the cache or from the worker, or None if the engine has no worker.
fn compile_in_worker(
    runtime: &Runtime,
    (wasm, cache_name): (&[u8], &str),
    counts_depth: bool,
    is_new: bool,
) -> Result<Option<Vec<u8>>, ModuleError> {
    let Some(runtime::Worker { executable, cache }) = &runtime.worker else { return Ok(None) };
    let compile = || Worker { executable, small: runtime.is_small(), counts_depth, is_new }.run(wasm);
    cache.as_ref().map_or_else(compile, |dir| cached(dir, cache_name, compile)).map(Some)
}

/// Instruments the component if it has to count its call depth: see `depth.rs`.
fn counted(component: Cow<'_, [u8]>, counts_depth: bool) -> Result<Cow<'_, [u8]>, String> {
    if counts_depth { depth::instrument(&component).map(Into::into) } else { Ok(component) }
}

/// Returns the cached code, or compiles and caches it while holding the lock.
fn cached(dir: &Path, name: &str, compile: impl Fn() -> Result<Vec<u8>, ModuleError>) -> Result<Vec<u8>, ModuleError> {
    let warn = |e: &io::Error| tracing::warn!("can't cache the compiled module in {}: {e}", dir.display());
    if let Some(code) = cache::find(dir, name) {
        return Ok(code);
    }
    let lock = match cache::CompileLock::new(dir, name) {
        Ok(lock) => lock,
        Err(e) => {
            warn(&e);
            return compile();
        }
    };
    while !lock.try_acquire() {
        wait()?;
    }
    // The previous holder of the lock may have compiled it.
    if let Some(code) = cache::find(dir, name) {
        return Ok(code);
    }
    let code = compile()?;
    cache::save(dir, name, &code).unwrap_or_else(|e| warn(&e));
    Ok(code)
}

/// Sleeps briefly while another process works. Fails if compilation was canceled.
fn wait() -> Result<(), ModuleError> {
    thread::sleep(POLL_INTERVAL);
    let canceled =
        || ModuleError::Local(LocalFault("compilation was canceled because the node is shutting down".into()));
    Job::check().map_err(|canceled| LocalFault(canceled.to_string()))?;
    if CANCELED.load(Relaxed) { Err(canceled()) } else { Ok(()) }
}

struct Worker<'a> {
    executable: &'a Path,
    /// See `Pools::small` in `pool.rs`.
    small: bool,
    counts_depth: bool,
    is_new: bool,
}

impl Worker<'_> {
    fn run(&self, component: &[u8]) -> Result<Vec<u8>, ModuleError> {
        let local = |e: io::Error| ModuleError::Local(LocalFault(format!("can't run the compiler process: {e}")));
        let (mut input, mut output, mut stderr) =
            (anonymous_file().map_err(local)?, anonymous_file().map_err(local)?, anonymous_file().map_err(local)?);
        input.write_all(component).and_then(|()| input.rewind()).map_err(local)?;
        let mut command = Command::new(self.executable);
        command.arg(WORKER).args(self.is_new.then_some(BOUNDED)).args(self.small.then_some(SMALL));
        command.args(self.counts_depth.then_some(COUNTING));
        command.stdin(input).stdout(output.try_clone().map_err(local)?).stderr(stderr.try_clone().map_err(local)?);
        let mut child = command.spawn().map_err(local)?;
        let mut memory = self.is_new.then(WorkerMemory::new);
        let status = loop {
            if let Some(status) = child.try_wait().map_err(local)? {
                break status;
            }
            if let Err(canceled) =
                wait().and_then(|()| memory.as_mut().map_or(Ok(()), |memory| memory.check(child.id())))
            {
                child.kill().and_then(|()| child.wait()).map_err(local)?;
                return Err(canceled);
            }
        };
        let read = |file: &mut File| {
            let mut bytes = Vec::new();
            file.rewind().and_then(|()| file.read_to_end(&mut bytes)).map(|_| bytes).map_err(local)
        };
        if status.success() { read(&mut output) } else { Err(self.failed(component, status, &read(&mut stderr)?)) }
    }

    fn failed(&self, component: &[u8], status: ExitStatus, stderr: &[u8]) -> ModuleError {
        if status.code() == Some(EXIT_INVALID_MODULE.into()) {
            return ModuleError::Invalid(String::from_utf8_lossy(stderr).trim().to_owned());
        }
        let signal = status.signal();
        if self.is_new && signal == Some(Signal::XCPU.as_raw()) {
            return ModuleError::TooSlow { seconds: seconds_max(component) };
        }
        // The worker aborts when an allocation fails.
        if self.is_new && signal == Some(Signal::ABORT.as_raw()) {
            return ModuleError::TooMuchMemory { mebibytes: DATA_BYTES_MAX >> 20 };
        }
        let output = String::from_utf8_lossy(stderr);
        ModuleError::Local(LocalFault(format!("the compiler process failed ({status}) {}", output.trim())))
    }
}

/// Keeps the compilers of new modules, together, within the memory that the node can spare.
struct WorkerMemory {
    permit: Permit,
    /// Read at the start, because a cgroup's usage includes the compilers.
    spare_bytes: u64,
}

static WORKERS: LazyLock<Arc<Budget>> = LazyLock::new(|| Budget::new(usize::MAX));

impl WorkerMemory {
    fn new() -> WorkerMemory {
        WorkerMemory { permit: WORKERS.empty(None), spare_bytes: memory::latest().spare_bytes() }
    }

    fn check(&mut self, pid: u32) -> Result<(), ModuleError> {
        _ = self.permit.resize(memory::used_by(pid) as usize);
        if WORKERS.used() as u64 > self.spare_bytes {
            Err(LocalFault(Canceled::OutOfMemory.to_string()).into())
        } else {
            Ok(())
        }
    }
}

/// Creates an anonymous file, in memory on Linux.
fn anonymous_file() -> io::Result<File> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::fs::memfd_create("module", rustix::fs::MemfdFlags::CLOEXEC)?.into());
    #[cfg(not(target_os = "linux"))]
    tempfile::tempfile()
}

/// Has the kernel send `signal` to this process when its parent exits. Does nothing except on Linux. It makes one
/// system call and doesn't allocate.
pub fn exit_with_parent(signal: Signal) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(signal))?;
    let _ = signal;
    Ok(())
}

/// The worker's exit status for an invalid module.
const EXIT_INVALID_MODULE: u8 = 3;

/// The worker's entry point: reads a component from standard input, and writes native code to standard output. Returns
/// the exit status.
pub fn run_worker(arguments: &[String]) -> u8 {
    let has = |flag| arguments.iter().any(|argument| argument == flag);
    match compile_stdin(has(BOUNDED), has(SMALL), has(COUNTING)) {
        Ok(()) => 0,
        Err(WorkerError::Module(reason)) => {
            eprintln!("{reason}");
            EXIT_INVALID_MODULE
        }
        Err(WorkerError::Machine(reason)) => {
            eprintln!("{reason}");
            1
        }
    }
}

enum WorkerError {
    Module(String),
    Machine(String),
}

fn compile_stdin(is_bounded: bool, small: bool, counts_depth: bool) -> Result<(), WorkerError> {
    let machine = |e: &dyn std::fmt::Display| WorkerError::Machine(e.to_string());
    // Don't keep compiling for a node that was killed.
    exit_with_parent(Signal::KILL).map_err(|e| machine(&e))?;
    let mut component = Vec::new();
    io::stdin().lock().read_to_end(&mut component).map_err(|e| machine(&e))?;
    // That is SQLite, which never changes, and would displace the module from the caches for `raftlet dev`.
    let is_core = Parser::is_core_wasm(&component);
    let dir = env::var_os(FUNCTIONS).map(PathBuf::from).filter(|_| !is_core);
    let functions = dir.clone().map(|dir| Arc::new(FunctionCache::new(dir)));
    let engine = compiler(small, counts_depth, functions.clone().map(|cache| cache as _))
        .map_err(|e| machine(&format!("can't start the WebAssembly engine: {e:#}")))?;
    // If memory runs out, the kernel should kill this process and not the node.
    drop(std::fs::write("/proc/self/oom_score_adj", "1000"));
    if is_bounded {
        for (resource, limit) in [(Resource::Cpu, seconds_max(&component)), (Resource::Data, DATA_BYTES_MAX)] {
            let hard = getrlimit(resource).maximum;
            let current = Some(hard.map_or(limit, |hard| hard.min(limit)));
            setrlimit(resource, Rlimit { current, maximum: hard }).map_err(|e| machine(&e))?;
        }
    }
    let compile = |component: &[u8]| {
        let component = counted(component.into(), counts_depth).map_err(WorkerError::Module)?;
        let code = if is_core { engine.precompile_module(&component) } else { engine.precompile_component(&component) };
        let code = code.map_err(|e| WorkerError::Module(format!("{e:#}")))?;
        functions.as_ref().map_or(Ok(()), |functions| functions.write()).map_err(|e| machine(&e))?;
        Ok(code)
    };
    let reused = dir.and_then(|dir| {
        let code = Template::of(&component)?.code(&dir, &engine, counts_depth, |template| compile(template).ok());
        code.transpose()
    });
    // If the template is invalid, this reports the error with the offsets of the original.
    let code = reused.transpose().map_err(|e| machine(&e))?.map_or_else(|| compile(&component), Ok)?;
    let mut out = io::stdout().lock();
    out.write_all(&code).and_then(|()| out.flush()).map_err(|e| machine(&e))
}
