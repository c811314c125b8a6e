//! Applies the committed log once more, sequentially, and requires a cause for each effect: an operation that had begun, that wasn't
//! rejected, and that has had no other effect. After each entry, the data must equal plain maps that only those operations change.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use openraft::EntryPayload;
use raftlet_entry::{Entry, Kind, NodeId, Role};
use raftlet_group::SealingCompiler;
use raftlet_state::{Mount, ROOT, Replica, State};

use super::committed::{self, Membership};
use super::history::{self, Operation, Outcome, Request, Retries};
use crate::module::{self, EXECUTED, SCHEDULED, VERSION};
use crate::plan::PLAN;
use crate::trace::cover;

type Registers = BTreeMap<String, u64>;
/// By the module's path.
type Modules = BTreeMap<String, Registers>;

pub struct Execution {
    pub index: u64,
    pub previous: u64,
    time_ms: u64,
}

#[derive(Default)]
pub struct Model {
    /// The data after each entry.
    states: Vec<Modules>,
    current: Modules,
    /// The membership after each entry.
    memberships: Vec<Membership>,
    /// When each module was last deployed, removed or restored.
    changed: BTreeMap<&'static str, u64>,
    /// By the write's id.
    executions: BTreeMap<u64, Vec<Execution>>,
    /// The index at which each operation took effect, by its number.
    effects: BTreeMap<usize, u64>,
    /// The path and the due time of the scheduled writes, by id.
    scheduled: BTreeMap<u64, (&'static str, u64)>,
    /// When each module was last created, removed or restored, which ends its idempotency keys.
    replaced: BTreeMap<&'static str, u64>,
}

/// The module that serves a path, and the path within it.
fn route<'a>(modules: &Modules, path: &'a str) -> (&'a str, &'a str) {
    let (module, register) = path.split_at(path.rfind('/').unwrap());
    if modules.contains_key(module) { (module, register) } else { (ROOT, path) }
}

fn set(modules: &mut Modules, path: &str, value: u64) -> Option<u64> {
    let (module, register) = route(modules, path);
    Some(modules.get_mut(module)?.insert(register.into(), value).unwrap_or(0))
}

pub fn data_of(state: &State) -> Modules {
    let registers = |mount: &Mount| {
        let stored = mount
            .map
            .iter()
            .filter_map(|entry| Some((str::from_utf8(entry.key()).ok()?.into(), module::number(entry.value()))));
        stored.chain([(VERSION.into(), module::number(&mount.module.active.module))]).collect()
    };
    state.mounts.iter().map(|mount| (mount.path().into(), registers(mount))).collect()
}

impl Model {
    /// `keys` is a member's data directory.
    pub fn replay(keys: &Path) -> Model {
        let compiler = SealingCompiler { compiler: Arc::new(module::Engine), dir: keys.into() };
        let (mut replica, mut model) = (Replica::new(Arc::new(compiler), Arc::default()), Model::default());
        let (operations, mut tokens) = (history::operations(), BTreeSet::new());
        for entry in committed::entries() {
            let (index, members) = (entry.log_id.index, replica.state.membership.clone());
            tracing::dispatcher::with_default(&tracing::Dispatch::none(), || replica.apply(&entry)).unwrap();
            committed::check_digest(index, *replica.digest.first_chunk().unwrap());
            model.memberships.push(replica.state.membership.membership().clone());
            check_roles(&operations, index, members.membership(), replica.state.membership.membership());
            for (id, previous) in EXECUTED.take() {
                model.write(&operations, id, Execution { index, previous, time_ms: replica.state.time_ms });
            }
            for token in replica.state.tokens.values().filter(|token| tokens.insert(token.caller.name.clone())) {
                let request = Request::CreateToken { name: module::number(token.caller.name.as_bytes()) };
                model.attribute(index, operations.iter().filter(|operation| operation.request == request).collect());
            }
            let data = data_of(&replica.state);
            if replica.change.as_ref().is_some_and(|change| change.result.is_ok()) {
                model.change(&operations, &entry, &data);
            }
            assert_eq!(data, model.current, "the data is wrong after entry {index}");
            model.states.push(data);
        }
        assert!(model.scheduled.is_empty(), "scheduled writes have never run: {:?}", model.scheduled);
        model
    }

    pub fn data(&self, index: u64) -> &Modules {
        &self.states[index as usize]
    }

    pub fn module(&self, index: u64, path: &str) -> Option<&Registers> {
        self.data(index).get(path)
    }

    pub fn value(&self, index: u64, path: &str) -> u64 {
        let (module, register) = route(self.data(index), path);
        self.module(index, module).and_then(|registers| registers.get(register)).copied().unwrap_or(0)
    }

    pub fn has_role(&self, index: u64, member: NodeId, role: Role) -> bool {
        let members = &self.memberships[index as usize];
        members.get_node(&member).map(|member| member.role) == Some(role).filter(|role| *role != Role::Gone)
            && members.voter_ids().any(|voter| voter == member) == (role == Role::Voter)
    }

    pub fn executions(&self, id: u64) -> &[Execution] {
        self.executions.get(&id).map_or(&[], Vec::as_slice)
    }

    pub fn effect_of(&self, operation: &Operation) -> Option<u64> {
        self.effects.get(&operation.number).copied()
    }

    /// Attributes an effect of this entry to one of the operations that would explain it.
    fn attribute<'a>(&mut self, index: u64, candidates: Vec<&'a Operation>) -> &'a Operation {
        let may_be_cause = |operation: &&&Operation| {
            let fits_response = match operation.outcome {
                Outcome::Value { index: told, .. } | Outcome::Done { index: Some(told) } => told == index,
                Outcome::Done { index: None } | Outcome::Unknown(_) => true,
                Outcome::Replayed { .. } | Outcome::Rejected(_) => false,
            };
            fits_response && operation.committed.0 < index && self.effect_of(operation).is_none()
        };
        let cause = candidates
            .iter()
            .filter(may_be_cause)
            .min_by_key(|operation| matches!(operation.outcome, Outcome::Unknown(_)));
        let cause = cause.unwrap_or_else(|| {
            panic!("entry {index} applies an operation that was rejected or applied before: {candidates:?}")
        });
        if matches!(cause.outcome, Outcome::Unknown(_)) {
            cover(if matches!(cause.request, Request::Write { .. }) {
                "unknown-write.applied"
            } else {
                "unknown-change.applied"
            });
        }
        self.effects.insert(cause.number, index);
        cause
    }

    fn write(
        &mut self,
        operations: &[Operation],
        id: u64,
        execution @ Execution { index, previous, time_ms }: Execution,
    ) {
        let path = if id >= SCHEDULED {
            let (path, due_ms) = self
                .scheduled
                .remove(&id)
                .unwrap_or_else(|| panic!("entry {index} runs the scheduled write {id} again"));
            assert!(time_ms >= due_ms, "entry {index} runs the scheduled write {id} early");
            cover("scheduled.applied");
            path
        } else {
            let attempts = operations
                .iter()
                .filter(|operation| matches!(operation.request, Request::Write { id: own, .. } if own == id));
            let cause @ Operation { path, request, outcome, .. } = self.attribute(index, attempts.collect());
            let Request::Write { retries, repeat_ms, basis, .. } = *request else { unreachable!() };
            let is_outdated = self.changed.iter().any(|(module, at)| path.starts_with(module) && *at > basis);
            // Of several attempts with an unknown outcome, another one may be the cause.
            assert!(
                !is_outdated || retries != Retries::None,
                "entry {index} has a write from before a change to its module: {cause:?}"
            );
            assert!(
                !matches!(outcome, Outcome::Value { value, .. } if *value != previous),
                "the response should be {previous}: {cause:?}"
            );
            if let Some(earlier) = self.executions(id).last() {
                let is_replaced =
                    self.replaced.iter().any(|(module, at)| path.starts_with(module) && *at > earlier.index);
                let is_forgotten =
                    is_replaced || retries == Retries::Key && time_ms >= earlier.time_ms + PLAN.idempotency_window_ms;
                assert!(is_forgotten, "entries {} and {index} both apply {cause:?}", earlier.index);
            }
            self.scheduled.extend(repeat_ms.map(|ms| (id + SCHEDULED, (*path, time_ms + ms))));
            path
        };
        assert_eq!(
            set(&mut self.current, path, id),
            Some(previous),
            "write {id} has replaced the wrong value in entry {index}"
        );
        self.executions.entry(id).or_default().push(execution);
    }

    /// An operator's change has succeeded, and has left this data.
    fn change(&mut self, operations: &[Operation], entry: &Entry, data: &Modules) {
        use Kind::{ActivateModule, ChangeData, CreateFromBackup, RemoveModule, RestoreModule};
        let EntryPayload::Normal(proposal) = &entry.payload else { unreachable!() };
        let (kind, index) = (proposal.header.kind, entry.log_id.index);
        if kind == ActivateModule && self.current.is_empty() {
            self.current.insert(ROOT.into(), [(VERSION.into(), 0)].into());
        } else if matches!(kind, ActivateModule | RemoveModule | RestoreModule | CreateFromBackup | ChangeData) {
            let is_at = |path| raftlet_state::changed_path(kind, &proposal.bytes).is_none_or(|changed| changed == path);
            let explains = |operation: &&Operation| {
                operation.node == proposal.header.id.node
                    && is_at(operation.path)
                    && self.after(kind, operation).as_ref() == Some(data)
            };
            let cause = self.attribute(index, operations.iter().filter(explains).collect());
            if matches!(cause.request, Request::Restore { .. }) || self.current.len() != data.len() {
                self.replaced.insert(cause.path, index);
            }
            self.changed.extend((kind != ChangeData).then_some((cause.path, index)));
            self.current.clone_from(data);
        }
    }

    /// The data after this operation, if it is logged as this kind of entry.
    fn after(&self, kind: Kind, &Operation { path, request, .. }: &Operation) -> Option<Modules> {
        let changed = |change: &dyn Fn(&mut Modules)| {
            let mut modules = self.current.clone();
            change(&mut modules);
            Some(modules)
        };
        match (kind, request) {
            (Kind::ActivateModule, Request::Deploy { version }) => {
                changed(&|all| _ = all.entry(path.into()).or_default().insert(VERSION.into(), version))
            }
            (Kind::RemoveModule, Request::Remove) => changed(&|all| _ = all.remove(path)),
            (Kind::ChangeData, Request::Import { value }) => changed(&|all| _ = set(all, path, value)),
            (Kind::RestoreModule | Kind::CreateFromBackup, Request::Restore { from, index }) => {
                let mut backup = self.states.get(index as usize)?.get(from)?.clone();
                backup.extend(self.current.get(path).map(|deployed| (VERSION.into(), deployed[VERSION])));
                changed(&|all| _ = all.insert(path.into(), backup.clone()))
            }
            _ => None,
        }
    }
}

/// A member's role changes only through a request that is pending or whose outcome is unknown, or in a replacement.
fn check_roles(operations: &[Operation], index: u64, before: &Membership, after: &Membership) {
    for (&member, old) in before.nodes() {
        let role = after.get_node(&member).map_or(Role::Gone, |new| new.role);
        let is_requested = |operation: &Operation| {
            operation.request == Request::SetRole { member, role }
                && operation.committed.0 < index
                && match operation.outcome {
                    Outcome::Rejected(_) => false,
                    Outcome::Unknown(_) => true,
                    _ => index <= operation.committed.1,
                }
        };
        let is_replaced = || old.replaces.is_some() || before.nodes().any(|(_, other)| other.replaces == Some(member));
        assert!(
            role == old.role || role == Role::Gone && is_replaced() || operations.iter().any(is_requested),
            "node {member} became {role:?} in entry {index} without a request"
        );
    }
}
