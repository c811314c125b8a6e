//! Runs a whole cluster in one process, on one thread, in virtual time, from one seed. docs/internals/simulation.md says what is
//! real and what is checked.
//!
//! - `runner.rs` has the tests, and starts a process for each seed.
//! - `plan.rs` has a seed's choices, and `scenario.rs` the course of a run. Start there.
//! - `round_trips.rs` is a second scenario, which measures latencies.
//! - `work/` has the clients, the operators and the faults.
//! - `check/` has the safety properties. A violation is a panic.
//! - `system/` is what the nodes run on: processes, threads, the network, disks and clocks.

#![cfg(all(test, debug_assertions, target_os = "linux"))]

mod check;
mod module;
mod plan;
mod round_trips;
mod runner;
mod scenario;
mod system;
mod trace;
mod work;
