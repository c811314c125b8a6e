//! Checks an import on a copy of the store, and then logs it in several entries, so that the module keeps serving requests.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_budget::Job;
use raftlet_entry::Kind;
use raftlet_program::Rejection;
use raftlet_program::RejectionCause;
use raftlet_program::{ChangeError, Feature, Secret};
use raftlet_state::Replica;
use raftlet_state::{BadLine, ChangeResult, DataChange, DataChangePayload, Mount, State};

use super::parse::{self, Line};
use crate::Deployer;
use crate::deploy::check_command_number;
use crate::rehearsal::{on_thread, replica};

/// An entry ends when it has this many changes or bytes. Commands wait while it is applied.
const CHANGES_PER_ENTRY: usize = 1_000;
const BYTES_PER_ENTRY: usize = 512 << 10;
/// The check stops after this many bad lines.
const REJECTIONS_MAX: usize = 100;
/// A reason can quote its line.
const REASON_BYTES_MAX: usize = 2 << 10;

/// Lines of JSON to import.
#[derive(Debug, Clone, Default)]
pub struct Import {
    pub lines: Bytes,
    /// The number of the first line, if this is a part of a file.
    pub first_line: u64,
    /// Each line is a bare record of this table.
    pub table: Option<String>,
    pub force: bool,
    pub is_dry_run: bool,
}

impl Import {
    /// Removes and parses the lines for the next entry. Parsed lines can take forty times their size, so only these are in memory.
    pub(super) fn take_entry(&mut self, mount: &Mount, cluster_number: u64) -> Option<Part> {
        let payload =
            DataChangePayload { path: mount.path().into(), force: self.force, ..DataChangePayload::default() };
        let (mut part, mut bytes) = (Part { payload, bad_lines: Vec::new(), has_header: false }, 0);
        for text in self.lines.split_inclusive(|byte| *byte == b'\n') {
            let count = part.payload.changes.len() + part.bad_lines.len();
            if count == CHANGES_PER_ENTRY || count > 0 && bytes + text.len() > BYTES_PER_ENTRY {
                break;
            }
            let number = self.first_line;
            (bytes, self.first_line) = (bytes + text.len(), number + 1);
            let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text).trim_ascii_end();
            let line = if text.is_empty() {
                Ok(Line::Nothing)
            } else {
                parse::line(mount, text, self.table.as_deref(), self.force)
            };
            part.has_header |= matches!(line, Ok(Line::Header(_)));
            match line {
                Ok(Line::Change(change)) => part.payload.changes.push((number, change)),
                Ok(Line::Header(next)) if next > mount.first_command.max(part.payload.next_command) => {
                    match check_command_number(next, cluster_number) {
                        Ok(()) => part.payload.next_command = next,
                        Err(reason) => part.bad_lines.push((number, reason.into())),
                    }
                }
                Ok(_) => {}
                Err(reason) => part.bad_lines.push((number, reason)),
            }
        }
        (!self.lines.split_to(bytes).is_empty()).then_some(part)
    }

    /// Imports the lines into a copy of the state, and returns the number of changes.
    fn check(mut self, state: &State, path: &str, mut replica: Replica) -> Result<u64, Rejection> {
        let mount = state.mount(path).expect("it was checked");
        if let Some(table) = self.table.as_ref().filter(|table| mount.table(table).is_none()) {
            return Err(report(vec![(0, parse::undeclared(mount, table))], false));
        }
        // Their stores have an encoding of their own, and a wrong value can make them fail.
        let name = &mount.module.compiled.description().name;
        let mut needs_header = ["kv", "etcd"].contains(&&**name) && self.first_line == 1 && !self.force;
        let (mut changes, mut bad_lines, mut may_force, mut is_fatal) = (0, Vec::new(), false, false);
        while !is_fatal
            && bad_lines.len() < REJECTIONS_MAX
            && let Some(Part { payload, bad_lines: unparsed, has_header }) = self.take_entry(mount, state.first_command)
        {
            Job::check()?;
            if std::mem::take(&mut needs_header) && !has_header {
                let reason = format!(
                    "the {name} module stores its keys in an internal format; import a complete export, or use its own API"
                );
                return Err(report(vec![(0, reason)], false));
            }
            changes += payload.changes.len() as u64;
            bad_lines.extend(unparsed);
            for (line, reason) in replica.try_change_data(&payload)?.into_iter().take(REJECTIONS_MAX) {
                // What concerns a whole entry, such as the quota, would be the same for all that follow.
                is_fatal |= line == 0;
                let change = payload.changes.iter().find(|(number, _)| *number == line);
                may_force |=
                    !self.force && matches!(change, Some((_, DataChange::Record(record))) if !record.json.is_empty());
                bad_lines.push((line, if line == 0 { format!("{}{reason}", lines_of(&payload)) } else { reason }));
            }
        }
        if bad_lines.is_empty() { Ok(changes) } else { Err(report(bad_lines, may_force)) }
    }
}

pub(super) struct Part {
    pub payload: DataChangePayload,
    pub bad_lines: Vec<BadLine>,
    has_header: bool,
}

fn report(mut bad_lines: Vec<BadLine>, may_force: bool) -> Rejection {
    bad_lines.sort();
    let lines = bad_lines.iter().take(REJECTIONS_MAX).map(|(line, reason)| {
        let reason = reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].replace(char::is_control, " ");
        if *line > 0 { format!("line {line}: {reason}\n") } else { reason + "\n" }
    });
    let hint = if may_force { "; --force stores records even if they are invalid or duplicates" } else { "" };
    let more = if bad_lines.len() >= REJECTIONS_MAX { "there may be more bad lines; " } else { "" };
    RejectionCause::BadLines.with(format!("{}{more}none of these lines was imported{hint}", lines.collect::<String>()))
}

impl Deployer {
    /// Imports lines into the module at this path, and returns the number of changes.
    ///
    /// # Errors
    /// The message has one line for each rejected line, and a last one that says what was imported.
    pub async fn import(&self, path: &str, mut import: Import) -> Result<u64, ChangeError> {
        let state = self.state_to_change(path).await?;
        let (checked, copy, at) = (import.clone(), state.clone(), path.to_owned());
        let replica = replica(&state, self.compiler.clone(), Secret::generate());
        let changes = on_thread(move || checked.check(&copy, &at, replica)).await?;
        let (mount, mut done) = (state.mount(path).expect("it was checked"), None);
        while !import.is_dry_run
            && let Some(Part { payload, .. }) = import.take_entry(mount, state.first_command)
        {
            if payload.changes.is_empty() && payload.next_command == 0 {
                continue;
            }
            if let Err(error) = self.change_data(&state, &payload).await {
                let before =
                    done.map_or("no line before those was".into(), |line| format!("the lines up to {line} were"));
                let reason = format!("{}{error}; {before} imported, and no line after those", lines_of(&payload));
                let had_no_effect = done.is_none() && !matches!(error, ChangeError::Unknown(_));
                return Err(if had_no_effect { reason.into() } else { ChangeError::Unknown(reason) });
            }
            done = Some(import.first_line - 1);
        }
        Ok(changes)
    }

    /// Makes one change.
    ///
    /// # Errors
    /// As for [`Deployer::deploy`].
    pub async fn change_one(&self, path: &str, change: DataChange) -> Result<Arc<ChangeResult>, ChangeError> {
        let payload =
            DataChangePayload { path: path.into(), changes: vec![(0, change)], ..DataChangePayload::default() };
        self.change_data(&*self.state_to_change(path).await?, &payload).await
    }

    async fn state_to_change(&self, path: &str) -> Result<Arc<State>, Rejection> {
        self.view.borrow().check_level(Feature::DataChanges.level(), "changes with `raftlet data` are")?;
        self.settled(path).await?;
        let state = self.view.borrow().clone();
        let is_deployed = state.mount(path).is_some_and(Mount::is_compiled);
        if is_deployed { Ok(state) } else { Err(format!("no module is deployed at {path}").into()) }
    }

    /// Logs one entry, unless the module that it was checked against has been replaced, restored or removed.
    async fn change_data(
        &self,
        checked: &State,
        payload: &DataChangePayload,
    ) -> Result<Arc<ChangeResult>, ChangeError> {
        let identity = |state: &State| {
            state.mount(&payload.path).map(|mount| (mount.since, mount.restored, *mount.module.compiled.digest()))
        };
        loop {
            let basis = self.settled(&payload.path).await?;
            if identity(&self.view.borrow()) != identity(checked) {
                return Err(format!("the module at {} was changed meanwhile", payload.path).into());
            }

            match self.change_at(self.new_id(), Kind::ChangeData, payload.to_bytes(), Some(basis)).await {
                Err(ChangeError::Outdated) => {}
                result => return result,
            }
        }
    }
}

/// Begins a message about one entry.
fn lines_of(payload: &DataChangePayload) -> String {
    let lines = payload.changes.first().zip(payload.changes.last());
    lines.map(|((first, _), (last, _))| format!("lines {first} to {last}: ")).unwrap_or_default()
}
