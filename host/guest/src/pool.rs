//! Sizes wasmtime's pool of instances, so that it fits the process's address space.

use raftlet_program::MEMORY_BYTES_CAP;
use rustix::process::{Resource, getrlimit};
use wasmtime::{Enabled, PoolingAllocationConfig};

use super::error::TABLE_ELEMENTS_MAX;

/// The size of the instance pool. Slots reserve address space, not memory.
#[derive(Debug, Clone, Copy)]
pub struct Pools {
    /// Concurrent instances other than queries: see `Compiler::runs_max`.
    pub applies: u32,
    /// Concurrent queries. Further ones wait in `Runtime::query_slot`, so they never take a slot that apply needs.
    pub queries: u32,
    /// A normal slot reserves 4 GiB, which makes bounds checks unnecessary. A small one reserves only the maximum
    /// memory size, and its code is slower.
    pub small: bool,
    /// Whether each slot has one more memory, for SQLite.
    pub has_sql: bool,
}

/// Tried in order. The later ones are for processes with limited address space (`ulimit -v`, some containers).
const POOLS: [Pools; 4] = [
    Pools { applies: 32, queries: 64, small: false, has_sql: true },
    Pools { applies: 4, queries: 8, small: false, has_sql: true },
    Pools { applies: 4, queries: 1, small: true, has_sql: true },
    Pools { applies: 4, queries: 1, small: true, has_sql: false },
];
/// Memory that stays resident in a slot between instances. Resetting it with a copy is cheaper than releasing it to the
/// kernel and faulting it in again. It covers a Rust module's default 1 MiB stack and its data.
const KEEP_RESIDENT_BYTES: usize = 2 << 20;
/// How many unused slots stay resident. Each belongs to one module's code, and other code has to map it again.
const WARM_SLOTS: u32 = 32;

/// Maximum number of core instances in one component.
const CORE_INSTANCES_MAX: u32 = 16;
pub const MEMORIES_MAX: u32 = 3;
const TABLES_MAX: u32 = 4;

/// The address space that the rest of a node needs, for its threads and its heap.
const REST_BYTES: u64 = 5 << 30;
/// The address space of a memory in a normal slot, with its guard region.
const NORMAL_MEMORY_BYTES: u64 = (4 << 30) + (32 << 20);

impl Pools {
    fn address_space_bytes(self) -> u64 {
        let memories = (self.applies + self.queries) * (MEMORIES_MAX + u32::from(self.has_sql));
        u64::from(memories) * if self.small { MEMORY_BYTES_CAP } else { NORMAL_MEMORY_BYTES }
    }
}

/// Calls `start` with ever smaller pools until it succeeds. A pool that only just fits is skipped, because the node would fail later.
pub fn largest<T>(start: impl Fn(Pools) -> wasmtime::Result<T>) -> wasmtime::Result<T> {
    let limit = getrlimit(Resource::As).current.unwrap_or(u64::MAX);
    for [pools, Pools { queries, has_sql, .. }] in POOLS.array_windows() {
        let reason = match (pools.address_space_bytes() + REST_BYTES <= limit).then(|| start(*pools)) {
            Some(Ok(started)) => return Ok(started),
            Some(Err(error)) => format!("{error:#}"),
            None => format!("the address space is limited to {} GiB", limit >> 30),
        };
        let sql = if *has_sql { "" } else { " and can't run modules with SQL" };
        tracing::warn!(
            "{reason}; retrying with less address space, which limits concurrent queries to {queries}{sql}; raise `ulimit -v` to \
             avoid this"
        );
    }
    start(POOLS[POOLS.len() - 1])
}

pub fn config(slots: u32, has_sql: bool) -> PoolingAllocationConfig {
    let mut pool = PoolingAllocationConfig::new();
    pool.total_component_instances(slots);
    // wit-component adds up to three helper modules to the real one, and JavaScript components have more.
    // SQLite needs one more of each.
    pool.total_core_instances(slots * (CORE_INSTANCES_MAX + 1));
    pool.max_core_instances_per_component(CORE_INSTANCES_MAX);
    pool.total_memories(slots * (MEMORIES_MAX + u32::from(has_sql)));
    pool.max_memories_per_component(MEMORIES_MAX);
    pool.total_tables(slots * (TABLES_MAX + 1));
    pool.max_tables_per_component(TABLES_MAX);
    pool.max_tables_per_module(4);
    pool.table_elements(TABLE_ELEMENTS_MAX);
    pool.max_memory_size(MEMORY_BYTES_CAP as usize);
    pool.linear_memory_keep_resident(KEEP_RESIDENT_BYTES);
    pool.table_keep_resident(KEEP_RESIDENT_BYTES);
    // Reset only dirty pages, where the kernel can report them (Linux 6.7 or later).
    pool.pagemap_scan(Enabled::Auto);
    pool.max_unused_warm_slots(WARM_SLOTS);
    pool
}
