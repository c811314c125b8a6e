//! What clients and operators have requested and were told, and whether that is linearizable. The committed log gives the order,
//! so no search is needed: each operation must have the model's result at its place in the log, and that place must not be before
//! anything that had been seen when the operation began.

use std::cell::RefCell;

use raftlet_entry::{NodeId, Role};

use super::committed;
use super::model::Model;
use crate::plan::PLAN;
use crate::system::node::Node;
use crate::trace::cover;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// One attempt. The retries of a write have the same id.
    Write {
        id: u64,
        retries: Retries,
        repeat_ms: Option<u64>,
        /// The index of the state on which it was authorized.
        basis: u64,
    },
    Read,
    StaleRead,
    Backup,
    Deploy {
        version: u64,
    },
    Remove,
    /// Of the backup that was taken of this module at this index.
    Restore {
        from: &'static str,
        index: u64,
    },
    /// Sets the register at the operation's path.
    Import {
        value: u64,
    },
    CreateToken {
        name: u64,
    },
    SetRole {
        member: NodeId,
        role: Role,
    },
}

/// What makes it safe to retry a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retries {
    None,
    Key,
    Session,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The module's response.
    Value {
        index: u64,
        value: u64,
    },
    /// The recorded response to an earlier attempt.
    Replayed {
        index: u64,
        value: u64,
    },
    /// An operator's request has succeeded.
    Done {
        index: Option<u64>,
    },
    Rejected(String),
    Unknown(String),
}

#[derive(Debug, Clone)]
pub struct Operation {
    pub number: usize,
    pub node: NodeId,
    pub path: &'static str,
    pub request: Request,
    pub outcome: Outcome,
    /// The last committed index when it began and when it ended.
    pub committed: (u64, u64),
    /// How many operations had begun when it ended.
    ended: usize,
}

thread_local!(static HISTORY: RefCell<Vec<Operation>> = RefCell::default());

pub fn operations() -> Vec<Operation> {
    HISTORY.with_borrow(Vec::clone)
}

/// Records that an operation begins, and returns the function that records its end. That takes `None` if there is no response.
pub fn begin(node: &Node, path: &'static str, request: Request) -> impl FnOnce(Option<Outcome>) -> Outcome + use<> {
    let number = HISTORY.with_borrow(Vec::len);
    tracing::info!("op {number} at {node}: {path} {request:?}");
    let (outcome, committed) = (Outcome::Unknown("no response".into()), (committed::last_index(), u64::MAX));
    HISTORY.with_borrow_mut(|all| {
        all.push(Operation { number, node: node.id.get(), path, request, outcome, committed, ended: usize::MAX })
    });
    move |outcome| {
        HISTORY.with_borrow_mut(|all| {
            let outcome = outcome.unwrap_or_else(|| all[number].outcome.clone());
            tracing::info!("op {number}: {outcome:?}");
            let name = |text: String| String::from_iter(text.chars().take_while(char::is_ascii_alphabetic));
            cover(&format!("{}.{}", name(format!("{request:?}")), name(format!("{outcome:?}"))));
            // The bootstrap node alone is a quorum, but must not acknowledge anything.
            if let (Request::Write { .. }, Outcome::Value { index, .. })
            | (Request::Deploy { .. }, Outcome::Done { index: Some(index) }) = (request, &outcome)
            {
                assert!(
                    committed::copies(*index) >= PLAN.nodes.min(2)
                        || all.iter().any(|earlier| matches!(earlier.request, Request::SetRole { .. })),
                    "op {number} was acknowledged with one copy"
                );
            }
            (all[number].outcome, all[number].committed.1, all[number].ended) =
                (outcome.clone(), committed::last_index(), all.len());
            outcome
        })
    }
}

pub fn check(model: &Model) {
    let operations = operations();
    // For each operation, the highest index whose effect was seen just before it began.
    let (mut seen_before, mut floor) = (vec![0; operations.len() + 1], 0);
    for operation in &operations {
        floor = floor.max(seen_before[operation.number]);
        if let Some(seen) = check_operation(model, operation, floor) {
            assert!(seen <= operation.committed.1, "a response came before its entry was committed: {operation:?}");
            seen_before[operation.ended] = seen_before[operation.ended].max(seen);
        }
    }
}

/// Returns the index of the entry whose effect the operation has seen.
fn check_operation(model: &Model, operation @ Operation { path, .. }: &Operation, floor: u64) -> Option<u64> {
    match (operation.request, &operation.outcome) {
        (_, Outcome::Rejected(_) | Outcome::Unknown(_)) => None,
        (Request::SetRole { member, role }, _) => {
            let is_done = (floor..=operation.committed.1).any(|at| model.has_role(at, member, role));
            assert!(is_done, "a change of members was acknowledged before it was committed: {operation:?}");
            None
        }
        (Request::Read | Request::StaleRead, &Outcome::Value { index, value }) => {
            // Reads that run together all have the index of the oldest module among them.
            let oldest = if operation.request == Request::Read { index.max(floor) } else { index };
            let seen = (oldest..=operation.committed.1).find(|at| model.value(*at, path) == value);
            Some(seen.unwrap_or_else(|| {
                panic!("a read has a wrong value, or one from before entry {oldest}: {operation:?}")
            }))
        }
        (Request::Backup, &Outcome::Done { index: Some(index) }) => {
            assert!(
                model.module(index, path).is_some()
                    && model.module(index, path) == model.module(floor.max(index), path),
                "a backup is of no module, or older than entry {floor}: {operation:?}"
            );
            None
        }
        (Request::Write { id, .. }, &Outcome::Replayed { index, value }) => {
            let original =
                model.executions(id).iter().find(|execution| execution.index <= index && execution.previous == value);
            Some(original.unwrap_or_else(|| panic!("a replayed response has no original: {operation:?}")).index)
        }
        _ => {
            let index = model
                .effect_of(operation)
                .unwrap_or_else(|| panic!("an acknowledged operation was not applied: {operation:?}"));
            assert!(index > floor, "an operation was applied before entry {floor}, which preceded it: {operation:?}");
            Some(index)
        }
    }
}
