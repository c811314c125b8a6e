//! Runs modules with wasmtime. This crate gets a batch and a store behind a trait, and returns the responses. It knows
//! neither the store's implementation nor Raft.
//!
//! Reading order: `engine.rs` (configuration), `native.rs` (compilation), `module.rs` (validation), `host.rs` (fuel
//! prices and limits), `apply.rs` (one batch), `attempt.rs` (one instance), `component.rs` (bindings), `sql/` (SQLite).

mod apply;
mod attempt;
mod cache;
mod code;
mod component;
mod contract;
mod crypto;
mod depth;
mod engine;
mod fault;
mod function_cache;
mod host;
mod inspect;
mod module;
pub mod native;
mod optional_exports;
mod pool;
mod reply;
mod secrets;
mod sql;

pub use apply::RERUNS_MAX;
pub use code::descriptors;
pub use engine::{Engine, EngineError, Worker};
#[doc(hidden)]
pub use inspect::encode;
pub use inspect::{Inspection, REQUIRED_EXPORTS, inspect};
pub use module::{Module, ModuleError};
pub use sql::MODULE as SQLITE;
