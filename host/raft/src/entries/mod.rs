//! The path from a sealed batch to the Raft log, on the leader or by forwarding to it. Start with `proposals.rs`.

pub mod clock;
pub mod disk_space;
mod fence;
pub mod forward;
pub mod in_flight;
pub mod proposals;
pub(crate) mod read_index;
pub mod received;
pub mod rounds;
