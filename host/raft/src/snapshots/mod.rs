//! Snapshots and log compaction. `compaction.rs` takes snapshots when `policy.rs` says so. `serving.rs` sends them to
//! peers, and `fetch.rs` receives them: at the leader's request (`install.rs`), at startup (`reload.rs`), or while
//! apply is suspended (`suspended.rs`).

pub mod bandwidth;
pub mod compaction;
pub mod fetch;
pub mod install;
pub mod policy;
pub mod reload;
pub mod serving;
pub mod suspended;
