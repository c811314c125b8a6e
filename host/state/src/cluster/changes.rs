//! Which log entries change how requests are admitted, and where they were applied last.
//!
//! A node authorizes a write, chooses its headers and runs its `before` hook on the state that it has at that moment. The log index of that
//! state is the write's *basis*. If a deployment, removal, restore, new secret or token revocation comes between the basis and the write's
//! own place in the log, the write is outdated and must not be logged. The node checks the entries that it has applied
//! ([`State::changed_since`]), and the leader checks the rest (`raft/src/entries/fence.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use raftlet_contract::Batch;
use raftlet_entry::Kind;

use crate::Mount;
use crate::{Activation, DataChangePayload, Exposure, ROOT, Removal, RestorePayload, State, TokenChange};

/// The last change at each path, the newest last. Not replicated: a state that comes from a snapshot counts as changed everywhere at that snapshot.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    paths: Arc<Vec<LastChange>>,
    /// The host names in the last deployment of each module, with its path and index.
    hosts: Arc<BTreeMap<String, (String, u64)>>,
}

#[derive(Debug, Clone)]
struct LastChange {
    path: String,
    index: u64,
    /// The replicated clock at the last change that wasn't a token's revocation.
    time_ms: u64,
}

/// The path at and below which this entry changes how requests are admitted.
pub fn changed_path(kind: Kind, bytes: &[u8]) -> Option<String> {
    match kind {
        Kind::ActivateModule | Kind::CreateFromBackup => Activation::read(bytes).ok().map(|activation| activation.path),
        Kind::RemoveModule => Some(Removal::read(bytes).path),
        Kind::RestoreModule => RestorePayload::read(bytes).map(|payload| payload.path),
        // A higher command number outdates the bound in a removal, as that of a restore does.
        Kind::ChangeData => {
            DataChangePayload::head(bytes).filter(|(_, next_command)| *next_command > 0).map(|(path, _)| path)
        }
        Kind::Upgrade | Kind::Recovery => Some(ROOT.into()),
        Kind::ChangeTokens => matches!(TokenChange::read(bytes)?, TokenChange::Revoke(_)).then(|| ROOT.into()),
        Kind::Batch
        | Kind::ModuleChunk
        | Kind::Checkpoint
        | Kind::MigrateModule
        | Kind::Tick
        | Kind::TrackWrites
        | Kind::MemoryAlarm
        | Kind::ChangeSchedule => None,
    }
}

/// Whether a change at any of these paths affects a proposal.
pub fn is_affected(changed: &[&str], kind: Kind, bytes: &[u8]) -> bool {
    let affects = |path: &str| changed.iter().any(|changed| is_within(changed, path));
    match kind {
        _ if changed.is_empty() => false,
        Kind::Batch => {
            Batch::access(bytes).is_ok_and(|batch| batch.commands.iter().any(|command| affects(&command.path)))
        }
        Kind::ChangeData => DataChangePayload::head(bytes).is_some_and(|(path, _)| affects(&path)),
        _ => changed_path(kind, bytes).is_some_and(|path| affects(&path)),
    }
}

fn is_within(module: &str, path: &str) -> bool {
    module == ROOT || path.strip_prefix(module).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Changes {
    pub(crate) fn of_snapshot(index: u64, time_ms: u64) -> Changes {
        Changes { paths: Arc::new(vec![LastChange { path: ROOT.into(), index, time_ms }]), hosts: Arc::default() }
    }

    /// Notes an entry that is being applied, whether or not its change succeeds.
    pub(crate) fn record(&mut self, kind: Kind, bytes: &[u8], index: u64, now_ms: u64) {
        let Some(path) = changed_path(kind, bytes) else { return };
        let all = Arc::make_mut(&mut self.paths);
        let before = all.iter().position(|change| change.path == path).map(|at| all.remove(at));
        let time_ms = if kind == Kind::ChangeTokens { before.map_or(0, |before| before.time_ms) } else { now_ms };
        all.push(LastChange { path, index, time_ms });
    }

    /// Notes the host names in a deployment to an existing module.
    pub(crate) fn record_hosts(&mut self, path: &str, reach: &Exposure, index: u64) {
        let hosts = Arc::make_mut(&mut self.hosts);
        hosts.retain(|_, (other, _)| other != path);
        hosts.extend(reach.names().map(|name| (name.clone(), (path.to_owned(), index))));
    }

    /// The replicated clock when the module, or the keys, for a request with this path last changed.
    pub(crate) fn last_ms(&self, path: &str) -> u64 {
        self.paths.iter().filter(|change| is_within(&change.path, path)).map(|change| change.time_ms).max().unwrap_or(0)
    }

    /// The paths that have changed after this index.
    fn after(&self, index: u64) -> impl Iterator<Item = &str> {
        self.paths.iter().rev().take_while(move |change| change.index > index).map(|change| &*change.path)
    }
}

impl State {
    /// The basis for a request with this path: the last entry that its module has applied.
    pub fn basis(&self, path: &str) -> u64 {
        self.route(path).map_or_else(|| self.applied_index(), |(at, _)| self.context_of(at).log_id.index)
    }

    /// Whether the modules can answer this batch of queries. A module that has inherited a path from a removed one must first
    /// reach that removal, or it would respond with a state that the path never had.
    pub fn can_query(&self, batch: &[u8]) -> bool {
        let is_before_removal = |mount: &Mount| {
            let later = mount.lag.iter().flat_map(|lag| self.changes.after(lag.applied.log_id.index));
            let nested =
                Vec::from_iter(later.filter(|path| {
                    *path != mount.path() && is_within(mount.path(), path) && self.mount(path).is_none()
                }));
            is_affected(&nested, Kind::Batch, batch)
        };
        !self.any_module_of(batch, |mount| !mount.is_compiled() || is_before_removal(mount))
    }

    /// Whether a request with this path that was prepared at `basis` is outdated.
    pub fn changed_since(&self, basis: u64, path: &str) -> bool {
        self.changes.after(basis).any(|changed| is_within(changed, path))
    }

    /// Whether a module has yet to apply the deployment that gives it this host name.
    pub fn is_host_moving(&self, host: &str) -> bool {
        let Some((path, index)) = self.changes.hosts.get(&host.to_ascii_lowercase()) else { return false };
        self.find_context(path).is_some_and(|applied| applied.log_id.index < *index)
            && self.at_host(host).is_none_or(|mount| mount.path() != path)
    }

    /// Like [`State::changed_since`], for a whole proposal.
    pub fn is_outdated(&self, basis: u64, kind: Kind, bytes: &[u8]) -> bool {
        is_affected(&self.changes.after(basis).collect::<Vec<_>>(), kind, bytes)
    }
}

#[cfg(test)]
mod tests {
    use raftlet_contract::{Method, Request};

    use super::*;
    use crate::testing::with_modules;

    fn request(path: &str) -> Request {
        Request { method: Method::Post, path: path.into(), query: String::new(), headers: Vec::new(), body: Vec::new() }
    }

    #[test]
    fn queries_for_a_removed_module_wait_until_the_one_above_has_reached_the_removal() {
        let mut state = crate::testing::at_level(raftlet_entry::LEVEL, &["/", "/b"]);
        let lag = crate::Lag { applied: state.context(), since: std::time::Instant::now(), tasks: 1, has_tick: false };
        Arc::make_mut(&mut state.mounts[0]).lag = Some(lag);
        for (path, later) in [("/c", 0), ("/a", 1)] {
            state.cluster.changes.record(Kind::RemoveModule, path.as_bytes(), lag.applied.log_id.index + later, 0);
        }
        for path in ["/x", "/a/x", "/b/x", "/c/x"] {
            assert_eq!(state.can_query(&Batch { commands: vec![request(path)] }.to_bytes()), path != "/a/x", "{path}");
        }
    }

    #[test]
    fn a_change_outdates_earlier_requests_at_and_below_its_path() {
        let mut state = with_modules(&["/", "/a", "/ab"]);
        state.cluster.changes.record(Kind::ChangeTokens, &TokenChange::Revoke("t".into()).to_bytes(), 5, 50);
        state.cluster.changes.record(Kind::RemoveModule, b"/a", 7, 70);
        state.cluster.changes.record(Kind::ChangeTokens, &TokenChange::Used(Vec::new()).to_bytes(), 9, 90);
        for (path, last, last_ms) in [("/a", 7, 70), ("/a/x", 7, 70), ("/ab", 5, 0), ("/", 5, 0)] {
            let batch = Batch { commands: vec![request("/other"), request(path)] }.to_bytes();
            for basis in 0..10 {
                assert_eq!(state.changed_since(basis, path), basis < last, "{path} {basis}");
                assert_eq!(state.is_outdated(basis, Kind::Batch, &batch), basis < last, "{path} {basis}");
                assert_eq!(state.is_outdated(basis, Kind::RemoveModule, path.as_bytes()), basis < last);
            }
            assert_eq!(state.changes.last_ms(path), last_ms, "{path}");
        }
    }
}
