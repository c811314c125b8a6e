//! Why a module can't be hosted, and the limits that those reasons name.

use raftlet_program::{Failure, InvalidLimits, LocalFault, MEMORY_BYTES_CAP};

/// Maximum size of a module.
pub(super) const MODULE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of elements in a table.
pub(super) const TABLE_ELEMENTS_MAX: usize = 100_000;
/// Maximum number of routes in a new module. Every node keeps them in memory and lists them on its built-in pages.
pub(super) const ROUTES_MAX: usize = 1_000;
pub(super) const DESCRIPTION_BYTES_MAX: usize = 256 << 10;
pub(super) const MIGRATIONS_BYTES_MAX: usize = 16 << 20;

/// Why a module can't be hosted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ModuleError {
    #[error("this is not a WebAssembly module: {0}")]
    NotWasm(String),
    #[error("the module imports {name}, which the host does not provide; {advice}")]
    ForbiddenImport { name: String, advice: &'static str },
    #[error("the module lacks these exports of the world raftlet:machine/state-machine@0.1.0: {names}")]
    MissingExports { names: String },
    #[error("the core module can't be converted to a component: {0}")]
    NoComponent(String),
    #[error("the module can't be compiled: {0}")]
    Invalid(String),
    #[error(
        "the module is {bytes} bytes, but the limit is {MODULE_BYTES_MAX}; build it in release mode, without debug \
         information"
    )]
    TooLarge { bytes: usize },
    #[error("the module's initial memory is {bytes} bytes, but the limit is {max}; {}", memory_advice(*bytes))]
    Memory { bytes: u64, max: u64 },
    #[error("the module has a table of {elements} elements, but the limit is {TABLE_ELEMENTS_MAX}")]
    Table { elements: u64 },
    #[error(
        "compiling the module takes more than {seconds} s of CPU time; reduce the number or the complexity of its \
         functions"
    )]
    TooSlow { seconds: u64 },
    #[error("compiling the module takes more than {mebibytes} MiB of memory; split its largest functions")]
    TooMuchMemory { mebibytes: u64 },
    #[error("the types of the module's functions don't match the world raftlet:machine/state-machine@0.1.0: {0}")]
    Types(String),
    /// `detail` is empty or begins with a separator.
    #[error("the module's `describe` function failed: {failure}{detail}")]
    Describe { failure: Failure, detail: String },
    #[error(
        "the module declares {routes} routes, but the limit is {ROUTES_MAX}; combine routes with path parameters, \
         such as /items/{{id}}"
    )]
    TooManyRoutes { routes: usize },
    #[error(
        "the module's description is {bytes} bytes, but the limit is {DESCRIPTION_BYTES_MAX}; shorten its route \
         summaries"
    )]
    TooLongDescription { bytes: usize },
    #[error(
        "the module's SQL migrations have {bytes} bytes, but the limit is {MIGRATIONS_BYTES_MAX}; load data with `raftlet sql` instead"
    )]
    TooLongMigrations { bytes: usize },
    #[error(transparent)]
    Limits(#[from] InvalidLimits),
    #[error(transparent)]
    Local(#[from] LocalFault),
}

fn memory_advice(bytes: u64) -> String {
    let smaller = "build it with a smaller --initial-memory";
    if bytes > MEMORY_BYTES_CAP {
        return smaller.into();
    }
    format!("{smaller}, or deploy it with --limit memory_bytes_max={bytes}")
}
