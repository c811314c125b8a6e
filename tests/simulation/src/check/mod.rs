//! The safety properties. `committed.rs` checks Raft's during the run. Afterwards, `model.rs` derives from the committed log what
//! has happened in which order, and `history.rs` compares that with what clients and operators were told.

pub mod committed;
pub mod history;
pub mod model;
