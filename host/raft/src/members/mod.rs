//! Cluster membership. `bootstrap.rs` creates a cluster, `joining.rs` is a new node's side of joining one, and
//! `change.rs` is the leader's side of all membership changes.

mod admission;
pub mod bootstrap;
pub mod change;
pub mod convergence;
pub mod identity;
pub mod invitation;
pub mod joining;
pub mod listing;
pub mod probes;
pub mod rekey;
mod replacement;
mod role_changes;
pub mod secret;
pub mod seed;
mod transfer;
