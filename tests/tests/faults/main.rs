//! Crashes, power cuts, partitions, damaged files and divergence: nothing that was acknowledged is lost, and the cluster recovers.

mod bit_rot;
mod checker;
mod crash_loop;
mod dead_peer;
mod disk;
mod divergence;
mod failover;
mod failpoints;
mod failpoints_lifecycle;
mod interactions;
mod linearizability;
mod outcomes;
mod power_cut;
mod snapshot_transfer;
mod snapshots;
mod soak;
mod startup;
