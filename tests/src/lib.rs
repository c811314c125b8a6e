//! The system test harness: real `raftlet` processes on reserved loopback ports, fault injection with signals, and an
//! HTTP client with byte-level control. It doesn't link the host, so it sees only what a user can see. The tests are in
//! `tests/tests/`. Start reading at `cluster.rs`, then `load.rs`.
//!
//! Environment variables: `RAFTLET_BIN` (the binary), `RAFTLET_GUESTS` (the directory of built modules), `RAFTLET_SEED`
//! (reproduces a run), `RAFTLET_WAIT_FACTOR` (stretches timeouts), and the lengths of the
//! fault-injection tests (`RAFTLET_KILLS`, `RAFTLET_SOAK_SECONDS` and others; see `docs/internals/testing.md`).

mod admin;
pub mod bank;
pub mod busy_module;
pub mod checker;
pub mod clock;
pub mod cluster;
pub mod corruption;
pub mod disk_replay;
pub mod etcd;
pub mod failpoints;
pub mod history;
pub mod hostile;
pub mod http;
pub mod idempotency;
pub mod launcher;
pub mod load;
pub mod model;
pub mod nemesis;
pub mod netns;
pub mod node;
pub mod object_store;
pub mod paths;
pub mod payload;
pub mod pki;
pub mod poison;
pub mod ports;
pub mod prerequisites;
pub mod process;
pub mod proxy;
pub mod released;
pub mod report;
pub mod resource_usage;
pub mod routes;
pub mod seed;
pub mod settings;
pub mod snapshots;
pub mod steady_load;
pub mod transports;
pub mod tunnel;
pub mod wait;
pub mod wall_clock;
pub mod workload;

pub use cluster::{Cluster, Status};
pub use http::{Client, Response};
pub use launcher::Launcher;
pub use load::{Ledger, Load, WriteOutcome};
pub use node::Node;
pub use process::Process;
