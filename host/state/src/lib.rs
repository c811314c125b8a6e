//! The replicated state machine. openraft passes it committed entries in order. A [`CompiledModule`](raftlet_program::Program)
//! runs their batches, the writes go into the module's store, and the responses return to the batcher through
//! [`ApplyObserver`]. This crate never uses a socket or wasmtime.
//!
//! | Directory | Subject |
//! |---|---|
//! | `apply/` | The path of an entry to its module. Start here |
//! | `state.rs` | The state that readers see, and consistent copies of it |
//! | `cluster/` | The state that belongs to no module: members, clock, feature level, tokens, uploads |
//! | `module/` | A module's state, and the tasks that change it |
//! | `store/`, `idempotency/` | A module's data |
//! | `query/` | Queries and subscriptions |
//! | `divergence/` | Digests, and the gate that suspends apply |
//! | `snapshot/` | Snapshot files |

mod apply;
mod cluster;
mod divergence;
#[cfg(test)]
mod golden;
pub mod idempotency;
mod module;
mod query;
pub mod snapshot;
mod state;
mod store;
#[cfg(test)]
mod testing;

pub use apply::feed::Backlog;
#[doc(hidden)]
pub use apply::replica::{MigrationResult, Replica};
pub use apply::state_machine::{ApplyControl, ApplyFault, Loader, StateHandles, StateMachine};
pub use apply::{AppliedBatch, ApplyObserver};
pub use cluster::changes::{Changes, changed_path, is_affected};
pub use cluster::level::MODULE_IMPORTS;
pub use cluster::memory_alarm::{AlarmChange, MemoryAlarm};
pub use cluster::removal::{NumberBound, Removal, Retained, RetainedLimits};
pub use cluster::secret::{ClusterSecret, generate_secret};
pub use cluster::tokens::{Token, TokenChange, Tokens};
pub use cluster::uploads::{CHUNK_BYTES, Upload, Uploads};
pub use cluster::{ClusterState, EntryContext, Leadership};
pub use divergence::gate::{ExitGuard, Gate};
pub use divergence::module_digests::{ModuleDigest, ModuleHistory, TaskId};
pub use divergence::ring::{INDICES_MAX, ShortDigest};
pub use divergence::{crash_marker, digest, health, skips};
pub use module::activation::{Activation, Active, Change, ChangeResult, ROOT, check_path};
pub use module::data::{BadLine, COMMAND_NUMBER_MAX, DataChange, DataChangePayload, ScheduledChange};
pub use module::exposure::{Exposure, ReachChange};
pub use module::lifecycle::{COMMANDS_SKIPPED, check_settings, command_number_after_restore};
pub use module::maintenance::{Maintenance, Rehearsal};
pub use module::mounts::Mounts;
pub use module::restore::{Creation, RestorePayload};
pub use module::schedule::ScheduleChange;
pub use module::sql::check_migrations;
pub use module::task::TaskContext;
pub use module::tracking::TrackWritesPayload;
pub use module::{Installed, Lag, Migration, Mount, Step};
pub use query::subscribers::{Subscriber, Subscribers};
pub use query::{Queries, QueryResults};
pub use raftlet_program::Feature;
pub use snapshot::restore;
pub use state::{ConsistentState, State, View};
pub use store::{map, overlay};
