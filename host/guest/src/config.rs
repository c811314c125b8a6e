//! Configures wasmtime. Every setting that can affect a module's results is chosen explicitly here, and is part of the
//! engine identity.

use std::hash::{Hash, Hasher};
use std::num::NonZeroUsize;
use std::sync::Arc;

use raftlet_program::{COUNTED_ENGINE_SUFFIX, MEMORY_BYTES_CAP, STACK_BYTES};
use wasmtime::{CacheStore, Config, InstanceAllocationStrategy, ModuleVersionStrategy, OperatorCost, OptLevel};

use super::depth;
use super::pool::{self, Pools};

/// Maximum number of frames in a logged backtrace.
const FRAMES_MAX: usize = 12;

/// Increase this when a change affects modules' results: the settings below, or the fuel prices in `host.rs`.
const SETTINGS_VERSION: u32 = 6;
/// The native stack limit for modules that don't count their call depth (below feature level 3).
const UNCOUNTED_STACK_BYTES: usize = 512 << 10;

/// Creates an engine that only compiles. Its code runs on a node with the same slot size.
pub(super) fn compiler(
    small: bool,
    counts_depth: bool,
    functions: Option<Arc<dyn CacheStore>>,
) -> wasmtime::Result<wasmtime::Engine> {
    let mut config = config(1, small, counts_depth, false)?;
    if let Some(functions) = functions {
        config.enable_incremental_compilation(functions)?;
    }
    wasmtime::Engine::new(&config)
}

pub(super) fn engine(pools: Pools, counts_depth: bool) -> wasmtime::Result<(wasmtime::Engine, Pools)> {
    let mut config = config(pools.applies + pools.queries, pools.small, counts_depth, pools.has_sql)?;
    let stack_bytes = if counts_depth { STACK_BYTES } else { UNCOUNTED_STACK_BYTES };
    // Async stacks are not used, but wasmtime requires them to be at least as large.
    config.max_wasm_stack(stack_bytes).async_stack_size(stack_bytes);
    Ok((wasmtime::Engine::new(&config)?, pools))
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
pub(super) fn identity(pools: Pools, counts_depth: bool) -> wasmtime::Result<String> {
    let shared = wasmtime::Engine::new(config(1, pools.small, counts_depth, false)?.target(TARGET)?)?;
    // The standard library's hasher may change between Rust versions.
    let mut hasher = Blake(blake3::Hasher::new());
    shared.precompile_compatibility_hash().hash(&mut hasher);
    let (version, hash) = (ModuleVersionStrategy::WasmtimeVersion.as_str(), hasher.0.finalize().to_hex());
    Ok(format!("wasmtime-{version} {TARGET} settings-{SETTINGS_VERSION} {}", &hash[..16]))
}

/// The replicated identity for modules that count their call depth. It doesn't depend on the target.
pub(super) fn counted_identity() -> String {
    let version = ModuleVersionStrategy::WasmtimeVersion.as_str();
    format!("wasmtime-{version} settings-{SETTINGS_VERSION}.{}{COUNTED_ENGINE_SUFFIX}", depth::VERSION)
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
