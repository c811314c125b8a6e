//! The dry run of a deployment. Nothing is logged or stored.
//!
//! The new module is activated on an in-memory copy of the current state, which tests its migration, its index
//! maintenance and the rollback.
//! Then recent commands are replayed on two copies of an earlier state, one with each module, and the responses are
//! compared.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::deploy::check;
use super::rehearsal::{finish, on_thread, replica, time_max};
use bytes::Bytes;
use openraft::EntryPayload;
use raftlet_admin::{DryRunReport, Example};
use raftlet_contract::{ArchivedReply, Batch, Method};
use raftlet_entry::{Entry, Kind, Proposal};
use raftlet_program::Rejection;
use raftlet_program::{Compiler, Description, Feature, LocalFault, ReplyView, Secret};
use raftlet_state::{Activation, Active, Backlog, ConsistentState, Loader, MigrationResult, Replica, State, View};

/// Interval between retained states. A copy is O(1), and uses memory only for data that is overwritten later.
const RETAIN_INTERVAL: Duration = Duration::from_secs(10);
const RETAINED_STATES: usize = 2;
/// Time limit for the replay, and for testing the rollback.
const REPLAY_TIME_MAX: Duration = Duration::from_secs(3);
const ENTRIES_PER_READ: u64 = 64;
const EXAMPLES_MAX: usize = 5;
const KEYS_SHOWN_MAX: usize = 10;
const TEXT_SHOWN_MAX: usize = 200;
/// How many bytes of the common prefix of two bodies are shown before the first difference.
const COMMON_PREFIX_SHOWN_MAX: usize = 40;

/// Recent states of this node, oldest first. A replay starts from one of them.
#[derive(Default)]
pub struct RecentStates(Mutex<VecDeque<Arc<ConsistentState>>>);

impl RecentStates {
    /// Background task: retains a state at regular intervals.
    pub(super) async fn retain_periodically(self: Arc<Self>, mut view: View, loader: Loader) {
        // Retain the first state right after bootstrap, so that a new cluster's first commands can be replayed.
        drop(view.wait_for(|state| state.is_bootstrapped()).await);
        loop {
            if let Ok(state) = loader.consistent_state().await {
                self.keep(state);
            }
            tokio::time::sleep(RETAIN_INTERVAL).await;
        }
    }

    fn keep(&self, state: Arc<ConsistentState>) {
        let mut states = self.0.lock();
        if states.back().is_none_or(|last| last.applied < state.applied) {
            states.push_back(state);
        }
        if states.len() > RETAINED_STATES {
            states.pop_front();
        }
    }

    pub(super) fn clear(&self) {
        let states = std::mem::take(&mut *self.0.lock());
        if !states.is_empty() {
            raftlet_platform::thread::spawn_blocking(move || drop(states));
        }
    }

    /// Returns the oldest retained state that has the same modules as `now`.
    pub(super) fn with_modules_of(&self, now: &State) -> Option<Arc<ConsistentState>> {
        let modules = |state: &State| -> Vec<_> {
            state.mounts.iter().map(|mount| (mount.since, mount.module.active.activation.clone())).collect()
        };
        let (states, now) = (self.0.lock(), modules(now));
        states.iter().find(|state| modules(state) == now).cloned()
    }
}

/// The inputs of a dry run.
pub(super) struct DryRun {
    pub compiler: Arc<dyn Compiler>,
    pub log: Box<dyn Backlog>,
    /// The state from which commands are replayed, if one is available.
    pub before: Option<Arc<ConsistentState>>,
    pub now: Arc<State>,
    pub activation: Activation,
    pub module: Bytes,
}

impl DryRun {
    /// # Errors
    /// The module can't be deployed at this path.
    pub async fn run(self) -> Result<DryRunReport, Rejection> {
        on_thread(move || self.run_here()).await
    }

    fn run_here(self) -> Result<DryRunReport, Rejection> {
        let DryRun { compiler, log, before, now, activation, module } = self;
        let (limits, path) = (activation.limits.of_engine(&activation.engine), activation.path.clone());
        check(&*compiler, &now, &activation, &module)?;
        let fault = |fault: LocalFault| fault.to_string();
        let randomness = Secret::generate();
        let replica = |state: &State| replica(state, compiler.clone(), randomness);
        let mut then = replica(&now);
        // Compile before the pause is measured, as a real deployment does.
        drop(compiler.compile(&module, limits)?);
        let MigrationResult { keys, took, migrations } =
            then.try_deploy(activation.clone(), module.clone()).map_err(fault)??;
        let mount = then.state.mount(&path).expect("it has just taken over");
        let Description { name, version, schema, .. } = mount.module.compiled.description().clone();
        let mut report = DryRunReport {
            name,
            version,
            schema,
            pause_ms: took.as_millis() as u64,
            keys_migrated: keys.len() as u64,
            keys: keys.iter().take(KEYS_SHOWN_MAX).map(|key| key.escape_ascii().to_string()).collect(),
            migrations: migrations.values.iter().filter_map(|name| Some(name.as_str()?.into())).collect(),
            more_steps: mount.migration.is_some(),
            ..DryRunReport::default()
        };
        let has_maintenance = mount.module.compiled.description().has_maintenance && now.has(Feature::Maintenance);
        let time_max = if has_maintenance { time_max(mount.map.len()) } else { REPLAY_TIME_MAX };
        match finish(&mut then, &path, time_max)? {
            Ok(is_done) => report.is_incomplete = !is_done,
            Err(reason) => report.would_get_stuck = Some(reason.into()),
        }
        if let Some(maintenance) = then.state.mount(&path).and_then(|mount| mount.maintenance()) {
            let starts = now.mount(&path).is_some_and(|mount| mount.restarts_maintenance(&activation.digest));
            report.index_changes = if starts { maintenance.progress.changes } else { Vec::new() };
            report.warnings = maintenance.progress.warnings;
        }
        report.warnings.extend(then.state.mount(&path).and_then(|mount| mount.unused_database()).map(Into::into));
        if let Some(mount) = now.mount(&path) {
            if !now.has(Feature::Maintenance)
                && then.state.mount(&path).is_some_and(|new| !new.module.compiled.description().tables.is_empty())
            {
                report.warnings.push(
                    "below feature level 4, indexes aren't checked or updated; run `raftlet cluster upgrade`".into(),
                );
            }
            if !report.index_changes.is_empty() && !mount.module.compiled.description().has_maintenance {
                report.warnings.push(
                    "the current version was built with an SDK before 0.4.0, so after a rollback it wouldn't restore an index \
                     that this deployment changes or drops; rebuild and deploy the current version first"
                        .into(),
                );
            }
            if report.would_get_stuck.is_none() && !report.is_incomplete {
                report.no_way_back = no_way_back(then, &mount.module.active)?;
            }
        }
        let Some(before) = before else { return Ok(report) };
        let (mut next, end) = (before.applied_index() + 1, now.applied_index() + 1);
        let (mut now, mut then) = (replica(&before), replica(&before));
        // The module may be unable to migrate the earlier data.
        if next == end || then.try_deploy(activation, module).map_err(fault)?.is_err() {
            return Ok(report);
        }
        // Otherwise, requests would differ only because an index isn't ready.
        if has_maintenance && (report.is_incomplete || finish(&mut then, &path, time_max)? != Ok(true)) {
            return Ok(report);
        }
        let until = Instant::now() + REPLAY_TIME_MAX;
        while next < end && Instant::now() < until {
            // If the log has been purged, fewer commands are compared.
            let Ok(entries) = log.read(next, end.min(next + ENTRIES_PER_READ)) else { break };
            if entries.first().is_none_or(|entry| entry.log_id.index != next) {
                break;
            }
            for entry in entries {
                if Instant::now() >= until {
                    break;
                }
                next = entry.log_id.index + 1;
                let (old, new) = (now.apply(&entry).map_err(fault)?, then.apply(&entry).map_err(fault)?);
                let (Some(old), Some(new)) = (old, new) else {
                    // Stop comparing at the next change of modules.
                    if changes_modules(&entry) {
                        return Ok(report);
                    }
                    continue;
                };
                let EntryPayload::Normal(Proposal { bytes, .. }) = &entry.payload else { continue };
                let Ok(batch) = Batch::access(bytes) else { continue };
                for (position, (old, new)) in old.replies.iter().zip(new.replies.iter()).enumerate() {
                    let request = &batch.commands[position];
                    if then.state.route(&request.path).is_none_or(|(at, _)| then.state.mounts[at].path() != path) {
                        continue;
                    }
                    report.commands += 1;
                    if is_same(old, new) {
                        continue;
                    }
                    report.different += 1;
                    if report.examples.len() < EXAMPLES_MAX {
                        report.examples.push(Example {
                            id: format!("{}.{position}", entry.log_id.index),
                            request: format!("{} {}", Method::from(request.method).name(), request.path),
                            now: format_reply(old, new),
                            then: format_reply(new, old),
                        });
                    }
                }
            }
        }
        Ok(report)
    }
}

fn changes_modules(entry: &Entry) -> bool {
    let EntryPayload::Normal(Proposal { header, .. }) = &entry.payload else { return false };
    matches!(header.kind, Kind::ActivateModule | Kind::CreateFromBackup | Kind::MigrateModule | Kind::RemoveModule)
}

fn is_same(old: ReplyView<'_>, new: ReplyView<'_>) -> bool {
    match (old, new) {
        (ReplyView::Module(old), ReplyView::Module(new)) => is_same_reply(old, new),
        (ReplyView::Failed(old), ReplyView::Failed(new)) => old == new,
        (ReplyView::Replayed(old), ReplyView::Replayed(new)) => is_same(old.view(), new.view()),
        _ => false,
    }
}

/// Tests a rollback, and returns why it would fail. `then` is a copy of the state with the new module active.
fn no_way_back(mut then: Replica, current: &Active) -> Result<Option<String>, Rejection> {
    match then.try_deploy(current.activation.clone(), current.module.clone()).map_err(|fault| fault.to_string())? {
        Ok(_) => Ok(finish(&mut then, &current.activation.path, REPLAY_TIME_MAX)?.err().map(String::from)),
        Err(reason) => Ok(Some(reason.into())),
    }
}

fn is_same_reply(old: &ArchivedReply, new: &ArchivedReply) -> bool {
    old.status == new.status && headers(old).eq(headers(new)) && old.body.as_slice() == new.body.as_slice()
}

/// The response's headers, including the content type.
fn headers(reply: &ArchivedReply) -> impl Iterator<Item = (&str, &[u8])> {
    let explicit = reply.headers.iter().map(|header| (header.name.as_str(), header.value.as_slice()));
    std::iter::once(("content-type", reply.content_type.as_bytes())).chain(explicit)
}

/// Formats a response for the report, starting shortly before it differs from `other`.
fn format_reply(reply: ReplyView<'_>, other: ReplyView<'_>) -> String {
    let reply = match reply {
        ReplyView::Module(reply) => reply,
        ReplyView::Failed(failure) => return failure.to_string(),
        ReplyView::Replayed(first) => return format_reply(first.view(), other),
    };
    let (mut text, mut from) = (reply.status.to_string(), 0);
    if let ReplyView::Module(other) = other {
        for (name, value) in headers(reply).filter(|header| !headers(other).any(|other| other == *header)) {
            text.push_str(&format!(" {name}: {}", String::from_utf8_lossy(value)));
        }
        let common_prefix = reply.body.iter().zip(other.body.iter()).take_while(|(byte, other)| byte == other).count();
        if reply.body.as_slice() != other.body.as_slice() {
            from = common_prefix.saturating_sub(COMMON_PREFIX_SHOWN_MAX);
        }
    }
    let body = String::from_utf8_lossy(&reply.body[from..reply.body.len().min(from + 2 * TEXT_SHOWN_MAX)]);
    let cut = body.floor_char_boundary(TEXT_SHOWN_MAX);
    format!("{text} {}{}", if from > 0 { "…" } else { "" }, body[..cut].trim_end())
}

#[cfg(test)]
mod tests {
    use raftlet_contract::{Header, Replies, Reply};
    use raftlet_program::BatchReplies;

    use super::*;

    #[test]
    fn replies_are_shown_where_they_differ() {
        let reply = |status, etag: &str, body: String| {
            let headers = vec![Header { name: "etag".into(), value: etag.into() }];
            Reply { status, content_type: "text/plain".into(), headers, body: body.into_bytes() }
        };
        let long = "x".repeat(1000);
        let pair = |old: Reply, new: Reply| {
            let replies = BatchReplies::from_archive(Replies { replies: vec![old, new] }.to_bytes().into()).unwrap();
            let [old, new] = replies.iter().collect::<Vec<_>>()[..] else { panic!("two") };
            assert!(!is_same(old, new));
            [format_reply(old, new), format_reply(new, old)]
        };
        let [old, new] = pair(reply(200, "1", format!("{long}old")), reply(200, "1", format!("{long}new")));
        let common_prefix = "x".repeat(COMMON_PREFIX_SHOWN_MAX);
        assert_eq!([old, new], [format!("200 …{common_prefix}old"), format!("200 …{common_prefix}new")]);
        assert_eq!(pair(reply(200, "1", "a".into()), reply(404, "1", "b".into())), ["200 a", "404 b"]);
        assert_eq!(pair(reply(200, "1", "a".into()), reply(200, "2", "a".into())), ["200 etag: 1 a", "200 etag: 2 a"]);
    }
}
