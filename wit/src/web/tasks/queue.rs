//! The rules of a queue: claims, leases, failures and retries. `wit/js/tasks/tasks.js` has the same rules.
//!
//! `due_ms` is the next time at which a task can be claimed: on creation, after a backoff, or when its lease expires.
//! So an expiring lease needs no timer.
//!
//! An expired lease doesn't show which of a worker's tasks has crashed it, if any has. So the first two expiries don't
//! count against a task. After them it is *isolated*: only an idle worker gets it, and runs nothing else meanwhile.
//! Further expiries then count.

use serde::Deserialize;
use serde_json::{Value, json};

use super::stored::{IndexEntry, State, StoredTask, Table, Unreadable};
use crate::guest::{Context, KeyRange, Store};
use crate::record_keys::{from_hex, to_hex};
use crate::web::{Paging, Problem};

/// A worker's error message is truncated to this length.
const ERROR_CHARS_MAX: usize = 1_000;
/// A claim changes at most this many tasks, with at most this many bytes unless it is a single one. This bounds its
/// fuel.
const CLAIM_TASKS_MAX: usize = 100;
const CLAIM_BYTES_MAX: usize = 512 << 10;
/// A page of a list ends with the task that exceeds this.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Isolation runs tasks one by one, which is too slow after every ordinary crash of a worker.
const EXPIRIES_BEFORE_ISOLATION: u32 = 2;
const TIMEOUT_MS: u64 = 3_600_000;

const EXPIRED: &str = "the lease expired before the worker reported a result";
const UNREADABLE: &str = "the stored task is damaged and can't be read";

#[derive(Clone, Copy)]
pub(super) struct Options {
    pub(super) path: &'static str,
    pub(super) attempts_max: u32,
    pub(super) lease_ms: u64,
    pub(super) timeout_ms: Option<u64>,
    /// The backoff after the first failure. It doubles after each further one.
    pub(super) backoff_ms: u64,
    pub(super) backoff_max_ms: u64,
}

#[derive(Deserialize)]
pub(super) struct ClaimRequest {
    most: usize,
    /// 0 if the worker's process is idle, so that it can run an isolated task. Workers of release 0.3.0 don't send it.
    #[serde(default)]
    running: usize,
}

#[derive(Deserialize)]
pub(super) struct Lease {
    id: String,
    claim: String,
}

/// A queue, for one request.
pub(super) struct Queue {
    table: Table,
    options: Options,
    ctx: Context,
}

impl Queue {
    pub(super) fn new(options: Options, store: Store, ctx: Context) -> Self {
        Queue { table: Table::new(store, options.path, ctx.store_usage()), options, ctx }
    }

    pub(super) fn add(&mut self, data: &[u8]) -> String {
        let command = format!("{:016x}", self.ctx.command_number);
        let last = self.table.last_added(self.ctx.time_ms, &command);
        let number = last.and_then(|last| u32::from_str_radix(last.get(16..24)?, 16).ok()).map_or(0, |last| last + 1);
        // The random suffix keeps IDs unique across clusters, whose command numbers repeat (after
        // `raftlet dev --fresh`, say).
        let id = format!("{command}{number:08x}{:08x}", u32::from_be_bytes(self.ctx.random()));
        let state = State { due_ms: Some(self.ctx.time_ms), ..State::default() };
        let mut task = StoredTask::new(self.options.path, id, data, state);
        self.table.save(&mut task);
        task.id
    }

    /// Returns the JSON of a page of the open or the failed tasks.
    pub(super) fn list(&self, failed: bool, paging: &Paging) -> Result<Vec<u8>, Problem> {
        let prefix = if failed { self.table.failed_prefix() } else { self.table.due_prefix() };
        let after = from_hex(paging.after.as_deref().unwrap_or_default())
            .ok_or_else(|| Problem::bad_request("after must be the cursor (next) of a previous page"))?;
        let limit = paging.limit.unwrap_or(100).clamp(1, 1_000) as usize;
        let (mut items, mut bytes, mut last, mut next) = (Vec::new(), 0, [&prefix[..], &after].concat(), None);
        while let Some(IndexEntry { key, id }) = self.table.first(&KeyRange::prefix(&prefix).after(&last)) {
            if items.len() == limit || bytes > PAGE_BYTES_MAX {
                next = Some(to_hex(&last[prefix.len()..]));
                break;
            }
            last = key;
            let task = self.table.load(&id).unwrap_or_else(|Unreadable| {
                let state = State { error: Some(UNREADABLE.into()), ..State::default() };
                Some(StoredTask::new(self.options.path, id, b"null", state))
            });
            bytes += task.as_ref().map_or(0, StoredTask::bytes);
            items.extend(task.map(StoredTask::into_json));
        }
        Ok(json_array("{\"items\":", &items, &format!(",\"next\":{}}}", json!(next))))
    }

    /// Returns the first task that is due after the index key `after`. Otherwise returns when the first renewed lease
    /// among the skipped tasks ends.
    fn first_due(&self, after: &[u8]) -> Result<IndexEntry, Option<u64>> {
        let due = KeyRange::prefix(&self.table.due_prefix()).before(&self.table.due_at(self.ctx.time_ms + 1));
        let (mut range, mut ends_ms) = (due.after(after), None::<u64>);
        while let Some(entry) = self.table.first(&range) {
            match self.table.lease(&entry.id) {
                Some((ms, _)) if ms > self.ctx.time_ms => ends_ms = Some(ends_ms.map_or(ms, |first| first.min(ms))),
                _ => return Ok(entry),
            }
            range = range.after(&entry.key);
        }
        Err(ends_ms)
    }

    /// Describes the task that the next claim starts with, or returns `null` and when that changes. Workers wait for a
    /// change of this response. That is safe because a claim either changes this task, or tells the worker to drain.
    pub(super) fn next(&self) -> (Value, Option<u64>) {
        match self.first_due(&[]) {
            Ok(IndexEntry { id, .. }) => {
                let state = self.table.load(&id).ok().flatten().map(|task| task.state).unwrap_or_default();
                (json!({ "id": id, "attempts": state.attempt(), "due_ms": state.due_ms }), None)
            }
            Err(lease_ends_ms) => {
                let later = KeyRange::prefix(&self.table.due_prefix()).after(&self.table.due_at(self.ctx.time_ms + 1));
                let due_ms = self.table.first(&later).and_then(|entry| self.table.due_ms(&entry));
                (Value::Null, [lease_ends_ms, due_ms].into_iter().flatten().min())
            }
        }
    }

    /// Leases the oldest due tasks, and returns the JSON of the response. In it, `alone` tells the worker to run nothing
    /// next to the task, and `drain` tells it to finish its tasks because the next one is isolated.
    pub(super) fn claim(&mut self, worker: &str, ClaimRequest { most, running }: ClaimRequest) -> Vec<u8> {
        let (mut tasks, mut bytes, mut after) = (Vec::new(), 0, Vec::new());
        let (mut alone, mut drain) = (false, false);
        for _ in 0..CLAIM_TASKS_MAX {
            if tasks.len() == most || alone || bytes >= CLAIM_BYTES_MAX {
                break;
            }
            let Ok(entry) = self.first_due(&after) else { break };
            after.clone_from(&entry.key);
            let Some(mut task) = self.load_or_repair(&entry) else { continue };
            if bytes > 0 && bytes + task.bytes() > CLAIM_BYTES_MAX {
                break;
            }
            bytes += task.bytes();
            if task.state.claim.is_some() {
                self.expire(&mut task.state);
            }
            if task.state.due_ms.is_none_or(|due_ms| due_ms > self.ctx.time_ms) {
                self.table.save(&mut task);
                continue;
            }
            let is_isolated = task.state.expiries >= EXPIRIES_BEFORE_ISOLATION;
            if is_isolated && (running > 0 || !tasks.is_empty()) {
                drain = true;
                break;
            }
            alone = is_isolated;
            let state = &mut task.state;
            state.attempts = state.attempts.saturating_add(1);
            // The claim also records when the attempt began.
            state.claim = Some(format!("{:x}-{:x}", self.ctx.time_ms, state.attempt()));
            (state.worker, state.due_ms) = (Some(worker.into()), Some(self.lease_end_ms()));
            self.table.save(&mut task);
            tasks.push(task.into_json());
        }
        let (lease_ms, timeout_ms) = (self.options.lease_ms, self.timeout_ms());
        let rest = format!(",\"timeout_ms\":{timeout_ms},\"alone\":{alone},\"drain\":{drain}}}");
        json_array(&format!("{{\"lease_ms\":{lease_ms},\"tasks\":"), &tasks, &rest)
    }

    /// Loads the task of an index entry. If the store was damaged, it repairs the index, so that the queue moves on.
    fn load_or_repair(&mut self, entry: &IndexEntry) -> Option<StoredTask> {
        let Ok(task) = self.table.load(&entry.id) else {
            self.table.mark_unreadable(entry);
            return None;
        };
        match task {
            Some(task) if task.indexed_at.as_ref() == Some(&entry.key) => return Some(task),
            Some(mut task) => self.table.save(&mut task),
            None => {}
        }
        self.table.remove_entry(entry);
        None
    }

    /// Handles a lease that has reached its end.
    fn expire(&self, state: &mut State) {
        // Workers can't renew leases without a leader, so every lease gets its full duration after an election.
        let ends_ms = state.due_ms.max(Some(self.ctx.leading_since_ms.saturating_add(self.options.lease_ms)));
        if ends_ms > Some(self.ctx.time_ms) {
            state.due_ms = ends_ms;
        } else if state.expiries >= EXPIRIES_BEFORE_ISOLATION {
            self.count_failure(state, EXPIRED);
        } else {
            self.excuse(state);
            (state.expiries, state.error) = (state.expiries + 1, Some(EXPIRED.into()));
        }
    }

    /// Ends an attempt that doesn't count against the task.
    fn excuse(&self, state: &mut State) {
        (state.attempts, state.excused) = (state.attempts.saturating_sub(1), state.excused.saturating_add(1));
        (state.due_ms, state.worker, state.claim) = (Some(self.ctx.time_ms), None, None);
    }

    /// Ends an attempt that counts against the task.
    fn count_failure(&self, state: &mut State, error: &str) {
        let Options { attempts_max, backoff_ms, backoff_max_ms, .. } = self.options;
        let backoff_ms = backoff_ms.saturating_mul(1 << (state.attempts.clamp(1, 40) - 1)).min(backoff_max_ms);
        state.due_ms = (state.attempts < attempts_max).then_some(self.ctx.time_ms.saturating_add(backoff_ms));
        (state.worker, state.claim) = (None, None);
        state.error = Some(error.chars().take(ERROR_CHARS_MAX).collect());
    }

    fn lease_end_ms(&self) -> u64 {
        self.ctx.time_ms.saturating_add(self.options.lease_ms)
    }

    fn timeout_ms(&self) -> u64 {
        self.options.timeout_ms.unwrap_or(TIMEOUT_MS.max(self.options.lease_ms))
    }

    /// Whether an attempt has exceeded the timeout. A claim of release 0.3.0 has no start time, and never does.
    fn is_overdue(&self, claim: &str) -> bool {
        let began_ms = claim.split_once('-').and_then(|(time, _)| u64::from_str_radix(time, 16).ok());
        // Workers can't report results without a leader.
        began_ms
            .is_some_and(|ms| self.ctx.time_ms.saturating_sub(ms.max(self.ctx.leading_since_ms)) > self.timeout_ms())
    }

    /// Renews leases, and returns the IDs of the tasks that the worker no longer holds. An overdue attempt fails
    /// instead, which covers workers that can't interrupt their handlers.
    pub(super) fn renew(&mut self, held: Vec<Lease>) -> Vec<String> {
        let (mut lost, mut failed_bytes) = (Vec::new(), 0);
        for Lease { id, claim } in held {
            let is_overdue = self.is_overdue(&claim);
            if is_overdue && failed_bytes >= CLAIM_BYTES_MAX {
                // The next renewal fails it.
                continue;
            }
            match self.table.lease(&id) {
                Some((_, holder)) if holder == claim && !is_overdue => {
                    self.table.set_lease(&id, self.lease_end_ms(), &claim);
                    continue;
                }
                _ => {}
            }
            let Ok(mut task) = self.leased(&id, &claim) else {
                lost.push(id);
                continue;
            };
            if is_overdue {
                self.count_failure(&mut task.state, &format!("the task timed out after {} ms", self.timeout_ms()));
                failed_bytes += task.bytes();
                lost.push(id);
            } else {
                task.state.due_ms = Some(self.lease_end_ms());
            }
            self.table.save(&mut task);
        }
        lost
    }

    fn require(&self, id: &str) -> Result<StoredTask, Problem> {
        let task = self.table.load(id).map_err(|Unreadable| Problem::new(500, UNREADABLE))?;
        task.ok_or_else(|| Problem::new(410, "the task no longer exists: it was completed or cancelled"))
    }

    fn leased(&self, id: &str, claim: &str) -> Result<StoredTask, Problem> {
        let task = self.require(id)?;
        if task.state.claim.as_deref() != Some(claim) {
            return Err(Problem::conflict("this worker no longer holds the lease on the task"));
        }
        Ok(task)
    }

    /// Removes a task whose result has arrived. The first result wins, whoever holds the lease.
    pub(super) fn complete(&mut self, id: &str) -> Result<StoredTask, Problem> {
        let task = self.require(id)?;
        self.table.remove(id, Some(&task));
        Ok(task)
    }

    pub(super) fn fail(&mut self, id: &str, claim: &str, error: &str) -> Result<(), Problem> {
        let mut task = self.leased(id, claim)?;
        self.count_failure(&mut task.state, error);
        // The worker has survived the task.
        task.state.expiries = 0;
        self.table.save(&mut task);
        Ok(())
    }

    /// Ends a lease early, so that another worker can claim the task immediately.
    pub(super) fn release(&mut self, id: &str, claim: &str) -> Result<(), Problem> {
        let mut task = self.leased(id, claim)?;
        self.excuse(&mut task.state);
        self.table.save(&mut task);
        Ok(())
    }

    /// Makes a task due now, and resets its attempts.
    pub(super) fn retry(&mut self, id: &str) -> Result<(), Problem> {
        let mut task = self.require(id)?;
        if task.state.claim.is_some() {
            return Err(Problem::conflict("the task is claimed by a worker"));
        }
        if task.state.due_ms.is_none() {
            task.reserve_again();
        }
        task.state = State { due_ms: Some(self.ctx.time_ms), error: task.state.error, ..State::default() };
        self.table.save(&mut task);
        Ok(())
    }
}

fn json_array(before: &str, items: &[Vec<u8>], after: &str) -> Vec<u8> {
    [before.as_bytes(), b"[", &items.join(&b','), b"]", after.as_bytes()].concat()
}
