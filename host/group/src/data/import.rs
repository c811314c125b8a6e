//! Checks an import on a copy of the store, and then logs it in several entries, so that the module keeps serving requests.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_entry::Kind;
use raftlet_program::{ChangeError, Feature, Secret};
use raftlet_state::{ChangeResult, DataChange, DataChangePayload, Mount, Rejection, State};

use super::parse::{self, Line};
use crate::Deployer;
use crate::deploy::check_command_number;
use crate::rehearsal::{in_turn, on_thread, replica};

/// An entry ends when it has this many changes or bytes. Commands wait while it is applied.
const CHANGES_PER_ENTRY: usize = 1_000;
const BYTES_PER_ENTRY: usize = 512 << 10;
/// The check stops after this many bad lines.
const REJECTIONS_MAX: usize = 100;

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
    /// Returns the payloads of the entries, and the lines that can't be parsed.
    pub(super) fn parse(&self, mount: &Mount, cluster_number: u64) -> (Vec<DataChangePayload>, Vec<Rejection>) {
        let empty = DataChangePayload { path: mount.path().into(), force: self.force, ..DataChangePayload::default() };
        let (mut payloads, mut rejections, mut bytes) = (vec![empty.clone()], Vec::new(), 0);
        let mut has_header = false;
        if let Some(table) = self.table.as_ref().filter(|table| mount.table(table).is_none()) {
            return (Vec::new(), vec![(0, parse::undeclared(mount, table))]);
        }
        let lines = self.lines.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.lines).split(|byte| *byte == b'\n');
        for (number, text) in (self.first_line..).zip(lines).filter(|(_, text)| !text.trim_ascii().is_empty()) {
            let line = parse::line(mount, text.trim_ascii_end(), self.table.as_deref(), self.force);
            has_header |= matches!(line, Ok(Line::Header(_)));
            match line {
                Ok(Line::Change(change)) => {
                    let count = payloads.last().map_or(0, |payload| payload.changes.len());
                    if count == CHANGES_PER_ENTRY || count > 0 && bytes + text.len() > BYTES_PER_ENTRY {
                        payloads.push(empty.clone());
                        bytes = 0;
                    }
                    bytes += text.len();
                    payloads.last_mut().expect("there is one").changes.push((number, change));
                }
                Ok(Line::Header(next)) if next > mount.first_command.max(payloads[0].next_command) => {
                    match check_command_number(next, cluster_number) {
                        Ok(()) => payloads[0].next_command = next,
                        Err(reason) => rejections.push((number, reason)),
                    }
                }
                Ok(_) => {}
                Err(reason) if rejections.len() < REJECTIONS_MAX => rejections.push((number, reason)),
                Err(_) => break,
            }
        }
        // Their stores have an encoding of their own, and a wrong value can make them fail.
        let name = &mount.module.compiled.description().name;
        if ["kv", "etcd"].contains(&&**name) && !has_header && self.first_line == 1 && !self.force {
            let reason = format!(
                "the {name} module stores its keys in an internal format; import a complete export, or use its own API"
            );
            return (Vec::new(), vec![(0, reason)]);
        }
        payloads.retain(|payload| *payload != empty);
        (payloads, rejections)
    }
}

impl Deployer {
    /// Imports lines into the module at this path, and returns the number of changes. `is_authorized` is asked before each
    /// entry.
    ///
    /// # Errors
    /// The message has one line for each rejected line, and a last one that says what was imported.
    pub async fn import(
        &self,
        path: &str,
        import: Import,
        is_authorized: &(dyn Fn() -> bool + Sync),
    ) -> Result<u64, ChangeError> {
        let (state, compiler, is_dry_run) =
            (self.state_to_change(path).await?, self.compiler.clone(), import.is_dry_run);
        let (copy, owned_path) = (state.clone(), path.to_owned());
        let (payloads, mut rejections) = on_thread(move || {
            let (payloads, mut rejections) =
                import.parse(copy.mount(&owned_path).expect("it was checked"), copy.first_command);
            let mut replica = replica(&copy, compiler, Secret::generate());
            for payload in &payloads {
                let found = in_turn(|| replica.try_change_data(payload))?;
                // What concerns a whole entry, such as the quota, would be the same for all that follow.
                let is_fatal = found.iter().any(|(line, _)| *line == 0);
                rejections.extend(found.into_iter().map(|(line, reason)| {
                    if line > 0 { (line, reason) } else { (0, format!("{}{reason}", lines_of(payload))) }
                }));
                if is_fatal || rejections.len() >= 2 * REJECTIONS_MAX {
                    break;
                }
            }
            Ok((payloads, rejections))
        })
        .await?;
        if !rejections.is_empty() {
            rejections.sort();
            let line =
                |(line, reason): &Rejection| if *line > 0 { format!("line {line}: {reason}") } else { reason.clone() };
            let lines = rejections
                .iter()
                .take(REJECTIONS_MAX)
                .map(|rejection| line(rejection).replace(char::is_control, " ") + "\n");
            let may_force = rejections.iter().any(|(_, reason)| reason.contains(" can't be saved: "));
            let hint = if may_force { "; --force stores records even if they are invalid or duplicates" } else { "" };
            let more = if rejections.len() >= REJECTIONS_MAX { "there may be more bad lines; " } else { "" };
            return Err(format!("{}{more}none of these lines was imported{hint}", lines.collect::<String>()).into());
        }
        let mut done = None;
        for (position, payload) in payloads.iter().enumerate().filter(|_| !is_dry_run) {
            if let Err(error) = self.change_data(&state, payload, is_authorized).await {
                let before =
                    done.map_or("no line before those was".into(), |line| format!("the lines up to {line} were"));
                let reason = format!("{}{error}\n{before} imported, and no line after those", lines_of(payload));
                let had_no_effect = position == 0 && !matches!(error, ChangeError::Unknown(_));
                return Err(if had_no_effect { ChangeError::Rejected(reason) } else { ChangeError::Unknown(reason) });
            }
            done = payload.changes.last().map(|(line, _)| *line).or(done);
        }
        Ok(payloads.iter().map(|payload| payload.changes.len() as u64).sum())
    }

    /// Makes one change.
    ///
    /// # Errors
    /// As for [`Deployer::deploy`].
    pub async fn change_one(
        &self,
        path: &str,
        change: DataChange,
        is_authorized: &(dyn Fn() -> bool + Sync),
    ) -> Result<Arc<ChangeResult>, ChangeError> {
        let payload =
            DataChangePayload { path: path.into(), changes: vec![(0, change)], ..DataChangePayload::default() };
        self.change_data(&*self.state_to_change(path).await?, &payload, is_authorized).await
    }

    async fn state_to_change(&self, path: &str) -> Result<Arc<State>, String> {
        self.view.borrow().check_level(Feature::DataChanges.level(), "changes with `raftlet data` are")?;
        self.settled(path).await?;
        let state = self.view.borrow().clone();
        let is_deployed = state.mount(path).is_some_and(Mount::is_compiled);
        if is_deployed { Ok(state) } else { Err(format!("no module is deployed at {path}")) }
    }

    /// Logs one entry, unless the module that it was checked against has been replaced, restored or removed.
    async fn change_data(
        &self,
        checked: &State,
        payload: &DataChangePayload,
        is_authorized: &(dyn Fn() -> bool + Sync),
    ) -> Result<Arc<ChangeResult>, ChangeError> {
        let identity = |state: &State| {
            state.mount(&payload.path).map(|mount| (mount.since, mount.restored, *mount.module.compiled.digest()))
        };
        loop {
            let basis = self.settled(&payload.path).await?;
            if identity(&self.view.borrow()) != identity(checked) {
                return Err(format!("the module at {} was changed meanwhile", payload.path).into());
            }
            if !is_authorized() {
                return Err("the token has been revoked".to_owned().into());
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
