//! The idempotency table: maps each idempotency key to the response of its command, so that a retry is applied exactly
//! once.
//!
//! The table is replicated state and part of every snapshot. Records expire by the replicated clock, and only while a
//! batch is applied, so the table depends on the log alone. `idempotency/plan.rs` decides which commands of a batch
//! run, `idempotency/record.rs` defines the record format, and `idempotency/session.rs` adds client sessions.

mod limits;
mod plan;
mod record;
pub(crate) mod retries;
mod sealed;
mod session;

#[cfg(test)]
mod session_tests;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

pub use self::limits::{IdempotencyLimits, Usage};
use self::record::{Fingerprint, Record, kind};
pub use self::session::SessionRules;
use self::session::is_session_record;
use super::map::{Entry, Map};
use raftlet_program::Rejection;
use raftlet_program::{CommandReply, Secret};

impl IdempotencyLimits {
    fn is_expired(&self, recorded_ms: u64, now_ms: u64) -> bool {
        recorded_ms.saturating_add(self.window_ms) < now_ms
    }
}

/// The rules for records that depend on the feature level and the module.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecordRules {
    /// Whether the header `raftlet-before` is known to come from the host (`Feature::HostHeaders`).
    pub has_host_headers: bool,
    /// The module's key, if responses with credentials are encrypted (`Feature::SealedResponses`).
    pub key: Option<Secret>,
    /// Whether anonymous callers have their own share of the table (`Feature::IdempotencyLimits`).
    pub has_shares: bool,
    /// None without `Feature::ClientSessions`.
    pub sessions: Option<SessionRules>,
}

/// Whose usage a record counts towards. Each share is limited on its own, so that neither can exhaust the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Share {
    /// Authenticated callers, and all callers without `Feature::IdempotencyLimits`.
    Main,
    Anonymous,
}

/// Whether any of these records has a format that was added with feature level 4.
pub(super) fn needs_level_4(records: &Map) -> bool {
    let is_new = |record: Record<'_>| record.kind >= kind::SEALED_REPLY || record.share == Share::Anonymous;
    records.iter().any(|entry| Record::read(entry.value()).is_ok_and(is_new))
}

/// Each batch evicts at most this many expired keys, plus [`EVICTIONS_PER_COMMAND`] per command. That is more than a batch
/// can add, so expired keys never crowd out new ones.
const EVICTIONS_PER_BATCH: usize = 64;
const EVICTIONS_PER_COMMAND: usize = 2;

/// Returns the record with its timestamp clamped to `time_ms`.
pub(super) fn clamp_time(record: &[u8], time_ms: u64) -> Cow<'_, [u8]> {
    match Record::read(record) {
        Ok(found) if found.time_ms > time_ms => record::with_time(record, time_ms).into(),
        // An invalid record is reported when the snapshot is loaded.
        _ => record.into(),
    }
}

/// One module's idempotency records. Cloning is O(1).
#[derive(Debug, Clone, Default)]
pub struct IdempotencyTable {
    /// Idempotency key to encoded record.
    records: Map,
    /// An index for expiry, derived from `records`: [`age`] to the key of the record.
    by_age: Map,
    /// By [`Share`]. Derived from `records`, like `sessions`.
    usage: [Usage; 2],
    sessions: u64,
}

impl IdempotencyTable {
    /// The encoded records by key, as a snapshot stores them.
    pub fn records(&self) -> &Map {
        &self.records
    }

    /// Number of keys, as [`Usage::keys`] counts them.
    pub fn keys(&self) -> u64 {
        self.usage.iter().map(|usage| usage.keys).sum()
    }

    /// Bytes of keys and records.
    pub fn bytes(&self) -> u64 {
        self.usage.iter().map(|usage| usage.bytes).sum()
    }

    /// The part of [`IdempotencyTable::keys`] and [`IdempotencyTable::bytes`] that anonymous callers use.
    pub fn anonymous(&self) -> Usage {
        self.usage[Share::Anonymous as usize]
    }

    /// Rebuilds the table from a snapshot's records.
    ///
    /// # Errors
    /// A key or a record is invalid.
    pub fn restore(records: Map) -> Result<IdempotencyTable, Rejection> {
        let mut table = IdempotencyTable { records: records.clone(), ..IdempotencyTable::default() };
        for entry in records.iter() {
            let key = entry.key();
            let of = |reason: String| format!("the idempotency key {:?}: {reason}", key.escape_ascii().to_string());
            if !plan::is_key(key) && !is_session_record(key) {
                return Err(of("it is not a valid key".into()).into());
            }
            let record = Record::read(entry.value()).map_err(of)?;
            if is_session_record(key) { table.check_session_record(key, &record) } else { record.check() }
                .map_err(of)?;
            if !table.index(key, &record) {
                return Err(of(format!("command {} already has another key", record.number)).into());
            }
        }
        Ok(table)
    }

    /// Rebuilds the table from a module backup, without its client sessions: they may have continued since the backup,
    /// and their log indexes may be those of another cluster. Unless the cluster `has_sessions`, their keys are invalid.
    ///
    /// # Errors
    /// A key or a record is invalid.
    pub(crate) fn restore_backup(records: &Map, has_sessions: bool) -> Result<IdempotencyTable, Rejection> {
        if !has_sessions && records.iter().any(|entry| is_session_record(entry.key())) {
            return Err("client sessions need feature level 4".into());
        }
        IdempotencyTable::restore(records.iter().filter(|entry| !is_session_record(entry.key())).collect())
    }

    /// Evicts all expired keys from a backup's table, and checks that the rest is within the module's limits.
    ///
    /// # Errors
    /// A share exceeds a limit.
    pub(crate) fn fit_backup(&mut self, now_ms: u64, limits: &IdempotencyLimits) -> Result<(), String> {
        self.evict_expired(now_ms, limits, self.keys() as usize);
        for Usage { keys, bytes } in self.usage {
            for (unit, used, max) in [("keys", keys, limits.keys_max), ("bytes", bytes, limits.bytes_max)] {
                if used > max {
                    return Err(format!(
                        "the backup's idempotency records use {used} {unit}, but the module's limit is {max}; raise \
                         idempotency_{unit}_max first, or wait until they have expired"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Evicts a bounded number of expired keys and sessions, oldest first. Later batches evict the rest.
    fn evict_expired(&mut self, now_ms: u64, limits: &IdempotencyLimits, commands: usize) {
        for _ in 0..EVICTIONS_PER_BATCH + EVICTIONS_PER_COMMAND * commands {
            // Usually the table is empty or its oldest key is still valid, and the loop ends here.
            let Some(oldest) = (!self.by_age.is_empty()).then(|| self.by_age.iter().next()).flatten() else { return };
            let time: [u8; 8] = oldest.key()[..8].try_into().expect("an age begins with a time");
            if !limits.is_expired(u64::from_be_bytes(time), now_ms) {
                return;
            }
            let key = oldest.value().to_vec();
            self.remove(&key);
            if is_session_record(&key) {
                self.close_session(&key.try_into().expect("of a session's records, only its own has an age"));
            }
        }
    }

    /// When the command with this key was applied, by the replicated clock.
    pub fn recorded_ms(&self, key: &[u8]) -> Option<u64> {
        Some(self.record(key)?.time_ms)
    }

    fn record(&self, key: &[u8]) -> Option<Record<'_>> {
        self.records.get(key).map(|entry| Record::of(entry.value()))
    }

    /// Returns the fingerprint and the response that were recorded for this key. An expired record is evicted instead.
    fn look_up(
        &mut self,
        key: &[u8],
        now_ms: u64,
        limits: &IdempotencyLimits,
        rules: RecordRules,
    ) -> Option<(Fingerprint, CommandReply)> {
        let record = self.record(key)?;
        if !limits.is_expired(record.time_ms, now_ms) {
            return Some((record.fingerprint, record.reply(rules.key.as_ref())));
        }
        self.remove(key);
        None
    }

    /// Adds a record whose key is new.
    fn insert(&mut self, key: &[u8], record: &[u8]) {
        let known = self.records.insert(Entry::new(key, record));
        assert!(!known, "a key that is known isn't run again");
        self.index(key, &Record::of(record));
    }

    /// Adds a record to the derived fields. Returns false if another record has the same age.
    fn index(&mut self, key: &[u8], record: &Record<'_>) -> bool {
        self.usage[record.share as usize] += usage(key, record);
        self.sessions += u64::from(record.kind == kind::SESSION);
        age(key, record).is_none_or(|age| !self.by_age.insert(Entry::new(&age, key)))
    }

    /// Removes the record with this key, if there is one.
    fn remove(&mut self, key: &[u8]) {
        let Some(found) = self.records.get(key) else { return };
        let record = Record::of(found.value());
        self.usage[record.share as usize] -= usage(key, &record);
        self.sessions -= u64::from(record.kind == kind::SESSION);
        if let Some(age) = age(key, &record) {
            self.by_age.remove(&age);
        }
        self.records.remove(key);
    }
}

fn usage(key: &[u8], record: &Record<'_>) -> Usage {
    let keys = match record.kind {
        kind::FLOOR => return Usage::default(),
        kind::RUN => session::last_sequence(key) - record.number + 1,
        _ => 1,
    };
    Usage { keys, bytes: (key.len() + record::HEAD_BYTES + record.payload.len()) as u64 }
}

/// Orders by time, then by command number or session id. None for a record that doesn't expire on its own.
fn age(key: &[u8], record: &Record<'_>) -> Option<Vec<u8>> {
    let time = record.time_ms.to_be_bytes();
    match record.kind {
        kind::FLOOR | kind::RUN => None,
        kind::SESSION => Some([&time, key].concat()),
        _ => Some([time, record.number.to_be_bytes()].concat()),
    }
}
