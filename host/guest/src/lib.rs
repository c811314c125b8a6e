//! Runs modules with wasmtime. This crate gets a batch and a store behind a trait, and returns the responses. It knows
//! neither the store's implementation nor Raft.
//!
//! Each file uses only those below it:
//!
//! | Layer | Files |
//! |---|---|
//! | Modules | `engine.rs` (the entry point), `apply.rs` (one batch), `module.rs` (validation), `attempt.rs` (one instance), `code.rs` |
//! | Bindings | `component.rs`, `optional_exports.rs`, `crypto.rs`, `sql/mod.rs` |
//! | Host state | `host.rs` (fuel prices and limits), `sql_session.rs`, `secrets.rs`, `fault.rs` |
//! | Compilation | `native.rs`, `cache.rs`, `inspect.rs`, `runtime.rs`, `config.rs` (wasmtime's settings), `depth.rs` |

mod apply;
mod attempt;
mod cache;
mod code;
mod component;
mod config;
mod contract;
mod crypto;
mod depth;
mod engine;
mod error;
mod fault;
mod function_cache;
mod host;
mod inspect;
mod interfaces;
mod module;
pub mod native;
mod optional_exports;
mod pool;
mod quota;
mod reply;
mod runtime;
mod secrets;
mod sql;
mod sql_session;

pub use apply::RERUNS_MAX;
pub use code::descriptors;
pub use engine::{Engine, EngineError};
pub use error::ModuleError;
#[doc(hidden)]
pub use inspect::encode;
pub use inspect::{Inspection, REQUIRED_EXPORTS, inspect};
pub use module::Module;
pub use runtime::Worker;
pub use sql::MODULE as SQLITE;
