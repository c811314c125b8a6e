//! The interface between modules and the rest of the host: what executes requests ([`CompiledModule`]), the store that it uses
//! ([`CommandStore`]), and the possible results of a request ([`ModuleResponse`], [`RequestError`]). These types let the other
//! crates avoid depending on each other. This crate does no I/O.

mod caller;
mod change_error;
mod compiled_module;
pub mod database;
mod feature;
mod limits;
mod memory_alarm;
mod outcome;
mod read_set;
mod routes;
pub mod schedule;
mod secret;
mod step;
mod store;

pub use caller::{Access, Caller, Credential, Scope};
pub use change_error::{ChangeError, Rejection, RejectionCause};
pub use compiled_module::{
    ApplyOutput, CompiledModule, Compiler, Context, DeclaredMetadata, Description, LocalFault, MigrationStepResult,
    OwnedBatch, PREFIX, QueryBounds, STACK_BYTES, Settings, ValidBatch,
};
pub use feature::Feature;
pub use limits::{COUNTED_ENGINE_SUFFIX, InvalidLimits, Limits, MEMORY_BYTES_CAP, RESPONSE_HEADERS_MAX, SHARED_LIMITS};
pub use memory_alarm::{MEMORY_FULL, cleanup_reserve, is_cleanup, is_etcd_call};
pub use outcome::{
    BatchReplies, BatchResponse, Changed, CommandReply, Failure, ModuleReplies, ModuleReply, ModuleResponse, Outcome,
    ReplyView, RequestError, RequestId, Run, SubscriptionResponse,
};
pub use read_set::{ReadSet, ReadSets, RecordedReads, RecordingStore, Span};
pub use routes::{Route, Routes};
pub use secret::{Randomness, Secret, Secrets};
pub use step::{
    Cause, Finding, LifecycleEvent, MaintenanceCall, Progress, RecordChange, StepContext, StepResult, Table,
};
pub use store::{CommandStore, KeyRange, Order, ReadStore, head};

/// Batches with commands for several modules use the request queues whose keys are below this. Clients can make up far
/// more combinations of modules than fit in memory.
pub const MIXED_QUEUES: u64 = 1024;
