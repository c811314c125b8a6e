//! The interface between modules and the rest of the host: what executes requests ([`Program`]), the store that it uses
//! ([`CommandStore`]), and the possible results of a request ([`Answer`], [`Refusal`]). These types let the other
//! crates avoid depending on each other. This crate does no I/O.

mod caller;
pub mod database;
mod feature;
mod limits;
mod outcome;
mod program;
mod read_set;
mod routes;
pub mod schedule;
mod secret;
mod step;
mod store;

pub use caller::{Access, Caller, Credential, Scope};
pub use feature::Feature;
pub use limits::{COUNTED, InvalidLimits, Limits, MEMORY_BYTES_CAP, SHARED};
pub use outcome::{
    Answer, BatchAnswer, BatchReplies, ChangeError, Changed, CommandReply, Failure, Followed, ModuleReplies,
    ModuleReply, Outcome, Refusal, ReplyView, RequestId, RestoreProgress, Run,
};
pub use program::{
    Applied, Compiler, Context, Declared, Description, KeptBatch, LocalFault, Migrated, PREFIX, Program, QueryBounds,
    STACK_BYTES, Settings, ValidBatch,
};
pub use read_set::{Observed, ReadSet, ReadSets, RecordedReads, Span};
pub use routes::{Route, Routes};
pub use secret::{Randomness, Secret, Secrets};
pub use step::{Cause, Finding, MaintenanceCall, Notice, Progress, RecordChange, StepContext, Stepped, Table};
pub use store::{CommandStore, KeyRange, Order, ReadStore, head};

/// Batches with commands for several modules use the request queues whose keys are below this. Clients can make up far
/// more combinations of modules than fit in memory.
pub const MIXED_QUEUES: u64 = 1024;
