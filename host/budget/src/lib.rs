//! What keeps one request, module or tenant from using up a node. All of it is local to the node, so it may reject a request before
//! that is logged, but never decides a replicated result.

mod budget;
mod job;
pub mod memory;

pub use budget::{Budget, Exhausted, Owner, Permit, owner_of};
pub use job::{Canceled, Job};
