//! The operations that are queued for the writer (`writer/mod.rs`). Votes and entries share one queue, so they become
//! durable in call order.

use std::io;

use openraft::storage::IOFlushed;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use raftlet_entry::{Entry, LogId, TypeConfig, Vote};

/// A queued operation. `op_number` increases with each call.
pub(super) struct Queued {
    pub op_number: u64,
    pub op: Op,
    pub ack: Ack,
}

pub(super) enum Op {
    Vote(Vote),
    Append {
        entries: Vec<Entry>,
        bytes: usize,
        /// The entries' share of the queue's memory budget, released when they are durable.
        permit: OwnedSemaphorePermit,
    },
    Truncate(Option<LogId>),
    Purge(LogId),
    /// Wakes the writer, so that it saves a new `committed` if no other commit follows.
    SaveCommitted,
    Close,
}

/// How to report that an operation is durable.
pub(super) enum Ack {
    None,
    Flushed(IOFlushed<TypeConfig>),
    Done(oneshot::Sender<io::Result<()>>),
}

impl Ack {
    pub(super) fn complete(self, result: io::Result<()>) {
        match self {
            Ack::None => {}
            Ack::Flushed(callback) => callback.io_completed(result),
            // The caller may have stopped waiting.
            Ack::Done(tx) => drop(tx.send(result)),
        }
    }
}
