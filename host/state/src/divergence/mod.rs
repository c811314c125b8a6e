//! Protects the cluster from a node that computes different results, and a node from an entry that crashes it. See
//! docs/internals/divergence.md.

pub(crate) mod checkpoints;
pub mod crash_marker;
pub mod digest;
pub(crate) mod gate;
pub mod health;
pub(crate) mod module_digests;
pub(crate) mod ring;
pub mod skips;
