//! `raftlet data`: a module's store as lines of JSON. `docs/operations/data.md` describes the format.
//!
//! Reading works on one copy of the store, and doesn't run the module. Changes are first tried on such a copy, and then go
//! through the log, where `state/src/module/data.rs` applies them.

mod import;
mod keys;
mod parse;
mod read;
#[cfg(test)]
mod tests;

pub use import::Import;
pub use read::{Page, Selection, deletion, export, page};

/// The version of the format, in an export's first line.
const FORMAT: u32 = 1;
